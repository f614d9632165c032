//! `.ci/suite` lists every suite, and `.ci/suite all` runs it.

use std::fs;

use crate::repository;

#[test]
fn every_script_outside_the_gate_is_a_slow_suite() {
    let script = fs::read_to_string(repository().join(".ci/slow")).unwrap();
    let suites = script.lines().find_map(|line| line.strip_prefix("all=(")?.strip_suffix(')')).unwrap();
    let known: Vec<_> = suites.split(' ').chain(["commits", "helm", "run", "slow", "suite"]).collect();

    for entry in fs::read_dir(repository().join(".ci")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(name.contains('.') || known.contains(&name.as_str()), "add {name} to .ci/slow");
    }
    let functions = fs::read_to_string(repository().join(".ci/suite")).unwrap();
    for name in functions.lines().filter_map(|line| line.strip_prefix("suite_")?.strip_suffix("() {")) {
        assert!(known.contains(&name), "add {name} to .ci/slow");
    }
    for name in suites.split(' ') {
        assert!(functions.contains(&format!("\n{name} ")), "add {name} to the table in .ci/suite");
    }
}
