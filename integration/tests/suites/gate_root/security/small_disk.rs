//! Concurrent clients that fill a small disk with large values: the only server rejects their writes and keeps running.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;
use tribune_integration::{NodeSettings, Request, SmallDisk, TestNode, eventually};

use crate::LIMIT;

/// Clients that write at the same time.
const CLIENTS: usize = 8;
/// Bytes of a value; several of them are more than a small disk keeps in reserve.
const VALUE: usize = 400 << 10;

fn value(number: usize) -> Vec<u8> {
    [&number.to_be_bytes()[..], &vec![b'x'; VALUE]].concat()
}

/// Writes with all clients until each was rejected `refusals` times or has written `writes` times. Returns the number
/// of acknowledged writes.
fn write(node: &TestNode, key: impl Fn(usize) -> String + Sync, writes: usize, refusals: usize) -> usize {
    let written = AtomicUsize::new(0);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let written = &written;
            let key = &key;
            scope.spawn(move || {
                let mut refused = 0;
                for number in 0..writes {
                    let number = number * CLIENTS + client;
                    let put = Request::new("PUT", &format!("/v1/kv/{}", key(number))).body(value(number));
                    let response = put.send_within(node.http(), LIMIT).unwrap();
                    match response.status {
                        200 => drop(written.fetch_add(1, Ordering::SeqCst)),
                        _ => {
                            assert!(response.text().contains("free"), "{}", response.text());
                            refused += 1;
                        }
                    }
                    if refused == refusals {
                        return;
                    }
                }
            });
        }
    });
    written.into_inner()
}

fn start(disk: &SmallDisk) -> TestNode {
    TestNode::start_with(NodeSettings { data_dir: Some(disk.data_dir()), ..NodeSettings::default() }).unwrap()
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn full_disk_keeps_its_reserve_and_writes_resume_after_space_is_freed() {
    let disk = SmallDisk::mount().unwrap();
    let node = start(&disk);
    let written = write(&node, |number| format!("filler/{number}"), 1000, 10);
    assert!(written > 0, "nothing could be written at all");
    let keys = node.json("/v1/kv/filler/?keys").unwrap();
    assert_eq!(keys.as_array().unwrap().len(), written, "acknowledged and lost");
    assert!(!node.log().contains("waiting until disk space is freed"), "the reserve was used up: {}", node.log_tail());
    disk.enlarge().unwrap();
    eventually("writes continue", LIMIT, || {
        Ok(Request::new("PUT", "/v1/kv/after").body("fine").send(node.http())?.status == 200)
    })
    .unwrap();
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn rewriting_one_key_does_not_permanently_fill_a_small_disk() {
    let disk = SmallDisk::mount().unwrap();
    let node = start(&disk);
    // Write ten times the disk's capacity, minus the rejected writes.
    write(&node, |_| "large".to_owned(), 40, usize::MAX);
    eventually("writes continue", LIMIT, || {
        Ok(Request::new("PUT", "/v1/kv/after").body("fine").send(node.http())?.status == 200)
    })
    .unwrap();
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn a_failed_snapshot_is_repeated_although_writes_are_refused() {
    let disk = SmallDisk::mount().unwrap();
    let configuration = json!({"raft_snapshot_interval": "1s"});
    let settings = NodeSettings { data_dir: Some(disk.data_dir()), configuration, ..NodeSettings::default() };
    let node = TestNode::start_with(settings).unwrap();
    let put = |number| Request::new("PUT", "/v1/kv/large").body(value(number)).send_within(node.http(), LIMIT);
    let count_failures = || node.log().matches("failed to write snapshot").count();

    let snapshots = disk.data_dir().join("raft/snapshots");
    let moved = disk.data_dir().join("moved");
    fs::rename(&snapshots, &moved).unwrap();
    fs::write(&snapshots, "not a directory").unwrap();
    let refusal = (0..100).map(|number| put(number).unwrap()).find(|response| response.status != 200).unwrap();
    assert!(refusal.text().contains("free"), "{}", refusal.text());

    // The last writes may have triggered one more attempt.
    let failures = count_failures();
    eventually("attempts continue without writes", LIMIT, || Ok(count_failures() > failures + 1)).unwrap();
    fs::remove_file(&snapshots).unwrap();
    fs::rename(&moved, &snapshots).unwrap();
    eventually("large writes continue", LIMIT, || Ok(put(100)?.status == 200)).unwrap();
}
