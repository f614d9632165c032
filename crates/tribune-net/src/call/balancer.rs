//! Sends a request to one of several nodes, with retries, hedging and outlier ejection.
//!
//! Reads go to the best node; when it is slow, a second one is asked as well (a hedged request) and the first answer
//! counts. Blocking queries and writes go to one node at a time, after a ping when that node has not answered lately:
//! so a dead connection is found out within the contact timeout and not after the whole wait, and a write that meets
//! one was certainly not sent.
//!
//! A server that knows of no leader says so, to a ping at once and to a request after it has waited for one. It has
//! then done nothing, and another server is asked. Stale reads and open blocking queries also move to a server that has a
//! leader, if there is one.
//!
//! A slow answer is not a dead connection: once a read has taken long, its nodes are pinged, and as long as one of them
//! answers the ping, the read is waited for.

mod recovery;
mod wait_monitor;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::{Request, Response};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};

use super::answer_marks::{has_no_leader_hint, is_leaderless, is_not_federated};
use super::discovery::{DiscoveredEndpoint, NodeEndpoint};
use super::endpoint_health::{EndpointFailure, EndpointHealth, EndpointStatus};
use super::remote_body::RemoteBody;
use super::timeout_grace;
use super::transport::NodeTransport;

use wait_monitor::WaitMonitors;

/// How long a plain request may stay without any answer, be it to a ping, at ordinary distances.
pub const CONTACT_TIMEOUT: Duration = Duration::from_millis(900);
/// What a large distance may add to that.
const LATENCY_ALLOWANCE_MAX: Duration = Duration::from_secs(2);
/// How many round trips fit into it: a handshake takes three.
const CONTACT_ROUND_TRIPS: u32 = 3;
/// After this time without an answer a second node is asked, and the first is pinged; later where answers usually take
/// longer.
const HEDGE_AFTER: Duration = Duration::from_millis(250);
/// How many times what is usual an answer may take until then.
const HEDGE_FACTOR: u32 = 2;
/// A node that answered within this time needs no ping.
const PING_EXEMPTION: Duration = Duration::from_secs(3);
/// How long the body of an answer may take to arrive: the largest, over a slow link.
const BODY_TIME_MAX: Duration = Duration::from_secs(600);
/// An ejected node that was not asked for this long is not probed any more.
const PROBED_FOR: Duration = Duration::from_secs(60);
/// Most hedged requests at a time: when everything is slow, asking twice makes it slower.
const HEDGES_MAX: usize = 256;
/// Most nodes that one request is tried on.
const ATTEMPTS_MAX: usize = 3;
/// A blocking query that is sent within this time of its start keeps its full wait.
const WAIT_OVERRUN_MAX: Duration = Duration::from_secs(1);

/// What may be done with a request when no answer comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// It changes nothing and is answered at once: asked again elsewhere, even before the first attempt has failed.
    Read,
    /// It changes nothing and is answered after this time at the latest.
    Wait(Duration),
    /// Like one that waits, but its sender relies on it to be open: when it is lost on its way the sender must learn of
    /// it, so it is not retried on another node.
    Watch(Duration),
    /// It may change something: never sent again once it may have been processed.
    Write,
}

/// A request that any of several nodes may answer.
#[derive(Debug, Clone)]
pub struct BalancedRequest {
    /// What is sent, perhaps several times; its URI is a path with a query.
    pub request: Request<Bytes>,
    /// Whether it may be sent again.
    pub kind: RequestKind,
    /// How long its answer may take from a node that is reachable.
    pub answer_timeout: Duration,
    /// When the caller made the request.
    pub begun: Instant,
    /// Returns a copy of a blocking query that waits for the given time.
    pub with_wait: fn(&Request<Bytes>, Duration) -> Request<Bytes>,
}

impl BalancedRequest {
    /// The request to send now. A blocking query that is sent again waits only for the time it has left.
    fn current(&self) -> Cow<'_, Request<Bytes>> {
        match (self.kind, self.begun.elapsed()) {
            (RequestKind::Wait(wait), elapsed) if elapsed > WAIT_OVERRUN_MAX => {
                Cow::Owned((self.with_wait)(&self.request, wait.saturating_sub(elapsed)))
            }
            _ => Cow::Borrowed(&self.request),
        }
    }
}

/// Sends requests, and probes ejected nodes until they answer.
pub struct Balancer {
    transport: Arc<TrackedTransport>,
    probes: Mutex<JoinSet<()>>,
    hedge_permits: Semaphore,
    wait_monitors: WaitMonitors,
    /// Held by the caller that pings the nodes while all are ejected.
    recovery_turn: tokio::sync::Mutex<()>,
}

type SendAttempt<'a> = BoxFuture<'a, (NodeEndpoint, Instant, Result<Response<RemoteBody>, CallError>)>;

impl Balancer {
    /// A balancer over this transport. Nodes answer `ping` at once; random numbers come from `seed`.
    pub fn new(transport: Arc<dyn NodeTransport>, ping: Request<Bytes>, seed: u64) -> Self {
        let rng = Mutex::new(StdRng::seed_from_u64(seed));
        Self {
            transport: Arc::new(TrackedTransport { transport, ping, health: Mutex::default(), rng }),
            probes: Mutex::default(),
            hedge_permits: Semaphore::new(HEDGES_MAX),
            wait_monitors: WaitMonitors::default(),
            recovery_turn: tokio::sync::Mutex::new(()),
        }
    }

    /// How these nodes have answered lately.
    pub fn statuses(&self, candidates: &[DiscoveredEndpoint]) -> Vec<EndpointStatus> {
        self.transport.health.lock().statuses(candidates, Instant::now())
    }

    /// When anything last came from a datacenter.
    pub fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.transport.health.lock().last_contact(datacenter)
    }

    /// Notes that something came from a datacenter, directly or by relay.
    pub fn note_contact(&self, datacenter: &DatacenterName) {
        self.transport.health.lock().note_contact(datacenter, Instant::now());
    }

    /// How much longer than at ordinary distances the first answer from these nodes may take.
    pub fn latency_allowance(&self, candidates: &[DiscoveredEndpoint]) -> Duration {
        let round_trip = self.transport.health.lock().smallest_round_trip(candidates).unwrap_or_default();
        (round_trip * CONTACT_ROUND_TRIPS).min(LATENCY_ALLOWANCE_MAX)
    }

    /// Sends the request to one of the candidates and gives its answer. Gives up when nothing at all has come within
    /// the contact timeout. [`CallError::NotSent`] says that another request may do better, or that asking again does no
    /// harm; [`CallError::Refused`] that those who were reached do not know our datacenter.
    pub async fn send(
        &self,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let delivered = self.try_send(candidates, request, contact_timeout).await;
        match delivered {
            Err(CallError::NotSent(_)) if self.transport.health.lock().any_not_federated(candidates) => {
                Err(CallError::Refused("the nodes there do not know our datacenter".to_owned()))
            }
            delivered => delivered,
        }
    }

    async fn try_send(
        &self,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        loop {
            let salt = self.transport.rng.lock().random();
            let order = self.transport.health.lock().rank(candidates, Instant::now(), salt);
            if order.is_empty() {
                metrics::counter!("tribune.wan.failed_fast").increment(1);
                return Err(no_answer());
            }
            if request.kind == RequestKind::Read {
                return self.send_read(&order, request, contact_timeout).await;
            }
            match self.send_one_by_one(order, candidates, request, contact_timeout).await {
                // The query was moved: see `send_to_endpoint`.
                Err(CallError::Unknown(_)) if matches!(request.kind, RequestKind::Wait(_)) => {}
                sent => return sent,
            }
        }
    }

    /// Sends a read. If a server without a leader answers it, tries the servers that may have one.
    async fn send_read(
        &self,
        order: &[NodeEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let response = HedgedRead::new(self, request, order, contact_timeout).run().await?;
        if !has_no_leader_hint(&response) || is_leaderless(&response) {
            return Ok(response);
        }
        let may_have_leader = |it: &&NodeEndpoint| !self.transport.health.lock().lacks_leader(it, Instant::now());
        let others: Vec<NodeEndpoint> = order.iter().filter(may_have_leader).cloned().collect();
        if others.is_empty() {
            return Ok(response);
        }
        // The timeout outlasts the pings that eject silent servers, so that they delay only the first read.
        let retry = Box::pin(HedgedRead::new(self, request, &others, contact_timeout).run());
        match tokio::time::timeout(contact_timeout + HEDGE_AFTER, retry).await {
            Ok(Ok(newer)) if !has_no_leader_hint(&newer) && !is_leaderless(&newer) => Ok(newer),
            _ => Ok(response),
        }
    }

    async fn send_one_by_one(
        &self,
        order: Vec<NodeEndpoint>,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let mut ping_until = Instant::now() + contact_timeout;
        let (mut refusal, mut resort) = (None, None);
        for endpoint in order.into_iter().take(ATTEMPTS_MAX) {
            // After a response that there is no leader, a write goes to another server with the time that is left.
            let proven = refusal.is_none()
                && self.transport.health.lock().answered_lately(&endpoint, Instant::now(), PING_EXEMPTION);
            if !proven {
                if !self.ping(&endpoint, ping_until).await {
                    continue;
                }
                if self.transport.health.lock().is_leaderless(&endpoint) {
                    resort.get_or_insert(endpoint);
                    continue;
                }
            }
            let whole = Instant::now() + request.answer_timeout;
            let deadline = match (&refusal, request.kind) {
                (Some((_, deadline)), RequestKind::Write) => *deadline,
                _ => whole,
            };
            match self.send_to_endpoint(&endpoint, candidates, request, deadline).await {
                Ok(response) if is_leaderless(&response) => refusal = Some((response, deadline)),
                Err(CallError::NotSent(_)) => {}
                over => return over,
            }
            // A blocking query may have been open for minutes: that says nothing against the others.
            ping_until = Instant::now() + contact_timeout;
        }
        match (refusal, resort) {
            (Some((refusal, _)), _) => Ok(refusal),
            // While servers elect, each of them waits for the outcome.
            (None, Some(endpoint)) => {
                self.send_to_endpoint(&endpoint, candidates, request, Instant::now() + request.answer_timeout).await
            }
            (None, None) => Err(no_answer()),
        }
    }

    /// Sends the request to one node. After `NotSent` it may be sent to another one. A blocking query that has to move
    /// ends with `Unknown`.
    async fn send_to_endpoint(
        &self,
        endpoint: &NodeEndpoint,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        let (current, blocks) =
            (request.current(), matches!(request.kind, RequestKind::Wait(_) | RequestKind::Watch(_)));
        let (_, sent, result) = tokio::select! {
            biased;
            attempt = self.transport.attempt(endpoint.clone(), &current, deadline) => attempt,
            () = self.wait_monitors.wait_for_move(&self.transport, endpoint, candidates), if blocks => {
                return Err(CallError::Unknown("the server has lost its leader or stopped responding".to_owned()));
            }
        };
        match result {
            Ok(response) => {
                let waited = blocks || is_leaderless(&response);
                self.transport.note_success(endpoint, (!waited).then(|| sent.elapsed()));
                Ok(response)
            }
            Err(error) => {
                self.note_failure(endpoint, &error, Some(sent));
                Err(match (request.kind, error) {
                    (RequestKind::Write | RequestKind::Watch(_), CallError::Unknown(reason)) => {
                        CallError::Unknown(reason)
                    }
                    _ => no_answer(),
                })
            }
        }
    }

    /// Whether the node answers a ping. One that does not is ejected and probed.
    async fn ping(&self, endpoint: &NodeEndpoint, until: Instant) -> bool {
        match self.transport.ping(endpoint, until).await {
            Ok(()) => true,
            Err(error) => {
                self.note_failure(endpoint, &error, None);
                false
            }
        }
    }

    fn note_failure(&self, endpoint: &NodeEndpoint, error: &CallError, sent: Option<Instant>) {
        if !self.transport.note_failure(endpoint, error, sent) {
            return;
        }
        let mut probes = self.probes.lock();
        while probes.try_join_next().is_some() {}
        probes.spawn(probe_until_healthy(self.transport.clone(), endpoint.clone()));
    }
}

fn no_answer() -> CallError {
    CallError::NotSent("no node has answered".to_owned())
}

/// Pings an ejected node until it answers, or was not asked for a while.
async fn probe_until_healthy(reach: Arc<TrackedTransport>, endpoint: NodeEndpoint) {
    loop {
        let next = reach.health.lock().next_probe(&endpoint, Instant::now(), PROBED_FOR);
        let Some(next) = next else { return };
        tokio::time::sleep_until(next).await;
        match reach.ping(&endpoint, reach.ping_deadline(&endpoint)).await {
            Ok(()) => {
                tracing::info!(address = %endpoint.address, datacenter = %endpoint.datacenter, "a node answers again");
                return;
            }
            Err(error) => _ = reach.note_failure(&endpoint, &error, None),
        }
    }
}

/// The transport, together with the health of the endpoints.
struct TrackedTransport {
    transport: Arc<dyn NodeTransport>,
    ping: Request<Bytes>,
    health: Mutex<EndpointHealth>,
    rng: Mutex<StdRng>,
}

impl TrackedTransport {
    /// The deadline of a ping that is sent now, given the distance to the node.
    fn ping_deadline(&self, endpoint: &NodeEndpoint) -> Instant {
        let round_trip = self.health.lock().measured_round_trip(endpoint).unwrap_or_default();
        Instant::now() + CONTACT_TIMEOUT + (round_trip * CONTACT_ROUND_TRIPS).min(LATENCY_ALLOWANCE_MAX)
    }

    /// Pings the node, and notes the answer.
    async fn ping(&self, endpoint: &NodeEndpoint, until: Instant) -> Result<(), CallError> {
        let begun = Instant::now();
        let (_, _, result) = self.attempt(endpoint.clone(), &self.ping, until).await;
        result.map(|response| {
            self.note_success(endpoint, Some(begun.elapsed()));
            self.health.lock().note_leader(endpoint, !is_leaderless(&response), Instant::now());
        })
    }

    fn attempt<'a>(&'a self, to: NodeEndpoint, request: &'a Request<Bytes>, deadline: Instant) -> SendAttempt<'a> {
        Box::pin(async move {
            let begun = Instant::now();
            let sent = tokio::select! {
                biased;
                sent = self.transport.send(&to, request.clone(), deadline + BODY_TIME_MAX) => sent,
                () = timeout_grace::sleep_with_grace(deadline) => {
                    Err(CallError::Unknown("no answer in time".to_owned()))
                }
            };
            let result = match sent {
                // It may have just started; other servers there may know us, or will tell it.
                Ok(response) if is_not_federated(&response) => {
                    Err(CallError::Refused("it does not know our datacenter".to_owned()))
                }
                Ok(response) => {
                    if is_leaderless(&response) || has_no_leader_hint(&response) {
                        self.health.lock().note_leader(&to, false, Instant::now());
                    }
                    Ok(response)
                }
                // What one node refuses another may take.
                Err(CallError::Refused(reason)) => Err(CallError::NotSent(reason)),
                Err(error) => Err(error),
            };
            (to, begun, result)
        })
    }

    fn note_success(&self, endpoint: &NodeEndpoint, took: Option<Duration>) {
        let now = Instant::now();
        let mut peers = self.health.lock();
        peers.note_success(endpoint, took, now);
        peers.note_contact(&endpoint.datacenter, now);
    }

    /// Notes the failure of a request that was sent at this time, or of a ping. Whether the node is to be probed from
    /// now on.
    fn note_failure(&self, endpoint: &NodeEndpoint, error: &CallError, sent: Option<Instant>) -> bool {
        let failure = match (error, sent) {
            (CallError::Refused(_), _) => EndpointFailure::NotFederated,
            (CallError::Unknown(_), Some(sent)) => EndpointFailure::AnswerLost(sent),
            (CallError::Unknown(_), None) => EndpointFailure::Silent,
            (CallError::NotSent(_), _) => EndpointFailure::Unreachable,
        };
        metrics::counter!("tribune.wan.attempts_failed", "datacenter" => endpoint.datacenter.to_string()).increment(1);
        metrics::counter!("client.rpc.failed", "server" => endpoint.address.to_string()).increment(1);
        let salt = self.rng.lock().random();
        let is_first = self.health.lock().note_failure(endpoint, failure, Instant::now(), salt);
        if is_first {
            tracing::info!(address = %endpoint.address, datacenter = %endpoint.datacenter, %error, "a node does not answer; others are asked");
        } else {
            tracing::debug!(address = %endpoint.address, datacenter = %endpoint.datacenter, %error, "a node does not answer yet");
        }
        is_first
    }
}

/// A read that may be sent to several nodes.
struct HedgedRead<'a> {
    balancer: &'a Balancer,
    request: &'a BalancedRequest,
    order: &'a [NodeEndpoint],
    begun: Instant,
    contact_timeout: Duration,
}

impl<'a> HedgedRead<'a> {
    fn new(
        balancer: &'a Balancer,
        request: &'a BalancedRequest,
        order: &'a [NodeEndpoint],
        contact_timeout: Duration,
    ) -> Self {
        Self { balancer, request, order, begun: Instant::now(), contact_timeout }
    }

    /// How long the first endpoint has for itself: a few times as long as it usually takes.
    fn hedge_delay(&self) -> Duration {
        let health = self.balancer.transport.health.lock();
        let usual = self.order.first().and_then(|first| health.measured_round_trip(first));
        HEDGE_AFTER.max(usual.unwrap_or_default() * HEDGE_FACTOR).min(self.contact_timeout)
    }

    async fn run(self) -> Result<Response<RemoteBody>, CallError> {
        let (balancer, request) = (self.balancer, self.request);
        let contact_deadline = self.begun + self.contact_timeout;
        let deadline = self.begun + request.answer_timeout.max(self.contact_timeout);
        let mut waiting = self.order.iter().take(ATTEMPTS_MAX).cloned();
        let mut attempts = FuturesUnordered::new();
        let mut pings = FuturesUnordered::new();
        let mut under_way: Vec<NodeEndpoint> = Vec::new();
        let mut opened = false;
        let mut hedge = std::pin::pin!(tokio::time::sleep_until(self.begun + self.hedge_delay()));
        let mut hedged = false;
        let mut permits = Vec::new();
        let mut give_up = std::pin::pin!(timeout_grace::sleep_with_grace(contact_deadline));
        let mut refusal = None;
        let mut send_next = |attempts: &mut FuturesUnordered<SendAttempt<'a>>, under_way: &mut Vec<NodeEndpoint>| {
            let Some(next) = waiting.next() else { return false };
            under_way.push(next.clone());
            attempts.push(balancer.transport.attempt(next, &request.request, deadline));
            true
        };
        send_next(&mut attempts, &mut under_way);
        loop {
            tokio::select! {
                // An answer that is there counts, although the time is up.
                biased;
                Some((endpoint, begun, result)) = attempts.next() => {
                    under_way.retain(|held| *held != endpoint);
                    let has_time = match result {
                        Ok(response) => {
                            let is_refused = is_leaderless(&response);
                            balancer.transport.note_success(&endpoint, (!is_refused).then(|| begun.elapsed()));
                            if !is_refused {
                                return Ok(response);
                            }
                            refusal = Some(response);
                            // The next server may take as long to say that it knows of no leader.
                            Instant::now() + begun.elapsed() <= deadline
                        }
                        Err(error) => {
                            balancer.note_failure(&endpoint, &error, Some(begun));
                            Instant::now() < deadline
                        }
                    };
                    if has_time {
                        send_next(&mut attempts, &mut under_way);
                    }
                    if attempts.is_empty() {
                        return refusal.ok_or_else(no_answer);
                    }
                }
                Some(open) = pings.next(), if !pings.is_empty() => opened |= open,
                () = &mut hedge, if !hedged => {
                    hedged = true;
                    for endpoint in under_way.clone() {
                        pings.push(async move { balancer.ping(&endpoint, contact_deadline).await });
                    }
                    permits.extend(balancer.hedge_permits.try_acquire());
                    if !permits.is_empty() && send_next(&mut attempts, &mut under_way) {
                        metrics::counter!("tribune.wan.hedged").increment(1);
                    }
                }
                () = &mut give_up, if !opened => {
                    let silent = CallError::Unknown("not even a ping was answered in time".to_owned());
                    under_way.iter().for_each(|it| balancer.note_failure(it, &silent, None));
                    return refusal.ok_or_else(no_answer);
                }
            }
        }
    }
}
