//! Consul's own command line as a client of Tribune. The commands are in `command_line.txt`.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::wait;

use crate::consul::lab::consul;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_commands_work_at_a_client_agent() {
    let server = Machine::new("server").initialized();
    let app = Machine::new("app").joined(&server.invite("-client"));
    wait("both nodes have coordinates", || server.run("rtt app server").map(drop));

    let dir = tempfile::tempdir().unwrap();
    symlink(consul().path().unwrap(), dir.path().join("consul")).unwrap();
    fs::write(dir.path().join("jwt"), include_str!("acl_commands/jwt")).unwrap();
    fs::write(dir.path().join("jwt-config.json"), include_str!("acl_commands/jwt-config.json")).unwrap();

    let mut failures = Vec::new();
    for line in include_str!("command_line.txt").lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (script, expected) = line.split_once(" => ").unwrap();
        let mut command = Command::new("timeout");
        command.args(["90", "sh", "-c", script]).current_dir(dir.path()).env_clear();
        command.env("PATH", format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap()));
        command.env("CONSUL_HTTP_ADDR", app.http().to_string()).env("SERVER", server.http().to_string());
        command.env("CONSUL_HTTP_TOKEN", server.management_token());
        if let Err(error) = succeeded(command.output().unwrap()).and_then(|output| contains(&output, &[expected])) {
            failures.push(format!("{script}\n{error}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
