//! Tests of servers without data: new ones, and those that return under the same id with an empty disk.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::cluster::{Cluster, id, server, try_propose, until};
use crate::harness::{holds, propose, put_key, register};
use tokio::time::{Instant, sleep};
use tribune_core::{Index, ReadConsistency, State};
use tribune_raft::{ClusterAdmin, ClusterAdminError, Config, Error, LogRecoveryStage, RaftMethod, Replica};

/// Keys that are written while one server is down.
const WRITES: u32 = 100;

/// Long enough for many elections, if any were possible.
const MANY_ELECTIONS: Duration = Duration::from_secs(10);

/// Long enough for a simulated disk to sync its queued writes.
const DISK_FLUSH: Duration = Duration::from_millis(20);

async fn has_lost_log(admin: &ClusterAdmin, number: usize) -> bool {
    let progress = admin.replication_progress().await.unwrap();
    progress.iter().find(|one| one.server.id == id(number)).is_some_and(|one| one.lost_log)
}

fn stage(cluster: &Cluster, number: usize) -> LogRecoveryStage {
    *cluster.get(number).watch_log_recovery().borrow()
}

async fn wait_for_stage(cluster: &Cluster, number: usize, wanted: LogRecoveryStage) {
    until(&format!("{wanted:?} on server {number}"), || stage(cluster, number) == wanted).await;
}

/// Returns the leader and the two followers of three servers, once all have the first write.
async fn roles(cluster: &Cluster) -> [usize; 3] {
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    propose(cluster.get(leader), register(WRITES, "web")).await;
    until("the write on all servers", || (1..=3).all(|number| holds(&cluster.get(number).state(), WRITES))).await;
    [leader, follower, 6 - leader - follower]
}

async fn write_all(replica: &Replica) {
    for number in 0..WRITES {
        propose(replica, register(number, "web")).await;
    }
}

fn holds_all(state: &State) -> bool {
    (0..WRITES).all(|number| holds(state, number))
}

async fn assert_nothing_lost(cluster: Cluster) {
    let leader = cluster.leader().await;
    assert!(holds_all(&cluster.get(leader).read(ReadConsistency::Consistent).await.unwrap()));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_voter_is_refilled_and_votes_again() {
    for trailing_logs in [10_000, 2] {
        // With few trailing entries the log is purged, and the refill starts with a snapshot.
        let purging =
            move |config| Config { snapshot_threshold: 20, snapshot_interval: Duration::ZERO, trailing_logs, ..config };
        let mut cluster = Cluster::bootstrap_with(3, purging).await;
        let [leader, wiped, third] = roles(&cluster).await;
        write_all(cluster.get(leader)).await;
        until("a purge", || trailing_logs > 2 || cluster.get(leader).cluster().first_log > Index(20)).await;
        cluster.wipe(wiped).await;
        cluster.start(wiped).await;
        until("the log on the wiped server", || holds_all(&cluster.get(wiped).state())).await;
        wait_for_stage(&cluster, wiped, LogRecoveryStage::Complete).await;
        cluster.kill(third).await;
        propose(cluster.get(leader), register(WRITES + 1, "web")).await;
        cluster.start(third).await;
        cluster.kill(leader).await;
        assert_nothing_lost(cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refilled_voter_keeps_the_writes_when_the_leader_fails_and_a_stale_server_returns() {
    let mut cluster = Cluster::bootstrap(3).await;
    let [leader, wiped, stale] = roles(&cluster).await;
    cluster.kill(stale).await;
    write_all(cluster.get(leader)).await;
    cluster.wipe(wiped).await;
    cluster.start(wiped).await;
    wait_for_stage(&cluster, wiped, LogRecoveryStage::AwaitingVoters).await;
    until("stale reads", || cluster.get(wiped).stale_state().is_some_and(|state| holds_all(&state))).await;
    sleep(DISK_FLUSH).await;
    cluster.kill(leader).await;
    cluster.kill(wiped).await;
    cluster.start(wiped).await;
    cluster.start(stale).await;
    assert_nothing_lost(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_voter_that_heard_the_leader_but_lacks_the_log_does_not_vote_even_after_a_restart() {
    let mut cluster = Cluster::bootstrap(3).await;
    let [leader, wiped, stale] = roles(&cluster).await;
    cluster.kill(stale).await;
    write_all(cluster.get(leader)).await;
    cluster.wipe(wiped).await;

    // Requests arrive, but no response does, so the leader never sends the log.
    cluster.network.cut_one_way(&id(wiped), &id(leader));
    cluster.start(wiped).await;
    wait_for_stage(&cluster, wiped, LogRecoveryStage::AwaitingLog).await;
    cluster.kill(leader).await;
    cluster.kill(wiped).await;
    cluster.network.clear_faults();
    cluster.start(wiped).await;
    cluster.start(stale).await;
    sleep(MANY_ELECTIONS).await;
    assert_eq!((cluster.get(stale).cluster().leader, cluster.get(wiped).stale_state()), (None, None));
    cluster.start(leader).await;
    assert_nothing_lost(cluster).await;
}

/// The wiped server has forgotten that it elected a successor, whose writes are now only on a server that is down.
#[tokio::test(start_paused = true)]
async fn a_wiped_voter_gives_no_quorum_to_a_leader_that_was_replaced() {
    let mut cluster = Cluster::bootstrap(3).await;
    let [old, wiped, third] = roles(&cluster).await;
    cluster.network.partition_network(&[&id(old)], &[&id(wiped), &id(third)]);
    write_all(cluster.get(cluster.leader_among(&[wiped, third]).await)).await;
    cluster.kill(third).await;
    cluster.wipe(wiped).await;
    cluster.network.clear_faults();
    cluster.start(wiped).await;
    wait_for_stage(&cluster, wiped, LogRecoveryStage::AwaitingVoters).await;
    assert!(try_propose(cluster.get(old), register(WRITES + 1, "web")).await.is_err());

    for (server, consistency) in
        [(old, ReadConsistency::Default), (old, ReadConsistency::Consistent), (wiped, ReadConsistency::Default)]
    {
        assert!(cluster.get(server).read(consistency).await.is_err(), "{consistency:?} on server {server}");
    }

    cluster.start(third).await;
    wait_for_stage(&cluster, wiped, LogRecoveryStage::Complete).await;
    assert_nothing_lost(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_restored_from_an_old_copy_is_refilled() {
    let mut cluster = Cluster::bootstrap(3).await;
    let [leader, restored, stale] = roles(&cluster).await;
    cluster.kill(stale).await;
    let backup = cluster.disks[&id(restored)].copy();
    write_all(cluster.get(leader)).await;
    cluster.kill(restored).await;
    cluster.disks.insert(id(restored), backup);
    cluster.start(restored).await;
    wait_for_stage(&cluster, restored, LogRecoveryStage::AwaitingVoters).await;
    cluster.kill(leader).await;
    cluster.start(stale).await;
    assert_nothing_lost(cluster).await;
}

/// Returns a cluster that server 1 bootstrapped alone, and that two more servers joined after all writes.
async fn grown_from_one_server(bootstraps_again: bool) -> Cluster {
    let has_started = AtomicBool::new(false);
    let mut cluster = Cluster::new(move |config| {
        let is_first = config.server.id == id(1);
        Config { bootstrap: is_first && (!has_started.swap(true, Ordering::Relaxed) || bootstraps_again), ..config }
    });
    let admin = cluster.start(1).await.admin();
    write_all(cluster.get(1)).await;

    // Makes the log too long for one request.
    for number in 0..8 {
        propose(cluster.get(1), put_key("large", vec![number; 400 << 10])).await;
    }

    for number in 2..=3 {
        cluster.start(number).await;
        admin.add_learner(server(number)).await.unwrap();
        until("the log on the learner", || holds_all(&cluster.get(number).state())).await;
        wait_for_stage(&cluster, number, LogRecoveryStage::Complete).await;
        admin.promote_learner(&id(number)).await.unwrap();
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn wiped_voter_does_not_lead_from_old_single_voter_membership() {
    let mut cluster = grown_from_one_server(false).await;
    cluster.wipe(1).await;
    cluster.leader().await;
    cluster.network.limit_bandwidth(4 << 20);
    // Longer than the polling below, so that the partition starts before the leader sends the rest of the log.
    cluster.network.set_round_trip(Duration::from_millis(20));
    cluster.start(1).await;
    until("the start of the log", || cluster.get(1).cluster().servers.len() == 1).await;
    cluster.network.partition_network(&[&id(1)], &[&id(2), &id(3)]);
    sleep(DISK_FLUSH).await;
    cluster.kill(1).await;
    cluster.start(1).await;
    sleep(MANY_ELECTIONS).await;
    assert_eq!(cluster.get(1).cluster().servers.len(), 1);
    assert!(!cluster.get(1).cluster().is_leader);

    cluster.network.clear_faults();
    wait_for_stage(&cluster, 1, LogRecoveryStage::Complete).await;
    assert_nothing_lost(cluster).await;
}

/// Both logs have entries with the same term and index, so Raft would take them for the same entries.
#[tokio::test(start_paused = true)]
async fn a_wiped_server_that_bootstraps_again_is_a_separate_cluster() {
    let mut cluster = grown_from_one_server(true).await;
    cluster.wipe(1).await;
    cluster.start(1).await;
    assert_ne!(cluster.get(1).cluster_id(), cluster.get(2).cluster_id());
    cluster.kill(1).await;
    assert_nothing_lost(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_lost_its_log_is_reported_and_added_again() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let admin = cluster.get(leader).admin();
    cluster.start(4).await;
    admin.add_learner(server(4)).await.unwrap();
    write_all(cluster.get(leader)).await;
    until("the log on the learner", || holds_all(&cluster.get(4).state())).await;
    cluster.wipe(4).await;
    cluster.start(4).await;

    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    while !has_lost_log(&admin, 4).await {
        assert!(Instant::now() < deadline, "the leader does not notice");
        sleep(Duration::from_millis(5)).await;
    }

    admin.remove_server(&id(4)).await.unwrap();
    admin.add_learner(server(4)).await.unwrap();
    wait_for_stage(&cluster, 4, LogRecoveryStage::Complete).await;
    assert!(holds_all(&cluster.get(4).state()) && !has_lost_log(&admin, 4).await);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn wiped_voter_does_not_elect_lagging_candidate() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let [lagging, wiped] = *cluster.numbers().into_iter().filter(|it| *it != leader).collect::<Vec<_>>() else {
        panic!("three servers")
    };
    propose(cluster.get(leader), register(1, "web")).await;
    until("the write is replicated", || holds(&cluster.get(lagging).state(), 1)).await;
    cluster.stop(lagging).await;
    propose(cluster.get(leader), register(2, "web")).await;
    cluster.wipe(wiped).await;
    cluster.stop(leader).await;

    cluster.start(lagging).await;
    cluster.start(wiped).await;
    let calls = cluster.network.call_count(RaftMethod::PreVote);
    until("the lagging server starts an election", || cluster.network.call_count(RaftMethod::PreVote) > calls + 10)
        .await;
    assert_eq!(cluster.get(lagging).cluster().leader, None);
    assert_eq!(stage(&cluster, wiped), LogRecoveryStage::AwaitingLog);
    cluster.start(leader).await;
    let state = cluster.get(leader).read(ReadConsistency::Consistent).await.unwrap();
    assert!(holds(&state, 1) && holds(&state, 2));
    cluster.end().await;
}

/// Otherwise clients would mistake missing data for nonexistent data.
#[tokio::test(start_paused = true)]
async fn empty_server_serves_no_reads_until_caught_up() {
    let mut cluster =
        Cluster::bootstrap_with(3, |config| Config { rpc_hold_timeout: Duration::from_millis(500), ..config }).await;
    let leader = cluster.get(cluster.leader().await).clone();
    // More entries than fit in one append.
    let count = 2000;
    let writes = (0..count).map(|number| {
        let leader = &leader;
        async move { propose(leader, register(number, "web")).await }
    });
    futures::future::join_all(writes).await;

    let new = cluster.start(4).await;
    assert!(new.stale_state().is_none());
    for consistency in [ReadConsistency::Stale, ReadConsistency::Default] {
        assert!(matches!(new.read(consistency).await, Err(Error::NoLeader(_))));
    }

    let admin = leader.admin();
    let taking_in = tokio::spawn(async move { admin.add_learner(server(4)).await });
    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    let first = loop {
        match new.stale_state() {
            Some(state) => break state,
            None => assert!(Instant::now() < deadline, "the server never served a stale read"),
        }
        tokio::time::sleep(Duration::from_micros(100)).await;
    };

    let missing = (0..count).filter(|number| !holds(&first, *number)).count();
    assert_eq!(missing, 0, "the server served an incomplete state");
    taking_in.await.unwrap().unwrap();
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn restarted_server_serves_stale_reads_without_quorum() {
    let mut cluster = Cluster::bootstrap(3).await;
    for number in 0..10 {
        propose(cluster.get(1), register(number, "web")).await;
    }

    for number in 1..=3 {
        cluster.kill(number).await;
    }
    let alone = cluster.start(2).await;
    let state = alone.stale_state().unwrap();
    assert!((0..5).all(|number| holds(&state, number)));
    assert_eq!(alone.read(ReadConsistency::Stale).await, Ok(state));

    // How old that is cannot be known.
    let contact = alone.leader_status();
    assert!(!contact.known_leader && contact.staleness() > Duration::from_secs(1 << 32));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn restarted_learner_serves_no_reads_before_leader_contact() {
    let mut cluster = Cluster::bootstrap(3).await;
    propose(cluster.get(1), register(1, "web")).await;
    let leader = cluster.leader().await;
    cluster.start(4).await;
    cluster.get(leader).admin().add_learner(server(4)).await.unwrap();
    for number in 1..=4 {
        cluster.kill(number).await;
    }

    let new = cluster.start(4).await;
    assert!(new.stale_state().is_none(), "it may have been stopped while it was sent the log");
    for number in 1..=3 {
        cluster.start(number).await;
    }
    until("contact with a leader", || new.stale_state().is_some_and(|state| holds(&state, 1))).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_not_promoted_before_its_log_is_complete() {
    let mut cluster = Cluster::bootstrap(1).await;
    let admin = cluster.get(1).admin();
    cluster.start(2).await.delay_applying(MANY_ELECTIONS);
    admin.add_learner(server(2)).await.unwrap();
    assert!(matches!(admin.promote_learner(&id(2)).await, Err(ClusterAdminError::Lags { .. })));
    cluster.get(2).delay_applying(Duration::ZERO);
    wait_for_stage(&cluster, 2, LogRecoveryStage::Complete).await;
    admin.promote_learner(&id(2)).await.unwrap();
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn wiped_voter_waits_until_dead_voter_is_removed() {
    let mut cluster = Cluster::bootstrap(5).await;
    let leader = cluster.leader().await;
    let dead = leader % 5 + 1;
    let wiped = (leader + 1) % 5 + 1;
    cluster.kill(dead).await;
    cluster.wipe(wiped).await;
    cluster.start(wiped).await;
    write_all(cluster.get(leader)).await;
    sleep(MANY_ELECTIONS).await;
    assert_eq!(stage(&cluster, wiped), LogRecoveryStage::AwaitingVoters);
    cluster.get(leader).admin().remove_server(&id(dead)).await.unwrap();
    wait_for_stage(&cluster, wiped, LogRecoveryStage::Complete).await;
    cluster.kill(leader).await;
    assert_nothing_lost(cluster).await;
}
