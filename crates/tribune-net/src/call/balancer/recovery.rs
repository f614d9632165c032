//! Support for callers that wait for their nodes to respond again instead of failing fast.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::Balancer;
use crate::call::discovery::DiscoveredEndpoint;

/// Delay between rounds of pings while callers wait and every node is ejected.
const RECOVERY_PING_INTERVAL: Duration = Duration::from_millis(200);

impl Balancer {
    /// Waits until one of the candidates is not ejected. One caller at a time pings them, without the backoff of the
    /// background probes, and the others queue behind it.
    pub async fn wait_until_reachable(&self, candidates: impl Fn() -> Vec<DiscoveredEndpoint>) {
        let _guard = self.recovery_lock.lock().await;
        loop {
            let statuses = self.statuses(&candidates());
            if statuses.iter().any(|status| status.is_available) {
                return;
            }
            let endpoints = statuses.iter().map(|status| &status.endpoint);
            let pings: FuturesUnordered<_> =
                endpoints.map(|it| self.ping(it, self.transport.ping_deadline(it))).collect();
            if pings.any(std::future::ready).await {
                return;
            }
            tokio::time::sleep(RECOVERY_PING_INTERVAL).await;
        }
    }

    /// Returns the time since which all candidates have been failing, or `None` if all of them refuse connections. A
    /// silent node may be paused or behind a lossy link, whereas one that refuses connections is not running.
    pub fn silent_since(&self, candidates: &[DiscoveredEndpoint]) -> Option<Instant> {
        let health = self.transport.health.lock();
        let now = Instant::now();
        candidates.iter().filter_map(|candidate| health.silent_since(&candidate.endpoint, now)).max()
    }
}
