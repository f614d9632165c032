//! Agents correct the catalog after a restore or a quorum recovery, without waiting for their periodic sync.

use std::process::Command;

use serde_json::json;
use tribune_integration::{ClusterSettings, Program, Request, TestCluster, eventually};

use crate::LIMIT;

fn start(servers: usize, clients: usize) -> TestCluster {
    let configuration = json!({"ae_interval": "1h"});
    TestCluster::start_with(ClusterSettings { servers, clients, configuration, ..ClusterSettings::default() }).unwrap()
}

fn register(cluster: &TestCluster, agent: usize, id: &str) {
    cluster.node(agent).put("/v1/agent/service/register", &json!({"ID": id, "Name": "web"})).unwrap();
}

fn wait_for_passing(cluster: &TestCluster, server: usize, expected: &[&str]) {
    eventually(&format!("the passing instances are {expected:?}"), LIMIT, || {
        let Ok(entries) = cluster.node(server).json("/v1/health/service/web?passing") else { return Ok(false) };
        let ids = entries.as_array().unwrap().iter().map(|it| it["Service"]["ID"].as_str().unwrap());
        Ok(ids.eq(expected.iter().copied()))
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn services_and_node_health_are_corrected_after_a_restore() {
    let mut cluster = start(1, 3);
    for (agent, id) in [(0, "own"), (1, "old"), (2, "left"), (3, "failed")] {
        register(&cluster, agent, id);
    }
    let snapshot = cluster.get(0, "/v1/snapshot").unwrap().body;
    register(&cluster, 1, "new");
    for (agent, action) in [(0, "service/deregister/own"), (1, "service/deregister/old"), (2, "leave")] {
        cluster.send_until_ok(agent, &Request::new("PUT", &format!("/v1/agent/{action}"))).unwrap();
    }
    cluster.kill(3).unwrap();
    wait_for_passing(&cluster, 0, &["new"]);
    for _ in 0..2 {
        cluster.send_until_ok(0, &Request::new("PUT", "/v1/snapshot").body(snapshot.clone())).unwrap();
        wait_for_passing(&cluster, 0, &["new"]);
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_registration_that_a_quorum_recovery_lost_returns() {
    let mut cluster = start(3, 1);
    let (leader, followers) = cluster.roles().unwrap();
    let survivor = followers[0];
    cluster.kill(survivor).unwrap();
    register(&cluster, 3, "lost");
    wait_for_passing(&cluster, leader, &["lost"]);
    cluster.kill(leader).unwrap();
    cluster.kill(followers[1]).unwrap();

    let data_dir = cluster.node(survivor).data_dir();
    let id = std::fs::read_to_string(data_dir.join("node-id")).unwrap();
    let recovered = Command::new(Program::under_test().path().unwrap())
        .args(["operator", "raft", "recover"])
        .arg(format!("-data-dir={}", data_dir.display()))
        .arg(format!("-server={}={}", id.trim(), cluster.peer_address(survivor)))
        .output()
        .unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.restart(survivor).unwrap();
    wait_for_passing(&cluster, survivor, &["lost"]);
}
