//! What the operator of a new server is told: by `init` about the web UI, and by a reload about unapplied keys.

use std::fs;

use serde_json::Value;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn init_names_the_ui_and_every_reload_names_unapplied_keys() {
    let mut server = Machine::new("server1");
    let printed = succeeded(server.host_command("init").output().unwrap()).unwrap();
    contains(&printed, &[&format!("https://{}/ui/", server.https()), "Log in", "ca.pem"]).unwrap();

    let runtime = tempfile::tempdir().unwrap();
    server.start_with_environment(&[("RUNTIME_DIRECTORY", runtime.path().to_str().unwrap())]);
    server.wait_for_management();
    let operator = server.operator();
    let mut exec_reload = tribune(&format!("reload -pid={}", server.pid()));
    exec_reload.env("RUNTIME_DIRECTORY", runtime.path());
    let mut reload_unit = || succeeded(exec_reload.output().unwrap());
    let file = server.path("config/90-changes.hcl");

    fs::write(&file, "nonsense = 1").unwrap();
    contains(&reload_unit().unwrap_err().to_string(), &["nonsense"]).unwrap();
    fs::write(&file, "node_meta { rack = \"a\" }").unwrap();
    reload_unit().unwrap();

    fs::write(&file, "enable_local_script_checks = true").unwrap();
    let (code, printed) = operator.try_run("reload").unwrap();
    assert_eq!(code, Some(2), "{printed}");
    for report in [
        printed,
        operator.ok("PUT", "/v1/agent/reload", &Value::Null).unwrap().text(),
        reload_unit().unwrap_err().to_string(),
        operator.try_run("status").unwrap().1,
    ] {
        contains(&report, &["enable_local_script_checks", "restart the agent"]).unwrap();
        assert!(!report.contains("node_meta"), "{report}");
    }

    server.stop();
    server.start();
    server.wait_for_management();
    let (_, status) = operator.try_run("status").unwrap();
    assert!(status.contains("server1") && !status.contains("enable_local_script_checks"), "{status}");
}
