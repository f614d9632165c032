//! Sends a request to one of several nodes, with retries, hedging and outlier ejection.
//!
//! Reads go to the best node. If it is slow, a hedged request goes to a second node and the first response wins.
//! Blocking queries and writes go to one node at a time, preceded by a ping if that node has not responded recently. A
//! dead connection is thus detected within the contact timeout rather than after the full wait, and a write that hits
//! one is known not to have been sent.
//!
//! A server without a leader reports that immediately for a ping, and after waiting for a leader for a request. The
//! request was then not processed and goes to another server. Stale reads and open blocking queries also move to a
//! server that has a leader, if there is one.
//!
//! A slow response does not imply a dead connection. The nodes of a slow read are pinged, and the read keeps waiting if
//! any of them responds.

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

use super::discovery::{DiscoveredEndpoint, NodeEndpoint};
use super::endpoint_health::{EndpointFailure, EndpointHealth, EndpointStatus};
use super::remote_body::RemoteBody;
use super::response_markers::{has_no_leader_hint, is_leaderless, is_not_federated};
use super::timeout_grace;
use super::transport::NodeTransport;

use wait_monitor::WaitMonitors;

/// Maximum time to wait for any response, including one to a ping, at typical latency.
pub const CONTACT_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum extension of the contact timeout for high-latency links.
const LATENCY_ALLOWANCE_MAX: Duration = Duration::from_secs(2);
/// Number of round trips in the latency allowance. A handshake takes three.
const CONTACT_ROUND_TRIPS: u32 = 3;
/// Minimum delay before sending a hedged request and pinging the first node. Longer for nodes that are usually slow.
const HEDGE_AFTER: Duration = Duration::from_millis(250);
/// The hedge delay as a multiple of the node's usual latency.
const HEDGE_FACTOR: u32 = 2;
/// A node that responded within this time needs no ping.
const PING_EXEMPTION: Duration = Duration::from_secs(3);
/// Timeout for receiving a response body, sized for the largest body over a slow link.
const BODY_TIME_MAX: Duration = Duration::from_secs(600);
/// Probing of an ejected node stops after it has not been a candidate for this long.
const PROBED_FOR: Duration = Duration::from_secs(60);
/// Maximum number of concurrent hedged requests, because hedging worsens a general slowdown.
const HEDGES_MAX: usize = 256;
/// Maximum number of nodes to try for one request.
const ATTEMPTS_MAX: usize = 3;
/// A blocking query that is sent within this time of its start keeps its full wait.
const WAIT_OVERRUN_MAX: Duration = Duration::from_secs(1);

/// The retry semantics of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// A non-blocking read. It may be sent to another node even before the first attempt fails.
    Read,
    /// A blocking query that returns within this duration.
    Wait(Duration),
    /// A blocking query whose caller relies on it staying open. It is not retried on another node, because the caller
    /// must know if it was lost.
    Watch(Duration),
    /// A write. It is never resent once it may have been processed.
    Write,
}

/// A request that any of several nodes can serve.
#[derive(Debug, Clone)]
pub struct BalancedRequest {
    /// The request, which may be sent more than once. Its URI is a path and query.
    pub request: Request<Bytes>,
    /// The retry semantics.
    pub kind: RequestKind,
    /// Timeout for the response from a reachable node.
    pub answer_timeout: Duration,
    /// When the caller made the request.
    pub begun: Instant,
    /// Returns a copy of a blocking query that waits for the given time.
    pub with_wait: fn(&Request<Bytes>, Duration) -> Request<Bytes>,
}

impl BalancedRequest {
    /// Returns the request to send now. A retried blocking query waits only for its remaining time.
    fn current(&self) -> Cow<'_, Request<Bytes>> {
        match (self.kind, self.begun.elapsed()) {
            (RequestKind::Wait(wait), elapsed) if elapsed > WAIT_OVERRUN_MAX => {
                Cow::Owned((self.with_wait)(&self.request, wait.saturating_sub(elapsed)))
            }
            _ => Cow::Borrowed(&self.request),
        }
    }
}

/// A load balancer that sends requests and probes ejected nodes until they recover.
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
    /// Creates a balancer. Nodes must respond to `ping` immediately. `seed` seeds the jitter.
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

    /// Returns the recent health of these nodes.
    pub fn statuses(&self, candidates: &[DiscoveredEndpoint]) -> Vec<EndpointStatus> {
        self.transport.health.lock().statuses(candidates, Instant::now())
    }

    /// Returns the time of the last contact with a datacenter.
    pub fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.transport.health.lock().last_contact(datacenter)
    }

    /// Records contact with a datacenter, direct or relayed.
    pub fn note_contact(&self, datacenter: &DatacenterName) {
        self.transport.health.lock().note_contact(datacenter, Instant::now());
    }

    /// Returns the extra time to allow for the first response from these nodes, based on their round-trip time.
    pub fn latency_allowance(&self, candidates: &[DiscoveredEndpoint]) -> Duration {
        let round_trip = self.transport.health.lock().smallest_round_trip(candidates).unwrap_or_default();
        (round_trip * CONTACT_ROUND_TRIPS).min(LATENCY_ALLOWANCE_MAX)
    }

    /// Sends the request to one of the candidates and returns the response. Fails if no node responds at all within the
    /// contact timeout. [`CallError::NotSent`] means that retrying is safe; [`CallError::Refused`] means that the
    /// reachable nodes do not know the local datacenter.
    pub async fn send(
        &self,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let delivered = self.try_send(candidates, request, contact_timeout).await;
        match delivered {
            Err(CallError::NotSent(_)) if self.transport.health.lock().any_not_federated(candidates) => {
                Err(CallError::Refused("the remote servers do not know this datacenter".to_owned()))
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

    /// Sends a read. If the response comes from a server without a leader, tries the servers that may have one.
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
            // Restart the ping deadline, because a blocking query may have been open for minutes.
            ping_until = Instant::now() + contact_timeout;
        }
        match (refusal, resort) {
            (Some((refusal, _)), _) => Ok(refusal),
            // During an election, every server waits for the result.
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

    /// Returns whether the node responds to a ping. If not, it is ejected and probed.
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
    CallError::NotSent("no node responded".to_owned())
}

/// Pings an ejected node until it responds or has not been a candidate for a while.
async fn probe_until_healthy(reach: Arc<TrackedTransport>, endpoint: NodeEndpoint) {
    loop {
        let next = reach.health.lock().next_probe(&endpoint, Instant::now(), PROBED_FOR);
        let Some(next) = next else { return };
        tokio::time::sleep_until(next).await;
        match reach.ping(&endpoint, reach.ping_deadline(&endpoint)).await {
            Ok(()) => {
                tracing::info!(address = %endpoint.address, datacenter = %endpoint.datacenter, "node is reachable again");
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
    /// Returns the deadline for a ping sent now, allowing for the node's round-trip time.
    fn ping_deadline(&self, endpoint: &NodeEndpoint) -> Instant {
        let round_trip = self.health.lock().measured_round_trip(endpoint).unwrap_or_default();
        Instant::now() + CONTACT_TIMEOUT + (round_trip * CONTACT_ROUND_TRIPS).min(LATENCY_ALLOWANCE_MAX)
    }

    /// Pings the node and records a successful response.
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
                    Err(CallError::Unknown("timed out waiting for a response".to_owned()))
                }
            };
            let result = match sent {
                // The server may have just started. Its peers may know this datacenter, or will propagate it.
                Ok(response) if is_not_federated(&response) => {
                    Err(CallError::Refused("the server does not know this datacenter".to_owned()))
                }
                Ok(response) => {
                    if is_leaderless(&response) || has_no_leader_hint(&response) {
                        self.health.lock().note_leader(&to, false, Instant::now());
                    }
                    Ok(response)
                }
                // Another node may accept a request that this one rejected.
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

    /// Records the failure of a request sent at `sent`, or of a ping if `None`. Returns whether the caller must start
    /// probing the node.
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
            tracing::info!(address = %endpoint.address, datacenter = %endpoint.datacenter, %error, "node unreachable, trying other nodes");
        } else {
            tracing::debug!(address = %endpoint.address, datacenter = %endpoint.datacenter, %error, "request to node failed");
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

    /// Returns the delay before hedging: a multiple of the first endpoint's usual latency.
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
                // Prefer a ready response over an expired timer.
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
                            // The next server may take equally long to report that it has no leader.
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
                    let silent = CallError::Unknown("timed out waiting for a ping response".to_owned());
                    under_way.iter().for_each(|it| balancer.note_failure(it, &silent, None));
                    return refusal.ok_or_else(no_answer);
                }
            }
        }
    }
}
