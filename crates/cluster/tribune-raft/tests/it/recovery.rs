//! Tests of recovering a datacenter that has lost its quorum, and of the state reloaded from disk afterward. Data
//! directories are written by a dedicated thread, so these tests run in real time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::harness;
use crate::harness::cluster::{Cluster, id, server, until};
use crate::harness::{holds, propose, register};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Command, CommandOutcome, FoldedName, Index, KvKey, ReadConsistency, SessionChange, State, Topic};
use tribune_raft::{Config, ReplicaStartError, ReplicaStorage, recover_membership};

fn directory(directory: &Path, number: usize) -> PathBuf {
    directory.join(id(number))
}

/// Bootstraps servers with data directories under `directory`, configured to avoid spurious elections on a busy
/// machine.
async fn bootstrap(directory: &Path, count: usize) -> Cluster {
    let directory = directory.to_owned();
    let adjust = move |config: Config| Config {
        storage: ReplicaStorage::Directory(directory.join(&config.server.id)),
        election_timeout_min: Duration::from_secs(2),
        election_timeout_max: Duration::from_secs(3),
        ..config
    };
    Cluster::bootstrap_with(count, adjust).await
}

/// Regardless of the restored lease records, the current leader keeps tracking session TTLs, even after the log with
/// the restore is replayed, and watchers of keys and sessions are notified.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_expire_after_restore() {
    let from = |commands: &[Command]| {
        let mut state = State::default();
        commands.iter().zip(1..).for_each(|(command, at)| drop(state.apply(Index(at), command)));
        state.records().collect::<Vec<SnapshotRecord>>()
    };
    let keep = |term| harness::change_sessions(SessionChange::KeepLeases { term });
    let without = from(&[register(1, "web")]);
    let ahead = from(&[register(1, "web"), keep(u64::MAX), harness::create_session(1, 1)]);
    for records in [without, ahead] {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = bootstrap(root.path(), 1).await;
        let term = cluster.get(1).cluster().term;
        for command in [register(1, "web"), keep(term), harness::create_session(1, 1), harness::put_key("k", *b"")] {
            assert_eq!(propose(cluster.get(1), command).await, CommandOutcome::Applied);
        }

        let before = cluster.get(1).state();
        cluster.get(1).admin().restore_state(records).await.unwrap();
        let after = cluster.get(1).state();
        assert_eq!(after.lease_term(), term);

        let key = Topic::Key(KvKey::new("k").unwrap());
        let absent = Topic::Key(KvKey::new("absent").unwrap());
        let session = Topic::Session(harness::session_id(1));
        let node = Topic::NodeSessions(FoldedName::new("node-1"));
        for topic in [key, absent, Topic::Prefix("".into()), session, node, Topic::Sessions, Topic::Leases] {
            assert!(after.index_of(&topic) > before.index_of(&topic), "{topic:?}");
        }

        cluster.kill(1).await;
        recover_membership(&directory(root.path(), 1), "dc1", &id(1), &[server(1)], false).unwrap();
        let replica = cluster.start(1).await;
        for topic in [Topic::Sessions, Topic::Leases] {
            assert_eq!(replica.state().index_of(&topic), after.index_of(&topic));
        }
        assert_eq!(replica.state().lease_term(), term);

        propose(&replica, harness::create_session(1, 1)).await;
        let term = replica.cluster().term;
        assert_eq!(propose(&replica, keep(term)).await, CommandOutcome::Applied);
        let sessions = vec![harness::session_id(1)];
        let ended = harness::change_sessions(SessionChange::Expire { term, sessions });
        assert_eq!(propose(&replica, ended).await, CommandOutcome::Applied);
        assert_eq!(replica.state().leases().count(), 0);
        cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivors_recover_from_quorum_loss() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = bootstrap(root.path(), 5).await;
    for number in 0..20 {
        propose(cluster.get(1), register(number, "web")).await;
    }

    until("all servers apply the writes", || (1..=5).all(|number| holds(&cluster.get(number).state(), 19))).await;
    for number in 1..=5 {
        cluster.kill(number).await;
    }

    let left = [server(1), server(2)];
    let outside = recover_membership(&directory(root.path(), 3), "dc1", &id(3), &left, false);
    assert!(matches!(outside, Err(ReplicaStartError::Config(_))), "{outside:?}");
    for number in 1..=2 {
        let recovery = recover_membership(&directory(root.path(), number), "dc1", &id(number), &left, false).unwrap();
        let again = recover_membership(&directory(root.path(), number), "dc1", &id(number), &left, false).unwrap();
        assert_eq!(recovery, again);
        let note = std::fs::read_to_string(recovery.note).unwrap();
        assert!(note.contains(&id(2)) && note.contains("from_cluster="), "{note}");
    }

    for number in 1..=2 {
        cluster.start(number).await;
    }
    let leader = cluster.leader().await;
    assert_eq!(propose(cluster.get(leader), register(100, "web")).await, CommandOutcome::Applied);

    let state = cluster.get(2).read(ReadConsistency::Default).await.unwrap();
    assert!((0..20).chain([100]).all(|number| holds(&state, number)));
    assert_eq!(cluster.get(1).cluster().servers.len(), 2);

    // The removed servers restart. They are a majority of the old membership and must not disturb the new one.
    for number in 3..=5 {
        cluster.start(number).await;
    }
    assert_eq!(propose(cluster.get(1), register(101, "web")).await, CommandOutcome::Applied);
    assert_eq!(cluster.get(1).cluster().servers.len(), 2);
    cluster.end().await;
}
