//! Tests of `/v1/tribune/invitations`, and of the bootstrap and the hashed tokens of an initialized datacenter.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::Request;
use serde_json::{Value, json};
use tribune_api::error::MISPLACED_INVITATION;
use tribune_api::invitation::InvitationCode;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::acl::{
    AclChange, AclId, AclObject, AclToken, DefaultPolicy, GLOBAL_MANAGEMENT, Grants, InvitedRole, SecretHash,
    StoredSecret, TokenSecret,
};
use tribune_core::{Authority, Command, DatacenterName, NodeName, Timestamp};

use crate::acl::{Caller, bootstrap, prepare, start};
use crate::acl_regressions::put_manager;
use crate::node::{TestNode, TestResponse};

const PATH: &str = "tribune/invitations";
const HASHED_ACCESSOR: &str = "7ca7b810-9dad-11d1-80b4-00c04fd430c8";

async fn invite(caller: &Caller<'_>, body: Value) -> TestResponse {
    caller.request("POST", PATH, body).await
}

fn code_of(response: &TestResponse) -> InvitationCode {
    InvitationCode::parse(response.json()["Code"].as_str().unwrap()).unwrap()
}

async fn start_secondary() -> TestNode {
    prepare(TestNode::with_default_policy("dc2", DefaultPolicy::Deny).await).await
}

/// Writes a management token of which the servers have only the hash.
async fn put_hashed_manager(node: &TestNode, is_local: bool) -> Caller<'_> {
    let secret = "7ba7b810-9dad-11d1-80b4-00c04fd430c8";
    let token = AclToken {
        accessor: AclId::new(HASHED_ACCESSOR).unwrap(),
        secret: StoredSecret::Hashed(SecretHash::of(&TokenSecret::new(secret))),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![GLOBAL_MANAGEMENT], ..Grants::default() },
        is_local,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    };
    let change = Command::Acl(Box::new(AclChange::Put { object: AclObject::Token(token), is_new: true }));
    node.replica.propose(&Authority::Unrestricted, change).await.unwrap();
    Caller { node, token: secret.to_owned() }
}

#[tokio::test]
async fn the_secret_is_shown_once_and_stored_as_a_hash() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let created = invite(&root, json!({"Role": "server", "MaxUses": 2, "TTL": "1h"})).await;
    let code = code_of(&created);
    assert_eq!((&code.role, code.datacenter.as_str(), code.ca_hash), (&InvitedRole::Server, "dc1", [7; 32]));
    assert_eq!(code.addresses, ["10.0.0.1:8300"]);

    let stored = node.replica.state().acl().invitation(&code.id).unwrap().clone();
    assert_eq!((stored.secret, stored.uses_max, stored.expires), (SecretHash::of(&code.secret), 2, code.expires));
    assert_eq!(stored.expires.duration_since(stored.created).as_secs(), 3600);

    assert_eq!(created.headers["cache-control"], "no-store");
    assert_eq!(root.get(PATH).await.headers["cache-control"], "no-store");

    let mut listed = created.json();
    listed.as_object_mut().unwrap().remove("Code");
    assert_eq!(root.get(PATH).await.json(), json!([listed]));
    assert!(!listed.to_string().contains(code.secret.expose_secret()));

    let holder = Caller { node: &node, token: code.secret.expose_secret().to_owned() };
    assert_eq!(holder.get("acl/token/self").await.status_and_text(), (403, "ACL not found"));

    let other = code_of(&invite(&root, json!({"Role": "client", "Addresses": ["lb.example:443"]})).await);
    assert_eq!(other.addresses, ["lb.example:443"]);
    assert!(other.id != code.id && other.secret != code.secret);
}

#[tokio::test]
async fn an_invitation_is_accepted_only_as_the_value_of_a_key_and_never_quoted() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let line = code_of(&invite(&root, json!({"Role": "client"})).await).encode();
    for (path, body) in [
        ("catalog/register", json!({"Node": "a", "Address": line})),
        ("txn", json!([{"KV": {"Verb": "get", "Key": line}}])),
    ] {
        assert_eq!(root.request("PUT", path, body).await.status_and_text(), (400, MISPLACED_INVITATION));
    }
    assert_eq!(root.request("PUT", "kv/invitation", json!(line)).await.status, 200);

    let response = root.request("PUT", &format!("agent/check/pass/{line}"), json!({})).await;
    let (_, text) = response.status_and_text();
    assert!(text.contains("tribune-invite-<hidden>") && !text.contains(&line), "{text}");
}

#[tokio::test]
async fn a_revoked_invitation_stays_listed() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let code = code_of(&invite(&root, json!({"Role": "datacenter", "Datacenter": "dc2", "Restricted": true})).await);
    for _ in 0..2 {
        assert_eq!(root.request("DELETE", &format!("{PATH}/{}", code.id), "").await.status_and_text(), (200, "true"));
    }
    let listed = root.get(PATH).await.json();
    assert_eq!(listed[0]["Status"], "revoked");
    assert_eq!((&listed[0]["Datacenter"], &listed[0]["Restricted"]), (&json!("dc2"), &json!(true)));

    for (id, status) in [(HASHED_ACCESSOR, 404), ("x", 400)] {
        assert_eq!(root.request("DELETE", &format!("{PATH}/{id}"), "").await.status, status, "{id}");
    }
}

#[tokio::test]
async fn a_secondary_invites_hosts_but_no_datacenter() {
    let node = start_secondary().await;
    let manager = put_manager(&node, true).await;
    assert_eq!(code_of(&invite(&manager, json!({"Role": "client"})).await).datacenter.as_str(), "dc2");
    let refused = invite(&manager, json!({"Role": "datacenter", "Datacenter": "dc3"})).await;
    assert!(refused.status == 400 && refused.text().ends_with("a server of dc1"), "{}", refused.text());
    assert!(node.others.take_calls().is_empty(), "the request was forwarded");
}

#[tokio::test]
async fn no_invitation_is_created_from_another_datacenter() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let origin = OriginAgent {
        node: NodeName::new("far").unwrap(),
        datacenter: DatacenterName::new("dc2").unwrap(),
        settings: EntrySettings::default(),
        writer: None,
    };
    let request = || Request::post(format!("/v1/{PATH}")).header("x-consul-token", &root.token);
    for request in [request().extension(Arc::new(origin)), request().header("x-tribune-via", "dc2")] {
        let refused = node.request(request, r#"{"Role": "server"}"#).await;
        assert!(refused.status == 400 && refused.text().contains("from another datacenter"), "{}", refused.text());
    }
    assert_eq!(root.get(PATH).await.text(), "[]");
}

#[tokio::test]
async fn missing_settings_are_named_and_leave_no_invitation() {
    let without_acls = TestNode::start().await;
    let refused = invite(&Caller { node: &without_acls, token: String::new() }, json!({"Role": "client"})).await;
    assert!(refused.status == 401 && refused.text().contains("acl.enabled"), "{}", refused.text());

    let node = start().await;
    let root = bootstrap(&node).await;
    node.others.lacks_ca.store(true, Ordering::Relaxed);
    assert_eq!(invite(&root, json!({"Role": "server"})).await.status_and_text(), (400, "no CA"));
    assert_eq!(root.get(PATH).await.text(), "[]");
}

#[tokio::test]
async fn bootstrap_is_refused_while_the_setup_is_pending() {
    let node = start().await;
    node.others.awaits_setup.store(true, Ordering::Relaxed);
    let refused = node.put("/v1/acl/bootstrap", "").await;
    assert!(refused.status == 403 && refused.text().contains("management.token"), "{}", refused.text());

    node.others.awaits_setup.store(false, Ordering::Relaxed);
    assert_eq!(node.put("/v1/acl/bootstrap", "").await.status, 200);
}

#[tokio::test]
async fn hashed_tokens_are_read_and_updated_without_another_datacenter() {
    for (node, is_local) in [(start().await, false), (start_secondary().await, true)] {
        let manager = put_hashed_manager(&node, is_local).await;
        let path = format!("acl/token/{HASHED_ACCESSOR}");
        let mut token = manager.get(&path).await.json();
        assert_eq!(token["SecretID"], "<hidden>");
        assert!(manager.get("acl/tokens").await.text().contains(HASHED_ACCESSOR));

        token["Description"] = json!("renamed");
        assert_eq!(manager.put(&path, token).await.json()["SecretID"], "<hidden>");
        let own = manager.get("acl/token/self").await.json();
        assert_eq!((&own["Description"], &own["SecretID"]), (&json!("renamed"), &json!(manager.token)));
        assert!(node.others.take_calls().is_empty(), "a request was forwarded");
    }
}

#[tokio::test]
async fn the_primary_is_not_queried_for_a_hashed_local_secret() {
    let node = start_secondary().await;
    put_hashed_manager(&node, true).await;
    let global = put_manager(&node, false).await;
    assert_eq!(global.get(&format!("acl/token/{HASHED_ACCESSOR}")).await.json()["SecretID"], "<hidden>");
    assert!(node.others.take_calls().is_empty());
}
