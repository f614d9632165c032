//! Availability on slow disks and links with default settings, in simulated time.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::ReadConsistency;
use tribune_raft::simulation::seed_randomness;
use tribune_raft::{Config, RaftMethod};

use crate::harness::cluster::{Cluster, id, server, try_propose, until};
use crate::harness::{holds, propose, put_key, register, with_multiplier};

const FSYNC: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(400);
/// 1 Mbit/s.
const THIN_LINK: u32 = 125_000;

fn with_defaults(config: Config) -> Config {
    with_multiplier(config, tribune_raft::RaftSettings::default().multiplier)
}

fn with_frequent_snapshots(config: Config) -> Config {
    Config { snapshot_threshold: 5, snapshot_interval: Duration::ZERO, trailing_logs: 1, ..with_defaults(config) }
}

fn slow_down(cluster: &Cluster, fsync: Duration, round_trip: Duration) {
    cluster.disks.values().for_each(|disk| disk.set_fsync_latency(fsync));
    cluster.network.set_round_trip(round_trip);
}

/// Writes and reads at every server at once. No request may fail, and no election may start.
async fn assert_stable(cluster: &Cluster) {
    let leader = cluster.get(cluster.leader().await);
    let term = leader.cluster().term;
    let first = leader.state().index().0 as u32 * 100;
    let clients = cluster.numbers().into_iter().map(|server| async move {
        for number in (0..4).map(|round| first + round * 10 + server as u32) {
            propose(cluster.get(server), register(number, "web")).await;
            for consistency in [ReadConsistency::Default, ReadConsistency::Consistent] {
                assert!(holds(&cluster.get(server).read(consistency).await.unwrap(), number));
            }
        }
    });
    join_all(clients).await;
    assert_eq!(leader.cluster().term, term, "an unnecessary election took place");
}

/// Kills the leader and asserts that a write succeeds within `limit`.
async fn assert_fails_over(cluster: &mut Cluster, limit: Duration) {
    let leader = cluster.leader().await;
    let killed = Instant::now();
    cluster.kill(leader).await;
    let survivor = cluster.get(cluster.numbers()[0]);
    while try_propose(survivor, put_key("failover", "")).await.is_err() && killed.elapsed() <= limit {}
    println!("figure: failover after {:?}", killed.elapsed());
    assert!(killed.elapsed() <= limit, "no write succeeded within {limit:?}");
}

#[tokio::test(start_paused = true)]
async fn fast_servers_fail_over_within_the_documented_time() {
    for seed in 0..5 {
        let mut cluster = Cluster::bootstrap_with(3, with_defaults).await;
        seed_randomness(seed);
        assert_fails_over(&mut cluster, Duration::from_millis(2500)).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn servers_that_become_slow_keep_their_leader_and_replace_a_dead_one() {
    for (servers, fsync, round_trip) in
        [(3, FSYNC, Duration::ZERO), (3, Duration::ZERO, ROUND_TRIP), (3, FSYNC, ROUND_TRIP), (5, FSYNC, ROUND_TRIP)]
    {
        let mut cluster = Cluster::bootstrap_with(servers, with_defaults).await;
        slow_down(&cluster, fsync, round_trip);
        assert_stable(&cluster).await;
        assert_fails_over(&mut cluster, Duration::from_secs(60)).await;
        assert_stable(&cluster).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_disks_are_tolerated_with_the_lowest_multiplier() {
    let mut cluster = Cluster::bootstrap_with(3, |config| with_multiplier(config, 1)).await;
    slow_down(&cluster, FSYNC, Duration::ZERO);
    assert_stable(&cluster).await;
    assert_fails_over(&mut cluster, Duration::from_secs(60)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_purges_its_log_on_a_slow_disk_stays() {
    let cluster = Cluster::bootstrap_with(3, with_frequent_snapshots).await;
    let leader = cluster.leader().await;
    cluster.disks[&id(leader)].set_fsync_latency(FSYNC);
    let term = cluster.get(leader).cluster().term;
    for number in 0..30 {
        propose(cluster.get(leader), register(number, "web")).await;
        sleep(FSYNC / 3).await;
    }
    let view = cluster.get(leader).cluster();
    assert!(view.first_log.0 > 10 && view.term == term, "{view:?}");
    cluster.end().await;
}

/// Restarts a follower that has missed `values` of 512 KiB, and returns the number of snapshot chunks that it needed.
async fn catch_up_over_thin_link(mut cluster: Cluster, values: u8) -> u64 {
    let offline = cluster.follower().await;
    cluster.kill(offline).await;
    let leader = cluster.get(cluster.leader().await).clone();
    for number in 0..values {
        propose(&leader, put_key(&format!("large/{number}"), vec![number; 512 << 10])).await;
    }
    sleep(Duration::from_secs(2)).await;

    cluster.network.limit_bandwidth(THIN_LINK);
    let follower = cluster.start(offline).await;
    let deadline = Instant::now() + Duration::from_secs(6) * u32::from(values);
    while follower.state().index() < leader.state().index() {
        assert!(Instant::now() < deadline, "the follower has not caught up at the speed of the link");
        sleep(Duration::from_millis(100)).await;
    }
    let chunks = cluster.network.call_count(RaftMethod::SnapshotChunk);
    cluster.end().await;
    chunks
}

#[tokio::test(start_paused = true)]
async fn large_batches_cross_a_thin_link() {
    assert_eq!(catch_up_over_thin_link(Cluster::bootstrap_with(3, with_defaults).await, 4).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_may_take_more_than_a_minute() {
    assert!(catch_up_over_thin_link(Cluster::bootstrap_with(3, with_frequent_snapshots).await, 20).await >= 8);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_longer_timeouts_than_its_followers_serves_no_stale_read() {
    let cluster = Cluster::bootstrap_with(3, |config| {
        let multiplier = if config.server.id == id(1) { 10 } else { 1 };
        with_multiplier(config, multiplier)
    })
    .await;
    cluster.get(1).admin().transfer_leader(Some(&id(1))).await.unwrap();
    until("the transfer", || cluster.get(1).cluster().is_leader).await;
    assert_stable(&cluster).await;

    cluster.network.partition_network(&[&id(1)], &[&id(2), &id(3)]);
    propose(cluster.get(cluster.leader_among(&[2, 3]).await), register(1, "web")).await;
    let read = timeout(Duration::from_secs(1), cluster.get(1).read(ReadConsistency::Default)).await;
    assert!(read.is_err(), "the replaced leader served a read");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_server_joins_a_slow_and_busy_cluster() {
    let mut cluster = Cluster::bootstrap_with(3, with_defaults).await;
    cluster.start(4).await;
    slow_down(&cluster, FSYNC, ROUND_TRIP);
    let leader = cluster.get(cluster.leader().await);
    let join = async {
        leader.admin().add_learner(server(4)).await.unwrap();
        while leader.admin().promote_learner(&id(4)).await.is_err() {
            sleep(FSYNC).await;
        }
    };
    let write = async {
        for number in 0..40 {
            propose(leader, register(number, "web")).await;
        }
    };
    tokio::select! {
        () = join => {}
        () = write => panic!("the server was not promoted"),
    }

    leader.admin().transfer_leader(Some(&id(4))).await.unwrap();
    assert_eq!(cluster.leader().await, 4);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_read_index_counts() {
    let cluster = Cluster::bootstrap_with(3, with_defaults).await;
    let follower = cluster.get(cluster.follower().await);
    cluster.network.set_round_trip(Duration::from_millis(1200));
    sleep(Duration::from_secs(3)).await;
    follower.read(ReadConsistency::Consistent).await.unwrap();
    cluster.end().await;
}
