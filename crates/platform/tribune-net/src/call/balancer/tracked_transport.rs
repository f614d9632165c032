//! Single requests and pings that update the health of their endpoints, and the probing of ejected endpoints.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tribune_core::CallError;

use super::liveness::{ServerLiveness, ping_until_silent};
use super::outage_affinity::OutageAffinity;
use super::{
    AttemptOutcome, CONTACT_ROUND_TRIPS, CONTACT_TIMEOUT, LATENCY_ALLOWANCE_MAX, RequestKind, SendAttempt, no_response,
    timed_out,
};
use crate::call::discovery::NodeEndpoint;
use crate::call::endpoint_health::{EndpointFailure, EndpointHealth};
use crate::call::response_markers::{has_no_leader_hint, is_leaderless, is_not_federated, take_follower_hint};
use crate::call::silence::{WAN_SILENCE_MAX, wait_for_silence};
use crate::call::timeout_grace;
use crate::call::transport::NodeTransport;
use crate::progress::REQUEST_TIME_MAX;

/// Time after a request's deadline for which its response may keep streaming: the largest snapshot at 1 Mbit/s.
const BODY_TIME_MAX: Duration = Duration::from_secs(3600);
/// Silence after which a node of this datacenter that owes a response is pinged, and the further silence after which
/// the response is lost. Together they outlast a short pause, because a lost write cannot be retried.
const RESPONSE_QUIET_MAX: Duration = Duration::from_secs(3);
/// Probing of an ejected node stops after it has not been a candidate for this long.
const PROBED_FOR: Duration = Duration::from_secs(60);

/// The transport, together with the health of the endpoints.
pub(super) struct TrackedTransport {
    pub(super) transport: Arc<dyn NodeTransport>,
    pub(super) ping: Request<Bytes>,
    pub(super) health: Mutex<EndpointHealth>,
    pub(super) affinity: Mutex<OutageAffinity>,
    pub(super) rng: Mutex<StdRng>,
    /// Whether the endpoints are in other datacenters.
    pub(super) is_wan: bool,
}

impl TrackedTransport {
    pub(super) fn new(transport: Arc<dyn NodeTransport>, ping: Request<Bytes>, seed: u64) -> Self {
        let rng = Mutex::new(StdRng::seed_from_u64(seed));
        Self { transport, ping, health: Mutex::default(), affinity: Mutex::default(), rng, is_wan: false }
    }

    /// Returns the extra time to allow for the node's round-trip time.
    fn latency_allowance(&self, endpoint: &NodeEndpoint) -> Duration {
        let round_trip = self.health.lock().measured_round_trip(endpoint).unwrap_or_default();
        (round_trip * CONTACT_ROUND_TRIPS).min(LATENCY_ALLOWANCE_MAX)
    }

    /// Pings an ejected node.
    async fn probe(&self, endpoint: &NodeEndpoint) -> Result<(), CallError> {
        if !self.is_wan {
            return self.ping(endpoint, self.ping_deadline(endpoint)).await;
        }
        match ping_until_silent(self, endpoint, WAN_SILENCE_MAX + self.latency_allowance(endpoint)).await {
            (ServerLiveness::Responsive, _) => Ok(()),
            (_, error) => Err(error.unwrap_or_else(no_response)),
        }
    }

    /// Returns the deadline for a ping sent now, allowing for the node's round-trip time.
    pub(super) fn ping_deadline(&self, endpoint: &NodeEndpoint) -> Instant {
        Instant::now() + CONTACT_TIMEOUT + self.latency_allowance(endpoint)
    }

    /// Pings the node and records a successful response. Fails at `until`, unless other bytes are arriving, behind
    /// which the response may be queued.
    pub(super) async fn ping(&self, endpoint: &NodeEndpoint, until: Instant) -> Result<(), CallError> {
        let started = Instant::now();
        let deadline = started + REQUEST_TIME_MAX;
        let silence = async {
            timeout_grace::sleep_with_grace(until).await;
            if let Some(last) = self.transport.last_received(endpoint).filter(|last| *last > started) {
                wait_for_silence(&*self.transport, endpoint, last, CONTACT_TIMEOUT.max(until - started)).await;
            }
        };
        let result = tokio::select! {
            biased;
            (_, _, result) = self.attempt(endpoint.clone(), &self.ping, deadline) => result,
            _ = Box::pin(tokio::time::timeout_at(deadline, silence)) => Err(timed_out()),
        };
        result.map(|response| {
            self.note_success(endpoint, Some(started.elapsed()));
            self.health.lock().note_leader(endpoint, !is_leaderless(&response), Instant::now());
        })
    }

    /// Runs an attempt at a node of this datacenter until it completes or the node falls silent.
    pub(super) async fn guard(&self, to: NodeEndpoint, kind: RequestKind, attempt: SendAttempt<'_>) -> AttemptOutcome {
        let sent = Instant::now();
        tokio::select! {
            biased;
            outcome = attempt => outcome,
            error = self.wait_until_lost(&to, sent + kind.wait_max()) => (to.clone(), sent, Err(error)),
        }
    }

    async fn wait_until_lost(&self, endpoint: &NodeEndpoint, mut due: Instant) -> CallError {
        loop {
            wait_for_silence(&*self.transport, endpoint, due, RESPONSE_QUIET_MAX).await;
            match Box::pin(self.ping(endpoint, Instant::now() + RESPONSE_QUIET_MAX)).await {
                Err(error @ CallError::Unknown(_)) => return error,
                // A node that is shutting down refuses the ping, but completes its requests.
                _ => due = Instant::now(),
            }
        }
    }

    /// Sends a request. The caller enforces `deadline` for the response headers.
    pub(super) fn attempt<'a>(
        &'a self,
        to: NodeEndpoint,
        request: &'a Request<Bytes>,
        deadline: Instant,
    ) -> SendAttempt<'a> {
        Box::pin(async move {
            let started = Instant::now();
            let sent = self.transport.send(&to, request.clone(), deadline + BODY_TIME_MAX).await;
            let result = match sent {
                // The server may have just started. Its peers may know this datacenter, or will propagate it.
                Ok(response) if is_not_federated(&response) => {
                    Err(CallError::Refused("the server does not know this datacenter".to_owned()))
                }
                Ok(mut response) => {
                    if !self.is_wan {
                        let is_follower = take_follower_hint(&mut response);
                        self.health.lock().note_follower(&to, is_follower, Instant::now());
                        self.affinity.lock().note_response(&to, &response);
                    }
                    if is_leaderless(&response) || has_no_leader_hint(&response) {
                        self.health.lock().note_leader(&to, false, Instant::now());
                    }
                    Ok(response)
                }
                // Another node may accept a request that this one rejected.
                Err(CallError::Refused(reason)) => Err(CallError::NotSent(reason)),
                Err(error) => Err(error),
            };
            (to, started, result)
        })
    }

    pub(super) fn note_success(&self, endpoint: &NodeEndpoint, elapsed: Option<Duration>) {
        let now = Instant::now();
        let mut peers = self.health.lock();
        peers.note_success(endpoint, elapsed, now);
        peers.note_contact(&endpoint.datacenter, now);
    }

    /// Records the failure of a request sent at `sent`, or of a ping if `None`. Returns whether the caller must start
    /// probing the node.
    pub(super) fn note_failure(&self, endpoint: &NodeEndpoint, error: &CallError, sent: Option<Instant>) -> bool {
        let failure = match (error, sent) {
            (CallError::Refused(_) | CallError::Denied(_), _) => EndpointFailure::NotFederated,
            (CallError::Unknown(_), Some(sent)) => EndpointFailure::ResponseLost(sent),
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

/// Pings an ejected node until it responds or has not been a candidate for a while.
pub(super) async fn probe_until_healthy(reach: Arc<TrackedTransport>, endpoint: NodeEndpoint) {
    let mut waited = Duration::ZERO;
    let failing_since = reach.health.lock().failing_since(&endpoint);
    loop {
        let next = reach.health.lock().next_probe(&endpoint, Instant::now(), PROBED_FOR);
        let Some(next) = next else { return };
        tokio::time::sleep_until(next - waited).await;
        let started = Instant::now();
        let Err(error) = reach.probe(&endpoint).await else {
            tracing::info!(address = %endpoint.address, datacenter = %endpoint.datacenter, "node is reachable again");
            return;
        };
        // A readmitted WAN server can serve a request during the probe, and its next ejection starts another task.
        if reach.is_wan && reach.health.lock().failing_since(&endpoint) != failing_since {
            tracing::debug!(%endpoint, "ending the probes of an earlier ejection");
            return;
        }
        reach.note_failure(&endpoint, &error, None);
        if reach.is_wan {
            // The wait for silence counts toward the backoff, which would otherwise delay the recovery.
            waited = started.elapsed();
        }
    }
}
