//! An instance is served only on check results that its agent has obtained and can deliver.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Backend, BlockedPort};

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
fn the_last_instances_of_a_service_stay_while_their_agent_is_stalled() {
    let mut failing = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let healthy = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let server = Machine::new("server").initialized();
    let client = client_with_instance("client", &server, &failing);
    let database = json!({"Name": "db"});
    client.with_token(&server.management_token()).ok("PUT", "/v1/agent/service/register", &database).unwrap();
    register_instance(&server, &server, &healthy);
    wait("both instances are in DNS", || serves(&server, 2));

    let blocked = step("block the port", || BlockedPort::new(&[], &[server.rpc()]));
    failing.kill();
    wait("the instance that has an alternative leaves DNS", || serves(&server, 1));
    hold("the last instance stays", 3, || server.agent().resolves("db.service", &[&client.address.to_string()]));
    step("status names the agent", || server.operator().reports(&["The agent of client cannot deliver"]));

    failing.revive().unwrap();
    drop(blocked);
    wait("the instance returns", || serves(&server, 2));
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

fn client_with_instance(name: &str, server: &Machine, backend: &Backend) -> Machine {
    let client = Machine::new(name).joined(&server.invite("-client"));
    register_instance(&client, server, backend);
    client
}

fn register_instance(host: &Machine, server: &Machine, backend: &Backend) {
    let check =
        json!({"HTTP": format!("http://{}/", backend.address()), "Interval": "10s", "FailuresBeforeCritical": 3});
    let agent = host.with_token(&server.management_token());
    step("register", || agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web", "Check": check})));
}

fn serves(server: &Machine, count: usize) -> Result<()> {
    let addresses = server.agent().addresses("web.service")?;
    ensure!(addresses.len() == count, "expected {count} addresses: {addresses:?}");
    Ok(())
}
