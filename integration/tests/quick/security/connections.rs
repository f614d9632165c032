//! Other clients are still served when one client tries to take all connections or the only restore slot.

use std::io::{Read, Write};
use std::net::TcpStream;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tribune_integration::{NodeSettings, Request, TestNode, eventually};

use crate::LIMIT;

/// Files that the node may have open, as on many systems.
const OPEN_FILES: usize = 1024;
/// Connections of the one client.
const IDLE: usize = 1200;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs prlimit")]
fn idle_connections_leave_room_for_others_and_the_log() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let wrapper = vec!["prlimit".to_owned(), format!("--nofile={OPEN_FILES}")];
    let node = TestNode::start_with(NodeSettings { wrapper, ..NodeSettings::default() }).unwrap();
    let idle: Vec<_> = (0..IDLE).map(|_| TcpStream::connect(node.http()).unwrap()).collect();
    for iteration in 0..20 {
        node.put("/v1/agent/service/register", &json!({"Name": "web", "Port": iteration})).unwrap();
    }
    drop(idle);
    let log = node.log();
    assert!(!log.contains("descriptors are exhausted"), "{log}");
}

#[test]
fn refused_connection_logs_are_throttled() {
    let configuration = json!({"limits": {"http_max_conns_per_client": 10}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let flood: Vec<_> = (0..500).map(|_| TcpStream::connect(node.http()).unwrap()).collect();
    eventually("the refusals are logged", LIMIT, || Ok(node.log().contains("rejected connection"))).unwrap();
    drop(flood);
    let is_served = || node.get("/v1/status/leader").is_ok_and(|response| response.status == 200);
    eventually("the flood is forgotten", LIMIT, || Ok(is_served())).unwrap();
    let lines = node.log().lines().filter(|line| line.contains("rejected connection")).count();
    assert!((1..5).contains(&lines), "{lines} lines about 490 connections");
}

#[test]
fn slow_restore_upload_does_not_block_another() {
    let node = TestNode::start().unwrap();
    let mut slow = TcpStream::connect(node.http()).unwrap();
    let head = "PUT /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\nExpect: 100-continue\r\n\r\n";
    slow.write_all(head.as_bytes()).unwrap();
    // The server sends `100 Continue` once it waits for the body.
    let mut word = [0; 12];
    slow.read_exact(&mut word).unwrap();
    assert_eq!(&word, b"HTTP/1.1 100");
    let restore = Request::new("PUT", "/v1/snapshot").body("not an archive".to_owned());
    let response = restore.send(node.http()).unwrap();
    assert_eq!(response.status, 500, "{}", response.text());
}
