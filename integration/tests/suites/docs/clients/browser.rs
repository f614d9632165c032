//! The long tests of the web UI in a real browser.

mod editing;
mod facts;
mod finding;
mod forms;
mod keys;
mod outages;
mod tasks;

use std::fmt::Write;

use serde_json::{Value, json};
use tribune_integration::Browser;

use crate::gate::clients::browser::{address, start};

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
