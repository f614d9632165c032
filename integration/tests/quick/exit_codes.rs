//! Exit code 0 means that a command did all that was asked.

use serde_json::json;
use tribune_integration::{ClusterSettings, Program, TestCluster, free_port};

use crate::fixtures::exit_codes::{check, start};

const MANAGEMENT: &str = "11111111-bbbb-4000-8000-000000000001";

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
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn undoing_the_addition_of_a_misspelled_datacenter_is_no_success() {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
    let configuration = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}});
    let program = Program::Tribune;
    let settings = ClusterSettings { program, servers: 1, clients: 0, configuration, ..Default::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    check(&cluster, "federation add -undo dc9", 2, "no datacenter of the federation has this name");
}
