//! Web UI behavior that can only be tested in a real browser.

mod editing;
mod facts;
mod finding;
mod forms;
mod keys;
mod outages;
mod tasks;

use std::fmt::Write;

use serde_json::{Value, json};
use tribune_integration::{Browser, NodeSettings, TestNode, eventually};

use crate::LIMIT;

/// A script that describes a page's defects: horizontal overflow, text that is hard to read, external resources.
const FAULTS: &str = r#"
    const faults = [];
    const page = document.scrollingElement;
    if (page.scrollWidth > page.clientWidth) faults.push(`${page.scrollWidth} pixels wide on ${page.clientWidth}`);
    for (const { name } of performance.getEntriesByType("resource"))
        if (!name.startsWith(location.origin)) faults.push(`fetches ${name}`);

    const light = (color) => {
        const [r, g, b] = color.match(/[\d.]+/g).slice(0, 3).map((part) => {
            const value = part / 255;
            return value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
        });
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const ground = (element) => {
        for (let at = element; at; at = at.parentElement) {
            const color = getComputedStyle(at).backgroundColor;
            if (color.startsWith("rgb(")) return color;
        }
        return "rgb(255, 255, 255)";
    };
    for (const element of document.querySelectorAll("body *")) {
        const hasText = [...element.childNodes].some((node) => node.nodeType === 3 && node.nodeValue.trim());
        if (!hasText || !element.checkVisibility() || element.closest(".changed")) continue;
        const [a, b] = [light(getComputedStyle(element).color), light(ground(element))];
        const contrast = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
        if (contrast < 4.5) faults.push(`contrast ${contrast.toFixed(2)}: ${element.outerHTML.slice(0, 120)}`);
    }
    return faults.join("\n");
"#;

/// A script that returns whether the first instance has a filled dot, which means that it is passing now.
const HAS_FILLED_DOT: &str = "return getComputedStyle(document.querySelector('.instances .sign.ok')).fill !== 'none'";

/// A datacenter as people have it: many services, an unhealthy one, keys.
fn start() -> TestNode {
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

fn address(node: &TestNode, path: &str) -> String {
    format!("http://{}/ui/dc1{path}", node.http())
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn every_page_is_readable_on_every_screen() {
    let mut node = start();
    let browser = Browser::start(node.dir()).unwrap();
    let paths = [
        "",
        "/services",
        "/services/service-7",
        "/nodes",
        "/nodes/node-7",
        "/kv",
        "/kv/config/web/limits",
        "/kv/config/web/limits?edit",
        "/history",
        "/servers",
        "/access",
        "/search?q=service",
        "/sessions",
        "/queries",
        "/none",
    ];
    assert_readable(&browser, paths.map(|path| address(&node, path)));

    // The missing page is one of the logged errors.
    let console_errors = browser.console_errors().unwrap();
    assert!(console_errors.iter().all(|complaint| complaint.contains("/none ")), "{console_errors:?}");

    browser.open(&address(&node, "/services/service-3")).unwrap();
    assert_eq!(browser.run(HAS_FILLED_DOT).unwrap(), true);
    assert!(has_image(&browser, "passing") && !has_image(&browser, "last known: passing"));
    node.kill().unwrap();
    browser.wait_for_text("body.silent h1", "service-3").unwrap();
    assert_eq!(browser.run(HAS_FILLED_DOT).unwrap(), false);
    assert!(has_image(&browser, "last known: passing") && !has_image(&browser, "passing"));
    assert_eq!(browser.run(FAULTS).unwrap(), "");
}

/// Checks each page for the defects in [`FAULTS`] and for unnamed controls, on a phone and on a desktop.
fn assert_readable(browser: &Browser, addresses: impl IntoIterator<Item = String>) {
    let mut faults = String::new();
    for address in addresses {
        browser.open(&address).unwrap();
        for (width, is_dark) in [(360, true), (1600, false)] {
            browser.set_viewport(width, is_dark).unwrap();
            let found = browser.run(FAULTS).unwrap();
            if found != "" {
                write!(faults, "{address} at {width}, dark: {is_dark}: {}\n\n", found.as_str().unwrap()).unwrap();
            }
        }
        assert_eq!(unnamed_elements(browser), [] as [Value; 0], "{address}: screen readers have no name for these");
    }
    assert_eq!(faults, "");
}

/// Returns whether a screen reader finds an image with this name.
fn has_image(browser: &Browser, name: &str) -> bool {
    let tree = browser.develop("Accessibility.getFullAXTree", &json!({})).unwrap();
    let nodes = tree["nodes"].as_array().unwrap();
    nodes.iter().any(|node| node["role"]["value"] == "image" && node["name"]["value"] == name)
}

/// Returns the interactive elements that have no name in the accessibility tree.
fn unnamed_elements(browser: &Browser) -> Vec<Value> {
    const USED: [&str; 6] = ["link", "button", "textbox", "searchbox", "combobox", "checkbox"];
    let tree = browser.develop("Accessibility.getFullAXTree", &json!({})).unwrap();
    let nodes = tree["nodes"].as_array().unwrap().iter();
    let is_used = |node: &&Value| USED.contains(&node["role"]["value"].as_str().unwrap_or_default());
    let unnamed = nodes.filter(is_used).filter(|node| node["name"]["value"].as_str().is_none_or(str::is_empty));
    unnamed.filter(|node| node["ignored"] != true).cloned().collect()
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
