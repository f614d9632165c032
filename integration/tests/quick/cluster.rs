//! Formation of a datacenter with three servers and a client agent.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tribune_integration::{Request, TestCluster, eventually};

use crate::LIMIT;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn three_servers_and_a_client_agent_are_one_datacenter() {
    let cluster = TestCluster::start(3, 1).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    assert_eq!(followers.len(), 2);
    let mut servers: Vec<_> = cluster.servers().map(|server| cluster.peer_address(server)).collect();
    servers.sort();
    assert_eq!(cluster.voters().unwrap(), servers);

    // A write through any agent is visible through every agent.
    for agent in cluster.servers().chain(cluster.clients()) {
        let key = format!("/v1/kv/written-at-{agent}");
        cluster.send_until_ok(agent, &Request::new("PUT", &key).body(agent.to_string())).unwrap();
        for reader in [leader, 0, 1, 2, 3] {
            let raw = cluster.send_until_ok(reader, &Request::new("GET", &format!("{key}?raw"))).unwrap();
            assert_eq!(raw.text(), agent.to_string(), "written at {agent}, read at {reader}");
        }
    }
}

/// Regression: the reported status alternated between a healthy node and a missing one.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn alias_check_on_a_client_agent_tracks_another_node() {
    let cluster = TestCluster::start(1, 1).unwrap();
    let client = cluster.node(cluster.clients().start);
    let alias = json!({"ID": "alias", "Name": "alias", "AliasNode": cluster.name(0)});
    client.put("/v1/agent/check/register", &alias).unwrap();
    let passes = || Ok(client.get("/v1/agent/checks")?.json()?["alias"]["Status"] == "passing");
    eventually("the aliased node is healthy", LIMIT, passes).unwrap();
    for _ in 0..20 {
        thread::sleep(Duration::from_millis(100));
        assert!(passes().unwrap());
    }
}
