//! Support for callers that wait for their nodes to respond again instead of failing fast.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use tokio::time::Instant;

use super::Balancer;
use crate::call::discovery::DiscoveredEndpoint;

/// Delay between rounds of pings while callers wait and every node is ejected.
const RECOVERY_PING_INTERVAL: Duration = Duration::from_millis(200);

/// In a large fleet the delay is random, up to this time per node, which spreads the handshakes at a node that returns.
const RECOVERY_SPREAD_PER_NODE: Duration = Duration::from_micros(500);

/// Upper bound of that delay, reached at 5,000 nodes. Well below the default time for which requests are held.
const RECOVERY_SPREAD_MAX: Duration = Duration::from_millis(2500);

impl Balancer {
    /// Waits until one of the candidates is not ejected. One caller at a time pings them, without the backoff of the
    /// background probes, and the others queue behind it. The pause between pings grows with `fleet_size`, the number
    /// of nodes that do the same.
    pub async fn wait_until_reachable(&self, fleet_size: usize, candidates: impl Fn() -> Vec<DiscoveredEndpoint>) {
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
            let pause = recovery_pause(fleet_size, || self.transport.rng.lock().random());
            tokio::time::sleep(pause).await;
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

/// Returns the delay before the next round of pings. `random` returns a number from 0 to 1.
fn recovery_pause(fleet_size: usize, random: impl FnOnce() -> f64) -> Duration {
    let spread = RECOVERY_SPREAD_PER_NODE.mul_f64(fleet_size as f64).min(RECOVERY_SPREAD_MAX);
    let extra = spread.checked_sub(RECOVERY_PING_INTERVAL).map(|extra| extra.mul_f64(random()));
    RECOVERY_PING_INTERVAL + extra.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_pause_grows_with_the_fleet() {
        let range = |fleet_size| [0.0, 1.0].map(|random| recovery_pause(fleet_size, || random).as_millis());
        assert_eq!([1, 300, 1000, 16_000].map(range), [[200, 200], [200, 200], [200, 500], [200, 2500]]);
    }
}
