//! Catalog, health and status.

use std::time::Duration;

use serde_json::json;
use tribune_api::EntrySettings;

use crate::node::TestNode;

/// Three instances of `web` on two nodes: one warning, one tagged, one on a node with other metadata.
async fn populated() -> TestNode {
    let node = TestNode::start().await;
    for body in [
        r#"{"Node":"a","ID":"40e4a748-2192-161a-0510-9bf59fe950b5","Address":"10.0.0.1","NodeMeta":{"rack":"a"},"Service":{"ID":"w1","Service":"web","Tags":["V1","x"],"Port":80},
            "Checks":[{"CheckID":"c1","Name":"c1","ServiceID":"w1","Status":"passing"},{"CheckID":"n","Name":"n","Status":"passing"}]}"#,
        r#"{"Node":"a","Address":"10.0.0.1","SkipNodeUpdate":true,"Service":{"ID":"w2","Service":"web","Tags":["v2"],"Port":81},
            "Check":{"CheckID":"c2","Name":"c2","ServiceID":"w2","Status":"warning"}}"#,
        r#"{"Node":"b","Address":"10.0.0.2","NodeMeta":{"rack":"b"},"Service":{"Service":"web","Tags":["v2"],"Port":82}}"#,
    ] {
        let response = node.put("/v1/catalog/register", body).await;
        assert_eq!(response.status_and_text(), (200, "true"));
    }
    node
}

#[tokio::test]
async fn lists_can_be_filtered() {
    let node = populated().await;
    for (query, ports) in [
        ("", vec![80, 81, 82]),
        ("?passing", vec![80, 82]),
        ("?passing=false", vec![80, 81, 82]),
        ("?tag=v1", vec![80]),
        ("?tag=v1&tag=X", vec![80]),
        ("?tag=v1&tag=v2", vec![]),
        ("?node-meta=rack:b", vec![82]),
        ("?node-meta=rack:b&node-meta=rack:a", vec![]),
        ("?filter=Service.Port%3D%3D81", vec![81]),
        ("?filter=Node.Meta.rack%3D%3Da%20and%20not%20%22v2%22%20in%20Service.Tags", vec![80]),
        ("?near=a&tag=v2&passing", vec![82]),
    ] {
        let response = node.get(&format!("/v1/health/service/WEB{query}")).await;
        let list = response.json();
        let found: Vec<u64> =
            list.as_array().unwrap().iter().map(|entry| entry["Service"]["Port"].as_u64().unwrap()).collect();
        assert_eq!(found, ports, "{query}");
    }

    let list = node.get("/v1/catalog/service/web?tag=v2").await.json();
    assert_eq!(list.as_array().unwrap().len(), 2);
    assert_eq!(list[0]["ServicePort"], 81);

    let checks = node.get("/v1/health/checks/web").await.json();
    assert_eq!(checks.as_array().unwrap().len(), 2);
    assert_eq!(node.get("/v1/health/state/warning").await.json()[0]["CheckID"], "c2");
    assert_eq!(node.get("/v1/health/state/any?node-meta=rack:a").await.json().as_array().unwrap().len(), 3);
    assert_eq!(node.get("/v1/health/state/unheard").await.text(), "[]");
    assert_eq!(node.get("/v1/health/node/a").await.json().as_array().unwrap().len(), 3);
    assert_eq!(node.get("/v1/catalog/services").await.json()["web"], json!(["V1", "v2", "x"]));
    assert_eq!(node.get("/v1/catalog/services?node-meta=rack:b").await.json(), json!({"web": ["v2"]}));
    assert_eq!(node.get("/v1/catalog/nodes?node-meta=rack:b").await.json()[0]["Node"], "b");
}

#[tokio::test]
async fn nodes_are_found_by_name_and_by_id() {
    let node = populated().await;
    for name_or_id in ["a", "A", "40e4a748-2192-161a-0510-9bf59fe950b5", "40e4"] {
        let found = node.get(&format!("/v1/catalog/node/{name_or_id}")).await.json();
        assert_eq!(found["Node"]["Node"], "a", "{name_or_id}");
        assert_eq!(found["Services"]["w2"]["Port"], 81);
        let list = node.get(&format!("/v1/catalog/node-services/{name_or_id}")).await.json();
        assert_eq!(list["Services"][0]["ID"], "w1");
    }
    assert_eq!(node.get("/v1/catalog/node/nobody").await.status_and_text(), (200, "null"));
    let missing = node.get("/v1/catalog/node-services/nobody").await;
    assert_eq!(missing.text(), r#"{"Node":null,"Services":null}"#);
    assert_eq!(node.get("/v1/catalog/node/4").await.text(), "null", "one digit is too short for an ID prefix");
}

#[tokio::test]
async fn reads_return_consistency_headers() {
    let node = populated().await;
    for (query, mode) in [
        ("", "leader"),
        ("?stale", "stale"),
        ("?consistent", "consistent"),
        ("?max_stale=5s", "stale"),
        ("?leader", "leader"),
    ] {
        let response = node.get(&format!("/v1/health/service/web{query}")).await;
        assert_eq!(response.headers["x-consul-effective-consistency"], mode, "{query}");
        assert_eq!(response.headers["x-consul-knownleader"], "true");
        assert_eq!(response.headers["x-consul-lastcontact"], "0");
        assert!(response.index() > 0 && response.headers.get("x-cache").is_none());
    }
    assert_eq!(node.get("/v1/catalog/services?cached").await.headers["x-cache"], "MISS");

    let hit = node.get("/v1/catalog/services?cached").await;
    assert_eq!((&hit.headers["x-cache"], &hit.headers["age"]), (&"HIT".parse().unwrap(), &"0".parse().unwrap()));
    let uncached = TestNode::with(EntrySettings { use_cache: false, ..EntrySettings::default() }, |_| {}).await;
    assert_eq!(uncached.get("/v1/catalog/services?cached").await.headers.get("x-cache"), None);
    assert_eq!(node.get("/v1/catalog/datacenters").await.headers.get("x-consul-index"), None);
    assert_eq!(node.get("/v1/status/leader").await.text(), r#""127.0.0.1:8300""#);
    assert_eq!(node.get("/v1/status/peers").await.text(), r#"["127.0.0.1:8300"]"#);

    let discovery_max_stale = Some(Duration::from_secs(5));
    let stale = TestNode::with(EntrySettings { discovery_max_stale, ..EntrySettings::default() }, |_| {}).await;
    let mode = |response: crate::node::TestResponse| response.headers["x-consul-effective-consistency"].clone();
    assert_eq!(mode(stale.get("/v1/catalog/nodes").await), "stale");
    assert_eq!(mode(stale.get("/v1/catalog/nodes?leader").await), "leader");
}

#[tokio::test]
async fn index_does_not_fall_after_deregistration() {
    let node = populated().await;
    let before = node.get("/v1/health/service/web").await.index();
    for name in ["a", "b"] {
        node.put_ok("/v1/catalog/deregister", &format!("{{\"Node\":\"{name}\"}}")).await;
    }
    let after = node.get("/v1/health/service/web").await;
    assert_eq!(after.text(), "[]");
    assert!(after.index() > before, "the index must not fall when the service is deregistered");
    let waiting = format!("/v1/health/service/web?index={}&wait=1m", after.index());
    let register = r#"{"Node":"c","Address":"10.0.0.3","Service":{"Service":"web","Port":90}}"#;
    let (woken, put) = tokio::join!(node.get(&waiting), node.put("/v1/catalog/register", register));
    assert_eq!(put.text(), "true");
    assert_eq!(woken.json()[0]["Service"]["Port"], 90);
}

#[tokio::test]
async fn invalid_catalog_requests_return_consul_errors() {
    let node = populated().await;
    let alive = r#"{"Node":"a","Address":"1","SkipNodeUpdate":true,
        "Check":{"CheckID":"serfHealth","Name":"s","Status":"passing"}}"#;
    assert_eq!(node.put("/v1/catalog/register", alive).await.status, 200);

    for (uri, body, status, text) in [
        ("register", r#"{"Node":"x","Address":"1","Datacenter":"dc9"}"#, 500, "No path to datacenter"),
        ("deregister", r#"{"Node":"x","Datacenter":"dc9"}"#, 500, "No path to datacenter"),
        ("register", r#"{"Address":"10.0.0.9"}"#, 0, "Must provide node"),
        (
            "register",
            r#"{"Node":"a","Address":"1","Check":{"Name":"c","ServiceID":"none"}}"#,
            500,
            "Missing service registration",
        ),
        (
            "register",
            r#"{"Node":"a","ID":"50e4a748-2192-161a-0510-9bf59fe950b5","Address":"1"}"#,
            500,
            "Node name a is reserved by node 40e4a748",
        ),
    ] {
        let response = node.put(&format!("/v1/catalog/{uri}"), body).await;
        assert!(status == 0 || response.status == status, "{body}: {:?}", response.status_and_text());
        assert!(response.text().contains(text), "{body}: {:?}", response.status_and_text());
    }
    assert_eq!(node.put("/v1/catalog/deregister", r#"{"Node":"nobody"}"#).await.status_and_text(), (200, "true"));
}
