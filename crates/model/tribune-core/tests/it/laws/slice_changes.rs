//! Tests that a replica that follows the changes of a slice equals its source's view, and receives nothing else.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
use tribune_core::federation::ClusterId;
use tribune_core::state::{
    AccessScope, ProvisionalCatalog, RestoreMark, SliceChanges, SliceCursor, SliceError, SliceExports, SliceQuery,
    SliceReplica,
};
use tribune_core::{
    Authority, Check, CheckId, Command, DatacenterName, Deregistration, DeregistrationTarget, FoldedName, HealthStatus,
    Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State, TokenAuthority, TokenSource,
    Topic,
};

use crate::laws::state::log;

/// A subscriber, and what it may read.
struct Subscriber {
    topic: Topic,
    authority: Authority,
    replica: SliceReplica,
    /// The ID of its source's log.
    log: Option<ClusterId>,
}

impl Subscriber {
    fn new(topic: &Topic, authority: &Authority) -> Self {
        Self { topic: topic.clone(), authority: authority.clone(), replica: SliceReplica::default(), log: None }
    }

    fn request(&self, source: &State, bytes_max: usize, exports: Option<SliceExports<'_>>) -> SliceChanges {
        let cursor = SliceCursor { position: self.replica.position().cloned(), wants_checksum: true };
        let query = SliceQuery { topic: &self.topic, cursor: &cursor, bytes_max, exports, log: self.log.as_ref() };
        let bytes = rmp_serde::to_vec_named(&source.view(&self.authority).slice_changes(query)).unwrap();
        rmp_serde::from_slice(&bytes).unwrap()
    }

    /// Applies one page, and returns it. A complete replica must equal the source.
    fn poll(&mut self, source: &State, bytes_max: usize) -> SliceChanges {
        let changes = self.request(source, bytes_max, None);
        self.replica = self.replica.apply(&self.topic, changes.clone()).unwrap();
        if self.replica.is_complete() {
            let expected = contents(source, &self.topic, &self.authority);
            assert_eq!(contents(self.replica.state(), &self.topic, &Authority::Unrestricted), expected);
            let rebuilt = State::from_records(source.view(&self.authority).slice(&self.topic)).unwrap();
            assert_eq!(**self.replica.state(), rebuilt);
        }
        changes
    }
}

fn contents(state: &State, topic: &Topic, authority: &Authority) -> Vec<String> {
    let view = state.view(authority);
    let Topic::Service(name) = topic else { return view.nodes().map(|node| format!("{:?}", node.node())).collect() };
    let instances = view.instances(name.as_str());
    let mut described = Vec::new();
    for instance in instances {
        let checks: Vec<_> = instance.checks().map(|it| (it.node, it.check, it.service)).collect();
        described.push(format!("{:?}", (instance.node, instance.service, checks)));
    }
    described
}

/// Returns a token that reads the service `web` and these nodes, each in this spelling only.
fn reader(nodes: &[&str]) -> Authority {
    let mut rules = vec![Rule::exact(Resource::Service, "web", AccessLevel::Read)];
    rules.extend(nodes.iter().map(|node| Rule::exact(Resource::Node, *node, AccessLevel::Read)));
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
    Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("secret"), rights)))
}

fn web() -> Topic {
    Topic::Service(FoldedName::new("web"))
}

fn topic() -> impl Strategy<Value = Topic> {
    select(vec![web(), Topic::Nodes])
}

/// For each command, the size of the page that is requested after it, if any.
fn polls() -> impl Strategy<Value = Vec<Option<usize>>> {
    vec(proptest::option::of(select(vec![1, 2000, usize::MAX])), 60)
}

pub(crate) fn register(node: &str, service: &str, port: u16) -> Command {
    let instance = ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap());
    let node = Node::new(NodeName::new(node).unwrap(), "10.0.0.1");
    Registration { service: Some(ServiceInstance { port, ..instance }), ..Registration::new(node) }.into()
}

pub(crate) fn apply(state: &mut State, command: &Command) {
    state.apply(Index(state.index().0 + 1), command);
}

/// Returns a state with instances of `web` on this many nodes, and a subscriber that has them.
fn followed(nodes: usize) -> (State, Subscriber) {
    let mut state = State::default();
    (0..nodes).for_each(|node| apply(&mut state, &register(&format!("n{node}"), "web", 80)));
    let mut subscriber = Subscriber::new(&web(), &Authority::Unrestricted);
    assert!(subscriber.poll(&state, usize::MAX).is_reset());
    (state, subscriber)
}

proptest! {
    #[test]
    fn replica_equals_the_view_of_its_token(log in log(), polls in polls(), topic in topic(), is_filtered: bool) {
        let authority = if is_filtered { reader(&["a", "b"]) } else { Authority::Unrestricted };
        let mut subscriber = Subscriber::new(&topic, &authority);
        let mut state = State::default();
        subscriber.poll(&state, 1);
        for (command, poll) in log.iter().zip(polls) {
            apply(&mut state, command);
            if let Some(bytes_max) = poll {
                prop_assert!(!subscriber.poll(&state, bytes_max).is_reset());
            }
        }

        // No slice has more than twelve records, and at most two passes are left.
        (0..24).for_each(|_| drop(subscriber.poll(&state, 1)));
        prop_assert!(subscriber.replica.is_complete());
    }

    #[test]
    fn changes_pass_through_any_of_two_replicas(log in log(), polls in polls(), topic in topic()) {
        let mut servers = [(); 2].map(|()| Subscriber::new(&topic, &Authority::Unrestricted));
        let mut agent = Subscriber::new(&topic, &reader(&["a", "b"]));
        let mut state = State::default();
        for (turn, (command, poll)) in log.iter().zip(polls).enumerate() {
            apply(&mut state, command);
            let server = &mut servers[turn % 2];
            if let Some(bytes_max) = poll {
                server.poll(&state, bytes_max);
            }
            if poll.is_some() && server.replica.is_complete() {
                agent.poll(server.replica.state(), usize::MAX);
            }
        }
    }

    #[test]
    fn restricted_replica_has_only_the_nodes_of_exports(log in log(), polls in polls()) {
        let exports = SliceExports { index: Index(0), allows: &|service| service.as_str() == "web" };
        let mut subscriber = Subscriber::new(&Topic::Nodes, &Authority::Unrestricted);
        let mut state = State::default();
        for (command, poll) in log.iter().zip(polls) {
            apply(&mut state, command);
            let Some(bytes_max) = poll else { continue };
            let changes = subscriber.request(&state, bytes_max, Some(exports));
            subscriber.replica = subscriber.replica.apply(&Topic::Nodes, changes).unwrap();
            if subscriber.replica.is_complete() {
                let instances = state.view(&Authority::Unrestricted).instances("web");
                let mut expected: Vec<_> = instances.map(|it| format!("{:?}", it.node)).collect();
                expected.dedup();
                prop_assert_eq!(contents(subscriber.replica.state(), &Topic::Nodes, &Authority::Unrestricted), expected);
            }
        }
    }
}

#[test]
fn size_of_a_change_is_independent_of_the_service() {
    let sizes = [10, 1000].map(|nodes| {
        let (mut state, mut subscriber) = followed(nodes);
        apply(&mut state, &register("n1", "web", 81));
        subscriber.poll(&state, usize::MAX).records.len()
    });
    assert_eq!(sizes, [4, 4], "a header, the node, the instance and the topic");
}

#[test]
fn hidden_names_are_not_sent_as_removals() {
    let mut state = State::default();
    let mut subscribers = [web(), Topic::Nodes].map(|topic| Subscriber::new(&topic, &reader(&["open"])));
    apply(&mut state, &register("secret-node", "web", 80));
    apply(&mut state, &register("open", "secret-service", 80));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.poll(&state, usize::MAX)));

    for node in ["secret-node", "open"] {
        let node = NodeName::new(node).unwrap();
        apply(&mut state, &Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
    }
    for subscriber in &mut subscribers {
        let changes = format!("{:?}", subscriber.poll(&state, 1));
        assert!(!changes.contains("secret"), "{changes}");
    }
}

#[test]
fn instances_that_are_registered_during_a_transfer_are_sent_once() {
    let (mut state, _) = followed(3);
    let mut subscriber = Subscriber::new(&web(), &Authority::Unrestricted);
    let mut pages = vec![subscriber.poll(&state, 1)];
    (3..9).for_each(|node| apply(&mut state, &register(&format!("n{node}"), "web", 80)));
    while !subscriber.replica.is_complete() {
        pages.push(subscriber.poll(&state, 1));
    }
    let records = pages.iter().flat_map(|page| &page.records);
    assert_eq!(records.filter(|it| matches!(it, tribune_core::state::SnapshotRecord::Instance(_))).count(), 9);
}

#[test]
fn other_permissions_restart_the_replica() {
    let (state, mut subscriber) = followed(3);
    for nodes in [&["n0", "n1"][..], &["n1"], &["n1", "n2"]] {
        subscriber.authority = reader(nodes);
        assert!(subscriber.poll(&state, usize::MAX).is_reset());
    }
}

#[test]
fn a_restore_restarts_the_replica() {
    let (mut state, mut subscriber) = followed(3);
    let backup = state.clone();
    apply(&mut state, &register("later", "web", 80));
    subscriber.poll(&state, usize::MAX);

    let at = Index(state.index().0 + 1);
    let mut restored = State::from_records(backup.records().map(|record| record.rebased_to(at))).unwrap();
    restored.take_over_from(&state, RestoreMark { at, ..Default::default() });
    assert!(subscriber.poll(&restored, usize::MAX).is_reset());
    assert!(subscriber.replica.is_complete());
}

#[test]
fn each_rebuild_from_one_snapshot_restarts_the_replica() {
    let (backup, mut subscriber) = followed(3);
    let at = Index(backup.index().0 + Index::RESTORE_MARGIN);
    for (seconds, node) in [(1, "first"), (2, "second")] {
        let mut rebuilt = State::from_records(backup.records().map(|record| record.rebased_to(at))).unwrap();
        rebuilt.take_over_from(&State::default(), RestoreMark { at, seconds, ..Default::default() });
        apply(&mut rebuilt, &register(node, "web", 80));
        assert!(subscriber.poll(&rebuilt, usize::MAX).is_reset());
    }
}

#[test]
fn another_log_without_an_identity_restarts_the_replica() {
    let mut subscriber = Subscriber::new(&web(), &Authority::Unrestricted);
    for name in ["first", "second"] {
        let mut state = State::default();
        apply(&mut state, &register(name, "web", 80));
        subscriber.log = Some(ClusterId(name.into()));
        assert!(subscriber.poll(&state, usize::MAX).is_reset());
    }
}

/// A prepared query can move to another service, and a gateway replaces the name of one that is not exported.
#[test]
fn another_topic_restarts_the_replica() {
    let (state, mut subscriber) = followed(3);
    for topic in [Topic::Service(FoldedName::new("absent")), web()] {
        subscriber.topic = topic;
        assert!(subscriber.poll(&state, usize::MAX).is_reset());
    }
}

#[test]
fn the_stand_in_for_an_absent_service_continues_no_real_state() {
    let (state, mut subscriber) = followed(3);
    assert!(subscriber.poll(&State::without_services(state.index()), usize::MAX).is_reset());
    assert!(subscriber.poll(&state, usize::MAX).is_reset());
}

#[test]
fn permissions_that_change_on_two_hops_restart_the_replica() {
    let (state, mut agent) = followed(3);
    for node in ["n0", "n1"] {
        agent.authority = reader(&[node]);
        let mut server = Subscriber::new(&web(), &agent.authority);
        server.poll(&state, usize::MAX);
        assert!(agent.poll(server.replica.state(), usize::MAX).is_reset());
    }
}

#[test]
fn rights_index_of_another_datacenter_masks_no_change() {
    let scope = AccessScope { datacenter: DatacenterName::new("dc2").unwrap(), default: DefaultPolicy::Allow };
    let source = TokenSource::State { scope, acl_index: Index(100), changed_at: Index(100) };
    let rules: Vec<Rule> = Vec::new();
    let rights = Arc::new(Rights::new(DefaultPolicy::Allow, &rules));
    let token = TokenAuthority { source, ..TokenAuthority::configured(TokenSecret::new("secret"), rights) };
    let mut agent = Subscriber::new(&web(), &Authority::Token(Arc::new(token)));

    // Both states have the same index, but only the log has changed the service.
    let (mut log, mut server) = followed(3);
    let mut provisional = ProvisionalCatalog::new(&log, 7);
    provisional.apply(&register("other", "db", 80));
    apply(&mut log, &register("n1", "web", 81));
    for state in [provisional.state(), &log] {
        server.poll(state, usize::MAX);
        agent.poll(server.replica.state(), usize::MAX);
        assert!(agent.replica.is_complete());
    }
}

#[test]
fn a_server_that_is_behind_the_last_page_restarts_the_transfer() {
    let (mut state, _) = followed(3);
    let behind = state.clone();
    let mut subscriber = Subscriber::new(&web(), &Authority::Unrestricted);
    subscriber.poll(&state, 1);
    apply(&mut state, &register("n1", "web", 81));
    subscriber.poll(&state, 1);
    assert!(subscriber.poll(&behind, usize::MAX).is_reset());
}

#[test]
fn cursor_outside_the_journal_restarts_only_a_changed_slice() {
    let (mut state, mut idle) = followed(3);
    let mut late = Subscriber { replica: idle.replica.clone(), ..Subscriber::new(&web(), &Authority::Unrestricted) };
    (0..17_000).for_each(|port| apply(&mut state, &register("other", "db", port)));
    assert!(!idle.poll(&state, usize::MAX).is_reset());

    apply(&mut state, &register("n1", "web", 81));
    assert!(!idle.poll(&state, usize::MAX).is_reset());
    assert!(late.poll(&state, usize::MAX).is_reset());

    apply(&mut state, &register("n2", "web", 81));
    let restarted = State::from_records(state.records()).unwrap();
    assert!(idle.poll(&restarted, usize::MAX).is_reset());
}

#[test]
fn checksum_detects_a_source_that_returned_to_an_older_disk() {
    let (mut state, mut subscriber) = followed(3);
    let mut older = state.clone();
    apply(&mut state, &register("n1", "web", 81));
    subscriber.poll(&state, usize::MAX);

    for port in [82, 83] {
        apply(&mut older, &register("n2", "web", port));
        let changes = subscriber.request(&older, usize::MAX, None);
        assert_eq!(subscriber.replica.apply(&web(), changes).unwrap_err(), SliceError::Diverged);
    }
}

#[test]
fn provisional_catalog_restarts_only_the_slices_that_it_changes() {
    let (mut log, mut subscriber) = followed(3);
    let mut provisional = ProvisionalCatalog::new(&log, 7);
    provisional.apply(&register("other", "db", 80));
    assert!(!subscriber.poll(provisional.state(), usize::MAX).is_reset());

    // The log uses the same index for another change.
    apply(&mut log, &register("n1", "web", 81));
    assert!(!subscriber.poll(&log, usize::MAX).is_reset());

    provisional.apply(&register("n2", "web", 82));
    assert!(subscriber.poll(provisional.state(), usize::MAX).is_reset());
    assert!(subscriber.poll(&log, usize::MAX).is_reset());
}

#[test]
fn records_of_another_slice_are_rejected() {
    let (mut state, subscriber) = followed(1);
    apply(&mut state, &register("n0", "db", 80));
    let mut changes = subscriber.request(&state, usize::MAX, None);
    let other = state.view(&Authority::Unrestricted).slice(&Topic::Service(FoldedName::new("db")));
    changes.records.extend(other.into_iter().skip(1));
    assert_eq!(subscriber.replica.apply(&web(), changes).unwrap_err(), SliceError::ForeignRecord);
}

#[test]
fn removals_from_before_an_export_are_not_sent() {
    let (mut state, subscriber) = followed(2);
    let node = NodeName::new("n1").unwrap();
    apply(&mut state, &Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
    let exports = SliceExports { index: state.index(), allows: &|_| true };
    let changes = format!("{:?}", subscriber.request(&state, usize::MAX, Some(exports)));
    assert!(changes.contains("n0") && !changes.contains("n1"), "{changes}");
}

/// Released versions compare these with their own. The values were computed with another implementation of SHA-256.
#[test]
fn checksums_never_change() {
    #[derive(serde::Deserialize)]
    struct WithChecksum {
        checksum: u64,
    }

    let (mut state, subscriber) = followed(0);
    let Command::Register(mut registration) = register("n0", "web", 80) else { unreachable!() };
    registration.service.as_mut().unwrap().tags = ["v1".into()].into();
    registration.checks.push(Check::new(CheckId::new("ping").unwrap(), "Ping", HealthStatus::Warning));
    apply(&mut state, &Command::Register(registration));

    let changes = rmp_serde::to_vec_named(&subscriber.request(&state, usize::MAX, None)).unwrap();
    assert_eq!(rmp_serde::from_slice::<WithChecksum>(&changes).unwrap().checksum, 0xcae6_4c0e_3bc1_6ab6);
    assert_eq!(state.summary_checksum(Index(0), |_| true), 0x141e_6b57_5313_ae3d);
}
