//! Sends a request to one of several nodes, with retries, hedging and outlier ejection.
//!
//! Reads go to the best node. If it is slow, a hedged request goes to a second node and the first response wins.
//! Blocking queries and writes go to one node at a time, preceded by a ping if that node has not responded recently. A
//! dead connection is thus detected within the contact timeout rather than after the full wait, and a write that hits
//! one is known not to have been sent. Within a datacenter, writes prefer the leader. Between datacenters, requests
//! prefer the connection of the link, whose heartbeats replace the ping: see `link_preference`.
//!
//! A server without a leader reports that immediately for a ping, and after waiting for a leader for a request. The
//! request was then not processed and goes to another server. Stale reads and open blocking queries also move to a
//! server that has a leader, if there is one.
//!
//! A slow response does not imply a dead connection. The nodes of a slow read are pinged, and the read keeps waiting if
//! any of them responds.
//!
//! A late ping is no failure either: only a node that sends no bytes at all is dead. See `crate::progress`, and
//! `liveness` for other datacenters.

mod catch_up;
mod hedged_read;
mod link_preference;
mod liveness;
mod outage_affinity;
mod recovery;
mod tracked_transport;
mod wait_monitor;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug;
use tribune_core::{CallError, DatacenterName};

use super::discovery::{DiscoveredEndpoint, NodeEndpoint};
use super::endpoint_health::EndpointStatus;
use super::remote_body::RemoteBody;
use super::response_markers::{has_no_leader_hint, has_provisional_hint, is_behind, is_leaderless};
use super::transport::NodeTransport;
use super::upload_rest::UploadRest;
use crate::progress::transfer_time_max;

use hedged_read::HedgedRead;
use link_preference::LinkPermits;
use liveness::{LivenessChecks, ServerLiveness, SilenceRule};
use tracked_transport::{TrackedTransport, probe_until_healthy};
use wait_monitor::WaitMonitors;

/// Maximum time to wait for any byte from a node that has been pinged, at typical latency.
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
/// Maximum number of concurrent hedged requests, because hedging worsens a general slowdown.
const HEDGES_MAX: usize = 256;
/// Maximum number of nodes to try for one request.
const ATTEMPTS_MAX: usize = 3;
/// A blocking query that is sent within this time of its start keeps its full wait.
const WAIT_OVERRUN_MAX: Duration = Duration::from_secs(1);

/// The size that a deadline assumes for an upload. One that stalls is ended sooner by the node that receives it.
const UPLOAD_DEADLINE_BYTES: usize = u32::MAX as usize;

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

impl RequestKind {
    /// Returns the time for which a server may hold the request. Servers add up to a sixteenth to a wait.
    pub fn wait_max(self) -> Duration {
        match self {
            Self::Wait(wait) | Self::Watch(wait) => wait + wait / 16,
            Self::Read | Self::Write => Duration::ZERO,
        }
    }

    fn blocks(self) -> bool {
        matches!(self, Self::Wait(_) | Self::Watch(_))
    }
}

/// A request that any of several nodes can serve.
#[derive(Debug, Clone)]
pub struct BalancedRequest {
    /// The request, which may be sent more than once. Its URI is a path and query.
    pub request: Request<Bytes>,
    /// The retry semantics.
    pub kind: RequestKind,
    /// Whether it is a read that a provisional catalog can serve.
    pub is_stale_discovery: bool,
    /// Time that a read may spend at servers that wait for a leader in vain, one after another.
    pub leader_search_max: Duration,
    /// When the caller made the request.
    pub started: Instant,
    /// Returns a copy of a blocking query that waits for the given time.
    pub with_wait: fn(&Request<Bytes>, Duration) -> Request<Bytes>,
}

impl BalancedRequest {
    /// Returns the deadline of all attempts together. Only a snapshot is large enough to extend it much.
    pub fn deadline(&self) -> Instant {
        let is_upload = self.request.extensions().get::<UploadRest>().is_some();
        let bytes = if is_upload { UPLOAD_DEADLINE_BYTES } else { self.request.body().len() };
        self.started + self.kind.wait_max() + transfer_time_max(bytes)
    }

    /// Returns the request to send now. A retried blocking query waits only for its remaining time.
    fn current(&self) -> Cow<'_, Request<Bytes>> {
        match (self.kind, self.started.elapsed()) {
            (RequestKind::Wait(wait), elapsed) if elapsed > WAIT_OVERRUN_MAX => {
                Cow::Owned((self.with_wait)(&self.request, wait.saturating_sub(elapsed)))
            }
            _ => Cow::Borrowed(&self.request),
        }
    }
}

/// A request with its candidates and the rule that declares them dead.
struct RoutedRequest<'a> {
    request: &'a BalancedRequest,
    candidates: &'a [DiscoveredEndpoint],
    contact_timeout: Duration,
    /// Set between datacenters.
    silence: Option<SilenceRule>,
}

impl RoutedRequest<'_> {
    /// Returns whether several nodes share an address, as behind a load balancer, and the request may move among them.
    fn may_repeat_at(&self, endpoint: &NodeEndpoint) -> bool {
        let mut sharing = self.candidates.iter().filter(|candidate| candidate.endpoint == *endpoint);
        !matches!(self.request.kind, RequestKind::Watch(_)) && sharing.nth(1).is_some()
    }

    /// Returns whether a node that was ranked for this request is still worth trying.
    fn is_usable(&self, endpoint: &NodeEndpoint) -> bool {
        self.silence.as_ref().is_none_or(|rule| rule.is_usable(endpoint))
    }
}

/// A load balancer that sends requests and probes ejected nodes until they recover.
pub struct Balancer {
    transport: Arc<TrackedTransport>,
    probes: Mutex<JoinSet<()>>,
    hedge_permits: Semaphore,
    link_permits: LinkPermits,
    wait_monitors: WaitMonitors,
    /// Set between datacenters.
    liveness: Option<Arc<LivenessChecks>>,
    /// Held by the caller that pings the nodes while all are ejected.
    recovery_lock: tokio::sync::Mutex<()>,
}

/// The node that a request was sent to, the time at which it was sent, and the result.
type AttemptOutcome = (NodeEndpoint, Instant, Result<Response<RemoteBody>, CallError>);
type SendAttempt<'a> = BoxFuture<'a, AttemptOutcome>;

impl Balancer {
    /// Creates a balancer. Nodes must respond to `ping` immediately. `seed` seeds the jitter.
    pub fn new(transport: Arc<dyn NodeTransport>, ping: Request<Bytes>, seed: u64) -> Self {
        Self::with_transport(TrackedTransport::new(transport, ping, seed))
    }

    /// Creates a balancer for the servers of other datacenters. It ejects and disconnects a server that does not
    /// respond only when no byte has arrived from it for the contact timeout, which is at least
    /// [`WAN_SILENCE_MAX`](crate::WAN_SILENCE_MAX).
    pub fn for_wan(transport: Arc<dyn NodeTransport>, ping: Request<Bytes>, seed: u64) -> Self {
        Self::with_transport(TrackedTransport { is_wan: true, ..TrackedTransport::new(transport, ping, seed) })
    }

    fn with_transport(transport: TrackedTransport) -> Self {
        let transport = Arc::new(transport);
        Self {
            liveness: transport.is_wan.then(|| Arc::new(LivenessChecks::new(Arc::clone(&transport)))),
            transport,
            probes: Mutex::default(),
            hedge_permits: Semaphore::new(HEDGES_MAX),
            link_permits: LinkPermits::new(),
            wait_monitors: WaitMonitors::default(),
            recovery_lock: tokio::sync::Mutex::new(()),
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
    /// reachable nodes do not know the local datacenter. At its deadline, a request fails with [`CallError::Unknown`].
    pub async fn send(
        &self,
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let delivered = timeout_at(request.deadline(), self.try_send(candidates, request, contact_timeout)).await;
        match delivered.unwrap_or_else(|_| Err(timed_out())) {
            Err(CallError::NotSent(_)) if self.transport.health.lock().any_not_federated(candidates) => {
                Err(CallError::Refused("the remote servers do not know this datacenter".to_owned()))
            }
            delivered => delivered,
        }
    }

    fn try_send<'a>(
        &'a self,
        candidates: &'a [DiscoveredEndpoint],
        request: &'a BalancedRequest,
        contact_timeout: Duration,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            loop {
                let salt = self.transport.rng.lock().random();
                let mut order = self.transport.health.lock().rank(candidates, Instant::now(), salt);
                if order.is_empty() {
                    debug!(servers = candidates.len(), "not sending the request because every server has just failed");
                    metrics::counter!("tribune.wan.failed_fast").increment(1);
                    return Err(no_response());
                }

                if request.kind == RequestKind::Write {
                    self.transport.health.lock().prefer_leader(&mut order, candidates);
                }
                if request.is_stale_discovery {
                    self.transport.affinity.lock().reorder(&mut order);
                }
                let _link_permit = self.prefer_link(&mut order, candidates, request);
                let silence = self.liveness.as_ref().map(|checks| checks.rule(&order, candidates, contact_timeout));
                let routed = RoutedRequest { request, candidates, contact_timeout, silence };
                if request.kind == RequestKind::Read {
                    // Boxed, so that writes and blocking queries do not carry the state of hedging.
                    return Box::pin(self.send_read(&order, &routed)).await;
                }

                match self.send_once(order, &routed).await {
                    // The query was moved: see `send_to_endpoint`.
                    Err(CallError::Unknown(_)) if matches!(request.kind, RequestKind::Wait(_)) => {}
                    sent => return sent,
                }
            }
        })
    }

    /// Sends a read. If the response comes from a server without a leader, tries the servers that may have one.
    async fn send_read(
        &self,
        order: &[NodeEndpoint],
        routed: &RoutedRequest<'_>,
    ) -> Result<Response<RemoteBody>, CallError> {
        let response = HedgedRead::new(self, routed, order).run().await?;
        if !has_no_leader_hint(&response) || is_leaderless(&response) {
            return Ok(response);
        }

        let Some(newer) = self.read_with_leader(order, routed).await else {
            if has_provisional_hint(&response) {
                self.transport.affinity.lock().note_outage();
            }
            return Ok(response);
        };
        Ok(if order.first().is_some_and(|first| self.has_affinity(first, routed)) { response } else { newer })
    }

    /// Returns the response of a server that has a leader, if there is one.
    async fn read_with_leader(
        &self,
        order: &[NodeEndpoint],
        routed: &RoutedRequest<'_>,
    ) -> Option<Response<RemoteBody>> {
        let may_have_leader = |it: &&NodeEndpoint| !self.transport.health.lock().lacks_leader(it, Instant::now());
        let others: Vec<NodeEndpoint> = order.iter().filter(may_have_leader).cloned().collect();
        if others.is_empty() {
            return None;
        }

        debug!("repeating the read elsewhere because the server has no leader");
        // The timeout outlasts the pings that eject silent servers, so that they delay only the first read.
        let retry = Box::pin(HedgedRead::new(self, routed, &others).run());
        match timeout(routed.contact_timeout + HEDGE_AFTER, retry).await {
            Ok(Ok(newer)) if !has_no_leader_hint(&newer) && !is_leaderless(&newer) => Some(newer),
            _ => None,
        }
    }

    /// Sends a write or a blocking query, which must not be at two nodes at the same time.
    async fn send_once(
        &self,
        mut order: Vec<NodeEndpoint>,
        routed: &RoutedRequest<'_>,
    ) -> Result<Response<RemoteBody>, CallError> {
        if let Some(rule) = &routed.silence
            && !order.first().is_some_and(|best| self.is_proven(best, routed))
        {
            // Pinging in turn would take one silence limit per dead server.
            let responsive = Box::pin(rule.first_responsive()).await.ok_or_else(no_response)?;
            order.retain(|endpoint| endpoint != responsive);
            order.insert(0, responsive.clone());
        }

        let (from, response) = self.send_one_by_one(&order, routed).await?;
        if !is_behind(&response) || !routed.request.kind.blocks() {
            return Ok(response);
        }
        debug!(server = %from, "moving the blocking query because the server has not reached its index");
        let others = order.iter().filter(|other| *other != from).cloned().collect();
        Box::pin(self.send_to_reached(others, routed, response)).await
    }

    /// Returns the response and the node that sent it.
    async fn send_one_by_one<'a>(
        &self,
        order: &'a [NodeEndpoint],
        routed: &RoutedRequest<'_>,
    ) -> Result<(&'a NodeEndpoint, Response<RemoteBody>), CallError> {
        let contact_timeout = routed.contact_timeout;
        let mut ping_until = Instant::now() + contact_timeout;
        let mut refusal = None;
        let mut resort = None;
        for endpoint in order.iter().take(ATTEMPTS_MAX) {
            if !routed.is_usable(endpoint) {
                continue;
            }
            // After a response that there is no leader, the request goes only to a server that has one.
            if refusal.is_some() || !self.is_proven(endpoint, routed) {
                if !Box::pin(self.is_responsive(endpoint, routed, ping_until)).await {
                    continue;
                }
                if !self.has_affinity(endpoint, routed) && self.transport.health.lock().is_leaderless(endpoint) {
                    resort.get_or_insert(endpoint);
                    continue;
                }
            }

            match self.send_to_endpoint(endpoint, routed).await {
                Ok(response) if is_leaderless(&response) => refusal = Some((endpoint, response)),
                Err(CallError::NotSent(_)) => {}
                sent => return Ok((endpoint, sent?)),
            }
            // Restart the ping deadline, because a blocking query may have been open for minutes.
            ping_until = Instant::now() + contact_timeout;
        }

        match (refusal, resort) {
            (Some(refusal), _) => Ok(refusal),
            // During an election, every server waits for the result.
            (None, Some(endpoint)) => Ok((endpoint, self.send_to_endpoint(endpoint, routed).await?)),
            (None, None) => Err(no_response()),
        }
    }

    /// Sends the request to one node. After `NotSent` it may be sent to another one. A blocking query that has to move
    /// ends with `Unknown`.
    async fn send_to_endpoint(
        &self,
        endpoint: &NodeEndpoint,
        routed: &RoutedRequest<'_>,
    ) -> Result<Response<RemoteBody>, CallError> {
        let request = routed.request;
        // Another server would compare a lost catalog's index with its own, and keep the caller waiting on old data.
        let is_orphaned = request.is_stale_discovery && self.transport.affinity.lock().was_lost_since(request.started);
        let current = if is_orphaned {
            Cow::Owned((request.with_wait)(&request.request, Duration::ZERO))
        } else {
            request.current()
        };
        if request.kind == RequestKind::Write && !self.transport.is_wan {
            self.transport.health.lock().note_write(endpoint, Instant::now());
        }
        let blocks = request.kind.blocks();
        let (_, sent, result) = tokio::select! {
            biased;
            attempt = self.attempt(endpoint.clone(), &current, routed) => attempt,
            () = self.wait_monitors.wait_for_move(&self.transport, endpoint, routed), if blocks => {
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
                    _ => no_response(),
                })
            }
        }
    }

    /// Sends `request`, which is the routed one or a copy with less time to wait, to one node.
    fn attempt<'a>(
        &'a self,
        to: NodeEndpoint,
        request: &'a Request<Bytes>,
        routed: &'a RoutedRequest<'a>,
    ) -> SendAttempt<'a> {
        debug!(server = %to, kind = ?routed.request.kind, "sending the request");
        let mut attempt = self.transport.attempt(to.clone(), request, routed.request.deadline());
        if routed.may_repeat_at(&to) {
            attempt = Box::pin(self.repeat_unless_sent(attempt, routed.request));
        }
        match &routed.silence {
            Some(rule) => Box::pin(rule.guard(to, routed.request, attempt)),
            None => Box::pin(self.transport.guard(to, routed.request.kind, attempt)),
        }
    }

    /// Gives an address a second attempt before it is ejected, because only one of the nodes behind it may be stopping.
    async fn repeat_unless_sent(&self, first: SendAttempt<'_>, request: &BalancedRequest) -> AttemptOutcome {
        match first.await {
            (to, _, Err(CallError::NotSent(_))) => {
                self.transport.attempt(to, &request.current(), request.deadline()).await
            }
            outcome => outcome,
        }
    }

    /// Returns whether the request stays with this server because of an outage.
    fn has_affinity(&self, endpoint: &NodeEndpoint, routed: &RoutedRequest<'_>) -> bool {
        routed.request.is_stale_discovery && self.transport.affinity.lock().prefers(endpoint)
    }

    /// Returns whether a request that must not be lost can be sent to the node without a ping.
    fn is_proven(&self, endpoint: &NodeEndpoint, routed: &RoutedRequest<'_>) -> bool {
        let has_responded = self.transport.health.lock().responded_recently(endpoint, Instant::now(), PING_EXEMPTION);
        let is_suspect = self.liveness.as_ref().is_some_and(|checks| checks.is_suspect(endpoint));
        (has_responded && !is_suspect) || self.is_proven_by_link(endpoint, routed)
    }

    /// Returns whether the node responds to a ping before it is silent. `until` applies within a datacenter.
    async fn is_responsive(&self, endpoint: &NodeEndpoint, routed: &RoutedRequest<'_>, until: Instant) -> bool {
        let Some(rule) = &routed.silence else { return self.ping(endpoint, until).await };
        rule.check(endpoint).await == ServerLiveness::Responsive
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
        self.transport.affinity.lock().note_failure(endpoint);
        if !self.transport.note_failure(endpoint, error, sent) {
            return;
        }
        let mut probes = self.probes.lock();
        while probes.try_join_next().is_some() {}
        probes.spawn(probe_until_healthy(self.transport.clone(), endpoint.clone()));
    }
}

fn timed_out() -> CallError {
    CallError::Unknown("timed out waiting for a response".to_owned())
}

fn no_response() -> CallError {
    CallError::NotSent("no node responded".to_owned())
}
