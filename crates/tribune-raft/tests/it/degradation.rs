//! What an agent may write about the services of its node with a token for the node alone.

use std::sync::Arc;

use tribune_core::HealthStatus::{self, Critical, Passing, Warning};
use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
use tribune_core::{
    AgentCommand, Authority, Catalog, Check, CheckId, Command, CommandOutcome, CommonFeatureLevel, FeatureLevel,
    Registration, TokenAuthority,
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

#[tokio::test]
async fn a_node_token_may_only_make_the_checks_on_its_node_worse() {
    check_degradations(FeatureLevel::DATACENTER_LINKS).await;
    check_degradations(FeatureLevel::DEGRADATIONS).await;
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

async fn check_degradations(level: FeatureLevel) {
    let replica = start(&ReplicaStorage::Memory).await;
    let with_service = |check| Registration { service: Some(instance("web")), ..registration(check) };
    propose(&replica, with_service(check("alive", Passing)).into()).await;
    replica.set_common_features(replica.cluster().term, CommonFeatureLevel::of([("n1".into(), level)]));
    let (own, other) = (token_for("node-1"), token_for("node-2"));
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
        (&own, registration(check("alive", Passing)), false),
        (&own, registration(check("_service_maintenance:web-1", Critical)), true),
    ] {
        let outcome = Catalog::propose(&replica, AgentCommand::Register(registration.clone().into()), token).await;
        assert_eq!(outcome.is_ok(), is_allowed, "{registration:?}: {outcome:?}");
    }
    replica.shutdown().await;
}
