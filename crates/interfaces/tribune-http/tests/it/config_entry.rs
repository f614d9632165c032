//! Configuration entries and the effective exports.

use serde_json::json;

use crate::node::TestNode;

const EUROPE: &str = "/v1/config/sameness-group/europe";

fn group(name: &str, peer: &str) -> String {
    json!({"Kind": "sameness-group", "Name": name, "DefaultForFailover": true, "Members": [{"Peer": peer}]}).to_string()
}

async fn register(node: &TestNode, service: &str) {
    let body = json!({"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": service}});
    node.put_ok("/v1/catalog/register", &body.to_string()).await;
}

#[tokio::test]
async fn writes_and_deletes_compare_the_index() {
    let node = TestNode::start().await;
    assert_eq!(node.put("/v1/config?cas=0", &group("europe", "fra")).await.status_and_text(), (200, "true"));
    assert_eq!(node.put("/v1/config?cas=0", &group("europe", "ams")).await.status_and_text(), (200, "false"));
    assert_eq!(node.put("/v1/config?cas=x", &group("europe", "ams")).await.status, 400);
    assert_eq!(node.put("/v1/config", &group("asia", "sin")).await.status, 400, "a second default");

    let stored = node.get(EUROPE).await;
    let index = stored.json()["ModifyIndex"].as_u64().unwrap();
    assert_eq!(node.put(&format!("/v1/config?cas={index}"), stored.text()).await.status_and_text(), (200, "true"));
    assert_eq!(node.get("/v1/config/sameness-group").await.json(), json!([stored.json()]));
    assert_eq!(node.delete(&format!("{EUROPE}?cas={}", index + 1)).await.status_and_text(), (200, "false"));
    assert_eq!(node.delete(&format!("{EUROPE}?cas={index}")).await.status_and_text(), (200, "true"));
    assert_eq!(node.delete(EUROPE).await.status_and_text(), (200, "{}"));
    assert_eq!(node.delete("/v1/config/sameness-group").await.status, 404);
    assert_eq!(node.delete("/v1/config/service-defaults/web").await.status, 501);
}

#[tokio::test]
async fn a_blocking_query_waits_for_an_entry_to_appear() {
    let node = TestNode::start().await;
    register(&node, "web").await;
    let absent = node.get(EUROPE).await;
    assert_eq!(absent.status_and_text(), (404, r#"Config entry not found for "sameness-group" / "europe""#));
    let uri = format!("{EUROPE}?index={}", absent.index());
    let body = group("Europe", "fra");
    let (found, _) = tokio::join!(node.get(&uri), node.put("/v1/config", &body));
    assert_eq!(found.json()["Name"], "Europe");
}

#[tokio::test]
async fn the_wildcard_exports_the_registered_services_except_the_servers() {
    let node = TestNode::start().await;
    register(&node, "consul").await;
    let exports = json!({"Kind": "exported-services", "Name": "default", "Services": [
        {"Name": "billing", "Consumers": [{"Peer": "shop-*"}]},
        {"Name": "*", "Consumers": [{"Peer": "lab"}]},
    ]});
    assert_eq!(node.get("/v1/exported-services").await.status_and_text(), (200, "[]"));
    assert_eq!(node.put("/v1/config", &exports.to_string()).await.status_and_text(), (200, "true"));
    let before = node.get("/v1/exported-services").await;
    assert_eq!(before.json(), json!([{"Service": "billing", "Consumers": {"Peers": ["shop-*"]}}]));
    let uri = format!("/v1/exported-services?index={}", before.index());
    let (after, ()) = tokio::join!(node.get(&uri), register(&node, "billing"));
    assert_eq!(after.json(), json!([{"Service": "billing", "Consumers": {"Peers": ["lab", "shop-*"]}}]));
}
