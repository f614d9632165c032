//! Tests of the ranks, with states that the causes of unknown health really produce.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::membership::{
    Liveness, MassFailure, Member, SyncLag, UnknownNodes, UnsyncedAgents, mark_missing_nodes, reconcile_members,
};
use crate::state::ProvisionalCatalog;
use crate::{Command, Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, SourceContact};

const ALL: &Authority = &Authority::Unrestricted;
const MAX_STALE: Duration = Duration::from_secs(5);
const CAUSES: [&str; 4] = ["guarded", "stalled", "missing", "leaderless"];

fn member(liveness: Liveness) -> Member {
    let node = Node { id: "id".into(), ..Node::new(NodeName::new("host").unwrap(), "10.0.0.1") };
    Member { node, liveness, server: None }
}

fn applied(mut state: State, commands: Vec<Command>) -> State {
    for command in commands {
        state.apply(Index(state.index().0 + 1), &command);
    }
    state
}

/// Returns a datacenter whose only instance of `db` is in this condition.
fn state_with(condition: &str) -> State {
    let mut alive = [member(Liveness::Alive)];
    let mut failed = [member(Liveness::Failed)];
    let mut commands = reconcile_members(&alive, UnknownNodes::Keep, State::default().view(ALL)).unwrap();
    let service = Some(ServiceInstance::new(InstanceId::new("db").unwrap(), ServiceName::new("db").unwrap()));
    commands.push(Registration { service, ..Registration::new(alive[0].node.clone()) }.into());
    let state = applied(State::default(), commands);

    let view = state.view(ALL);
    let host = FoldedName::new("host");
    let commands = match condition {
        "healthy" => Vec::new(),
        "failed" => reconcile_members(&failed, UnknownNodes::Keep, view).unwrap(),
        "missing" => mark_missing_nodes(&[], view),
        "guarded" => {
            let failure = MassFailure { failed: [host].into(), ..MassFailure::default() };
            failure.keep_last_instances(&mut failed, view).unwrap()
        }
        "stalled" => {
            let lags = BTreeMap::from([(host, SyncLag::Stalled)]);
            let mut agents = UnsyncedAgents::default();
            agents.withhold(&mut alive, &lags, view, Duration::ZERO).unwrap();
            agents.withhold(&mut alive, &lags, view, Duration::from_secs(60)).unwrap()
        }
        "leaderless" => {
            let mut catalog = ProvisionalCatalog::new(&state, 1);
            catalog.observe_members(&failed);
            return catalog.state().clone();
        }
        other => panic!("unknown condition {other}"),
    };
    applied(state, commands)
}

/// Runs a plan over dc1, dc2 and so on. Each is described by a condition, which the state of its link may follow.
fn run(selection: DatacenterSelection, datacenters: &[&str]) -> (LookupPlan, FederatedRecords) {
    let mut parts = Vec::new();
    for (description, number) in datacenters.iter().zip(1..) {
        let (condition, link) = description.split_once(' ').unwrap_or((description, ""));
        let name = DatacenterName::new(format!("dc{number}")).unwrap();
        let found = FoundRecords::new(name, Arc::new(state_with(condition)), ALL.clone());
        let age = match link {
            "" => None,
            "expired" => Some(2 * MAX_STALE),
            _ => Some(MAX_STALE),
        };
        let (silence, last_response) = match link {
            "cut" => (60, 61),
            "cut when idle" => (30, 70),
            "cut later" => (20, 21),
            _ => (9, 9),
        };
        let [silence, last_response] = [silence, last_response].map(Duration::from_secs);
        let contact = SourceContact { silence, last_response };
        parts.push(FoundRecords { age, contact, ..found });
    }
    let plan = LookupPlan::for_service(parts[0].clone(), &FoldedName::new("db"), &LookupScope::Default, None).unwrap();
    let plan = LookupPlan { selection, order: parts.iter().map(|part| part.datacenter.clone()).collect(), ..plan };
    let plan = plan.with_max_stale(Some(MAX_STALE));

    let mut records = FederatedRecords::default();
    for (name, part) in plan.order.iter().zip(parts) {
        if plan.add(&mut records, name, Some(part), &|found| plan.matches(found)) {
            break;
        }
    }
    plan.apply_ranks(&mut records.parts, &|found| plan.matches(found));
    (plan, records)
}

fn check(selection: DatacenterSelection, datacenters: &[&str], expected: &str) {
    let (_, records) = run(selection, datacenters);
    let names: Vec<&str> = records.parts.iter().map(|part| part.datacenter.as_str()).collect();
    assert_eq!(names.join(" "), expected, "{selection:?} of {datacenters:?}");
}

#[test]
fn known_health_beats_every_cause_of_unknown_health() {
    for cause in CAUSES {
        check(DatacenterSelection::First, &[cause, "healthy"], "dc2");
        check(DatacenterSelection::First, &["failed", cause, "healthy"], "dc3");
        check(DatacenterSelection::First, &["failed", &format!("{cause} cut"), "healthy cut"], "dc3");
        check(DatacenterSelection::Union, &[cause, "healthy", "healthy"], "dc2 dc3");
        check(DatacenterSelection::WithFallbacks, &[cause, "healthy cut", "healthy"], "dc3 dc1 dc2");
    }
}

#[test]
fn fallbacks_say_which_datacenters_share_a_rank() {
    let (_, records) = run(DatacenterSelection::WithFallbacks, &["healthy", "healthy cut", "guarded", "healthy"]);
    let outranked_by: Vec<_> = records.parts.iter().map(|part| part.outranked_by).collect();
    assert_eq!(outranked_by, [0, 0, 2, 3].map(Some));
}

#[test]
fn last_instances_stay_without_an_alternative() {
    for cause in CAUSES {
        check(DatacenterSelection::First, &[cause, "failed"], "dc1");
        check(DatacenterSelection::First, &[cause, cause], "dc1");
        check(DatacenterSelection::First, &[cause, "healthy cut"], "dc1");
        check(DatacenterSelection::Union, &[cause, cause, "healthy cut"], "dc1 dc2");
    }
}

#[test]
fn a_datacenter_keeps_its_rank_until_it_is_unreachable() {
    for (link, first, union, fallbacks) in
        [("unconfirmed", "dc2", "dc1 dc2 dc3", "dc1 dc2 dc3"), ("cut", "dc3", "dc1 dc3", "dc1 dc3 dc2")]
    {
        let preferred = format!("healthy {link}");
        check(DatacenterSelection::First, &["failed", &preferred, "healthy"], first);
        check(DatacenterSelection::Union, &["healthy", &preferred, "healthy"], union);
        check(DatacenterSelection::WithFallbacks, &["healthy", &preferred, "healthy"], fallbacks);
    }
    check(DatacenterSelection::First, &["guarded", "healthy unconfirmed"], "dc2");
}

#[test]
fn a_name_stays_where_it_was_when_all_datacenters_are_unreachable() {
    check(DatacenterSelection::First, &["failed", "healthy cut", "healthy cut later"], "dc3");
    check(DatacenterSelection::First, &["failed", "healthy cut", "healthy cut when idle"], "dc2");
    check(DatacenterSelection::First, &["failed", "healthy cut when idle", "healthy cut"], "dc2");
    check(DatacenterSelection::Union, &["failed", "healthy cut", "healthy cut when idle"], "dc1 dc2 dc3");
}

#[test]
fn records_that_are_too_old_for_the_reader_do_not_end_a_failover() {
    check(DatacenterSelection::First, &["failed", "healthy expired", "healthy"], "dc3");
    check(DatacenterSelection::Union, &["guarded", "healthy expired"], "dc1");
}

#[test]
fn unknown_health_wakes_watchers_and_makes_them_watch_the_other_datacenters() {
    let topic = Topic::Service(FoldedName::new("db"));
    for cause in CAUSES {
        assert!(state_with(cause).index_of(&topic) > state_with("healthy").index_of(&topic), "{cause}");
        let (plan, records) = run(DatacenterSelection::First, &[cause, "failed"]);
        assert!(plan.reads_others(), "{cause}");
        assert_eq!(plan.remote_watch(&records, &|found| plan.matches(found)).datacenters, plan.order[1..]);
    }
}

#[test]
fn a_query_that_ignores_the_liveness_check_ignores_its_type() {
    let (mut plan, _) = run(DatacenterSelection::First, &["guarded"]);
    plan.criteria.ignore_check_ids = vec!["serfHealth".to_owned()];
    assert_eq!(plan.matches(&plan.local), BestMatch::Healthy);
}
