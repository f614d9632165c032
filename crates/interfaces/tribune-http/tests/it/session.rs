//! Sessions, and the keys that they hold.

use std::sync::Arc;

use http::Request;
use serde_json::{Value, json};
use tribune_api::OriginAgent;
use tribune_core::{DatacenterName, NodeName};

use crate::node::{TestNode, TestResponse};

const UUID: &str = "11111111-1111-1111-1111-111111111111";

/// Starts a node with the liveness check that a leader would register.
async fn alive() -> TestNode {
    let node = TestNode::start().await;
    health(&node, "passing").await;
    node
}

async fn health(node: &TestNode, status: &str) {
    let body = format!(
        r#"{{"Node":"n1","Address":"127.0.0.1","Check":{{"CheckID":"serfHealth","Name":"s","Status":"{status}"}}}}"#
    );
    node.put_ok("/v1/catalog/register", &body).await;
}

async fn create(node: &TestNode, body: &str) -> String {
    let response = node.put("/v1/session/create", body).await;
    response.json()["ID"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn sessions_are_created_read_and_destroyed() {
    let node = alive().await;
    assert_eq!(node.get("/v1/session/list").await.status_and_text(), (200, "[]"));
    let id = create(&node, r#"{"Name":"n","TTL":"90s","LockDelay":20,"Behavior":"delete"}"#).await;
    let response = node.get(&format!("/v1/session/info/{}", id.to_uppercase())).await;
    let index = response.index();
    let expected = json!([{
        "ID": id, "Name": "n", "Node": "n1", "LockDelay": 20_000_000_000_u64, "Behavior": "delete", "TTL": "90s",
        "NodeChecks": ["serfHealth"], "ServiceChecks": null, "CreateIndex": index, "ModifyIndex": index,
    }]);
    assert_eq!(response.json(), expected);
    assert!(response.headers.contains_key("x-consul-lastcontact"));

    for list in ["list", "node/n1", "node/N1"] {
        assert_eq!(node.get(&format!("/v1/session/{list}")).await.json(), expected, "{list}");
    }
    assert_eq!(node.get("/v1/session/node/other").await.status_and_text(), (200, "[]"));
    assert_eq!(node.put(&format!("/v1/session/renew/{id}"), "").await.json(), expected);
    for _ in 0..2 {
        assert_eq!(node.put(&format!("/v1/session/destroy/{id}"), "").await.status_and_text(), (200, "true"));
    }

    let missing = node.get(&format!("/v1/session/info/{id}")).await;
    assert_eq!(missing.status_and_text(), (200, "[]"));
    assert!(missing.index() > index);
    let late = node.put(&format!("/v1/session/renew/{id}"), "").await;
    assert_eq!(late.status_and_text(), (404, format!("Session id '{id}' not found").as_str()));
}

#[tokio::test]
async fn invalid_sessions_return_consul_errors() {
    let node = alive().await;
    for (body, status, text) in [
        (r#"{"Node":"zz"}"#, 500, "Missing node registration"),
        (r#"{"Checks":["zz"]}"#, 500, "Missing check 'zz' registration"),
        (r#"{"TTL":"5s"}"#, 500, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]"),
        (r#"{"Behavior":"x"}"#, 500, "Invalid Behavior setting 'x'"),
        (r#"{"LockDelay":"x"}"#, 400, "Request decode failed: time: invalid duration \"x\""),
        ("{", 400, "Request decode failed: unexpected EOF"),
    ] {
        assert_eq!(node.put("/v1/session/create", body).await.status_and_text(), (status, text), "{body}");
    }

    for (response, expected) in [
        (node.get("/v1/session/info/").await, (400, "Missing session")),
        (node.get("/v1/session/node/").await, (400, "Missing node name")),
        (node.put("/v1/session/renew/", "").await, (400, "Missing session")),
        (node.put("/v1/session/destroy/", "").await, (400, "Missing session")),
        (node.put("/v1/session/destroy/x", "").await, (200, "true")),
        (node.put("/v1/session/renew/x", "").await, (404, "Session id 'x' not found")),
        (node.get("/v1/session/info/x").await, (200, "[]")),
    ] {
        assert_eq!(response.status_and_text(), expected);
    }
    assert_eq!(node.put(&format!("/v1/session/destroy/{UUID}"), "").await.status_and_text(), (200, "true"));

    health(&node, "critical").await;
    assert_eq!(node.put("/v1/session/create", "").await.text(), "Check 'serfHealth' is in critical state");
    create(&node, r#"{"Checks":[]}"#).await;
}

#[tokio::test]
async fn lock_has_one_holder() {
    let node = alive().await;
    let one = create(&node, r#"{"LockDelay":"0s"}"#).await;
    let two = create(&node, "").await;
    let held = async || -> Value { node.get("/v1/kv/lock").await.json()[0].clone() };
    assert_eq!(node.put(&format!("/v1/kv/lock?acquire={one}"), "1").await.text(), "true");
    assert_eq!(node.put(&format!("/v1/kv/lock?acquire={two}"), "2").await.text(), "false");
    assert_eq!(node.put(&format!("/v1/kv/lock?release={two}"), "2").await.text(), "false");
    assert_eq!((held().await["Session"].as_str(), held().await["LockIndex"].as_u64()), (Some(one.as_str()), Some(1)));

    let index = node.get("/v1/kv/lock").await.index();
    let waiting = format!("/v1/kv/lock?index={index}&wait=1m");
    let end = format!("/v1/session/destroy/{one}");
    let (woken, _) = tokio::join!(node.get(&waiting), node.put(&end, ""));
    assert_eq!(woken.json()[0].get("Session"), None, "destroying a session releases its locks");
    assert_eq!(node.put(&format!("/v1/kv/lock?acquire={two}"), "2").await.text(), "true");
    assert_eq!(held().await["LockIndex"], 2);

    health(&node, "critical").await;
    assert_eq!(node.get("/v1/session/list").await.text(), "[]");
    assert_eq!(held().await.get("Session"), None);
    health(&node, "passing").await;
    let three = create(&node, "").await;
    let early = node.put(&format!("/v1/kv/lock?acquire={three}"), "3").await;
    assert_eq!(early.status_and_text(), (200, "false"), "the lock delay applies");
}

/// Sends a request that has entered at the agent `n1` of dc2, which is the namesake of this datacenter's node.
async fn put_from_dc2(node: &TestNode, token: &str, uri: &str, body: &str) -> TestResponse {
    let agent = NodeName::new("n1").unwrap();
    let datacenter = DatacenterName::new("dc2").unwrap();
    let origin = OriginAgent { node: agent, datacenter, settings: Default::default(), writer: None };
    node.request(Request::put(uri).header("X-Consul-Token", token).extension(Arc::new(origin)), body.to_owned()).await
}

#[tokio::test]
async fn a_remote_session_is_independent_of_every_node() {
    let node = alive().await;
    let check = json!({"CheckID": "c", "Name": "c", "Type": "session", "Definition": {"SessionName": "s"}});
    let impostor = json!({"Node": "dc2/n1", "Address": "10.0.0.1", "Check": check});
    node.put_ok("/v1/catalog/register", &impostor.to_string()).await;
    let checks = node.get("/v1/health/state/any").await.json();

    let body = r#"{"Name":"s","Node":"n1","TTL":"90s"}"#;
    let create = async || put_from_dc2(&node, "", "/v1/session/create?default-node=true", body).await.json();
    let id = create().await["ID"].as_str().unwrap().to_owned();
    let other = create().await["ID"].as_str().unwrap().to_owned();
    assert_eq!(node.get("/v1/health/state/any").await.json(), checks);
    node.put_ok(&format!("/v1/session/destroy/{other}"), "").await;
    assert_eq!(node.get("/v1/health/state/any").await.json(), checks);
    assert_eq!(node.get("/v1/session/node/n1").await.text(), "[]");
    assert_eq!(node.put(&format!("/v1/kv/k?acquire={id}"), "").await.text(), "true");

    health(&node, "critical").await;
    for name in ["n1", "dc2/n1"] {
        node.put_ok("/v1/catalog/deregister", &json!({"Node": name}).to_string()).await;
    }
    let session = &node.get("/v1/session/node/dc2/n1").await.json()[0];
    assert_eq!((&session["ID"], &session["Node"], &session["NodeChecks"]), (&json!(id), &json!("dc2/n1"), &json!([])));
    assert_eq!(node.get("/v1/kv/k").await.json()[0]["Session"], id);
}

#[tokio::test]
async fn other_sessions_from_another_datacenter_need_a_node() {
    let node = alive().await;
    let requests = [
        ("/v1/session/create", r#"{"Node":"n1","TTL":"90s"}"#),
        ("/v1/session/create?default-node=true", r#"{"Node":"n1"}"#),
        ("/v1/session/create?default-node=true", r#"{"Node":"n1","TTL":"0s"}"#),
        ("/v1/session/create?default-node=true", r#"{"Node":"n1","TTL":"90s","Checks":["serfHealth"]}"#),
    ];
    for (uri, body) in requests {
        assert_eq!(put_from_dc2(&node, "", uri, body).await.status, 200, "{body}");
    }
    // The parameter means nothing in a local request.
    node.put("/v1/session/create?default-node=true", r#"{"TTL":"90s"}"#).await;
    assert_eq!(node.get("/v1/session/node/n1").await.json().as_array().unwrap().len(), requests.len() + 1);

    node.put_ok("/v1/catalog/deregister", r#"{"Node":"n1"}"#).await;
    assert_eq!(node.get("/v1/session/list").await.text(), "[]");
    for (uri, body) in requests {
        let refused = put_from_dc2(&node, "", uri, body).await;
        assert!(refused.status == 500 && refused.text().contains("needs a TTL"), "{body}: {}", refused.text());
    }
}

#[tokio::test]
async fn a_remote_session_needs_a_rule_for_its_label() {
    let node = crate::acl::start().await;
    let manager = crate::acl::bootstrap(&node).await;
    let owner = manager.with_rules("owner", r#"session_prefix "dc2/" { policy = "write" }"#).await;
    let rules = r#"session "n1" { policy = "write" } session_prefix "dc3/" { policy = "write" }"#;
    let stranger = manager.with_rules("stranger", rules).await;

    let body = r#"{"TTL":"90s"}"#;
    assert_eq!(put_from_dc2(&node, &stranger.token, "/v1/session/create", body).await.status, 403);
    let created = put_from_dc2(&node, &owner.token, "/v1/session/create", body).await.json();
    assert_eq!(stranger.get("session/list").await.json(), json!([]));
    let destroy = format!("/v1/session/destroy/{}", created["ID"].as_str().unwrap());
    for uri in [destroy.replace("destroy", "renew"), destroy.clone()] {
        assert_eq!(put_from_dc2(&node, &stranger.token, &uri, "").await.status, 403, "{uri}");
    }
    assert_eq!(put_from_dc2(&node, &owner.token, &destroy, "").await.status_and_text(), (200, "true"));
}
