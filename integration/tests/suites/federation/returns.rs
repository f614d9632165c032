//! An enrolled host comes back by itself, and only `expel` or a successor keeps it out.
//! `gate/healing.rs` combines these cases.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use regex::Regex;
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::{MANAGEMENT_FILE, Machine, succeeded, tribune};
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{ShiftedClock, eventually};

use super::ca_rotation::three_servers;
use crate::resilience::backups::{restore, save};

const HOUR: i64 = 3600;

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_returns_after_a_long_absence_unless_its_name_was_taken() {
    // The timeout also applies to the successor, which needs about 4 s: it can join only when the displaced host has
    // left gossip.
    let server = Machine::new("server-1").configured(&json!({"reconnect_timeout": "10s"})).initialized();
    let invitation = server.invite("-client -uses=2");
    let [mut returning, mut displaced] = ["web1", "web2"].map(|name| Machine::new(name).joined(&invitation));
    returning.kill();
    displaced.kill();
    wait("their nodes are removed", || server.agent().denies_name("web1.node"));
    let invitation = server.invite("-client");
    let mut successor = Machine::new("web2");
    wait("a name is free", || successor.join("", &invitation).map(drop));

    returning.start();
    displaced.start();
    returning.wait_for_dns();
    wait("the other one learns why not", || contains(&displaced.read("log"), &["no longer enrolled"]));
    successor.start();
    successor.wait_for_dns();
    step("both are present", || {
        contains(&server.run("invite hosts")?, &["web1 client present", "web2 client present"])
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_running_host_whose_node_is_removed_registers_it_again() {
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    let address = client.address.to_string();
    // Each round would otherwise wait a minute for the periodic sync.
    let deadline = Duration::from_secs(30);
    for _ in 0..3 {
        let has_node = || Ok(server.agent().resolves("web1.node", &[&address]).is_ok());
        eventually("the node exists", deadline, has_node).unwrap();
        step("remove it", || server.operator().ok("PUT", "/v1/catalog/deregister", &json!({"Node": "web1"})));
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_rolling_restart_with_leave_keeps_all_voters_and_hosts() {
    let mut servers = three_servers();
    let token = servers[0].management_token();
    let mut client = Machine::new("client-1").joined(&servers[0].invite("-client"));
    fs::write(client.path(MANAGEMENT_FILE), &token).unwrap();
    for machine in servers.iter_mut().chain([&mut client]) {
        fs::write(machine.path(MANAGEMENT_FILE), &token).unwrap();
        step("leave", || machine.run_as_root("leave"));
        wait("it exits", || machine.exit_code().map(drop));
        machine.kill();
        machine.start();
        machine.wait_for_dns();
        wait("the datacenter is whole", || machine.has_voters(3).and_then(|()| machine.run("status").map(drop)));
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_that_was_replaced_serves_no_client_and_reports_why() {
    let [first, _second, mut replaced] = three_servers();
    let mut client = Machine::new("client-1").joined(&first.invite("-client"));
    replaced.kill();
    wait("remove it", || {
        first.run("force-leave dc1-3")?;
        first.has_voters(2)
    });
    let _successor = Machine::new("dc1-3").joined(&first.invite("-server -replace=dc1-3"));
    wait("register what it has missed", || first.operator().register("web", "10.1.0.1"));

    replaced.start();
    client.kill();
    client.start();
    wait("the client resolves", || client.agent().resolves("web.service", &["10.1.0.1"]));
    // A server without a leader starts to answer after five seconds.
    hold("no host denies the service", 12, || {
        client.agent().resolves("web.service", &["10.1.0.1"])?;
        ensure!(replaced.agent().denies_name("web.service").is_err(), "the replaced server denies it");
        Ok(())
    });
    let error = replaced.run_as_root("status").unwrap_err().to_string();
    step("its status has the reason", || contains(&error, &["no longer enrolled", "tribune reset"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_that_was_replaced_keeps_no_client_from_its_cache_in_an_outage() {
    let [mut first, mut second, mut replaced] = three_servers();
    let client = Machine::new("client-1").joined(&first.invite("-client"));
    fs::write(client.path(MANAGEMENT_FILE), first.management_token()).unwrap();
    replaced.kill();
    let mut successor = Machine::new("dc1-3").joined(&first.invite("-server -replace=dc1-3"));
    wait("the successor votes", || first.has_voters(3));
    wait("register a service", || first.operator().register("web", "10.1.0.1"));
    let finds_service = || {
        let response = client.operator().send("GET", "/v1/catalog/service/web", &Value::Null)?;
        contains(&response.text(), &["10.1.0.1"])
    };

    // The servers fail between their first refusal and the second, after which it would leave gossip.
    replaced.start();
    wait("it learns that it was replaced", || {
        finds_service()?;
        contains(&replaced.run_as_root("status").unwrap_or_else(|error| error.to_string()), &["no longer enrolled"])
    });
    for server in [&mut first, &mut second, &mut successor] {
        server.kill();
    }
    hold("the client answers from its cache", 20, finds_service);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn hosts_find_a_server_that_was_restored_at_a_new_address() {
    let mut lost = Machine::new("server-1").initialized();
    let invitation = lost.invite("-client -uses=3");
    let [by_command, mut by_configuration] = ["web1", "web2"].map(|name| Machine::new(name).joined(&invitation));
    save(&lost);
    let mut newer = Machine::new("web3").joined(&invitation);
    lost.kill();

    let mut server = Machine::new("server-2").with_ports_of(&lost);
    step("restore", || restore(&server, &lost, ""));
    fs::write(server.path(MANAGEMENT_FILE), lost.management_token()).unwrap();
    server.start();
    wait("status names the hosts", || server.operator().reports(&["no contact", "web1", "web2"]));

    step("join by address", || by_command.run_as_root(&format!("join {}", server.gossip())));
    by_configuration.kill();
    let mut by_configuration = by_configuration.configured(&json!({"retry_join": [server.gossip()]}));
    by_configuration.start();
    for client in [&by_command, &by_configuration] {
        wait("it uses the new server", || client.agent().resolves("server-2.node", &[&server.address.to_string()]));
    }

    newer.kill();
    step("a host that the backup lacks joins again", || newer.join("", &server.invite("-client")));
    newer.start();
    newer.wait_for_dns();
    wait("the datacenter is healthy", || contains(&server.run("status")?, &["dc1: healthy"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn gossip_creates_no_node_that_would_block_a_name() {
    let server = Machine::new("server-1").initialized();
    let keys: Vec<String> = serde_json::from_str(&server.read("data/serf/local.keyring")).unwrap();
    let changes = json!({"encrypt": keys[0], "retry_join": [server.gossip()], "ports": {"https": -1}});
    let mut member = Machine::unattended("web1").configured(&changes);
    member.start();
    wait("it gossips", || contains(&server.run("members")?, &["web1"]));
    // A new server answers SERVFAIL until it has resolved its DNS token.
    server.wait_for_dns();
    hold("it gets no node", 4, || server.agent().denies_name("web1.node"));
    step("status names it", || contains(&server.run("status")?, &["not enrolled", "web1"]));
    step("its name is free", || Machine::new("web1").join("", &server.invite("-client")));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_works_whatever_its_clock_shows_at_boot() {
    let clock = step("build the clock", ShiftedClock::create);
    let [first, _second, mut server] = three_servers();
    let mut client = Machine::new("client-1").joined(&first.invite("-client"));
    for seconds in [-2 * HOUR, -400 * 24 * HOUR, 10 * 24 * HOUR] {
        clock.shift(seconds).unwrap();
        for machine in [&mut client, &mut server] {
            machine.kill();
            machine.start_with_environment(&clock.environment());
            let application = machine.with_token(&first.management_token());
            wait("it writes", || application.ok("PUT", "/v1/kv/a", &json!(seconds)).map(drop));
            machine.wait_for_dns();
        }
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_changed_domain_or_name_is_refused_before_the_agent_starts() {
    let mut server = Machine::new("server-1");
    step("init", || succeeded(server.host_command("init").output()?));
    let validate = format!("validate {}", server.path("config").display());
    for (changes, remedy) in
        [(json!({"domain": "corp"}), "alt_domain"), (json!({"node_name": "other"}), "tribune reset")]
    {
        fs::write(server.path("config/90-change.json"), changes.to_string()).unwrap();
        let error = succeeded(tribune(&validate).output().unwrap()).unwrap_err().to_string();
        step("validate has the remedy", || contains(&error, &["must stay", remedy]));
        server.start();
        wait("the agent exits", || server.exit_code().map(drop));
        server.kill();
    }
    fs::write(server.path("config/90-change.json"), json!({"alt_domain": "corp"}).to_string()).unwrap();
    step("the remedy is valid", || succeeded(tribune(&validate).output()?));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn status_warns_about_the_ending_invitation_of_a_group_until_it_is_revoked() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=3");
    let _hosts = ["web1", "web2"].map(|name| Machine::new(name).joined(&invitation));
    wait("status warns", || {
        contains(&server.run("status")?, &["has been used 2 of 3 times", "tribune invite -client"])
    });

    let _last = Machine::new("web3").joined(&invitation);
    let expiring = server.invite("-client -uses=100 -ttl=1s");
    wait("the other one expires", || server.lists(&expiring, "expired", 0));
    let report = step("status", || server.run("status"));
    step("both warnings stay", || contains(&report, &["3 of 3 times. New hosts cannot", "ago. New hosts cannot"]));

    server.invite("-client -uses=100 -ttl=720h");
    for command in Regex::new("invite revoke [0-9a-f-]+").unwrap().find_iter(&report) {
        step("revoke as advised", || server.run(command.as_str()));
    }
    let report = step("status", || server.run("status"));
    assert!(!report.contains("cannot join"), "{report}");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn reset_frees_the_name_of_a_stopped_host_but_not_of_the_original_of_a_clone() {
    let server = Machine::new("server-1").initialized();
    let mut host = Machine::new("web1").joined(&server.invite("-client"));
    let reset = |machine: &Machine| {
        succeeded(tribune(&format!("reset -config-dir={}", machine.path("config").display())).output()?)
    };

    let clone = Machine::new("web1");
    fs::create_dir(clone.path("data")).unwrap();
    for file in ["config/00-agent.hcl", "data/host-key.json", "data/server-addresses.json"] {
        let own_paths =
            host.read(file).replace(host.path("data").to_str().unwrap(), clone.path("data").to_str().unwrap());
        fs::write(clone.path(file), own_paths).unwrap();
    }
    step("the clone is only erased", || contains(&reset(&clone)?, &["still seems to run", "was reset"]));
    step("the original stays", || contains(&server.run("invite hosts")?, &["web1 client present"]));

    host.kill();
    wait("it has failed", || contains(&server.run("members")?, &["failed"]));
    step("reset it", || reset(&host));
    step("its node is gone", || contains(&server.run("invite hosts")?, &["web1 client absent"]));
    step("its name is free", || Machine::new("web1").join("", &server.invite("-client")));
}
