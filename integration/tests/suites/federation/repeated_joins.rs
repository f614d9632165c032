//! `invite | join` on hosts and in datacenters that have joined before.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::{AGENT_FILE, CA_FILE, HOST_KEY_FILE, Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_new_invitation_changes_no_host_that_is_a_member() {
    let first = Machine::new("server-1").initialized();
    let mut client = Machine::new("web1").joined(&first.invite("-client"));
    let second = Machine::new("server-2").joined(&first.invite("-server"));

    for (host, role) in [(&client, "-client"), (&second, "-server"), (&first, "-server")] {
        let invitation = first.invite(role);
        step("join again", || stays_unchanged(host, &first, "", &invitation));
        step("its invitation is closed", || first.lists(&invitation, "revoked", 0));
        step("repeat even that", || stays_unchanged(host, &first, "", &invitation));
    }

    step("rotate the CA", || first.run("tls ca rotate"));
    for (host, role) in [(&client, "-client"), (&second, "-server")] {
        step("it has the new CA", || stays_unchanged(host, &first, "", &first.invite(role)));
    }

    client.kill();
    let for_group = first.invite("-client -uses=2");
    step("a stopped host stays too", || stays_unchanged(&client, &first, "", &for_group));
    step("the others keep their uses", || first.lists(&for_group, "open", 0));

    // All servers have moved while it was stopped.
    let lost = json!([{"id": "lost", "address": "127.0.0.1:1"}]);
    fs::write(client.path("data/server-addresses.json"), lost.to_string()).unwrap();
    step("it learns where they are", || client.join("", &for_group));
    assert!(client.read("data/server-addresses.json").contains(&first.rpc().to_string()));

    step("the role must match", || client.is_refused("", &first.invite("-server"), "already a client agent"));
    client.name = "clone".to_owned();
    step("another name is another host", || client.join("", &first.invite("-client")));
    wait("it is enrolled", || first.host_id("clone")?.map(drop).context("no record"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_repeated_join_does_not_pass_on_an_expelled_host() {
    let first = Machine::new("server-1").initialized();
    let for_group = first.invite("-client -uses=5");
    let client = Machine::new("web1");
    step("join", || client.join("", &for_group));
    step("expel it", || first.run("expel -keep-invitation web1"));
    step("the first invitation does not undo that", || client.is_refused("", &for_group, "use a new invitation"));
    client.joined(&first.invite("-client"));

    let server = Machine::new("server-2");
    step("join", || server.join("", &first.invite("-server")));
    step("replace it", || Machine::new("server-2").join("", &first.invite("-server -replace=server-2")));
    let invitation = first.invite("-server");
    let refusal = server.join("", &invitation).unwrap_err().to_string();
    step("the invitation is unused", || first.lists(&invitation, "open", 0));
    let remedy = Regex::new("`sudo tribune (reset [^`]*-force)`").unwrap().captures(&refusal).expect(&refusal);
    step("follow the remedy", || succeeded(tribune(&remedy[1]).output()?));
    server.joined(&first.invite("-server -replace=server-2"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_new_invitation_changes_a_datacenter_only_if_it_is_needed() {
    let dc1 = Machine::new("dc1-1").initialized();
    let original = dc1.invite("-datacenter=dc2");
    let dc2 = Machine::new("dc2-1").federated(&original);
    let wait_for_link = || {
        wait("dc2 reaches dc1", || dc2.operator().shows("dc1", "State", "direct"));
        wait("dc1 reaches dc2", || dc1.operator().shows("dc2", "State", "direct"));
    };
    wait_for_link();

    let invitation = dc1.invite("-datacenter=dc2");
    step("join again", || stays_unchanged(&dc2, &dc2, "-wan", &invitation));
    step("its invitation is closed", || dc1.lists(&invitation, "revoked", 0));

    step("remove dc2", || dc1.run("federation remove dc2"));
    step("the first invitation does not pass", || dc2.fails_to_join("-wan", &original, "use a new invitation"));
    step("a new one does", || dc2.join("-wan", &dc1.invite("-datacenter=dc2")));
    wait_for_link();

    let restricting = dc1.invite("-datacenter=dc2 -restricted");
    step("a restriction is a change", || dc2.join("-wan", &restricting));
    step("it is applied", || contains(&dc1.operator().get("/v1/tribune/restrictions")?.text(), &["dc2"]));
}

/// Runs `join`, and checks that the host keeps its files and its record at `server`.
fn stays_unchanged(host: &Machine, server: &Machine, flags: &str, invitation: &str) -> Result<()> {
    let files = || [AGENT_FILE, CA_FILE, HOST_KEY_FILE].map(|file| host.read(file));
    let before = (files(), server.host_id(&host.name)?.context("no record")?);
    contains(&host.join(flags, invitation)?, &["already"])?;
    ensure!((files(), server.host_id(&host.name)?.unwrap_or_default()) == before, "{} has changed", host.name);
    Ok(())
}
