//! Tests of the replica API: acknowledged writes survive a restart, no-op writes change nothing, and waiters are woken
//! exactly when they should be.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::harness;
use crate::harness::{config, deregister, eventually, propose, register, start};
use tokio::time::Instant;
use tribune_core::{CommandOutcome, CommandRefusal, FoldedName, Index, NodeName, ReadConsistency, Topic};
use tribune_raft::{RaftRole, Replica, ReplicaStorage};

fn service(name: &str) -> Topic {
    Topic::Service(FoldedName::new(name))
}

#[tokio::test]
async fn acknowledged_proposals_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let storage = ReplicaStorage::Directory(directory.path().join("raft"));
    let replica = start(&storage).await;
    for number in 0..100 {
        assert_eq!(propose(&replica, register(number, "web")).await, CommandOutcome::Applied);
    }
    let before = replica.state();
    replica.shutdown().await;

    let again = start(&storage).await;
    let after = again.state();
    assert_eq!(after.index_of(&service("web")), before.index_of(&service("web")));
    let mut records: Vec<_> = before.records().collect();
    let mut restored: Vec<_> = after.records().collect();
    // Only the header differs: the new leader's first entry moved the state on.
    records.remove(0);
    restored.remove(0);
    assert_eq!(records, restored);
    assert!(again.cluster().is_leader);
    again.shutdown().await;
}

/// A client that comes from another datacenter of this name would otherwise wait its whole time.
#[tokio::test]
async fn wait_on_future_index_returns_immediately() {
    let replica = start(&ReplicaStorage::Memory).await;
    propose(&replica, register(1, "web")).await;
    let requested_at = Instant::now();
    let far = Instant::now() + Duration::from_secs(600);
    let state = replica.changed(&service("web"), Index(1_000_000), far).await;
    assert!(requested_at.elapsed() < Duration::from_secs(1));
    // A wait on the returned index blocks as usual.
    let known = state.index_of(&service("web"));
    let waits = tokio::time::timeout(Duration::from_secs(2), replica.changed(&service("web"), known, far)).await;
    assert!(waits.is_err());
    replica.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_and_the_rest_of_the_log_give_the_same_state() {
    let directory = tempfile::tempdir().unwrap();
    let storage = ReplicaStorage::Directory(directory.path().join("raft"));
    let mut config = config(&storage);
    config.snapshot_threshold = 50;
    config.trailing_logs = 10;
    config.snapshot_interval = Duration::ZERO;

    let replica = Replica::start(config.clone()).await.unwrap();
    for number in 0..300 {
        propose(&replica, register(number, "web")).await;
    }

    eventually("a snapshot", || replica.cluster().snapshot > Index(200)).await;
    for number in 300..340 {
        propose(&replica, register(number, "web")).await;
    }

    propose(&replica, deregister(7)).await;
    let before: Vec<_> = replica.state().records().skip(1).collect();
    replica.shutdown().await;

    let again = Replica::start(config).await.unwrap();
    assert_eq!(again.state().records().skip(1).collect::<Vec<_>>(), before);
    assert_eq!(propose(&again, register(341, "web")).await, CommandOutcome::Applied);
    again.shutdown().await;
}

/// Returns the end of the log once Raft's metrics, which lag behind acknowledgements, show every applied entry.
async fn last_log(replica: &Replica) -> Index {
    eventually("the metrics catch up", || replica.cluster().last_log >= replica.state().index()).await;
    replica.cluster().last_log
}

#[tokio::test]
async fn repeated_proposal_appends_no_entry() {
    let replica = start(&ReplicaStorage::Memory).await;
    propose(&replica, register(1, "web")).await;
    let state = replica.state();
    let before = last_log(&replica).await;
    for _ in 0..10 {
        assert_eq!(propose(&replica, register(1, "web")).await, CommandOutcome::Unchanged);
    }
    assert_eq!(replica.state().index(), state.index());
    assert_eq!(last_log(&replica).await, before);
    replica.shutdown().await;
}

#[tokio::test]
async fn rejected_proposal_returns_reason_and_appends_no_entry() {
    let replica = start(&ReplicaStorage::Memory).await;
    let before = last_log(&replica).await;
    let outcome = propose(&replica, harness::orphan_check()).await;
    assert!(matches!(outcome, CommandOutcome::Refused(CommandRefusal::MissingInstance { .. })), "{outcome:?}");
    assert_eq!(last_log(&replica).await, before);
    replica.shutdown().await;
}

#[tokio::test]
async fn every_consistency_sees_an_acknowledged_write() {
    let replica = start(&ReplicaStorage::Memory).await;
    propose(&replica, register(1, "web")).await;
    for consistency in [ReadConsistency::Default, ReadConsistency::Consistent, ReadConsistency::Stale] {
        let state = replica.read(consistency).await.unwrap();
        assert!(state.has_instance(&NodeName::new("node-1").unwrap(), &harness::instance_id("web")));
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_wake_only_for_their_topic() {
    const WAITERS: usize = 5000;
    let replica = start(&ReplicaStorage::Memory).await;
    propose(&replica, register(1, "web")).await;
    propose(&replica, register(1, "db")).await;

    let after = replica.state().index_of(&service("web"));
    let woken = Arc::new(AtomicUsize::new(0));
    let far = Instant::now() + Duration::from_secs(60);
    let waiters: Vec<_> = (0..WAITERS)
        .map(|_| {
            let replica = replica.clone();
            let woken = woken.clone();
            tokio::spawn(async move {
                let state = replica.changed(&service("web"), after, far).await;
                woken.fetch_add(1, Ordering::Relaxed);
                state.index_of(&service("web"))
            })
        })
        .collect();

    propose(&replica, register(2, "db")).await;
    assert_eq!(woken.load(Ordering::Relaxed), 0, "another topic woke them");
    propose(&replica, register(2, "web")).await;
    let now = replica.state().index_of(&service("web"));
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap(), now);
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_has_no_missed_or_spurious_wakeups() {
    const WRITES: u32 = 500;
    let replica = start(&ReplicaStorage::Memory).await;
    let far = Instant::now() + Duration::from_secs(60);
    let last = service("last");
    let watchers: Vec<_> = (0..50)
        .map(|_| {
            let replica = replica.clone();
            let last = last.clone();
            tokio::spawn(async move {
                let mut seen = Index(0);
                while replica.state().index_of(&last) == Index(0) {
                    let state = replica.changed(&service("web"), seen, far).await;
                    let now = state.index_of(&service("web"));
                    assert!(now > seen, "woken without a change");
                    seen = now;
                }
            })
        })
        .collect();

    for number in 0..WRITES {
        propose(&replica, register(number, "web")).await;
    }
    propose(&replica, register(0, "last")).await;
    propose(&replica, register(WRITES, "web")).await;
    for watcher in watchers {
        watcher.await.unwrap();
    }
    replica.shutdown().await;
}

#[tokio::test]
async fn wait_returns_at_deadline() {
    let replica = start(&ReplicaStorage::Memory).await;
    let state = replica.changed(&service("web"), Index(0), Instant::now() + Duration::from_millis(20)).await;
    assert_eq!(state.index_of(&service("web")), Index(0));
    replica.shutdown().await;
}

#[tokio::test]
async fn single_server_reports_itself_as_leader() {
    let replica = start(&ReplicaStorage::Memory).await;
    let mut leadership = replica.watch_leadership();
    assert!(matches!(leadership.next_role().await, Some(RaftRole::Leader { .. })));
    let cluster = replica.cluster();
    assert_eq!(cluster.leader.as_ref().map(|leader| leader.id.as_str()), Some(harness::SERVER));
    assert_eq!(cluster.servers.len(), 1);
    assert!(cluster.servers[0].voter && cluster.is_leader && cluster.stopped.is_none());
    replica.shutdown().await;
    assert!(replica.cluster().stopped.is_some());
}
