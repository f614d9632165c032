//! Runs the same battery of checks against every kind of agent.

use tribune_integration::{TestCluster, TestNode, TestedAgent};

use crate::fixtures::battery::inside;

#[test]
fn battery_passes_on_a_single_server() {
    let node = TestNode::start().unwrap();
    let tested = TestedAgent {
        name: "single".to_owned(),
        address: node.http(),
        datacenter: None,
        dns: node.dns(),
        local_agent: node.http(),
        local_node: "scenario".to_owned(),
        attempts: 1,
    };
    tested.battery().unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn battery_passes_through_every_agent_of_a_cluster() {
    let cluster = TestCluster::start(3, 1).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let client = cluster.clients().start;
    let tested_agents = [("leader", leader), ("follower", followers[0]), ("client", client)];
    let failures: Vec<_> = tested_agents
        .into_iter()
        // Services are registered on the agent that the application queries.
        .filter_map(|(name, entry)| inside(name, &cluster, entry).battery().err())
        .map(|error| format!("{error:#}"))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
