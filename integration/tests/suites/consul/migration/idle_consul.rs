//! What a datacenter that still runs Consul sees of one that has switched, and what becomes of its writes.

use std::thread;

use serde_json::{Value, json};
use tribune_integration::eventually;

use crate::consul::lab::{ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

const NEW_TOKEN: &str = "77777777-bbbb-4000-8000-000000000007";

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn the_idle_consul_follows_tribune_and_writes_to_it_are_reported() {
    let primary = Site::start(1);
    let secondary = Site::start_secondary("dc2", &primary);
    let remote = secondary.consul_api(0);
    let mut tribune = primary.start_proxies(&json!({"takeover": {"datacenter": {"dc2": {"http": [remote.0]}}}}));
    let root = Api(tribune.http(0), ROOT);
    let refusal = root.cli(&["takeover", "run"]).unwrap_err();
    assert!(refusal.contains("-accept=remote-writes"), "{refusal}");
    root.cli(&["takeover", "run", "-accept=remote-writes", "-accept=acl-replication"]).unwrap();

    // The next leader does not have the operator's token.
    tribune.kill(0).unwrap();
    tribune.restart(0).unwrap();
    root.wait_for("/v1/catalog/nodes?consistent", has_length(2));
    root.put("/v1/catalog/register", &json!({"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "db"}}));
    root.send("POST", "/v1/query", &json!({"Name": "db", "Service": {"Service": "db"}}));
    remote.wait_for("/v1/query/db/execute?dc=dc1", |result| has_length(1)(&result["Nodes"]));

    let acquire = |api: Api| {
        let session = api.put("/v1/session/create?dc=dc1", &json!({"Node": "db", "NodeChecks": []}));
        api.put(&format!("/v1/kv/lock?dc=dc1&acquire={}", session["ID"].as_str().unwrap()), &json!(1))
    };
    assert_eq!(acquire(root), true);
    remote.wait_for("/v1/kv/lock?dc=dc1", |entries| entries[0]["Session"].is_string());
    assert_eq!(acquire(remote), false);

    root.put("/v1/acl/policy", &json!({"Name": "new", "Rules": r#"key "lock" { policy = "read" }"#}));
    let token = root.put("/v1/acl/token", &json!({"SecretID": NEW_TOKEN, "Policies": [{"Name": "new"}]}));
    let accessor = token["AccessorID"].as_str().unwrap();
    remote.wait_for("/v1/acl/tokens", |tokens| tokens.to_string().contains(accessor));
    Api(remote.0, NEW_TOKEN).wait_for("/v1/kv/lock?dc=dc1", has_length(1));
    root.send("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null);
    remote.wait_for("/v1/acl/tokens", |tokens| !tokens.to_string().contains(accessor));

    // The write to a key below makes the leader find this revocation at once.
    let token = root.put("/v1/acl/token", &json!({}));
    let revoked = token["AccessorID"].as_str().unwrap();
    remote.wait_for("/v1/acl/tokens", |tokens| tokens.to_string().contains(revoked));
    remote.send("DELETE", &format!("/v1/acl/token/{revoked}"), &Value::Null);

    let reports_loss = || root.cli(&["status"]).unwrap_or_else(|text| text).contains("Writes have reached");
    assert!(!reports_loss());
    remote.put("/v1/kv/lock?dc=dc1", &json!(2));
    eventually("status reports the write", LIMIT, || Ok(reports_loss())).unwrap();
    remote.wait_for("/v1/kv/lock?dc=dc1&raw", |value| *value == 1);
    for api in [root, remote] {
        api.wait_for("/v1/acl/tokens", |tokens| !tokens.to_string().contains(revoked));
    }

    root.cli(&["takeover", "undo"]).unwrap();
    root.wait_for("/v1/acl/tokens", |tokens| !tokens.to_string().contains("Keeps Consul current"));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_proxy_acknowledges_no_write_for_an_idle_consul() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = dc1.start_proxies(&json!({}));
    let secondary = dc2.start_proxies(&json!({}));
    let remote = Api(secondary.http(0), ROOT);
    let global = remote.put("/v1/acl/token", &json!({}));
    let accepted = "-accept=remote-writes,acl-replication,unreachable-datacenters";
    Api(primary.http(0), ROOT).cli(&["takeover", "run", accepted]).unwrap();

    let revocation = format!("/v1/acl/token/{}", global["AccessorID"].as_str().unwrap());
    let writes = [
        ("PUT", "/v1/kv/a?dc=dc1", "1"),
        ("PUT", "/v1/txn?dc=dc1", r#"[{"KV": {"Verb": "delete", "Key": "a"}}]"#),
        ("PUT", "/v1/session/create?dc=dc1", r#"{"Node": "dc1-server-0"}"#),
        ("PUT", "/v1/event/fire/deploy?dc=dc1", ""),
        ("PUT", "/v1/catalog/register", r#"{"Datacenter": "dc1", "Node": "db", "Address": "192.0.2.1"}"#),
        ("PUT", "/v1/acl/policy", r#"{"Name": "lost"}"#),
        ("DELETE", &revocation, ""),
    ];
    // Each is held for a while before it fails.
    let statuses = thread::scope(|scope| {
        let send = |(method, target, body)| scope.spawn(move || remote.try_send(method, target, body).unwrap().status);
        writes.map(send).map(|sending| sending.join().unwrap())
    });
    assert_eq!(statuses, [503; 7]);

    let local = remote.put("/v1/acl/token", &json!({"Local": true}));
    remote.send("DELETE", &format!("/v1/acl/token/{}", local["AccessorID"].as_str().unwrap()), &Value::Null);
    remote.put("/v1/txn?dc=dc1", &json!([{"KV": {"Verb": "get-tree", "Key": "a"}}]));
    remote.put("/v1/kv/a?dc=dc2", &json!(1));
}
