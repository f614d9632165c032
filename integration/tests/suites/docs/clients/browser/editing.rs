//! The editors of keys, policies and roles save what the user sees, and lose nothing that was typed.

use std::fs;

use serde_json::{Value, json};
use tribune_integration::{
    Browser, ClusterSettings, NodeSettings, Request, TestCluster, TestNode, eventually, merge_json,
};

use super::FAULTS;
use crate::LIMIT;
use crate::gate::clients::browser::address;

const READ_RULE: &str = r#"key_prefix "app/" { policy = "read" }"#;
const WRITE_RULE: &str = r#"key_prefix "" { policy = "write" }"#;
/// The default of `limits.kv_max_value_size`.
const VALUE_BYTES_MAX: usize = 512 << 10;

/// A user in a browser. Requests to the agent's API stand for a second user.
struct EditingUser {
    browser: Browser,
    node: TestNode,
}

impl EditingUser {
    fn start() -> Self {
        let mut settings = NodeSettings::with_access_control();
        merge_json(&mut settings.configuration, &json!({"ui_config": {"enabled": true}}));
        let node = TestNode::start_with(settings).unwrap();
        let user = Self { browser: Browser::start(node.dir()).unwrap(), node };
        let secret = user.node.token("editor", &format!(r#"acl = "write" {WRITE_RULE}"#)).unwrap();
        user.browser.open(&format!("http://{}/ui/login?from=/ui/dc1/kv", user.node.http())).unwrap();
        user.browser.fill("token", &format!("{secret}\u{e007}")).unwrap();
        user.sees("h1", "Keys");
        user
    }

    fn open(&self, path: &str) {
        self.browser.open(&address(&self.node, path)).unwrap();
    }

    fn sees(&self, selector: &str, text: &str) -> String {
        self.browser.wait_for_text(selector, text).unwrap()
    }

    fn fill(&self, name: &str, text: &str) {
        self.browser.fill(name, text).unwrap();
    }

    fn submit(&self, label: &str) {
        submit(&self.browser, label);
    }

    fn continue_editing(&self, name: &str, text: &str) {
        self.browser.click("Continue editing").unwrap();
        self.fill(name, text);
    }

    fn input(&self, name: &str) -> Value {
        self.browser.run(&format!("return document.getElementsByName('{name}')[0].value")).unwrap()
    }

    /// Replaces the text area's contents through the clipboard, which keeps line endings as typing does not.
    fn paste(&self, text: &str) {
        let permissions = json!({"permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]});
        self.browser.develop("Browser.grantPermissions", &permissions).unwrap();
        self.browser.run("document.querySelector('textarea').select()").unwrap();
        self.browser.run(&format!("return navigator.clipboard.writeText({})", json!(text))).unwrap();
        self.browser.develop("Input.dispatchKeyEvent", &json!({"type": "keyDown", "commands": ["paste"]})).unwrap();
    }

    fn choose_line_ending(&self, name: &str) {
        let option = self.browser.run(&format!("return document.querySelector('option[value={name}]')")).unwrap();
        let id = option.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.browser.call(&format!("/element/{id}/click"), json!({})).unwrap();
    }

    fn upload(&self, value: &[u8]) {
        let file = self.node.dir().join("upload");
        fs::write(&file, value).unwrap();
        self.browser.upload("file", &file).unwrap();
    }

    fn put_key(&self, target: &str, value: impl Into<Vec<u8>>) {
        let response = Request::new("PUT", &format!("/v1/kv/{target}")).body(value).send(self.node.http()).unwrap();
        assert_eq!(response.text(), "true");
    }

    fn stored(&self, key: &str) -> Vec<u8> {
        let response = self.node.get(&format!("/v1/kv/{key}?raw")).unwrap();
        assert_eq!(response.status, 200);
        response.body
    }

    /// Creates a policy or role, and returns its ID.
    fn create(&self, kind: &str, object: &Value) -> String {
        let created = self.node.put(&format!("/v1/acl/{kind}"), object).unwrap().json().unwrap();
        created["ID"].as_str().unwrap().to_owned()
    }

    fn delete(&self, target: &str) {
        assert_eq!(Request::new("DELETE", target).send(self.node.http()).unwrap().status, 200);
    }

    fn assert_readable(&self) {
        for (width, is_dark) in [(360, true), (1280, false)] {
            self.browser.set_viewport(width, is_dark).unwrap();
            assert_eq!(self.browser.run(FAULTS).unwrap(), "", "at {width}");
        }
    }
}

/// Presses a button, and waits for the page that it leads to.
fn submit(browser: &Browser, label: &str) {
    browser.run("window.isPrevious = true").unwrap();
    browser.click(label).unwrap();
    eventually("the next page has loaded", LIMIT, || {
        Ok(browser.run("return !window.isPrevious && document.readyState === 'complete'").is_ok_and(|it| it == true))
    })
    .unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_merge_after_a_conflict_is_reviewed_again_and_saved() {
    let user = EditingUser::start();
    user.put_key("app", "a=1\nb=1");
    user.open("/kv/app?edit");
    user.fill("value", "a=1\nb=2");
    user.put_key("app?flags=7", "a=2\nb=1");
    user.submit("Review changes");
    user.sees(".notice", "modified while you were editing");
    user.continue_editing("value", "a=2\nb=2");
    user.assert_readable();
    user.submit("Save");
    assert_eq!(user.stored("app"), b"a=2\nb=1", "the other change was overwritten");

    user.sees("main", "Not saved yet");
    user.sees(".difference", "a=2 − b=1 + b=2");
    user.submit("Save");
    assert_eq!(user.stored("app"), b"a=2\nb=2");
    assert_eq!(user.node.json("/v1/kv/app").unwrap()[0]["Flags"], 7);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_rule_removed_after_the_review_is_not_saved() {
    let user = EditingUser::start();
    user.node.token("app", "").unwrap();
    let policy = || user.node.json("/v1/acl/policy/name/app").unwrap();
    user.open(&format!("/access/policies/{}?edit", policy()["ID"].as_str().unwrap()));
    user.fill("rules", &format!("{READ_RULE}\n{WRITE_RULE}"));
    user.submit("Review changes");
    let gains = user.sees("table", "key:write");
    user.continue_editing("rules", READ_RULE);
    user.assert_readable();
    user.submit("Save");
    assert_eq!(policy()["Rules"], "", "the removed rule was saved");
    assert!(gains.contains("key:write on all keys"), "{gains}");

    assert!(!user.sees("main", "Not saved yet").contains("key:write"));
    user.submit("Save");
    assert_eq!(policy()["Rules"], READ_RULE);
    user.create("role", &json!({"Name": "readers", "Policies": [{"Name": "app"}]}));
    user.browser.reload().unwrap();
    user.sees("main", "readers policy app");
    user.assert_readable();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_conflict_is_reported_after_going_back() {
    let user = EditingUser::start();
    // Without the page's script, which this must not depend on.
    user.browser.develop("Network.enable", &json!({})).unwrap();
    user.browser.develop("Network.setBlockedURLs", &json!({"urls": ["*.js*"]})).unwrap();
    let check = |path: &str, field: &str, change: &dyn Fn(), expected: &str| {
        user.open(&format!("{path}?edit"));
        user.fill(field, "# mine");
        user.submit("Review changes");
        change();
        // A new cookie keeps the browser from reusing the editor as it was left.
        user.browser.run("document.cookie = `visit=${Math.random()}; path=/`").unwrap();
        user.browser.back().unwrap();
        eventually("the browser restores the text", LIMIT, || Ok(user.input(field) == "# mine")).unwrap();
        user.submit("Review changes");
        user.sees(".notice", &format!("was {expected} while you were editing"));
        user.sees(".difference", "+ # mine");
    };

    user.put_key("app", "first");
    check("/kv/app", "value", &|| user.put_key("app", "theirs"), "modified");
    check("/kv/new", "value", &|| user.put_key("new", "theirs"), "created");
    check("/kv/app", "value", &|| user.delete("/v1/kv/app"), "deleted");

    let id = user.create("policy", &json!({"Name": "app", "Rules": READ_RULE}));
    let page = format!("/access/policies/{id}");
    let target = format!("/v1/acl/policy/{id}");
    let restricted = json!({"Name": "app", "Rules": READ_RULE, "Datacenters": ["dc2"]});
    check(&page, "rules", &|| drop(user.node.put(&target, &restricted).unwrap()), "modified");
    user.open(&format!("{page}?edit"));
    user.fill("rules", "# mine");
    user.delete(&target);
    user.submit("Review changes");
    user.sees(".notice", "Saving creates a new policy");
    user.submit("Save");
    assert_eq!(user.node.json("/v1/acl/policy/name/app").unwrap()["Rules"], "# mine");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn going_back_chooses_the_same_policy_although_the_list_has_changed() {
    let user = EditingUser::start();
    user.create("policy", &json!({"Name": "reader", "Rules": READ_RULE}));
    for path in ["/access/tokens/new", "/access/roles/new"] {
        user.open(path);
        user.browser.click("reader").unwrap();
        user.open("/nodes");
        let added = user.create("policy", &json!({"Name": "added", "Rules": WRITE_RULE}));
        // A new cookie keeps the browser from reusing the form as it was left.
        user.browser.run("document.cookie = `visit=${Math.random()}; path=/`").unwrap();
        user.browser.back().unwrap();
        user.sees(".boxes", "added");

        let script = "return [...document.querySelectorAll('.boxes :checked')].map((it) => it.parentNode.textContent)";
        let chosen = || user.browser.run(script).unwrap();
        eventually("the browser restores the choice", LIMIT, || Ok(chosen() != json!([]))).unwrap();
        assert_eq!(chosen(), json!(["reader"]), "{path}");
        user.delete(&format!("/v1/acl/policy/{added}"));
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn leaving_any_unsaved_draft_needs_a_confirmation() {
    let user = EditingUser::start();
    let warns = || {
        let script = "return !dispatchEvent(new Event('beforeunload', {cancelable: true}))";
        user.browser.run(script).unwrap() == true
    };
    user.put_key("app", "first");
    user.open("/kv/app?edit");
    assert!(!warns(), "nothing is edited");
    user.fill("value", "mine");
    user.submit("Review changes");
    assert!(warns(), "a review holds the draft");
    user.submit("Save");
    assert!(!warns(), "the draft is saved");

    user.open("/access/policies/new");
    user.fill("name", "broken");
    user.fill("rules", "no rule");
    user.submit("Review changes");
    user.sees(".notice", "Not saved");
    assert!(warns(), "the editor holds the refused draft");

    user.open("/access/tokens/new");
    assert!(!warns(), "nothing is chosen");
    user.browser.click("editor").unwrap();
    assert!(warns(), "a policy is chosen");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_login_returns_to_the_editor() {
    let user = EditingUser::start();
    user.put_key("app", "first");
    user.browser.develop("Network.clearBrowserCookies", &json!({})).unwrap();
    user.open("/kv/app?edit");
    let login = user.browser.run("return document.querySelector('a[href*=login]').href").unwrap();
    user.browser.open(login.as_str().unwrap()).unwrap();
    user.fill("token", &format!("{}\u{e007}", user.node.token("second", WRITE_RULE).unwrap()));
    user.sees("form.editor", "Review changes");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_role_is_reviewed_if_it_has_changed_since_its_form_was_opened() {
    let user = EditingUser::start();
    let id = user.create("role", &json!({"Name": "team", "Policies": [{"Name": "editor"}]}));
    let target = format!("/v1/acl/role/{id}");
    user.open(&format!("/access/roles/{id}?edit"));
    user.fill("description", "mine");
    user.node.put(&target, &json!({"Name": "team"})).unwrap();
    user.submit("Save");
    user.sees(".difference", "+ description: mine + policy: editor");

    user.browser.click("Continue editing").unwrap();
    user.browser.click("editor").unwrap();
    user.assert_readable();
    user.submit("Review changes");
    user.submit("Save");
    let role = user.node.json(&target).unwrap();
    assert!(role["Description"] == "mine" && role["Policies"][0].is_null(), "{role}");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn pasted_text_gives_a_new_key_its_line_ending_and_another_can_be_chosen() {
    let user = EditingUser::start();
    user.open("/kv/app?edit");
    user.paste("a\r\nb\r\n");
    user.submit("Review changes");
    let review = user.sees("main", "+ b");
    user.submit("Save");
    assert_eq!(user.stored("app"), b"a\r\nb\r\n");
    assert!(review.contains("CRLF line endings"), "{review}");

    user.open("/kv/app?edit");
    user.choose_line_ending("LF");
    user.submit("Review changes");
    user.sees("main", "The line endings change from CRLF to LF");
    user.submit("Save");
    assert_eq!(user.stored("app"), b"a\nb\n");

    user.open("/kv/app?edit");
    user.paste("c\r\nd\r\n");
    user.sees(".hint", "The pasted text has CRLF line endings");
    user.submit("Review changes");
    user.submit("Save");
    assert_eq!(user.stored("app"), b"c\nd\n");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_edit_changes_only_the_typed_bytes() {
    let user = EditingUser::start();
    let session = user.node.put("/v1/session/create", &json!({})).unwrap().json().unwrap()["ID"].clone();
    for value in ["\n\na\n", "\r\na\r\n", "\ra\r", "\u{feff}a\r\nb\n\nc\rd", " \t\u{1b}\u{85}\u{a0}</textarea>&amp;"] {
        user.put_key(&format!("app?flags=7&acquire={}", session.as_str().unwrap()), value);
        user.open("/kv/app?edit");
        user.browser
            .run("const area = document.querySelector('textarea'); area.focus(); area.selectionStart = 99")
            .unwrap();
        user.browser.press("!").unwrap();
        user.submit("Review changes");
        user.submit("Save");
        assert_eq!(String::from_utf8(user.stored("app")).unwrap(), format!("{value}!"));
        let entry = &user.node.json("/v1/kv/app").unwrap()[0];
        assert_eq!((&entry["Flags"], &entry["Session"]), (&json!(7), &session));
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn any_value_can_be_uploaded_and_downloaded() {
    let user = EditingUser::start();
    let downloads = user.node.dir().join("downloads");
    let behavior = json!({"behavior": "allow", "downloadPath": downloads});
    user.browser.develop("Browser.setDownloadBehavior", &behavior).unwrap();

    let largest: Vec<u8> = (0..=u8::MAX).cycle().take(VALUE_BYTES_MAX).collect();
    let longest = "0123456789abcde\n".repeat(VALUE_BYTES_MAX / 16);
    for value in [&largest[..], b"", b"\xef\xbb\xbfa\r\nb\n\r", longest.as_bytes(), b"\0"] {
        user.open("/kv/app/value.bin?edit");
        user.upload(value);
        user.submit("Review changes");
        user.submit("Save");
        assert!(user.stored("app/value.bin") == value, "{} bytes", value.len());

        user.browser.run(&format!("location = {}", json!(address(&user.node, "/kv-download/app/value.bin")))).unwrap();
        let file = downloads.join("value.bin");
        eventually("the file is downloaded", LIMIT, || Ok(fs::read(&file).is_ok_and(|it| it == value))).unwrap();
        fs::remove_file(file).unwrap();
    }

    user.open("/kv/app/value.bin?edit");
    user.upload(&[largest, vec![0]].concat());
    user.submit("Review changes");
    user.submit("Save");
    user.sees(".notice", "limits.kv_max_value_size");
    user.sees(".notice", "524,289 bytes of binary data");
    user.assert_readable();

    user.upload(b"file");
    user.fill("value", "typed later");
    user.submit("Review changes");
    user.sees(".difference", "+ typed later");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn restoring_a_binary_value_shows_that_it_differs() {
    let user = EditingUser::start();
    user.put_key("app", b"a\xfe");
    user.put_key("app", b"a\xff");
    user.open("/kv/app");
    user.submit("Restore earlier value");
    let review = user.sees("main", "Review changes to app");
    assert!(!review.contains("unchanged") && review.contains("first differ at byte 2"), "{review}");
    user.assert_readable();
    user.submit("Save");
    assert_eq!(user.stored("app"), b"a\xfe");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn invalid_rules_and_a_denied_save_keep_the_text() {
    let user = EditingUser::start();
    user.open("/access/policies/new");
    user.fill("name", "app");
    user.fill("rules", "key {");
    user.submit("Review changes");
    assert_eq!([user.input("name"), user.input("rules")], ["app", "key {"]);
    user.assert_readable();

    user.open("/kv/app?edit");
    user.fill("value", "typed");
    user.submit("Review changes");
    let own = user.node.json("/v1/acl/policy/name/editor").unwrap();
    let reduced = json!({"Name": "editor", "Rules": r#"key_prefix "" { policy = "read" }"#});
    user.node.put(&format!("/v1/acl/policy/{}", own["ID"].as_str().unwrap()), &reduced).unwrap();
    user.submit("Save");
    user.sees(".notice", "Not saved: Permission denied");
    assert_eq!(user.input("value"), "typed");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_edit_on_a_client_agent_outlasts_a_lost_quorum() {
    let configuration = json!({"ui_config": {"enabled": true}});
    let settings = ClusterSettings { servers: 3, clients: 1, configuration, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let client = cluster.clients().start;
    let browser = Browser::start(cluster.node(client).dir()).unwrap();
    browser.open(&format!("http://{}/ui/{}/kv/app?edit", cluster.http(client), cluster.datacenter())).unwrap();
    browser.fill("value", "typed").unwrap();
    submit(&browser, "Review changes");

    let survivor = cluster.kill_all_but_one().unwrap();
    browser.click("Save").unwrap();
    browser.wait_for_text(".notice", "Your edit is kept below").unwrap();
    for server in cluster.servers().filter(|server| *server != survivor) {
        cluster.restart(server).unwrap();
    }
    cluster.write("other", "the quorum is back").unwrap();
    submit(&browser, "Review changes");
    submit(&browser, "Save");
    assert_eq!(cluster.get(client, "/v1/kv/app?raw").unwrap().text(), "typed");
}
