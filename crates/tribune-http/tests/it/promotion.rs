//! Tests of admitting, removing, restricting and promoting a datacenter, on a secondary whose primary is `dc1`.

use serde_json::json;
use tribune_core::acl::DefaultPolicy;
use tribune_core::federation::FederationChange;
use tribune_core::{Authority, Command, DatacenterName, Index};

use crate::acl::prepare;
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
    assert_eq!(local.request("PUT", "tribune/datacenters/dc2/primary", "").await.status, 403);

    for _ in 0..2 {
        assert_eq!(
            manager.request("PUT", "tribune/datacenters/dc2/primary", "").await.status_and_text(),
            (200, "true")
        );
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
async fn only_a_known_datacenter_that_is_neither_local_nor_primary_is_removed() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    for (method, path, status) in [
        ("DELETE", "dc3", 404),
        ("DELETE", "dc2", 400),
        ("PUT", "dc2/admit", 400),
        ("PUT", "_all/admit", 400),
        ("PUT", "dc3/admit?replace-acls", 400),
        ("PUT", "dc1/admit", 200),
        ("DELETE", "dc1", 400),
        ("PUT", "dc3/admit", 200),
        ("DELETE", "dc3", 200),
    ] {
        assert_eq!(manager.request(method, &format!("tribune/datacenters/{path}"), "").await.status, status, "{path}");
    }

    let state = node.replica.state();
    assert!(state.federation().datacenter(&DatacenterName::new("dc3").unwrap()).unwrap().is_removed);
    assert_eq!(state.federation().acl_origin(), None, "a plain admission lets the primary replace a replica");
}

#[tokio::test]
async fn secondary_of_consul_primary_keeps_its_own_admissions() {
    let node = TestNode::with_rules("dc2", DefaultPolicy::Deny, |config| {
        config.consul_datacenters = vec![config.primary_datacenter.clone()];
    });
    let node = prepare(node.await).await;
    let manager = put_manager(&node, false).await;

    for (method, is_admitted) in [("PUT", true), ("DELETE", false)] {
        assert_eq!(manager.request(method, "tribune/acl/datacenters/dc3", "").await.status, 200);
        assert_eq!(node.replica.state().acl().admissions().any(|it| it.datacenter.as_str() == "dc3"), is_admitted);
    }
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
async fn a_restriction_spares_the_local_and_primary_datacenters_and_is_lifted_by_a_global_token() {
    let node = start_secondary().await;
    let manager = put_manager(&node, false).await;
    let local = put_manager(&node, true).await;
    for (caller, method, pattern, status, listed) in [
        (&manager, "PUT", "*2", 400, "[]"),
        (&manager, "PUT", "dc1", 400, "[]"),
        (&manager, "PUT", "a.b", 400, "[]"),
        (&manager, "PUT", "Shop-*", 200, r#"["shop-*"]"#),
        (&manager, "DELETE", "shop-1", 404, r#"["shop-*"]"#),
        (&local, "DELETE", "shop-*", 403, r#"["shop-*"]"#),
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
