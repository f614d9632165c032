//! Web UI behavior that can only be tested in a real browser.

use serde_json::json;
use tribune_integration::{Browser, NodeSettings, TestNode, eventually};

use crate::LIMIT;

/// A datacenter as people have it: many services, an unhealthy one, keys.
pub(crate) fn start() -> TestNode {
    let configuration = json!({"ui_config": {"enabled": true}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    for number in 0..120 {
        let status = if number == 7 { "critical" } else { "passing" };
        let service = json!({
            "Node": format!("node-{}", number % 70), "Address": "10.0.0.1",
            "Service": {"Service": format!("service-{number}"), "Port": 8000, "Tags": ["v1", "a-rather-long-name-of-a-tag"]},
            "Check": {"CheckID": format!("check-{number}"), "Name": "answers", "Status": status,
                "ServiceID": format!("service-{number}"), "Output": "GET http://10.0.0.1:8000/health: 503 pool exhausted"},
        });
        node.put("/v1/catalog/register", &service).unwrap();
    }
    node.put("/v1/kv/config/web/limits", &json!({"requests": 100})).unwrap();
    node
}

pub(crate) fn address(node: &TestNode, path: &str) -> String {
    format!("http://{}/ui/dc1{path}", node.http())
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn page_updates_live_and_keeps_expanded_sections() {
    let node = start();
    let browser = Browser::start(node.dir()).unwrap();
    browser.open(&address(&node, "/services/service-3")).unwrap();
    let shows = |text: &str| {
        let shown = browser.run("return document.getElementById('main').innerText");
        shown.map(|shown| shown.as_str().is_some_and(|shown| shown.contains(text)))
    };
    assert!(shows("all passing").unwrap());

    browser.run("document.querySelector('.instances details').open = true").unwrap();
    let check = json!({"Node": "node-3", "Address": "10.0.0.1", "Check": {"CheckID": "check-3", "Name": "answers",
        "ServiceID": "service-3", "Status": "critical", "Output": "the disk is full"}});
    node.put("/v1/catalog/register", &check).unwrap();
    eventually("the page shows the reason", LIMIT, || shows("the disk is full")).unwrap();
    assert_eq!(browser.run("return document.querySelector('.instances details').open").unwrap(), true);
    assert_eq!(browser.run("return document.querySelectorAll('.instances .changed').length").unwrap(), 1);
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn overview_lists_services_and_servers_and_updates_live() {
    let node = start();
    let browser = Browser::start(node.dir()).unwrap();
    browser.open(&address(&node, "")).unwrap();
    browser.wait_for_text("[data-key^='server ']", "Leader").unwrap();
    browser.wait_for_text("[data-key='service service-0']", "1 of 1").unwrap();

    let instance = json!({"Node": "node-1", "Address": "10.0.0.1", "Service": {"Service": "service-0"}});
    node.put("/v1/catalog/register", &instance).unwrap();
    browser.wait_for_text("[data-key='service service-0']", "2 of 2").unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn zone_and_priority_leave_room_for_the_status() {
    const LINES: &str = "return ['[data-label=Zone]', '.fill summary'].map((selector) => {
        const range = document.createRange();
        range.selectNodeContents(document.querySelector(`tbody ${selector}`));
        return Math.round(range.getBoundingClientRect().height / 21);
    })";
    let node = start();
    let service = json!({"Service": "web", "Port": 8000, "Meta": {"zone": "eu-west-1a", "tribune-priority": "2"}});
    let check = json!({"Name": "answers", "ServiceID": "web", "Status": "passing"});
    let instance = json!({"Node": "app", "Address": "10.100.0.11", "Service": service, "Check": check});
    node.put("/v1/catalog/register", &instance).unwrap();

    let browser = Browser::start(node.dir()).unwrap();
    for path in ["/services/web", "/nodes/app"] {
        browser.open(&address(&node, path)).unwrap();
        browser.set_viewport(1400, false).unwrap();
        assert_eq!(browser.run(LINES).unwrap(), json!([1, 1]), "{path}");
    }
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn ui_is_navigable_by_keyboard() {
    let node = start();
    let browser = Browser::start(node.dir()).unwrap();
    browser.open(&address(&node, "")).unwrap();
    let is_at = |path: &str| {
        let expected = format!("/ui/dc1{path}");
        eventually(&format!("the browser shows {expected}"), LIMIT, || {
            Ok(browser.run("return location.pathname + location.search")? == expected.as_str())
        })
        .unwrap();
    };

    browser.press("2").unwrap();
    is_at("/services");
    // The unhealthy one is first.
    browser.press("j\u{e007}").unwrap();
    is_at("/services/service-7");
    browser.press("u").unwrap();
    is_at("/services");
    browser.press("?").unwrap();
    assert_eq!(browser.run("return document.getElementById('keys').open").unwrap(), true);

    browser.press("\u{e00c}").unwrap();
    browser.press("/service-11\u{e007}").unwrap();
    is_at("/search?q=service-11");
}
