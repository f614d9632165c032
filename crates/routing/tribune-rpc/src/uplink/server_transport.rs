//! A client agent's transport to the servers of its datacenter. It holds and retries requests while no server responds;
//! only requests between datacenters fail fast.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Response;
use metrics::Counter;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::debug;
use tribune_core::{CallError, DatacenterName};
use tribune_net::{
    BalancedRequest, Balancer, CONTACT_TIMEOUT, DiscoveredEndpoint, EndpointDiscovery, NodeTransport, RequestKind,
    has_no_leader_hint, is_leaderless,
};

use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, ForwardingConfig, read_age};
use crate::forward::request::{self, ForwardedRequest, HoldPolicy};
use crate::forward::response_body::RemoteBody;
use crate::uplink::outage_history::OutageHistory;
use crate::uplink::partition_side::PartitionSide;

/// Maximum number of held requests. Further ones fail immediately, which bounds memory during an outage.
const HELD_REQUESTS_MAX: usize = 16_384;
/// Minimum delay between attempts, in case a server responds to pings but not to requests.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Sends requests to any server of the local datacenter, which forwards those for other datacenters.
pub(crate) struct ServerTransport {
    pub(crate) own: DatacenterName,
    balancer: Balancer,
    pub(super) discovery: Arc<dyn EndpointDiscovery>,
    pub(crate) hold_timeout: Duration,
    hold_permits: Semaphore,
    outages: Mutex<OutageHistory>,
    side: PartitionSide,
    requests: Counter,
}

impl ServerTransport {
    pub(crate) fn new(
        own: DatacenterName,
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
        config: &ForwardingConfig,
    ) -> Self {
        Self {
            side: PartitionSide::new(own.clone(), transport.clone(), discovery.clone()),
            balancer: Balancer::new(transport, request::ping_request(&own), config.seed),
            own,
            discovery,
            hold_timeout: config.hold_timeout,
            hold_permits: Semaphore::new(HELD_REQUESTS_MAX),
            outages: Mutex::default(),
            requests: metrics::counter!("client.rpc"),
        }
    }

    /// Sends a request and retries after each `NotSent` for as long as it may be held. A write that may have been
    /// processed fails with `OutcomeUnknown` and is never resent.
    async fn send_with_hold(
        &self,
        datacenter: &DatacenterName,
        request: &BalancedRequest,
        hold: HoldPolicy,
        is_discovery: bool,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let mut first_failure = None;
        loop {
            // In a rolling restart, a blocking query can outlive all servers that it has started with.
            let servers = self.discovery.gateways(&self.own);
            let mut contact_timeout = CONTACT_TIMEOUT + self.balancer.latency_allowance(&servers);
            if *datacenter != self.own {
                // The server has its own timeout for the other datacenter and reports when that expires.
                contact_timeout += CONTACT_TIMEOUT;
            }

            let sent = Instant::now();
            let result = if is_discovery {
                self.send_discovery(&servers, request, contact_timeout).await
            } else {
                self.balancer.send(&servers, request, contact_timeout).await
            };
            let reason = match result {
                Ok(response) => {
                    self.outages.lock().note_contact(Some(Instant::now()));
                    return Ok(response);
                }
                Err(CallError::NotSent(reason)) => reason,
                Err(error @ CallError::Unknown(_)) => return Err(ForwardError::from_balancer(error, request)),
                Err(CallError::Refused(reason) | CallError::Denied(reason)) => {
                    debug!(%reason, "failing the request because the servers refused it");
                    return Err(ForwardError::NoServers);
                }
            };

            if self.discovery.is_dismissed() {
                debug!(%reason, "failing the request because this host is no longer enrolled");
                return Err(ForwardError::Dismissed);
            }
            // Detecting silence takes about a second, in which a current fallback must not turn into an outdated one. A
            // blocking query, however, may have been at a server until now.
            self.note_outage(if request.kind == RequestKind::Read { sent } else { Instant::now() });

            // A blocking query that had reconnected has hit a new outage, so restart the hold timeout.
            let has_time_left = matches!(request.kind, RequestKind::Wait(wait) if request.started.elapsed() < wait);
            if has_time_left && sent.elapsed() > contact_timeout {
                first_failure = None;
            }

            let failed_at = *first_failure.get_or_insert_with(Instant::now);
            let Some(until) = self.hold_deadline(hold, failed_at) else {
                debug!(%reason, ?hold, "failing the request because no server responds and it cannot be held");
                return Err(ForwardError::NoServers);
            };
            let Ok(_permit) = self.hold_permits.try_acquire() else {
                debug!(%reason, "failing the request because no server responds and too many requests are held");
                return Err(ForwardError::Overloaded);
            };
            debug!(%reason, "holding the request until a server responds");
            let reachable = async {
                sleep(RETRY_PAUSE).await;
                let fleet_size = self.discovery.fleet_size();
                self.balancer.wait_until_reachable(fleet_size, || self.discovery.gateways(&self.own)).await;
            };
            if timeout_at(until, Box::pin(reachable)).await.is_err() {
                debug!(timeout = ?self.hold_timeout, "failing the request because no server responded in time");
                return Err(ForwardError::NoServers);
            }
        }
    }

    /// Sends a read of nodes or services. In a partial partition, only the servers on this agent's side may answer it.
    async fn send_discovery(
        &self,
        servers: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        if !self.side.is_taken() {
            let response = self.balancer.send(servers, request, contact_timeout).await?;
            let has_leader = !has_no_leader_hint(&response) && !is_leaderless(&response);
            if !has_leader || !self.side.detect().await {
                return Ok(response);
            }
            debug!("repeating the read on this side of a partition because the response describes the other");
            return Box::pin(async { self.send_on_side(servers, &without_wait(request), contact_timeout).await }).await;
        }
        Box::pin(self.send_on_side(servers, request, contact_timeout)).await
    }

    /// Sends a request to the servers on this agent's side, and to any once it has left that.
    async fn send_on_side(
        &self,
        servers: &[DiscoveredEndpoint],
        request: &BalancedRequest,
        contact_timeout: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let mut side = self.side.watch();
        let own: Vec<_> = servers.iter().filter(|it| side.borrow().contains(&it.endpoint)).cloned().collect();
        tokio::select! {
            result = self.balancer.send(&own, request, contact_timeout) => match result {
                Err(CallError::NotSent(_)) => self.side.leave(),
                result => return result,
            },
            _ = side.changed() => {}
        }
        self.balancer.send(servers, &without_wait(request), contact_timeout).await
    }

    /// Returns the outages, after any contact has ended the current one.
    fn outages(&self) -> MutexGuard<'_, OutageHistory> {
        let last_contact = self.balancer.last_contact(&self.own);
        let mut outages = self.outages.lock();
        outages.note_contact(last_contact);
        outages
    }

    /// Records that no server has responded since this time, or since a later contact.
    fn note_outage(&self, since: Instant) {
        let since = self.balancer.last_contact(&self.own).map_or(since, |contact| contact.max(since));
        self.outages().note_outage(since);
    }

    /// Returns the hold deadline of a request that first failed at `failed`.
    fn hold_deadline(&self, hold: HoldPolicy, failed: Instant) -> Option<Instant> {
        let servers = self.discovery.gateways(&self.own);
        let since = match hold {
            HoldPolicy::Always if !servers.is_empty() => failed,
            HoldPolicy::AtStartOfOutage => self.outage_start().unwrap_or(failed).min(failed),
            HoldPolicy::WhilePaused if self.discovery.has_live_gateway(&self.own) => {
                // Counting from the start of the silence keeps a long outage from delaying every call.
                self.balancer.silent_since(&servers)?.min(failed)
            }
            HoldPolicy::Always | HoldPolicy::WhilePaused | HoldPolicy::Never => return None,
        };
        Some(since + self.hold_timeout)
    }
}

impl DatacenterTransport for ServerTransport {
    fn send<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        forwarded: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        self.requests.increment(1);
        let is_remote = *datacenter != self.own;
        let forwarded = if is_remote { forwarded.with_datacenter(datacenter) } else { forwarded };
        let hold = forwarded.hold;
        let is_discovery = !is_remote && forwarded.discovers_addresses();
        let request = match forwarded.into_balanced() {
            Ok(request) => request,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };
        Box::pin(async move {
            let response = self.send_with_hold(datacenter, &request, hold, is_discovery).await?;
            // The server reports in a header that it could not pass the request on.
            if let Some(failure) = ForwardError::from_response(&response) {
                return Err(failure);
            }
            // The balancer has noted the contact with this datacenter. A response for another may be from a cache.
            if is_remote && response.status().is_success() && read_age(response.headers()).is_zero() {
                self.balancer.note_contact(datacenter);
            }
            Ok(response)
        })
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.balancer.last_contact(datacenter)
    }

    fn outage_start(&self) -> Option<Instant> {
        self.outages().current_since()
    }

    fn past_outage_time(&self, span: Duration, end: Instant) -> Duration {
        self.outages().past_outage_time(span, end)
    }

    fn has_changed_side_since(&self, time: Instant) -> bool {
        self.side.was_entered_since(time)
    }
}

/// Returns a copy of a request that does not block. An index from one side of a partition means nothing on the other.
fn without_wait(request: &BalancedRequest) -> BalancedRequest {
    let mut copy = BalancedRequest { kind: RequestKind::Read, started: Instant::now(), ..request.clone() };
    if request.kind != RequestKind::Read {
        copy.request = (request.with_wait)(&request.request, Duration::ZERO);
    }
    copy
}
