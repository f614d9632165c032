//! Runs the same battery of checks against every kind of agent.

use tribune_integration::{Federation, Member, TestCluster, TestNode, TestedAgent};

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

#[test]
#[ignore = "slow; run .ci/suite entry-points"]
fn battery_passes_across_datacenters_in_both_directions() {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 3, 1)];
    let federation = Federation::start(members).unwrap();
    let mut failures = Vec::new();
    for (local, remote) in [(0, 1), (1, 0)] {
        let entry = federation.dc(local);
        let target = federation.dc(remote);
        let (leader, followers) = entry.roles().unwrap();
        let agents = [("leader", leader), ("follower", followers[0]), ("client", entry.clients().start)];
        for (name, agent) in agents {
            let name = format!("{}-{name}", entry.datacenter());
            let local_agent = target.clients().start;
            let tested = TestedAgent {
                datacenter: Some(target.datacenter().to_owned()),
                local_agent: target.http(local_agent),
                local_node: target.name(local_agent),
                ..inside(&name, entry, agent)
            };
            failures.extend(tested.battery().err().map(|error| format!("{error:#}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

fn inside(name: &str, cluster: &TestCluster, agent: usize) -> TestedAgent {
    TestedAgent {
        name: name.to_owned(),
        address: cluster.http(agent),
        datacenter: None,
        dns: cluster.node(agent).dns(),
        local_agent: cluster.http(agent),
        local_node: cluster.name(agent),
        attempts: 3,
    }
}
