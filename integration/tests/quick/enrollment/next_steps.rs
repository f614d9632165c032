//! The next steps that `init` prints on a host that does not use the package's directories.

use std::os::unix::fs::MetadataExt;

use serde_json::json;
use tribune_integration::machine::{AGENT_FILE, Machine, SOCKET_FILE, succeeded};

fn init(server: &Machine) -> String {
    succeeded(server.host_command("init").output().unwrap()).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn next_steps_fit_the_user_and_the_directories() {
    let server = Machine::new("server-1");
    let printed = init(&server);
    let is_root = server.path(AGENT_FILE).metadata().unwrap().uid() == 0;
    assert_eq!(printed.contains("sudo "), is_root, "{printed}");
    assert_eq!(printed.contains("sudo tribune invite -server"), is_root, "{printed}");
    assert!(!printed.contains("tribune-backup.timer"), "{printed}");
    assert!(printed.contains(&format!("backup secret -data-dir={}", server.path("data").display())), "{printed}");
    assert!(printed.contains(&format!("CONSUL_HTTP_ADDR=unix://{}", server.path(SOCKET_FILE).display())), "{printed}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_socket_path_that_is_too_long_is_not_suggested() {
    let server = Machine::new("server-1").configured(&json!({"operator_socket": {"path": "s".repeat(108)}}));
    let printed = init(&server);
    assert!(!printed.contains("unix://") && printed.contains("operator_socket.path"), "{printed}");
}
