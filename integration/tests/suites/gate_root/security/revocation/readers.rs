//! The kinds of readers: single requests, blocking queries, DNS, streams, pages of the web UI, and configured watches.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, Request, Response, TestNode, eventually};

use super::{ADDRESS, FOLLOW_LIMIT, MANAGEMENT, READER, send};

/// Part of the name of each configured watch.
pub(super) const WATCH: &str = "configured watch";
/// How long a reader pauses before it retries after an error. With a deleted token, over 100 readers retry, and each
/// attempt costs a read at the leader. Once a second, that overloads debug builds, which then respond with 503.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// A reader of the private data. Its thread, if it has one, ends when it is dropped and its agent stops.
pub(super) struct Reader {
    pub(super) name: String,
    /// Returns whether it sees the data now, or `None` if that is not known yet.
    pub(super) sees: Box<dyn Fn() -> Option<bool>>,
}

/// Where a blocking request puts the position of the last response.
#[derive(Clone, Copy)]
enum Cursor {
    /// A response header, and the query parameter that takes its value.
    Parameter(&'static str, &'static str),
    /// The header with which a page of the web UI follows changes.
    Page,
}

const INDEX: Cursor = Cursor::Parameter("X-Consul-Index", "index");

pub(super) fn of_datacenter(node: &TestNode, datacenter: &str) -> Vec<Reader> {
    let get = |path: &str| request(&format!("/v1/{path}&dc={datacenter}"), READER);
    let stored_query = request(&format!("/v1/query/stored/execute?dc={datacenter}"), "anonymous");
    let page = Request::new("GET", &format!("/ui/{datacenter}/services"));
    let both_ways = [
        (get("health/service/payroll?passing"), ADDRESS),
        (get("catalog/services?stale"), "payroll"),
        (get("catalog/service/payroll?cached"), ADDRESS),
        (get("catalog/node/ledger?consistent"), ADDRESS),
        (get("kv/private/?recurse"), "salaries"),
        (get("kv/private/salaries?stale"), "\"Value\""),
        (get("query/plain/execute?limit=1"), ADDRESS),
        (stored_query, ADDRESS),
    ];

    let mut readers = Vec::new();
    for (request, marker) in both_ways {
        readers.push(blocking(node.http(), request.clone(), INDEX, marker));
        readers.push(polling(node.http(), request, marker));
    }

    let accepts_old = get("health/service/payroll?cached").header("Cache-Control", "max-age=3600, stale-if-error=3600");
    readers.push(polling(node.http(), accepts_old, ADDRESS));
    readers.push(blocking(node.http(), page.clone(), Cursor::Page, "payroll"));
    readers.push(polling(node.http(), page, "payroll"));
    readers.push(history_stream(node.http(), datacenter));

    let names = ["payroll.service", "ledger.node", "plain.query", "stored.query"];
    readers.extend(names.map(|name| dns(node.dns(), format!("{name}.{datacenter}.consul."))));
    readers
}

pub(super) fn of_agent(node: &TestNode) -> Vec<Reader> {
    send(node, "PUT", "/v1/agent/service/register", &json!({"Name": "sidecar"}));
    send(node, "PUT", "/v1/event/fire/deploy", &json!(1));
    let get = |path: &str| request(&format!("/v1/{path}"), READER);
    let hash = Cursor::Parameter("X-Consul-ContentHash", "hash");
    let log = stream(node.http(), "/v1/agent/monitor?loglevel=error");
    vec![
        polling(node.http(), get("agent/services"), "sidecar"),
        blocking(node.http(), get("agent/service/sidecar?pretty"), hash, "\"Port\""),
        blocking(node.http(), get("event/list?name=deploy"), INDEX, "deploy"),
        Reader { name: "log stream".to_owned(), sees: Box::new(move || Some(is_open(&log.lock().unwrap()))) },
    ]
}

/// Configures a watch of each datacenter, whose handler writes the last result to a file. It watches a list, because a
/// hidden service is an error, for which no handler runs.
pub(super) fn of_watches(node: &mut TestNode) -> Vec<Reader> {
    let files = ["dc1", "dc2"].map(|datacenter| (datacenter, node.dir().join(format!("watch-{datacenter}"))));
    let watches = files.iter().map(|(datacenter, file)| {
        let script = format!("cat > {0}.new && mv {0}.new {0}", file.display());
        json!({"type": "nodes", "datacenter": datacenter, "token": READER, "args": ["sh", "-c", script]})
    });
    node.configure(&json!({"watches": watches.collect::<Vec<_>>()})).unwrap();
    send(node, "PUT", "/v1/agent/reload", &json!(null));
    let reader = |(datacenter, file)| Reader {
        name: format!("{WATCH} of {datacenter}"),
        sees: Box::new(move || Some(std::fs::read_to_string(&file).ok()?.contains(ADDRESS))),
    };
    files.map(reader).into()
}

fn request(target: &str, token: &str) -> Request {
    Request::new("GET", target).header("X-Consul-Token", token)
}

/// Returns whether a response shows the marker. A server error is inconclusive.
fn shows(response: &Response, marker: &str) -> Option<bool> {
    (response.status < 500).then(|| response.status == 200 && response.text().contains(marker))
}

fn polling(address: SocketAddr, request: Request, marker: &'static str) -> Reader {
    let name = format!("GET {}", request.target);
    Reader { name, sees: Box::new(move || shows(&request.send(address).ok()?, marker)) }
}

fn dns(address: SocketAddr, name: String) -> Reader {
    let label = format!("DNS {name}");
    let sees = move || Some(!DnsProbe::new(address).query(&name, RecordType::A).ok()?.answers.is_empty());
    Reader { name: label, sees: Box::new(sees) }
}

/// Behaves like the watch plans of Consul's client: ignores a response with the same index, and starts over after an
/// error.
fn blocking(address: SocketAddr, request: Request, cursor: Cursor, marker: &'static str) -> Reader {
    let name = format!("blocking {}", request.target);
    let sees = Arc::new(Mutex::new(None));
    let shared = Arc::downgrade(&sees);
    let header = match cursor {
        Cursor::Parameter(header, _) => header,
        Cursor::Page => "X-Tribune-Version",
    };
    let mut position: Option<String> = None;
    repeat(shared, move |sees| {
        let mut request = request.clone();
        match (cursor, &position) {
            (Cursor::Parameter(_, name), Some(position)) => request.target += &format!("&{name}={position}&wait=10m"),
            (Cursor::Page, Some(position)) => request = request.header(header, position),
            (_, None) => {}
        }
        let Ok(response) = request.send(address) else { return false };
        let next = response.header(header).map(str::to_owned);
        if response.status != 204 && (next.is_none() || next != position) {
            *sees.lock().unwrap() = shows(&response, marker);
            position = next;
        }
        position.is_some()
    });
    Reader { name, sees: Box::new(move || *sees.lock().unwrap()) }
}

/// Runs `step` on a thread for as long as a reader owns `shared`, with a pause after each step that fails.
fn repeat<T: Send + Sync + 'static>(shared: Weak<T>, mut step: impl FnMut(&T) -> bool + Send + 'static) {
    std::thread::spawn(move || {
        while let Some(shared) = shared.upgrade() {
            if !step(&shared) {
                drop(shared);
                std::thread::sleep(RETRY_PAUSE);
            }
        }
    });
}

/// Keeps a stream open, and returns what has arrived on the current connection.
fn stream(address: SocketAddr, target: &str) -> Arc<Mutex<String>> {
    let head = format!(
        "GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAccept: text/event-stream\r\n\
         X-Consul-Token: {READER}\r\n\r\n"
    );
    let received = Arc::new(Mutex::new(String::new()));
    repeat(Arc::downgrade(&received), move |received| {
        let Ok(mut connection) = TcpStream::connect(address) else { return false };
        let _ = connection.write_all(head.as_bytes());
        let mut part = [0; 4096];
        while let Ok(length @ 1..) = connection.read(&mut part) {
            received.lock().unwrap().push_str(&String::from_utf8_lossy(&part[..length]));
        }
        received.lock().unwrap().clear();
        false
    });
    received
}

fn is_open(received: &str) -> bool {
    received.starts_with("HTTP/1.1 200")
}

/// Writes a private key and then a public one. Once the stream has the public one, it has the private one or never
/// will.
fn history_stream(address: SocketAddr, datacenter: &str) -> Reader {
    static PROBES: AtomicU64 = AtomicU64::new(0);
    let received = stream(address, &format!("/v1/tribune/history?dc={datacenter}"));
    let name = format!("history stream of {datacenter}");
    let target = format!("/v1/txn?dc={datacenter}");
    let sees = move || {
        let is_open = || is_open(&received.lock().unwrap());
        if !is_open() {
            return Some(false);
        }
        let number = PROBES.fetch_add(1, Ordering::Relaxed);
        let [private, public] = ["audit", "public"].map(|prefix| format!("{prefix}/probe-{number}-"));
        let operations = [&private, &public].map(|key| json!({"KV": {"Verb": "set", "Key": key}}));
        let write = Request::new("PUT", &target).body(json!(operations).to_string());
        write.header("X-Consul-Token", MANAGEMENT).send(address).ok().filter(|response| response.status == 200)?;
        let has = |key: &str| received.lock().unwrap().contains(key);
        eventually("the stream has the public key", FOLLOW_LIMIT, || Ok(has(&public) || !is_open())).ok()?;
        Some(has(&private))
    };
    Reader { name, sees: Box::new(sees) }
}
