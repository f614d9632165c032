//! A runaway writer on servers with little disk space or memory: they refuse it, keep serving, and recover by a deletion.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;
use tribune_integration::{
    ClusterSettings, MemoryLimit, NodeSettings, Request, Response, SmallDisk, TestCluster, TestNode, eventually,
};

use crate::LIMIT;

const WRITERS: usize = 4;
const VALUE_BYTES: usize = 400 << 10;
/// Far more than any server here can hold.
const WRITES_MAX: usize = 4000;
const SETTING: &str = "limits.state_max_bytes";

fn put(node: &TestNode, key: &str, filler: u8) -> Response {
    Request::new("PUT", &format!("/v1/kv/{key}"))
        .body(vec![filler; VALUE_BYTES])
        .send_within(node.http(), LIMIT)
        .unwrap()
}

/// Writes new keys until every writer is refused. Returns the number of keys that were tried, and a refusal.
fn run_away(node: &TestNode) -> (usize, String) {
    let next = AtomicUsize::new(0);
    let write = || loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        assert!(number < WRITES_MAX, "nothing stops the writer");
        let response = put(node, &format!("jobs/results/{number}"), 0);
        if response.status != 200 {
            return response.text();
        }
    };
    let refusal = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|_| scope.spawn(write)).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).max_by_key(String::len).unwrap()
    });
    (next.into_inner(), refusal)
}

fn restore(from: &TestNode, into: &TestNode) -> Response {
    let archive = Request::new("GET", "/v1/snapshot").send_within(from.http(), LIMIT).unwrap().body;
    Request::new("PUT", "/v1/snapshot?force").body(archive).send_within(into.http(), LIMIT).unwrap()
}

fn delete_and_resume(node: &TestNode) {
    let deleted = Request::new("DELETE", "/v1/kv/jobs/?recurse").send_within(node.http(), LIMIT).unwrap();
    assert_eq!(deleted.status, 200, "{}", deleted.text());
    eventually("writes resume", LIMIT, || Ok(put(node, "after", 0).status == 200)).unwrap();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn three_small_disks_outlast_a_runaway_writer() {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount().unwrap()).collect();
    for disk in &disks {
        disk.resize(256).unwrap();
    }
    let data_dirs = disks.iter().map(SmallDisk::data_dir).collect();
    let mut cluster = TestCluster::start_with(ClusterSettings { clients: 1, data_dirs, ..Default::default() }).unwrap();
    let client = cluster.clients().start;
    let (_, refusal) = run_away(cluster.node(client));
    assert!(refusal.contains(SETTING) && refusal.contains("disk"), "{refusal}");

    for server in cluster.servers() {
        cluster.kill(server).unwrap();
    }
    for server in cluster.servers() {
        cluster.restart(server).unwrap();
    }
    cluster.wait_formed().unwrap();
    let client = cluster.node(client);
    client.put("/v1/agent/service/register", &json!({"Name": "web", "Check": {"TTL": "1h"}})).unwrap();
    client.put("/v1/agent/check/pass/service:web", &json!(null)).unwrap();
    eventually("the service is healthy in the log", LIMIT, || {
        Ok(client.json("/v1/health/service/web?passing&consistent")?[0]["Service"]["Service"] == "web")
    })
    .unwrap();
    delete_and_resume(client);
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_server_with_a_memory_limit_outlasts_a_runaway_writer() {
    let limit = MemoryLimit::new(384 << 20).unwrap();
    let mut node = TestNode::start_with(NodeSettings { wrapper: limit.wrapper(), ..NodeSettings::default() }).unwrap();
    let (count, refusal) = run_away(&node);
    assert!(refusal.contains(SETTING) && refusal.contains("memory"), "{refusal}");

    // Snapshots hold on to the replaced values.
    for round in 1..=5 {
        for number in 0..count - 2 * WRITERS {
            let response = put(&node, &format!("jobs/results/{number}"), round);
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
    // The allocator keeps some of what each one has taken.
    for _ in 0..4 {
        let restored = restore(&node, &node);
        assert_eq!(restored.status, 200, "{}", restored.text());
    }
    node.kill().unwrap();
    node.restart().unwrap();

    let larger = TestNode::start().unwrap();
    for number in 0..2 * count {
        assert_eq!(put(&larger, &format!("jobs/results/{number}"), 0).status, 200);
    }
    let refusal = restore(&larger, &node).text();
    assert!(refusal.contains("nothing was restored") && refusal.contains("more memory"), "{refusal}");
    delete_and_resume(&node);
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_state_at_its_quota_is_restored_beside_a_long_log() {
    let disk = SmallDisk::mount().unwrap();
    disk.resize(200).unwrap();
    let node = TestNode::start_with(NodeSettings { data_dir: Some(disk.data_dir()), ..Default::default() }).unwrap();
    run_away(&node);
    for round in 1..=250 {
        eventually("a value is replaced", LIMIT, || Ok(put(&node, "jobs/results/0", round).status == 200)).unwrap();
    }

    let restored = restore(&node, &node);
    assert_eq!(restored.status, 200, "{}", restored.text());
    delete_and_resume(&node);
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn the_log_is_compacted_for_a_large_write_while_small_ones_still_fit() {
    const LARGE_BYTES: usize = 4 << 20;

    let disk = SmallDisk::mount().unwrap();
    disk.resize(200).unwrap();
    let mut settings = NodeSettings { data_dir: Some(disk.data_dir()), ..Default::default() };
    settings.configuration["limits"] = json!({"kv_max_value_size": LARGE_BYTES, "state_max_bytes": 1 << 30});
    // The reserve is 12.5 MiB, and a write needs four times its size.
    disk.fill_except(24 << 20).unwrap();
    let node = TestNode::start_with(settings).unwrap();

    let large = Request::new("PUT", "/v1/kv/large").body(vec![0; LARGE_BYTES]);
    let refusal = large.send_within(node.http(), LIMIT).unwrap().text();
    assert!(refusal.contains("free on the disk"), "{refusal}");
    eventually("the log is compacted", LIMIT, || Ok(node.log().contains("compacted the log file"))).unwrap();
    assert_eq!(put(&node, "small", 0).status, 200);
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_state_that_has_filled_the_disk_opens_and_shrinks() {
    let disk = SmallDisk::mount().unwrap();
    disk.resize(256).unwrap();
    let mut settings = NodeSettings { data_dir: Some(disk.data_dir()), ..NodeSettings::with_access_control() };
    settings.configuration["limits"] = json!({"state_max_bytes": 1 << 30});
    let mut node = TestNode::start_with(settings).unwrap();
    let token = node.put("/v1/acl/token", &json!({})).unwrap().json().unwrap();
    let (_, refusal) = run_away(&node);
    assert!(refusal.contains("free"), "{refusal}");

    node.kill().unwrap();
    node.configure(&json!({"limits": {"state_max_bytes": 0}})).unwrap();
    node.restart().unwrap();
    let target = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
    let revoked = Request::new("DELETE", &target).send(node.http()).unwrap();
    assert_eq!(revoked.status, 200, "{}", revoked.text());
    delete_and_resume(&node);
}
