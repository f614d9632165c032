//! Tests of requests that entered at another agent: nothing cached for one origin is reused for another.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use serde_json::json;
use tribune_api::headers::{INFLATED_LENGTH, INFLATES};
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::acl::DefaultPolicy;
use tribune_core::{DatacenterName, NodeName};

use crate::node::{TestNode, TestResponse};

async fn get_from(
    node: &TestNode,
    (agent, datacenter): (&str, &str),
    settings: EntrySettings,
    uri: &str,
) -> TestResponse {
    let agent = NodeName::new(agent).unwrap();
    let datacenter = DatacenterName::new(datacenter).unwrap();
    node.request(
        Request::get(uri).extension(Arc::new(OriginAgent { node: agent, datacenter, settings, writer: None })),
        "",
    )
    .await
}

#[tokio::test]
async fn a_repeated_url_is_sorted_for_each_agent() {
    let node = TestNode::start().await;
    for (name, position) in [("a", 0), ("b", 1)] {
        let instance = json!({"Node": name, "Address": "10.0.0.1", "Service": {"Service": "web"}});
        node.put_ok("/v1/catalog/register", &instance.to_string()).await;
        let coordinate = json!({"Vec": [position, 0, 0, 0, 0, 0, 0, 0], "Error": 1, "Adjustment": 0, "Height": 0.001});
        node.put_ok("/v1/coordinate/update", &json!({"Node": name, "Coord": coordinate}).to_string()).await;
    }
    // A node of another datacenter is not the node of that name here.
    for (origin, first) in [(("b", "dc1"), "b"), (("a", "dc1"), "a"), (("b", "dc1"), "b"), (("b", "dc2"), "a")] {
        let response = get_from(&node, origin, EntrySettings::default(), "/v1/catalog/service/web?near=_agent").await;
        assert_eq!(response.json()[0]["Node"], first, "{origin:?}");
    }
}

#[tokio::test]
async fn a_repeated_url_is_read_with_the_settings_of_each_agent() {
    let node = TestNode::start().await;
    let plain = EntrySettings::default();
    let stale = EntrySettings { discovery_max_stale: Some(Duration::from_secs(5)), ..plain };
    for (settings, mode) in [(stale, "stale"), (plain, "leader"), (stale, "stale"), (plain, "leader")] {
        let response = get_from(&node, ("a", "dc1"), settings, "/v1/catalog/nodes").await;
        assert_eq!(response.headers["x-consul-effective-consistency"], mode);
        assert!(!response.headers.contains_key("x-house"), "a header that is configured on the server");
    }
}

#[tokio::test]
async fn a_write_is_forwarded_to_the_primary_datacenter_only_once() {
    let node = TestNode::with_default_policy("dc2", DefaultPolicy::Allow).await;
    let manager = crate::acl_regressions::put_manager(&node, false).await;
    manager.put("acl/policy", json!({"Name": "p"})).await;
    assert_eq!(node.others.take_calls(), ["dc1: PUT /v1/acl/policy?for-primary"]);
    let returned = manager.put("acl/policy?for-primary", json!({"Name": "p"})).await;
    assert!(returned.text().contains("the primary must be the same everywhere"), "{}", returned.text());
    assert!(node.others.take_calls().is_empty());
}

/// A server of 0.1.0 offers to inflate keys too.
#[tokio::test]
async fn keys_are_compressed_only_for_a_client_that_accepts_gzip() {
    let node = TestNode::start().await;
    let long = "x".repeat(20_000);
    node.put_ok("/v1/kv/app/secret", &long).await;
    let instance = json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"},
                          "Check": {"Name": "c", "CheckID": "c", "ServiceID": "web", "Notes": long}});
    node.put_ok("/v1/catalog/register", &instance.to_string()).await;

    let is_compressed = async |uri: &str, header: &str, value: &str| {
        let datacenter = DatacenterName::new("dc2").unwrap();
        let settings = EntrySettings::default();
        let origin = OriginAgent { node: NodeName::new("far").unwrap(), datacenter, settings, writer: None };
        let response = node.request(Request::get(uri).header(header, value).extension(Arc::new(origin)), "").await;
        assert_eq!(response.status, 200, "{uri}");
        response.headers.contains_key(INFLATED_LENGTH) || response.headers.contains_key("content-encoding")
    };
    assert!(is_compressed("/v1/health/service/web", INFLATES, "1").await);
    assert!(!is_compressed("/v1/kv/app/?recurse", INFLATES, "1").await);
    assert!(is_compressed("/v1/kv/app/?recurse", "accept-encoding", "gzip").await);
}
