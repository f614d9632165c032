//! Starting over: `tribune reset`, and `tribune init` on a server that was reinstalled.

use std::fs;
use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::{
    AGENT_FILE, CA_KEY_FILE, HOST_KEY_FILE, Machine, OVERRIDES_FILE, succeeded, tribune,
};
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_reset_costs_neither_the_leader_nor_the_only_copy() {
    let mut first = Machine::new("server-1").initialized();
    let mut second = Machine::new("server-2").joined(&first.invite("-server"));
    let mut client = Machine::new("client-1").joined(&first.invite("-client"));
    wait("both servers vote", || first.has_voters(2));
    wait("each is the other's peer", || has_peers(&first, "1"));
    step("reset a client", || resets(&mut client, "reset"));
    step("repeat that", || resets(&mut client, "reset"));
    step("its name is free", || client.join("", &first.invite("-client")));

    second.kill();
    step("a stopped voter stays", || refuses(&second, "may need its vote"));
    step("so does the last running one", || refuses(&first, "may need this server"));
    second.start();
    wait("the datacenter recovers", || first.operator().run("status").map(drop));

    step("an error advises the reset", || second.fails_to_join("", &first.invite("-client"), "sudo tribune reset"));
    step("reset the second server", || resets(&mut second, "reset"));
    first.wait_for_management();
    wait("the first server votes alone", || first.has_voters(1));
    step("the only server stays", || refuses(&first, "the only server"));
    first.wait_for_management();

    let replica = Machine::new("replica-1").configured(&json!({"read_replica": true}));
    let mut replica = replica.joined(&first.invite("-server"));
    step("a read replica is no peer", || has_peers(&first, "0"));
    step("nor can it take over", || refuses(&first, "the only server"));
    step("reset the read replica", || resets(&mut replica, "reset"));
    let output = step("force the reset of the only server", || resets(&mut first, "reset -force"));
    assert!(
        output.contains("was the only server") && !output.contains("invite") && !output.contains("expel"),
        "{output}"
    );
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_datacenter_notices_a_second_init_and_its_advice_brings_the_server_back() {
    let mut first = Machine::new("server-1").initialized();
    let invitation = first.invite("-server -uses=2");
    let second = Machine::new("server-2").joined(&invitation);
    let _third = Machine::new("server-3").joined(&invitation);
    wait("all servers vote", || first.has_voters(3));
    let operator = second.with_token(&first.management_token());

    first.kill();
    fs::remove_dir_all(first.path("data")).unwrap();
    fs::remove_file(first.path(AGENT_FILE)).unwrap();
    let mut first = first.initialized();
    let mut report = String::new();
    wait("the real datacenter notices", || {
        report = operator.try_run("status")?.1;
        contains(&report, &["server-1 now runs another datacenter"])
    });
    assert!(!report.contains("Restart it"), "{report}");
    // That datacenter could be the one in use.
    step("the advice is to look first", || find(&report, "First run.*in use.*Only if.*reset"));

    step("reset as advised", || resets(&mut first, &find(&report, "reset -[a-z]+")?));
    let mut invitation = String::new();
    wait("invite as advised", || {
        let output = operator.run(&find(&report, "invite -server -replace=[a-z0-9-]+")?)?;
        invitation = find(&output, r"^\S+")?;
        Ok(())
    });
    let _first = first.joined(&invitation);
    wait("the datacenter is healthy", || operator.run("status").map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn advice_for_a_missing_key_spares_the_only_copy() {
    let mut server = Machine::new("server-1").initialized();
    server.stop();
    for file in [HOST_KEY_FILE, CA_KEY_FILE] {
        fs::rename(server.path(file), server.path("elsewhere")).unwrap();
        fs::write(server.path("log"), "").unwrap();
        server.start();
        wait("the agent exits", || server.exit_code().map(drop));
        server.kill();
        let advice = "right disk is mounted.*other servers have a leader.*reset.*Otherwise keep a copy";
        step("the advice has its conditions", || find(&server.read("log"), advice));
        fs::rename(server.path("elsewhere"), server.path(file)).unwrap();
    }
    server.start();
    server.wait_for_management();
}

fn find(text: &str, pattern: &str) -> Result<String> {
    Ok(Regex::new(pattern)?.find(text).with_context(|| format!("no {pattern} in: {text}"))?.as_str().to_owned())
}

fn has_peers(machine: &Machine, expected: &str) -> Result<()> {
    let own = machine.operator().get("/v1/agent/self")?.json()?;
    let raft = &own["Stats"]["raft"];
    ensure!(raft["num_peers"] == expected, "{raft}");
    Ok(())
}

fn run_on(machine: &Machine, arguments: &str) -> Result<Output> {
    Ok(tribune(arguments).arg(format!("-config-dir={}", machine.path("config").display())).output()?)
}

/// Checks that a command succeeds, and leaves only the operator's own file. Returns its output.
fn resets(machine: &mut Machine, arguments: &str) -> Result<String> {
    let output = succeeded(run_on(machine, arguments)?)?;
    machine.kill();
    let kept: Vec<_> = machine.files().into_keys().collect();
    ensure!(kept == [machine.path(OVERRIDES_FILE)], "{kept:?} remain after: {output}");
    Ok(output)
}

fn refuses(machine: &Machine, reason: &str) -> Result<()> {
    let output = run_on(machine, "reset")?;
    ensure!(output.status.code() == Some(1) && machine.path(CA_KEY_FILE).exists(), "{output:?}");
    contains(&String::from_utf8_lossy(&output.stderr), &[reason, "reset -force -config-dir="])
}
