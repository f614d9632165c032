//! Tests of the writes that an agent may make to its node's services with only a node token.

use std::sync::Arc;

use tribune_core::HealthStatus::{self, Critical, Passing, Warning};
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclObject, AclPolicy, AclToken, DefaultPolicy, Grants, Resource, Rights, Rule,
    TokenSecret,
};
use tribune_core::state::{AccessScope, DENIED_CHECK_OUTPUT};
use tribune_core::{
    AgentCommand, Authority, Catalog, Check, CheckId, Command, CommandOutcome, DatacenterName, Registration, Timestamp,
    TokenAuthority,
};
use tribune_raft::ReplicaStorage;

use crate::harness::{instance, instance_id, node, propose, start};

fn token_for(node: &str) -> Authority {
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &[Rule::exact(Resource::Node, node, AccessLevel::Write)]));
    let secret = TokenSecret::new("secret");
    Authority::Token(Arc::new(TokenAuthority::configured(secret, rights)))
}

fn check(id: &str, status: HealthStatus) -> Check {
    Check { service_id: Some(instance_id("web")), ..Check::new(CheckId::new(id).unwrap(), "alive", status) }
}

fn registration(check: Check) -> Registration {
    Registration { skip_node_update: true, checks: vec![check], ..Registration::new(node(1)) }
}

#[test]
fn a_degradation_is_decided_when_it_is_applied() {
    let mut state = tribune_core::State::default();
    let late = Command::Degrade(registration(check("alive", Warning)).into());
    assert_eq!(state.preview(&late), CommandOutcome::Unchanged, "the node was removed meanwhile");
    let critical = Registration { service: Some(instance("web")), ..registration(check("alive", Critical)) };
    state.apply(tribune_core::Index(1), &critical.into());
    assert_eq!(state.preview(&late), CommandOutcome::Unchanged, "the check got worse meanwhile");
}

/// Stores the token `secret` with a policy of these rules.
fn put_token(rules: &[Rule]) -> Command {
    let id = AclId::new("00000001-0000-4000-8000-000000000000").unwrap();
    let policy = AclPolicy {
        id: id.clone(),
        name: "agent".into(),
        description: String::new(),
        text: String::new(),
        rules: rules.into(),
        datacenters: Vec::new(),
    };

    let token = AclToken {
        accessor: id.clone(),
        secret: TokenSecret::new("secret").into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![id], ..Grants::default() },
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    };
    let put = vec![AclObject::Policy(policy), AclObject::Token(token)];
    Command::Acl(Box::new(AclChange::Copy { put, removed: Vec::new() }))
}

#[tokio::test]
async fn a_token_that_has_lost_node_write_cannot_degrade_a_check() {
    let replica = start(&ReplicaStorage::Memory).await;
    let passing = Registration { service: Some(instance("web")), ..registration(check("alive", Passing)) };
    propose(&replica, passing.into()).await;
    propose(&replica, put_token(&[Rule::exact(Resource::Node, "node-1", AccessLevel::Write)])).await;
    let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
    let token = replica.state().authorize(&TokenSecret::new("secret"), &scope, Timestamp(0)).unwrap();
    let agent = Authority::Token(Arc::new(token));
    let degrade = |status| {
        Catalog::propose(&replica, AgentCommand::Register(registration(check("alive", status)).into()), &agent)
    };
    degrade(Warning).await.unwrap();

    propose(&replica, put_token(&[])).await;
    let error = degrade(Critical).await.unwrap_err();
    assert!(error.reason().contains("Permission denied"), "{error:?}");
    replica.shutdown().await;
}

#[tokio::test]
async fn node_token_may_only_degrade_checks_on_its_node() {
    let replica = start(&ReplicaStorage::Memory).await;
    let with_service = |check| Registration { service: Some(instance("web")), ..registration(check) };
    propose(&replica, with_service(check("alive", Passing)).into()).await;
    let own = token_for("node-1");
    let other = token_for("node-2");
    let through_catalog_api = replica.propose(&own, registration(check("alive", Critical)).into()).await;
    assert!(through_catalog_api.is_err());

    for (token, registration, is_allowed) in [
        (&other, registration(check("alive", Critical)), false),
        (&own, with_service(check("alive", Critical)), false),
        (&own, registration(check("new", Critical)), false),
        (&own, registration(Check { notes: "changed".into(), ..check("alive", Critical) }), false),
        (&own, registration(Check { service_id: None, ..check("alive", Critical) }), false),
        (&own, registration(check("alive", Warning)), true),
        (&own, registration(Check { output: "refused".into(), ..check("alive", Critical) }), true),
        (&own, registration(check("alive", Warning)), false),
        (&own, registration(Check { output: "other".into(), ..check("alive", Critical) }), false),
        (&other, registration(Check { output: DENIED_CHECK_OUTPUT.into(), ..check("alive", Critical) }), false),
        (&own, registration(Check { output: DENIED_CHECK_OUTPUT.into(), ..check("alive", Warning) }), false),
        (&own, registration(Check { output: DENIED_CHECK_OUTPUT.into(), ..check("alive", Critical) }), true),
        (&own, registration(check("alive", Passing)), false),
        (&own, registration(check("_service_maintenance:web-1", Critical)), true),
    ] {
        let outcome = Catalog::propose(&replica, AgentCommand::Register(registration.clone().into()), token).await;
        assert_eq!(outcome.is_ok(), is_allowed, "{registration:?}: {outcome:?}");
    }
    replica.shutdown().await;
}
