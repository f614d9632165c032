//! Corrupt and missing files after `kill -9`: a server either starts with every acknowledged write, or fails to start
//! and names the file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use tribune_integration::{NodeSettings, Program, Request, TestCluster, TestNode, eventually, skip};

use crate::LIMIT;

const PAGE_BYTES: usize = 4096;

/// Keys that must survive.
const KEYS: usize = 100;

/// Services that are registered with the agent.
const SERVICES: usize = 5;

/// The content of a data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// One way to damage a file.
#[derive(Debug, Clone, Copy)]
enum Damage {
    /// Flips the lowest bit of the byte at this offset.
    Flip(usize),
    /// Overwrites everything from this offset on with zeros.
    ZeroFrom(usize),
    Truncate(usize),
    Remove,
}

impl Damage {
    /// Returns a flip in every page that is in use, and the kinds of damage that affect a whole file.
    fn all_for(content: &[u8]) -> Vec<Self> {
        let flips = content.chunks(PAGE_BYTES).enumerate().filter_map(|(page, bytes)| {
            let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            Some(Self::Flip(page * PAGE_BYTES + used.get(used.len() / 2)?))
        });
        // Byte 9 of a redb file selects the current commit.
        let others =
            [Self::Flip(9), Self::ZeroFrom(content.len() / 64), Self::Truncate(content.len() / 3), Self::Remove];
        flips.chain(others).collect()
    }

    fn apply(self, files: &mut Files, file: &Path) {
        let content = files.get_mut(file).unwrap();
        match self {
            Self::Flip(at) => content[at] ^= 1,
            Self::ZeroFrom(at) => content[at..].fill(0),
            Self::Truncate(length) => content.truncate(length),
            Self::Remove => drop(files.remove(file)),
        }
    }
}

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

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn data_directory_of_older_format_is_rejected_and_left_untouched() {
    if Program::under_test() != Program::Tribune {
        return skip("another program has other files");
    }
    let mut cluster = TestCluster::start(1, 1).unwrap();

    for agent in [1, 0] {
        let node = cluster.node_mut(agent);
        node.kill().unwrap();
        let directory = node.data_dir();
        fs::write(directory.join("tribune.json"), r#"{"format":1,"datacenter":"dc1"}"#).unwrap();

        // A start would create or replace each of these files.
        fs::remove_file(directory.join("lock")).unwrap();
        fs::write(directory.join("pid"), "1").unwrap();
        node.configure(&json!({"pid_file": directory.join("pid"), "log_file": directory.join("agent.log")})).unwrap();
        let before = read_files(&directory);

        let (status, output) = node.start_refused().unwrap();
        assert_eq!(status.code(), Some(78), "{output}");
        assert!(output.contains("has format 1") && output.contains("use an empty data_dir"), "{output}");
        assert!(read_files(&directory) == before, "the directory of agent {agent} was modified");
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

#[test]
#[ignore = "slow; run .ci/run"]
fn a_flipped_bit_on_one_follower_erases_nothing_on_the_others() {
    lose_data_on_the_only_follower(|cluster, _, follower| {
        let directory = cluster.node(follower).data_dir();
        let node = cluster.node_mut(follower);
        let whole = read_files(&directory);
        let file = directory.join("raft/log.redb");
        // Most pages are harmless. Each start that succeeds must have the keys, and one that fails needs a new disk.
        for damage in Damage::all_for(&whole[&file]) {
            let mut damaged = whole.clone();
            damage.apply(&mut damaged, &file);
            write_files(&directory, &damaged);
            if node.restart().is_ok() {
                let last = node.json("/v1/agent/self").unwrap()["Stats"]["raft"]["last_log_index"].clone();
                assert!(last.as_str().unwrap().parse::<usize>().unwrap() > KEYS, "{damage:?} left {last} entries");
                node.kill().unwrap();
            }
        }
        fs::remove_dir_all(directory.join("raft")).unwrap();
    });
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_wiped_follower_is_refilled_and_elects_no_stale_server() {
    lose_data_on_the_only_follower(|cluster, leader, follower| {
        fs::remove_dir_all(cluster.node(follower).data_dir().join("raft")).unwrap();
        cluster.restart(follower).unwrap();
        eventually("the leader has sent the log", LIMIT, || Ok(count_keys(cluster, follower, "stale") == Some(KEYS)))
            .unwrap();
        eventually("tribune status reports the recovery", LIMIT, || {
            let status = std::process::Command::new(Program::Tribune.path()?)
                .args(["status", &format!("-http-addr={}", cluster.http(leader))])
                .output()?;
            Ok(String::from_utf8_lossy(&status.stdout).contains("started without its Raft log"))
        })
        .unwrap();
        cluster.kill(follower).unwrap();
    });
}

/// Writes all keys while one of three servers is down, kills the follower, and calls `lose_data` with the leader and
/// the follower. Then the leader is killed too, and comes back after the other two.
fn lose_data_on_the_only_follower(lose_data: impl FnOnce(&mut TestCluster, usize, usize)) {
    if Program::under_test() != Program::Tribune {
        return skip("another program has other files");
    }
    let mut cluster = TestCluster::start(3, 0).unwrap();
    let stale = cluster.followers().unwrap()[0];
    cluster.kill(stale).unwrap();
    for number in 0..KEYS {
        cluster.write(&format!("key/{number}"), "value").unwrap();
    }

    let leader = cluster.wait_leader().unwrap();
    let follower = 3 - leader - stale;
    cluster.kill(follower).unwrap();
    lose_data(&mut cluster, leader, follower);
    cluster.kill(leader).unwrap();
    cluster.restart(follower).unwrap();
    cluster.restart(stale).unwrap();

    // Waits for a leader as long as any read does. Without one it fails, but it never shows fewer keys.
    assert_eq!(count_keys(&cluster, stale, "consistent").unwrap_or(KEYS), KEYS);
    cluster.restart(leader).unwrap();
    for server in cluster.servers() {
        let has_all = eventually("all keys", LIMIT, || Ok(count_keys(&cluster, server, "consistent") == Some(KEYS)));
        has_all.map_err(|error| error.context(cluster.log_tails())).unwrap();
    }
    eventually("the follower announces its cluster, and no recovery", LIMIT, || {
        let tags = &cluster.node(follower).json("/v1/agent/self")?["Member"]["Tags"];
        Ok(tags["cluster"].is_string() && tags["raft_recovery"].is_null())
    })
    .unwrap();
}

/// Returns `None` if the server cannot serve the read.
fn count_keys(cluster: &TestCluster, server: usize, consistency: &str) -> Option<usize> {
    let response = cluster.get(server, &format!("/v1/kv/key/?keys&{consistency}")).ok()?;
    match response.status {
        200 => Some(response.json().unwrap().as_array().unwrap().len()),
        404 => Some(0),
        _ => None,
    }
}

fn put_key(number: usize) -> Request {
    Request::new("PUT", &format!("/v1/kv/key/{number}")).body("x".repeat(600))
}

fn name_of(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}

fn read_files(directory: &Path) -> Files {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        if path.is_dir() { read_files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() }
    };
    paths.flat_map(read).collect()
}

/// Replaces the content of a directory.
fn write_files(directory: &Path, files: &Files) {
    fs::remove_dir_all(directory).unwrap();
    for (file, content) in files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }
}
