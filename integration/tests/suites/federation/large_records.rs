//! The largest lists and policies that servers accept, at a client agent and from another datacenter.

use std::fs::File;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Member, Program, Request};

use super::lab::{Lab, defaults};
use crate::LIMIT;

const MIB: usize = 1 << 20;

/// Returns the client agents of two datacenters.
fn start() -> (Lab, Agent, Agent) {
    let lab = Lab::start([Member::new("dc1", 1, 1), Member::new("dc2", 1, 1)], &defaults());
    let home = lab.agents(0).pop().unwrap();
    let remote = lab.agents(1).pop().unwrap();
    (lab, home, remote)
}

/// Runs a command that must succeed, and writes its output to `file`. Returns the length of that.
fn run_into(file: &File, agent: &Agent, arguments: &str) -> Result<usize> {
    let mut command = Command::new(Program::Tribune.path()?);
    command.args(arguments.split(' ')).env("CONSUL_HTTP_ADDR", agent.http.to_string());
    let output = command.stdout(file.try_clone()?).output()?;
    ensure!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(file.metadata()?.len() as usize)
}

fn prints_over_128_mib(agent: &Agent, arguments: &str) -> Result<()> {
    let bytes = run_into(&tempfile::tempfile()?, agent, arguments)?;
    ensure!(bytes > 128 * MIB, "{arguments} printed only {bytes} bytes");
    Ok(())
}

fn reports_failing_checks(agent: &Agent, arguments: &str) -> Result<()> {
    let (_, text) = agent.try_run(arguments)?;
    ensure!(!text.contains("Failed to query"), "{text}");
    contains(&text, &["32000", "disk is full"])
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn commands_read_32000_failing_checks_of_4_kb() {
    let (_lab, home, remote) = start();
    let output = format!("disk is full\n{}", "x".repeat(4080));
    for node in 0..160 {
        let check = |id| json!({"Name": format!("c{id}"), "ServiceID": "web", "Status": "critical", "Output": output});
        let checks: Vec<Value> = (0..200).map(check).collect();
        let body =
            json!({"Node": format!("n{node}"), "Address": "10.0.0.1", "Service": {"Service": "web"}, "Checks": checks});
        home.ok("PUT", "/v1/catalog/register", &body).unwrap();
    }

    step("status", || reports_failing_checks(&home, "status"));
    step("status of another datacenter", || reports_failing_checks(&remote, "status -datacenter=dc1"));
    step("status needs only the start of each output", || {
        let brief = Request::new("GET", "/v1/health/state/critical?brief").send_within(home.http, LIMIT)?;
        ensure!(brief.status == 200 && brief.body.len() < 32 * MIB, "{} bytes", brief.body.len());
        Ok(())
    });
    step("watch", || prints_over_128_mib(&home, "watch -type=checks -state=critical"));
    step("health", || {
        let (code, text) = remote.try_run("health -datacenter=dc1 web")?;
        ensure!(code == Some(3), "exited with {code:?}: {text:.500}");
        contains(&text, &["disk is full"])
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_export_of_260_mib_is_imported_and_a_prefix_is_restored_from_another_datacenter() {
    let (_lab, home, remote) = start();
    for number in 0..390 {
        let request = Request::new("PUT", &format!("/v1/kv/big/{number}")).body(vec![b'x'; MIB / 2]);
        assert_eq!(request.send_within(home.http, LIMIT).unwrap().status, 200);
    }
    step("get", || prints_over_128_mib(&home, "kv get -recurse big/"));
    let export = tempfile::NamedTempFile::new().unwrap();
    let bytes = step("export", || run_into(export.as_file(), &remote, "kv export -datacenter=dc1 big/"));
    assert!(bytes > 250 * MIB, "{bytes}");
    let imported = step("import", || remote.run(&format!("kv import @{}", export.path().display())));
    assert_eq!(imported.matches("Imported:").count(), 390);

    step("write", || home.run("kv put app/a 1"));
    step("delete", || home.run("kv delete -recurse app/"));
    step("restore", || remote.run("kv restore -yes -datacenter=dc1 app/"));
    assert_eq!(step("read", || home.run("kv get app/a")), "1");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_policy_of_1_mib_applies_in_every_datacenter() {
    let (_lab, home, remote) = start();
    let mut rules = String::from("node_prefix \"\" { policy = \"read\" }\nservice \"web\" { policy = \"read\" }\n");
    while rules.len() < MIB - 100 {
        rules += &format!("service \"s{}\" {{ policy = \"read\" }}\n", rules.len());
    }
    rules += &" ".repeat(MIB - rules.len());
    for agent in [&home, &remote] {
        step("register", || agent.register("web", "10.0.0.1"));
        step("register another", || agent.register("hidden", "10.0.0.2"));
    }

    for excess in [1, 3 * MIB] {
        let body = json!({"Name": "larger", "Rules": format!("{rules}{}", " ".repeat(excess))});
        let refusal = step("write a larger policy", || remote.send("PUT", "/v1/acl/policy", &body));
        let text = refusal.text();
        assert!(refusal.status == 413 && (text.contains("1048576") || text.contains("1 MiB")), "{text}");
    }
    let token = step("write it in the secondary", || remote.create_token("large", &rules));
    for (agent, datacenter) in [(&home, "dc1"), (&home, "dc2"), (&remote, "dc1"), (&remote, "dc2")] {
        wait("the token lists only its services", || {
            let services = agent.using(&token).get(&format!("/v1/catalog/services?dc={datacenter}"))?.json()?;
            ensure!(services == json!({"web": []}), "{services}");
            Ok(())
        });
    }
}
