//! Copies of a host's disk: clones that run beside the original or are reset, and the disk of a replaced server.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{AGENT_FILE, CA_FILE, Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};

use super::ca_rotation::three_servers;

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn status_names_a_clone_and_its_advice_brings_the_original_back() {
    let server = Machine::new("server-1").initialized();
    let operator = server.operator();
    let mut original = Machine::new("web1").joined(&server.invite("-client"));
    let mut copy = copy_of(&original);
    let addresses = [original.address.to_string(), copy.address.to_string()];
    let names_both = |text: &str| contains(&operator.try_run("status")?.1, &[text, &addresses[0], &addresses[1]]);

    copy.start();
    wait("status names the refused copy", || names_both("Two agents run as web1"));
    original.kill();
    wait("and its takeover", || names_both("has taken its name"));
    original.start();
    wait("and the refused original", || operator.reports(&["Two agents run as web1", "tribune reset -force"]));

    copy.stop();
    wait("the original is listed", || is_alive(&operator, &original));
    step("reset the copy", || contains(&reset(&copy, "-force")?, &["is a copy of web1, leave it at that"]));
    step("status has forgotten it", || lacks(&operator.try_run("status")?.1, &addresses[1]));
    copy.name = "web2".to_owned();
    let _second = copy.joined(&server.invite("-client"));
    original.wait_for_dns();
    wait("the datacenter is healthy", || lacks(&operator.run("status")?, "Warning"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_returns_after_a_copy_of_it_was_reset() {
    let server = Machine::new("server-1").initialized();
    let operator = server.operator();
    let invitation = server.invite("-client -uses=2");
    let mut original = Machine::new("web1").joined(&invitation);
    let returns = |original: &mut Machine| {
        original.start();
        original.wait_for_dns();
        wait("the original is listed", || is_alive(&operator, original));
    };

    original.kill();
    wait("it has failed", || contains(&operator.run("members")?, &["failed"]));
    step("reset a copy elsewhere", || reset(&copy_of(&original), ""));
    step("the name stays taken", || Machine::new("web1").is_refused("", &invitation, "is in use"));
    // A clone with a static address.
    step("reset a copy at the same address", || reset(&copy_of(&original).at_address(original.address), ""));
    returns(&mut original);

    let twin = copy_of(&original).at_address(original.address);
    step("a running host keeps its node", || contains(&reset(&twin, "")?, &["still seems to run"]));

    // A clone that starts its agent when it boots.
    original.kill();
    let mut booted = copy_of(&original);
    booted.start();
    booted.wait_for_dns();
    step("reset the running copy", || contains(&reset(&booted, "")?, &["Left datacenter"]));
    returns(&mut original);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_dual_stack_server_does_not_take_a_host_for_its_copy() {
    let server = Machine::new("server-1").configured(&json!({"bind_addr": "::"})).initialized();
    let mut host = Machine::new("web1").joined(&server.invite("-client"));
    host.kill();
    step("reset the host", || lacks(&reset(&host, "")?, "may still be taken"));
    step("its name is free", || Machine::new("web1").join("", &server.invite("-client")));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_copy_of_a_server_is_named_and_its_reset_spares_the_original() {
    let [first, second, mut original] = three_servers();
    let operator = first.operator();
    original.stop();
    let mut copy = copy_of(&original);
    original.start();
    wait("the original is back", || operator.run("status").map(drop));

    copy.start();
    let addresses = format!("Two agents run as dc1-3, at {} and {}", original.address, copy.address);
    for server in [&first, &second, &original] {
        wait("each server names both", || server.with_token(&first.management_token()).reports(&[&addresses]));
    }
    assert!(copy.run_as_root("leave").is_err());
    step("the original has kept its vote", || first.has_voters(3));
    step("and its name", || is_alive(&operator, &original));
    step("and its node", || first.agent().resolves("dc1-3.node", &[&original.address.to_string()]));
    copy.stop();
    step("reset the copy", || reset(&copy, "-force"));
    wait("the datacenter is healthy", || lacks(&operator.run("status")?, "Warning"));

    original.stop();
    wait("remove the original", || operator.run("force-leave dc1-3").and_then(|_| first.has_voters(2)));
    step("reset another copy", || reset(&copy_of(&original), "-force"));
    original.start();
    wait("the original votes again", || first.has_voters(3));

    wait("reset the original", || lacks(&reset(&original, "")?, "may still be taken"));
    step("its key is no longer accepted", || lacks(&operator.run("invite hosts")?, "dc1-3"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_returns_after_its_copy_has_taken_its_place() {
    let [first, _second, mut original] = three_servers();
    let operator = first.operator();
    let token = first.management_token();
    original.stop();
    let mut copy = copy_of(&original);
    copy.start();
    wait("the copy has the name", || is_alive(&operator, &copy));
    wait("it stores a write", || copy.with_token(&token).run("kv put missed 1").map(drop));

    original.start();
    wait("status names both", || operator.reports(&["Two agents run as dc1-3"]));
    copy.stop();
    wait("the original is listed", || is_alive(&operator, &original));
    step("reset the copy", || reset(&copy, "-force"));
    wait("the original has caught up", || original.with_token(&token).run("kv get -stale missed").map(drop));
    wait("the datacenter is healthy", || lacks(&operator.run("status")?, "Warning"));
    step("all servers vote", || first.has_voters(3));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn status_names_a_departed_server_until_it_is_expelled() {
    let [first, _second, mut lost] = three_servers();
    let operator = first.operator();
    lost.kill();
    wait("status advises the expulsion", || operator.reports(&["dc1-3 failed", "tribune expel dc1-3"]));
    let _successor = Machine::new("dc1-4").joined(&first.invite("-server"));
    let is_named = || contains(&operator.run("status")?, &["dc1-3 is no longer a server", "tribune expel dc1-3"]);
    wait("status names it once Autopilot has removed it", is_named);
    step("force it to leave", || operator.run("force-leave dc1-3"));
    wait("status still names it", is_named);

    step("expel it", || first.run_as_root("expel dc1-3"));
    wait("status no longer names it", || lacks(&operator.run("status")?, "dc1-3"));
    lost.start();
    wait("its disk is refused", || contains(&lost.read("log"), &["no longer enrolled"]));
    assert_ne!(lost.signing_key(), first.signing_key());
}

/// Returns a stopped host with the files of `original`, at another address.
fn copy_of(original: &Machine) -> Machine {
    let copy = Machine::new(&original.name).with_ports_of(original);
    step("copy the data", || {
        succeeded(Command::new("cp").arg("-a").arg(original.path("data")).arg(copy.path("data")).output()?)
    });
    let [from, to] = [original, &copy].map(|machine| machine.path("").display().to_string());
    for file in [AGENT_FILE, CA_FILE] {
        fs::write(copy.path(file), original.read(file).replace(&from, &to)).unwrap();
    }
    let address = copy.address;
    copy.at_address(address)
}

fn reset(machine: &Machine, flags: &str) -> Result<String> {
    succeeded(tribune(&format!("reset {flags} -config-dir={}", machine.path("config").display())).output()?)
}

fn is_alive(operator: &Agent, machine: &Machine) -> Result<()> {
    contains(&operator.run("members")?, &[&format!("{} {} alive", machine.name, machine.gossip())])
}

fn lacks(text: &str, part: &str) -> Result<()> {
    ensure!(!text.contains(part), "{part:?} is in: {text}");
    Ok(())
}
