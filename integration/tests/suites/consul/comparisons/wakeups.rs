//! Compares the blocking queries of Tribune with those of a real Consul, for every kind of write.
//!
//! Each write goes to Consul first. If it concerns the subject of a query and moves its index there, a watcher of
//! Tribune must return, and the index of a plain read must rise. A watcher of another subject must keep waiting. The
//! exceptions are read from `docs/reference/consul-compatibility.md`, and each must occur.

mod differences;
mod registry;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tribune_integration::{
    Federation, FederationSettings, Member, NodeSettings, Program, TestNode, eventually, long_election_timeout,
    merge_json,
};

use crate::LIMIT;
use crate::fixtures::wakeup_cases::{self, WatchCase, WriteCase};
use registry::{ComparedRegistry, WatchEntry, index_of};

/// The rules of the watchers' token.
const READER_RULES: &str = r#"acl = "read"
    node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } key_prefix "" { policy = "read" }
    session_prefix "" { policy = "read" } query_prefix "" { policy = "read" } event_prefix "" { policy = "read" }"#;

/// A comparison in progress.
struct WakeupComparison<'a> {
    consul: ComparedRegistry<'a>,
    tribune: ComparedRegistry<'a>,
    entries: &'a [WatchEntry<'a>],
    /// The documented differences that have yet to occur, as pairs of a route and a write.
    unseen: BTreeSet<(String, String)>,
    failures: Vec<String>,
    wakeups: usize,
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn watchers_wake_as_in_consul_with_acls() {
    compare(true);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn watchers_wake_as_in_consul_without_acls() {
    compare(false);
}

fn compare(has_acl: bool) {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)];
    let settings =
        FederationSettings { program: Program::Tribune, members, configuration: configuration(has_acl), linked: false };
    let federation = Federation::start_with(settings).unwrap();
    let consul = start_consul(has_acl);
    let leader = federation.dc(0).node(federation.dc(0).wait_leader().unwrap());
    let token = if has_acl { leader.token("reader", READER_RULES).unwrap() } else { String::new() };
    let entries = entry_points(&federation, &token);

    let is_enabled = |target: &str| has_acl || !target.starts_with("/v1/acl/");
    let watches: Vec<_> = wakeup_cases::watches().into_iter().filter(|it| is_enabled(&it.target)).collect();
    let mut comparison = WakeupComparison {
        consul: ComparedRegistry::new(&consul),
        tribune: ComparedRegistry::new(leader),
        entries: &entries,
        unseen: differences::differences().into_iter().filter(|(route, _)| is_enabled(route)).collect(),
        failures: Vec::new(),
        wakeups: 0,
    };
    for write in wakeup_cases::writes().iter().filter(|it| is_enabled(&it.target)) {
        let changed = comparison.write_to_consul(write, &watches);
        comparison.write_to_tribune(write, &watches, changed);
        assert!(comparison.failures.is_empty(), "after {}: {:#?}", write.name, comparison.failures);
    }
    assert!(comparison.unseen.is_empty(), "documented differences that do not occur: {:?}", comparison.unseen);
    println!("figure: {} wake-ups of {} queries", comparison.wakeups, watches.len());
}

fn configuration(has_acl: bool) -> Value {
    let mut configuration = json!({"primary_datacenter": "dc1", "limits": {"http_max_conns_per_client": 500}});
    merge_json(&mut configuration, &long_election_timeout());
    if has_acl {
        merge_json(&mut configuration, &NodeSettings::with_access_control().configuration);
        configuration["acl"]["enable_token_replication"] = json!(true);
        configuration["acl"]["tokens"]["agent"] = configuration["acl"]["tokens"]["master"].clone();
    }
    configuration
}

/// Starts Consul and waits for its first sync, which would otherwise be taken for the effect of a write.
fn start_consul(has_acl: bool) -> TestNode {
    let settings = if has_acl { NodeSettings::with_access_control() } else { NodeSettings::default() };
    let node = TestNode::start_with(NodeSettings { program: crate::consul::lab::consul(), ..settings }).unwrap();
    let has_synced = |list: Value| list[0]["Node"]["TaggedAddresses"]["lan"].is_string();
    eventually("Consul's first sync", LIMIT, || Ok(node.json("/v1/health/service/consul").is_ok_and(has_synced)))
        .unwrap();
    node
}

fn entry_points<'a>(federation: &'a Federation, token: &'a str) -> Vec<WatchEntry<'a>> {
    let local = federation.dc(0);
    let remote = federation.dc(1);
    let entry = |label: &'static str, node: &'a TestNode, parameters: &'static str| WatchEntry {
        label,
        node,
        parameters,
        token,
    };
    let entries = vec![
        entry("follower", local.node(local.followers().unwrap()[0]), ""),
        entry("client agent", local.node(local.clients().start), ""),
        entry("client agent", local.node(local.clients().start), "cached"),
        entry("remote server", remote.node(0), "dc=dc1"),
        entry("remote client agent", remote.node(remote.clients().start), "dc=dc1&cached"),
    ];
    let secondary = entry("remote server", remote.node(0), "");
    eventually("the token is replicated", LIMIT, || Ok(secondary.read("/v1/catalog/nodes").status == 200)).unwrap();
    entries
}

impl WakeupComparison<'_> {
    /// Returns the queries for which the write is a change of their subject in Consul.
    fn write_to_consul<'w>(&mut self, write: &WriteCase, watches: &'w [WatchCase]) -> Vec<&'w WatchCase> {
        let before: Vec<_> = watches.iter().filter_map(|watch| Some((watch, self.consul.read(watch)?))).collect();
        self.consul.write(write);
        let mut changed = Vec::new();
        for (watch, before) in before {
            let after = self.consul.read(watch).unwrap();
            let has_moved = index_of(&before) != index_of(&after);
            let has_new_body = has_moved && before.body != after.body;
            assert!(
                write.concerns(watch) || watch.changes_by_itself() || !has_new_body,
                "{} lacks the subject of {}",
                write.name,
                watch.target
            );
            // A restore wakes Consul's watchers without moving their indexes.
            let is_restored = write.is_restore() && !watch.is_of_events();
            if write.concerns(watch) && (is_restored || has_new_body || (has_moved && !watch.needs_new_body)) {
                changed.push(watch);
            }
        }
        changed
    }

    fn write_to_tribune(&mut self, write: &WriteCase, watches: &[WatchCase], changed: Vec<&WatchCase>) {
        let mut routes = differences::differences();
        routes.retain(|(_, name)| *name == write.name);
        let difference = |watch: &WatchCase| routes.iter().find(|(route, _)| watch.target.starts_with(route.as_str()));
        let (excepted, expected): (Vec<&WatchCase>, Vec<&WatchCase>) =
            changed.into_iter().partition(|watch| difference(watch).is_some());
        for seen in excepted.iter().filter_map(|watch| difference(watch)) {
            self.unseen.remove(seen);
        }

        // Only the leader is certain to have applied the previous write.
        let leader = WatchEntry { label: "leader", node: self.tribune.node, ..self.entries[0] };
        let unrelated = watches.iter().filter(|watch| !write.concerns(watch) && !watch.changes_by_itself());
        let quiet: Vec<_> = unrelated.chain(excepted).filter_map(|watch| self.tribune.park(watch, leader)).collect();
        let mut waking = Vec::new();
        for entry in std::iter::once(leader).chain(self.entries.iter().copied()) {
            let served = expected.iter().filter(|watch| entry.applies_to(watch, write));
            waking.extend(served.filter_map(|watch| self.tribune.park(watch, entry)));
        }

        self.tribune.write(write);
        self.wakeups += waking.len();
        self.failures.extend(waking.into_iter().find_map(|watcher| watcher.expect_wakeup().err()));
        self.failures.extend(quiet.into_iter().filter_map(|watcher| watcher.expect_silence().err()));
    }
}
