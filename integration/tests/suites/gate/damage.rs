//! A follower with a corrupt or missing data directory does no harm to the other servers.

use std::fs;
use std::path::Path;

use tribune_integration::{Program, TestCluster, eventually, skip};

use crate::LIMIT;
use crate::fixtures::damage::{Files, read_files};

const PAGE_BYTES: usize = 4096;

/// Keys that must survive.
pub(crate) const KEYS: usize = 100;

/// One way to damage a file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Damage {
    /// Flips the lowest bit of the byte at this offset.
    Flip(usize),
    /// Overwrites everything from this offset on with zeros.
    ZeroFrom(usize),
    Truncate(usize),
    Remove,
}

impl Damage {
    /// Returns a flip in every page that is in use, and the kinds of damage that affect a whole file.
    pub(crate) fn all_for(content: &[u8]) -> Vec<Self> {
        let flips = content.chunks(PAGE_BYTES).enumerate().filter_map(|(page, bytes)| {
            let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            Some(Self::Flip(page * PAGE_BYTES + used.get(used.len() / 2)?))
        });
        // Byte 9 of a redb file selects the current commit.
        let others =
            [Self::Flip(9), Self::ZeroFrom(content.len() / 64), Self::Truncate(content.len() / 3), Self::Remove];
        flips.chain(others).collect()
    }

    pub(crate) fn apply(self, files: &mut Files, file: &Path) {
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

/// Replaces the content of a directory.
pub(crate) fn write_files(directory: &Path, files: &Files) {
    fs::remove_dir_all(directory).unwrap();
    for (file, content) in files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }
}
