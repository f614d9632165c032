//! Blocking queries at servers that lose their leader or their quorum.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tribune_core::ReadConsistency::{self, Consistent, Default, Stale};
use tribune_core::Topic;
use tribune_raft::{Error, Replica};

use crate::harness::cluster::{Cluster, id, try_propose};
use crate::harness::{holds, register};

const HOLD: Duration = Duration::from_secs(7);
const LONG: Duration = Duration::from_secs(20);

/// Waits for a new node. Returns whether node 1 exists afterwards, and how long the wait took.
async fn wait(replica: Replica, consistency: ReadConsistency, time: Duration) -> (Result<bool, Error>, Duration) {
    let started = Instant::now();
    let seen = replica.state().index();
    let changed = replica.changed(&Topic::Nodes, seen, started + time);
    let state = replica.read_after_wait(consistency, started + time, changed).await;
    (state.map(|state| holds(&state, 1)), started.elapsed())
}

fn isolate(cluster: &Cluster, server: usize) {
    let others = cluster.numbers().into_iter().filter(|other| *other != server);
    others.for_each(|other| cluster.network.cut_link(&id(server), &id(other)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn an_isolated_server_fails_all_waits_but_stale_ones() {
    for is_leader in [false, true] {
        let cluster = Cluster::bootstrap(3).await;
        let server = if is_leader { cluster.leader().await } else { cluster.follower().await };
        isolate(&cluster, server);
        let replica = cluster.get(server);

        // The short waits time out before the server has noticed anything.
        let short = Duration::from_millis(500);
        let waits = [(Default, LONG), (Consistent, LONG), (Default, short), (Consistent, short)];
        for (result, elapsed) in
            join_all(waits.map(|(consistency, time)| wait(replica.clone(), consistency, time))).await
        {
            assert_eq!(result, Err(Error::NoLeader(HOLD)));
            assert!((HOLD..HOLD + Duration::from_secs(2)).contains(&elapsed), "{elapsed:?}");
        }
        assert_eq!(wait(replica.clone(), Stale, LONG).await, (Ok(false), LONG));
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_fails_no_wait() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let replica = cluster.get(follower).clone();
    let waits = [Default, Consistent].map(|consistency| tokio::spawn(wait(replica.clone(), consistency, LONG)));
    cluster.kill(leader).await;
    sleep(HOLD * 2).await;
    try_propose(&replica, register(1, "web")).await.unwrap();
    for wait in waits {
        assert_eq!(wait.await.unwrap().0, Ok(true));
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn stopping_a_server_without_a_leader_fails_its_waits() {
    let mut cluster = Cluster::bootstrap(3).await;
    let follower = cluster.follower().await;
    let waiting = tokio::spawn(wait(cluster.get(follower).clone(), Default, LONG));
    isolate(&cluster, follower);
    sleep(HOLD / 2).await;
    cluster.stop(follower).await;
    assert_eq!(waiting.await.unwrap().0, Err(Error::NoLeader(HOLD)));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_server_confirms_a_committed_write_once_it_is_dismissed() {
    for is_dismissed in [false, true] {
        let cluster = Cluster::bootstrap(3).await;
        let leader = cluster.get(cluster.leader().await);
        let number = cluster.follower().await;
        let removed = cluster.get(number);
        leader.admin().remove_server(&id(number)).await.unwrap();
        removed.set_dismissed(is_dismissed);

        // It still knows the leader, but will never get the entry.
        let started = Instant::now();
        try_propose(removed, register(1, "web")).await.unwrap();
        assert!(holds(&leader.state(), 1));
        assert_eq!(started.elapsed() < HOLD, is_dismissed);
        cluster.end().await;
    }
}
