//! Traffic rules during an upgrade: older nodes ignore them, and apply them once they have been upgraded.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member, Program, TestCluster};

use crate::resilience::traffic_rules::{BLUE, GREEN, register_both, rule};

const NAME: &str = "web.service.dc1";
const LATE: &str = "10.1.0.3";

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn older_nodes_ignore_a_rule_until_they_are_upgraded() {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 1)];
    let settings = FederationSettings { program: Program::older().unwrap(), ..FederationSettings::linked(members) };
    let mut federation = step("set up", || Federation::start_with(settings));
    let agents = [(0, 0), (0, 1), (1, 0), (1, 1)].map(|(dc, number)| Agent::new(federation.dc(dc), number));
    let [server, client, remote_server, remote_client] = &agents;
    step("register", || register_both(client));
    for agent in &agents {
        wait("both instances are served", || agent.resolves(NAME, &[BLUE, GREEN]));
    }

    step("upgrade the server of dc1", || upgrade(federation.dc_mut(0), 0));
    wait("an older client agent forwards the rule", || client.ok("PUT", "/v1/config", &rule(0, 1)).map(drop));
    wait("the server applies it", || server.resolves(NAME, &[GREEN]));
    let late = json!({"ID": "late", "Name": "web", "Address": LATE, "Port": 80});
    step("register another instance", || client.ok("PUT", "/v1/agent/service/register", &late));
    for agent in [client, remote_server, remote_client] {
        wait("an older node still follows the instances", || agent.resolves(NAME, &[BLUE, GREEN, LATE]));
    }

    // The service no longer changes, so each has a copy without the rule that looks current.
    step("upgrade the client agent of dc2", || upgrade(federation.dc_mut(1), 1));
    wait("its server passes no rule on", || remote_client.resolves(NAME, &[BLUE, GREEN, LATE]));
    step("upgrade the server of dc2", || upgrade(federation.dc_mut(1), 0));
    step("upgrade the client agent of dc1", || upgrade(federation.dc_mut(0), 1));
    for agent in &agents {
        wait("an upgraded node applies the rule", || agent.resolves(NAME, &[GREEN]));
    }
}

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn a_rule_is_refused_while_a_server_is_older() {
    let members = vec![Member::new("dc1", 3, 0)];
    let settings = FederationSettings { program: Program::older().unwrap(), ..FederationSettings::linked(members) };
    let mut federation = step("set up", || Federation::start_with(settings));
    let cluster = federation.dc_mut(0);
    let agent = Agent::new(cluster, 0);
    for number in [0, 1] {
        step("upgrade a server", || upgrade(cluster, number));
    }
    wait("the refusal names the older server", || {
        if cluster.leader()? == 2 {
            // An older leader does not know the kind.
            agent.run("operator raft transfer-leader")?;
        }
        let response = agent.send("PUT", "/v1/config", &rule(1, 0))?;
        ensure!(response.status >= 400, "the rule was accepted");
        contains(&response.text(), &["feature level 5", &cluster.name(2), "upgrade them first"])
    });

    step("upgrade the last server", || upgrade(cluster, 2));
    wait("the rule is accepted", || agent.ok("PUT", "/v1/config", &rule(1, 0)).map(drop));
}

fn upgrade(cluster: &mut TestCluster, number: usize) -> Result<()> {
    cluster.node(number).signal(Signal::SIGTERM)?;
    cluster.node_mut(number).wait_end()?;
    cluster.node_mut(number).change_program(Program::Tribune);
    cluster.restart(number)?;
    cluster.wait_formed().map(drop)
}
