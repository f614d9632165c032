//! Sends requests for another datacenter on the connection of its link, which is always open. Any other connection may
//! need a ping or a handshake first, which costs up to four round trips.
//!
//! The link's heartbeats replace the ping before a write or a blocking query. A connection can die between two of them,
//! and a write then has an unknown outcome, as it has after any recent response. So the ping is still sent at every
//! sign of trouble: a late heartbeat, a late ping, a failure since the last heartbeat, or a request that is delayed.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tracing::debug;

use super::{BalancedRequest, Balancer, HEDGE_AFTER, PING_EXEMPTION, RoutedRequest};
use crate::call::discovery::{DiscoveredEndpoint, NodeEndpoint};

/// Maximum number of concurrent requests that prefer a link, and separately of blocking queries. Further requests
/// are ranked by latency alone, and further blocking queries avoid the link. Such a load keeps other connections open.
const LINKED_REQUESTS_MAX: usize = 128;

/// A link's server is not preferred while its responses take this many round trips, because another may be faster.
const SLOW_ROUND_TRIPS: u32 = 3;

/// The permits to prefer a link. Blocking queries have their own, because they hold them for minutes.
pub(super) struct LinkPermits {
    short: Semaphore,
    blocking: Semaphore,
}

impl LinkPermits {
    pub(super) fn new() -> Self {
        Self { short: Semaphore::new(LINKED_REQUESTS_MAX), blocking: Semaphore::new(LINKED_REQUESTS_MAX) }
    }
}

impl Balancer {
    /// Moves the best server that has a working link to the front of `order`. The request must hold the permit.
    pub(super) fn prefer_link(
        &self,
        order: &mut [NodeEndpoint],
        candidates: &[DiscoveredEndpoint],
        request: &BalancedRequest,
    ) -> Option<SemaphorePermit<'_>> {
        let is_preferred = |endpoint: &NodeEndpoint| {
            let Some(linked) = self.working_link(endpoint, candidates) else { return false };
            !linked.is_last_resort && !self.is_slow(linked)
        };
        let position = order.iter().position(is_preferred)?;

        let permits = if request.kind.blocks() { &self.link_permits.blocking } else { &self.link_permits.short };
        let Ok(permit) = permits.try_acquire() else {
            debug!("not preferring the link because it carries many requests already");
            if request.kind.blocks() {
                self.avoid_link(&mut order[position..], candidates);
            }
            return None;
        };
        order[..=position].rotate_right(1);
        Some(permit)
    }

    /// Moves the first server of `order` behind the next, if that can take its place. One change can end thousands of
    /// blocking queries, whose responses would delay the heartbeats and the feed.
    fn avoid_link(&self, order: &mut [NodeEndpoint], candidates: &[DiscoveredEndpoint]) {
        let [linked, next, ..] = order else { return };
        let is_last_resort = candidates.iter().any(|it| it.is_last_resort && it.endpoint == *next);
        let health = self.transport.health.lock();
        let is_failing = health.failing_since(next).is_some() || health.lacks_leader(next, Instant::now());
        if next.datacenter == linked.datacenter && !is_last_resort && !is_failing {
            std::mem::swap(linked, next);
        }
    }

    /// Returns whether the heartbeats of a link replace the ping of this server.
    pub(super) fn is_proven_by_link(&self, endpoint: &NodeEndpoint, routed: &RoutedRequest<'_>) -> bool {
        // The fault that has delayed a request, as on its way to a relay, may have cut this connection too.
        let is_delayed = routed.request.started.elapsed() >= HEDGE_AFTER;
        !is_delayed
            && self.working_link(endpoint, routed.candidates).is_some()
            && !self.transport.health.lock().awaits_trial(endpoint)
    }

    /// Returns the candidate at `endpoint` if it has heartbeats, and nothing has gone wrong since the last one.
    fn working_link<'a>(
        &self,
        endpoint: &NodeEndpoint,
        candidates: &'a [DiscoveredEndpoint],
    ) -> Option<&'a DiscoveredEndpoint> {
        let checks = self.liveness.as_ref()?;
        let linked = candidates.iter().find(|it| it.has_heartbeat && it.endpoint == *endpoint)?;
        let has_failed = self.transport.health.lock().has_failed_since(endpoint, linked.responded_at?);
        if has_failed || checks.is_suspect(endpoint) { None } else { Some(linked) }
    }

    /// Returns whether the server is slow now. Only requests measure that, so an old measurement must not count.
    fn is_slow(&self, linked: &DiscoveredEndpoint) -> bool {
        let health = self.transport.health.lock();
        let limit = linked.round_trip.map_or(Duration::MAX, |round_trip| round_trip * SLOW_ROUND_TRIPS);
        health.responded_recently(&linked.endpoint, Instant::now(), PING_EXEMPTION)
            && health.measured_round_trip(&linked.endpoint).is_some_and(|measured| measured > limit)
    }
}
