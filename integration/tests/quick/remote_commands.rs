//! `tribune status` and `tribune health` for other datacenters than the agent's.

use std::process::Command;

use serde_json::json;
use tribune_integration::{Federation, Member, Program, TestCluster, eventually};

use crate::LIMIT;

/// Repeats a command until it exits with `code` and prints all `parts`, ignoring the padding of columns.
fn wait_for_output(cluster: &TestCluster, line: &str, code: i32, parts: &[&str]) {
    let mut text = String::new();
    let outcome = eventually(line, LIMIT, || {
        let mut command = Command::new(Program::Tribune.path()?);
        let output = command.args(line.split(' ')).env("CONSUL_HTTP_ADDR", cluster.http(0).to_string()).output()?;
        text = String::from_utf8([output.stdout, output.stderr].concat())?;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(output.status.code() == Some(code) && parts.iter().all(|part| words.contains(part)))
    });
    outcome.unwrap_or_else(|error| panic!("{error}\n{text}"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_remote_datacenter_is_described_or_reported_as_unreachable() {
    let mut federation = Federation::start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)]).unwrap();
    let local = federation.dc(0);
    let remote = federation.dc(1);
    local.node(0).put("/v1/agent/service/register", &json!({"Name": "web"})).unwrap();
    let check = json!({"TCP": "127.0.0.1:1", "Interval": "1s"});
    remote.node(0).put("/v1/agent/service/register", &json!({"Name": "web", "Check": check})).unwrap();

    let server = format!("Version {} leader", remote.name(0));
    let cause = "connection refused (127.0.0.1:1)";
    wait_for_output(
        local,
        "status -datacenter=dc2",
        0,
        &["dc2: healthy", "Warning: 1 check", &server, "dc2 local", cause],
    );
    wait_for_output(local, "health -datacenter=dc2", 3, &["web down"]);
    let known_age = format!(" s {cause} dc1 web");
    wait_for_output(local, "health -datacenter=_all web", 2, &["Cause dc2 web", &known_age]);

    federation.dc_mut(1).kill(0).unwrap();
    let local = federation.dc(0);
    wait_for_output(local, "status -datacenter=dc2", 1, &["Error querying datacenter dc2"]);
    wait_for_output(local, "health -datacenter=_all web", 2, &["Datacenter dc2 is unreachable", "critical (cached)"]);
}
