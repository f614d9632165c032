//! An enrolled host owns its name until it is replaced, expelled, reset or absent.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_stopped_host_keeps_its_name_and_its_replacement_gets_no_instances() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=9");
    let mut owner = start_database(&server, &invitation);
    owner.kill();
    wait("it has failed", || contains(&server.run("members")?, &["failed"]));

    step("the token of a server cannot be deleted", || {
        let target = format!("/v1/acl/token/{}", server.host_id("server-1")?.unwrap_or_default());
        server.operator().fails("DELETE", &target, 400, "tribune expel server-1")
    });

    let first_id = step("read the ID of its record", || server.host_id("db1"));
    let other = Machine::new("db1");
    step("its name stays taken", || other.is_refused("", &invitation, "-replace=db1"));
    let mut other = other.joined(&server.invite("-client -replace=db*"));
    step("the new node is empty", || server.operator().finds("/v1/health/service/db", &[]));
    assert_ne!(server.host_id("db1").unwrap(), first_id);

    wait("the new host is alive", || contains(&server.operator().get("/v1/health/node/db1")?.text(), &["passing"]));
    other.kill();
    wait("force-leave frees the name", || server.run("force-leave db1").and_then(|_| is_absent(&server, "db1")));
    step("any invitation can take it", || Machine::new("db1").join("", &invitation));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_expelled_host_leaves_dns_and_no_restore_brings_it_back() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=9");
    let host = start_database(&server, &invitation);
    let archive = server.path("saved.snap");
    step("save a snapshot", || server.run(&format!("snapshot save {}", archive.display())));
    let is_gone = || {
        server.agent().denies_name("db.service")?;
        server.agent().denies_name("db1.node")?;
        ensure!(server.host_id("db1")?.is_none(), "it still has a token");
        Ok(())
    };

    step("it is listed", || contains(&server.run("invite hosts")?, &["db1", &host.address.to_string()]));
    wait("it is counted", || contains(&server.run("status")?, &["Enrolled hosts: 2."]));
    step("expel it", || server.run("expel db1"));
    step("it is gone", is_gone);
    let operator = host.with_token(&server.management_token());
    wait("its status says why", || contains(&operator.try_run("status")?.1, &["no longer enrolled", "tribune join"]));
    step("restore the snapshot", || server.run(&format!("snapshot restore {}", archive.display())));
    step("it is still gone", is_gone);
    step("its invitation is revoked", || Machine::new("db2").is_refused("", &invitation, "was revoked"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_agent_returns_after_it_has_left_without_using_its_invitation() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=9");
    let mut host = Machine::unattended("web1").configured(&json!({"invitation": invitation}));
    host.start();
    host.wait_for_dns();

    step("leave", || host.with_token(&server.management_token()).run("leave"));
    wait("it is absent", || is_absent(&server, "web1"));
    host.kill();
    host.start();
    host.wait_for_dns();
    step("it has not enrolled again", || server.lists(&invitation, "open", 1));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_that_never_starts_loses_its_name() {
    let server = Machine::new("server-1").configured(&json!({"reconnect_timeout": "2s"})).initialized();
    let invitation = server.invite("-client -uses=2");
    let absent = Machine::new("web1");
    step("join without starting", || absent.join("", &invitation));
    wait("it is absent", || is_absent(&server, "web1"));
    step("its name is free", || Machine::new("web1").join("", &invitation));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_leave_needs_no_leader() {
    let mut server = Machine::new("server-1").initialized();
    let host = start_database(&server, &server.invite("-client"));
    let operator = host.with_token(&server.management_token());
    server.kill();
    step("leave", || operator.run("leave"));
    step("the log has the consequence", || contains(&host.read("log"), &["may still be reserved"]));
}

/// Starts the host `db1` with an instance of `db`.
fn start_database(server: &Machine, invitation: &str) -> Machine {
    let host = Machine::new("db1").joined(invitation);
    let application = host.with_token(&server.management_token());
    step("register", || application.ok("PUT", "/v1/agent/service/register", &json!({"Name": "db", "Port": 5432})));
    wait("it resolves", || server.agent().resolves("db.service", &[&host.address.to_string()]));
    host
}

fn is_absent(server: &Machine, name: &str) -> Result<()> {
    contains(&server.run("invite hosts")?, &[&format!("{name} client absent")])
}
