//! Checks the README against the program.

use std::process::Command;

#[test]
fn the_program_accepts_every_benchmark_of_the_readme() {
    let rows = include_str!("../../README.md").lines().filter_map(|line| line.strip_prefix("| `--only "));
    let selections: Vec<&str> = rows.filter_map(|row| row.split('`').next()).collect();
    assert!(!selections.is_empty());
    // The sizes are checked after the arguments have been parsed, and before anything is started.
    let arguments = ["--only", &selections.join(","), "--sizes", "1"];
    let output = Command::new(env!("CARGO_BIN_EXE_tribune-bench")).args(arguments).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr).trim(), "--sizes must be at least 10");
}
