//! The third-party client py-consul: typical use of keys, sessions, locks and transactions.

use std::path::PathBuf;
use std::process::Command;

use tribune_integration::{Client, TestNode};

#[test]
#[ignore = "needs a client; run .ci/run"]
fn a_python_client_reads_writes_and_locks_keys() {
    let python = python_with("consul", "py-consul");
    let node = TestNode::start().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../integration/tests/suites/gate/clients/python/kv.py");
    let port = node.http().port().to_string();
    let output = Command::new(python).args([script, &port]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("all as expected"),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// An interpreter that can import these modules, which come with `packages`: the one that `TRIBUNE_TEST_PYTHON` names,
/// else the system's.
pub(super) fn python_with(modules: &str, packages: &str) -> PathBuf {
    let named = std::env::var_os("TRIBUNE_TEST_PYTHON").map(PathBuf::from);
    let python = named.unwrap_or_else(|| Client::find("python3").unwrap());
    let imported = Command::new(&python).args(["-c", &format!("import {modules}")]).output();
    assert!(
        imported.is_ok_and(|output| output.status.success()),
        "python has no {modules}: make a venv, pip install {packages} there, and name its interpreter in \
         TRIBUNE_TEST_PYTHON"
    );
    python
}
