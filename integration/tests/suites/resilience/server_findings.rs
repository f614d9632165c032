//! `tribune status` on any server shows what only one of them has noticed.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{MANAGEMENT_FILE, Machine};
use tribune_integration::step::{step, wait};
use tribune_integration::{Host, Network};

use super::backups::{destroy, restore, save};

/// A public address, which is not trusted by default.
const RESOLVER: &str = "203.0.113.254";
/// A query for the A records of example.org that asks for recursion, in the notation of `printf`.
const RECURSIVE_QUERY: &str = r"\1\2\1\0\0\1\0\0\0\0\0\0\7example\3org\0\0\1\0\1";
const REFUSED: u8 = 5;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_that_are_newer_than_a_restored_backup_are_named_until_they_join_again() {
    let mut first = Machine::new("server1").initialized();
    let mut expelled = Machine::new("expelled").joined(&first.invite("-client"));
    step("expel a host that keeps running", || first.run("expel expelled"));
    save(&first);
    let group = first.invite("-client -uses=100");
    let mut running = Machine::new("running").joined(&group);

    let token = first.management_token();
    destroy(&mut first);
    step("restore", || restore(&first, &first, ""));
    fs::write(first.path(MANAGEMENT_FILE), &token).unwrap();
    first.start();
    first.wait_for_management();
    let second = Machine::new("server2").joined(&first.invite("-server"));
    let servers = [first.operator(), second.with_token(&token)];

    // The group's invitation names only the first server, so the second never sees this host.
    let mut launched = Machine::new("launched");
    step("a new host of the group is refused", || launched.is_refused("", &group, "invitation is unknown"));
    let expected = ["restored backup", "launched (127.", &format!("running ({})", running.address)];
    for server in &servers {
        wait("status names the hosts", || contains(&server.run("status")?, &expected));
        step("a decision of the operator is no finding", || omits(server, "expelled ("));
    }

    expelled.kill();
    running.stop();
    for host in [&mut running, &mut launched] {
        step("join as advised", || host.join("", &first.invite("-client")));
        host.start();
        host.wait_for_dns();
    }
    for server in &servers {
        wait("the warning ends", || omits(server, "restored backup"));
    }
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn refused_recursion_and_a_failed_backup_show_on_the_other_servers() {
    let network = Network::create(2).unwrap();
    let first = Machine::on_host("server1", &network.hosts()[0]).initialized();
    let host = &network.hosts()[1];
    let dns = json!({"recursors": ["127.0.0.1:9"]});
    let second = Machine::on_host("server2", host).configured(&dns).joined(&first.invite("-server"));
    let servers = [first.operator(), second.with_token(&first.management_token())];

    assert_eq!(step("ask for recursion", || ask_as_resolver(host)), REFUSED);
    let file = second.path("missing/dc1.backup");
    second.run_as_root(&format!("backup save {}", file.display())).unwrap_err();
    let refusal = format!("server2 has refused recursion to {RESOLVER}");
    let remedy = format!(r#"add "{RESOLVER}" to dns_config.trusted_networks (by default ["private"]) on server2"#);
    for server in &servers {
        wait("status names the server", || contains(&server.run("status")?, &[&refusal, &remedy]));
    }
    let pointer = ["Server server2 has failed to save a backup", "run `tribune status` on server2"];
    wait("the other server points to it", || contains(&servers[0].run("status")?, &pointer));
    wait("it has the details", || contains(&servers[1].run("status")?, &["last attempt to save a backup failed"]));

    let second = second.configured(&json!({"dns_config": {"trusted_networks": ["private", RESOLVER]}}));
    step("reload", || second.run_as_root("reload"));
    assert_ne!(step("ask again", || ask_as_resolver(host)), REFUSED);
    step("save a backup", || second.run_as_root(&format!("backup save {}", second.path("dc1.backup").display())));
    for server in &servers {
        wait("the warnings end", || omits(server, "recursion").and_then(|()| omits(server, "save a backup")));
    }
}

/// Sends a recursive query from [`RESOLVER`] to the agent of a host, and returns the response code.
fn ask_as_resolver(host: &Host) -> Result<u8> {
    let script = format!(
        "ip address replace {RESOLVER} dev lo && exec 3<>/dev/udp/{RESOLVER}/8600 && printf '{RECURSIVE_QUERY}' >&3 && \
         timeout 10 head -c4 <&3"
    );
    let output = Command::new(&host.wrapper[0]).args(&host.wrapper[1..]).args(["bash", "-c", &script]).output()?;
    ensure!(output.stdout.len() == 4, "{output:?}");
    Ok(output.stdout[3] & 0x0f)
}

fn omits(server: &Agent, text: &str) -> Result<()> {
    let report = server.run("status")?;
    ensure!(!report.contains(text), "{report}");
    Ok(())
}
