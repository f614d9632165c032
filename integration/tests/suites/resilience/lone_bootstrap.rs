//! A server that may bootstrap alone and has join addresses: at its first start, and with a new disk.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::{ClusterSettings, TestCluster, eventually, long_election_timeout};

use crate::LIMIT;

/// Starts three servers that list each other, with these values of `bootstrap_expect`.
fn launch(expected: [u8; 3]) -> TestCluster {
    let settings = ClusterSettings { configuration: long_election_timeout(), ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let extra = expected.map(|count| json!({"bootstrap_expect": count}));
    TestCluster::launch(settings, locations, &extra).unwrap()
}

fn replace_disk(cluster: &mut TestCluster, server: usize) {
    cluster.kill(server).unwrap();
    std::fs::remove_dir_all(cluster.node(server).data_dir()).unwrap();
}

/// Succeeds once the first server has logged that it waits, and fails the test if it has a leader before.
fn waits_because(cluster: &TestCluster, reason: &str) -> Result<bool> {
    let leader = cluster.get(0, "/v1/status/leader?stale")?.text();
    assert!(!leader.contains(&cluster.peer_address(0)), "it has started a second cluster");
    Ok(cluster.node(0).log().lines().any(|line| line.contains("WARN") && line.contains(reason)))
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_first_server_rejoins_its_cluster_with_a_new_disk() {
    let mut cluster = launch([1, 0, 0]);
    cluster.wait_formed().unwrap();
    for server in [1, 2] {
        cluster.wait_voting(server, LIMIT).unwrap();
    }
    cluster.write("kept", "value").unwrap();
    let has_data = |cluster: &TestCluster| {
        let response = cluster.get(0, "/v1/kv/kept?raw")?;
        assert_ne!(response.status, 404, "it has started a second cluster");
        ensure!(response.text() == "value", "{}", response.text());
        Ok(true)
    };

    replace_disk(&mut cluster, 0);
    cluster.restart(0).unwrap();
    eventually("it has the data again", LIMIT, || has_data(&cluster)).unwrap();
    cluster.wait_voting(0, LIMIT).unwrap();

    // Servers that do not respond may still be granting locks.
    replace_disk(&mut cluster, 0);
    for server in [1, 2] {
        cluster.pause(server).unwrap();
    }
    cluster.restart(0).unwrap();
    eventually("it waits", LIMIT, || waits_because(&cluster, "a cluster may already run")).unwrap();
    for server in [1, 2] {
        cluster.resume(server).unwrap();
    }
    eventually("it has the data again", LIMIT, || has_data(&cluster)).unwrap();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn servers_that_may_all_bootstrap_form_one_cluster_and_one_starts_without_the_others() {
    let mut cluster = launch([1, 1, 1]);
    cluster.wait_formed().unwrap();
    for server in cluster.servers() {
        replace_disk(&mut cluster, server);
    }
    cluster.restart(0).unwrap();
    assert_eq!(cluster.wait_leader().unwrap(), 0);
}
