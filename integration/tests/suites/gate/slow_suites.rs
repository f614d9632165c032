//! Tests of `.ci/slow`, in a temporary repository whose suites only record that they ran.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tribune_integration::Client;

use crate::repository;

/// Runs three suites, and returns the exit code, the suites that ran, and the result column of the table.
fn run(root: &Path, options: &[&str], middle_suite: &str) -> (i32, String, String) {
    fs::write(root.join("target/ran"), "").unwrap();
    let mut command = Command::new("bash");
    command.arg(root.join(".ci/slow")).args(options).args(["deny", "docs", "fuzz"]);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("docs", middle_suite);
    let output = command.output().unwrap();

    let stdout = String::from_utf8(output.stdout).unwrap();
    let rows = stdout.lines().skip_while(|line| !line.starts_with("Suite")).skip(1);
    let results: Vec<_> = rows.map(|row| row[14..24].trim()).collect();
    let ran = fs::read_to_string(root.join("target/ran")).unwrap();
    (output.status.code().unwrap(), ran.trim().replace('\n', " "), results.join(", "))
}

#[test]
#[ignore = "needs git; run .ci/run"]
fn interrupted_run_resumes_until_the_tree_changes() {
    let git = Client::find("git").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    assert!(Command::new(git).env_clear().arg("init").arg(root).output().unwrap().status.success());

    fs::create_dir(root.join(".ci")).unwrap();
    fs::create_dir(root.join("target")).unwrap();
    fs::write(root.join(".gitignore"), "target").unwrap();
    fs::copy(repository().join(".ci/slow"), root.join(".ci/slow")).unwrap();
    let script = root.join(".ci/suite");
    fs::write(&script, "#!/bin/bash\necho $1 >>target/ran\neval \"${!1}\"\n").unwrap();
    fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();

    let check = |options, middle_suite, code, ran: &str, results: &str| {
        assert_eq!(run(root, options, middle_suite), (code, ran.to_owned(), results.to_owned()));
    };

    check(&[], "kill $PPID", 130, "deny docs", "passed, unfinished, not run");
    check(&["--status"], "", 1, "", "passed, unfinished, not run");
    check(&[], "false", 1, "docs fuzz", "passed, FAILED, passed");
    check(&[], "", 0, "docs", "passed, passed, passed");
    check(&["--restart"], "touch edited", 1, "deny docs", "passed, unfinished, not run");
    check(&[], "", 0, "deny docs fuzz", "passed, passed, passed");
}
