//! Full disks and file size limits: writes fail with a clear error, and earlier data stays intact.

use std::fs;

use anyhow::Result;
use serde_json::json;
use tribune_integration::{ClusterSettings, NodeSettings, Request, SmallDisk, TestCluster, TestNode, eventually};

use crate::LIMIT;

/// Size in blocks of 512 bytes that no file may outgrow in the test that needs no root.
const FILE_BLOCKS_MAX: u32 = 6 * 1024;
/// Registrations after which any of these disks is full.
const REGISTRATIONS_MAX: usize = 5_000;
/// Elections while a disk is full.
const ELECTIONS: usize = 6;
/// Text in every registration, so that the disk fills quickly.
const PADDING_BYTES: usize = 8000;

#[test]
#[ignore = "needs root; run .ci/run"]
fn full_disk_rejects_writes_and_keeps_acknowledged_data() {
    let disk = SmallDisk::mount().unwrap();
    let settings = NodeSettings { data_dir: Some(disk.data_dir()), ..NodeSettings::default() };
    let mut node = TestNode::start_with(settings).unwrap();
    let (acknowledged, status, text) = register_until_refused(&node);
    assert_eq!(status, 500, "{text}");
    assert!(text.contains("free") && text.contains("disk"), "the error must suggest a fix: {text}");
    let reads = node.get("/v1/catalog/service/filler?stale").unwrap();
    assert_eq!(reads.json().unwrap().as_array().unwrap().len(), acknowledged, "reads continue");
    node.kill().unwrap();
    node.restart().unwrap();
    assert_all_registered(&node, acknowledged);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn full_follower_disk_is_reported_and_cluster_stays_available() {
    assert_available_with_one_full_disk(|cluster| cluster.followers().unwrap()[0]);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn full_leader_disk_is_reported_and_cluster_stays_available() {
    assert_available_with_one_full_disk(|cluster| cluster.wait_leader().unwrap());
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn discovery_follows_failures_while_all_disks_are_full() {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount().unwrap()).collect();
    let data_dirs = disks.iter().map(SmallDisk::data_dir).collect();
    let cluster = TestCluster::start_with(ClusterSettings { clients: 1, data_dirs, ..Default::default() }).unwrap();
    let client = cluster.node(cluster.clients().start);
    let service = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}});
    client.put("/v1/agent/service/register", &service).unwrap();
    let wait_for_instances = |query: &str, expected: usize| {
        for number in cluster.servers().chain(cluster.clients()) {
            let target = format!("/v1/health/service/web?passing{query}");
            let is_right = || Ok(cluster.node(number).json(&target)?.as_array().map(Vec::len) == Some(expected));
            eventually("the passing instances are right", LIMIT, is_right).unwrap();
        }
    };
    wait_for_instances("&stale", 1);

    disks.iter().try_for_each(SmallDisk::fill).unwrap();
    wait_for_refusal(cluster.node(0));
    client.put("/v1/agent/check/fail/service:web", &json!({})).unwrap();
    wait_for_instances("&stale", 0);

    disks.iter().try_for_each(SmallDisk::clear).unwrap();
    wait_for_instances("&consistent", 0);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn deletions_and_restores_use_the_reserve() {
    let disk = SmallDisk::mount().unwrap();
    let settings = NodeSettings { data_dir: Some(disk.data_dir()), ..NodeSettings::with_access_control() };
    let node = TestNode::start_with(settings).unwrap();
    let token = node.put("/v1/acl/token", &json!({})).unwrap().json().unwrap();
    node.put("/v1/kv/old", &json!(1)).unwrap();
    let snapshot = node.get("/v1/snapshot").unwrap().body;

    disk.fill_except(600 << 10).unwrap();
    wait_for_refusal(&node);
    let revocation = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
    let requests = [
        Request::new("DELETE", "/v1/kv/old"),
        Request::new("DELETE", &revocation),
        Request::new("PUT", "/v1/snapshot").body(snapshot),
    ];
    for request in requests {
        let response = request.send(node.http()).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
}

/// The free space is measured at intervals, so a write may still pass. Repeating its value would need no space.
fn wait_for_refusal(node: &TestNode) {
    let mut value = 0;
    eventually("writes fail", LIMIT, || {
        value += 1;
        Ok(node.put("/v1/kv/probe", &json!(value)).is_err())
    })
    .unwrap();
}

fn assert_available_with_one_full_disk(choose: impl FnOnce(&TestCluster) -> usize) {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount().unwrap()).collect();
    let data_dirs = disks.iter().map(SmallDisk::data_dir).collect();
    let settings = ClusterSettings { data_dirs, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let full = choose(&cluster);
    disks[full].fill().unwrap();

    // The messages with which the system and the agent report a full disk.
    let contains = |log: &str| {
        let log = log.to_lowercase();
        log.contains("no space left") || (log.contains("free") && log.contains("disk"))
    };

    let write = |key: &str, value: &str| {
        let took = cluster.write(key, value).unwrap();
        assert!(took < LIMIT, "no server accepted a write for {took:?}");
    };
    let mut written = 0;
    eventually("the server reports its full disk", LIMIT, || {
        write(&format!("filler/{written}"), &"x".repeat(PADDING_BYTES));
        written += 1;
        Ok(contains(&cluster.node(full).log()))
    })
    .unwrap();

    // The other servers stay available, whichever is the leader now.
    for number in 0..20 {
        write(&format!("after/{number}"), "fine");
    }

    let healthy = cluster.servers().find(|server| *server != full).unwrap();
    let list = Request::new("GET", "/v1/kv/filler/?keys&consistent");
    let keys = cluster.send_until_ok(healthy, &list).unwrap().json().unwrap();
    assert_eq!(keys.as_array().unwrap().len(), written, "acknowledged and lost");

    // Each election makes the full server store a vote.
    for _ in 0..ELECTIONS {
        let leader = cluster.wait_leader().unwrap();
        let next = cluster.servers().find(|server| ![leader, full].contains(server)).unwrap();
        let id = fs::read_to_string(cluster.node(next).data_dir().join("node-id")).unwrap();
        let transfer = Request::new("POST", &format!("/v1/operator/raft/transfer-leader?id={id}"));
        cluster.send_until_ok(next, &transfer).unwrap();
    }

    // With space again it catches up without a restart.
    disks[full].clear().unwrap();
    cluster.wait_formed().unwrap();
    eventually("the server has caught up", LIMIT, || {
        Ok(cluster.get(full, "/v1/kv/after/19?stale&raw")?.text() == "fine")
    })
    .unwrap();
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn log_that_cannot_grow_fails_writes_and_keeps_acknowledged_data() {
    // A shell sets the limit; the signal that would end the program at the limit is ignored by its children.
    let limit = format!("trap '' XFSZ; ulimit -f {}; exec \"$0\" \"$@\"", FILE_BLOCKS_MAX);
    let wrapper = vec!["sh".to_owned(), "-c".to_owned(), limit];
    let mut node = TestNode::start_with(NodeSettings { wrapper, ..NodeSettings::default() }).unwrap();
    let (acknowledged, status, text) = register_until_refused(&node);
    assert!(status >= 500 || status == 0, "{status} {text}");
    assert!(acknowledged > 0, "nothing could be written at all");
    // The program may have ended by itself; if not, it is ended here.
    let _ = node.kill();
    node.remove_wrapper();
    node.restart().unwrap();
    assert_all_registered(&node, acknowledged);
}

/// Registers until a registration is not acknowledged. Returns the number acknowledged and the last response (status 0
/// if there was none).
fn register_until_refused(node: &TestNode) -> (usize, u16, String) {
    for number in 0..REGISTRATIONS_MAX {
        match register(node, number) {
            Ok((200, _)) => {}
            Ok((status, text)) => return (number, status, text),
            Err(error) => return (number, 0, format!("{error:#}")),
        }
    }
    panic!("{REGISTRATIONS_MAX} registrations did not fill the disk");
}

fn register(node: &TestNode, number: usize) -> Result<(u16, String)> {
    let id = format!("filler-{number:05}");
    let tags = ["x".repeat(PADDING_BYTES)];
    let service = json!({"ID": id, "Service": "filler", "Port": 1 + number, "Tags": tags});
    let body = json!({"Node": "filler", "Address": "10.0.0.1", "Service": service});
    let response = Request::new("PUT", "/v1/catalog/register").body(body.to_string()).send(node.http())?;
    Ok((response.status, response.text()))
}

fn assert_all_registered(node: &TestNode, acknowledged: usize) {
    let found = node.get("/v1/catalog/service/filler?consistent").unwrap().json().unwrap();
    let found: Vec<_> = found.as_array().unwrap().iter().map(|one| one["ServicePort"].as_u64().unwrap()).collect();
    for number in 0..acknowledged {
        assert!(found.contains(&(1 + number as u64)), "registration {number} was acknowledged and is gone");
    }
    // The refused one may have been written after all, but nothing that was never sent.
    assert!(found.len() <= acknowledged + 1, "{} registrations of {acknowledged}", found.len());
}
