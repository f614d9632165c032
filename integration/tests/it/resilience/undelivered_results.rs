//! An instance is served only on check results that its agent has obtained and can deliver.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::{Backend, ShiftedClock};

use crate::enrollment::machine::{Machine, succeeded};
use crate::wan_acceptance::step::{hold, step, wait};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_dead_instance_stays_out_when_its_agent_returns() {
    let mut backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let server = Machine::new("server").initialized();
    let mut client = client_with_instance("client", &server, &backend);
    wait("the instance is in DNS", || serves(&server, 1));

    client.kill();
    backend.kill();
    wait("the instance leaves DNS", || serves(&server, 0));
    client.start();
    wait("the node is alive again", || {
        let checks = server.operator().get("/v1/health/node/client")?.text();
        step("the instance stays out", || serves(&server, 0));
        ensure!(checks.contains("Agent alive and reachable"), "{checks}");
        Ok(())
    });
    backend.revive().unwrap();
    wait("the instance returns", || serves(&server, 1));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn an_agent_with_a_wrong_clock_loses_its_instances() {
    let clock = step("build the clock", ShiftedClock::create);
    let mut backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let server = Machine::new("server").initialized();
    let mut client = client_with_instance("client", &server, &backend);
    wait("the instance is in DNS", || serves(&server, 1));

    // An agent tolerates a clock that is up to a month behind.
    clock.shift(-400 * 24 * 3600).unwrap();
    client.stop();
    client.start_with_environment(&clock.environment());
    backend.kill();
    wait("the instance leaves DNS", || serves(&server, 0));
    wait("status names the agent", || server.operator().reports(&["The agent of client cannot deliver"]));

    backend.revive().unwrap();
    clock.shift(0).unwrap();
    wait("the instance returns", || serves(&server, 1));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_blocked_port_takes_instances_out_unless_it_affects_most_agents() {
    let mut failing = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let healthy = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let server = Machine::new("server").initialized();
    let _busy = client_with_instance("busy", &server, &failing);
    let mut idle = client_with_instance("idle", &server, &healthy);
    wait("both instances are in DNS", || serves(&server, 2));

    let blocked = BlockedPort::new(server.rpc());
    failing.kill();
    wait("status names an agent", || server.operator().reports(&["cannot deliver"]));
    hold("both instances stay", 30, || serves(&server, 2));
    wait("status names both agents", || server.operator().reports(&["busy and 1 more"]));

    idle.kill();
    wait("the only stalled agent loses its instance too", || serves(&server, 0));
    failing.revive().unwrap();
    drop(blocked);
    wait("its instance returns", || serves(&server, 1));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn an_instance_never_enters_the_catalog_before_a_failing_check() {
    let server = Machine::new("server").initialized();
    let client = Machine::new("client").joined(&server.invite("-client"));
    let agent = client.with_token(&server.management_token());
    agent.ok("PUT", "/v1/agent/check/register", &json!({"Name": "disk", "TTL": "1h"})).unwrap();
    server.operator().ok("PUT", "/v1/catalog/deregister", &json!({"Node": "client", "CheckID": "disk"})).unwrap();
    agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})).unwrap();

    let entries: Value = server.operator().get("/v1/health/service/web").unwrap().json().unwrap();
    let disk = entries[0]["Checks"].as_array().into_iter().flatten().find(|check| check["CheckID"] == "disk");
    let created = entries[0]["Service"]["CreateIndex"].as_u64();
    assert!(disk.is_some_and(|disk| disk["CreateIndex"].as_u64() < created), "{entries}");
}

/// A firewall rule that drops all packets to one port of a loopback address while it exists.
struct BlockedPort {
    table: String,
}

impl BlockedPort {
    fn new(target: SocketAddr) -> Self {
        let table = format!("table ip tribune_test_{}", target.port());
        // The port expires from the set, so that a test that is killed leaves nothing blocked.
        let set = format!("type inet_service; flags timeout; elements = {{ {} timeout 10m }}", target.port());
        let rule = format!("ip daddr {} tcp dport @ports drop", target.ip());
        let chain = format!("type filter hook input priority 0; {rule}");
        let script = format!("{table} {{ set ports {{ {set}; }}; chain input {{ {chain}; }}; }}");
        step("block the port", || succeeded(Command::new("nft").arg(script).output()?));
        Self { table }
    }
}

impl Drop for BlockedPort {
    fn drop(&mut self) {
        // A panic here would hide that of a failed test.
        let _ = Command::new("nft").arg(format!("delete {}", self.table)).status();
    }
}

fn client_with_instance(name: &str, server: &Machine, backend: &Backend) -> Machine {
    let client = Machine::new(name).joined(&server.invite("-client"));
    let check =
        json!({"HTTP": format!("http://{}/", backend.address()), "Interval": "10s", "FailuresBeforeCritical": 3});
    let agent = client.with_token(&server.management_token());
    step("register", || agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web", "Check": check})));
    client
}

fn serves(server: &Machine, count: usize) -> Result<()> {
    let addresses = server.agent().addresses("web.service")?;
    ensure!(addresses.len() == count, "expected {count} addresses: {addresses:?}");
    Ok(())
}
