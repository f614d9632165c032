//! `tribune kv restore` from the history, a snapshot and a backup.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::{NodeSettings, Request, TestNode, eventually, merge_json};

use crate::LIMIT;

/// A server with ACLs, whose default token is a management token.
struct Store {
    node: TestNode,
    agent: Agent,
}

impl Store {
    fn start(configuration: &Value) -> Self {
        let mut settings = NodeSettings::with_access_control();
        merge_json(&mut settings.configuration, configuration);
        let node = TestNode::start_with(settings).unwrap();
        let agent = Agent::at("server", node.http(), node.dns(), None);
        Self { node, agent }
    }

    /// `target` is a key, optionally with parameters.
    fn put(&self, target: &str, value: impl Into<Vec<u8>>) {
        let response = Request::new("PUT", &format!("/v1/kv/{target}")).body(value).send(self.node.http()).unwrap();
        assert_eq!(response.text().trim(), "true", "{target}");
    }

    fn put_many(&self, keys: impl Iterator<Item = String>) {
        let set = |key| json!({"KV": {"Verb": "set", "Key": key, "Value": BASE64_STANDARD.encode("value")}});
        for operations in keys.map(set).collect::<Vec<_>>().chunks(128) {
            self.agent.ok("PUT", "/v1/txn", &json!(operations)).unwrap();
        }
    }

    fn lock(&self, key: &str) {
        let session = self.agent.ok("PUT", "/v1/session/create", &json!({})).unwrap().json().unwrap();
        self.put(&format!("{key}?acquire={}", session["ID"].as_str().unwrap()), "holder");
    }

    /// Returns a time after all changes so far, and before all later ones.
    fn mark_time(&self) -> String {
        // A server dates a change just after it has acknowledged it.
        self.put("mark", "");
        self.agent.run("kv delete mark").unwrap();
        std::thread::sleep(Duration::from_millis(5));
        let time = jiff::Timestamp::now().to_string();
        std::thread::sleep(Duration::from_millis(5));
        time
    }

    fn run(&self, arguments: &str) -> String {
        self.agent.run(arguments).unwrap()
    }

    #[track_caller]
    fn restore(&self, arguments: &str, code: i32, expected: &[&str]) {
        let (exited, text) = self.agent.try_run(&format!("kv restore {arguments}")).unwrap();
        assert_eq!(exited, Some(code), "{text}");
        contains(&text, expected).unwrap();
    }
}

#[test]
fn a_deleted_prefix_comes_back_with_flags_and_binary_values() {
    let store = Store::start(&json!({}));
    store.put("app/retired", "deleted on purpose");
    store.run("kv delete app/retired");
    store.put("app/binary?flags=18446744073709551615", [0, 255, 10, 128]);
    store.put("app/empty", "");
    store.put_many((0..300).map(|number| format!("app//many/{number}")));
    let before = store.run("kv export app/");
    store.run("kv delete -recurse app/");

    store.restore("-dry-run app/", 0, &["create app//many/0 deleted since", "282 more", "302 to create"]);
    store.restore("app/", 2, &["302 to create", "Nothing was changed", "-yes"]);
    assert_eq!(store.run("kv export app/"), "[]");
    store.restore("-yes app/", 0, &["Changed 302 keys"]);
    assert_eq!(store.run("kv export app/"), before);
    store.restore("-yes app/", 0, &["Nothing to change"]);
    store.restore("-yes App/", 1, &["no deletion", "case-sensitive"]);
    store.restore("-yes -at=30d app/", 1, &["does not reach back"]);
}

#[test]
fn later_writes_need_a_flag_and_locks_are_never_touched() {
    let store = Store::start(&json!({}));
    for key in ["app/changed?flags=7", "app/deleted", "app/held"] {
        store.put(key, "old");
    }
    store.lock("app/leader");
    let time = store.mark_time();
    store.put("app/changed", "new");
    store.put("app/created", "new");
    store.lock("app/held");
    store.run("kv delete app/deleted");
    store.run("kv delete app/leader");

    store.restore(&format!("-yes -at={time} app/"), 2, &["keep app/changed", "skip app/held", "skip app/leader"]);
    assert_eq!(store.run("kv get -recurse app/"), "app/changed:new app/created:new app/deleted:old app/held:holder");
    store.restore(&format!("-yes -at={time} -overwrite -prune app/"), 2, &["Changed 2 keys", "above: 2 keys"]);
    assert_eq!(store.run("kv get -recurse app/"), "app/changed:old app/deleted:old app/held:holder");
    contains(&store.run("kv get -detailed app/changed"), &["Flags 7"]).unwrap();
}

#[test]
fn a_snapshot_restores_long_and_purged_values() {
    let store = Store::start(&json!({}));
    // This value does not fit in a transaction.
    store.put("app/long?flags=3", vec![200; 512 << 10]);
    store.put("app/secret", "hunter2");
    store.put("app/short", "1");
    store.put("other", "1");
    let before = store.run("kv export app/");
    let file = store.node.dir().join("before.snap").display().to_string();
    store.run(&format!("snapshot save {file}"));
    store.run("kv delete -recurse /");
    store.run("history purge -key=app/secret");

    let skipped = ["skip app/long the history keeps no value over 16 KiB", "skip app/secret its values were purged"];
    store.restore("-yes app/", 2, &skipped);
    store.restore(&format!("-yes -file={file} -prune missing/"), 1, &["There were no keys"]);
    store.restore(&format!("-yes -file={file} app/"), 0, &["Changed 2 keys"]);
    assert_eq!(store.run("kv export"), before);
}

#[test]
fn a_history_that_has_dropped_changes_is_refused() {
    let store = Store::start(&json!({"history_max_bytes": 1 << 20}));
    store.put("app/a", "1");
    let time = store.mark_time();
    store.run("kv delete app/a");
    for number in 0..100 {
        store.put("busy", vec![number; 16 << 10]);
    }
    store.restore(&format!("-yes -at={time} app/"), 1, &["does not reach back", "Use -at=", "-file"]);

    store.put("app/b", "1");
    store.run("kv delete app/b");
    store.restore("-yes app/", 0, &["Changed 1 key"]);
}

#[test]
fn a_token_needs_the_whole_prefix() {
    let store = Store::start(&json!({}));
    store.put("app/open/a", "1");
    store.put("app/secret", "1");
    store.run("kv delete -recurse app/");
    let rules = r#"key_prefix "app/" { policy = "write" } key "app/secret" { policy = "deny" }"#;
    let limited = store.agent.with_secret(&store.node.token("limited", rules).unwrap());

    let (code, text) = limited.try_run("kv restore -yes app/").unwrap();
    assert!(code == Some(1) && text.contains("'key:write' on the whole prefix"), "{text}");
    assert_eq!(store.run("kv export app/"), "[]");
    limited.run("kv restore -yes app/open/").unwrap();
    assert_eq!(store.run("kv get -recurse app/"), "app/open/a:1");
}

#[test]
fn no_token_is_needed_without_acls() {
    let node = TestNode::start().unwrap();
    let agent = Agent::at("server", node.http(), node.dns(), None);
    for command in ["kv put app/a 1", "kv delete app/a", "kv restore -yes app/"] {
        agent.run(command).unwrap();
    }
    assert_eq!(agent.run("kv get app/a").unwrap(), "1");
}

#[test]
fn a_key_that_is_refused_is_named_and_the_others_are_restored() {
    let source = Store::start(&json!({}));
    source.put("app/a", "1");
    source.put("app/long", vec![b'x'; 5000]);
    source.put("app/z", "1");
    let file = source.node.dir().join("source.snap").display().to_string();
    source.run(&format!("snapshot save {file}"));

    let target = Store::start(&json!({"limits": {"kv_max_value_size": 4096}}));
    let report = ["Skipped app/long", "kv_max_value_size", "Changed 2 keys", "above: 1 key"];
    target.restore(&format!("-yes -file={file} app/"), 2, &report);
    assert_eq!(target.run("kv get -recurse app/"), "app/a:1 app/z:1");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_backup_is_opened_with_its_secret() {
    let server = Machine::new("server").initialized();
    let backup = server.path("dc1.backup").display().to_string();
    let secret_file = server.path("secret");
    server.run("kv put app/a 1").unwrap();
    eventually("a backup is saved", LIMIT, || Ok(server.run(&format!("backup save {backup}")).is_ok())).unwrap();
    let secret = tribune(&format!("backup secret -data-dir={}", server.path("data").display())).output().unwrap();
    std::fs::write(&secret_file, succeeded(secret).unwrap()).unwrap();
    server.run("kv delete app/a").unwrap();

    server.run(&format!("kv restore -yes -file={backup} -secret-file={} app/", secret_file.display())).unwrap();
    assert_eq!(server.run("kv get app/a").unwrap().trim(), "1");
}
