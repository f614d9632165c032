//! A datacenter's true state, the start time of each version, and the HTTP service that exposes it. All gateways of a
//! datacenter serve from it, as if they had reached consensus.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tribune_core::federation::ClusterId;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, Command, CommandOutcome, DatacenterName, Deregistration,
    DeregistrationTarget, Index, InstanceId, Node, NodeName, ReadConsistency, Registration, ServiceInstance,
    ServiceName, State, Topic,
};
use tribune_net::{RemoteBody, remote_body};

use crate::sim::oracle::Oracle;
use crate::sim::seeded_random::SeededRandom;

/// The service that all clients query.
pub(crate) const SERVICE: &str = "web";
/// The path that returns the service's version. It is forwarded even with `?cached`, and not served from the mirror.
pub(crate) const SERVICE_PATH: &str = "/v1/health/checks/web";
/// A path that responds immediately, regardless of remote faults.
pub(crate) const LOCAL_PATH: &str = "/v1/status/leader";
/// The path prefix for writes, followed by the number of the write.
pub(crate) const WRITE_PATH: &str = "/v1/kv/";
/// The error of a datacenter without a leader.
pub(crate) const NO_LEADER: &str = "No cluster leader";
/// A response extension that marks that error for the gateway.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leaderless;
/// Maximum time that a slow datacenter takes to respond or to write.
const SLOW_MAX_MS: u64 = 2_500;
/// Maximum number of instances besides the one that carries the version.
const OTHERS: u64 = 3;

/// The cluster of a datacenter. All its gateways share it.
pub(crate) struct Site {
    pub(crate) name: DatacenterName,
    /// Identifies the cluster in its responses. Unlike the name, it is unique.
    pub(crate) label: String,
    pub(crate) number: usize,
    seeded_random: SeededRandom,
    ledger: Mutex<Ledger>,
    changed: Notify,
    oracle: Arc<Oracle>,
}

struct Ledger {
    state: Arc<State>,
    /// Start time of each version.
    versions: Vec<Instant>,
    is_slow: bool,
    /// Since when there is no leader, or when there last was none.
    leaderless: Option<(Instant, Option<Instant>)>,
}

impl Site {
    pub(crate) fn new(number: usize, name: DatacenterName, seed: u64, oracle: Arc<Oracle>) -> Arc<Self> {
        let ledger =
            Ledger { state: Arc::new(State::default()), versions: Vec::new(), is_slow: false, leaderless: None };
        let label = format!("dc{number}");
        let seeded_random = SeededRandom::new(seed);
        let site =
            Self { name, label, number, seeded_random, ledger: Mutex::new(ledger), changed: Notify::new(), oracle };
        site.change();
        Arc::new(site)
    }

    /// Begins the next version.
    pub(crate) fn change(&self) {
        let mut ledger = self.ledger.lock();
        let version = ledger.versions.len() as u64;
        let mut state = State::clone(&ledger.state);
        let mut commands = vec![self.registration("main", version)];
        match version % OTHERS {
            0 => commands.extend((1..OTHERS).map(|other| self.deregistration(&format!("other{other}")))),
            other => commands.push(self.registration(&format!("other{other}"), version)),
        }

        for command in &commands {
            state.apply(Index(state.index().0 + 1), command);
        }
        ledger.state = Arc::new(state);
        ledger.versions.push(Instant::now());
        drop(ledger);
        self.changed.notify_waiters();
    }

    /// Commits a change of the federation to the log.
    pub(crate) fn record(&self, change: impl Into<Command>) {
        let mut ledger = self.ledger.lock();
        let mut state = State::clone(&ledger.state);
        state.apply(Index(state.index().0 + 1), &change.into());
        ledger.state = Arc::new(state);
        drop(ledger);
        self.changed.notify_waiters();
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId(format!("{:08x}-0000-4000-8000-000000000000", self.number).into())
    }

    pub(crate) fn newest(&self) -> Arc<State> {
        self.ledger.lock().state.clone()
    }

    pub(crate) fn version(&self) -> u64 {
        self.ledger.lock().versions.len() as u64 - 1
    }

    /// The version that was the newest one at a time.
    pub(crate) fn version_at(&self, time: Instant) -> u64 {
        let ledger = self.ledger.lock();
        (ledger.versions.partition_point(|started| *started <= time) as u64).saturating_sub(1)
    }

    pub(crate) fn set_slow(&self, is_slow: bool) {
        self.ledger.lock().is_slow = is_slow;
    }

    pub(crate) fn set_leaderless(&self, is_leaderless: bool) {
        let mut ledger = self.ledger.lock();
        ledger.leaderless = match ledger.leaderless {
            held @ Some((_, None)) if is_leaderless => held,
            Some((since, None)) => Some((since, Some(Instant::now()))),
            _ if is_leaderless => Some((Instant::now(), None)),
            held => held,
        };
    }

    /// Whether there was no leader at some time since.
    pub(crate) fn was_leaderless_since(&self, time: Instant) -> bool {
        let leaderless = self.ledger.lock().leaderless;
        leaderless.is_some_and(|(_, until)| until.is_none_or(|until| until >= time))
    }

    pub(crate) fn is_leaderless(&self) -> bool {
        matches!(self.ledger.lock().leaderless, Some((_, None)))
    }

    fn pause(&self) -> Duration {
        let limit = if self.ledger.lock().is_slow { SLOW_MAX_MS } else { 3 };
        Duration::from_millis(self.seeded_random.now(self.number, 0..limit))
    }

    fn registration(&self, node: &str, version: u64) -> Command {
        let name = format!("{}-{node}", self.label);
        Command::from(Registration {
            service: Some(ServiceInstance {
                tags: Box::new([format!("{version}").into()]),
                port: 80,
                ..ServiceInstance::new(InstanceId::new(SERVICE).unwrap(), ServiceName::new(SERVICE).unwrap())
            }),
            ..Registration::new(Node::new(NodeName::new(&name).unwrap(), "10.1.2.3"))
        })
    }

    fn deregistration(&self, node: &str) -> Command {
        let node = NodeName::new(format!("{}-{node}", self.label)).unwrap();
        Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node })
    }

    /// The HTTP service of the datacenter, behind the layer and behind the gateway.
    pub(crate) fn api(self: &Arc<Self>) -> Router {
        let site = self.clone();
        Router::new().fallback(|request| async move { site.handle(request).await })
    }

    async fn handle(&self, request: Request<Body>) -> Response<RemoteBody> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().to_owned();
        let query = head.uri.query().unwrap_or_default().to_owned();
        if path == LOCAL_PATH {
            return text(StatusCode::OK, self.name.to_string());
        }

        sleep(self.pause()).await;
        let pairs: Vec<(&str, &str)> =
            query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
        let named = pairs.iter().find(|(name, _)| *name == "dc").map(|(_, value)| *value);
        let ours = named.is_none_or(|named| named == self.name.as_str());
        self.oracle.expect(ours, || format!("{} received {path}?{query}", self.name));

        let stale = pairs.iter().any(|(name, _)| *name == "stale");
        if self.is_leaderless() && !stale {
            let mut response = text(StatusCode::INTERNAL_SERVER_ERROR, NO_LEADER.to_owned());
            response.extensions_mut().insert(Leaderless);
            return response;
        }

        match (&head.method, path.as_str()) {
            (&Method::GET, SERVICE_PATH) => self.read_version(&pairs).await,
            (&Method::PUT, path) if path.starts_with(WRITE_PATH) => {
                let body = body.collect().await.unwrap().to_bytes();
                assert_eq!(path.strip_prefix(WRITE_PATH).unwrap().as_bytes(), body, "a write arrives as it was sent");
                self.oracle.applied(self.number, std::str::from_utf8(&body).unwrap().parse().unwrap());
                self.change();
                sleep(self.pause()).await;
                text(StatusCode::OK, format!("{} wrote", self.label))
            }
            _ => text(StatusCode::NOT_FOUND, format!("nothing at {path}")),
        }
    }

    /// The version, or the one after an index that is known already.
    async fn read_version(&self, pairs: &[(&str, &str)]) -> Response<RemoteBody> {
        let value = |name: &str| pairs.iter().find(|(held, _)| *held == name).map(|(_, value)| *value);
        let topic = Topic::Service(tribune_core::FoldedName::new(SERVICE));
        let mut state = self.newest();
        if let Some(index) = value("index").and_then(|index| index.parse().ok()) {
            let wait: u64 = value("wait").and_then(|wait| wait.strip_suffix('s')?.parse().ok()).unwrap_or(300);
            let wait = Duration::from_secs(wait);
            let authority = Authority::anonymous();
            state = self.wait_for_change(&topic, Index(index), wait, &authority).await.unwrap();
        }
        let reported = format!("{} {}", self.label, version_of(&state, &self.label).unwrap());
        let mut response = text(StatusCode::OK, reported);
        response.headers_mut().insert("x-consul-index", state.index_of(&topic).0.into());
        response
    }
}

/// Returns the version in a state or slice, and checks that it belongs to the cluster with this label.
pub(crate) fn version_of(state: &State, label: &str) -> Option<u64> {
    let authority = tribune_core::Authority::unrestricted();
    let view = state.view(&authority);
    let main = format!("{label}-main");
    let reported = view.instances(SERVICE).find(|instance| instance.node.value.name.as_str() == main)?;
    reported.service.value.tags.first()?.parse().ok()
}

fn text(status: StatusCode, text: String) -> Response<RemoteBody> {
    let mut response = Response::new(remote_body(Full::new(Bytes::from(text))));
    *response.status_mut() = status;
    response
}

impl Catalog for Site {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        Some(self.newest())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        !self.is_leaderless()
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        _: ReadConsistency,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            if self.is_leaderless() { Err(CallError::NotSent(NO_LEADER.to_owned())) } else { Ok(self.newest()) }
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let until = Instant::now() + wait;
            loop {
                let mut changed = std::pin::pin!(self.changed.notified());
                changed.as_mut().enable();
                let state = self.newest();
                if state.index_of(topic) > after || timeout_at(until, changed).await.is_err() {
                    return Ok(self.newest());
                }
            }
        })
    }

    fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { Err(CallError::Refused("proposals are not supported".into())) })
    }
}
