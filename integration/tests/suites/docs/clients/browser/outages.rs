//! During an incident, durations and counts are right, and the changes before a failure are all within reach.

mod live;

use jiff::Timestamp;
use serde_json::{Value, json};
use tribune_integration::{Browser, NodeSettings, TestNode, eventually};

use super::assert_readable;
use crate::LIMIT;
use crate::gate::clients::browser::address;

/// A script that returns the visible text of the changes before the failure.
const SUSPECTS: &str = "return [...document.querySelectorAll('.panel')]
    .find((panel) => panel.querySelector('h2')?.textContent.startsWith('Changes before the failure'))?.innerText ?? ''";

fn start() -> (TestNode, Browser) {
    let configuration = json!({"ui_config": {"enabled": true}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let browser = Browser::start(node.dir()).unwrap();
    browser.set_viewport(1280, false).unwrap();
    (node, browser)
}

/// Returns the registration of the instance `SERVICE-NUMBER` on a node of its own.
fn instance(id: &str, status: &str) -> Value {
    json!({"Node": format!("host-{id}"), "Address": "10.0.0.1", "Service": {"ID": id, "Service": id.split('-').next()},
        "Check": {"CheckID": id, "Name": "answers", "ServiceID": id, "Status": status}})
}

fn register(node: &TestNode, ids: &[&str], status: &str) {
    for id in ids {
        node.put("/v1/catalog/register", &instance(id, status)).unwrap();
    }
}

fn deregister(node: &TestNode, id: &str) {
    node.put("/v1/catalog/deregister", &json!({"Node": format!("host-{id}"), "ServiceID": id})).unwrap();
}

/// Waits for the next second of the clock, so that pages tell what follows from what came before, and returns it.
fn next_second() -> i64 {
    let next = Timestamp::now().as_second() + 1;
    eventually("the next second begins", LIMIT, || Ok(Timestamp::now().as_second() >= next)).unwrap();
    next
}

/// Returns the second from which the overview and the list of services both count the outage of a service.
fn down_since(node: &TestNode, browser: &Browser, service: &str) -> i64 {
    let row = format!("[data-key='service {service}']");
    let [overview, list] = ["", "/services"].map(|path| {
        browser.open(&address(node, path)).unwrap();
        browser.wait_for_text(&row, "down for").unwrap();
        let time = browser.run(&format!("return document.querySelector(\"{row} time\").dateTime")).unwrap();
        time.as_str().unwrap().parse::<Timestamp>().unwrap()
    });
    assert_eq!(overview, list);
    list.as_second()
}

/// Waits until the changes before the failure contain `expected`, and returns them.
fn wait_for_suspect(browser: &Browser, expected: &str) -> String {
    let mut text = String::new();
    let found = eventually(&format!("the changes before the failure have {expected:?}"), LIMIT, || {
        text = browser.run(SUSPECTS)?.as_str().unwrap_or_default().to_owned();
        Ok(text.contains(expected))
    });
    found.unwrap_or_else(|error| panic!("{error}: {text:?}"));
    text
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_outage_counts_from_the_loss_of_the_last_instance() {
    let (node, browser) = start();
    register(&node, &["web-1", "web-2", "web-3", "db-1", "db-2"], "passing");
    register(&node, &["web-1", "db-1"], "critical");
    let before = next_second();
    node.put("/v1/kv/culprit", &json!(1)).unwrap();
    register(&node, &["web-2", "web-3"], "critical");
    deregister(&node, "db-2");

    // A replacement that never starts does not begin another outage.
    let after = next_second();
    node.put("/v1/kv/remedy", &json!(1)).unwrap();
    register(&node, &["web-4", "db-3"], "critical");

    for service in ["web", "db"] {
        let since = down_since(&node, &browser, service);
        assert!((before..after).contains(&since), "{service} is down since {since}, not since {before}");
        browser.open(&address(&node, &format!("/services/{service}"))).unwrap();
        let text = wait_for_suspect(&browser, "Key culprit");
        let clock = Timestamp::from_second(since).unwrap().strftime("failure at %H:%M:%S").to_string();
        assert!(text.contains(&clock) && !text.contains("remedy"), "{clock}: {text}");
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_shortened_list_of_changes_leads_to_the_rest_and_outlasts_the_instances() {
    let (node, browser) = start();
    register(&node, &["web-1"], "passing");
    node.put("/v1/kv/culprit", &json!(1)).unwrap();
    for number in 0..7 {
        node.put(&format!("/v1/kv/other-{number}"), &json!(1)).unwrap();
    }
    register(&node, &["web-1"], "critical");

    // The start of the server and the registration are among the changes too.
    let listed = node.json("/v1/tribune/history?kind=key,instance,node,acl,config,leader,datacenter").unwrap();
    let more = format!("{} more", listed["Changes"].as_array().unwrap().len() - 6);
    let page = address(&node, "/services/web");
    browser.open(&page).unwrap();
    assert!(!wait_for_suspect(&browser, &more).contains("culprit"));
    browser.click(&more).unwrap();
    let expanded = wait_for_suspect(&browser, "Key culprit");

    deregister(&node, "web-1");
    browser.wait_for_text(".heading", "No instances").unwrap();
    assert_eq!(wait_for_suspect(&browser, "Key culprit"), expanded);
    assert_readable(&browser, [page]);
    wait_for_suspect(&browser, &more);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn every_page_counts_all_instances_of_a_deployment() {
    let (node, browser) = start();
    node.put("/v1/kv/earlier", &json!(1)).unwrap();
    for number in 0..500 {
        let mut registration = instance(&format!("web-{number}"), "passing");
        registration["Node"] = json!("host");
        node.put("/v1/catalog/register", &registration).unwrap();
        // These fill more than one page of the history.
        if number % 4 == 0 {
            node.put(&format!("/v1/kv/meanwhile-{number}"), &json!(1)).unwrap();
        }
    }

    let deployment = "Deployment of web: 500 instances registered";
    let pages = ["", "/services/web", "/nodes/host", "/history?service=web", "/history"].map(|it| address(&node, it));
    for page in &pages {
        browser.open(page).unwrap();
        browser.wait_for_text(".changes", deployment).unwrap();
    }
    browser.click("Older").unwrap();
    assert!(browser.wait_for_text(".changes", "Key earlier").unwrap().contains(deployment));

    browser.click(deployment).unwrap();
    browser.run("document.querySelector('.steps + a').click()").unwrap();
    browser.wait_for_text(".changes:not(:has(.steps))", "web-440 was registered").unwrap();
    browser.open(&pages[1]).unwrap();
    browser.click("460 more instances").unwrap();
    browser.wait_for_text(".timeline", "40 previous instances 420 more instances").unwrap();
    assert_readable(&browser, pages);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_start_of_an_outage_is_marked_as_an_estimate_after_a_restart() {
    let (mut node, browser) = start();
    node.put("/v1/catalog/register", &instance("web-1", "passing")).unwrap();
    node.put("/v1/catalog/register", &instance("web-1", "critical")).unwrap();
    browser.open(&address(&node, "/services/web")).unwrap();
    assert!(!wait_for_suspect(&browser, "Changes before the failure").contains("estimate"));

    node.kill().unwrap();
    node.restart().unwrap();
    browser.open(&address(&node, "/services/web")).unwrap();
    wait_for_suspect(&browser, "The time is an estimate");
    for list in ["", "/services"] {
        browser.open(&address(&node, list)).unwrap();
        browser.wait_for_text("main", "(estimated)").unwrap();
    }
}
