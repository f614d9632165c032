//! Property tests of checks and reconciliation over random histories.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::check::{CheckChange, CheckEvent, ProbeObservation};
use tribune_core::reconcile::{DesiredCheck, DesiredNode, ReconcilePlan, SERVER_INSTANCE, reconcile_node};
use tribune_core::state::LIVENESS_CHECK;
use tribune_core::{
    Authority, Check, CheckDefinition, CheckId, CheckMachine, CheckSpec, Command, CommandOutcome, HealthStatus, Index,
    InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State, Timestamp,
};

fn status() -> impl Strategy<Value = HealthStatus> {
    select(&[HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical][..])
}

fn spec(definition: CheckDefinition) -> CheckSpec {
    CheckSpec::new(CheckId::new("c").expect("an id"), "c", definition)
}

proptest! {
    /// A check changes its status only after the configured number of consecutive failures or successes.
    #[test]
    fn transitions_require_consecutive_results(
        results in vec(status(), 1..60), start in status(), good in 0..4_u32, warning in 0..4_u32, critical in 0..4_u32,
    ) {
        let definition = CheckDefinition {
            tcp: "localhost:1".into(), interval: Some(Duration::from_secs(1)), ..CheckDefinition::default()
        };
        let mut spec = spec(definition);
        spec.status = start;
        spec.success_before_passing = good;
        spec.failures_before_warning = warning;
        spec.failures_before_critical = critical;
        let kind = spec.kind().expect("a usable check");
        let mut machine = CheckMachine::new(&spec, kind, Timestamp(0), Duration::ZERO);
        for (at, seen) in results.iter().enumerate() {
            let observation = ProbeObservation { status: *seen, output: "".into(), took: Duration::ZERO };
            let change = machine.record_result(Timestamp(at as u64 * 1000), observation);
            let bad = |status: &HealthStatus| *status == HealthStatus::Critical;
            let row = results[..=at].iter().rev().take_while(|status| bad(status) == bad(seen)).count() as u32;
            let Some(CheckChange::Status { from, to }) = change else { continue };
            if to == HealthStatus::Critical {
                prop_assert!(row >= critical.max(1) && bad(seen));
            } else if bad(seen) {
                let enough = if warning == 0 { critical.max(1) } else { warning };
                prop_assert!(to > from && row >= enough);
            } else {
                prop_assert!(row >= good);
            }
        }
    }

    /// A TTL check expires exactly one TTL after its last renewal.
    #[test]
    fn ttl_expires_exactly_at_its_deadline(gaps in vec(1..20_000_u64, 1..40)) {
        const TTL: u64 = 10_000;
        let definition = CheckDefinition { ttl: Some(Duration::from_millis(TTL)), ..CheckDefinition::default() };
        let spec = spec(definition);
        let kind = spec.kind().expect("a usable check");
        let mut machine = CheckMachine::new(&spec, kind, Timestamp(0), Duration::ZERO);
        let mut now = 0;
        machine.report(Timestamp(now), HealthStatus::Passing, "".into());
        for gap in gaps {
            prop_assert_eq!(machine.deadline(), Some(Timestamp(now + TTL)));
            let early = (now + TTL - 1).min(now + gap);
            prop_assert_eq!(machine.tick(Timestamp(early)), None);
            let event = machine.tick(Timestamp(now + gap));
            let expired = matches!(event, Some(CheckEvent::Changed(CheckChange::Status { to: HealthStatus::Critical, .. })));
            prop_assert_eq!(expired, gap >= TTL);
            now += gap;
            machine.report(Timestamp(now), HealthStatus::Passing, "".into());
        }
    }

    /// Reconciliation is idempotent and never touches records that the leader owns.
    #[test]
    fn reconciliation_is_idempotent(desired in list(), remote in list(), held in any::<bool>()) {
        let mut state = State::default();
        let mut next = 0;
        let mut apply = |state: &mut State, command: &Command| {
            next += 1;
            state.apply(Index(next), command).outcome
        };
        for service in &remote.services {
            apply(&mut state, &put(&remote.node, Some(service.clone()), Vec::new()));
        }
        apply(&mut state, &put(&remote.node, Some(service(SERVER_INSTANCE, 0, false)), remote.checks.clone()));
        apply(&mut state, &put(&remote.node, None, vec![check(LIVENESS_CHECK, HealthStatus::Passing, "", None)]));

        let mut services = desired.services.clone();
        let first = plan(&desired.node, &services, &desired.checks, !held, &state);
        for command in first.commands {
            prop_assert_eq!(apply(&mut state, &command.into()), CommandOutcome::Applied);
        }
        for adopted in first.retagged {
            services.iter_mut().filter(|it| it.id == adopted.id).for_each(|it| *it = adopted.clone());
        }
        prop_assert_eq!(plan(&desired.node, &services, &desired.checks, !held, &state), ReconcilePlan::default());
        let node = NodeName::new("n").expect("a name");
        prop_assert!(state.has_instance(&node, &InstanceId::new(SERVER_INSTANCE).expect("an id")));
        let view = state.view(&Authority::Unrestricted);
        prop_assert!(view.node("n").is_some_and(|node| node.check(LIVENESS_CHECK).is_some()));
    }
}

#[derive(Debug, Clone)]
struct List {
    node: Node,
    services: Vec<ServiceInstance>,
    checks: Vec<Check>,
}

fn list() -> impl Strategy<Value = List> {
    let services = proptest::sample::subsequence(vec!["web", "api", "db"], 0..=3);
    let details = (vec((0..3_usize, any::<bool>()), 3), vec((status(), 0..2_usize, 0..4_usize), 4));
    (services, details, any::<bool>()).prop_map(|(names, (services, checks), meta)| {
        let node = Node {
            meta: meta.then(|| ("a".into(), "b".into())).into_iter().collect(),
            ..Node::new(NodeName::new("n").expect("a name"), "10.0.0.1")
        };
        let services: Vec<_> = names.iter().zip(services).map(|(name, (tag, open))| service(name, tag, open)).collect();
        let checks = checks.into_iter().enumerate().filter_map(|(at, (status, output, owner))| {
            let owner = names.get(owner).copied();
            (status != HealthStatus::Warning).then(|| check(["c", "d", "e", "f"][at], status, ["", "x"][output], owner))
        });
        List { node, services, checks: checks.collect() }
    })
}

fn service(name: &str, tag: usize, enable_tag_override: bool) -> ServiceInstance {
    ServiceInstance {
        tags: ["x", "y"].get(tag).map(|tag| (*tag).into()).into_iter().collect(),
        port: 80,
        enable_tag_override,
        ..ServiceInstance::new(InstanceId::new(name).expect("an id"), ServiceName::new(name).expect("a name"))
    }
}

fn check(id: &str, status: HealthStatus, output: &str, owner: Option<&str>) -> Check {
    let mut spec = spec(CheckDefinition::default());
    spec.id = CheckId::new(id).expect("an id");
    spec.service_id = owner.map(|owner| InstanceId::new(owner).expect("an id"));
    spec.to_check(tribune_core::CheckKind::Ttl, status, output.into())
}

fn put(node: &Node, service: Option<ServiceInstance>, checks: Vec<Check>) -> Command {
    Command::from(Registration { service, checks, ..Registration::new(node.clone()) })
}

fn plan(
    node: &Node,
    services: &[ServiceInstance],
    checks: &[Check],
    send_output: bool,
    state: &State,
) -> ReconcilePlan {
    let checks = checks.iter().map(|check| DesiredCheck { check: check.clone(), send_output }).collect();
    let desired = DesiredNode { node, services: services.iter().collect(), checks };
    reconcile_node(&desired, state.view(&Authority::unrestricted()))
}
