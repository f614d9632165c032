//! The balancer's silence rule between datacenters, over simulated links in paused time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tribune_core::CallError;
use tribune_net::{
    BalancedRequest, Balancer, BodyError, DiscoveredEndpoint, NodeEndpoint, NodeTransport, RemoteBody, RequestKind,
    WAN_SILENCE_MAX, remote_body,
};

use crate::node::request;
use crate::pki::dc;

const WAIT: Duration = Duration::from_secs(60);
/// The server that the link is connected to.
const LINKED: usize = 2;
const KINDS: [RequestKind; 4] =
    [RequestKind::Read, RequestKind::Write, RequestKind::Wait(WAIT), RequestKind::Watch(WAIT)];

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// The links to servers whose ports are their indexes. `/wait/<ms>` responds late, and `/open` never ends its body.
struct SimulatedLinks(Mutex<Vec<SimulatedLink>>);

#[derive(Clone, Default)]
struct SimulatedLink {
    round_trip: Duration,
    /// Responses are delayed until then.
    stalled_until: Option<Instant>,
    /// Whether other bytes keep arriving.
    is_busy: bool,
    /// Whether the next request is turned away, as by a server that is stopping.
    is_stopping: bool,
    /// Whether pings fail although requests work, as with a hostile server.
    refuses_pings: bool,
    last_received: Option<Instant>,
    requests: usize,
    pings: usize,
    disconnects: usize,
}

impl SimulatedLinks {
    fn with<T>(&self, to: &NodeEndpoint, change: impl FnOnce(&mut SimulatedLink) -> T) -> T {
        change(&mut self.0.lock()[usize::from(to.address.port())])
    }
}

impl NodeTransport for SimulatedLinks {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            if self.with(to, |link| std::mem::take(&mut link.is_stopping)) {
                return Err(CallError::NotSent("the node is stopping".to_owned()));
            }
            let path = request.uri().path();
            if path == "/ping" && self.with(to, |link| link.refuses_pings) {
                return Err(CallError::NotSent("the ping was refused".to_owned()));
            }
            let work = path.strip_prefix("/wait/").map_or(0, |it| it.parse().unwrap());
            self.with(to, |link| link.requests += usize::from(path != "/ping"));
            self.with(to, |link| link.pings += usize::from(path == "/ping"));
            // A cold connection needs a handshake.
            sleep(self.with(to, |link| link.round_trip * if link.last_received.is_some() { 1 } else { 4 }) + ms(work))
                .await;
            sleep_until(self.with(to, |link| link.stalled_until).unwrap_or_else(Instant::now)).await;
            self.with(to, |link| link.last_received = Some(Instant::now()));
            Ok(Response::new(match path {
                "/open" => remote_body(StreamBody::new(futures::stream::pending::<Result<Frame<Bytes>, BodyError>>())),
                _ => remote_body(Empty::<Bytes>::new()),
            }))
        })
    }

    fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        self.with(to, |link| if link.is_busy { Some(Instant::now()) } else { link.last_received })
    }

    fn disconnect(&self, to: &NodeEndpoint) {
        self.with(to, |link| link.disconnects += 1);
    }
}

struct RemoteServers {
    links: Arc<SimulatedLinks>,
    balancer: Arc<Balancer>,
    candidates: Vec<DiscoveredEndpoint>,
}

impl RemoteServers {
    /// Creates servers of which the first is preferred. If `is_warm`, it has just responded.
    async fn new(count: u16, is_warm: bool) -> Self {
        let link = SimulatedLink { round_trip: ms(10), ..SimulatedLink::default() };
        let links = Arc::new(SimulatedLinks(Mutex::new(vec![link; usize::from(count)])));
        let candidate = |port: u16| DiscoveredEndpoint {
            name: port.to_string(),
            endpoint: NodeEndpoint { address: SocketAddr::from(([10, 0, 0, 1], port)), datacenter: dc("dc2") },
            round_trip: Some(ms(10 + 100 * u64::from(port))),
            responded_at: None,
            has_heartbeat: false,
            is_last_resort: false,
        };
        let balancer = Arc::new(Balancer::for_wan(links.clone(), request("/ping"), 1));
        let servers = Self { links, balancer, candidates: (0..count).map(candidate).collect() };
        if is_warm {
            servers.send(RequestKind::Read, "/").await.unwrap().unwrap();
        }
        servers
    }

    fn send(&self, kind: RequestKind, path: &str) -> JoinHandle<Result<Response<RemoteBody>, CallError>> {
        let request = BalancedRequest {
            request: request(path),
            kind,
            is_stale_discovery: false,
            leader_search_max: ms(10_000),
            started: Instant::now(),
            with_wait: |request, _| request.clone(),
        };
        let balancer = self.balancer.clone();
        let candidates = self.candidates.clone();
        tokio::spawn(async move { balancer.send(&candidates, &request, WAN_SILENCE_MAX).await })
    }

    /// Stalls the first `count` servers.
    fn stall(&self, count: usize, time: Duration) {
        self.links.0.lock().iter_mut().take(count).for_each(|link| link.stalled_until = Some(Instant::now() + time));
    }

    /// Ejects the only server, and then has discovery report a response from it.
    async fn eject_and_readmit(&mut self) {
        self.links.0.lock()[0].is_stopping = true;
        assert!(self.send(RequestKind::Read, "/").await.unwrap().is_err());
        assert!(self.send(RequestKind::Read, "/").await.unwrap().is_err(), "an earlier response does not readmit it");
        sleep(ms(1)).await;
        self.candidates[0].responded_at = Some(Instant::now());
    }

    /// Creates three servers that are 100 ms away. Only the last has a connection, which is that of the link.
    async fn with_link() -> Self {
        let mut servers = Self::new(3, false).await;
        servers.links.0.lock().iter_mut().for_each(|link| link.round_trip = ms(100));
        servers.candidates.iter_mut().for_each(|candidate| candidate.round_trip = Some(ms(100)));
        servers.receive_heartbeat().await;
        servers
    }

    async fn receive_heartbeat(&mut self) {
        sleep(ms(1)).await;
        self.links.0.lock()[LINKED].last_received = Some(Instant::now());
        self.candidates[LINKED].responded_at = Some(Instant::now());
        self.candidates[LINKED].has_heartbeat = true;
    }

    /// Returns the time that a successful request takes.
    async fn time(&self, kind: RequestKind, path: &str) -> Duration {
        let started = Instant::now();
        self.send(kind, path).await.unwrap().unwrap();
        started.elapsed()
    }

    fn linked(&self) -> SimulatedLink {
        self.links.0.lock()[LINKED].clone()
    }

    fn total(&self, count: impl Fn(&SimulatedLink) -> usize) -> usize {
        self.links.0.lock().iter().map(count).sum()
    }
}

struct WanRequestCase {
    kind: RequestKind,
    is_warm: bool,
}

/// Returns each kind of request, with a cold and a warm connection.
fn cases() -> Vec<WanRequestCase> {
    KINDS.into_iter().flat_map(|kind| [false, true].map(|is_warm| WanRequestCase { kind, is_warm })).collect()
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_fails_no_request() {
    let faults: [fn(&mut SimulatedLink); 3] = [
        |link| link.stalled_until = Some(Instant::now() + ms(2000)),
        |link| link.round_trip = ms(600),
        |link| (link.stalled_until, link.is_busy) = (Some(Instant::now() + ms(8000)), true),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for WanRequestCase { kind, is_warm } in cases() {
            for count in [1, 3] {
                let servers = RemoteServers::new(count, is_warm).await;
                servers.links.0.lock().iter_mut().for_each(fault);
                let sent = servers.send(kind, "/").await.unwrap();
                assert!(sent.is_ok(), "fault {number}, {kind:?}, warm: {is_warm}, {count} servers");
                assert_eq!(servers.total(|link| link.disconnects), 0);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_is_not_silence() {
    for kind in KINDS {
        let servers = RemoteServers::new(1, true).await;
        assert!(servers.send(kind, "/wait/9000").await.unwrap().is_ok(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_costs_one_silence_limit_and_heals() {
    for WanRequestCase { kind, is_warm } in cases() {
        let servers = RemoteServers::new(3, is_warm).await;
        let started = Instant::now();
        servers.stall(3, ms(20_000));
        let error = servers.send(kind, "/").await.unwrap().unwrap_err();
        let is_lost = is_warm && matches!(kind, RequestKind::Write | RequestKind::Watch(_));
        assert_eq!(matches!(error, CallError::Unknown(_)), is_lost, "{kind:?}, warm: {is_warm}");
        assert!((ms(3000)..ms(3600)).contains(&started.elapsed()), "{kind:?}: {:?}", started.elapsed());

        sleep_until(started + ms(3600)).await;
        assert!(matches!(servers.send(kind, "/").await.unwrap(), Err(CallError::NotSent(_))));
        assert!(started.elapsed() < ms(3610), "{kind:?} did not fail immediately");
        assert_eq!(servers.total(|link| link.disconnects), 3);

        sleep_until(started + ms(22_000)).await;
        assert!(servers.send(kind, "/").await.unwrap().is_ok(), "{kind:?} after healing");
    }
}

#[tokio::test(start_paused = true)]
async fn one_dead_server_is_bypassed() {
    for kind in KINDS {
        let servers = RemoteServers::new(3, false).await;
        let started = Instant::now();
        servers.stall(1, WAIT);
        assert!(servers.send(kind, "/").await.unwrap().is_ok(), "{kind:?}");
        assert!(started.elapsed() < ms(500), "{kind:?}: {:?}", started.elapsed());
        sleep(ms(3500)).await;
        let statuses = servers.balancer.statuses(&servers.candidates);
        assert_eq!(statuses.iter().filter(|status| status.is_available).count(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_outlasts_a_stall_but_leaves_a_silent_server() {
    for count in [1, 3] {
        let servers = RemoteServers::new(count, true).await;
        let query = servers.send(RequestKind::Wait(WAIT), "/wait/50000");
        for _ in 0..4 {
            sleep(ms(2700)).await;
            servers.stall(3, ms(2000));
        }
        sleep(ms(4000)).await;
        let requests = servers.total(|link| link.requests);
        assert_eq!((query.is_finished(), requests), (false, 2));

        servers.stall(1, WAIT);
        sleep(ms(6200)).await;
        match count {
            1 => assert!(query.is_finished() && query.await.unwrap().is_err()),
            _ => assert_eq!(servers.total(|link| link.requests), requests + 1),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_body_fails_when_its_server_falls_silent() {
    let servers = RemoteServers::new(1, true).await;
    let mut body = servers.send(RequestKind::Read, "/open").await.unwrap().unwrap().into_body();
    assert!(tokio::time::timeout(ms(20_000), body.frame()).await.is_err(), "the server is only quiet");
    servers.stall(1, WAIT);
    assert!(tokio::time::timeout(ms(6200), body.frame()).await.unwrap().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_request_survives_the_stop_of_one_server_behind_a_shared_address() {
    for kind in [RequestKind::Read, RequestKind::Write, RequestKind::Wait(WAIT)] {
        let mut servers = RemoteServers::new(1, true).await;
        servers.candidates.push(DiscoveredEndpoint { name: "other".to_owned(), ..servers.candidates[0].clone() });
        servers.links.0.lock()[0].is_stopping = true;
        assert!(servers.send(kind, "/").await.unwrap().is_ok(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_to_discovery_readmits_a_server() {
    let mut servers = RemoteServers::new(1, true).await;
    for kind in KINDS {
        servers.eject_and_readmit().await;
        assert!(servers.balancer.statuses(&servers.candidates)[0].is_available, "{kind:?}");
        assert!(servers.send(kind, "/").await.unwrap().is_ok(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_readmitted_server_is_pinged_before_a_write() {
    let mut servers = RemoteServers::new(1, true).await;
    servers.eject_and_readmit().await;
    servers.stall(1, WAIT);
    assert!(matches!(servers.send(RequestKind::Write, "/").await.unwrap(), Err(CallError::NotSent(_))));
}

#[tokio::test(start_paused = true)]
async fn repeated_readmissions_leave_one_probe() {
    let mut servers = RemoteServers::new(1, true).await;
    servers.links.0.lock()[0].refuses_pings = true;
    for _ in 0..10 {
        assert!(servers.send(RequestKind::Read, "/").await.unwrap().is_ok());
        servers.eject_and_readmit().await;
    }
    sleep(ms(5000)).await;
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_after_a_pause_takes_one_round_trip_on_the_link() {
    for kind in KINDS {
        let servers = RemoteServers::with_link().await;
        for pause in [0, 100, 4000, 95_000] {
            sleep(ms(pause)).await;
            assert_eq!(servers.time(kind, "/").await, ms(100), "{kind:?} after {pause} ms");
        }
        assert_eq!(servers.linked().requests, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_dies_between_heartbeats_loses_only_the_first_writes() {
    let servers = RemoteServers::with_link().await;
    servers.links.0.lock()[LINKED].stalled_until = Some(Instant::now() + WAIT);
    let first = servers.send(RequestKind::Write, "/");
    sleep(ms(600)).await;
    servers.time(RequestKind::Write, "/").await;
    assert!(matches!(first.await.unwrap(), Err(CallError::Unknown(_))));
    assert_eq!((servers.linked().requests, servers.total(|link| link.requests)), (1, 2), "no write is repeated");
}

#[tokio::test(start_paused = true)]
async fn a_failure_counts_until_the_next_heartbeat_and_a_ping() {
    let mut servers = RemoteServers::with_link().await;
    servers.links.0.lock()[LINKED].is_stopping = true;
    for _ in 0..2 {
        servers.time(RequestKind::Write, "/").await;
        servers.links.0.lock()[LINKED].refuses_pings = true;
    }
    assert_eq!(servers.linked().requests, 0);

    servers.receive_heartbeat().await;
    servers.time(RequestKind::Write, "/").await;
    assert_eq!(servers.linked().requests, 0, "a heartbeat does not replace the ping of an ejected server");

    servers.links.0.lock()[LINKED].refuses_pings = false;
    sleep(ms(10_000)).await;
    servers.receive_heartbeat().await;
    assert_eq!((servers.time(RequestKind::Write, "/").await, servers.linked().requests), (ms(100), 1));
}

#[tokio::test(start_paused = true)]
async fn a_delayed_write_is_not_sent_without_a_ping() {
    let servers = RemoteServers::with_link().await;
    let write = servers.send(RequestKind::Write, "/");
    tokio::time::advance(ms(3000)).await;
    write.await.unwrap().unwrap();
    assert_eq!((servers.linked().pings, servers.linked().requests), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn many_blocking_queries_are_spread_and_leave_the_link_to_writes() {
    let servers = RemoteServers::with_link().await;
    let mut queries = Vec::new();
    for _ in 0..1000 {
        queries.push(servers.send(RequestKind::Wait(WAIT), "/wait/50000"));
        sleep(ms(5)).await;
    }
    sleep(ms(10_000)).await;
    let held: Vec<usize> = servers.links.0.lock().iter().map(|link| link.requests).collect();
    assert!(held[LINKED] < 200 && held.iter().sum::<usize>() == 1000, "{held:?}");
    assert_eq!(servers.time(RequestKind::Write, "/").await, ms(100));
    assert_eq!(servers.linked().requests, held[LINKED] + 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_or_a_last_resort_is_not_preferred_for_its_link() {
    let mut servers = RemoteServers::with_link().await;
    servers.time(RequestKind::Write, "/wait/2000").await;
    servers.time(RequestKind::Write, "/").await;
    assert_eq!(servers.linked().requests, 1);

    sleep(ms(4000)).await;
    servers.time(RequestKind::Write, "/").await;
    assert_eq!(servers.linked().requests, 2, "it may be fast again");

    sleep(ms(4000)).await;
    servers.candidates[LINKED].is_last_resort = true;
    servers.time(RequestKind::Write, "/").await;
    assert_eq!(servers.linked().requests, 2);
}
