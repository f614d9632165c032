//! Corrupt and missing files after `kill -9`: a server either starts with every acknowledged write, or fails to start
//! and names the file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::json;
use tribune_integration::{NodeSettings, Program, Request, TestNode, eventually, skip};

use crate::LIMIT;
use crate::fixtures::damage::{Files, read_files};
use crate::gate::damage::{Damage, KEYS, write_files};

/// Services that are registered with the agent.
const SERVICES: usize = 5;

#[test]
#[ignore = "slow; run .ci/suite faults"]
fn damage_to_any_page_of_any_file_loses_nothing_or_stops_the_start() {
    if Program::under_test() != Program::Tribune {
        return skip("another program has other files");
    }
    // The threshold leaves keys in a snapshot, in the log's tables and in its journal.
    let configuration = json!({"raft_snapshot_threshold": 60, "raft_trailing_logs": 10});
    let mut node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let put = |node: &TestNode, number| assert!(put_key(number).acknowledged(node.http(), LIMIT));
    (0..KEYS * 3 / 4).for_each(|number| put(&node, number));
    eventually("a snapshot and a purge", LIMIT, || {
        Ok(node.json("/v1/agent/self")?["Stats"]["raft"]["last_snapshot_index"] != "0")
    })
    .unwrap();

    node.kill().unwrap();
    node.restart().unwrap();
    (KEYS * 3 / 4..KEYS).for_each(|number| put(&node, number));
    for number in 0..SERVICES {
        node.put("/v1/agent/service/register", &json!({"Name": format!("service-{number}")})).unwrap();
    }
    node.kill().unwrap();

    let whole = read_files(&node.data_dir());
    let mut refusals: BTreeMap<String, usize> = BTreeMap::new();
    for (file, content) in whole.iter().filter(|(_, content)| !content.is_empty()) {
        for damage in Damage::all_for(content) {
            let mut damaged = whole.clone();
            damage.apply(&mut damaged, file);
            if is_refused(&mut node, &damaged, file, damage) {
                *refusals.entry(name_of(file).to_owned()).or_default() += 1;
            }
        }
    }

    println!("refusals by file: {refusals:?}");
    for name in ["log.redb", "log.journal", "identity", "local.redb"] {
        assert!(refusals.contains_key(name), "no damage to {name} was noticed");
    }
}

/// Starts the node on these files. Checks that it has everything, or that it names the file and leaves it as it is.
fn is_refused(node: &mut TestNode, files: &Files, file: &Path, damage: Damage) -> bool {
    let case = format!("{damage:?} in {}", file.display());
    write_files(&node.data_dir(), files);
    if node.restart().is_ok() {
        let keys = node.json("/v1/kv/key/?recurse&consistent").unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(keys.as_array().unwrap().len(), KEYS, "{case}");
        assert_eq!(node.json("/v1/agent/services").unwrap().as_object().unwrap().len(), SERVICES, "{case}");
        node.kill().unwrap();
        return false;
    }
    assert!(!node.wait_end().unwrap().success(), "{case}");

    let log = node.log();
    let error = log.lines().last().unwrap();
    // A file that is gone may have had any name.
    let name = if file.parent().unwrap().ends_with("snapshots") { "snapshots" } else { name_of(file) };
    assert!(error.contains(name), "{case}: the error does not name the file:\n{log}");
    if let Some(damaged) = files.get(file) {
        assert!(fs::read(file).unwrap() == *damaged, "{case}: the file was modified");
    }
    true
}

fn put_key(number: usize) -> Request {
    Request::new("PUT", &format!("/v1/kv/key/{number}")).body("x".repeat(600))
}

fn name_of(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}
