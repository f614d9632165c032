//! Staleness by applied data, and what a server serves when it has just started.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tribune_core::{Authority, Catalog, ReadConsistency, Topic};
use tribune_raft::{Config, Replica};

use crate::harness::cluster::{Cluster, TIMEOUT, id, try_propose, until};
use crate::harness::{holds, propose, register};
use crate::provisional::cut_off;

const SECOND: Duration = Duration::from_secs(1);

fn is_current(replica: &Replica) -> bool {
    replica.discovery().is_current(&Topic::Catalog, &Authority::Unrestricted)
}

/// Returns whether discovery has the node, or `None` if the server serves no discovery.
fn discovers(replica: &Replica, number: u32) -> Option<bool> {
    replica.discovery().cached(&Topic::Catalog, &Authority::Unrestricted).map(|state| holds(&state, number))
}

async fn stale_servers(leader: &Replica) -> Vec<String> {
    let progress = leader.admin().replication_progress().await.unwrap();
    progress.into_iter().filter(|it| it.is_stale).map(|it| it.server.id).collect()
}

async fn restart_alone(cluster: &mut Cluster, number: usize) -> (Replica, JoinSet<()>) {
    cluster.kill(number).await;
    for other in cluster.numbers() {
        cluster.kill(other).await;
    }
    let replica = cluster.start(number).await;
    let maintained = replica.clone();
    (replica, JoinSet::from_iter([async move { maintained.maintain_provisional(Vec::new).await }]))
}

#[tokio::test(start_paused = true)]
async fn follower_that_gets_heartbeats_but_applies_nothing_is_stale() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.get(cluster.leader().await);
    let number = cluster.follower().await;
    let follower = cluster.get(number);
    sleep(10 * SECOND).await;
    assert!(is_current(follower) && follower.leader_status().staleness() < SECOND, "an idle server is not stale");

    follower.delay_applying(20 * SECOND);
    propose(leader, register(1, "web")).await;
    sleep(10 * SECOND).await;
    let status = follower.leader_status();
    assert!(status.known_leader && (9..=11).contains(&status.staleness().as_secs()), "{status:?}");
    assert!(!is_current(follower));
    assert_eq!(stale_servers(leader).await, [id(number)]);

    until("the follower is current", || is_current(follower)).await;
    assert_eq!(discovers(follower, 1), Some(true));
    sleep(SECOND).await;
    assert!(stale_servers(leader).await.is_empty());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn restarted_server_serves_nothing_from_before_its_downtime() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let number = cluster.follower().await;
    sleep(3 * SECOND).await;
    cluster.kill(number).await;
    propose(cluster.get(leader), register(1, "web")).await;

    let restarted = cluster.start(number).await;
    assert_eq!(discovers(&restarted, 1), None);
    assert!(holds(&restarted.read(ReadConsistency::Stale).await.unwrap(), 1));
    assert_eq!(discovers(&restarted, 1), Some(true));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn last_registration_before_a_crash_is_served_or_unknown() {
    for (provisional_catalog, idle_secs, expected) in [(true, 0, Some(true)), (false, 0, None), (false, 3, Some(true))]
    {
        let mut cluster = Cluster::bootstrap_with(3, move |config| Config { provisional_catalog, ..config }).await;
        let leader = cluster.leader().await;
        // The leader is then part of every quorum.
        cluster.kill(cluster.follower().await).await;
        propose(cluster.get(leader), register(1, "web")).await;
        propose(cluster.get(leader), register(2, "web")).await;
        sleep(idle_secs * SECOND).await;

        let (alone, _task) = restart_alone(&mut cluster, leader).await;
        for _ in 0..300 {
            assert_ne!(discovers(&alone, 2), Some(false));
            sleep(TIMEOUT / 300).await;
        }
        assert_eq!(discovers(&alone, 2), expected, "{provisional_catalog} {idle_secs}");
        assert_eq!(holds(&alone.read(ReadConsistency::Stale).await.unwrap(), 2), idle_secs > 0);
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn uncommitted_registration_is_only_provisional() {
    let mut cluster = Cluster::bootstrap_with(3, |config| Config { provisional_catalog: true, ..config }).await;
    let leader = cluster.leader().await;
    propose(cluster.get(leader), register(1, "web")).await;
    cut_off(&cluster, &[leader]);
    assert!(!matches!(timeout(SECOND, try_propose(cluster.get(leader), register(2, "web"))).await, Ok(Ok(_))));

    let (alone, _task) = restart_alone(&mut cluster, leader).await;
    until("discovery", || discovers(&alone, 2) == Some(true)).await;
    assert!(alone.discovery().state().is_provisional() && !holds(&alone.state(), 2));

    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();
    for other in &others {
        cluster.start(*other).await;
    }
    propose(cluster.get(cluster.leader_among(&others).await), register(3, "web")).await;
    cluster.network.clear_faults();
    until("the end of the provisional catalog", || alone.provisional_status().is_none()).await;
    assert_eq!([1, 2, 3].map(|number| discovers(&alone, number)), [true, false, true].map(Some));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn sole_server_starts_although_its_disk_is_slower_than_the_hold_timeout() {
    let mut cluster = Cluster::new(|config| Config { bootstrap: true, rpc_hold_timeout: Duration::ZERO, ..config });
    for _ in 0..2 {
        assert_eq!(discovers(&cluster.start(1).await, 1), Some(false));
        cluster.kill(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_finds_its_leader_late_serves_nothing_from_before_its_downtime() {
    let mut cluster = Cluster::bootstrap_with(3, |config| Config { provisional_catalog: true, ..config }).await;
    let leader = cluster.leader().await;
    let number = cluster.follower().await;
    for round in 1..=8 {
        sleep(3 * SECOND).await;
        cut_off(&cluster, &[number]);
        cluster.kill(number).await;
        propose(cluster.get(leader), register(round, "web")).await;
        let restarted = cluster.start(number).await;
        let first_read = async {
            until("the provisional catalog", || restarted.provisional_status().is_some()).await;
            sleep(round * SECOND / 30).await;
            cluster.network.clear_faults();
            restarted.discovery().read_state(ReadConsistency::Stale).await.unwrap()
        };
        tokio::select! {
            state = first_read => assert!(holds(&state, round), "round {round}"),
            () = restarted.maintain_provisional(Vec::new) => unreachable!(),
        }
    }
    cluster.end().await;
}
