//! With default settings, servers on slow disks, links and CPUs keep their leader and replace a dead one.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tribune_integration::{ClusterSettings, Program, Request, SlowCluster, TestCluster, eventually};

use crate::LIMIT;

/// How long a leader is observed: several election timeouts.
const OBSERVATION: Duration = Duration::from_secs(10);

fn start(fsync_ms: u64, round_trip_ms: u64) -> SlowCluster {
    let fsync = Duration::from_millis(fsync_ms);
    SlowCluster::start(ClusterSettings::default(), fsync, Duration::from_millis(round_trip_ms)).unwrap()
}

/// Writes and reads at every running server at once. No request may fail, and no election may start.
fn assert_stable(cluster: &TestCluster) {
    let leader = cluster.wait_leader().unwrap();
    let term = cluster.term(leader).unwrap();
    thread::scope(|scope| {
        for server in cluster.servers().filter(|server| cluster.node(*server).running()) {
            scope.spawn(move || write_and_read(cluster, server));
        }
    });
    assert_eq!(cluster.term(leader).unwrap(), term, "{}", cluster.log_tails());
}

fn write_and_read(cluster: &TestCluster, server: usize) {
    let started = Instant::now();
    while started.elapsed() < OBSERVATION {
        let value = started.elapsed().as_nanos().to_string();
        let write = Request::new("PUT", &format!("/v1/kv/{server}")).body(value.as_str());
        assert_eq!(write.send(cluster.http(server)).unwrap().text().trim(), "true", "{}", cluster.log_tails());
        for mode in ["", "&consistent"] {
            assert_eq!(cluster.get(server, &format!("/v1/kv/{server}?raw{mode}")).unwrap().text(), value);
        }
    }
}

fn assert_fails_over(cluster: &mut TestCluster, condition: &str) {
    let leader = cluster.wait_leader().unwrap();
    cluster.kill(leader).unwrap();
    println!("figure: failover with {condition}: {:.1?}", cluster.write("failover", condition).unwrap());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_dead_leader_is_replaced_after_all_disks_have_become_slow() {
    for fsync in [0, 250, 400, 1000].map(Duration::from_millis) {
        let mut slow = start(0, 0);
        slow.set_fsync(fsync).unwrap();
        assert_fails_over(&mut slow.cluster, &format!("an fsync of {fsync:?}"));
        assert_stable(&slow.cluster);
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_leader_stays_and_servers_are_healthy_after_all_links_have_become_slow() {
    let mut slow = start(0, 0);
    for round_trip in [100, 200, 400].map(Duration::from_millis) {
        slow.set_round_trip(round_trip).unwrap();
        assert_stable(&slow.cluster);
        let health = slow.cluster.get(0, "/v1/operator/autopilot/health").unwrap();
        assert_eq!(health.status, 200, "{}", health.text());
    }
    assert_fails_over(&mut slow.cluster, "a round trip of 400ms");
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn servers_bootstrap_and_fail_over_on_slow_disks_and_links() {
    let mut slow = start(1000, 400);
    assert_stable(&slow.cluster);
    assert_fails_over(&mut slow.cluster, "an fsync of 1s and a round trip of 400ms");
    assert_stable(&slow.cluster);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn status_names_slow_disks_and_links_of_an_idle_cluster_before_any_election() {
    let slow = start(0, 0);
    let leader = slow.cluster.wait_leader().unwrap();
    let term = slow.cluster.term(leader).unwrap();
    let wait_for_warnings = |disks: usize, links: usize| {
        let mut report = String::new();
        let reported = eventually("status has the expected warnings", LIMIT, || {
            let mut command = Command::new(Program::under_test().path()?);
            let output = command.args(["status", &format!("-http-addr={}", slow.cluster.http(0))]).output()?;
            report = String::from_utf8(output.stdout)?;
            let counts = ["has a slow disk", "has a slow link"].map(|warning| report.matches(warning).count());
            Ok(output.status.success() && counts == [disks, links])
        });
        reported.unwrap_or_else(|error| panic!("{error}\n{report}"));
    };

    slow.set_fsync(Duration::from_millis(250)).unwrap();
    wait_for_warnings(3, 0);
    slow.set_fsync(Duration::ZERO).unwrap();
    slow.set_round_trip(Duration::from_millis(200)).unwrap();
    wait_for_warnings(0, 2);
    assert_eq!(slow.cluster.term(leader).unwrap(), term);
}

/// The leader runs for a fifth of each second, as under a CPU quota.
#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_starved_leader_stays() {
    let slow = start(0, 0);
    let cluster = &slow.cluster;
    let leader = cluster.wait_leader().unwrap();
    thread::scope(|scope| {
        let observer = scope.spawn(|| assert_stable(cluster));
        while !observer.is_finished() {
            thread::sleep(Duration::from_millis(200));
            cluster.pause(leader).unwrap();
            thread::sleep(Duration::from_millis(800));
            cluster.resume(leader).unwrap();
        }
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_leader_leaves_on_slow_disks_and_links() {
    let slow = start(0, 0);
    let leader = slow.cluster.wait_leader().unwrap();
    slow.set_fsync(Duration::from_secs(1)).unwrap();
    slow.set_round_trip(Duration::from_millis(400)).unwrap();

    let mut command = Command::new(Program::under_test().path().unwrap());
    let output = command.args(["leave", &format!("-http-addr={}", slow.cluster.http(leader))]).output().unwrap();
    assert!(output.status.success(), "{output:?}\n{}", slow.cluster.log_tails());
}
