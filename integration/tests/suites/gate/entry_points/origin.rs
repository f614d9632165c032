//! Requests through a client agent act on behalf of that agent, whichever server handles them.

use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{Client, DnsProbe, Program, Request, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::sessions::sessions;

#[test]
#[ignore = "slow; run .ci/run"]
fn a_lock_outlives_a_server_and_ends_with_its_agent() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let agent = cluster.clients().start;
    let (leader, followers) = cluster.roles().unwrap();
    let address = format!("-http-addr={}", cluster.http(agent));
    let log = cluster.node(agent).dir().join("lock.log");
    // The child ends at the latest when the agent's directory is removed.
    let marker = cluster.node(agent).dir().join("held");
    let script = format!("touch {0}; while [ -e {0} ]; do sleep 1; done", marker.display());
    let arguments = ["lock", &address, "jobs", &script];
    let _holder = Client::start(&Program::under_test().path().unwrap(), &arguments, &log).unwrap();
    eventually("the lock is held", LIMIT, || Ok(marker.exists())).unwrap();
    let held = sessions(&cluster, leader);
    assert_eq!(held[0]["Node"], cluster.name(agent));

    cluster.node(followers[0]).signal(Signal::SIGTERM).unwrap();
    cluster.node_mut(followers[0]).wait_end().unwrap();
    let stopped = cluster.name(followers[0]);
    eventually("the server has failed", LIMIT, || Ok(!cluster.passing_nodes()?.contains(&stopped))).unwrap();
    assert_eq!(sessions(&cluster, leader), held);

    // Without a TTL, only the failure of its node ends a session.
    cluster.send_until_ok(agent, &Request::new("PUT", "/v1/session/create")).unwrap();
    cluster.kill(agent).unwrap();
    eventually("the agent's sessions have ended", LIMIT, || Ok(sessions(&cluster, leader).is_empty())).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn each_agent_gets_its_own_instance_first() {
    let cluster = TestCluster::start(3, 1).unwrap();
    let agents = cluster.servers().chain(cluster.clients());
    for agent in agents.clone() {
        cluster.node(agent).put("/v1/agent/service/register", &json!({"Name": "web"})).unwrap();
    }

    let query = json!({"Name": "near", "Service": {"Service": "web", "Near": "_agent"}});
    cluster.send_until_ok(0, &Request::new("POST", "/v1/query").body(query.to_string())).unwrap();
    for agent in agents {
        let resolve = || DnsProbe::new(cluster.node(agent).dns()).query("near.query.consul.", RecordType::A);
        eventually("DNS has all instances", LIMIT, || Ok(resolve()?.answers.len() == 4)).unwrap();
        for _ in 0..30 {
            let result = cluster.node(agent).json("/v1/query/near/execute").unwrap();
            assert_eq!(result["Nodes"][0]["Node"]["Node"], cluster.name(agent));
            assert_eq!(resolve().unwrap().answers[0].data.ip_addr(), Some(cluster.http(agent).ip()));
        }
    }
}
