//! Servers without an agent token, as an orchestrator runs them. `.ci/kubernetes` tests them in a cluster.

use serde_json::json;
use tribune_integration::{NodeSettings, Program, TestNode, eventually, skip};

use crate::LIMIT;

#[test]
fn a_server_without_an_agent_token_updates_its_node_but_removes_nothing_from_it() {
    if Program::under_test().is_consul() {
        return skip("its servers need an agent token");
    }
    let mut node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let writer = node.token("writer", r#"service_prefix "" { policy = "write" } node_prefix "" { policy = "write" }"#);
    let reader = node.token("reader", r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#);
    let restart_with = |node: &mut TestNode, changes| {
        node.configure(&changes).unwrap();
        node.kill().unwrap();
        node.restart().unwrap();
    };
    restart_with(&mut node, json!({"acl": {"tokens": {"default": reader.unwrap()}}}));

    let service = json!({"Node": "scenario", "SkipNodeUpdate": true, "Service": {"Service": "external"}});
    node.put(&format!("/v1/catalog/register?token={}", writer.unwrap()), &service).unwrap();
    // The zone does not count toward the limit of 64 pairs.
    let meta: serde_json::Map<_, _> = (0..64).map(|number| (format!("k{number}"), json!("v"))).collect();
    restart_with(&mut node, json!({"node_meta": meta, "locality": {"zone": "a"}}));
    eventually("the node is updated, and the removal is denied", LIMIT, || {
        let zone = &node.json("/v1/catalog/node/scenario")?["Node"]["Locality"]["Zone"];
        Ok(zone == "a" && node.log().contains("deregistration blocked by ACLs"))
    })
    .unwrap();
    assert!(node.json("/v1/catalog/node/scenario").unwrap()["Services"]["external"].is_object());
}
