//! Tests of the commands that need no cluster. `.ci/kubernetes` tests the others.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

#[test]
fn an_agent_keeps_its_data_until_the_ca_is_replaced() {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("init-agent-{}", std::process::id()));
    let data = directory.join("data");
    let services = data.join("local/services");
    fs::create_dir_all(data.join("local")).unwrap();
    fs::write(&services, "web").unwrap();
    let init_with_ca = |certificate: &str| {
        fs::write(directory.join("ca.crt"), certificate).unwrap();
        let user = format!("-user={}", data.metadata().unwrap().uid());
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune-kubernetes"));
        command.args(["init-agent", "-data-dir=data", "-ca-file=ca.crt", &user]).current_dir(&directory);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    init_with_ca("first");
    init_with_ca("first");
    assert!(services.exists());
    init_with_ca("second");
    assert!(!services.exists());
    fs::remove_dir_all(&directory).unwrap();
}
