//! Exit code 0 means that a command did all that was asked.

use std::process::Command;

use serde_json::json;
use tribune_integration::{ClusterSettings, Program, TestCluster, free_port};

const MANAGEMENT: &str = "11111111-bbbb-4000-8000-000000000001";

/// Starts a server, which is node 0, and a client agent.
fn start() -> TestCluster {
    let configuration = json!({"encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="});
    let program = Program::Tribune;
    TestCluster::start_with(ClusterSettings { program, servers: 1, clients: 1, configuration, ..Default::default() })
        .unwrap()
}

/// Runs a command against the server, and checks its exit code and a part of its output. Returns the output.
#[track_caller]
fn check(cluster: &TestCluster, line: &str, code: i32, part: &str) -> String {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    command.args(line.split(' ')).env("CONSUL_HTTP_ADDR", cluster.http(0).to_string());
    let output = command.current_dir(cluster.node(0).dir()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(part), "{line}: {}: {text}", output.status);
    text
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_partial_result_is_no_success() {
    let mut cluster = start();
    let member = &cluster.node(1).json("/v1/agent/self").unwrap()["Member"];
    let running = format!("{}:{}", member["Addr"].as_str().unwrap(), member["Port"]);
    let closed = format!("127.0.0.1:{}", free_port().unwrap());
    check(&cluster, &format!("join {running} {closed}"), 2, "Joined only 1 of the 2 addresses");

    check(&cluster, "services register -datacenter=dc2 -name=web", 1, "Select an agent of dc2");
    check(&cluster, "services register -name=web", 0, "Registered");
    check(&cluster, "services deregister -datacenter=dc2 -id=web", 1, "Select an agent of dc2");
    check(&cluster, "services deregister -datacenter=dc1 -id=web", 0, "Deregistered");

    cluster.node_mut(0).configure(&json!({"enable_local_script_checks": true})).unwrap();
    check(&cluster, "reload", 2, "enable_local_script_checks");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn force_leave_waits_for_the_failure_of_a_host_that_has_just_died() {
    let mut cluster = start();
    check(&cluster, "members", 0, "dc1-client-0");
    cluster.kill(1).unwrap();
    check(&cluster, "keyring -list", 2, "The keys of these members are unknown: dc1-client-0");
    check(&cluster, "force-leave -prune dc1-client-0", 0, "");
    let members = check(&cluster, "members", 0, "dc1-server-0");
    assert!(!members.contains("dc1-client-0"), "{members}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn undoing_the_addition_of_a_misspelled_datacenter_is_no_success() {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
    let configuration = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}});
    let program = Program::Tribune;
    let settings = ClusterSettings { program, servers: 1, clients: 0, configuration, ..Default::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    check(&cluster, "federation add -undo dc9", 2, "no datacenter of the federation has this name");
}
