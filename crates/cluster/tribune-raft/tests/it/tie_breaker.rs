//! A tie-breaker votes and keeps the log, but leads only while no other voter can. In simulated time.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_raft::{ClusterAdminError, Config};

use crate::harness::cluster::{Cluster, id, number, until};
use crate::harness::{holds, propose, put_key, register};

async fn bootstrap(count: usize, tie_breakers: Vec<usize>) -> Cluster {
    let adjust = move |config: Config| {
        let is_tie_breaker = tie_breakers.contains(&number(&config.server.id));
        Config { is_tie_breaker, ..config }
    };
    let cluster = Cluster::bootstrap_with(count, adjust).await;
    // A tie-breaker may have won the first election.
    sleep(Duration::from_secs(5)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn it_wins_with_the_only_copy_of_a_write_and_hands_leadership_on() {
    let mut cluster = bootstrap(3, vec![3]).await;
    let leader = cluster.leader().await;
    let behind = 3 - leader;
    cluster.kill(behind).await;
    propose(cluster.get(leader), register(1, "web")).await;
    cluster.kill(leader).await;
    cluster.start(behind).await;

    until("the tie-breaker leads", || cluster.get(3).cluster().is_leader).await;
    until("the other server leads", || cluster.get(behind).cluster().is_leader).await;
    propose(cluster.get(behind), register(2, "web")).await;
    assert!(holds(&cluster.get(behind).state(), 1));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn no_transfer_picks_it_while_another_voter_is_reachable() {
    for tie_breaker in 1..=3 {
        let mut cluster = bootstrap(3, vec![tie_breaker]).await;
        let first = cluster.leader().await;
        let second = 6 - tie_breaker - first;
        let admin = cluster.get(tie_breaker).admin();
        let refused = admin.transfer_leader(Some(&id(tie_breaker))).await;
        assert!(matches!(refused, Err(ClusterAdminError::Invalid(_))), "{refused:?}");

        let term = cluster.get(first).cluster().term;
        admin.transfer_leader(None).await.unwrap();
        assert_eq!(cluster.leader().await, second);
        admin.prepare_removal(&id(second)).await.unwrap();
        assert_eq!(cluster.leader().await, first);
        cluster.stop(first).await;
        assert_eq!(cluster.leader().await, second);
        assert_eq!(cluster.get(second).cluster().term, term + 3);
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_voter_does_not_hold_up_a_transfer() {
    let cluster = bootstrap(3, vec![3]).await;
    let leader = cluster.leader().await;
    cluster.network.cut_one_way(&id(3), &id(leader));
    let started = Instant::now();
    cluster.get(leader).transfer_before_shutdown().await;
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(cluster.leader_among(&[1, 2]).await, 3 - leader);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_leader_picks_it_over_a_voter_that_is_catching_up() {
    let mut cluster = bootstrap(3, vec![3]).await;
    let leader = cluster.leader().await;
    let behind = 3 - leader;
    cluster.kill(behind).await;
    for key in 0..20 {
        propose(cluster.get(leader), put_key(&key.to_string(), vec![0; 10_000])).await;
    }
    cluster.network.limit_bandwidth(20_000);
    cluster.start(behind).await;
    sleep(Duration::from_secs(1)).await;

    cluster.get(leader).transfer_before_shutdown().await;
    assert_eq!(cluster.get(leader).cluster().leader.map(|server| server.id), Some(id(3)));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn among_tie_breakers_the_leader_stays() {
    let cluster = bootstrap(3, vec![1, 2, 3]).await;
    let term = cluster.get(1).cluster().term;
    sleep(Duration::from_secs(20)).await;
    propose(cluster.get(1), register(1, "web")).await;
    assert_eq!(cluster.get(1).cluster().term, term);
    cluster.end().await;
}

/// Returns five servers that reach only the fifth, a tie-breaker. It has been elected, has tried one transfer, and has
/// been elected again.
async fn star_around_a_tie_breaker() -> Cluster {
    let cluster = bootstrap(5, vec![5]).await;
    for one in 1..=4 {
        for other in 1..one {
            cluster.network.cut_link(&id(one), &id(other));
        }
    }
    sleep(Duration::from_secs(20)).await;
    assert!(cluster.get(5).cluster().is_leader);
    cluster
}

#[tokio::test(start_paused = true)]
async fn it_keeps_leading_while_no_other_voter_can_win() {
    let cluster = star_around_a_tie_breaker().await;
    let term = cluster.get(5).cluster().term;
    sleep(Duration::from_secs(30)).await;
    propose(cluster.get(5), register(1, "web")).await;
    assert_eq!(cluster.get(5).cluster().term, term);

    cluster.network.clear_faults();
    until("another server leads", || (1..=4).any(|it| cluster.get(it).cluster().is_leader)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn it_finds_the_voters_that_can_win() {
    for room in [[1, 2], [3, 4]] {
        let cluster = star_around_a_tie_breaker().await;
        cluster.network.restore_link(&id(room[0]), &id(room[1]));
        // Enough for an attempt with each voter.
        let deadline = Instant::now() + Duration::from_secs(4 * 70);
        while !room.iter().any(|it| cluster.get(*it).cluster().is_leader) {
            assert!(Instant::now() < deadline, "none of {room:?} leads");
            sleep(Duration::from_secs(1)).await;
        }
        cluster.end().await;
    }
}
