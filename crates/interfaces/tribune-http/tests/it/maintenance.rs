//! Tests of `/v1/tribune/maintenance`, in which the test plays the agent.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::node::TestNode;

const CHECK: &str = "_service_maintenance:Web-1";

/// Registers the node `far` with the instances `Web-1` and `consul`, and with a liveness check of this status.
async fn start(liveness: Option<&str>) -> TestNode {
    let node = TestNode::start().await;
    let checks: Vec<Value> = liveness.iter().map(|it| json!({"CheckID": "serfHealth", "Status": it})).collect();
    for service in [json!({"ID": "Web-1", "Service": "web"}), json!({"Service": "consul"})] {
        let body = json!({"Node": "far", "Address": "10.0.0.8", "Service": service, "Checks": checks});
        node.put_ok("/v1/catalog/register", &body.to_string()).await;
    }
    node
}

async fn set(node: &TestNode, query: &str) -> Value {
    node.put(&format!("/v1/tribune/maintenance?node=FAR&{query}"), "").await.json()["Confirmed"].clone()
}

async fn checks(node: &TestNode, service: &str) -> Value {
    node.get(&format!("/v1/health/checks/{service}")).await.json()
}

#[tokio::test]
async fn a_target_without_an_agent_is_changed_directly() {
    for (liveness, service, id) in [(None, "web", "web-1"), (Some("passing"), "consul", "consul")] {
        let node = start(liveness).await;
        assert_eq!(set(&node, &format!("service-id={id}&enable=true&reason=disk")).await, true);
        let check = &checks(&node, service).await[0];
        assert_eq!([&check["Status"], &check["Notes"], &check["Output"]], ["critical", "disk", ""]);
        for _ in 0..2 {
            assert_eq!(set(&node, &format!("service-id={id}&enable=false")).await, true);
            assert_eq!(checks(&node, service).await, json!([]));
        }
    }
}

#[tokio::test]
async fn a_failed_agent_is_not_waited_for() {
    let node = start(Some("critical")).await;
    let started = Instant::now();
    for (enable, status) in [(true, "critical"), (false, "passing")] {
        assert_eq!(set(&node, &format!("service-id=web-1&enable={enable}")).await, false);
        let check = &checks(&node, "web").await[0];
        assert_eq!([&check["CheckID"], &check["Status"]], [CHECK, status]);
    }
    assert!(started.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn an_overwritten_request_is_recorded_again() {
    let node = start(Some("passing")).await;
    let agent = async {
        node.others.sync_requested.notified().await;
        node.put_ok("/v1/catalog/deregister", &json!({"Node": "far", "CheckID": CHECK}).to_string()).await;
        node.others.sync_requested.notified().await;
        assert_eq!(checks(&node, "web").await[0]["Status"], "critical");
        let check = json!({"CheckID": CHECK, "ServiceID": "Web-1", "Status": "critical"});
        node.put_ok(
            "/v1/catalog/register",
            &json!({"Node": "far", "SkipNodeUpdate": true, "Check": check}).to_string(),
        )
        .await;
    };
    assert_eq!(tokio::join!(set(&node, "service-id=web-1&enable=true"), agent).0, true);
}

#[tokio::test]
async fn the_later_of_two_opposite_requests_wins() {
    let node = start(Some("passing")).await;
    let later = async {
        node.others.sync_requested.notified().await;
        set(&node, "enable=false").await
    };
    tokio::select! {
        earlier = node.put("/v1/tribune/maintenance?node=far&enable=true", "") => assert_eq!(earlier.status, 409),
        _ = later => panic!("the earlier request is still waiting"),
    }
}

#[tokio::test]
async fn invalid_requests_change_nothing() {
    let node = start(Some("passing")).await;
    for (query, status, text) in [
        ("enable=true", 400, "Missing node name"),
        ("node=far", 400, "Missing value for enable"),
        ("node=far&service-id=&enable=true", 400, "Missing service ID"),
        (&format!("node=far&enable=true&reason={}", "x".repeat(1025)), 400, "the limit is 1024 bytes"),
        ("node=none&enable=true", 404, "No node registered"),
        ("node=far&service-id=web&enable=false", 404, "No service registered"),
    ] {
        let response = node.put(&format!("/v1/tribune/maintenance?{query}"), "").await;
        assert!(
            response.status == status && response.text().contains(text),
            "{query}: {:?}",
            response.status_and_text()
        );
    }
    assert_eq!(node.get("/v1/health/state/critical").await.json(), json!([]));
}
