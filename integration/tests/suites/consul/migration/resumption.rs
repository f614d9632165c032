//! `undo` names the features that Consul lacks, and another `run` resumes them.

use std::net::TcpListener;

use serde_json::{Value, json};
use tribune_integration::eventually;

use super::links::{start_beside, switch};
use crate::consul::lab::{ROOT, Site, has_length};
use crate::fixtures::external_checks::registration;
use crate::fixtures::token_api::{Api, LIMIT};

/// Runs a command that must be refused, and asserts that its warnings have all of `texts`.
#[track_caller]
fn assert_warns(root: Api, command: &str, texts: &[&str]) {
    let arguments: Vec<_> = command.split(' ').collect();
    let printed = root.cli(&arguments).unwrap_err();
    let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    for text in texts {
        assert!(words.contains(text), "{text:?} is not in\n{printed}");
    }
}

/// Writes a key in the source, and waits until it is all that the copy has.
#[track_caller]
fn assert_follows(source: Api, copy: Api, value: u32) {
    source.put("/v1/kv/config/limit", &json!(value));
    wait_for_copy(copy, value);
}

#[track_caller]
fn wait_for_copy(copy: Api, value: u32) {
    copy.wait_for("/v1/kv/config/limit?raw", |stored| *stored == value);
    assert_eq!(copy.get("/v1/kv/config/?keys"), json!(["config/limit"]));
    let refusal = copy.try_send("PUT", "/v1/kv/config/other", "").unwrap();
    assert_ne!(refusal.status, 200, "the copy accepts writes");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn checks_and_rules_that_consul_lacks_are_named_and_resume() {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = target.local_addr().unwrap();
    let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = Site::start(1);
    let tribune = site.start_proxies(&json!({
        "external_checks": {"networks": ["127.0.0.1"]},
        "alerts": {"webhook": format!("http://{}/", receiver.local_addr().unwrap())},
    }));
    let root = Api(tribune.http(0), ROOT);
    let client = Api(tribune.http(site.client()), ROOT);
    root.cli(&["takeover", "run"]).unwrap();

    root.put("/v1/catalog/register", &registration("db", address));
    let rule = json!({"Kind": "service-traffic", "Name": "db", "Shares": [{"Tag": "v1", "Share": 1}]});
    root.put("/v1/config", &rule);
    let host = json!({"Resource": "disk", "Path": "/", "WarningPercent": 100, "CriticalPercent": 100});
    client.put("/v1/agent/check/register", &json!({"Name": "disk", "Host": host, "Interval": "1s"}));
    let slow = json!({"Name": "slow", "TCP": root.0, "Interval": "1s", "SlowWarning": "9s"});
    client.put("/v1/agent/check/register", &slow);
    root.wait_for("/v1/health/state/passing?filter=Name==disk", has_length(1));

    let named = ["tcp on db", "disk on dc1-client-0", "Traffic rules", "alerts.webhook", "slow_critical of slow"];
    assert_warns(root, "takeover undo", &named);
    switch(root, "undo -accept=skipped-records");
    drop(target);
    assert!(has_length(1)(&root.get("/v1/health/service/db?passing")));

    switch(root, "run");
    root.wait_for("/v1/health/service/db?passing", has_length(0));
    root.wait_for("/v1/health/state/passing?filter=Name==disk", has_length(1));
    assert_warns(root, "takeover undo", &named);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_replicated_prefix_is_named_and_follows_again() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = start_beside(&dc1, &dc2);
    let secondary = start_beside(&dc2, &dc1);
    let source = Api(primary.http(0), ROOT);
    let copy = Api(secondary.http(0), ROOT);
    switch(copy, "run -accept=remote-writes");
    switch(source, "run");
    for (root, verb, other) in [(source, "allow", "-to=dc2"), (copy, "add", "-from=dc1")] {
        eventually(verb, LIMIT, || Ok(root.cli(&["kv", "replication", verb, other, "config/"]).is_ok())).unwrap();
    }
    assert_follows(source, copy, 1);

    // Only the source goes back.
    assert_warns(source, "takeover undo -accept=remote-writes", &["config/ (to dc2)", "-accept=skipped-records"]);
    switch(source, "undo -accept=remote-writes -accept=skipped-records");
    source.put("/v1/kv/config/limit", &json!(2));
    switch(source, "run");
    wait_for_copy(copy, 2);
    assert_follows(source, copy, 3);

    // Both go back, and each is written to.
    switch(source, "undo -accept=remote-writes -accept=skipped-records");
    assert_warns(copy, "takeover undo", &["config/ (from dc1)"]);
    switch(copy, "undo -accept=skipped-records");
    source.put("/v1/kv/config/limit", &json!(4));
    copy.put("/v1/kv/config/local", &Value::Null);
    assert_warns(copy, "takeover run -accept=remote-writes", &["in Consul: config/local.", "-accept=rejected-records"]);
    switch(copy, "run -accept=remote-writes -accept=rejected-records");
    switch(source, "run");
    wait_for_copy(copy, 4);
    assert_follows(source, copy, 5);
}
