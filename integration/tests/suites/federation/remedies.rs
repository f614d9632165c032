//! Takes the remedies out of what invited datacenters print, and runs them where the text says.

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_remedies_for_a_lost_primary_work_as_printed() {
    let mut dc1 = Machine::new("dc1-1").initialized();
    let mut dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    wait_until_healthy(&dc2);
    dc1.kill();
    dc2.kill();
    dc2.start();
    dc2.wait_for_management();

    let create = "acl token create -policy-name=global-management";
    step("a global token is refused", || contains(&failure_of(&dc2, create)?, &["-local", "on a server of dc1"]));
    step("a local one works", || dc2.run(&format!("{create} -local")));

    let report = wait_for_problem(&dc2, "gone for good");
    assert!(!report.contains("never synced"), "{report}");
    let promotion = step("promote", || follow(&report, &[&dc2]));
    step("repeat it", || contains(&follow(&report, &[&dc2])?, &["federation remove dc1"]));
    step("the next steps work", || contains(&follow(&promotion, &[&dc2])?, &["Local: false", "dc1 is removed"]));
    wait_until_healthy(&dc2);

    dc1.start();
    dc1.wait_for_management();
    let invitation = dc2.invite("-datacenter=dc1");
    let refusal = dc1.join("-wan", &invitation).unwrap_err().to_string();
    step("follow what the former primary is told", || follow(&refusal, &[&dc1]));
    step("it joins with its configuration unchanged", || dc1.join("-wan", &invitation));
    wait("it is federated", || dc2.operator().reaches("dc1"));
    let token = step("create a global token", || dc2.operator().create_token("returned", ""));
    wait("it replicates from the new primary", || dc1.agent().accepts(&token));
    step("it has kept its keys", || dc1.run_as_root("kv get ready"));
    wait_until_healthy(&dc2);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_remedy_for_a_lost_server_works_as_printed() {
    // Autopilot would otherwise remove the server before the remedy does.
    let server = |name: &str| Machine::new(name).configured(&json!({"autopilot": {"cleanup_dead_servers": false}}));
    let first = server("server1").initialized();
    let second = server("server2").joined(&first.invite("-server"));
    let mut third = server("server3").joined(&first.invite("-server"));
    wait("all servers vote", || first.has_voters(3));

    third.kill();
    let report = wait_for_problem(&first, "invite -server -replace=server3");
    let remedy = Regex::new("afterward run `sudo tribune ([^`]+)`").unwrap().captures(&report).expect(&report);
    step("follow it without a token", || second.run_as_root(&remedy[1]));
    wait("the server has left Raft", || {
        let peers = first.run("operator raft list-peers")?;
        ensure!(!peers.contains(&third.rpc().to_string()), "{peers}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_remedies_for_a_removed_or_lost_site_work_as_printed() {
    let dc1 = Machine::new("dc1-1").initialized();
    let dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let mut dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    wait_until_healthy(&dc2);

    step("remove dc2", || dc1.run("federation remove dc2"));
    let report = wait_for_problem(&dc2, "If dc2 was removed");
    let remedy = report.split("If dc2 was removed").nth(1).unwrap().split(". ").next().unwrap();
    step("follow what the removed site is told", || follow(remedy, &[&dc1, &dc2]));
    wait_until_healthy(&dc2);

    step("remove it again", || dc1.run("federation remove dc2"));
    wait_for_problem(&dc2, "If dc2 was removed");
    step("follow the refusal to admit it", || follow(&failure_of(&dc1, "federation add dc2")?, &[&dc1, &dc2]));
    wait_until_healthy(&dc2);

    dc3.kill();
    let report = wait_for_problem(&dc2, "federation remove dc3");
    step("follow what a secondary is told about another", || follow(&report, &[&dc1, &dc2]));
    wait_until_healthy(&dc2);
}

/// Runs each command in `text` on the server of the datacenter that it names, and returns their output.
fn follow(text: &str, servers: &[&Machine]) -> Result<String> {
    let remedy = Regex::new("`sudo tribune ([^`]+)` on a server of ([a-z0-9]+)")?;
    ensure!(remedy.is_match(text), "no remedy in: {text}");
    let mut invitation = String::new();
    let mut output = String::new();
    for found in remedy.captures_iter(text) {
        let command = &found[1];
        let server = servers.iter().find(|server| server.name.starts_with(&found[2]));
        let server = server.with_context(|| format!("a remedy needs a lost server: {text}"))?;
        if let Some(flags) = command.strip_prefix("invite ") {
            invitation = server.invite(flags);
        } else if let Some(flags) = command.strip_prefix("join ") {
            output += &server.join(&flags.replace("-invite-file=FILE", ""), &invitation).context(text.to_owned())?;
        } else {
            output += &server.run(command).context(text.to_owned())?;
        }
    }
    Ok(output)
}

fn failure_of(server: &Machine, command: &str) -> Result<String> {
    match server.run(command) {
        Ok(output) => bail!("{command} has succeeded: {output}"),
        Err(error) => Ok(error.to_string()),
    }
}

fn wait_for_problem(server: &Machine, text: &str) -> String {
    let mut report = String::new();
    wait("status reports the problem", || {
        report = failure_of(server, "status")?;
        contains(&report, &[text])
    });
    report
}

fn wait_until_healthy(server: &Machine) {
    wait("status reports no problem", || server.run("status").map(drop));
}
