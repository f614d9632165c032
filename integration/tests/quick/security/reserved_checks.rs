//! A token for one service must not write the reserved checks that the leader uses to decide a node's state.

use serde_json::{Value, json};
use tribune_integration::{NodeSettings, Request, TestNode};

/// Every request that writes a check with this id for the service `web`.
fn writes(id: &str) -> [(&'static str, Value); 4] {
    let check = json!({"Node": "db", "CheckID": id, "Name": "c", "ServiceID": "web", "Status": "passing"});
    [
        ("/v1/catalog/register", json!({"Node": "db", "SkipNodeUpdate": true, "Check": check})),
        ("/v1/txn", json!([{"Check": {"Verb": "set", "Check": check}}])),
        ("/v1/agent/check/register", json!({"ID": id, "Name": "c", "ServiceID": "web", "TTL": "1h"})),
        ("/v1/agent/service/register", json!({"Name": "web", "Check": {"CheckID": id, "TTL": "1h"}})),
    ]
}

#[test]
fn a_service_token_cannot_write_reserved_check_ids() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let external = json!({"Node": "db", "Address": "10.0.0.9", "Service": {"Service": "web"}});
    node.put("/v1/catalog/register", &external).unwrap();
    node.put("/v1/agent/service/register", &json!({"Name": "web"})).unwrap();
    let token = node.token("web", r#"service "web" { policy = "write" }"#).unwrap();
    let send = |(target, body): &(&str, Value)| {
        Request::new("PUT", target).header("X-Consul-Token", &token).body(body.to_string()).send(node.http()).unwrap()
    };
    for id in ["serfHealth", "SERFHEALTH", "_node_maintenance", "tribune-unreachable:web", "_service_maintenance:db"] {
        for write in writes(id) {
            let response = send(&write);
            assert!(matches!(response.status, 400 | 403 | 409), "{write:?}: {} {}", response.status, response.text());
        }
    }

    let as_server = json!({"Node": "db", "SkipNodeUpdate": true, "Service": {"ID": "consul", "Service": "web"}});
    assert_eq!(send(&("/v1/catalog/register", as_server)).status, 403);
    assert_eq!(node.json("/v1/health/node/db").unwrap(), json!([]));
    for write in writes("ordinary") {
        assert_eq!(send(&write).status, 200, "{write:?}");
    }
}
