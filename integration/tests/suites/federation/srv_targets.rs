//! The targets of an SRV answer resolve for as long as the answer does, even if nobody has asked for them before.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::Agent;
use tribune_integration::step::{step, wait};

use super::lab::{Lab, single, with_client};

/// Each kind of name in dc2, with the address of its only instance. No two share a node.
const NAMES: [(&str, &str); 8] = [
    ("named.service.dc1", "10.1.0.1"),
    ("plain.service", "10.1.0.2"),
    ("grouped.service.all.sg", "10.1.0.3"),
    ("united.service._all", "10.1.0.4"),
    ("failover.query", "10.1.0.5"),
    ("remote.query.dc1", "10.1.0.6"),
    ("local.service", "10.2.0.1"),
    ("prepared.query", "10.2.0.2"),
];

/// Starts two datacenters, and looks up all names at the agents of dc2, which caches only what is used.
fn start() -> Lab {
    let metered = with_client("dc2").configured(&json!({"federation": {"replicate_from": []}}));
    let lab = Lab::invite([single("dc1"), metered]);
    let [dc1, dc2] = lab.operators();
    for (name, address) in NAMES {
        let site = if address.starts_with("10.1.") { &dc1 } else { &dc2 };
        step("register", || site.register(name.split('.').next().unwrap(), address));
    }
    step("define the names", || {
        dc1.create_query("remote", &json!({}))?;
        dc2.create_query("prepared", &json!({}))?;
        dc2.create_query("failover", &json!({"Datacenters": ["dc1"]}))?;
        let group = json!({
            "Kind": "sameness-group", "Name": "all", "DefaultForFailover": true, "IncludeLocal": true,
            "Members": [{"Peer": "dc1"}],
        });
        dc2.ok("PUT", "/v1/config", &group)
    });
    for agent in lab.agents(1) {
        for (name, _) in NAMES {
            wait("the name resolves", || target_of(&agent, name).map(drop));
        }
    }
    lab
}

fn target_of(agent: &Agent, name: &str) -> Result<String> {
    let records = agent.srv_records(name)?;
    ensure!(records.len() == 1, "{name} has the records {records:?}");
    Ok(records[0].target.to_string().trim_end_matches(".consul.").to_owned())
}

fn assert_targets_resolve(agents: &[Agent]) {
    let mut failures = Vec::new();
    for (number, agent) in agents.iter().enumerate() {
        for (name, address) in NAMES {
            let target = step("the answer is cached", || target_of(agent, name));
            assert!(target.contains(".node."), "{target}");
            match agent.addresses(&target) {
                Ok(found) if found == [address] => {}
                other => failures.push(format!("agent {number}, {name}, {target}: {other:?}")),
            }
        }
        wait("an unknown node is not denied", || agent.cannot_resolve("other.node.dc1"));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn targets_resolve_during_a_partition() {
    let lab = start();
    let agents = lab.agents(1);
    step("isolate dc1", || lab.isolate(0));
    wait("the partition is noticed", || agents[0].resolves_stale(NAMES[0].0, &[NAMES[0].1]));
    assert_targets_resolve(&agents);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn targets_resolve_at_a_client_agent_without_servers() {
    let mut lab = start();
    let agents = lab.agents(1);
    step("kill the server", || lab.dc_mut(1).kill(0));
    assert_targets_resolve(&agents[1..]);
}
