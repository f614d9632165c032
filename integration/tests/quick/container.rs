//! The binary as the entry point of the container image, with the commands and variables of Consul's image.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::step::wait;
use tribune_integration::{Host, Ports, Program, Request, end_program, eventually, skip};

use crate::{LIMIT, repository};

fn entrypoint(arguments: &str) -> Command {
    let mut command = Command::new(Program::under_test().path().unwrap());
    command.arg0("/usr/local/bin/docker-entrypoint.sh").args(arguments.split(' ')).stdout(Stdio::null());
    command
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the interface lo")]
fn agent_starts_with_only_compose_file_settings() {
    if Program::under_test().is_consul() {
        return skip("its entry point is a script in the image");
    }
    assert!(entrypoint("consul version").status().unwrap().success());
    assert!(entrypoint("version").status().unwrap().success());

    let dir = tempfile::tempdir().unwrap();
    for (flags, data_dir) in [("", "default"), (" -data-dir=given", "given")] {
        let ports = Ports::choose(&Host::local()).unwrap();
        let configuration = json!({"node_name": "composed", "ports": ports.configuration(false)});
        let mut command = entrypoint(&format!("agent -server -bootstrap-expect=1{flags}"));
        command.envs([
            ("CONSUL_BIND_INTERFACE", "lo"),
            ("CONSUL_CLIENT_INTERFACE", "lo"),
            ("CONSUL_DATA_DIR", "default"),
        ]);

        let mut agent =
            command.env("CONSUL_LOCAL_CONFIG", configuration.to_string()).current_dir(&dir).spawn().unwrap();
        let send_query = || Request::new("GET", "/v1/agent/self").send(([127, 0, 0, 1], ports.http).into())?.json();
        let itself = eventually("the agent responds", LIMIT, || Ok(send_query().is_ok())).and_then(|()| send_query());
        end_program(&mut agent);

        let settings = &itself.unwrap()["DebugConfig"];
        assert_eq!(
            ["NodeName", "BindAddr", "DataDir"].map(|name| &settings[name]),
            ["composed", "127.0.0.1", data_dir]
        );
    }
}

const SERVER: &str = "agent -server -bootstrap-expect=1 -bind=127.0.0.1";

/// An agent that the entry point has started in `root`, where `volume` stands for the image's volume.
struct Container {
    agent: Child,
    ports: Ports,
}

impl Container {
    fn command(root: &Path, arguments: &str, ports: Ports, mut configuration: Value) -> Command {
        configuration["ports"] = ports.configuration(false);
        configuration["ports"]["xds"] = json!(-1);
        configuration["addresses"] = json!({"http": "127.0.0.1", "dns": "127.0.0.1"});
        let mut command = entrypoint(arguments);
        command.env("CONSUL_DATA_DIR", "volume").env("CONSUL_LOCAL_CONFIG", configuration.to_string());
        command.current_dir(root);
        command
    }

    fn start(root: &Path, arguments: &str, ports: Ports, configuration: Value) -> Self {
        Self { agent: Self::command(root, arguments, ports, configuration).spawn().unwrap(), ports }
    }

    fn expect(&self, request: &Request, text: &str) {
        wait("the agent responds", || {
            contains(&request.send(([127, 0, 0, 1], self.ports.http).into())?.text(), &[text])
        });
    }

    fn write_key(&self) {
        self.expect(&Request::new("PUT", "/v1/kv/kept").body("in the volume"), "true");
    }

    fn has_key(&self) {
        self.expect(&Request::new("GET", "/v1/kv/kept?raw"), "in the volume");
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        end_program(&mut self.agent);
    }
}

/// Returns the arguments in the Dockerfile's `CMD`.
fn default_command() -> String {
    let dockerfile = std::fs::read_to_string(repository().join("Dockerfile")).unwrap();
    let words = dockerfile.lines().find_map(|line| line.strip_prefix("CMD ")).unwrap();
    serde_json::from_str::<Vec<String>>(words).unwrap().join(" ")
}

#[test]
fn the_default_command_keeps_its_data_in_the_volume() {
    let root = tempfile::tempdir().unwrap();
    let ports = Ports::choose(&Host::local()).unwrap();
    Container::start(root.path(), &default_command(), ports, json!({"node_name": "first"})).write_key();

    // A new container has another host name.
    let second = Container::start(root.path(), &default_command(), ports, json!({"node_name": "second"}));
    second.has_key();
    second.expect(&Request::new("GET", "/v1/health/service/consul?passing"), "second");
}

#[test]
fn a_configured_data_dir_is_used_unless_the_data_is_already_in_the_volume() {
    let ports = Ports::choose(&Host::local()).unwrap();
    let configuration = json!({"data_dir": "configured"});
    let root = tempfile::tempdir().unwrap();
    Container::start(root.path(), SERVER, ports, configuration.clone()).write_key();
    assert!(root.path().join("configured/raft").exists() && !root.path().join("volume").exists());

    let root = tempfile::tempdir().unwrap();
    Container::start(root.path(), SERVER, ports, json!({})).write_key();
    Container::start(root.path(), SERVER, ports, configuration).has_key();

    // Without its own configuration, the data of this server would be served without its ACLs.
    let output = Container::command(root.path(), &default_command(), ports, json!({})).output().unwrap();
    assert_eq!(output.status.code(), Some(78));
    contains(&String::from_utf8_lossy(&output.stderr), &["runs without -dev"]).unwrap();
}
