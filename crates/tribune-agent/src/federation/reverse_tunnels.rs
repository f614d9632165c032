//! Reverse tunnels for servers that can only dial out, such as behind NAT or a firewall. A connection that they open to
//! another datacenter carries that datacenter's requests back to them.
//!
//! A datacenter that cannot connect to this server says so on the link. Tunnels to its servers are then opened, and
//! served for as long as they last.

use std::collections::HashMap;
use std::time::Duration;

use axum::Router;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::{debug, info};
use tribune_core::federation::WanServerStatus;
use tribune_federation::Links;
use tribune_net::{ConnectionLimiter, NodeClient, NodeEndpoint, ReverseTunnel};

/// Minimum delay before a tunnel is opened again. Jitter adds up to the same again.
const RETRY_PAUSE: Duration = Duration::from_millis(750);
/// Time that the peer needs to register a tunnel after the handshake.
const REGISTRATION_TIME: Duration = Duration::from_millis(50);

/// Maximum number of open tunnels.
const TUNNELS_MAX: usize = 256;
/// The same for one datacenter, which can list any number of servers.
const DATACENTER_TUNNELS_MAX: usize = 16;

/// Opens the tunnels and serves the requests that arrive through them.
#[derive(Clone)]
pub(crate) struct ReverseTunnels {
    pub(crate) links: Links,
    pub(crate) client: NodeClient,
    /// The budgets of the WAN port.
    pub(crate) limiter: ConnectionLimiter,
    pub(crate) wan_service: Router,
}

impl ReverseTunnels {
    /// Opens tunnels to the servers that need one. Never returns; dropping the future closes them.
    pub(crate) async fn run(self) {
        let mut tunnels: HashMap<NodeEndpoint, AbortHandle> = HashMap::new();
        let mut tasks = JoinSet::new();
        let mut changes = self.links.changes();
        loop {
            tunnels.retain(|endpoint, task| {
                // A tunnel rarely outlives its link, and would otherwise block its replacement until a ping fails.
                let stays = self.links.lost_for(&endpoint.datacenter).is_none()
                    && self.status_of(endpoint).is_some_and(|status| status != WanServerStatus::Left);
                if !stays {
                    task.abort();
                }
                stays && !task.is_finished()
            });
            for endpoint in self.links.tunnel_targets() {
                if may_open(&tunnels, &endpoint) && self.status_of(&endpoint) == Some(WanServerStatus::Alive) {
                    tunnels.insert(endpoint.clone(), tasks.spawn(self.clone().serve_tunnel(endpoint)));
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    /// Returns the best status among the servers at an address, which a replaced server shares with its successor.
    fn status_of(&self, endpoint: &NodeEndpoint) -> Option<WanServerStatus> {
        let servers = self.links.entry(&endpoint.datacenter)?.servers;
        servers.values().filter(|server| server.address == endpoint.address).map(|server| server.status).min()
    }

    /// Serves a tunnel, and opens its successor when its certificates are outdated. Returns when the newest has ended
    /// and the next may be opened.
    async fn serve_tunnel(self, endpoint: NodeEndpoint) {
        let mut serving = JoinSet::new();
        loop {
            let mut successor_due = None;
            let mut newest = None;
            match self.client.open_reverse(&endpoint).await {
                Ok(tunnel) => {
                    successor_due = Some(tunnel.successor_due());
                    newest = Some(serving.spawn(self.clone().serve_requests(tunnel, endpoint.clone())));
                }
                Err(error) => debug!(%endpoint, %error, "failed to open a reverse tunnel to another datacenter"),
            }
            let next_attempt = async {
                sleep(RETRY_PAUSE).await;
                if let Some(due) = successor_due {
                    due.await;
                }
            };
            // A predecessor that only completes its requests must not delay the replacement of a broken tunnel.
            let ended = async {
                while serving.join_next().await.is_some() {
                    if newest.as_ref().is_some_and(AbortHandle::is_finished) {
                        return;
                    }
                }
            };
            tokio::select! {
                () = next_attempt => {}
                () = ended => break,
            }
        }
        sleep(RETRY_PAUSE.mul_f64(1.0 + rand::random::<f64>())).await;
    }

    async fn serve_requests(self, tunnel: ReverseTunnel, endpoint: NodeEndpoint) {
        info!(%endpoint, "opened a reverse tunnel for requests from another datacenter");
        // The announcement makes the peer probe its link, now through the tunnel.
        let announcing = async {
            sleep(REGISTRATION_TIME).await;
            self.links.announce(&endpoint).await;
        };
        let serving = tunnel.with_limiter(&self.limiter).serve(self.wan_service.clone(), std::future::pending());
        if let (Err(error), ()) = tokio::join!(serving, announcing) {
            debug!(%endpoint, %error, "a reverse tunnel to another datacenter ended");
        }
    }
}

/// Returns whether `endpoint` has no tunnel yet, and the limits allow one more.
fn may_open<T>(tunnels: &HashMap<NodeEndpoint, T>, endpoint: &NodeEndpoint) -> bool {
    let siblings = tunnels.keys().filter(|other| other.datacenter == endpoint.datacenter).count();
    !tunnels.contains_key(endpoint) && tunnels.len() < TUNNELS_MAX && siblings < DATACENTER_TUNNELS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::dc;

    /// Returns how many tunnels are open after each server of each datacenter has needed one twice.
    fn count_opened(datacenters: usize, servers: u16) -> usize {
        let mut tunnels = HashMap::new();
        let mut opened = 0;
        for number in 0..datacenters {
            let datacenter = dc(&format!("dc{number}"));
            for port in (1..=servers).chain(1..=servers) {
                let endpoint = NodeEndpoint { address: ([127, 0, 0, 1], port).into(), datacenter: datacenter.clone() };
                if may_open(&tunnels, &endpoint) {
                    tunnels.insert(endpoint, ());
                    opened += 1;
                }
            }
        }
        opened
    }

    #[test]
    fn each_server_gets_one_tunnel_within_the_limits() {
        assert_eq!(count_opened(2, 3), 6);
        assert_eq!(count_opened(2, 100), 2 * DATACENTER_TUNNELS_MAX);
        assert_eq!(count_opened(TUNNELS_MAX + 1, 1), TUNNELS_MAX);
    }
}
