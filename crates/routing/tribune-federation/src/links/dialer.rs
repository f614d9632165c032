//! The calling side of a link: joining, probing and polling.
//!
//! ```text
//!  probe ── a server responds ──▶ poll ──╮ late heartbeat, error, or a failed request
//!    ▲ ╰─── none does ──▶ backoff ─╮     │
//!    ╰─────────────────────────────┴─────╯
//! ```

use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info};
use tribune_core::federation::{LinkState, NameConflict};
use tribune_core::{Backoff, CallError, DatacenterName};
use tribune_net::{EndpointDiscovery, NodeEndpoint, WAN_SILENCE_MAX};

use super::exchange::LinkFailure;
use super::table::{DatacenterLink, LinkHealth, PeerQuality};
use super::withdrawal::mark_withdrawn;
use super::{Links, endpoints_of, no_state_error};
use crate::forwarder::responding_datacenter;
use crate::topology::WanTopology;

/// Time for which a probe waits for the preferred server before it tries the others, in addition to two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Minimum time between the probes of a link.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Maximum fraction by which a link shortens its heartbeat interval. A change restarts all polls at once, so without
/// jitter their heartbeats would stay synchronized.
const HEARTBEAT_JITTER: f64 = 0.25;
/// Time after which a heartbeat is late, in addition to a round trip.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(1);
/// Interval at which a link looks for a better server than one without a leader.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum delay before an unreachable datacenter is probed again.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Maximum delay for an unreachable datacenter. With the time for a probe, a link recovers within 30 s.
const RETRY_MAX: Duration = Duration::from_secs(25);
/// Delay before a datacenter that rejects this one is probed again. Each attempt costs a TLS handshake per server.
const REJECTED_RETRY: Duration = Duration::from_secs(3);
/// Interval between direct attempts while a relay or a reverse tunnel works.
const DIRECT_RETRY: Duration = Duration::from_secs(300);
/// The change of a distance below which peers are not told.
const REPORTED_CHANGE_MIN: Duration = Duration::from_millis(10);

/// The reason joining through an address failed: the server is unreachable, or one side rejects the other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WanJoinError {
    /// No connection to the address could be made.
    #[error("{0}")]
    Unreachable(String),
    /// One side has refused the TLS handshake.
    #[error("{0}")]
    Handshake(String),
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

impl Links {
    /// Joins the federation through the server at `address`, and returns its datacenter, which may be the local one.
    pub fn join(&self, address: SocketAddr) -> BoxFuture<'_, Result<DatacenterName, WanJoinError>> {
        Box::pin(async move {
            if let Some(reason) = self.address_rejection(address) {
                return Err(WanJoinError::Other(reason));
            }
            let failed = |error: CallError| WanJoinError::Other(error.reason().to_owned());
            let loaded = self.wait_for(|table| table.directory.own_entry().map(drop));
            timeout(RECHECK_INTERVAL, loaded).await.map_err(|_| failed(no_state_error()))?;

            // The name is only a hint. The calls that follow verify it against the certificate.
            let own = &self.0.config.datacenter;
            let unknown = NodeEndpoint { address, datacenter: own.clone() };
            let response = self.0.transports.unverified.ping(&unknown, Instant::now() + RECHECK_INTERVAL).await;
            let response = response.map_err(|error| match error.without_peer(&unknown) {
                CallError::NotSent(reason) => WanJoinError::Unreachable(reason),
                CallError::Refused(reason) => WanJoinError::Handshake(reason),
                error => failed(error),
            })?;
            let Some(datacenter) = responding_datacenter(&response) else {
                return Err(WanJoinError::Other("this is not the WAN port of a server (ports.serf_wan)".to_owned()));
            };
            let endpoint = |address| NodeEndpoint { address, datacenter: datacenter.clone() };
            match self.exchange_to_join(&endpoint(address)).await {
                Ok(_) => Ok(datacenter),
                Err(LinkFailure { reason, servers, .. }) => {
                    let others: Vec<_> = servers
                        .into_iter()
                        .filter(|it| *it != address && self.address_rejection(*it).is_none())
                        .map(endpoint)
                        .collect();
                    join_all(others.iter().map(|other| self.announce(other))).await;
                    Err(WanJoinError::Other(reason))
                }
            }
        })
    }

    /// Sends this datacenter's entry to a server, which then probes its own link to this datacenter if that is down.
    pub fn announce<'a>(&'a self, endpoint: &'a NodeEndpoint) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Err(failure) = self.exchange(&self.0.transports.requests, endpoint, Duration::ZERO, true).await {
                debug!(%endpoint, reason = failure.reason, "failed to announce this datacenter");
            }
        })
    }

    /// Maintains the link to a datacenter. `wake` requests a probe.
    pub(super) async fn maintain_link(self, datacenter: DatacenterName, wake: Arc<Notify>) {
        let keep_connected = async {
            let mut failures = 0;
            let mut has_moved = false;
            loop {
                let started = Instant::now();
                let current = self.read_link(&datacenter, |link| link.endpoint().cloned());
                match self.probe(&datacenter).await {
                    // The first response includes the handshake, so measure the round trip with another probe.
                    Some((endpoint, _)) if current.as_ref() != Some(&endpoint) && !has_moved => {
                        has_moved = true;
                        continue;
                    }
                    Some((endpoint, peer)) => {
                        failures = 0;
                        tokio::select! {
                            biased;
                            () = self.poll(&endpoint, peer) => {}
                            () = async { sleep(PROBE_INTERVAL_MIN).await; wake.notified().await } => {}
                        }
                        self.set_heartbeat_deadline(&datacenter, None);
                    }
                    None => {
                        failures += 1;
                        let _ = timeout(self.retry_delay(&datacenter, failures), wake.notified()).await;
                    }
                }
                has_moved = false;
                sleep_until(started + PROBE_INTERVAL_MIN).await;
            }
        };
        tokio::join!(keep_connected, self.retry_direct(&datacenter, &wake));
    }

    fn read_link<T: Default>(&self, name: &DatacenterName, read: impl FnOnce(&DatacenterLink) -> T) -> T {
        self.0.table.read().links.get(name).map(read).unwrap_or_default()
    }

    /// Tells requests for how long they may rely on the link. No route depends on that, so no one is notified.
    fn set_heartbeat_deadline(&self, datacenter: &DatacenterName, deadline: Option<Instant>) {
        if let Some(link) = self.0.table.write().links.get_mut(datacenter) {
            link.heartbeat_deadline = deadline;
        }
    }

    pub(super) fn round_trip(&self, datacenter: &DatacenterName) -> Duration {
        self.read_link(datacenter, |link| link.distance.round_trip).unwrap_or_default()
    }

    /// Finds the best server that responds, and records the result.
    async fn probe(&self, datacenter: &DatacenterName) -> Option<(NodeEndpoint, PeerQuality)> {
        let started = Instant::now();
        let result = tokio::select! {
            biased;
            result = self.try_servers(datacenter) => result,
            // A reverse tunnel makes an attempt to connect pointless.
            () = self.wait_for_tunnel(datacenter) => self.try_servers(datacenter).await,
        };

        let is_other_cluster = |conflict: &NameConflict| conflict.datacenter == *datacenter;
        if result.as_ref().is_err_and(|failure| failure.conflict.as_deref().is_some_and(is_other_cluster)) {
            // A tunnel carries the calls for all addresses of its name, so that of a former owner hides the new one.
            debug!(%datacenter, "closing any reverse tunnels because a cluster that does not own the name responded");
            self.0.transports.tunnels.close(datacenter);
        }

        let health = match &result {
            Ok((endpoint, peer)) => {
                let is_tunnel = self.0.transports.tunnels.is_open(datacenter);
                LinkHealth::Up { endpoint: endpoint.clone(), peer: *peer, is_tunnel }
            }
            Err(failure) => LinkHealth::Down {
                reason: failure.reason.clone(),
                is_rejected: failure.is_rejected,
                conflict: failure.conflict.clone(),
            },
        };

        self.update(|table| {
            table.set_health(datacenter, health);
            if result.as_ref().is_err_and(|failure| failure.is_withdrawn) {
                debug!(%datacenter, "recording that a datacenter has gone back to Consul");
                return table.directory.edit(datacenter, mark_withdrawn);
            }
            let Some(link) = table.links.get_mut(datacenter) else { return };
            link.failing_since = result.is_err().then(|| link.failing_since.unwrap_or(started));
            // The call may have caused this probe, or have arrived during it.
            let has_called = link.called_at.is_some_and(|called| called + 2 * PROBE_INTERVAL_MIN >= started);
            match &result {
                Ok(_) => link.last_contact = Some(Instant::now()),
                Err(failure) if has_called && !failure.is_rejected && link.needs_tunnel != Some(true) => {
                    link.needs_tunnel = Some(true);
                    link.reported = table.directory.next_sequence();
                }
                Err(_) => {}
            }
        });
        result.ok()
    }

    /// Returns once a datacenter that has no reverse tunnel opens one.
    async fn wait_for_tunnel(&self, datacenter: &DatacenterName) {
        let tunnels = &self.0.transports.tunnels;
        if tunnels.is_open(datacenter) {
            return std::future::pending().await;
        }
        while !tunnels.is_open(datacenter) {
            sleep(PROBE_INTERVAL_MIN).await;
        }
    }

    /// Calls the preferred server, and all others if it is slow, fails or has no leader.
    async fn try_servers(&self, datacenter: &DatacenterName) -> Result<(NodeEndpoint, PeerQuality), LinkFailure> {
        let current = self.read_link(datacenter, |link| link.endpoint().cloned());
        let mut endpoints = endpoints_of(&self.0.table.read(), datacenter);
        let spread = (self.0.config.seed % endpoints.len().max(1) as u64) as usize;
        let preferred = endpoints.iter().position(|it| Some(it) == current.as_ref());
        endpoints.rotate_left(preferred.unwrap_or(spread));
        if preferred.is_none() {
            // Requests avoid a tie-breaker, so they could not share a link to it.
            let gateways = self.gateways(datacenter);
            endpoints.sort_by_key(|endpoint| gateways.iter().any(|it| it.is_last_resort && it.endpoint == *endpoint));
        }

        let attempt = async |endpoint: NodeEndpoint| {
            let started = Instant::now();
            let is_current = Some(&endpoint) == current.as_ref();
            let result = self.exchange(&self.0.transports.requests, &endpoint, Duration::ZERO, !is_current).await;
            if result.is_ok() && is_current {
                self.record_round_trip(datacenter, started.elapsed());
            }
            result.map(|peer| (endpoint, peer))
        };

        let mut endpoints = endpoints.into_iter();
        let mut attempts: FuturesUnordered<_> = endpoints.next().into_iter().map(&attempt).collect();
        let hedge_delay = HEDGE_DELAY + 2 * self.round_trip(datacenter);
        let mut best = None::<(NodeEndpoint, PeerQuality)>;
        let mut failure = LinkFailure::default();
        while !attempts.is_empty() {
            match timeout(hedge_delay, attempts.next()).await {
                Ok(Some(Ok(found @ (_, PeerQuality::Current)))) => return Ok(found),
                Ok(Some(Ok(found))) if best.is_none() => best = Some(found),
                // One server says this for all, and waiting for a failed one would delay the move to Consul.
                Ok(Some(Err(new))) if new.is_withdrawn => return Err(new),
                Ok(Some(Err(new))) if new.is_rejected >= failure.is_rejected => failure = new,
                Err(_) if best.is_some() && endpoints.len() == 0 => break,
                Ok(_) | Err(_) => {}
            }
            attempts.extend(endpoints.by_ref().map(&attempt));
        }
        best.ok_or(failure)
    }

    /// Polls a server for changes until the link has to be probed.
    async fn poll(&self, endpoint: &NodeEndpoint, peer: PeerQuality) {
        let datacenter = &endpoint.datacenter;
        let transport = &self.0.transports.requests;
        let jitter = FixedState::with_seed(self.0.config.seed).hash_one(datacenter) as f64 / u64::MAX as f64;
        loop {
            let heartbeat = self.heartbeat_interval().mul_f64(1.0 - HEARTBEAT_JITTER * jitter);
            let wait = if peer == PeerQuality::Current { heartbeat } else { RECHECK_INTERVAL };
            let started = Instant::now();
            let limit = wait + HEARTBEAT_GRACE + self.round_trip(datacenter);
            if peer == PeerQuality::Current {
                self.set_heartbeat_deadline(datacenter, Some(started + limit));
            }
            let result = timeout(limit, self.exchange(transport, endpoint, wait, false)).await;
            if peer != PeerQuality::Current || !matches!(result, Ok(Ok(PeerQuality::Current))) {
                return;
            }

            match started.elapsed().checked_sub(wait) {
                Some(beyond_wait) => {
                    // A change may have ended the call just before its wait was over.
                    let heartbeat = self.read_link(datacenter, |link| link.heartbeat);
                    self.record_round_trip(datacenter, heartbeat.map_or(beyond_wait, |it| it.at.elapsed()));
                }
                // Bounds the rate of a peer that never blocks.
                None => sleep_until(started + PROBE_INTERVAL_MIN).await,
            }
        }
    }

    fn record_round_trip(&self, datacenter: &DatacenterName, sample: Duration) {
        self.update(|table| {
            let Some(link) = table.links.get_mut(datacenter) else { return };
            let old = link.distance.stable;
            link.distance.record(sample, Instant::now());
            match old.zip(link.distance.stable) {
                None => link.reported = table.directory.next_sequence(),
                Some((old, new)) if old.abs_diff(new) > REPORTED_CHANGE_MIN => {
                    link.reported = table.directory.next_deferred_sequence();
                }
                Some(_) => {}
            }
        });
    }

    fn retry_delay(&self, datacenter: &DatacenterName, failures: u32) -> Duration {
        let table = self.0.table.read();
        let Some(link) = table.links.get(datacenter) else { return RETRY_MAX };
        let spread = |state: LinkState| {
            let alike = table.links.values().filter(|link| link.may_dial && link.state.0.as_ref() == Some(&state));
            PROBE_INTERVAL_MIN * alike.count() as u32
        };

        let is_isolated = table.links.values().all(|link| link.endpoint().is_none());
        match &link.state.0 {
            // A name conflict is reported and settled only by direct calls, so a relay is no reason to back off.
            state if *state == Some(LinkState::Rejected) || link.health.conflict().is_some() => {
                spread(LinkState::Rejected).clamp(REJECTED_RETRY, RETRY_MAX)
            }
            Some(LinkState::Relayed(_)) if link.was_up => Backoff::new(RETRY_MIN, DIRECT_RETRY).nth_delay(failures),
            Some(LinkState::Relayed(_)) if failures > 1 => DIRECT_RETRY,
            Some(LinkState::Relayed(_)) => RECHECK_INTERVAL,
            // A datacenter that has never been reached directly is probably not reachable from here.
            _ if !link.was_up && !is_isolated && failures > 2 => RETRY_MAX,
            _ => spread(LinkState::Unreachable).clamp(RETRY_MIN, RETRY_MAX),
        }
    }

    /// Replaces a reverse tunnel with a direct connection once that works.
    async fn retry_direct(&self, datacenter: &DatacenterName, wake: &Notify) {
        let uses_tunnel = |link: &DatacenterLink| link.state.0 == Some(LinkState::InboundOnly);
        let mut backoff = Backoff::new(RECHECK_INTERVAL, DIRECT_RETRY).with_factor(4.0);
        loop {
            if !self.read_link(datacenter, uses_tunnel) {
                self.wait_for(|table| table.links.get(datacenter).is_some_and(uses_tunnel).then_some(())).await;
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
            let Some(endpoint) = self.read_link(datacenter, |link| link.endpoint().cloned()) else { continue };
            if self.0.transports.direct.ping(&endpoint, Instant::now() + WAN_SILENCE_MAX).await.is_ok() {
                info!(%datacenter, "remote datacenter accepts connections; closing its reverse tunnels");
                self.0.transports.tunnels.close(datacenter);
                wake.notify_one();
            }
        }
    }
}
