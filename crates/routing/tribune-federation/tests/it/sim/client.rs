//! A simulated client that continuously sends requests to other datacenters and validates the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::sim::gateway::Alive;
use crate::sim::mirror_reader::MirrorReader;
use crate::sim::oracle::Verdict;
use crate::sim::random_run::datacenters;
use crate::sim::site::{LOCAL_PATH, NO_LEADER, SERVICE_PATH, Site, WRITE_PATH};
use crate::sim::world::World;

/// Time limit for a request to an unreachable datacenter: the silence on the direct route, then that on a relay's.
const UNREACHABLE_MAX: Duration = Duration::from_secs(9);
/// Time after which a partition has been noticed without any request: a late heartbeat, a probe, and the reports.
const NOTICED_AFTER: Duration = Duration::from_secs(22);
/// Time for which a partition can go unnoticed by a waiting request, directly and at a relay.
const UNNOTICED_MAX: Duration = Duration::from_secs(12);
/// Time limit for a response from a peer that was alive three seconds ago. A write may hit one connection that is dead
/// but not yet detected.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);
/// Time limit for any non-blocking request to a slow but live peer: one direct attempt, one relayed attempt, and both
/// again if a response is interrupted.
const PLAIN_MAX: Duration = Duration::from_secs(45);
/// Time limit for a write, which is sent once after closed routes are skipped and waits for its response directly and
/// through one relay.
const WRITE_MAX: Duration = Duration::from_secs(25);
/// Time that a blocking query may take beyond its wait and the sixteenth that servers add.
const WAIT_BEYOND_MAX: Duration = Duration::from_secs(45);
/// Maximum age of the result for callers that join a running flight.
const FLIGHT_MAX: Duration = Duration::from_secs(45);
/// Maximum age that counts as current. Heartbeats arrive once a second.
const CURRENT_MAX: Duration = Duration::from_secs(2);
/// Default maximum age of a stale response that is served because no fresh one is available.
const STALE_MAX: u64 = 600;
/// Default maximum age of a cached response.
const AGE_MAX: u64 = 10;
/// A nonexistent datacenter.
const NOWHERE: &str = "nowhere";

pub(crate) const UNREACHABLE: &str = "Remote DC has no server currently reachable";
pub(crate) const NO_PATH: &str = "No path to datacenter";
const UNSURE: &str = "the outcome is unknown";
const BROKE_OFF: &str = "the response was interrupted";

pub(crate) struct Client {
    world: Arc<World>,
    number: u64,
    home: usize,
    rng: StdRng,
    writes: u64,
    /// The index last seen of each datacenter, with the version it stood for.
    seen: BTreeMap<usize, (u64, u64)>,
}

/// A response and the time of its request.
struct TimedResponse {
    status: u16,
    headers: HeaderMap,
    body: String,
    sent: Instant,
    /// For how long the target had been unreachable, if it was throughout.
    alone_for: Option<Duration>,
}

impl TimedResponse {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.parse().ok()
    }
}

impl Client {
    pub(crate) fn new(world: Arc<World>, number: u64, home: usize) -> Self {
        let rng = StdRng::seed_from_u64(world.seed ^ (number + 1) << 20);
        Self { world, number, home, rng, writes: 0, seen: BTreeMap::new() }
    }

    /// Sends requests until it is stopped.
    pub(crate) async fn run(mut self) {
        while !self.world.is_stopping() {
            sleep(Duration::from_millis(self.rng.random_range(20..1_500))).await;
            let Some(gateway) = self.world.any_alive(self.home, &mut self.rng) else { continue };
            let other = self.rng.random_range(1..datacenters(&self.world));
            let target = (self.home + other) % datacenters(&self.world);
            let reader = MirrorReader { world: &self.world, gateway: &gateway };
            match self.rng.random_range(0..24) {
                0..2 => self.read_local(&gateway).await,
                2..6 => self.read_default(&gateway, target).await,
                6 => self.read_stale(&gateway, target).await,
                7..12 => self.read_cached(&gateway, target).await,
                12..14 => self.wait_for_change(&gateway, target).await,
                14..17 => self.write(&gateway, target).await,
                17..22 => drop(reader.read(target).await),
                22 => reader.read_all(datacenters(&self.world)).await,
                _ => self.read_unknown_datacenter(&gateway).await,
            }
        }
    }

    fn site(&self, number: usize) -> &Arc<Site> {
        &self.world.sites[number]
    }

    fn expect(&self, holds: bool, description: impl FnOnce() -> String) {
        self.world.oracle.expect(holds, || format!("client {}: {}", self.number, description()));
    }

    /// Returns the response, unless the gateway stops first.
    async fn fetch(&self, gateway: &Alive, target: usize, request: Request<Full<Bytes>>) -> Option<TimedResponse> {
        let sent = Instant::now();
        let request_line = format!("{} {}", request.method(), request.uri());
        let result = async {
            let (head, body) = gateway.handle(request).await.into_parts();
            (head, body.collect().await)
        };

        let (head, body) = tokio::select! {
            biased;
            () = gateway.kill_switch.over() => return None,
            result = result => result,
        };
        let [remote, local] = [target, self.home].map(|at| self.world.network.alone_since(&self.site(at).name));

        // A relay may be partitioned too, which adds its timeout.
        let is_stopping = self.world.network.changed_at() <= sent;
        let since = if target != self.home && is_stopping { [remote, local].into_iter().flatten().min() } else { None };
        // A gateway cannot have noticed a partition before it started.
        let alone_for = since.map(|since| sent - since.max(gateway.started));
        let body = match body {
            Ok(body) => String::from_utf8(body.to_bytes().to_vec()).unwrap(),
            Err(error) => format!("{BROKE_OFF}: {error}"),
        };

        let status = head.status.as_u16();
        let headers = head.headers;
        let cache_headers = ["x-cache", "age", "x-consul-knownleader"].map(|name| headers.get(name));
        self.world
            .oracle
            .note(&format!("client {} requested {request_line}: {status} {body} {cache_headers:?}", self.number));

        let ours = headers.keys().all(|name| !name.as_str().starts_with("x-tribune-"));
        self.expect(ours, || format!("internal headers reached a client: {headers:?}"));
        Some(TimedResponse { status, headers, body, sent, alone_for })
    }

    fn get(&self, target: usize, more: &str) -> Request<Full<Bytes>> {
        let uri = format!("{SERVICE_PATH}?dc={}{more}", self.site(target).name);
        Request::get(uri).body(Full::default()).unwrap()
    }

    async fn read_local(&self, gateway: &Alive) {
        let request = Request::get(LOCAL_PATH).body(Full::default()).unwrap();
        let Some(response) = self.fetch(gateway, self.home, request).await else { return };
        let name = self.site(self.home).name.as_str();
        self.expect(response.status == 200 && response.body == name, || {
            format!("the local datacenter returned {}", response.body)
        });
        self.expect(response.sent.elapsed().is_zero(), || format!("home took {:?}", response.sent.elapsed()));
        let Some(own) = self.fetch(gateway, self.home, self.get(self.home, "&stale")).await else { return };
        self.check_response(&own, self.home, own.sent);
        self.world.oracle.count("home");
    }

    async fn read_default(&mut self, gateway: &Alive, target: usize) {
        let Some(response) = self.fetch(gateway, target, self.get(target, "")).await else { return };
        self.in_time("plain", &response, PLAIN_MAX);
        if let Some(version) = self.check_response(&response, target, response.sent) {
            self.seen.insert(target, (response.number("x-consul-index").unwrap(), version));
        }
    }

    async fn read_stale(&self, gateway: &Alive, target: usize) {
        let Some(response) = self.fetch(gateway, target, self.get(target, "&stale")).await else { return };
        self.in_time("stale", &response, PLAIN_MAX);
        self.check_response(&response, target, response.sent - FLIGHT_MAX);
    }

    async fn read_cached(&mut self, gateway: &Alive, target: usize) {
        let max_age = [None, None, Some(1), Some(5), Some(30)][self.rng.random_range(0..5)];
        let if_error = [None, None, Some(20), Some(60)][self.rng.random_range(0..4)];
        let is_strict = self.rng.random_range(0..6) == 0;
        let control = [
            max_age.map(|age| format!("max-age={age}")),
            if_error.map(|age| format!("stale-if-error={age}")),
            is_strict.then(|| "must-revalidate".to_owned()),
        ];

        let control = control.into_iter().flatten().collect::<Vec<_>>().join(", ");
        let mut request = self.get(target, "&cached");
        request.headers_mut().insert("cache-control", control.parse().unwrap());
        let Some(response) = self.fetch(gateway, target, request).await else { return };
        self.in_time("cached", &response, PLAIN_MAX);
        match response.header("x-cache") {
            Some("HIT") => {
                let age = response.number("age");
                self.expect(age.is_some(), || "a cached response has no age".to_owned());
                let age = age.unwrap_or_default();
                let is_last_good = response.header("x-consul-knownleader") == Some("false");
                let accepted = match (is_last_good, is_strict, max_age) {
                    (true, ..) => if_error.unwrap_or(STALE_MAX),
                    (false, true, _) => 0,
                    (false, false, requested) => requested.unwrap_or(AGE_MAX),
                };
                self.expect(age <= accepted, || format!("{age} s old despite {control:?}"));
                let is_too_stale = is_last_good && if_error.is_none() && (is_strict || max_age.is_some());
                self.expect(!is_too_stale, || format!("a stale response despite {control:?}"));
                // A connection may have been dead undetected, or two, one after the other, where
                // a third datacenter relays the request. Ages are truncated to seconds.
                let slack = CURRENT_MAX + UNNOTICED_MAX + Duration::from_secs(1);
                let known = Instant::now() - Duration::from_secs(age) - slack;
                self.check_response(&response, target, known);
                self.world.oracle.count(if is_last_good { "last good" } else { "hit" });
            }
            _ => {
                self.check_response(&response, target, response.sent - FLIGHT_MAX);
            }
        }
    }

    async fn wait_for_change(&mut self, gateway: &Alive, target: usize) {
        let Some((index, before)) = self.seen.get(&target).copied() else { return };
        let wait = self.rng.random_range(1..12);
        let request = self.get(target, &format!("&index={index}&wait={wait}s"));
        let Some(response) = self.fetch(gateway, target, request).await else { return };
        let wait = Duration::from_secs(wait);
        self.in_time("waiting", &response, wait + wait / 16 + WAIT_BEYOND_MAX);
        let Some(version) = self.check_response(&response, target, response.sent - FLIGHT_MAX) else { return };
        let now = response.number("x-consul-index").unwrap();
        self.expect(now >= index && version >= before, || format!("index {index} led back to {now}"));
        self.seen.insert(target, (now, version));
        self.world.oracle.count("news");
    }

    async fn write(&mut self, gateway: &Alive, target: usize) {
        self.writes += 1;
        let id = self.number * 1_000_000 + self.writes;
        self.world.oracle.intend(target, id);
        let uri = format!("{WRITE_PATH}{id}?dc={}", self.site(target).name);
        let request = Request::put(uri).body(Full::from(id.to_string())).unwrap();
        let Some(response) = self.fetch(gateway, target, request).await else {
            return self.world.oracle.judged(id, Verdict::Unknown);
        };
        self.in_time("write", &response, WRITE_MAX);

        let verdict = match response.status {
            200 if response.body.starts_with(BROKE_OFF) => Verdict::Unknown,
            200 => Verdict::Done,
            _ if response.body.contains(UNSURE) => Verdict::Unknown,
            _ => Verdict::NotDone,
        };

        match verdict {
            Verdict::Done => {
                let expected = format!("{} wrote", self.site(target).label);
                self.expect(response.body == expected, || format!("expected {expected}, got {}", response.body));
            }
            Verdict::NotDone => self.refused(&response, target),
            Verdict::Unknown => {}
        }
        self.world.oracle.count(&format!("write {verdict:?}"));
        self.world.oracle.judged(id, verdict);
    }

    async fn read_unknown_datacenter(&self, gateway: &Alive) {
        let request = Request::get(format!("{SERVICE_PATH}?dc={NOWHERE}")).body(Full::default()).unwrap();
        let Some(response) = self.fetch(gateway, self.home, request).await else { return };
        self.expect(response.status == 500 && response.body.contains(NO_PATH), || {
            format!("an unknown datacenter returned {}", response.body)
        });
        self.expect(response.sent.elapsed().is_zero(), || "nowhere is found out at once".to_owned());
    }

    /// Checks that a request finished within its time limit.
    fn in_time(&self, kind: &'static str, response: &TimedResponse, limit: Duration) {
        let elapsed = response.sent.elapsed();
        self.world.oracle.record_duration(kind, elapsed.as_millis());
        self.expect(elapsed <= limit, || format!("{kind} took {elapsed:?}"));
        if let Some(alone_for) = response.alone_for {
            let (description, limit) = match kind {
                "waiting" => ("unreachable for what waits", limit),
                _ if alone_for > NOTICED_AFTER => ("known to be unreachable", Duration::from_secs(1)),
                "write" => ("unreachable for a write", UNREACHABLE_MAX + RESPONSE_TIME_MAX),
                _ => ("unreachable", UNREACHABLE_MAX),
            };
            self.world.oracle.record_duration(description, elapsed.as_millis());
            self.expect(elapsed <= limit, || format!("{kind} took {elapsed:?} to detect an unreachable datacenter"));
        }
    }

    /// Checks that a response comes from the right datacenter and was current at or after `known`. Returns `None` for a
    /// rejection.
    fn check_response(&self, response: &TimedResponse, target: usize, known: Instant) -> Option<u64> {
        if response.status != 200 || response.body.starts_with(BROKE_OFF) {
            self.refused(response, target);
            return None;
        }
        let (name, version) = response.body.split_once(' ').unwrap_or_default();
        let expected = self.site(target).label.as_str();
        let version = version.parse();
        self.expect(name == expected, || format!("expected {expected}, got {}", response.body));
        let version = version.ok()?;
        self.is_true(version, target, known);
        self.world.oracle.count("answers");
        Some(version)
    }

    fn is_true(&self, version: u64, target: usize, known: Instant) {
        let site = self.site(target);
        let oldest = site.version_at(known);
        let newest = site.version();
        self.expect(version <= newest, || format!("{}: version {version}, and {newest} is the newest", site.name));
        self.expect(version >= oldest, || {
            let behind = known.elapsed();
            format!("{}: version {version}, where {oldest} was there {behind:?} ago already", site.name)
        });
    }

    /// Checks that a rejection states a true reason. A member of the federation is never unknown.
    fn refused(&self, response: &TimedResponse, target: usize) {
        let text = response.body.as_str();
        let is_known = match (response.status, text) {
            (500, UNREACHABLE) => true,
            (500, NO_LEADER) => self.site(target).was_leaderless_since(response.sent - FLIGHT_MAX),
            _ => response.status == 500 && text.contains(BROKE_OFF),
        };
        self.expect(is_known, || {
            format!("{} {text}, from {} for {}", response.status, self.site(self.home).name, self.site(target).name)
        });
        let refusals = [UNREACHABLE, NO_LEADER, BROKE_OFF];
        self.world.oracle.count(refusals.into_iter().find(|known| text.contains(known)).unwrap_or("refused"));
    }
}
