//! Sends the writes and blocking queries of the comparison. A watcher is an open socket, so many can wait at once.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use tribune_integration::{Request, Response, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::wakeup_cases::{WatchCase, WriteCase};

/// Consul or Tribune.
pub(super) struct ComparedRegistry<'a> {
    pub(super) node: &'a TestNode,
    /// The placeholder and the value of each ID that a write has returned.
    ids: Vec<(String, String)>,
}

/// Where and how a watcher sends its queries.
#[derive(Clone, Copy)]
pub(super) struct WatchEntry<'a> {
    pub(super) label: &'static str,
    pub(super) node: &'a TestNode,
    pub(super) parameters: &'static str,
    pub(super) token: &'a str,
}

/// A blocking query that has been sent.
pub(super) struct ParkedWatcher<'a> {
    entry: WatchEntry<'a>,
    target: String,
    index: u64,
    is_index_ordered: bool,
    socket: TcpStream,
}

impl<'a> ComparedRegistry<'a> {
    pub(super) fn new(node: &'a TestNode) -> Self {
        Self { node, ids: Vec::new() }
    }

    /// Returns `None` if the query needs an ID that no write has returned yet.
    pub(super) fn read(&self, watch: &WatchCase) -> Option<Response> {
        Some(self.node.get(&self.resolve(&watch.target)?).unwrap())
    }

    pub(super) fn write(&mut self, write: &WriteCase) {
        let target = self.resolve(&write.target).unwrap();
        let body =
            if write.is_restore() { self.node.get(&target).unwrap().body } else { write.body.clone().into_bytes() };
        let response = Request::new(&write.method, &target).body(body).send(self.node.http()).unwrap();
        assert_eq!(response.status, 200, "{}: {}", write.name, response.text());
        let id = response.json().unwrap_or_default()["ID"].as_str().unwrap_or_default().to_owned();

        // These writes take effect after their response.
        if target.starts_with("/v1/coordinate/") {
            self.wait_for_text("/v1/coordinate/nodes", "\"n1\"");
        } else if target.starts_with("/v1/event/") {
            self.wait_for_text("/v1/event/list", &id);
        }
        self.ids.push((format!("${{{}}}", write.name), id));
    }

    /// Starts a blocking query at the current index. Returns `None` if there is none yet.
    pub(super) fn park(&self, watch: &WatchCase, entry: WatchEntry<'a>) -> Option<ParkedWatcher<'a>> {
        let target = with_parameters(&self.resolve(&watch.target)?, entry.parameters);
        let current = entry.read(&target);
        if may_lack_index(&target, &current) {
            return None;
        }
        let index = index_of(&current).unwrap_or_else(|| panic!("{target} has no index: {}", current.text()));
        let blocking = with_parameters(&target, &format!("index={index}&wait=10m"));
        let headers = format!("Host: localhost\r\nConnection: close\r\nX-Consul-Token: {}", entry.token);
        let mut socket = TcpStream::connect(entry.node.http()).unwrap();
        socket.write_all(format!("GET {blocking} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
        Some(ParkedWatcher { entry, target, index, is_index_ordered: !watch.is_of_events(), socket })
    }

    fn resolve(&self, target: &str) -> Option<String> {
        let resolved = self.ids.iter().fold(target.to_owned(), |text, (name, id)| text.replace(name.as_str(), id));
        Some(resolved).filter(|text| !text.contains('$'))
    }

    fn wait_for_text(&self, target: &str, text: &str) {
        eventually(target, LIMIT, || Ok(self.node.get(target)?.text().contains(text))).unwrap();
    }
}

impl WatchEntry<'_> {
    pub(super) fn applies_to(&self, watch: &WatchCase, write: &WriteCase) -> bool {
        let is_remote = self.parameters.contains("dc=");
        // The mirror serves these, and a restore that changes no record is no change to it.
        let allows_stale = self.parameters.contains("cached") || watch.target.contains("stale");
        if is_remote && allows_stale && write.is_restore() {
            return false;
        }
        if !self.parameters.contains("cached") {
            return !(is_remote && watch.is_of_events());
        }
        let is_discovery = watch.target.starts_with("/v1/catalog/") || watch.target.starts_with("/v1/health/");
        is_discovery && !watch.target.contains("consistent")
    }

    pub(super) fn read(&self, target: &str) -> Response {
        Request::new("GET", target).header("X-Consul-Token", self.token).send(self.node.http()).unwrap()
    }
}

impl ParkedWatcher<'_> {
    pub(super) fn expect_wakeup(mut self) -> Result<(), String> {
        self.socket.set_read_timeout(Some(LIMIT)).unwrap();
        let mut received = Vec::new();
        self.socket.read_to_end(&mut received).map_err(|_| self.failure("did not wake"))?;
        let response = Response::parse(&received).unwrap();
        if !self.is_newer(&response) {
            return Err(self.failure(&format!("woke without a new index: {}", response.text())));
        }
        let moved = eventually("the index moves", LIMIT, || Ok(self.is_newer(&self.entry.read(&self.target))));
        moved.map_err(|_| self.failure("keeps its index in a plain read"))
    }

    pub(super) fn expect_silence(self) -> Result<(), String> {
        // The same read gives a wrongly woken query the time to respond.
        self.entry.read(&self.target);
        self.socket.set_nonblocking(true).unwrap();
        match self.socket.peek(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            _ => Err(self.failure("woke")),
        }
    }

    fn is_newer(&self, response: &Response) -> bool {
        let is_new = |index: u64| if self.is_index_ordered { index > self.index } else { index != self.index };
        index_of(response).map_or(may_lack_index(&self.target, response), is_new)
    }

    fn failure(&self, problem: &str) -> String {
        format!("{} at the {} {problem}", self.target, self.entry.label)
    }
}

pub(super) fn index_of(response: &Response) -> Option<u64> {
    response.header("X-Consul-Index")?.parse().ok()
}

/// Returns whether the response is for an unknown token, which has no index.
fn may_lack_index(target: &str, response: &Response) -> bool {
    response.status == 403 && target.contains("token=")
}

fn with_parameters(target: &str, parameters: &str) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    if parameters.is_empty() { target.to_owned() } else { format!("{target}{separator}{parameters}") }
}
