//! Rolling restarts under load, by the procedure in `docs/operate/upgrade.md`, and with `leave` or SIGKILL.

mod load;

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Instant;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    Backend, ClusterSettings, Federation, FederationSettings, Member, Program, Request, TestCluster, TestNode,
    eventually,
};

use crate::LIMIT;
use load::{LoadedAgent, failures_during};

const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f00";
const SERVERS: usize = 3;
const AGENTS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopMethod {
    Terminate,
    Kill,
    Leave,
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn rolling_restart_fails_requests_only_at_the_agent_that_is_down() {
    restart_two_datacenters(StopMethod::Terminate);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn rolling_kill_loses_no_lock_or_instance() {
    restart_two_datacenters(StopMethod::Kill);
}

/// Each server leaves as soon as the previous one serves reads again, whether or not it has its vote back.
#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn rolling_leave_of_servers_waits_for_another_voter() {
    restart_two_datacenters(StopMethod::Leave);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn leave_is_refused_if_the_other_servers_would_have_no_quorum() {
    let mut cluster = TestCluster::start_with(ClusterSettings::default()).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    cluster.kill(followers[0]).unwrap();
    eventually("the server has failed", LIMIT, || Ok(cluster.alive_members(leader)?.len() == 2)).unwrap();

    let refusal = Request::new("PUT", "/v1/agent/leave").send(cluster.http(leader)).unwrap();
    assert_eq!(refusal.status, 500);
    assert!(refusal.text().contains("the agent keeps running"), "{}", refusal.text());
    cluster.write("after", "x").unwrap();
    assert_eq!(cluster.voters().unwrap().len(), 3);
}

fn restart_two_datacenters(method: StopMethod) {
    let backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let mut federation = start_federation();
    // A server that leaves gives up its services and sessions.
    let (holders, restarted) = match method {
        StopMethod::Leave => (SERVERS..AGENTS, 0..SERVERS),
        StopMethod::Terminate | StopMethod::Kill => (0..AGENTS, 0..AGENTS),
    };
    let mut agents = Vec::new();
    for cluster in federation.dcs() {
        for number in 0..AGENTS {
            let session = holders.contains(&number).then(|| hold_lock(cluster, number, &backend));
            agents.push(LoadedAgent::new(cluster, number, session, holders.len()));
        }
    }

    let mut order: Vec<_> =
        [1, 0].into_iter().flat_map(|dc| restarted.clone().map(move |number| (dc, number))).collect();
    order.sort_by_key(|(_, number)| *number >= SERVERS);
    // The outcome of a write at a killed server is unknown.
    let failures = failures_during(&agents, method != StopMethod::Kill, || {
        for (dc, number) in order {
            let agent = &agents[dc * AGENTS + number];
            let node = federation.dc_mut(dc).node_mut(number);
            agent.while_down(|| restart(&agent.name, node, method));
            if method != StopMethod::Leave || number == SERVERS - 1 {
                wait_until_healthy(node);
            }
        }
    });

    let logs: String = federation.dcs().iter().map(TestCluster::log_tails).collect();
    assert!(failures.is_empty(), "{failures:#?}\n{logs}");
    for agent in agents.iter().filter(|agent| agent.session.is_some()) {
        let lock = Request::new("GET", &format!("/v1/kv/lock/{}?consistent", agent.name)).send(agent.http).unwrap();
        assert_eq!(lock.json().unwrap()[0]["Session"].as_str(), agent.session.as_deref(), "{}\n{logs}", agent.name);
    }
}

fn start_federation() -> Federation {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT, "replication": MANAGEMENT});
    let members = ["dc1", "dc2"].map(|name| Member::new(name, SERVERS, AGENTS - SERVERS));
    let configuration = json!({
        "primary_datacenter": "dc1", "encrypt": "AQEBAQEBAQEBAQEBAQEBAQ==",
        "acl": {"enabled": true, "default_policy": "deny", "tokens": tokens},
        "performance": {"raft_multiplier": 5},
    });
    let settings = FederationSettings { configuration, linked: false, ..FederationSettings::linked(members.into()) };
    Federation::start_with(settings).unwrap()
}

/// Registers an instance of `web`, and acquires a lock that is lost if any check of the node is ever critical.
fn hold_lock(cluster: &TestCluster, number: usize, backend: &Backend) -> String {
    let node = cluster.node(number);
    let web = json!({"Name": "web", "Port": 80, "Checks": [
        {"CheckID": "tcp", "TCP": backend.address(), "Interval": "1s", "SuccessBeforePassing": 2},
        {"CheckID": "ttl", "TTL": "120s", "Status": "passing"},
    ]});
    let proxy = json!({"Name": "proxy", "Checks": [
        {"CheckID": "local", "AliasService": "web"},
        {"CheckID": "remote", "AliasNode": cluster.name(SERVERS + (number + 1) % 2)},
    ]});
    for service in [web, proxy] {
        node.put("/v1/agent/service/register", &service).unwrap();
    }

    let checks = ["tcp", "ttl", "local", "remote"].map(|id| json!({"ID": id}));
    let session = json!({"TTL": "300s", "NodeChecks": ["serfHealth"], "ServiceChecks": checks});
    let mut id = Value::Null;
    eventually("the checks pass", LIMIT, || {
        let Ok(created) = node.put("/v1/session/create", &session) else { return Ok(false) };
        id = created.json()?["ID"].take();
        Ok(true)
    })
    .unwrap();
    let id = id.as_str().unwrap();
    let acquired = node.put(&format!("/v1/kv/lock/{}?acquire={id}", cluster.name(number)), &Value::Null).unwrap();
    assert_eq!(acquired.text().trim(), "true");
    id.to_owned()
}

fn restart(name: &str, node: &mut TestNode, method: StopMethod) {
    let started = Instant::now();
    match method {
        StopMethod::Terminate => node.signal(Signal::SIGTERM).unwrap(),
        StopMethod::Kill => node.signal(Signal::SIGKILL).unwrap(),
        StopMethod::Leave => {
            drop(node.put("/v1/agent/leave", &Value::Null).map_err(|it| it.context(node.log_tail())).unwrap())
        }
    }
    node.wait_end().unwrap();
    let stopped = started.elapsed();
    assert!(!node.log().contains("in-flight requests to finish"), "{name} waited for watchers: {}", node.log_tail());
    let has_left = node.log().contains("removed this server from the Raft configuration");
    assert_eq!(has_left, method == StopMethod::Leave, "{}", node.log_tail());

    node.restart().unwrap();
    // A server that has left is not ready before it votes again.
    let probe = if has_left { "/v1/catalog/nodes" } else { "/v1/tribune/ready" };
    eventually("the agent is ready", LIMIT, || Ok(node.get(probe)?.status == 200))
        .map_err(|it| it.context(node.log_tail()))
        .unwrap();
    println!("figure: {method:?}: {name} exited after {stopped:.2?} and was back after {:.2?}", started.elapsed());
}

fn wait_until_healthy(node: &TestNode) {
    let mut status = Command::new(Program::under_test().path().unwrap());
    let output = status.args(["status", "-wait=2m", &format!("-http-addr={}", node.http())]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
