//! Restores of a datacenter whose servers are still running or return, and the ways back from them.

use std::net::Ipv4Addr;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{BlockedPort, ShiftedClock};

use super::backups::{restore, save};

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_running_site_is_not_restored_behind_a_firewall() {
    let primary = Machine::new("dc1-1").initialized();
    let secondary = Machine::new("dc2-1").federated(&primary.invite("-datacenter=dc2"));
    let restricted = Machine::new("dc3-1").federated(&primary.invite("-datacenter=dc3 -restricted"));
    for (site, name) in [(&secondary, "dc2"), (&restricted, "dc3")] {
        wait("the primary reaches it", || primary.operator().reaches(name));
        wait("it reaches the primary", || site.operator().reaches("dc1"));
    }

    let spare = Machine::new("spare");
    let before = spare.files();
    // Commands connect from this address, and agents from their own.
    let block = |port| step("block the port", || BlockedPort::new(&[Ipv4Addr::LOCALHOST], &[port]));
    for site in [&primary, &secondary, &restricted] {
        let is_refused = |reason: &str| {
            let error = restore(&spare, site, "").unwrap_err().to_string();
            assert!(error.contains(reason) && spare.files() == before, "{}: {error}", site.name);
        };
        save(site);
        let _rpc = block(site.rpc());
        is_refused(&format!("still responds at {}", site.wan()));
        let _wan = block(site.wan());
        is_refused("still responds to datacenter dc");
    }
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_primary_and_a_secondary_win_their_names_back_from_forced_copies() {
    let dc1 = Machine::new("dc1-1").initialized();
    // It accepts no connections, so the others reach it through reverse tunnels.
    let dc2 = Machine::new("dc2-1");
    let _firewall = [dc2.rpc(), dc2.wan()].map(|port| step("block the port", || BlockedPort::new(&[], &[port])));
    let dc2 = dc2.federated(&dc1.invite("-datacenter=dc2"));
    let dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    let token = dc1.management_token();
    let observer = dc3.with_token(&token);

    for (original, name) in [(&dc2, "dc2"), (&dc1, "dc1")] {
        let local = original.with_token(&token);
        let newer = format!("/v1/kv/newer?dc={name}");
        wait("the sites are linked", || observer.get(&format!("/v1/kv/ready?dc={name}")).map(drop));
        wait("in both directions", || local.get("/v1/kv/ready?dc=dc3").map(drop));
        save(original);
        step("write newer data", || local.ok("PUT", "/v1/kv/newer", &json!(1)));
        let mut copy = Machine::new("spare");
        let refusal = restore(&copy, original, "").unwrap_err().to_string();
        assert!(refusal.contains("still responds"), "{refusal}");
        step("force a restore", || restore(&copy, original, "-force"));
        copy.start();
        wait("the copy has the name", || observer.fails("GET", &newer, 404, ""));

        let mut report = String::new();
        for agent in [&observer, &copy.with_token(&token), &local] {
            wait("status asks first", || advice_of(agent, &[&copy], &[original]).map(|text| report = text));
        }
        copy.kill();
        go_back(original, &report);
        wait("the original has the name", || observer.get(&newer).map(drop));
        let created = step("create a token", || dc1.operator().ok("PUT", "/v1/acl/token", &json!({}))?.json());
        for site in [&dc1, &dc2, &dc3] {
            let holder = site.with_token(created["SecretID"].as_str().unwrap());
            wait("it is replicated", || holder.get("/v1/acl/token/self").map(drop));
            wait("the site is healthy", || site.run_as_root("status").map(drop));
        }

        copy.start();
        wait("the copy is the former server now", || advice_of(&observer, &[original], &[&copy]).map(drop));
        hold("the original keeps the name", 3, || observer.get(&newer).map(drop));
        let reset = format!("reset -force -config-dir={}", copy.path("config").display());
        step("erase the copy", || succeeded(tribune(&reset).output()?));
        step("the original is unharmed", || observer.ok("PUT", &newer, &json!(2)));
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_manual_has_a_way_back_from_a_copy_whose_clock_was_ahead() {
    let dc1 = Machine::new("dc1-1").initialized();
    let dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    let observer = dc3.with_token(&dc1.management_token());
    let clock = step("build a clock", ShiftedClock::create);
    clock.shift(2 * 3600).unwrap();

    for (original, name, deciders) in [(&dc2, "dc2", &[&dc1][..]), (&dc1, "dc1", &[&dc2, &dc3])] {
        let local = original.with_token(&dc1.management_token());
        let newer = format!("/v1/kv/newer?dc={name}");
        wait("the sites are linked", || observer.get(&format!("/v1/kv/ready?dc={name}")).map(drop));
        wait("in both directions", || local.get("/v1/kv/ready?dc=dc3").map(drop));
        save(original);
        step("write newer data", || local.ok("PUT", "/v1/kv/newer", &json!(1)));
        let mut copy = Machine::new("spare");
        let [backup, secret] = ["backup", "secret"].map(|file| original.path(file).display().to_string());
        let mut init = copy.host_command(&format!("init -force -restore={backup} -secret-file={secret}"));
        step("force a restore", || succeeded(init.envs(clock.environment()).output()?));
        copy.start();
        let mut report = String::new();
        wait("status asks first", || advice_of(&local, &[&copy], &[original]).map(|text| report = text));

        copy.kill();
        go_back(original, &report);
        hold("the restore is not the latest", 4, || advice_of(&local, &[&copy], &[original]).map(drop));
        for site in deciders {
            step("admit the former servers", || site.run_as_root(&format!("federation add {name}")));
        }
        wait("the original has the name", || observer.get(&newer).map(drop));
        for site in [&dc1, &dc2, &dc3] {
            wait("the site is healthy", || site.run_as_root("status").map(drop));
        }
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_link_notices_that_the_former_owner_responds_at_the_address_of_the_rebuild() {
    let original = Machine::new("dc1-1").initialized();
    let dc2 = Machine::new("dc2-1").federated(&original.invite("-datacenter=dc2"));
    let observer = dc2.with_token(&original.management_token());
    wait("the sites are linked", || observer.get("/v1/kv/ready?dc=dc1").map(drop));
    wait("in both directions", || original.operator().get("/v1/kv/ready?dc=dc2").map(drop));
    save(&original);

    // The operator has copied a configuration that names the site's public address.
    let public = json!({"advertise_addr_wan": original.address});
    let mut copy = Machine::new("spare").with_ports_of(&original).configured(&public);
    step("force a restore", || restore(&copy, &original, "-force"));
    copy.start();
    wait("status names the cause", || contains(&status_of(&observer)?, &["dc1 has been unreachable", "was rebuilt"]));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_rebuild_at_a_lost_address_is_not_listed_among_the_former_servers() {
    let mut first = Machine::new("dc1-1").initialized();
    let token = first.management_token();
    let join = |name| Machine::new(name).with_ports_of(&first).joined(&first.invite("-server"));
    let [mut second, mut third] = ["dc1-2", "dc1-3"].map(join);
    let client = Machine::new("dc1-client").with_ports_of(&first).joined(&first.invite("-client"));
    let dc2 = Machine::new("dc2-1").federated(&first.invite("-datacenter=dc2"));
    let readers = [(client.with_token(&token), "/v1/kv/newer"), (dc2.with_token(&token), "/v1/kv/newer?dc=dc1")];
    wait("all servers vote", || first.has_voters(3));
    wait("the sites are linked", || first.operator().get("/v1/kv/ready?dc=dc2").map(drop));
    save(&first);
    step("write newer data", || first.operator().ok("PUT", "/v1/kv/newer", &json!(1)));
    for server in [&mut first, &mut second, &mut third] {
        server.kill();
    }

    let mut rebuilt = Machine::new("dc1-new").with_ports_of(&first).at_address(first.address);
    step("restore", || restore(&rebuilt, &first, ""));
    rebuilt.start();
    wait("both use the rebuild", || readers.iter().try_for_each(|(agent, key)| agent.fails("GET", key, 404, "")));
    second.start();
    third.start();
    let mut report = String::new();
    for observer in [&dc2, &rebuilt] {
        let agent = observer.with_token(&token);
        wait("status lists the two", || advice_of(&agent, &[&rebuilt], &[&second, &third]).map(|text| report = text));
    }
    wait("a former server asks too", || contains(&status_of(&second.with_token(&token))?, &["intended"]));

    rebuilt.kill();
    // A server that the rebuild has refused exits once it is accepted again, and systemd restarts it.
    for server in [&mut second, &mut third] {
        server.kill();
        server.start();
    }
    go_back(&second, &report);
    wait("the other site has the newer data", || readers[1].0.get(readers[1].1).map(drop));
    wait("point the client at them", || client.run_as_root(&format!("join {}", second.gossip())).map(drop));
    wait("so has the client", || readers[0].0.get(readers[0].1).map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_recovered_server_reports_returned_servers_once() {
    let mut survivor = Machine::new("dc1-1").initialized();
    let operator = survivor.operator();
    let join = |name| Machine::new(name).joined(&survivor.invite("-server"));
    let [mut second, mut third] = ["dc1-2", "dc1-3"].map(join);
    let dc2 = Machine::new("dc2-1").federated(&survivor.invite("-datacenter=dc2"));
    let observer = dc2.with_token(&survivor.management_token());
    wait("all servers vote", || survivor.has_voters(3));
    wait("the sites are linked", || operator.get("/v1/kv/ready?dc=dc2").map(drop));
    for server in [&mut survivor, &mut second, &mut third] {
        server.kill();
    }

    let own = format!("{}={}", survivor.read("data/node-id").trim(), survivor.rpc());
    let recover = format!("operator raft recover -data-dir={} -server={own}", survivor.path("data").display());
    step("recover", || succeeded(tribune(&recover).output()?));
    survivor.start();
    wait("the other site uses it", || observer.ok("PUT", "/v1/kv/newer?dc=dc1", &json!(1)).map(drop));
    second.start();
    third.start();
    for agent in [&observer, &operator] {
        wait("status asks", || contains(&status_of(agent)?, &["Was that rebuild intended?"]));
    }
    hold("only once", 15, || {
        let report = status_of(&operator)?;
        ensure!(report.matches("Was that rebuild intended?").count() == 1, "{report}");
        Ok(())
    });
}

fn status_of(agent: &Agent) -> Result<String> {
    Ok(agent.try_run("status")?.1)
}

/// Returns the output of `status`, if it names exactly these servers, and asks before it advises a reset.
fn advice_of(agent: &Agent, new: &[&Machine], former: &[&Machine]) -> Result<String> {
    let report = status_of(agent)?;
    let list = |servers: &[&Machine]| servers.iter().map(|it| it.wan().to_string()).collect::<Vec<_>>().join(", ");
    contains(&report, &[&format!("its former servers ({})", list(former)), &format!("new servers ({})", list(new))])?;
    let question = report.find("Was that rebuild intended?");
    ensure!(question.is_some() && question < report.find("reset"), "{report}");
    Ok(report)
}

/// Runs the two commands of the way back, as `status` has printed them, with the file in the server's own directory.
fn go_back(server: &Machine, report: &str) {
    let pattern =
        Regex::new("`sudo tribune (snapshot save \\S+)` and then `sudo tribune (snapshot restore \\S+)`").unwrap();
    let found = step("find the way back", || pattern.captures(report).with_context(|| report.to_owned()));
    let file = server.path("latest.snap").display().to_string();
    // Restores are ordered by whole seconds, and a test can get here within the second of the copy's restore.
    let unix_seconds = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let second = unix_seconds();
    wait("the next second", || (unix_seconds() > second).then_some(()).context("still the same"));
    wait("save", || server.run_as_root(&found[1].replace("latest.snap", &file)).map(drop));
    step("restore", || server.run_as_root(&found[2].replace("latest.snap", &file)));
}
