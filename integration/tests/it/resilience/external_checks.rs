//! Checks of nodes without an agent, through the death of the leader and the loss of its route.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Backend, Network};

use crate::external_checks::{register, registration, status_omits};

const LOCALHOST: &[&str] = &["127.0.0.1"];

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_new_leader_continues_the_checks_without_a_flap() {
    let enabled = json!({"external_checks": {"networks": ["127.0.0.1/32"], "failures_before_critical": 3}});
    let first = Machine::new("server1").configured(&enabled).initialized();
    let token = first.management_token();
    let join = |name| Machine::new(name).configured(&enabled).joined(&first.invite("-server"));
    let others = [join("server2"), join("server3")];
    wait("three voters", || first.has_voters(3));
    let client = Machine::new("client1").joined(&first.invite("-client"));
    let remote = Machine::new("remote1").federated(&first.invite("-datacenter=dc2"));
    let agent = client.with_token(&token);
    let remote = remote.with_token(&token);
    let mut servers = vec![first];
    servers.extend(others);

    let [mut db, mut cache, mut task] =
        ["db", "cache", "task"].map(|it| Backend::start(it, Ipv4Addr::LOCALHOST).unwrap());
    register(&agent, &registration("db", db.address()));
    register(&agent, &registration("cache", cache.address()));
    wait("the other site finds it", || remote.resolves("db.service.dc1", LOCALHOST));
    db.kill();
    wait("a dead instance leaves DNS", || agent.denies_name("db.service"));
    wait("also at the other site", || remote.denies_name("db.service.dc1"));
    wait("every host sees the count", || contains(&agent.run("status")?, &["External checks: 2"]));

    let before = step("read the checks", || stored_checks(&agent));
    let leader = step("find the leader", || Ok(agent.get("/v1/status/leader")?.text()));
    servers.iter_mut().find(|it| leader.contains(&format!("{}:", it.address))).unwrap().kill();
    wait("a new leader", || agent.ok("PUT", "/v1/kv/probe", &json!(1)).map(drop));
    hold("no check is written", 6, || {
        ensure!(stored_checks(&agent)? == before, "a check has changed");
        Ok(())
    });

    register(&agent, &registration("db", db.address()));
    wait("registering again is undone", || agent.denies_name("db.service"));
    db.revive().unwrap();
    cache.kill();
    wait("the new leader sees a recovery", || agent.resolves("db.service", LOCALHOST));
    wait("and a failure", || agent.denies_name("cache.service"));

    let mut removable = registration("task", task.address());
    removable["Checks"][0]["Definition"]["DeregisterCriticalServiceAfter"] = json!("1m");
    task.kill();
    register(&agent, &removable);
    let instances = || agent.get("/v1/catalog/service/task").map(|response| response.text());
    hold("a critical instance stays for its period", 55, || contains(&instances()?, &["task"]));
    wait("and is then deregistered", || {
        ensure!(!instances()?.contains("task"), "it is still registered");
        Ok(())
    });
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_leader_without_a_route_keeps_the_last_instances() {
    // The targets are the HTTP ports of two other hosts.
    let network = Network::create(3).unwrap();
    let enabled = json!({"external_checks": {"networks": ["0.0.0.0/0"]}});
    let server = Machine::on_host("server1", &network.hosts()[0]).configured(&enabled).initialized();
    let targets = [1, 2].map(|at| Machine::on_host("target", &network.hosts()[at]).initialized());
    let [near, far] = [0, 1].map(|at| SocketAddr::from((targets[at].address, 8500)));
    let operator = server.operator();
    let services = [("db", near), ("cache", near), ("queue", far)];
    for (service, target) in services {
        register(&operator, &registration(service, target));
    }
    let all_resolve = || {
        let resolves =
            |(name, at): &(&str, SocketAddr)| operator.resolves(&format!("{name}.service"), &[&at.ip().to_string()]);
        services.iter().try_for_each(resolves)
    };
    wait("the checks run", || contains(&operator.run("status")?, &["External checks: 3"]));
    wait("the services resolve", all_resolve);

    network.part(&[0], &[1, 2]).unwrap();
    hold("no service is emptied", 10, all_resolve);
    wait("status says why", || contains(&operator.run("status")?, &["gets no answer for 3 checks", "lost its route"]));
    wait("the health is unknown", || {
        contains(&operator.get("/v1/health/node/db")?.text(), &["tribune-unreachable:db"])
    });
    hold("they still resolve", 5, all_resolve);
    network.heal().unwrap();
    hold("also while the route returns", 6, all_resolve);
    wait("the warning ends", || status_omits(&operator, "lost its route"));
    step("the marks are gone", || {
        ensure!(!operator.get("/v1/health/state/any")?.text().contains("tribune-unreachable"), "a mark is left");
        Ok(())
    });

    network.cut(0, 2).unwrap();
    wait("a single silent host fails", || operator.denies_name("queue.service"));
}

/// Returns the external checks with their indexes.
fn stored_checks(agent: &Agent) -> Result<Vec<Value>> {
    let checks: Value = serde_json::from_str(&agent.get("/v1/health/state/any")?.text())?;
    Ok(checks.as_array().context("not a list")?.iter().filter(|check| check["CheckID"] == "tcp").cloned().collect())
}
