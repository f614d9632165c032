//! An open page stays current or says that it is not, and never takes away what the user is working on.

use serde_json::json;
use tribune_integration::{Browser, NodeSettings, Ready, Request, TestNode, eventually, free_port};

use super::{deregister, register, start};
use crate::LIMIT;
use crate::gate::clients::browser::address;

const MANAGEMENT: &str = "11111111-eeee-4000-8000-000000000002";

/// Waits until the services are listed in this order.
fn wait_for_order(browser: &Browser, expected: &str) {
    eventually(&format!("the rows are {expected}"), LIMIT, || Ok(browser.text("tbody .row-link")? == expected))
        .unwrap();
}

/// Returns the text in a field of the open dialog, or null if there is none.
fn typed_in_dialog(browser: &Browser) -> serde_json::Value {
    browser.run("return document.querySelector(':popover-open input:not([type=hidden])')?.value").unwrap()
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_list_stays_current_under_the_pointer_and_after_a_tap() {
    let (node, browser) = start();
    register(&node, &["api-1", "web-1"], "passing");
    for width in [1280, 360] {
        browser.set_viewport(width, false).unwrap();
        browser.open(&address(&node, "/services")).unwrap();
        let cell = "[data-key='service api'] td.one-piece";
        if width == 360 { browser.tap(cell) } else { browser.hover(cell) }.unwrap();
        assert_eq!(browser.run("return document.querySelector('tbody').matches(':hover')").unwrap(), true);

        register(&node, &["web-1", "db-1"], "critical");
        browser.wait_for_text("[data-key='service web']", "0 of 1").unwrap();
        wait_for_order(&browser, "db web api consul");
        deregister(&node, "db-1");
        register(&node, &["web-1"], "passing");
        wait_for_order(&browser, "api consul web");
    }

    // On the overview, a service that recovers moves to another list.
    browser.set_viewport(1280, false).unwrap();
    register(&node, &["api-1", "web-1"], "critical");
    browser.open(&address(&node, "")).unwrap();
    browser.hover(".problems [data-key='service api']").unwrap();
    register(&node, &["web-1"], "passing");
    browser.wait_for_text("tbody [data-key='service web']", "1 of 1").unwrap();
    assert_eq!(browser.text(".problems .row-link").unwrap(), "api");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_row_under_the_pointer_changes_its_status_before_its_place() {
    const RECORD_ORDER: &str = "new MutationObserver(() => {
        const web = document.querySelector(\"[data-key='service web']\");
        if (web.innerText.includes('0 of 1')) window.firstPlace ??= web.sectionRowIndex;
    }).observe(document.body, {subtree: true, childList: true, characterData: true})";
    let (node, browser) = start();
    register(&node, &["api-1", "web-1"], "passing");
    browser.open(&address(&node, "/services")).unwrap();
    browser.hover("[data-key='service api']").unwrap();
    browser.run(RECORD_ORDER).unwrap();

    register(&node, &["web-1"], "critical");
    wait_for_order(&browser, "web api consul");
    assert_eq!(browser.run("return window.firstPlace").unwrap(), 2);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_dialog_outlasts_its_subject() {
    let (node, browser) = start();
    register(&node, &["web-1"], "passing");
    browser.open(&address(&node, "/nodes/host-web-1")).unwrap();
    browser.click("Remove").unwrap();
    let is_open = || browser.run("return document.querySelector('#remove:popover-open') !== null").unwrap();

    // A node whose agent runs has no such dialog.
    let check = json!({"CheckID": "serfHealth", "Name": "agent", "Status": "passing"});
    node.put("/v1/catalog/register", &json!({"Node": "host-web-1", "Address": "10.0.0.1", "Check": check})).unwrap();
    browser.wait_for_text(".checks", "Agent is").unwrap();
    assert_eq!(is_open(), true);

    node.put("/v1/catalog/deregister", &json!({"Node": "host-web-1"})).unwrap();
    browser.wait_for_text("#outdated", "no longer current").unwrap();
    assert_eq!(is_open(), true);
    browser.click("Cancel").unwrap();
    browser.wait_for_text("h1", "Not found").unwrap();
    register(&node, &["web-1"], "passing");
    browser.wait_for_text("h1", "host-web-1").unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn typed_text_outlasts_a_restart_and_the_page_resumes_after_a_login() {
    let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT});
    let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    let configuration = json!({"acl": acl, "ui_config": {"enabled": true}, "ports": {"http": free_port().unwrap()}});
    let mut node =
        TestNode::start_with(NodeSettings { configuration, ready: Ready::Responding, ..NodeSettings::default() })
            .unwrap();
    let write = |node: &TestNode, value: &str| {
        let request = || Request::new("PUT", "/v1/kv/limit").header("X-Consul-Token", MANAGEMENT).body(value);
        eventually("the key is written", LIMIT, || Ok(request().send(node.http())?.status == 200)).unwrap();
    };
    let browser = Browser::start(node.dir()).unwrap();
    let log_in = |node: &TestNode| {
        browser.open(&format!("http://{}/ui/login", node.http())).unwrap();
        browser.fill("token", &format!("{MANAGEMENT}\u{e007}")).unwrap();
        browser.wait_for_text("main", "in dc1").unwrap();
    };
    write(&node, "first value");
    log_in(&node);

    // Without the login, a key's page is an error, and the list of keys is empty.
    for (path, dialog, later) in [("/kv/limit", "Copy or rename", "second value"), ("/kv", "New key", "limit")] {
        browser.open(&address(&node, path)).unwrap();
        browser.click(dialog).unwrap();
        browser.run("document.querySelector(':popover-open input:not([type=hidden])').select()").unwrap();
        browser.press("half a name").unwrap();
        node.kill().unwrap();
        browser.wait_for_text("#outdated", "The agent is not responding").unwrap();
        node.restart().unwrap();
        browser.wait_for_text("#outdated", "Your login has ended").unwrap();
        assert_eq!(typed_in_dialog(&browser), "half a name");

        write(&node, "second value");
        let first_tab = browser.run("window.name = 'first'; return window.name").unwrap();
        let tab = browser.call("/window/new", json!({"type": "tab"})).unwrap();
        browser.call("/window", json!({"handle": tab["handle"]})).unwrap();
        log_in(&node);
        browser.call("/window", json!({"handle": first_tab})).unwrap();
        browser.wait_for_text("body:not(.silent) main", later).unwrap();
        assert_eq!(
            (typed_in_dialog(&browser), browser.text("#outdated").unwrap()),
            (json!("half a name"), String::new())
        );
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_restored_page_shows_no_old_status_as_current() {
    // Whether a browser keeps a page in memory depends on its version, so the test sends the event too.
    const RESTORE: &str = "dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true}));
        return document.body.classList.contains('silent')";
    let (node, browser) = start();
    let wait_for_sign = |class: &str| {
        let script = format!("return document.querySelector('body:not(.silent) main .sign')?.matches('.{class}')");
        eventually(&format!("the sign is {class}"), LIMIT, || Ok(browser.run(&script)? == true)).unwrap();
    };
    for path in ["/services?filter=web", "/search?q=web"] {
        register(&node, &["web-1"], "passing");
        browser.open(&address(&node, path)).unwrap();
        wait_for_sign("ok");
        browser.open(&address(&node, "/nodes")).unwrap();
        register(&node, &["web-1"], "critical");
        browser.back().unwrap();
        wait_for_sign("bad");

        register(&node, &["web-1"], "passing");
        assert_eq!(browser.run(RESTORE).unwrap(), true, "{path}");
        wait_for_sign("ok");
    }
}
