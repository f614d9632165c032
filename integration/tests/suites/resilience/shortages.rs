//! An agent without file descriptors keeps the status of its checks, and says so.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::Backend;
use tribune_integration::agent::{Agent, index_of};
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::{hold, step, wait};

use crate::fixtures::external_checks::{register, registration};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_shortage_of_file_descriptors_is_no_check_result() {
    let server = Machine::new("server1").initialized();
    let scripts = json!({"enable_script_checks": true});
    let client = Machine::new("client1").configured(&scripts).joined(&server.invite("-client"));
    let operator = server.operator();
    let agent = client.with_token(&server.management_token());

    let mut web = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let checks = json!([
        {"Name": "http", "HTTP": format!("http://{}/", web.address()), "Interval": "1s"},
        {"Name": "tcp", "TCP": web.address(), "Interval": "1s"},
        {"Name": "by name", "TCP": format!("localhost:{}", web.address().port()), "Interval": "1s"},
        {"Name": "udp", "UDP": silent.local_addr().unwrap(), "Interval": "1s", "Timeout": "1s"},
        {"Name": "script", "Args": ["true"], "Interval": "1s"},
        {"Name": "memory", "Host": {"Resource": "memory", "CriticalPercent": 100}, "Interval": "1s"},
        {"Name": "ttl", "CheckID": "ttl", "TTL": "5s"},
    ]);
    step("register", || agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web", "Checks": checks})));
    let renew = || agent.ok("PUT", "/v1/agent/check/pass/ttl", &Value::Null);
    wait("all checks pass", || renew().and_then(|_| has_failing(&operator, "web", &[])));

    step("renew once more", renew);
    let limit = step("take its descriptors", || set_open_file_limit(&client, "3"));
    hold("no check fails", 7, || has_failing(&operator, "web", &[]));
    wait("another host names it", || operator.reports(&["The agent of client1 lacks file descriptors"]));
    assert_eq!(client.read("log").matches("postponing checks").count(), 1);

    web.kill();
    step("give them back", || set_open_file_limit(&client, &limit));
    wait("real failures count again", || has_failing(&operator, "web", &["by name", "http", "tcp", "ttl"]));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_leader_without_file_descriptors_keeps_the_status_of_external_checks() {
    let enabled = json!({"external_checks": {"networks": ["127.0.0.1/32"], "failures_before_critical": 1}});
    let server = Machine::new("server1").configured(&enabled).initialized();
    let client = Machine::new("client1").joined(&server.invite("-client"));
    let agent = client.with_token(&server.management_token());
    let mut db = Backend::start("db", Ipv4Addr::LOCALHOST).unwrap();
    register(&agent, &registration("db", db.address()));
    wait("the check passes", || agent.resolves("db.service", &["127.0.0.1"]));
    let index = || index_of(&agent.get("/v1/health/checks/db")?);
    let before = step("read the check", index);

    let limit = step("take its descriptors", || set_open_file_limit(&server, "3"));
    hold("the instance stays", 5, || agent.resolves("db.service", &["127.0.0.1"]));
    step("give them back", || set_open_file_limit(&server, &limit));
    assert_eq!(step("read the check", index), before, "the check has changed");
    wait("another host names it", || agent.reports(&["The agent of server1 lacks file descriptors"]));
    db.kill();
    wait("a real failure counts again", || agent.denies_name("db.service"));
}

/// Sets the soft limit of a running agent, and returns the previous one. Its open descriptors keep working.
fn set_open_file_limit(machine: &Machine, limit: &str) -> Result<String> {
    let pid = format!("--pid={}", machine.pid());
    let prlimit = |arguments: &[&str]| succeeded(Command::new("prlimit").arg(&pid).args(arguments).output()?);
    let previous = prlimit(&["--nofile", "--output=SOFT", "--noheadings"])?;
    prlimit(&[&format!("--nofile={limit}:")])?;
    Ok(previous.trim().to_owned())
}

fn has_failing(agent: &Agent, service: &str, expected: &[&str]) -> Result<()> {
    let checks = agent.get(&format!("/v1/health/checks/{service}"))?.json()?;
    let failing = checks.as_array().into_iter().flatten().filter(|check| check["Status"] != "passing");
    let mut names: Vec<&str> = failing.filter_map(|check| check["Name"].as_str()).collect();
    names.sort_unstable();
    ensure!(names == expected && checks[0].is_object(), "{checks}");
    Ok(())
}
