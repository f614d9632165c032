//! Checks the responses to thousands of blocking queries against the history of writes.
//!
//! One writer changes services sequentially and records the index of every change. Each response that a watcher
//! received is then checked against that history: it must show the newest version as of its index (no missed or future
//! change), its index must exceed the one waited on, and its body must differ (no spurious wake-up).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tribune_integration::{NodeSettings, Response, TestNode};

const WATCHERS: usize = 10_000;
const SERVICES: usize = 100;
/// Number of changes per service. Half of the services change; watchers of the others must not wake.
const CHANGES: u64 = 5;
/// Open files that the test itself, the runtime and other tests need beside the watchers.
const OTHER_FILES: u64 = 500;
/// Overall timeout for each phase on a busy machine. Not a performance bound.
const WATCH_LIMIT: Duration = Duration::from_secs(600);
/// Connections opened at once: the listen queue is finite.
const OPENING: usize = 128;
/// Memory of a watcher. It takes 9 kB, and a page more with any buffer that its connection keeps.
const WATCHER_BYTES_MAX: usize = 11_000;
/// Allowed server memory growth apart from the watchers.
const OTHER_BYTES_MAX: usize = 16 << 20;

/// The changes of one service: index of each, and the version it brought.
type History = BTreeMap<u64, u64>;

/// One watcher's observations, in order.
struct WatcherHistory {
    service: usize,
    responses: Vec<(u64, u64)>,
}

#[test]
#[ignore = "slow; run .ci/suite load"]
fn ten_thousand_watchers_use_little_memory_and_wake_only_for_their_changes() {
    raise_open_file_limit();
    let configuration = json!({"limits": {"http_max_conns_per_client": WATCHERS + 1000}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (histories, seen) = runtime.block_on(watch_and_change(&node, WATCHERS));
    assert_eq!(seen.len(), WATCHERS);
    for watcher in &seen {
        check(watcher, &histories[watcher.service]);
    }
}

/// Raises the open file limit as far as allowed, which must leave room for all watchers.
fn raise_open_file_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let needed = WATCHERS as u64 + OTHER_FILES;
    assert!(hard >= needed, "this test needs {needed} open files: raise the hard limit (ulimit -Hn)");
}

async fn watch_and_change(node: &TestNode, watchers: usize) -> (Vec<History>, Vec<WatcherHistory>) {
    let mut histories = vec![History::new(); SERVICES];
    for (service, history) in histories.iter_mut().enumerate() {
        change(node, service, 0, history);
    }

    let allocated_before = allocated_bytes(node);
    let blocked = Arc::new(AtomicUsize::new(0));
    let opening = Arc::new(Semaphore::new(OPENING));
    let mut watching = JoinSet::new();
    for watcher in 0..watchers {
        watching.spawn(watch(node.http(), watcher % SERVICES, blocked.clone(), opening.clone()));
    }

    let all_blocked = async {
        while blocked.load(Ordering::Relaxed) < watchers {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WATCH_LIMIT, all_blocked).await.expect("every watcher waits");

    let grown = allocated_bytes(node).saturating_sub(allocated_before);
    assert!(grown <= watchers * WATCHER_BYTES_MAX + OTHER_BYTES_MAX, "{} bytes for each", grown / watchers);
    for version in 1..=CHANGES {
        for service in changed_services() {
            change(node, service, version, &mut histories[service]);
        }
    }

    // The watchers of the other services are freed by one change of each at the end.
    for service in (0..SERVICES).filter(|service| !changed_services().any(|changed| changed == *service)) {
        change(node, service, CHANGES, &mut histories[service]);
    }
    let ended = tokio::time::timeout(WATCH_LIMIT, watching.join_all()).await;
    (histories, ended.expect("every watcher saw the last version"))
}

/// The resident memory of a node, without its program.
fn allocated_bytes(node: &TestNode) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kilobytes = status.split_ascii_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
    kilobytes.unwrap().parse::<usize>().unwrap() * 1024
}

fn changed_services() -> impl Iterator<Item = usize> {
    (0..SERVICES).step_by(2)
}

/// Brings a service to a version and notes at which index that happened.
fn change(node: &TestNode, service: usize, version: u64, history: &mut History) {
    let name = format!("watched-{service}");
    let body = json!({"Node": format!("node-{service}"), "Address": "10.0.0.1", "Service": {"Service": name, "Port": 1000 + version}});
    node.put("/v1/catalog/register", &body).unwrap();
    let stored = node.get(&format!("/v1/catalog/service/{name}")).unwrap().json().unwrap();
    history.insert(stored[0]["ModifyIndex"].as_u64().unwrap(), version);
}

/// Follows a service until its last version and returns everything seen.
async fn watch(
    address: SocketAddr,
    service: usize,
    blocked: Arc<AtomicUsize>,
    opening: Arc<Semaphore>,
) -> WatcherHistory {
    let permit = opening.acquire().await.unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let first = query_once(&mut stream, service, None).await;
    drop(permit);
    blocked.fetch_add(1, Ordering::Relaxed);
    let mut responses = vec![first];
    loop {
        let (index, version) = *responses.last().unwrap();
        if version == CHANGES {
            return WatcherHistory { service, responses };
        }
        responses.push(query_once(&mut stream, service, Some(index)).await);
    }
}

/// Sends one query on an open connection. Returns the index and the version in the response.
async fn query_once(stream: &mut TcpStream, service: usize, after: Option<u64>) -> (u64, u64) {
    let blocking = after.map(|index| format!("?index={index}&wait=600s")).unwrap_or_default();
    let request = format!("GET /v1/health/service/watched-{service}{blocking} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    // The response is short and not chunked, so it is complete as soon as it parses as JSON.
    loop {
        assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0, "the server closed a watcher's connection");
        if let Ok(response) = Response::parse(&received)
            && let Ok(body) = response.json()
        {
            assert_eq!(response.status, 200);
            let index = response.header("x-consul-index").unwrap().parse().unwrap();
            return (index, body[0]["Service"]["Port"].as_u64().unwrap() - 1000);
        }
    }
}

/// Compares a watcher's observations with the actual history.
fn check(seen: &WatcherHistory, history: &History) {
    for &(index, version) in &seen.responses {
        let newest = history.range(..=index).next_back().map(|(_, version)| *version);
        assert_eq!(Some(version), newest, "at index {index} of service {}: {history:?}", seen.service);
    }
    for pair in seen.responses.windows(2) {
        assert!(pair[1].0 > pair[0].0, "woken without a higher index: {:?}", seen.responses);
        assert!(pair[1].1 > pair[0].1, "woken without a change: {:?}", seen.responses);
    }
}
