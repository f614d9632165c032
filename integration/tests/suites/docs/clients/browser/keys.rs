//! Importing, renaming and deleting keys.

mod imports;
mod names;

use serde_json::{Value, json};
use tribune_integration::{Browser, NodeSettings, Ready, Request, TestNode, eventually};

use super::assert_readable;
use crate::LIMIT;
use crate::gate::clients::browser::address;

const MANAGEMENT: &str = "11111111-eeee-4000-8000-000000000002";

/// An agent with default-deny ACLs and no default token, and a browser.
struct KeyConsole {
    browser: Browser,
    node: TestNode,
}

impl KeyConsole {
    /// Starts both, and logs in with the management token.
    fn start() -> Self {
        let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT});
        let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
        let configuration = json!({"ui_config": {"enabled": true}, "acl": acl});
        let node =
            TestNode::start_with(NodeSettings { configuration, ready: Ready::Responding, ..NodeSettings::default() })
                .unwrap();
        let console = Self { browser: Browser::start(node.dir()).unwrap(), node };
        console.browser.set_viewport(1280, false).unwrap();
        let own_node = || Request::new("GET", "/v1/health/node/scenario").header("X-Consul-Token", MANAGEMENT);
        eventually("the server is in the catalog", LIMIT, || {
            Ok(own_node().send(console.node.http())?.text().contains("serfHealth"))
        })
        .unwrap();
        console.log_in(MANAGEMENT);
        console
    }

    /// Sends a request with the management token. Returns the JSON of the response, or null if it has none.
    fn send(&self, method: &str, target: &str, body: &str) -> Value {
        let request = Request::new(method, target).header("X-Consul-Token", MANAGEMENT).body(body);
        let response = request.send(self.node.http()).unwrap();
        assert!([200, 404].contains(&response.status), "{target}: {}", response.text());
        response.json().unwrap_or_default()
    }

    fn put(&self, key: &str, value: &str) {
        assert_eq!(self.send("PUT", &format!("/v1/kv/{key}"), value), true);
    }

    fn lock(&self, key: &str, value: &str) {
        let session = self.send("PUT", "/v1/session/create", r#"{"Name": "scheduler", "NodeChecks": []}"#);
        self.put(&format!("{key}?acquire={}", session["ID"].as_str().unwrap()), value);
    }

    fn names(&self) -> Vec<String> {
        serde_json::from_value(self.send("GET", "/v1/kv/?keys", "")).unwrap()
    }

    fn log_out(&self) {
        self.browser.develop("Network.clearBrowserCookies", &json!({})).unwrap();
    }

    fn log_in(&self, secret: &str) {
        self.log_out();
        self.browser.open(&format!("http://{}/ui/login?from=/ui/dc1/kv", self.node.http())).unwrap();
        self.browser.fill("token", &format!("{secret}\u{e007}")).unwrap();
        self.sees("h1", "Keys");
    }

    fn log_in_with_rules(&self, policy: &str, rules: &str) {
        self.send("PUT", "/v1/acl/policy", &json!({"Name": policy, "Rules": rules}).to_string());
        let token = self.send("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": policy}]}).to_string());
        self.log_in(token["SecretID"].as_str().unwrap());
    }

    fn open(&self, path: &str) {
        self.browser.open(&address(&self.node, path)).unwrap();
    }

    fn click(&self, label: &str) {
        self.browser.click(label).unwrap();
    }

    fn sees(&self, selector: &str, text: &str) -> String {
        self.browser.wait_for_text(selector, text).unwrap()
    }

    fn arrives_at(&self, path: &str) {
        let expected = address(&self.node, path);
        eventually(&format!("the browser shows {expected}"), LIMIT, || {
            Ok(self.browser.run("return location.href").is_ok_and(|shown| shown == expected.as_str()))
        })
        .unwrap();
    }

    /// Fills in the dialog of the open key, and presses `button`.
    fn copy_or_rename(&self, button: &str, to: &str) {
        self.click("Copy or rename");
        self.browser.fill("to", to).unwrap();
        self.click(button);
    }

    /// Submits the open dialog as its last submit button would, and leaves the page as it is.
    fn submit_in_background(&self) {
        let script = "const form = document.querySelector(':popover-open form');
            const button = [...form.querySelectorAll('button:not([type])')].pop();
            const body = new URLSearchParams(new FormData(form, button));
            return fetch(form.action, {method: 'POST', body}).then((response) => response.status)";
        assert_eq!(self.browser.run(script).unwrap(), 200);
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn json_is_shown_with_its_own_numbers_fields_and_escapes() {
    let console = KeyConsole::start();
    console.put("limits", r#"{"version":1.10,"id":12345678901234567890123,"id":1E3,"path":"\u00e9\/"}"#);
    console.open("/kv/limits");
    let shown = console.sees(".value", "version");
    assert_eq!(shown, r#"{ "version": 1.10, "id": 12345678901234567890123, "id": 1E3, "path": "\u00e9\/" }"#);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_locked_key_is_renamed_or_deleted_only_after_a_warning() {
    let console = KeyConsole::start();
    console.lock("jobs/leader", "host-1");
    for (dialog, effect) in [("Delete", "Deleting it ends the lock"), ("Copy or rename", "Renaming it ends the lock")] {
        console.open("/kv/jobs/leader");
        console.click(dialog);
        let shown = console.browser.text(":popover-open").unwrap();
        assert!(shown.contains("This key is locked") && shown.contains("as scheduler"), "{shown}");
        assert!(shown.contains(effect), "{shown}");
    }

    // The lock is taken while the dialog is open.
    console.put("a", "1");
    console.open("/kv/a");
    console.click("Copy or rename");
    console.browser.fill("to", "b").unwrap();
    console.lock("a", "1");
    console.click("Rename");
    assert!(console.sees("main", "Nothing was renamed").contains("This key is locked"));
    assert_eq!(console.names(), ["a", "jobs/leader"]);
    console.click("Rename");
    console.arrives_at("/kv/b");

    console.click("Delete");
    console.lock("b", "1");
    console.click("Delete key");
    assert!(console.sees("main", "Nothing was deleted").contains("This key is locked"));
    assert_eq!(console.names(), ["b", "jobs/leader"]);
    console.click("Delete key");
    console.arrives_at("/kv");
    assert_eq!(console.names(), ["jobs/leader"]);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_rename_moves_the_seen_value_once_and_with_its_attributes() {
    let console = KeyConsole::start();
    console.put("a", "seen");
    console.open("/kv/a");
    console.click("Copy or rename");
    console.browser.fill("to", "b").unwrap();
    console.put("a", "unseen");
    console.click("Rename");
    console.sees("main", "has changed since you looked at it. Nothing was renamed.");
    console.sees(".value", "unseen");

    console.open("/kv/a");
    console.click("Copy or rename");
    console.browser.fill("to", "b").unwrap();
    console.submit_in_background();
    console.click("Rename");
    console.arrives_at("/kv/b");
    assert_eq!(console.names(), ["b"]);

    console.put("nacos/public/shop/db.yaml?flags=259", "size: 4");
    console.put("nacos/public/shop/db.yaml/attributes", r#"{"appName":"shop"}"#);
    console.open("/kv/nacos/public/shop/db.yaml");
    console.copy_or_rename("Rename", "nacos/public/shop/pool.yaml");
    console.arrives_at("/kv/nacos/public/shop/pool.yaml");
    console.sees("h2", "flags 259");
    assert_eq!(console.names(), ["b", "nacos/public/shop/pool.yaml", "nacos/public/shop/pool.yaml/attributes"]);
    console.copy_or_rename("Copy", "b");
    console.sees(".notice", "The key \"b\" already exists. Nothing was copied.");

    // No transaction can hold the largest value.
    console.put("large", &"x\n".repeat(256 << 10));
    console.open("/kv/large");
    console.copy_or_rename("Rename", "moved");
    console.sees("h1", "moved");
    console.sees("h2", "524,288 bytes");
    assert!(!console.names().contains(&"large".to_owned()));
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_folder_is_deleted_as_it_was_listed() {
    let console = KeyConsole::start();
    for key in ["app/", "app/deep/size", "apple"] {
        console.put(key, "1");
    }
    for number in 0..210 {
        console.put(&format!("app/many/{number}"), "1");
    }
    console.open("/kv/app/");
    console.click("Delete folder");
    let shown = console.sees("main", "This deletes 212 keys under app/ in dc1");
    assert!(shown.contains("app/deep/size") && shown.contains("And 12 more") && !shown.contains("locked"), "{shown}");

    console.put("app/new", "1");
    console.click("Delete 212 keys");
    console.sees("main", "The folder has changed since you looked at it. Nothing was deleted.");
    console.lock("app/new", "1");
    console.click("Delete 213 keys");
    assert!(console.sees("main", "1 key is locked").contains("Locked keys (1) app/new"));
    assert_eq!(console.names().len(), 214);
    assert_readable(&console.browser, [address(&console.node, "/kv-delete-folder/app/")]);

    let rules = r#"key_prefix "" { policy = "write" } key_prefix "app/deep/" { policy = "deny" }"#;
    console.log_in_with_rules("almost-all", rules);
    console.open("/kv-delete-folder/app/");
    console.sees("main", "may not delete all keys under");

    console.log_in(MANAGEMENT);
    console.open("/kv-delete-folder/app/");
    console.click("Delete 213 keys");
    console.arrives_at("/kv");
    assert_eq!(console.names(), ["apple"]);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn every_retained_change_can_be_restored() {
    let console = KeyConsole::start();
    for number in 1..=70 {
        console.put("size", &format!("v{number}"));
    }
    console.open("/kv/size");
    console.sees(".revisions", "+ v70");
    console.click("Older");
    console.sees(".revisions", "+ v58");
    console.click("Older");
    console.sees(".revisions", "− v1 + v2");
    console.browser.run("[...document.querySelectorAll('.revisions button')].pop().click()").unwrap();
    console.click("Save");
    console.arrives_at("/kv/size");
    assert_eq!(console.sees(".value", "v"), "v1");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn dialogs_take_the_focus_and_silence_the_shortcuts() {
    let console = KeyConsole::start();
    console.put("a", "1");
    console.send("PUT", "/v1/acl/role", r#"{"Name": "team"}"#);
    let role = console.send("GET", "/v1/acl/role/name/team", "");
    let role = format!("/access/roles/{}", role["ID"].as_str().unwrap());
    for (path, label) in [("/kv", "Import"), ("/kv/a", "Copy or rename"), ("/kv/a", "Delete"), (&role, "Delete")] {
        console.open(path);
        console.click(label);
        console.browser.press("2u/").unwrap();
        let has_focus = console.browser.run("return document.activeElement.closest(':popover-open') !== null");
        assert_eq!(has_focus.unwrap(), true, "{label} on {path}");
        console.browser.press("\u{e00c}").unwrap();
        assert_eq!(console.browser.run("return document.activeElement.textContent").unwrap(), label);
    }

    console.open("/kv");
    console.click("New key");
    console.browser.press("u2/j\u{e007}").unwrap();
    console.sees("h1", "Edit j");
    console.sees(".path", "Keys / u2");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn missing_permissions_are_explained() {
    let console = KeyConsole::start();
    console.sees(".empty", "No keys yet");
    console.put("team/size", "1");
    console.log_out();
    console.open("/kv");
    assert!(!console.sees(".empty", "You are not logged in").contains("No keys yet"));

    console.log_in_with_rules("team", r#"key_prefix "team/" { policy = "write" }"#);
    console.open("/kv/other/");
    console.sees(".empty", "No keys that your token can read");
    for (button, outcome) in [("Rename", "renamed"), ("Copy", "copied")] {
        console.open("/kv/team/size");
        console.copy_or_rename(button, "other/size");
        console.sees(".notice", &format!("Your token may not write the key \"other/size\". Nothing was {outcome}."));
        assert_eq!(console.browser.run("return document.querySelector('[name=to]').value").unwrap(), "other/size");
    }
}
