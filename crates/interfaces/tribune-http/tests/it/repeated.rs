//! Tests that the fast path for repeated URLs (`plan_cache.rs`) behaves exactly like the slow path.

use http::Request;
use serde_json::{Value, json};

use crate::acl::{bootstrap, start};
use crate::node::TestNode;

const URL: &str = "/v1/health/service/web?passing&cached";

fn registration(service: &str, port: u16) -> Value {
    json!({"Node": "far", "Address": "10.0.0.1", "Service": {"Service": service, "Port": port}})
}

#[tokio::test]
async fn each_change_is_seen_by_the_next_request() {
    let node = TestNode::start().await;
    let mut last = node.get(URL).await.index();
    for port in [80, 81, 82] {
        node.put_ok("/v1/catalog/register", &registration("web", port).to_string()).await;
        for _ in 0..3 {
            let response = node.get(URL).await;
            assert_eq!(response.json()[0]["Service"]["Port"], port);
            assert!(response.index() > last && response.headers.contains_key("x-consul-effective-consistency"));
        }
        last = node.get(URL).await.index();
    }
    node.put_ok("/v1/catalog/deregister", r#"{"Node": "far"}"#).await;
    assert_eq!(node.get(URL).await.text(), "[]");
}

#[tokio::test]
async fn headers_are_evaluated_on_every_request() {
    let node = TestNode::start().await;
    for _ in 0..2 {
        assert_eq!(node.get(URL).await.status, 200);
        for (name, value) in [("cache-control", "max-age=x"), ("x-consul-namespace", "other")] {
            assert_eq!(node.request(Request::get(URL).header(name, value), "").await.status, 400, "{name}");
        }
        assert_eq!(node.request(Request::builder().method("HEAD").uri(URL), "").await.status, 405);
    }
}

#[tokio::test]
async fn repeated_requests_use_current_permissions() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    manager.put("catalog/register", registration("web", 80)).await;

    let reader =
        manager.with_rules("reader", r#"service_prefix "" { policy = "read" } node "far" { policy = "read" }"#);
    let unauthorized = manager.with_rules("stranger", r#"service "db" { policy = "read" }"#);
    let reader = reader.await;
    let unauthorized = unauthorized.await;
    let path = URL.strip_prefix("/v1/").unwrap();
    for _ in 0..3 {
        assert_eq!(manager.get(path).await.json().as_array().unwrap().len(), 1);
        assert_eq!(reader.get(path).await.json().as_array().unwrap().len(), 1);
        assert!(unauthorized.get(path).await.text().contains("lacks permission 'service:read'"));
    }

    let policy = manager.get("acl/policy/name/reader").await.json()["ID"].as_str().unwrap().to_owned();
    let changed = json!({"ID": policy, "Name": "reader", "Rules": r#"service "web" { policy = "deny" }"#});
    assert_eq!(manager.put(&format!("acl/policy/{policy}"), changed).await.status, 200);
    assert!(reader.get(path).await.text().contains("lacks permission 'service:read'"));
    let accessor = manager.get("acl/tokens").await.json();
    let accessor = accessor.as_array().unwrap().iter().find(|token| token["Policies"][0]["Name"] == "stranger");
    let accessor = accessor.unwrap()["AccessorID"].as_str().unwrap().to_owned();
    assert_eq!(manager.request("DELETE", &format!("acl/token/{accessor}"), "").await.status, 200);
    assert_eq!(unauthorized.get(path).await.status_and_text(), (403, "ACL not found"));
}
