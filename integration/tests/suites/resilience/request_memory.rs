//! Measures the memory of a server and a client agent under the most expensive requests to every route.
//!
//! The routes come from the route table and the parameters from the sources, so a new one is covered without an edit
//! here. The limits are those of `docs/reference/limits.md`.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use tribune_api::query_parameters::{PARAMETERS_MAX, PercentEncoded};
use tribune_api::routes::ROUTES;
use tribune_integration::agent::READ_ALL;
use tribune_integration::machine::Machine;
use tribune_integration::step::{LIMIT, report_measurement, step, wait};
use tribune_integration::{HttpVersion, RawConnection, Request, Response, eventually};

/// What all strangers together can make an agent hold.
const STRANGERS_MIB_MAX: usize = 256;
/// What the requests to one route may hold in [`a_request_holds_a_small_multiple_of_its_bytes`], besides this multiple
/// of their bytes. It covers the parser of one body and the compiler of one filter for each thread, and the allocator.
const WORKING_MIB_MAX: usize = 48;
const REQUEST_MULTIPLE_MAX: usize = 8;

const VERSIONS: [HttpVersion; 2] = [HttpVersion::Http1, HttpVersion::Http2];
/// The paths outside the API that a stranger can reach.
const PAGES: [&str; 4] = ["/ui/", "/ui/login", "/ui/dc1/services", "/v1/unknown"];
/// Each kind of list has one of these text fields.
const SELECTORS: [&str; 6] = ["Node.Node", "Node", "Service", "Name", "ServiceName", "Key"];
/// The parameters that choose between the ways to serve a read.
const SCOPES: [&str; 5] = ["", "dc=_all&", "cached&", "dc=dc2&", "dc=dc2&stale&"];
/// Long enough to dominate a request, and within the header limit of HTTP/2.
const VALUE_BYTES: usize = 12_000;

/// A request, and how it is sent.
enum Attack {
    Whole(Request),
    Unfinished(Request),
    /// See [`RawConnection::send_scattered`].
    Scattered(Request),
}

/// Sends attacks to one agent, and watches its peak memory.
struct Attacker<'a> {
    target: &'a Machine,
    token: String,
    held: VecDeque<RawConnection>,
    opened: u32,
    baseline_mib: usize,
}

impl<'a> Attacker<'a> {
    fn new(target: &'a Machine, token: &str) -> Self {
        let mut attacker = Self { target, token: token.to_owned(), held: VecDeque::new(), opened: 0, baseline_mib: 0 };
        attacker.reset_peak();
        attacker
    }

    fn reset_peak(&mut self) {
        fs::write(format!("/proc/{}/clear_refs", self.target.pid()), "5").unwrap();
        self.baseline_mib = self.target.peak_resident_mib();
    }

    fn growth_mib(&self) -> usize {
        self.target.peak_resident_mib().saturating_sub(self.baseline_mib)
    }

    fn get(&self, target: &str) -> Response {
        // A route that streams its response or waits by default has no index to learn.
        let request = Request::new("GET", target).header("X-Consul-Token", &self.token);
        let response = request.send_within(self.target.http(), std::time::Duration::from_secs(2));
        response.unwrap_or(Response { status: 0, headers: Vec::new(), body: Vec::new() })
    }

    /// Returns the index at which a read of `target` waits.
    fn index_of(&self, target: &str) -> String {
        self.get(target).header("x-consul-index").unwrap_or("1").to_owned()
    }

    /// Sends each attack on its own connection, which stays open. Returns the bytes that a server may have to keep.
    fn send(&mut self, attacks: &[Attack], version: HttpVersion, addresses: u32) -> usize {
        let mut bytes = 0;
        for attack in attacks {
            self.opened += 1;
            let from = Ipv4Addr::from_bits(Ipv4Addr::new(127, 250, 0, 1).to_bits() + self.opened % addresses);
            let mut connection = RawConnection::open(from, self.target.http(), version).unwrap();
            let (Attack::Whole(request) | Attack::Unfinished(request) | Attack::Scattered(request)) = attack;
            let request = request.clone().header("X-Consul-Token", &self.token);
            match attack {
                Attack::Whole(_) => connection.send(&request),
                Attack::Unfinished(_) => connection.send_unfinished(&request),
                Attack::Scattered(_) if version == HttpVersion::Http2 => connection.send_scattered(&request, 200),
                Attack::Scattered(_) => {}
            }
            let fields = request.headers.iter().map(|(name, value)| name.len() + value.len());
            bytes += request.target.len() + fields.sum::<usize>() + request.body.len();
            self.held.push_back(connection);
        }
        bytes
    }

    /// Returns once the agent has nothing left to do for the requests so far, which is when all of its threads sleep.
    fn wait_until_processed(&self) {
        let is_idle = || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.target.pid())).unwrap().flatten();
            let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
            !states.any(|state| state.contains(") R "))
        };
        // The request in between lets work that was queued for another thread or for the server begin.
        let is_processed = || Ok(is_idle() && self.get("/v1/status/leader").status == 200 && is_idle());
        eventually("the agent is idle", LIMIT, is_processed).unwrap();
    }

    /// Returns blocking queries for a path, with the largest filters that it accepts and one that it must refuse.
    fn waiting_reads(&self, path: &str) -> Vec<Attack> {
        let mut attacks = Vec::new();
        let accepts = |selector: &&str| self.get(&format!("{path}?filter={selector}+matches+a")).status == 200;
        let selector = if self.get(path).status == 200 { SELECTORS.into_iter().find(accepts) } else { None };
        let repeated = |term: &str, count| vec![format!("{} {term}", selector.unwrap_or("Node")); count].join(" or ");
        let filters = [
            repeated(r#"matches "a{30000}""#, 64),
            repeated(r#"matches "a{20000}""#, 1),
            repeated(&format!(r#"matches "{}""#, "(a?)".repeat(1000)), 1),
            repeated("== a", 350),
        ];
        for scope in SCOPES {
            let first = if selector.is_some() { Some(self.get(&format!("{path}?{scope}"))) } else { None };
            let index = first.as_ref().and_then(|response| response.header("x-consul-index"));
            for (number, filter) in filters.iter().enumerate() {
                let query = format!("{scope}index={}&wait=10m&filter={}", index.unwrap_or("1"), PercentEncoded(filter));
                // Enough copies to exceed the working memory if each kept its compiled filter.
                let copies = if index.is_some() && number == 1 && scope == "dc=_all&" { 64 } else { 1 };
                attacks.extend((0..copies).map(|_| Attack::Whole(Request::new("GET", &format!("{path}?{query}")))));
            }
        }
        attacks
    }
}

/// Returns a path for each row of the route table.
fn paths() -> Vec<String> {
    let mut paths: Vec<String> = PAGES.map(str::to_owned).into();
    for route in ROUTES {
        let segments = route.pattern.split('/').map(|segment| if segment.starts_with('{') { "web" } else { segment });
        paths.push(segments.collect::<Vec<_>>().join("/"));
    }
    paths
}

/// Returns every short literal on a line of the API's sources that mentions a query or a parameter, or defines a name.
fn parameter_names() -> BTreeSet<String> {
    fn collect(directory: &Path, names: &mut BTreeSet<String>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect(&path, names);
                continue;
            }
            let source = fs::read_to_string(path).unwrap_or_default();
            for line in source.split("#[cfg(test)]").next().unwrap_or_default().lines() {
                let marks = ["query", "parameter", "has_flag", "get_non_empty", "get_all", "parse_", ": &str ="];
                if marks.iter().any(|mark| line.contains(mark)) {
                    let is_name = |text: &&str| text.bytes().all(|it| it.is_ascii_lowercase() || b"-_".contains(&it));
                    let literals = line.split('"').skip(1).step_by(2).filter(is_name);
                    names.extend(literals.filter(|it| (1..24).contains(&it.len())).map(str::to_owned));
                }
            }
        }
    }
    let mut names = BTreeSet::new();
    for name in ["tribune-api", "tribune-http"] {
        collect(&crate::crate_directory(name).join("src"), &mut names);
    }
    for known in ["filter", "tag", "node-meta", "near", "separator", "fallbacks", "sameness-group", "peer"] {
        assert!(names.contains(known), "the search misses the parameter {known}");
    }
    names
}

/// Returns a blocking query for each parameter, whose value is long, repeated, and expensive as a pattern.
fn reads_with_parameters(path: &str, index: &str, names: &BTreeSet<String>) -> Vec<Attack> {
    let value = PercentEncoded("a{30000},").to_string();
    let read = |query: String| Attack::Whole(Request::new("GET", &format!("{path}?{query}&index={index}&wait=10m")));
    let mut attacks = Vec::new();
    for name in names {
        let repeats = (0..PARAMETERS_MAX / 2).map(|number| format!("&{name}=x{number}:y")).collect::<String>();
        attacks.push(read(format!("{name}={}{repeats}", value.repeat(VALUE_BYTES / 2 / value.len()))));
    }
    attacks
}

/// Returns writes whose bodies of about `bytes` expand the most when parsed, and requests that never end.
fn writes_and_unfinished(path: &str, index: &str, bytes: usize) -> Vec<Attack> {
    let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
    let put = |body: String| Request::new("PUT", path).body(body);
    // The most objects that the parser accepts, as checks of a registration.
    let checks = list(r#"{"Name":"c","TTL":"9s"}"#, (bytes / 24).min(1200));
    let mut many_fields = Request::new("GET", &format!("{path}?index={index}&wait=10m"));
    for number in 0..90 {
        many_fields = many_fields.header(&format!("x-{number}"), &"x".repeat(VALUE_BYTES / 90));
    }
    vec![
        Attack::Whole(put(list(r#"{"":0}"#, bytes / 7))),
        Attack::Whole(Request::new("POST", path).body(list("[[[[0]]]]", bytes / 10))),
        Attack::Whole(put(format!(r#"{{"Node":"n","Name":"n","Address":"10.0.0.1","Checks":{checks}}}"#))),
        Attack::Whole(put(list(r#"{"KV":{"Verb":"get-tree","Key":""}}"#, 128))),
        Attack::Unfinished(put(" ".repeat(bytes))),
        Attack::Scattered(put(String::new())),
        Attack::Unfinished(many_fields.clone()),
        Attack::Whole(many_fields),
    ]
}

/// Returns a server, a client agent, and the server of a second datacenter.
fn start_sites() -> [Machine; 3] {
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    let other = Machine::new("dc2-1").federated(&server.invite("-datacenter=dc2"));
    wait("dc2 is reachable", || server.operator().reaches("dc2"));
    [server, client, other]
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn unauthenticated_requests_to_any_route_hold_little_memory() {
    let [server, client, _other] = start_sites();
    for target in [&server, &client] {
        let mut attacker = Attacker::new(target, "");
        for path in paths() {
            let index = attacker.index_of(&path);
            let mut attacks = attacker.waiting_reads(&path);
            attacks.extend(writes_and_unfinished(&path, &index, 60_000));
            attacks.push(Attack::Unfinished(Request::new("PUT", &path).body(vec![b' '; 1_000_000])));
            attacks.push(Attack::Unfinished(Request::new("GET", &format!("{path}?{}", "x".repeat(60_000)))));
            for version in VERSIONS {
                attacker.send(&attacks, version, 250);
            }
            attacker.wait_until_processed();
            // Only the test's own files are limited. The agent has long closed these connections.
            attacker.held.drain(..attacker.held.len().saturating_sub(2000));
            let growth = attacker.growth_mib();
            assert!(growth <= STRANGERS_MIB_MAX, "{} has grown by {growth} MiB after {path}", target.name);
        }

        // The sweep mixes cheap requests with expensive ones, so each kind also gets all of the strangers' turns.
        let mut attacks = attacker.waiting_reads("/v1/health/state/any");
        // Hundreds of regular expressions would take minutes to compile, and the other test shows that none is kept.
        attacks.retain(|attack| matches!(attack, Attack::Whole(request) if !request.target.contains("matches")));
        attacks.extend(writes_and_unfinished("/v1/catalog/register", "1", 60_000));
        attacks.push(Attack::Whole(Request::new("GET", &format!("/v1/kv/{}?index=1", "x".repeat(60_000)))));
        let index = attacker.index_of("/v1/health/state/any");
        let watch = Request::new("GET", &format!("/v1/health/state/any?index={index}&wait=10m"));
        attacks.push(Attack::Whole(watch.header("Cookie", &"c".repeat(60_000))));
        for attack in attacks.chunks(1) {
            for version in VERSIONS {
                attacker.held.clear();
                for _ in 0..600 {
                    attacker.send(attack, version, 250);
                }
                attacker.wait_until_processed();
            }
        }
        let growth = attacker.growth_mib();
        report_measurement(&format!("strangers at {}", target.name), format!("{growth} MiB"), "256 MiB");
        assert!(growth <= STRANGERS_MIB_MAX, "{} has grown by {growth} MiB", target.name);
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_request_holds_a_small_multiple_of_its_bytes() {
    let [server, client, _other] = start_sites();
    let rules = format!(r#"{READ_ALL} key_prefix "" {{ policy = "read" }} session_prefix "" {{ policy = "read" }}"#);
    let reader = step("create a token", || server.operator().create_token("reader", &rules));
    let names = parameter_names();
    let mut largest = (0, String::new());
    for target in [&server, &client] {
        let mut attacker = Attacker::new(target, &reader.secret);
        for path in paths() {
            let index = attacker.index_of(&path);
            let mut attacks = attacker.waiting_reads(&path);
            attacks.extend(writes_and_unfinished(&path, &index, 500_000));
            for version in VERSIONS {
                // Parameters are parsed in the same way for both versions, and by a client agent only for its own routes.
                if version == HttpVersion::Http2 && (target.name == server.name || path.starts_with("/v1/agent/")) {
                    attacks.extend(reads_with_parameters(&path, &index, &names));
                }
                attacker.reset_peak();
                let bytes = attacker.send(&attacks, version, 1);
                attacker.wait_until_processed();
                let growth = attacker.growth_mib();
                let limit = WORKING_MIB_MAX + ((REQUEST_MULTIPLE_MAX * bytes) >> 20);
                let description =
                    format!("{growth} MiB for {bytes} bytes to {path} at {} over {version:?}", target.name);
                assert!(growth <= limit, "{description}");
                largest = largest.max((growth, description));
                attacker.held.clear();
            }
        }
    }
    report_measurement("the most expensive route", largest.1, "48 MiB and 8 times the bytes");
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn unauthenticated_requests_leave_no_memory_behind() {
    let server = Machine::new("server-1").initialized();
    let mut attacker = Attacker::new(&server, "");
    // Slow pages delay the thread that renders them, and the logins that queue up behind them are canceled at once.
    let slow_page = [Attack::Whole(Request::new("GET", &format!("/ui/dc1/services/{}", "x".repeat(7000))))];
    let login = Request::new("POST", "/ui/login").body(vec![b'x'; 110_000]);
    for number in 0..6000 {
        if number % 4 == 0 {
            attacker.send(&slow_page, HttpVersion::Http1, 200);
            attacker.held.drain(..attacker.held.len().saturating_sub(200));
        }
        let from = Ipv4Addr::new(127, 251, 0, (number % 200) as u8);
        let mut connection = RawConnection::open(from, server.http(), HttpVersion::Http2).unwrap();
        connection.send(&login);
        // A connection that is closed before the agent has accepted it costs nothing.
        attacker.get("/v1/status/leader");
    }
    assert!(attacker.growth_mib() <= STRANGERS_MIB_MAX / 2, "{} MiB for canceled pages", attacker.growth_mib());

    attacker.held.clear();
    attacker.wait_until_processed();
    attacker.reset_peak();
    for number in 0..4000 {
        attacker.get(&format!("/v1/health/service/{number}{}", "x".repeat(7000)));
    }
    assert!(attacker.growth_mib() <= WORKING_MIB_MAX, "{} MiB for made-up names", attacker.growth_mib());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_responses_that_waiting_queries_keep_count_toward_the_budget() {
    let server = Machine::new("server-1").initialized();
    let prefix = "x".repeat(1000);
    let value = serde_json::json!("v".repeat(500_000));
    step("write a value", || server.operator().ok("PUT", &format!("/v1/kv/{prefix}"), &value));
    let mut attacker = Attacker::new(&server, &server.management_token());
    let index = attacker.index_of("/v1/kv/x?recurse");
    // Each prefix has its own response of 670 kB, so together they are twice the budget.
    for length in 1..prefix.len() {
        let target = format!("/v1/kv/{}?recurse&index={index}&wait=10m", &prefix[..length]);
        attacker.send(&[Attack::Whole(Request::new("GET", &target))], HttpVersion::Http1, 1);
        attacker.wait_until_processed();
        let last = attacker.held.back_mut().unwrap();
        if last.poll_responses().count > 0 {
            return assert!(
                length > 400 && last.received_text().contains(" 429 "),
                "{length}: {}",
                last.received_text()
            );
        }
    }
    panic!("all queries wait, and hold {} MiB", attacker.growth_mib());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_connection_that_is_no_longer_read_is_closed() {
    let server = Machine::new("server-1").initialized();
    let mut proxy = RawConnection::open(Ipv4Addr::new(127, 250, 0, 1), server.http(), HttpVersion::Http2).unwrap();
    proxy.send(&Request::new("POST", "/v1/acl/login").body(vec![b' '; 150_000]));
    // An unanswered keep-alive ping closes it too, but only after 80 seconds.
    let limit = std::time::Duration::from_secs(45);
    step("the proxy's other clients do not hang", || {
        eventually("it is closed", limit, || Ok(proxy.poll_responses().is_closed))
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn unfinished_requests_with_a_token_stay_within_the_budget() {
    // The limits are the budget of all clients or of one, and the half that smaller holders can add.
    for (method, fields, addresses, connections, mib_max) in
        [("PUT", 400, 1, 40, 480), ("GET", 0, 1, 200, 480), ("PUT", 60, 3, 600, 960)]
    {
        let server = Machine::new("server-1").initialized();
        let token = step("create a token without rules", || server.operator().create_token("empty", ""));
        let mut attacker = Attacker::new(&server, &token.secret);
        for _ in 0..addresses {
            attacker.send(&[Attack::Whole(Request::new("GET", "/v1/kv/a"))], HttpVersion::Http1, addresses);
            let first = attacker.held.back_mut().unwrap();
            step("show the token", || eventually("it is answered", LIMIT, || Ok(first.poll_responses().is_closed)));
        }

        let mut request = Request::new(method, "/v1/kv/a").header("X-Consul-Token", &token.secret);
        if method == "GET" {
            let index = attacker.index_of("/v1/health/state/any");
            request.target = format!("/v1/health/state/any?index={index}&wait=10m");
        }
        for number in 0..fields {
            request = request.header(&format!("x{number}"), "");
        }
        for number in 0..connections {
            let from = Ipv4Addr::from_bits(Ipv4Addr::new(127, 250, 0, 1).to_bits() + number % addresses);
            let mut connection = RawConnection::open(from, server.http(), HttpVersion::Http2).unwrap();
            connection.open_streams(&request, 249);
            connection.send(&Request::new("GET", "/v1/status/leader"));
            attacker.held.push_back(connection);
        }
        for connection in &mut attacker.held {
            let is_read = || Ok(!connection.poll_responses().is_pending());
            step("the requests are read", || eventually("one is answered", LIMIT, is_read));
        }
        let growth = attacker.growth_mib();
        let description = format!("{method} with {fields} fields");
        report_measurement(&description, format!("{growth} MiB"), &format!("{mib_max} MiB"));
        assert!(growth <= mib_max, "{growth} MiB for {description}");
    }
}
