//! Property tests of the state machine, on random logs over a few names so that commands often interact.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::state::InstanceView;
use tribune_core::{
    Authority, Check, CheckId, Command, CommandOutcome, Deregistration, DeregistrationTarget, FoldedName, HealthStatus,
    Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State, Topic,
};

use crate::laws::replay;

const NODES: [&str; 4] = ["a", "A", "b", "c"];
const IDS: [&str; 4] = ["", "id-1", "id-2", "ID-2"];
const SERVICES: [&str; 4] = ["web", "Web", "api", "db"];
const INSTANCES: [&str; 4] = ["i", "I", "j", "k"];
const ADDRESSES: [&str; 4] = ["", "1.1.1.1", "2001:db8::2", "host.example"];
const CHECKS: [&str; 4] = ["c", "C", "d", "serfHealth"];

fn name() -> impl Strategy<Value = NodeName> {
    select(&NODES[..]).prop_map(|name| NodeName::new(name).expect("a valid name"))
}

fn instance_id() -> impl Strategy<Value = InstanceId> {
    select(&INSTANCES[..]).prop_map(|id| InstanceId::new(id).expect("a valid id"))
}

fn check_id() -> impl Strategy<Value = CheckId> {
    select(&CHECKS[..]).prop_map(|id| CheckId::new(id).expect("a valid id"))
}

fn service() -> impl Strategy<Value = ServiceInstance> {
    let tags = vec(select(&["x", "y", "z"][..]), 0..3);
    let parts = (instance_id(), select(&SERVICES[..]), tags, select(&ADDRESSES[..]), 0..3u16);
    parts.prop_map(|(id, name, tags, address, port)| ServiceInstance {
        tags: tags.into_iter().map(Into::into).collect(),
        address: address.into(),
        port,
        ..ServiceInstance::new(id, ServiceName::new(name).expect("a valid name"))
    })
}

fn check() -> impl Strategy<Value = Check> {
    let status = select(&[HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical][..]);
    (check_id(), status, proptest::option::of(instance_id()), select(&["", "out"][..])).prop_map(
        |(id, status, service_id, output)| Check {
            output: output.into(),
            service_id,
            ..Check::new(id, "check", status)
        },
    )
}

fn registration() -> impl Strategy<Value = Command> {
    let parts = (
        name(),
        select(&IDS[..]),
        select(&ADDRESSES[1..]),
        any::<bool>(),
        proptest::option::of(service()),
        vec(check(), 0..3),
    );
    parts.prop_map(|(name, id, address, skip_node_update, service, checks)| {
        let node = Node { id: id.into(), ..Node::new(name, address) };
        Command::from(Registration { node, skip_node_update, service, checks })
    })
}

fn deregistration() -> impl Strategy<Value = Command> {
    let target = prop_oneof![
        Just(DeregistrationTarget::Node),
        instance_id().prop_map(DeregistrationTarget::Instance),
        check_id().prop_map(DeregistrationTarget::Check)
    ];
    (name(), target).prop_map(|(node, target)| Command::Deregister(Deregistration { node, target }))
}

pub(crate) fn log() -> impl Strategy<Value = Vec<Command>> {
    vec(prop_oneof![4 => registration(), 1 => deregistration()], 1..60)
}

/// Returns the full result of every topic in this test, as text.
fn topic_results(state: &State) -> BTreeMap<Topic, String> {
    let authority = Authority::unrestricted();
    let view = state.view(&authority);
    let mut topic_results = BTreeMap::new();
    let nodes: Vec<_> = view.nodes().map(|node| node.node()).collect();
    topic_results.insert(Topic::Nodes, format!("{nodes:?}"));
    let services: Vec<_> = view.services().map(|held| (held.name(), held.tags().collect::<Vec<_>>())).collect();
    topic_results.insert(Topic::Services, format!("{services:?}"));

    let checks: Vec<_> = view.checks().map(|seen| (seen.node, seen.check, seen.service)).collect();
    topic_results.insert(Topic::Checks, format!("{checks:?}"));

    for name in NODES {
        let node = view.node(name).map(|node| {
            let instances: Vec<_> = node.instances().map(|held| held.service).collect();
            let checks: Vec<_> = node.checks().map(|held| held.check).collect();
            format!("{:?} {instances:?} {checks:?}", node.node())
        });
        topic_results.insert(Topic::Node(FoldedName::new(name)), format!("{node:?}"));
    }

    for name in SERVICES {
        let instances: Vec<_> = view
            .instances(name)
            .map(|held| (held.node, held.service, held.checks().map(|seen| seen.check).collect::<Vec<_>>()))
            .collect();
        topic_results.insert(Topic::Service(FoldedName::new(name)), format!("{instances:?}"));
    }

    let everything = format!("{topic_results:?}");
    topic_results.insert(Topic::Catalog, everything);
    topic_results
}

/// Returns every instance as text, by node and ID. The spelling of the node's name decides who sees it.
fn all_instances(state: &State) -> BTreeMap<(FoldedName, FoldedName), String> {
    let authority = Authority::unrestricted();
    let instances = state.view(&authority).nodes().flat_map(|node| node.instances());
    instances
        .map(|it| {
            let node = &it.node.value.name;
            ((node.folded(), it.service.value.id.folded()), format!("{node} {:?}", it.service))
        })
        .collect()
}

#[test]
fn slice_of_the_service_list_does_not_grow_with_instances() {
    let mut state = State::default();
    let mut lengths = BTreeSet::new();
    for number in 1..10 {
        let node = Node::new(NodeName::new(format!("n{number}")).unwrap(), "1.1.1.1");
        let service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        state.apply(Index(number), &Registration { service: Some(service), ..Registration::new(node) }.into());
        lengths.insert(state.view(&Authority::Unrestricted).slice(&Topic::Services).len());
    }
    assert_eq!(lengths.len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn apply_is_deterministic(log in log()) {
        let mut one = State::default();
        let mut other = State::default();
        replay::commands(&mut one, 1, &log);
        for (at, command) in log.iter().enumerate() {
            let bytes = rmp_serde::to_vec_named(command).unwrap();
            other.apply(Index(at as u64 + 1), &rmp_serde::from_slice(&bytes).unwrap());
        }
        prop_assert_eq!(one, other);
    }

    #[test]
    fn combined_registration_equals_instance_then_checks(
        log in log(), name in name(), service in service(), checks in vec(check(), 0..4),
    ) {
        let mut at_once = State::default();
        replay::commands(&mut at_once, 1, &log);
        let mut in_turn = at_once.clone();
        let index = Index(log.len() as u64 + 1);
        let checks = checks.into_iter().map(|check| Check { service_id: Some(service.id.clone()), ..check });
        let node = Registration::new(Node::new(name, "1.1.1.1"));
        let checks = Registration { checks: checks.collect(), ..node.clone() };
        let both = at_once.apply(index, &Registration { service: Some(service.clone()), ..checks.clone() }.into());
        let first = in_turn.apply(index, &Registration { service: Some(service), ..node }.into());
        let second = in_turn.apply(index, &checks.into());
        prop_assert_eq!(at_once, in_turn);
        prop_assert_eq!(both.changes, [first.changes, second.changes].concat());
        let touched = BTreeSet::from_iter([first.touched, second.touched].concat());
        prop_assert_eq!(BTreeSet::from_iter(both.touched), touched);
    }

    #[test]
    fn snapshot_plus_log_tail_equals_full_replay(log in log(), cut in 0..60usize) {
        replay::snapshot_and_rest(&log, cut)?;
    }

    /// After a serialization round trip, a slice gives the same result for its topic as the whole state.
    #[test]
    fn slice_matches_the_full_state_for_its_topic(log in log()) {
        let mut whole = State::default();
        replay::commands(&mut whole, 1, &log);
        for (topic, response) in topic_results(&whole) {
            let slice = State::from_records(whole.view(&Authority::Unrestricted).slice(&topic).iter().map(replay::through_bytes)).unwrap();
            prop_assert_eq!(&topic_results(&slice)[&topic], &response, "{:?}", &topic);
            prop_assert_eq!(slice.index_of(&topic), whole.index_of(&topic), "{:?}", &topic);
            prop_assert_eq!(slice.index(), whole.index());
        }
        let authority = Authority::unrestricted();
        for id in &IDS[1..] {
            let slice = State::from_records(whole.view(&Authority::Unrestricted).slice(&Topic::Node(FoldedName::new(id)))).unwrap();
            let named = |state: &State| state.view(&authority).node_by_id_prefix(id).map(|node| node.node().clone());
            prop_assert_eq!(named(&slice), named(&whole));
        }
    }

    /// The summaries that follow from the changes equal those of the whole state.
    #[test]
    fn incremental_summaries_match_full_summaries(log in log(), cut in 0..60u64) {
        let mut state = State::default();
        let mut followed = BTreeMap::new();
        let mut seen = Index(0);
        for (at, command) in log.iter().enumerate() {
            state.apply(Index(at as u64 + 1), command);
            if !(at as u64).is_multiple_of(cut + 1) {
                continue;
            }
            let changes = state.summaries_after(seen, |_| true).unwrap();
            for summary in changes.changed {
                followed.insert(summary.name.folded(), summary);
            }
            for gone in changes.removed {
                followed.remove(&gone);
            }
            seen = state.index();
            let recomputed = state.summaries_after(Index(0), |_| true).unwrap();
            prop_assert!(recomputed.removed.is_empty());
            let recomputed: BTreeMap<_, _> = recomputed.changed.into_iter().map(|it| (it.name.folded(), it)).collect();
            prop_assert_eq!(&followed, &recomputed);
            prop_assert_eq!(recomputed.len(), state.view(&Authority::Unrestricted).services().count());
        }
    }

    #[test]
    fn changes_reconstruct_the_state(log in log()) {
        replay::followed_by_changes(&log)?;
    }

    #[test]
    fn changes_reconstruct_a_restored_state(log in log(), other in log()) {
        replay::followed_through_restore(&log, &other)?;
    }

    #[test]
    fn topic_index_rises_exactly_when_its_content_changes(log in log()) {
        let mut state = State::default();
        let mut before = topic_results(&state);
        for (at, command) in log.iter().enumerate() {
            let old = state.clone();
            let effect = state.apply(Index(at as u64 + 1), command);
            let after = topic_results(&state);
            let old_instances = all_instances(&old);
            let instances = all_instances(&state);
            for (topic, response) in &after {
                let changed = *response != before[topic]
                    || (*topic == Topic::Services && instances != old_instances)
                    || (*topic == Topic::Checks && old_instances.keys().any(|key| !instances.contains_key(key)));
                let was = old.index_of(topic);
                let is = state.index_of(topic);
                prop_assert_eq!(is, if changed { state.index() } else { was }, "{:?} after {:?}", topic, command);
                prop_assert_eq!(effect.touched.contains(topic), changed, "{:?} after {:?}", topic, command);
            }
            prop_assert_eq!(effect.outcome == CommandOutcome::Applied, !effect.touched.is_empty());
            before = after;
        }
    }

    #[test]
    fn applied_commands_are_idempotent(log in log()) {
        let mut state = State::default();
        for (at, command) in log.iter().enumerate() {
            let previewed = state.preview(command);
            let is_certain = state.is_certain_change(command);
            let outcome = state.apply(Index(at as u64 + 1), command).outcome;
            prop_assert_eq!(&previewed, &outcome);
            prop_assert!(!is_certain || outcome.is_change());
            let again = state.preview(command);
            match outcome {
                CommandOutcome::Refused(_) => prop_assert_eq!(again, outcome),
                CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => {
                    prop_assert_eq!(again, CommandOutcome::Unchanged);
                }
            }
        }
    }

    #[test]
    fn address_index_matches_a_catalog_scan(log in log()) {
        let mut state = State::default();
        for (at, command) in log.iter().enumerate() {
            state.apply(Index(at as u64 + 1), command);
            let authority = Authority::unrestricted();
            let view = state.view(&authority);
            for text in &ADDRESSES[1..3] {
                let ip = text.parse().unwrap();
                let node = view.nodes().find(|node| node.node().value.address == *text);
                let service = view.services().find(|service| {
                    let has_own = |held: InstanceView<'_>| {
                        held.service.value.address == *text && held.node.value.address != *text
                    };
                    view.instances(service.name().as_str()).any(has_own)
                });
                prop_assert_eq!(view.node_at(ip).map(|seen| seen.name()), node.map(|node| node.name()));
                prop_assert_eq!(view.service_at(ip).map(|seen| seen.name()), service.map(|held| held.name()));
            }
        }
    }
}
