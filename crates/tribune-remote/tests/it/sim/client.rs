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
const ANSWER_MAX: Duration = Duration::from_secs(10);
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
    dice: StdRng,
    writes: u64,
    /// The index last seen of each datacenter, with the version it stood for.
    seen: BTreeMap<usize, (u64, u64)>,
}

/// A response and the time of its request.
struct Said {
    status: u16,
    headers: HeaderMap,
    body: String,
    sent: Instant,
    /// For how long the target had been unreachable, if it was throughout.
    alone_for: Option<Duration>,
}

impl Said {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.parse().ok()
    }
}

impl Client {
    pub(crate) fn new(world: Arc<World>, number: u64, home: usize) -> Self {
        let dice = StdRng::seed_from_u64(world.seed ^ (number + 1) << 20);
        Self { world, number, home, dice, writes: 0, seen: BTreeMap::new() }
    }

    /// Sends requests until it is stopped.
    pub(crate) async fn run(mut self) {
        while !self.world.is_calm() {
            sleep(Duration::from_millis(self.dice.random_range(20..1_500))).await;
            let Some(gateway) = self.world.any_alive(self.home, &mut self.dice) else { continue };
            let other = self.dice.random_range(1..datacenters(&self.world));
            let target = (self.home + other) % datacenters(&self.world);
            let reader = MirrorReader { world: &self.world, gateway: &gateway };
            match self.dice.random_range(0..24) {
                0..2 => self.ask_home(&gateway).await,
                2..6 => self.ask_plain(&gateway, target).await,
                6 => self.ask_stale(&gateway, target).await,
                7..12 => self.ask_cached(&gateway, target).await,
                12..14 => self.wait_for_change(&gateway, target).await,
                14..17 => self.write(&gateway, target).await,
                17..22 => drop(reader.read(target).await),
                22 => reader.read_all(datacenters(&self.world)).await,
                _ => self.ask_nowhere(&gateway).await,
            }
        }
    }

    fn site(&self, number: usize) -> &Arc<Site> {
        &self.world.sites[number]
    }

    fn expect(&self, holds: bool, what: impl FnOnce() -> String) {
        self.world.oracle.expect(holds, || format!("client {}: {}", self.number, what()));
    }

    /// Returns the response, unless the gateway stops first.
    async fn ask(&self, gateway: &Alive, target: usize, request: Request<Full<Bytes>>) -> Option<Said> {
        let sent = Instant::now();
        let asked = format!("{} {}", request.method(), request.uri());
        let answered = async {
            let (head, body) = gateway.answer(request).await.into_parts();
            (head, body.collect().await)
        };
        let (head, body) = tokio::select! {
            biased;
            () = gateway.fate.over() => return None,
            answered = answered => answered,
        };
        let [there, here] = [target, self.home].map(|at| self.world.network.alone_since(&self.site(at).name));
        // A relay may be partitioned too, which adds its timeout.
        let is_calm = self.world.network.changed_at() <= sent;
        let since = [there, here].into_iter().flatten().min().filter(|_| target != self.home && is_calm);
        // A gateway cannot have noticed a partition before it started.
        let alone_for = since.map(|since| sent - since.max(gateway.started));
        let body = match body {
            Ok(body) => String::from_utf8(body.to_bytes().to_vec()).unwrap(),
            Err(error) => format!("{BROKE_OFF}: {error}"),
        };
        let status = head.status.as_u16();
        let headers = head.headers;
        let kept = ["x-cache", "age", "x-consul-knownleader"].map(|name| headers.get(name));
        self.world.oracle.note(&format!("client {} requested {asked}: {status} {body} {kept:?}", self.number));
        let ours = headers.keys().all(|name| !name.as_str().starts_with("x-tribune-"));
        self.expect(ours, || format!("internal headers reached a client: {headers:?}"));
        Some(Said { status, headers, body, sent, alone_for })
    }

    fn get(&self, target: usize, more: &str) -> Request<Full<Bytes>> {
        let uri = format!("{SERVICE_PATH}?dc={}{more}", self.site(target).name);
        Request::get(uri).body(Full::default()).unwrap()
    }

    async fn ask_home(&self, gateway: &Alive) {
        let request = Request::get(LOCAL_PATH).body(Full::default()).unwrap();
        let Some(said) = self.ask(gateway, self.home, request).await else { return };
        let name = self.site(self.home).name.as_str();
        self.expect(said.status == 200 && said.body == name, || format!("the local datacenter returned {}", said.body));
        self.expect(said.sent.elapsed().is_zero(), || format!("home took {:?}", said.sent.elapsed()));
        let Some(own) = self.ask(gateway, self.home, self.get(self.home, "&stale")).await else { return };
        self.told(&own, self.home, own.sent);
        self.world.oracle.count("home");
    }

    async fn ask_plain(&mut self, gateway: &Alive, target: usize) {
        let Some(said) = self.ask(gateway, target, self.get(target, "")).await else { return };
        self.in_time("plain", &said, PLAIN_MAX);
        if let Some(version) = self.told(&said, target, said.sent) {
            self.seen.insert(target, (said.number("x-consul-index").unwrap(), version));
        }
    }

    async fn ask_stale(&self, gateway: &Alive, target: usize) {
        let Some(said) = self.ask(gateway, target, self.get(target, "&stale")).await else { return };
        self.in_time("stale", &said, PLAIN_MAX);
        self.told(&said, target, said.sent - FLIGHT_MAX);
    }

    async fn ask_cached(&mut self, gateway: &Alive, target: usize) {
        let max_age = [None, None, Some(1), Some(5), Some(30)][self.dice.random_range(0..5)];
        let if_error = [None, None, Some(20), Some(60)][self.dice.random_range(0..4)];
        let is_strict = self.dice.random_range(0..6) == 0;
        let control = [
            max_age.map(|age| format!("max-age={age}")),
            if_error.map(|age| format!("stale-if-error={age}")),
            is_strict.then(|| "must-revalidate".to_owned()),
        ];
        let control = control.into_iter().flatten().collect::<Vec<_>>().join(", ");
        let mut request = self.get(target, "&cached");
        request.headers_mut().insert("cache-control", control.parse().unwrap());
        let Some(said) = self.ask(gateway, target, request).await else { return };
        self.in_time("cached", &said, PLAIN_MAX);
        match said.header("x-cache") {
            Some("HIT") => {
                let age = said.number("age");
                self.expect(age.is_some(), || "a cached response has no age".to_owned());
                let age = age.unwrap_or_default();
                let is_last_good = said.header("x-consul-knownleader") == Some("false");
                let accepted = match (is_last_good, is_strict, max_age) {
                    (true, ..) => if_error.unwrap_or(STALE_MAX),
                    (false, true, _) => 0,
                    (false, false, given) => given.unwrap_or(AGE_MAX),
                };
                self.expect(age <= accepted, || format!("{age} s old despite {control:?}"));
                let given_up = is_last_good && if_error.is_none() && (is_strict || max_age.is_some());
                self.expect(!given_up, || format!("a stale response despite {control:?}"));
                // A connection may have been dead undetected, or two, one after the other, where
                // a third datacenter relays the request. Ages are truncated to seconds.
                let slack = CURRENT_MAX + UNNOTICED_MAX + Duration::from_secs(1);
                let known = Instant::now() - Duration::from_secs(age) - slack;
                self.told(&said, target, known);
                self.world.oracle.count(if is_last_good { "last good" } else { "hit" });
            }
            _ => {
                self.told(&said, target, said.sent - FLIGHT_MAX);
            }
        }
    }

    async fn wait_for_change(&mut self, gateway: &Alive, target: usize) {
        let Some((index, before)) = self.seen.get(&target).copied() else { return };
        let wait = self.dice.random_range(1..12);
        let request = self.get(target, &format!("&index={index}&wait={wait}s"));
        let Some(said) = self.ask(gateway, target, request).await else { return };
        let wait = Duration::from_secs(wait);
        self.in_time("waiting", &said, wait + wait / 16 + WAIT_BEYOND_MAX);
        let Some(version) = self.told(&said, target, said.sent - FLIGHT_MAX) else { return };
        let now = said.number("x-consul-index").unwrap();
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
        let Some(said) = self.ask(gateway, target, request).await else {
            return self.world.oracle.judged(id, Verdict::Unknown);
        };
        self.in_time("write", &said, WRITE_MAX);
        let verdict = match said.status {
            200 if said.body.starts_with(BROKE_OFF) => Verdict::Unknown,
            200 => Verdict::Done,
            _ if said.body.contains(UNSURE) => Verdict::Unknown,
            _ => Verdict::NotDone,
        };
        match verdict {
            Verdict::Done => {
                let expected = format!("{} wrote", self.site(target).label);
                self.expect(said.body == expected, || format!("expected {expected}, got {}", said.body));
            }
            Verdict::NotDone => self.refused(&said, target),
            Verdict::Unknown => {}
        }
        self.world.oracle.count(&format!("write {verdict:?}"));
        self.world.oracle.judged(id, verdict);
    }

    async fn ask_nowhere(&self, gateway: &Alive) {
        let request = Request::get(format!("{SERVICE_PATH}?dc={NOWHERE}")).body(Full::default()).unwrap();
        let Some(said) = self.ask(gateway, self.home, request).await else { return };
        self.expect(said.status == 500 && said.body.contains(NO_PATH), || {
            format!("an unknown datacenter returned {}", said.body)
        });
        self.expect(said.sent.elapsed().is_zero(), || "nowhere is found out at once".to_owned());
    }

    /// Checks that a request finished within its time limit.
    fn in_time(&self, kind: &'static str, said: &Said, most: Duration) {
        let took = said.sent.elapsed();
        self.world.oracle.took(kind, took.as_millis());
        self.expect(took <= most, || format!("{kind} took {took:?}"));
        if let Some(alone_for) = said.alone_for {
            let (what, most) = match kind {
                "waiting" => ("unreachable for what waits", most),
                _ if alone_for > NOTICED_AFTER => ("known to be unreachable", Duration::from_secs(1)),
                "write" => ("unreachable for a write", UNREACHABLE_MAX + ANSWER_MAX),
                _ => ("unreachable", UNREACHABLE_MAX),
            };
            self.world.oracle.took(what, took.as_millis());
            self.expect(took <= most, || format!("{kind} took {took:?} to detect an unreachable datacenter"));
        }
    }

    /// Checks that a response comes from the right datacenter and was current at or after `known`. Returns `None` for a
    /// rejection.
    fn told(&self, said: &Said, target: usize, known: Instant) -> Option<u64> {
        if said.status != 200 || said.body.starts_with(BROKE_OFF) {
            self.refused(said, target);
            return None;
        }
        let (name, version) = said.body.split_once(' ').unwrap_or_default();
        let expected = self.site(target).label.as_str();
        let version = version.parse();
        self.expect(name == expected, || format!("expected {expected}, got {}", said.body));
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
    fn refused(&self, said: &Said, target: usize) {
        let text = said.body.as_str();
        let is_known = match (said.status, text) {
            (500, UNREACHABLE) => true,
            (500, NO_LEADER) => self.site(target).was_leaderless_since(said.sent - FLIGHT_MAX),
            _ => said.status == 500 && text.contains(BROKE_OFF),
        };
        self.expect(is_known, || {
            format!("{} {text}, from {} for {}", said.status, self.site(self.home).name, self.site(target).name)
        });
        let refusals = [UNREACHABLE, NO_LEADER, BROKE_OFF];
        self.world.oracle.count(refusals.into_iter().find(|known| text.contains(known)).unwrap_or("refused"));
    }
}
