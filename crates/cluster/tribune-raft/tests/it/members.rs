//! Tests of adding, promoting, demoting and removing servers without losing writes, and of backup and restore.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;

use crate::harness;
use crate::harness::cluster::{Cluster, id, server, try_propose, until};
use crate::harness::{holds, propose, register};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tribune_core::state::SnapshotRecord;
use tribune_core::{CallError, CommandOutcome, FoldedName, Index, KvKey, NodeName, ReadConsistency, Topic};
use tribune_raft::simulation::SimulatedDisk;
use tribune_raft::{
    ClusterAdminError, ClusterView, Config, LeaderService, RaftMethod, RaftTransport, Replica, ReplicaStorage,
    ServerInfo,
};

/// Repeats a step until it is taken: a new leader may still be settling in.
async fn eventually_ok<F: Future<Output = Result<(), ClusterAdminError>>>(step: impl Fn() -> F) {
    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    loop {
        match step().await {
            Ok(()) => return,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_is_added_promoted_demoted_and_removed() {
    let mut cluster = Cluster::bootstrap(3).await;
    propose(cluster.get(1), register(1, "web")).await;
    cluster.start(4).await;
    // Any server accepts the request and forwards it to the leader.
    let follower = cluster.follower().await;
    let admin = cluster.get(follower).admin();
    admin.add_learner(server(4)).await.unwrap();
    admin.add_learner(server(4)).await.unwrap();
    until("the new server catches up", || holds(&cluster.get(4).state(), 1)).await;

    let state = cluster.get(4).read(ReadConsistency::Default).await.unwrap();
    assert!(holds(&state, 1));
    propose(cluster.get(4), register(4, "web")).await;
    let progress = admin.replication_progress().await.unwrap();
    assert_eq!(progress.len(), 4);
    assert_eq!(progress.iter().filter(|one| one.voter).count(), 3);
    assert_eq!(progress.iter().filter(|one| one.leader).count(), 1);

    let new = id(4);
    eventually_ok(|| admin.promote_learner(&new)).await;
    assert!(admin.replication_progress().await.unwrap().iter().all(|one| one.voter && one.last_contact.is_some()));
    eventually_ok(|| admin.demote_voter(&new)).await;
    eventually_ok(|| admin.remove_server(&new)).await;
    assert_eq!(admin.replication_progress().await.unwrap().len(), 3);
    assert_eq!(admin.remove_server(&new).await, Err(ClusterAdminError::NoSuchServer(new.clone())));
    assert_eq!(admin.promote_learner("nobody").await, Err(ClusterAdminError::NoSuchServer("nobody".into())));
    let bootstrapped = cluster.get(1).admin().bootstrap(&[server(1)], 0).await;
    assert_eq!(bootstrapped, Err(ClusterAdminError::Initialised));
    cluster.end().await;
}

/// An operator who saw it listed as a voter might stop another server for maintenance and lose quorum.
#[tokio::test(start_paused = true)]
async fn voter_is_listed_only_after_promotion_commits() {
    let mut cluster = Cluster::bootstrap(2).await;
    cluster.start(3).await;
    let leader = cluster.leader().await;
    let replica = cluster.get(leader).clone();
    let admin = replica.admin();
    let new = id(3);
    eventually_ok(|| admin.add_learner(server(3))).await;
    until("the learner has the log", || cluster.get(3).cluster().servers.len() == 3).await;
    cluster.network.drop_responses(RaftMethod::AppendEntries, u32::MAX);

    let promotion = tokio::spawn(async move { admin.promote_learner(&new).await });
    until("the promotion is in the log", || replica.cluster().last_log > replica.cluster().commit).await;
    let voters: Vec<_> = replica.cluster().servers.iter().map(|one| (one.server.id.clone(), one.voter)).collect();
    assert_eq!(voters, [(id(1), true), (id(2), true), (id(3), false)]);
    promotion.abort();
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn membership_change_that_breaks_quorum_is_rejected() {
    let mut cluster = Cluster::bootstrap(3).await;
    cluster.start(4).await;
    let leader = cluster.leader().await;
    let admin = cluster.get(leader).admin();
    // An unreachable server cannot be promoted.
    admin.add_learner(server(5)).await.unwrap();
    let refused = admin.promote_learner(&id(5)).await;
    assert!(matches!(refused, Err(ClusterAdminError::BreaksQuorum(_))), "{refused:?}");
    let refused = admin.transfer_leader(Some(&id(5))).await;
    assert!(matches!(refused, Err(ClusterAdminError::Invalid(_))), "{refused:?}");

    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();
    cluster.kill(others[0]).await;
    let dead = id(others[0]);
    let is_silent = || async {
        let progress = admin.replication_progress().await.unwrap();
        let one = progress.iter().find(|one| one.server.id == dead).unwrap();
        one.last_contact.is_none_or(|ago| ago > Duration::from_secs(1))
    };

    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    while !is_silent().await {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // Of the two that would be left, one is dead.
    let refused = admin.remove_server(&id(others[1])).await;
    assert!(matches!(refused, Err(ClusterAdminError::BreaksQuorum(_))), "{refused:?}");
    // Removing the dead server is allowed, and unblocks further changes.
    eventually_ok(|| admin.remove_server(&dead)).await;
    assert_eq!(propose(cluster.get(leader), register(1, "web")).await, CommandOutcome::Applied);

    let last = id(others[1]);
    eventually_ok(|| admin.remove_server(&last)).await;
    let own = id(leader);
    let refused = admin.remove_server(&own).await;
    assert!(matches!(refused, Err(ClusterAdminError::BreaksQuorum(_))), "{refused:?}");
    cluster.end().await;
}

/// Servers 1 to 3 are replaced by 4 to 6, one after the other, while clients write.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn all_servers_are_replaced_under_writes() {
    let mut cluster = Cluster::bootstrap_with(3, |config| Config {
        snapshot_threshold: 100,
        snapshot_interval: Duration::ZERO,
        trailing_logs: 20,
        ..config
    })
    .await;

    let go_on = Arc::new(AtomicBool::new(true));
    let acknowledged = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let target = Arc::new(parking_lot::Mutex::new(cluster.get(1).clone()));
    let number = Arc::new(AtomicU32::new(0));
    let writers: Vec<_> = (0..3)
        .map(|_| {
            let go_on = go_on.clone();
            let acknowledged = acknowledged.clone();
            let target = target.clone();
            let number = number.clone();
            tokio::spawn(async move {
                while go_on.load(Ordering::SeqCst) {
                    let write = number.fetch_add(1, Ordering::SeqCst);
                    let replica = target.lock().clone();
                    if try_propose(&replica, register(write, "web")).await == Ok(CommandOutcome::Applied) {
                        acknowledged.lock().push(write);
                    }
                }
            })
        })
        .collect();

    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let replica = cluster.start(new).await;
        let admin = replica.admin();
        let helper = cluster.get(if old == 3 { 4 } else { 3 }).admin();
        eventually_ok(|| helper.add_learner(server(new))).await;
        let new_id = id(new);
        let old_id = id(old);
        eventually_ok(|| helper.promote_learner(&new_id)).await;
        *target.lock() = replica.clone();
        eventually_ok(|| admin.remove_server(&old_id)).await;
        cluster.stop(old).await;
    }

    go_on.store(false, Ordering::SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }

    let acknowledged = acknowledged.lock().clone();
    assert!(acknowledged.len() > 50, "{}", acknowledged.len());
    for number in 4..=6 {
        let state = cluster.get(number).read(ReadConsistency::Consistent).await.unwrap();
        let missing: Vec<_> = acknowledged.iter().filter(|write| !holds(&state, **write)).collect();
        assert!(missing.is_empty(), "server {number} misses {missing:?}");
    }

    let servers = cluster.get(4).admin().replication_progress().await.unwrap();
    let ids: Vec<_> = servers.into_iter().map(|one| one.server.id).collect();
    assert_eq!(ids, [id(4), id(5), id(6)]);
    cluster.end().await;
}

/// The new server needs purged entries, so it receives a snapshot while writes continue and some chunks are lost.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn empty_server_installs_snapshot_during_writes() {
    let mut cluster = Cluster::bootstrap_with(3, |config| Config {
        snapshot_threshold: 300,
        snapshot_interval: Duration::ZERO,
        trailing_logs: 10,
        ..config
    })
    .await;

    let leader = cluster.leader().await;
    let text = "x".repeat(4000);
    let replica = cluster.get(leader);
    for first in (0..1200).step_by(100) {
        let writes = (first..first + 100).map(|number| {
            let command = harness::register_with_meta(number, "web", &text);
            async move { propose(replica, command).await }
        });
        futures::future::join_all(writes).await;
    }

    let leader = cluster.leader().await;
    until("a snapshot", || cluster.get(leader).cluster().snapshot.0 > 900).await;
    cluster.start(4).await;
    cluster.network.drop_responses(RaftMethod::SnapshotChunk, 1);

    let admin = cluster.get(leader).admin();
    admin.add_learner(server(4)).await.unwrap();
    for number in 2000..2100 {
        propose(cluster.get(leader), register(number, "web")).await;
    }

    // The leader waits for the lost response as long as a chunk takes on the thinnest link.
    tokio::time::sleep(Duration::from_secs(40)).await;
    until("the new server catches up", || {
        let state = cluster.get(4).state();
        holds(&state, 0) && holds(&state, 1199) && holds(&state, 2099)
    })
    .await;
    assert!(
        cluster.network.call_count(RaftMethod::SnapshotChunk) > 3,
        "{}",
        cluster.network.call_count(RaftMethod::SnapshotChunk)
    );

    let state = cluster.get(4).read(ReadConsistency::Consistent).await.unwrap();
    assert_eq!(*state, *cluster.get(leader).state());
    cluster.end().await;
}

fn key(key: &str) -> Topic {
    Topic::Key(KvKey::new(key).unwrap())
}

fn service(name: &str) -> Topic {
    Topic::Service(FoldedName::new(name))
}

/// Returns topics of every kind, covering records that a restore brings back, changes, removes and leaves out.
fn restored_topics() -> [Topic; 16] {
    [
        Topic::Catalog,
        Topic::Nodes,
        Topic::Services,
        Topic::Checks,
        service("web"),
        service("db"),
        Topic::Node(FoldedName::new("node-40")),
        service("absent"),
        key("kept"),
        key("dropped"),
        Topic::Prefix("".into()),
        Topic::Sessions,
        Topic::Session(harness::session_id(1)),
        Topic::Session(harness::session_id(2)),
        Topic::NodeSessions(FoldedName::new("node-2")),
        Topic::Leases,
    ]
}

#[tokio::test(start_paused = true)]
async fn restore_replicates_and_keeps_indexes_monotonic() {
    let mut cluster = Cluster::bootstrap(3).await;
    for number in 0..30 {
        propose(cluster.get(1), register(number, "web")).await;
    }

    propose(cluster.get(1), harness::put_key("kept", *b"old")).await;
    propose(cluster.get(1), harness::create_session(1, 1)).await;
    let saved = cluster.get(2).admin().save_state().await.unwrap();
    assert_eq!(saved.servers.len(), 3);

    let records: Vec<SnapshotRecord> = saved.state.records().collect();
    for number in 30..60 {
        propose(cluster.get(1), register(number, "db")).await;
    }

    propose(cluster.get(1), harness::deregister(3)).await;
    propose(cluster.get(1), harness::put_key("kept", *b"new")).await;
    propose(cluster.get(1), harness::put_key("dropped", *b"new")).await;
    propose(cluster.get(1), harness::create_session(2, 2)).await;

    let before = cluster.get(1).read(ReadConsistency::Default).await.unwrap();
    let follower = cluster.follower().await;
    let watched = [service("web"), key("kept"), Topic::Session(harness::session_id(1))];
    let watchers = watched.map(|topic| {
        let replica = cluster.get(1).clone();
        let after = before.index_of(&topic);
        tokio::spawn(async move {
            let until = Instant::now() + crate::harness::cluster::TIMEOUT;
            let state = replica.changed(&topic, after, until).await;
            (state.index_of(&topic) > after, topic)
        })
    });

    cluster.get(follower).admin().restore_state(records.clone()).await.unwrap();
    for watcher in watchers {
        let (is_notified, topic) = watcher.await.unwrap();
        assert!(is_notified, "waiters on {topic:?} are not notified");
    }

    let mut states = Vec::new();
    for number in 1..=3 {
        let state = cluster.get(number).read(ReadConsistency::Consistent).await.unwrap();
        assert!(
            holds(&state, 3) && !state.has_instance(&NodeName::new("node-40").unwrap(), &harness::instance_id("db"))
        );
        for topic in restored_topics() {
            assert!(state.index_of(&topic) > before.index_of(&topic), "{topic:?}");
        }
        states.push(state);
    }
    assert!(states.windows(2).all(|pair| pair[0] == pair[1]));

    // The restored state accepts writes, survives a restart, and replicates to a new server.
    propose(cluster.get(1), register(100, "web")).await;
    cluster.kill(follower).await;
    cluster.start(follower).await;
    until("the restored state after a restart", || {
        let state = cluster.get(follower).state();
        holds(&state, 100) && holds(&state, 3) && state.index() >= cluster.get(1).state().index()
    })
    .await;
    assert_eq!(*cluster.get(follower).state(), *cluster.get(cluster.leader().await).state());

    // An invalid snapshot is rejected before anything is written.
    let refused = cluster.get(1).admin().restore_state(records[1..].to_vec()).await;
    assert!(matches!(refused, Err(ClusterAdminError::Invalid(_))), "{refused:?}");
    cluster.end().await;
}

/// A state from a datacenter whose log was longer: nothing may claim to be newer than the log.
#[tokio::test(start_paused = true)]
async fn new_cluster_restores_snapshot_with_higher_index() {
    let old = Cluster::bootstrap(1).await;
    for number in 0..50 {
        propose(old.get(1), register(number, "web")).await;
    }

    let records: Vec<SnapshotRecord> = old.get(1).admin().save_state().await.unwrap().state.records().collect();
    old.end().await;
    let new = Cluster::bootstrap(3).await;
    let Some(SnapshotRecord::Header { index: saved, .. }) = records.first() else { panic!("no header") };
    assert!(*saved > new.get(1).state().index());

    new.get(1).admin().restore_state(records.clone()).await.unwrap();
    let state = new.get(1).read(ReadConsistency::Default).await.unwrap();
    assert!(holds(&state, 49));
    // Indexes are never reused: all new ones exceed those that clients hold from the old cluster.
    assert!(state.restored().at > Index(saved.0 + 1000) && state.index() >= state.restored().at);
    assert_eq!(state.restored().at, Index(saved.0 + (1 << 24)));

    for record in state.records() {
        let newest = match record {
            SnapshotRecord::Node(stored) => stored.modified,
            SnapshotRecord::Instance(stored) => stored.modified,
            SnapshotRecord::Topic(_, index) => index,
            _ => continue,
        };
        assert!(newest <= state.index(), "{newest} is ahead of {}", state.index());
    }

    let before = state.index_of(&Topic::Service(FoldedName::new("web")));
    propose(new.get(2), register(60, "web")).await;
    assert!(new.get(2).state().index_of(&Topic::Service(FoldedName::new("web"))) > before);
    // Another restore of the same does not go back, nor does a restart.
    let restored = new.get(2).read(ReadConsistency::Default).await.unwrap().index();
    new.get(1).admin().restore_state(records).await.unwrap();

    let last = new.get(1).read(ReadConsistency::Default).await.unwrap().index();
    assert!(last > restored);
    let mut new = new;
    let follower = new.follower().await;
    new.kill(follower).await;
    new.start(follower).await;
    until("the indexes after a restart", || new.get(follower).state().index() >= last).await;
    assert_eq!(*new.get(follower).state(), *new.get(new.leader().await).state());
    new.end().await;
}

/// A transport that records the rejections from remote servers.
#[derive(Debug)]
struct RecordingTransport {
    inner: Arc<dyn RaftTransport>,
    refusals: Mutex<Vec<String>>,
}

impl RaftTransport for RecordingTransport {
    fn call<'a>(
        &'a self,
        server: &'a ServerInfo,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let response = self.inner.call(server, method, body, deadline).await;
            if let Err(CallError::Refused(reason)) = &response {
                self.refusals.lock().push(reason.clone());
            }
            response
        })
    }
}

#[tokio::test(start_paused = true)]
async fn calls_from_another_cluster_are_rejected() {
    let one = Cluster::bootstrap(3).await;
    propose(one.get(1), register(1, "web")).await;
    let before = one.get(1).cluster();
    // The only server of another cluster, whose term is higher after some restarts.
    let transport = Arc::new(RecordingTransport { inner: one.network.transport(&id(9)), refusals: Mutex::default() });
    let disk = SimulatedDisk::new(9);
    let start = || {
        let storage = ReplicaStorage::Simulated(disk.clone());
        let config = Config { transport: transport.clone(), bootstrap: true, ..Config::new(storage, server(9)) };
        Replica::start(config)
    };

    let mut outsider = start().await.unwrap();
    while outsider.cluster().term <= before.term + 1 {
        outsider.kill().await;
        outsider = start().await.unwrap();
    }

    propose(&outsider, register(2, "web")).await;
    // It adds a server of the first cluster as a learner, and tries to replicate to it.
    outsider.admin().add_learner(server(1)).await.unwrap();
    let is_refusal = |reason: &String| reason.contains("belongs to cluster") && reason.contains(&id(9));
    until("the refusal", || transport.refusals.lock().iter().any(is_refusal)).await;
    propose(one.get(2), register(3, "web")).await;

    let state = one.get(1).read(ReadConsistency::Default).await.unwrap();
    assert!(holds(&state, 1) && holds(&state, 3) && !holds(&state, 2));
    let after = one.get(1).cluster();
    let members = |view: &ClusterView| -> Vec<_> {
        view.servers.iter().map(|server| (server.server.clone(), server.voter)).collect()
    };
    assert_eq!((after.term, members(&after)), (before.term, members(&before)));
    outsider.kill().await;
    one.end().await;
}

struct Echo(&'static str);

impl LeaderService for Echo {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            match &request[..] {
                b"fail" => Err("it cannot be done".into()),
                _ => Ok(Bytes::from([self.0.as_bytes(), &request].concat())),
            }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn leader_requests_are_routed_from_any_server() {
    let mut cluster = Cluster::bootstrap(3).await;
    let names = ["one ", "two ", "three "];
    let serve = |replica: &Replica, number: usize| {
        assert!(replica.set_leader_service(Arc::new(Echo(names[number - 1]))));
    };
    for number in 1..=3 {
        serve(cluster.get(number), number);
    }

    for round in 0..2 {
        let leader = cluster.leader().await;
        for number in cluster.numbers() {
            let response = cluster.get(number).call_leader(Bytes::from_static(b"who?")).await.unwrap();
            assert_eq!(response, format!("{}who?", names[leader - 1]), "sent to server {number}");
            let failed = cluster.get(number).call_leader(Bytes::from_static(b"fail")).await;
            assert!(matches!(failed, Err(tribune_raft::Error::Unknown(reason)) if reason.contains("cannot")));
        }
        if round == 0 {
            cluster.kill(leader).await;
        }
    }
    cluster.end().await;
}

/// A service that reports a request and never responds, like that of a server whose leader tasks have ended.
struct Stalled(Notify);

impl LeaderService for Stalled {
    fn handle(&self, _: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            self.0.notify_one();
            std::future::pending().await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_at_a_stopping_leader_moves_to_the_next_one() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let stalled = Arc::new(Stalled(Notify::new()));
    for number in cluster.numbers() {
        let service: Arc<dyn LeaderService> = if number == leader { stalled.clone() } else { Arc::new(Echo("")) };
        assert!(cluster.get(number).set_leader_service(service));
    }
    let follower = cluster.get(cluster.follower().await).clone();
    let request = tokio::spawn(async move { follower.call_leader(Bytes::from_static(b"renew")).await });
    stalled.0.notified().await;
    cluster.stop(leader).await;
    assert_eq!(request.await.unwrap(), Ok(Bytes::from_static(b"renew")));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_requested_server() {
    let cluster = Cluster::bootstrap(3).await;
    for wanted in [2, 3, 1, 2] {
        let wanted_id = id(wanted);
        let admin = cluster.get(1).admin();
        eventually_ok(|| admin.transfer_leader(Some(&wanted_id))).await;
        assert_eq!(cluster.leader().await, wanted);
        let outcome = propose(cluster.get(3), register(wanted as u32, "web")).await;
        assert!(matches!(outcome, CommandOutcome::Applied | CommandOutcome::Unchanged));
    }
    cluster.end().await;
}
