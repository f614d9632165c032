//! Tests that the data directory stays bounded regardless of the size and frequency of client writes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::harness::{config, eventually, propose, put_key};
use tribune_core::CommandOutcome;
use tribune_raft::{Replica, ReplicaStorage};

/// Of the log between two snapshots in these tests.
const BUDGET: u64 = 1 << 20;

/// Bytes of one value.
const VALUE: usize = 100 << 10;

/// Returns the disk usage of a directory.
fn taken(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries
        .map(|path| {
            if path.is_dir() {
                taken(&path)
            } else {
                // A snapshot may just have given way to the next one.
                fs::metadata(path).map_or(0, |file| file.blocks() * 512)
            }
        })
        .sum()
}

#[tokio::test]
async fn rewriting_large_key_keeps_disk_usage_bounded() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("raft");
    let mut config = config(&ReplicaStorage::Directory(directory.clone()));
    config.log_budget = BUDGET;

    let replica = Replica::start(config.clone()).await.unwrap();
    let mut peak_bytes = 0;
    // A round starts with up to 30 entries in the log and may end before the next purge. Each takes 128 KiB in redb, so
    // the peak is 6.3 MiB plus the journal, the snapshots and free pages. Without purges it would be 20 MiB.
    for round in 0..8u8 {
        for number in 0..20 {
            let value = [vec![round, number], vec![0; VALUE]].concat();
            assert_eq!(propose(&replica, put_key("large", value)).await, CommandOutcome::Applied);
            peak_bytes = peak_bytes.max(taken(&directory));
        }
        // Purges have a second between them, in which a fast machine writes any number of values.
        eventually("the log is short", || {
            let cluster = replica.cluster();
            (cluster.last_log.0 - cluster.first_log.0) * VALUE as u64 <= 3 * BUDGET
        })
        .await;
    }
    assert!(peak_bytes < 10 * BUDGET, "{peak_bytes} bytes are on the disk for one value of {VALUE}");
    replica.shutdown().await;

    let again = Replica::start(config).await.unwrap();
    assert_eq!(propose(&again, put_key("large", "small")).await, CommandOutcome::Applied);
    again.shutdown().await;
}
