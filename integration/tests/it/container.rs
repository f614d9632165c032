//! The binary as the entry point of the container image, with the commands and variables of Consul's image.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use tribune_integration::{Host, Ports, Program, Request, end_program, eventually, skip};

use crate::LIMIT;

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
        let configuration = serde_json::json!({"node_name": "composed", "ports": ports.configuration(false)});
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
