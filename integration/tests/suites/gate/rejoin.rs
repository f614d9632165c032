//! Rejoining agents: a whole datacenter re-forms, a wiped server is readmitted under its name, and a lost quorum is
//! recovered.

use std::process::Command;

use serde_json::json;
use tribune_integration::{Host, Program, Request, TestCluster, eventually, skip};

use crate::LIMIT;
use crate::fixtures::rejoin::{assert_wiped_server_rejoins, lan};

#[test]
#[ignore = "slow; run .ci/run"]
fn datacenter_recovers_from_a_full_restart_with_new_addresses() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    let all: Vec<_> = cluster.servers().chain(cluster.clients()).collect();
    cluster.write("kept", "yes").unwrap();
    cluster.node(client).put("/v1/agent/service/register", &json!({"Name": "kept", "Port": 1})).unwrap();
    eventually("the service is in the catalog", LIMIT, || Ok(has_service(&cluster))).unwrap();
    eventually("every agent has saved its peers", LIMIT, || Ok(have_saved_each_other(&cluster, &all))).unwrap();

    // First the servers rejoin through their saved peers, without join addresses. Then all addresses change, and the
    // configuration lists the new ones.
    for moved in [false, true] {
        all.iter().try_for_each(|agent| cluster.kill(*agent)).unwrap();
        if moved {
            all.iter().try_for_each(|agent| cluster.move_to(*agent, Host::loopback())).unwrap();
        }
        let join: Vec<_> =
            if moved { cluster.servers().map(|server| lan(&cluster, server)).collect() } else { Vec::new() };
        for agent in &all {
            cluster.node_mut(*agent).configure(&json!({"retry_join": join})).unwrap();
            cluster.node_mut(*agent).relaunch().unwrap();
        }
        cluster.wait_formed().unwrap();
        let kept = cluster.send_until_ok(client, &Request::new("GET", "/v1/kv/kept?consistent&raw")).unwrap();
        assert_eq!(kept.text(), "yes", "moved: {moved}");
        eventually("the service is registered", LIMIT, || Ok(has_service(&cluster))).unwrap();
        cluster.write(&format!("after-{moved}"), "yes").unwrap();
    }

    let mut addresses: Vec<_> = cluster.servers().map(|server| cluster.peer_address(server)).collect();
    addresses.sort();
    eventually("the voters have the new addresses", LIMIT * 2, || {
        Ok(cluster.voters().is_ok_and(|voters| voters == addresses))
    })
    .unwrap();

    // Followers serve these from the Raft membership.
    eventually("every server reports the new addresses", LIMIT, || {
        Ok(cluster.servers().all(|server| {
            let text = |target| cluster.get(server, target).map(|response| response.text()).unwrap_or_default();
            let lists = [text("/v1/status/peers?stale"), text("/v1/operator/raft/configuration?stale")];
            let leader = text("/v1/status/leader?stale");
            addresses.iter().all(|address| lists.iter().all(|list| list.contains(address)))
                && addresses.iter().any(|address| leader.contains(address))
        }))
    })
    .unwrap();
}

/// Agents write the file in the background, shortly after they join.
fn have_saved_each_other(cluster: &TestCluster, agents: &[usize]) -> bool {
    agents.iter().all(|agent| {
        let path = cluster.node(*agent).data_dir().join("serf/local.snapshot");
        let saved = std::fs::read_to_string(path).unwrap_or_default();
        agents.iter().all(|other| other == agent || saved.contains(&cluster.name(*other)))
    })
}

fn has_service(cluster: &TestCluster) -> bool {
    cluster.get(0, "/v1/health/service/kept?passing").is_ok_and(|response| response.text().contains("\"kept\""))
}

/// As another server, with an id of its own, in the place of the old one.
#[test]
#[ignore = "slow; run .ci/run"]
fn wiped_server_rejoins_under_its_name() {
    assert_wiped_server_rejoins(&vec![json!({}); 3]);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn client_agents_follow_a_recovered_server() {
    if Program::under_test().is_consul() {
        return skip("Consul is recovered by a file");
    }
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    cluster.send_until_ok(client, &Request::new("PUT", "/v1/kv/before").body("kept")).unwrap();
    for server in cluster.servers() {
        cluster.kill(server).unwrap();
    }

    // The agent remembers its servers, so that it does not join another cluster by mistake.
    eventually("the agent has given up all servers", LIMIT, || {
        Ok(cluster.alive_members(client).is_ok_and(|alive| alive.len() == 1))
    })
    .unwrap();

    let recovered = recover_first_server(&cluster, &[]);
    assert!(recovered.status.success(), "{recovered:?}");

    cluster.restart(0).unwrap();
    let written = || Ok(Request::new("PUT", "/v1/kv/after").acknowledged(cluster.http(client), LIMIT));
    eventually("a write through the agent", LIMIT, written)
        .map_err(|error| error.context(cluster.log_tails()))
        .unwrap();
    let before = cluster.send_until_ok(client, &Request::new("GET", "/v1/kv/before?raw")).unwrap();
    assert_eq!(before.text(), "kept");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn recovery_is_refused_with_a_running_quorum_or_an_unknown_server() {
    if Program::under_test().is_consul() {
        return skip("Consul is recovered by a file");
    }
    let mut cluster = TestCluster::start(3, 0).unwrap();
    cluster.kill(0).unwrap();
    let typo = "-server=6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f=127.0.0.1:1";
    for (flags, text) in [(vec![], "still running"), (vec![typo], "not one of the known servers")] {
        let output = recover_first_server(&cluster, &flags);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    }
    assert!(recover_first_server(&cluster, &["-force"]).status.success());
}

fn recover_first_server(cluster: &TestCluster, flags: &[&str]) -> std::process::Output {
    let data_dir = cluster.node(0).data_dir();
    let id = std::fs::read_to_string(data_dir.join("node-id")).unwrap();
    Command::new(Program::under_test().path().unwrap())
        .args(["operator", "raft", "recover"])
        .arg(format!("-data-dir={}", data_dir.display()))
        .arg(format!("-server={}={}", id.trim(), cluster.peer_address(0)))
        .args(flags)
        .output()
        .unwrap()
}
