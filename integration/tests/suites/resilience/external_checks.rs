//! Checks of nodes without an agent, through the death of the leader, the loss of its route, and a firewall.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Backend, Network};

use crate::fixtures::external_checks::{register, register_repeatedly, registration, status_omits};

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
    step("registering again revives nothing", || agent.denies_name("db.service"));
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

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn the_end_of_most_targets_casts_no_doubt_while_others_answer() {
    let network = Network::create(3).unwrap();
    let [ending, staying] = [1, 2].map(|at| Machine::on_host("target", &network.hosts()[at]).initialized());
    let enabled = json!({"external_checks": {"networks": [ending.address, staying.address]}});
    let server = Machine::on_host("server1", &network.hosts()[0]).configured(&enabled).initialized();
    let operator = server.operator();
    let tasks = ["task1", "task2", "task3", "task4", "task5", "task6"];
    for task in tasks {
        register(&operator, &registration(task, ending.http()));
    }
    for (service, target) in [("db", staying.https()), ("cache", staying.http()), ("queue", staying.http())] {
        register(&operator, &registration(service, target));
    }
    wait("the checks run", || contains(&operator.run("status")?, &["External checks: 9"]));
    server.wait_for_dns();
    hold("they pass", 2, || operator.resolves("task1.service", &[&ending.address.to_string()]));

    network.cut(0, 1).unwrap();
    wait("the tasks leave DNS", || tasks.iter().try_for_each(|task| operator.denies_name(&format!("{task}.service"))));
    network.cut_port(0, 2, staying.https().port()).unwrap();
    wait("so does a database that dies later", || operator.denies_name("db.service"));
    step("the others stay", || operator.resolves("cache.service", &[&staying.address.to_string()]));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_registration_can_be_repeated_at_any_entry_point() {
    let enabled = json!({"external_checks": {"networks": ["127.0.0.1/32"]}});
    let leader = Machine::new("server1").configured(&enabled).initialized();
    let follower = Machine::new("server2").configured(&enabled).joined(&leader.invite("-server"));
    let client = Machine::new("client1").joined(&leader.invite("-client"));
    let remote = Machine::new("remote1").federated(&leader.invite("-datacenter=dc2"));
    let backend = Backend::start("db", Ipv4Addr::LOCALHOST).unwrap();
    for machine in [&follower, &client, &remote] {
        register_repeatedly(&machine.with_token(&leader.management_token()), "?dc=dc1", backend.address());
    }
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_firewall_that_admits_only_the_former_leader_empties_no_service() {
    let network = Network::create(4).unwrap();
    let hosts = network.hosts();
    let target = Machine::on_host("target", &hosts[3]).initialized();
    let address = target.address.to_string();
    let enabled = json!({"external_checks": {"networks": [address]}});
    let mut admitted = Machine::on_host("server1", &hosts[0]).configured(&enabled).initialized();
    let join = |at: usize| {
        let machine = Machine::on_host(&format!("server{}", at + 1), &hosts[at]).configured(&enabled);
        machine.joined(&admitted.invite("-server"))
    };
    let others = [join(1), join(2)];
    wait("three voters", || admitted.has_voters(3));
    network.part(&[1, 2], &[3]).unwrap();
    let agent = others[0].with_token(&admitted.management_token());
    register(&agent, &registration("db", SocketAddr::from((target.address, 8500))));
    let resolves = || agent.resolves("db.service", &[&address]);
    wait("the service resolves", resolves);

    step("elect another leader", || admitted.operator().run("operator raft transfer-leader"));
    hold("the service stays", 10, resolves);
    let leader = step("find the leader", || Ok(agent.get("/v1/status/leader")?.text()));
    let leader = others.iter().find(|it| leader.contains(&format!("{}:", it.address))).unwrap();
    let warning = format!("The leader, {}, cannot reach the target of 1 check (on db)", leader.name);
    wait("status names the server", || contains(&agent.run("status")?, &[&warning]));

    admitted.stop();
    hold("also while the admitted server restarts", 8, resolves);
    admitted.start();
    hold("and afterward", 8, resolves);

    network.cut(0, 3).unwrap();
    wait("a target that no server reaches fails", || agent.denies_name("db.service"));
    network.heal().unwrap();
    wait("it returns", resolves);
    wait("the warning ends", || status_omits(&agent, "cannot reach the target"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hanging_checks_on_a_shared_node_do_not_hide_the_failure_of_a_neighbor() {
    let enabled = json!({"external_checks": {"networks": ["127.0.0.1/32"]}});
    let server = Machine::new("server1").configured(&enabled).initialized();
    let operator = server.operator();
    let mute = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut db = Backend::start("db", Ipv4Addr::LOCALHOST).unwrap();
    let meta = json!({"external-node": "true"});
    register(&operator, &json!({"Node": "db", "Address": "127.0.0.1", "NodeMeta": meta}));

    let definition = json!({"UDP": mute.local_addr().unwrap(), "Interval": "1s", "Timeout": "60s"});
    let check = |id| json!({"CheckID": format!("c{id}"), "Name": "c", "ServiceID": "noisy", "Definition": definition});
    let checks: Vec<Value> = (0..1000).map(check).collect();
    let tenant = operator.using(&operator.create_token("noisy", r#"service "noisy" { policy = "write" }"#).unwrap());
    register(
        &tenant,
        &json!({"Node": "db", "SkipNodeUpdate": true, "Service": {"Service": "noisy"}, "Checks": checks}),
    );
    wait("they run", || contains(&operator.try_run("status")?.1, &["External checks: 1000"]));

    db.kill();
    register(&operator, &registration("db", db.address()));
    wait("the neighbor's failure is noticed", || operator.denies_name("db.service"));
}

/// Returns the external checks with their indexes.
fn stored_checks(agent: &Agent) -> Result<Vec<Value>> {
    let checks: Value = serde_json::from_str(&agent.get("/v1/health/state/any")?.text())?;
    Ok(checks.as_array().context("not a list")?.iter().filter(|check| check["CheckID"] == "tcp").cloned().collect())
}
