//! The simulated network between gateways, on paused time. Like HTTP/2 over TCP, connections have latency, can be
//! partitioned in either direction, break with requests in flight, and are detected as dead only after a delay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tribune_core::{CallError, DatacenterName};
use tribune_net::{BodyError, PeerIdentity, PeerRole, RemoteBody, remote_body};

use crate::sim::kill_switch::KillSwitch;
use crate::sim::oracle::Oracle;
use crate::sim::seeded_random::SeededRandom;

/// Connect timeout, as in `tribune_net::NodeClientConfig`.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// An idle connection that is silent for this long is closed: the keep-alive interval plus its ping timeout.
const SILENCE_MAX: Duration = Duration::from_secs(140);
/// A connection is closed when sent data is not acknowledged for this long.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(8);
/// Interval between connection checks.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes that each request and response costs besides its body: IP and TCP headers (52), the same for the
/// acknowledgement of the opposite message (52), a TLS record (22), two HTTP/2 frames (18) and indexed headers (16).
pub(crate) const MESSAGE_OVERHEAD: u64 = 160;
/// Round trips until a new connection carries a request: TCP, TLS, and the first words of HTTP/2.
const HANDSHAKE_TRIPS: usize = 3;
/// Shortest and longest way between two datacenters, in microseconds.
const LATENCY_RANGE: std::ops::Range<u64> = 1_000..30_000;
/// Maximum delay before TCP retransmits data that a partition held back.
const RESEND_MAX_MS: u64 = 200;

/// Handles an incoming request.
pub(crate) type Serve = Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<RemoteBody>> + Send + Sync>;

/// The network. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Network(Arc<Inside>);

struct Inside {
    wires: Mutex<Wires>,
    /// In-flight calls, which outlive their senders.
    calls: Mutex<JoinSet<()>>,
    /// Notified whenever a link is cut or restored.
    repaired: Notify,
    oracle: Arc<Oracle>,
}

type Ends = (SocketAddr, SocketAddr);

struct Wires {
    seeded_random: SeededRandom,
    /// All hosts that have ever connected.
    datacenters: BTreeMap<SocketAddr, DatacenterName>,
    hosts: BTreeMap<SocketAddr, Serve>,
    /// Hosts that drop all packets without refusing connections.
    silent: BTreeSet<SocketAddr>,
    /// Hosts whose firewall drops new inbound connections.
    outbound_only: BTreeSet<SocketAddr>,
    /// Drops all traffic from the first to the second.
    cuts: BTreeSet<Ends>,
    lines: BTreeMap<Ends, Arc<Line>>,
    /// When the first last received anything from the second.
    received_at: BTreeMap<Ends, Instant>,
    /// The latency between all datacenters, if it overrides their distances.
    latency: Option<Duration>,
    traffic: BTreeMap<SocketAddr, Traffic>,
    /// The time since which each datacenter has been isolated.
    alone: BTreeMap<DatacenterName, Instant>,
    changed_at: Instant,
    /// Responses per thousand that arrive in two chunks, between which the connection may break.
    chunked: u32,
}

/// The bytes of the requests and responses of one gateway.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

/// A connection, as its two ends see it.
#[derive(Default)]
struct Line {
    caller: KillSwitch,
    server: KillSwitch,
    silent_since: Mutex<Option<Instant>>,
}

/// Notifies the peer that the caller has stopped waiting.
struct HangUp(Arc<KillSwitch>);

impl Drop for HangUp {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Network {
    pub(crate) fn new(seed: u64, oracle: Arc<Oracle>) -> Self {
        let wires = Wires {
            seeded_random: SeededRandom::new(seed),
            datacenters: BTreeMap::new(),
            hosts: BTreeMap::new(),
            silent: BTreeSet::new(),
            outbound_only: BTreeSet::new(),
            cuts: BTreeSet::new(),
            lines: BTreeMap::new(),
            received_at: BTreeMap::new(),
            latency: None,
            traffic: BTreeMap::new(),
            alone: BTreeMap::new(),
            changed_at: Instant::now(),
            chunked: 0,
        };

        let calls = Mutex::default();
        let repaired = Notify::new();
        Self(Arc::new(Inside { wires: Mutex::new(wires), calls, repaired, oracle }))
    }

    /// Serves a gateway at an address. It resets a connection from before its restart when data arrives on it.
    pub(crate) fn connect(&self, at: SocketAddr, datacenter: &DatacenterName, serve: Serve) {
        let mut wires = self.0.wires.lock();
        wires.datacenters.insert(at, datacenter.clone());
        wires.silent.remove(&at);
        wires.hosts.insert(at, serve);
    }

    /// Takes a gateway away; a silent end is noticed by the others later only.
    pub(crate) fn disconnect(&self, at: SocketAddr, is_silent: bool) {
        let mut wires = self.0.wires.lock();
        wires.hosts.remove(&at);
        wires.changed_at = Instant::now();
        let gone: Vec<Ends> = wires.lines.keys().filter(|(from, to)| *from == at || *to == at).copied().collect();
        for ends in gone {
            let Some(line) = wires.lines.get(&ends).cloned() else { continue };
            line.server.end();
            if is_silent && ends.1 == at {
                line.silent_since.lock().get_or_insert_with(Instant::now);
            } else {
                line.caller.end();
                wires.lines.remove(&ends);
            }
        }

        if is_silent {
            wires.silent.insert(at);
        }
    }

    /// Drops all new connections to a gateway.
    pub(crate) fn close_inbound(&self, at: SocketAddr) {
        self.0.wires.lock().outbound_only.insert(at);
    }

    /// Modifies the set of cut links.
    pub(crate) fn cut(&self, change: impl FnOnce(&mut BTreeSet<Ends>)) {
        let mut wires = self.0.wires.lock();
        change(&mut wires.cuts);
        wires.changed_at = Instant::now();
        wires.note_silence();
        wires.note_alone();
        drop(wires);
        self.0.repaired.notify_waiters();
    }

    /// Breaks every connection between two gateways.
    pub(crate) fn break_lines(&self, one: SocketAddr, other: SocketAddr) {
        self.abort((one, other));
        self.abort((other, one));
    }

    /// Aborts the connection that the first gateway has opened to the second.
    pub(crate) fn abort(&self, ends: Ends) {
        let removed = self.0.wires.lock().lines.remove(&ends);
        if let Some(line) = removed {
            line.caller.end();
            line.server.end();
        }
    }

    /// Splits this many responses per thousand.
    pub(crate) fn split_responses(&self, chunked: u32) {
        self.0.wires.lock().chunked = chunked;
    }

    /// Overrides the one-way latency between all datacenters.
    pub(crate) fn set_latency(&self, latency: Option<Duration>) {
        self.0.wires.lock().latency = latency;
    }

    /// Returns when the first gateway last received anything on its connection to the second.
    pub(crate) fn last_received(&self, ends: Ends) -> Option<Instant> {
        self.0.wires.lock().received_at.get(&ends).copied()
    }

    /// Returns the traffic since the last call.
    pub(crate) fn take_traffic(&self) -> BTreeMap<SocketAddr, Traffic> {
        std::mem::take(&mut self.0.wires.lock().traffic)
    }

    fn count(&self, (from, to): Ends, body_bytes: u64) {
        let traffic = &mut self.0.wires.lock().traffic;
        traffic.entry(from).or_default().sent += body_bytes + MESSAGE_OVERHEAD;
        traffic.entry(to).or_default().received += body_bytes + MESSAGE_OVERHEAD;
    }

    /// Returns when a gateway was last removed or a link was last cut or restored.
    pub(crate) fn changed_at(&self) -> Instant {
        self.0.wires.lock().changed_at
    }

    /// Since when a datacenter has been alone, if it is.
    pub(crate) fn alone_since(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.0.wires.lock().alone.get(datacenter).copied()
    }

    /// Closes connections that have been silent for too long. Never returns.
    pub(crate) async fn keep_alive(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let mut wires = self.0.wires.lock();
            wires.lines.retain(|_, line| {
                let is_dead = line.silent_since.lock().is_some_and(|since| since.elapsed() >= SILENCE_MAX);
                if is_dead {
                    line.caller.end();
                    line.server.end();
                }
                !is_dead
            });
        }
    }

    /// Ends everything that is on its way.
    pub(crate) async fn close(&self) {
        let mut calls = std::mem::take(&mut *self.0.calls.lock());
        calls.shutdown().await;
    }

    /// Sends a request from one gateway to another. The peer's certificate must match `expected`.
    pub(crate) async fn fetch(
        &self,
        (from, to): Ends,
        expected: Option<&DatacenterName>,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        let line = timeout(CONNECT_MAX, self.line((from, to))).await;
        let line = line.unwrap_or_else(|_| Err(CallError::NotSent("no connection in time".into())))?;
        let remote = self.0.wires.lock().datacenters.get(&to).cloned();
        if expected.is_some() && expected != remote.as_ref() {
            return Err(CallError::NotSent("a certificate of another datacenter".into()));
        }

        let (reply, result) = oneshot::channel();
        let hung_up = Arc::new(KillSwitch::default());
        let call = self.clone().carry((from, to), line.clone(), request, reply, hung_up.clone());
        {
            let mut calls = self.0.calls.lock();
            while calls.try_join_next().is_some() {}
            calls.spawn(call);
        }

        let _hang_up = HangUp(hung_up);
        let outcome = async {
            tokio::select! {
                biased;
                Ok(response) = result => Ok(response),
                () = line.caller.over() => Err(CallError::Unknown("the connection broke".into())),
            }
        };
        let late = |_| Err(CallError::Unknown("the response timed out".into()));
        timeout_at(deadline, outcome).await.unwrap_or_else(late)
    }

    /// A connection, dialled if there is none.
    async fn line(&self, ends: Ends) -> Result<Arc<Line>, CallError> {
        if let Some(line) = self.0.wires.lock().lines.get(&ends) {
            return Ok(line.clone());
        }
        for trip in 0..HANDSHAKE_TRIPS {
            self.travel(ends).await;
            let (is_listening, is_silent) = {
                let wires = self.0.wires.lock();
                (wires.hosts.contains_key(&ends.1), wires.silent.contains(&ends.1))
            };
            if (!is_listening && is_silent) || self.0.wires.lock().outbound_only.contains(&ends.1) {
                return futures::future::pending().await;
            }
            self.travel((ends.1, ends.0)).await;
            if !is_listening {
                return Err(CallError::NotSent(format!("connection refused in trip {trip}")));
            }
            self.0.wires.lock().received_at.insert(ends, Instant::now());
        }

        let mut wires = self.0.wires.lock();
        if !wires.hosts.contains_key(&ends.1) {
            return Err(CallError::NotSent("the connection broke before anything was sent".into()));
        }

        let line = wires.lines.entry(ends).or_default().clone();
        wires.note_silence();
        Ok(line)
    }

    /// Delivers a request, runs its handler and returns the response.
    async fn carry(
        self,
        ends: Ends,
        line: Arc<Line>,
        request: Request<Bytes>,
        reply: oneshot::Sender<Response<RemoteBody>>,
        hung_up: Arc<KillSwitch>,
    ) {
        let back = (ends.1, ends.0);
        let arrived = KillSwitch::default();
        let result = async {
            self.count(ends, request.body().len() as u64);
            if timeout(UNACKNOWLEDGED_MAX, self.deliver(ends, &line)).await.is_err() || line.server.is_over() {
                if !line.caller.is_over() {
                    self.abort(ends);
                }
                return None;
            }
            arrived.end();
            let (serve, request) = self.arrive(ends, request)?;
            let is_feed = request.uri().path() == "/rpc/feed";
            let response = tokio::select! {
                biased;
                // Each waiter detects the failure at its own end.
                () = line.server.over() => return None,
                response = serve(request) => response,
            };
            self.count(back, response.body().size_hint().lower());
            self.travel(back).await;
            if line.server.is_over() {
                return None;
            }
            self.0.wires.lock().received_at.insert(ends, Instant::now());
            if is_feed && response.body().size_hint().exact().is_none() {
                return Some(response.map(|body| self.carry_parts(ends, line.clone(), body)));
            }
            Some(self.chunked(back, &line, response).await)
        };

        let abandoned = async {
            hung_up.over().await;
            arrived.over().await;
            self.travel(ends).await;
        };
        tokio::select! {
            biased;
            () = line.caller.over() => {}
            () = abandoned => {}
            Some(response) = result => drop(reply.send(response)),
        }
    }

    /// Returns when a request has arrived, or when a restarted gateway has reset the connection.
    async fn deliver(&self, ends: Ends, line: &Line) {
        self.travel(ends).await;
        if line.server.is_over() {
            if !self.0.wires.lock().hosts.contains_key(&ends.1) {
                return futures::future::pending().await;
            }
            self.travel((ends.1, ends.0)).await;
        }
    }

    /// Returns the destination's handler, and the request with the sender's certificate identity attached.
    fn arrive(&self, (from, to): Ends, mut request: Request<Bytes>) -> Option<(Serve, Request<Bytes>)> {
        let wires = self.0.wires.lock();
        let sender = wires.datacenters.get(&from)?.clone();
        let local = wires.datacenters.get(&to)?;
        self.0.oracle.arrived(&sender, local, &request);
        let role = PeerRole::Server;
        request.extensions_mut().insert(PeerIdentity { role, datacenter: sender, host: None, expires: UNIX_EPOCH });
        Some((wires.hosts.get(&to)?.clone(), request))
    }

    /// The time that something takes from one end to the other, longer while the way is cut.
    async fn travel(&self, ends: Ends) {
        let span = self.0.wires.lock().span(ends);
        sleep(span).await;
        loop {
            let mut repaired = std::pin::pin!(self.0.repaired.notified());
            repaired.as_mut().enable();
            let rest = {
                let wires = self.0.wires.lock();
                if !wires.cuts.contains(&ends) {
                    return;
                }
                Duration::from_millis(wires.seeded_random.now(("resend", ends), 0..RESEND_MAX_MS))
            };
            repaired.await;
            sleep(rest).await;
        }
    }

    /// Carries each part of a response that stays open, until its connection breaks.
    fn carry_parts(&self, ends: Ends, line: Arc<Line>, body: RemoteBody) -> RemoteBody {
        let parts = futures::stream::unfold((self.clone(), line, body), move |(network, line, mut body)| async move {
            let arrival = async {
                let part = body.frame().await?;
                let data = part.as_ref().ok().and_then(Frame::data_ref);
                network.count((ends.1, ends.0), data.map_or(0, Bytes::len) as u64);
                network.travel((ends.1, ends.0)).await;
                Some(part)
            };
            let part = tokio::select! {
                biased;
                () = line.caller.over() => Err(BodyError::new("the connection broke during the response")),
                // A server that has gone sends nothing more.
                () = line.server.over() => {
                    line.caller.over().await;
                    Err(BodyError::new("the connection broke during the response"))
                }
                part = arrival => {
                    network.0.wires.lock().received_at.insert(ends, Instant::now());
                    part?
                }
            };
            Some((part, (network, line, body)))
        });
        remote_body(StreamBody::new(parts))
    }

    /// Splits some responses into two chunks and interrupts some of those.
    async fn chunked(&self, back: Ends, line: &Arc<Line>, response: Response<RemoteBody>) -> Response<RemoteBody> {
        let is_whole = {
            let wires = self.0.wires.lock();
            wires.seeded_random.now(("pieces", back), 0..1000) >= u64::from(wires.chunked)
        };
        if is_whole {
            return response;
        }

        let (head, body) = response.into_parts();
        let body = match body.collect().await {
            Ok(body) => body,
            // An interrupted body is also interrupted for the next hop.
            Err(error) => {
                let broken = futures::stream::once(async { Err::<Frame<Bytes>, _>(error) });
                return Response::from_parts(head, remote_body(StreamBody::new(broken)));
            }
        };

        let mut first = body.to_bytes();
        let second = first.split_off(first.len() / 2);
        let network = self.clone();
        let line = line.clone();
        let second = async move {
            tokio::select! {
                biased;
                () = line.caller.over() => Err(BodyError::new("the connection broke during the response")),
                () = network.travel(back) => Ok(Frame::data(second)),
            }
        };

        let first = futures::stream::iter([Ok(Frame::data(first))]);
        let chunks = first.chain(futures::stream::once(second));
        Response::from_parts(head, remote_body(StreamBody::new(chunks)))
    }
}

impl Wires {
    fn span(&self, ends: Ends) -> Duration {
        let (Some(one), Some(other)) = (self.datacenters.get(&ends.0), self.datacenters.get(&ends.1)) else {
            return Duration::from_millis(1);
        };
        if one == other {
            return Duration::from_micros(400);
        }
        let latency = self.seeded_random.always((one.min(other), one.max(other)), LATENCY_RANGE);
        self.latency.unwrap_or_else(|| Duration::from_micros(latency * self.seeded_random.now(ends, 100..130) / 100))
    }

    /// Records which connections become blocked and which recover.
    fn note_silence(&mut self) {
        for (&(from, to), line) in &self.lines {
            let is_cut = self.cuts.contains(&(from, to)) || self.cuts.contains(&(to, from));
            let is_silent = is_cut || line.server.is_over();
            let mut since = line.silent_since.lock();
            *since = if is_silent { since.or(Some(Instant::now())) } else { None };
        }
    }

    fn note_alone(&mut self) {
        let all: BTreeSet<DatacenterName> = self.datacenters.values().cloned().collect();
        for datacenter in all {
            let inside = self.datacenters.iter().filter(|(_, held)| **held == datacenter).map(|(at, _)| *at);
            let outside = self.datacenters.iter().filter(|(_, held)| **held != datacenter).map(|(at, _)| *at);
            let outside: Vec<SocketAddr> = outside.collect();
            let is_cut = |one, other| self.cuts.contains(&(one, other)) && self.cuts.contains(&(other, one));
            let is_alone = inside.into_iter().all(|one| outside.iter().all(|other| is_cut(one, *other)));
            if !is_alone {
                self.alone.remove(&datacenter);
            } else {
                self.alone.entry(datacenter).or_insert_with(Instant::now);
            }
        }
    }
}
