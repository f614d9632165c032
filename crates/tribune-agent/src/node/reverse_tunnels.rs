//! Reverse tunnels for servers that can only dial out, such as behind NAT or a firewall. A connection that they open to
//! another datacenter carries that datacenter's requests back to them.
//!
//! Datacenters that can reach each other gossip every few seconds. A silent datacenter may be unable to reach this
//! server, so tunnels to its servers are opened and served for as long as they last.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};
use tribune_core::DatacenterName;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::{NodeClient, NodeEndpoint};

/// Silence after which a datacenter is assumed unable to reach this server. Covers several gossip rounds.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Interval between checks for silent datacenters.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of open tunnels.
const TUNNELS_MAX: usize = 256;

/// Time of the last inbound request from each datacenter.
pub(crate) type LastContacts = Arc<Mutex<HashMap<DatacenterName, Instant>>>;

/// Opens the tunnels and serves the requests that arrive through them.
pub(crate) struct ReverseTunnels {
    pub(crate) own_datacenter: DatacenterName,
    pub(crate) pool: GossipPool,
    pub(crate) client: NodeClient,
    pub(crate) wan_service: Router,
    pub(crate) last_contacts: LastContacts,
}

impl ReverseTunnels {
    /// Opens tunnels to silent datacenters. Never returns; dropping the future closes them.
    pub(crate) async fn run(self) {
        let mut tunnels: HashMap<NodeEndpoint, AbortHandle> = HashMap::new();
        let mut tasks = JoinSet::new();
        let mut known_since: HashMap<DatacenterName, Instant> = HashMap::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            while tasks.try_join_next().is_some() {}
            let known = self.known_servers();
            known_since.retain(|datacenter, _| known.iter().any(|it| it.datacenter == *datacenter));
            tunnels.retain(|endpoint, task| {
                let stays = known.contains(endpoint);
                if !stays {
                    task.abort();
                }
                stays
            });
            for endpoint in known {
                let since = *known_since.entry(endpoint.datacenter.clone()).or_insert_with(Instant::now);
                let last_contact = self.last_contacts.lock().get(&endpoint.datacenter).copied();
                let last_contact = last_contact.map_or(since, |last| last.max(since));
                let is_silent = last_contact.elapsed() >= SILENCE_MAX;
                if is_silent && tunnels.len() < TUNNELS_MAX && !tunnels.contains_key(&endpoint) {
                    let task =
                        tasks.spawn(keep_tunnel_open(self.client.clone(), endpoint.clone(), self.wan_service.clone()));
                    tunnels.insert(endpoint, task);
                }
            }
        }
    }

    /// Returns the servers of other datacenters, including failed ones: a server that cannot respond to this server's
    /// probes may still be reachable from here.
    fn known_servers(&self) -> HashSet<NodeEndpoint> {
        let members = self.pool.members();
        let others = members.iter().filter(|member| {
            member.datacenter != self.own_datacenter
                && matches!(member.status, MemberStatus::Alive | MemberStatus::Failed)
        });
        let endpoint =
            |member: &GossipMember| NodeEndpoint { address: member.address, datacenter: member.datacenter.clone() };
        others.map(endpoint).collect()
    }
}

/// Keeps a tunnel open; one that ends is opened again after a while.
async fn keep_tunnel_open(client: NodeClient, endpoint: NodeEndpoint, wan_service: Router) {
    loop {
        match client.open_reverse(&endpoint).await {
            Ok(tunnel) => {
                info!(%endpoint, "remote datacenter cannot reach this server; opened a reverse tunnel to it");
                if let Err(error) = tunnel.serve(wan_service.clone(), std::future::pending()).await {
                    debug!(%endpoint, %error, "a reverse tunnel to another datacenter ended");
                }
            }
            Err(error) => debug!(%endpoint, %error, "failed to open a reverse tunnel to another datacenter"),
        }
        sleep(CHECK_INTERVAL.mul_f64(1.0 + rand::random::<f64>())).await;
    }
}
