//! Tests of admitting, removing, restricting and promoting a datacenter, where the primary is `dc1`.

use std::collections::BTreeMap;

use serde_json::json;
use tribune_core::acl::DefaultPolicy;
use tribune_core::federation::{AclVersion, ClusterId, DatacenterEntry, FederationChange, WanServer, WanServerStatus};
use tribune_core::{Authority, Command, DatacenterName, Index};

use crate::acl::{prepare, start};
use crate::acl_regressions::put_manager;
use crate::node::TestNode;

async fn start_secondary() -> TestNode {
    prepare(TestNode::with_default_policy("dc2", DefaultPolicy::Deny).await).await
}

#[tokio::test]
async fn a_promoted_datacenter_writes_acls_itself_and_stays_closed_to_bootstrap() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    let local = put_manager(&node, true).await;
    assert_eq!(manager.request("PUT", "tribune/datacenters/dc3/primary", "").await.status, 400);

    for caller in [&local, &manager] {
        assert_eq!(caller.request("PUT", "tribune/datacenters/dc2/primary", "").await.status_and_text(), (200, "true"));
        assert_eq!(node.replica.state().federation().promotion().unwrap().generation, 1);
    }
    assert_eq!(manager.put("acl/policy", json!({"Name": "p"})).await.status, 200);
    assert!(node.others.take_calls().is_empty(), "the write was forwarded");

    let refused = node.put("/v1/acl/bootstrap", "").await;
    assert_eq!(refused.status, 403);
    let index = refused.text().rsplit(' ').next().unwrap().trim_end_matches(')').parse().unwrap();
    *node.others.bootstrap_reset.lock().unwrap() = Some(Index(index));
    assert_eq!(node.put("/v1/acl/bootstrap", "").await.status, 200);
}

#[tokio::test]
async fn a_secondary_admits_its_primary_and_removes_neither_that_nor_itself() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    for (method, path, status) in [
        ("DELETE", "dc2", 400),
        ("PUT", "dc2/add", 400),
        ("PUT", "_all/add", 400),
        ("PUT", "dc3/add?replace-acls", 400),
        ("PUT", "dc1/add", 200),
        ("DELETE", "dc1", 400),
    ] {
        assert_eq!(manager.request(method, &format!("tribune/datacenters/{path}"), "").await.status, status, "{path}");
    }

    let state = node.replica.state();
    assert_eq!(state.federation().acl_origin(), None, "a plain admission lets the primary replace a replica");
}

/// Records a datacenter with one server.
async fn add_member(node: &TestNode, name: &DatacenterName) -> DatacenterEntry {
    let server = WanServer {
        version: 1,
        status: WanServerStatus::Alive,
        address: "10.0.0.9:8302".parse().unwrap(),
        tags: BTreeMap::new(),
        via: Vec::new(),
        primary: None,
        is_primary_by_default: false,
        log_id: None,
    };
    let mut entry = DatacenterEntry::new(name.clone());
    entry.servers.insert("s1".into(), server);
    let change = Command::Federation(Box::new(FederationChange::Merge(vec![entry.clone()])));
    node.replica.propose(&Authority::unrestricted(), change).await.unwrap();
    entry
}

#[tokio::test]
async fn the_primary_admits_to_acls_and_opens_only_a_name_that_is_stopped_or_banned() {
    const ADD: &str = "tribune/datacenters/dc3/add";
    let node = start().await;
    let manager = put_manager(&node, false).await;
    let name = DatacenterName::new("dc3").unwrap();
    let check = async |case: &str, is_opened: bool| {
        let expected = json!({"TakeoverAllowed": is_opened, "ACLsShared": true, "Primary": "dc1"});
        assert_eq!(manager.request("PUT", ADD, "").await.json(), expected, "{case}");
        let state = node.replica.state();
        let entry = state.federation().datacenter(&name);
        assert_eq!(entry.is_some_and(|it| it.open_until.is_some()), is_opened, "{case}");
        assert!(state.acl().admission(&name).is_some() && !entry.is_some_and(|it| it.is_removed), "{case}");
        assert_eq!(manager.request("DELETE", "tribune/acl/datacenters/dc3", "").await.status, 200);
    };

    assert_eq!(manager.request("DELETE", "tribune/datacenters/dc3", "").await.status, 404);
    check("not joined", false).await;
    let entry = add_member(&node, &name).await;
    node.others.reachable.lock().unwrap().push(entry);
    check("running", false).await;
    node.others.reachable.lock().unwrap().clear();
    check("stopped", true).await;
    assert_eq!(manager.request("DELETE", "tribune/datacenters/dc3", "").await.status, 200);

    let operator = manager.with_rules("operator", r#"operator = "write""#).await;
    assert_eq!(operator.request("PUT", ADD, "").await.status, 403);
    assert!(node.replica.state().federation().datacenter(&name).unwrap().is_removed, "the refusal lifted the ban");
    check("banned", true).await;
}

#[tokio::test]
async fn a_secondary_forwards_decisions_to_the_primary_and_records_none() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    let local = put_manager(&node, true).await;
    let before = node.replica.state();
    for (method, path) in [
        ("PUT", "tribune/datacenters/dc3/add"),
        ("DELETE", "tribune/datacenters/dc3"),
        ("PUT", "tribune/restrictions/dc3"),
        ("DELETE", "tribune/restrictions/dc3"),
    ] {
        assert_eq!(local.request(method, path, "").await.status, 403, "{method} {path}");
        // This node has no path to the primary.
        assert_eq!(manager.request(method, path, "").await.status, 500, "{method} {path}");
        assert_eq!(node.others.take_calls(), [format!("dc1: {method} /v1/{path}")]);
    }
    assert_eq!(node.replica.state().federation(), before.federation());
}

#[tokio::test]
async fn an_admission_grants_no_acls_with_acls_disabled() {
    let open = TestNode::start().await;
    let outcome = open.put("/v1/tribune/datacenters/dc3/add", "").await.json();
    assert_eq!(outcome, json!({"TakeoverAllowed": true, "ACLsShared": false, "Primary": ""}));
    assert_eq!(open.replica.state().acl().admissions().count(), 0);
}

#[tokio::test]
async fn secondary_of_consul_primary_keeps_its_own_admissions() {
    let node = prepare(TestNode::with_rules("dc2", DefaultPolicy::Deny, |_| {}).await).await;
    node.others.on_consul.lock().unwrap().push(DatacenterName::new("dc1").unwrap());
    let manager = put_manager(&node, false).await;
    // The primary has switched and gone back.
    let version = AclVersion { generation: 0, primary: DatacenterName::new("dc1").unwrap(), index: Index(0) };
    for change in [FederationChange::SetAclOrigin(ClusterId("dc1".into())), FederationChange::SetAclVersion(version)] {
        node.replica.propose(&Authority::unrestricted(), Command::Federation(Box::new(change))).await.unwrap();
    }

    for (method, path, is_admitted) in
        [("PUT", "tribune/datacenters/dc3/add", true), ("DELETE", "tribune/acl/datacenters/dc3", false)]
    {
        assert_eq!(manager.request(method, path, "").await.status, 200);
        assert_eq!(node.replica.state().acl().admissions().any(|it| it.datacenter.as_str() == "dc3"), is_admitted);
    }
}

#[tokio::test]
async fn a_local_token_makes_its_datacenter_follow_a_member() {
    let node = start_secondary().await;
    let local = put_manager(&node, true).await;
    assert_eq!(local.request("PUT", "tribune/datacenters/dc3/primary?force", "").await.status, 400);

    let name = DatacenterName::new("dc3").unwrap();
    add_member(&node, &name).await;
    node.others.newer_acls.lock().unwrap().push("dc3 is unreachable".to_owned());
    for (query, status) in [("", 409), ("?force", 200), ("", 200)] {
        assert_eq!(local.request("PUT", &format!("tribune/datacenters/dc3/primary{query}"), "").await.status, status);
        let state = node.replica.state();
        assert_eq!(state.federation().promotion().is_some_and(|it| it.datacenter == name), status == 200);
    }
    assert!(node.others.take_calls().is_empty(), "the request was forwarded");
}

#[tokio::test]
async fn an_outdated_replica_is_promoted_only_by_force() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    node.others.newer_acls.lock().unwrap().push("dc3 has newer ACLs".to_owned());
    for (query, status) in [("", 409), ("?force=false", 409), ("?force", 200), ("", 200)] {
        assert_eq!(manager.request("PUT", &format!("tribune/datacenters/dc2/primary{query}"), "").await.status, status);
        assert_eq!(node.replica.state().federation().promotion().is_some(), status == 200);
    }
}

#[tokio::test]
async fn a_restriction_spares_the_primary_and_is_lifted_with_acl_write() {
    let node = start().await;
    let manager = put_manager(&node, false).await;
    let operator = manager.with_rules("operator", r#"operator = "write""#).await;
    for (caller, method, pattern, status, listed) in [
        (&manager, "PUT", "*1", 400, "[]"),
        (&manager, "PUT", "dc1", 400, "[]"),
        (&manager, "PUT", "a.b", 400, "[]"),
        (&manager, "PUT", "Shop-*", 200, r#"["shop-*"]"#),
        (&manager, "DELETE", "shop-1", 404, r#"["shop-*"]"#),
        (&operator, "DELETE", "shop-*", 403, r#"["shop-*"]"#),
        (&manager, "DELETE", "shop-*", 200, "[]"),
    ] {
        let response = caller.request(method, &format!("tribune/restrictions/{pattern}"), "").await;
        assert_eq!(response.status, status, "{method} {pattern}");
        assert_eq!(manager.request("GET", "tribune/restrictions", "").await.status_and_text(), (200, listed));
    }
}

#[tokio::test]
async fn a_restricted_datacenter_refuses_to_change_restrictions_or_promote_itself() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    let change = FederationChange::Restrict { pattern: "dc2".into(), is_restricted: true };
    node.replica.propose(&Authority::unrestricted(), Command::Federation(Box::new(change))).await.unwrap();
    for (method, path) in
        [("DELETE", "restrictions/dc2"), ("PUT", "restrictions/dc3"), ("PUT", "datacenters/dc2/primary")]
    {
        let response = manager.request(method, &format!("tribune/{path}"), "").await;
        assert!(response.status == 400 && response.text().contains("dc2 is restricted"), "{path}");
    }
}
