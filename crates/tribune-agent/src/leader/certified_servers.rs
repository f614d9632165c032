//! Tracks which members that claim to be servers have presented a server certificate.
//!
//! Unencrypted gossip is unauthenticated: any host that reaches the port can join and claim to be a server. The leader
//! therefore requests the ID of each such member over RPC, which succeeds only with a server certificate. Until then,
//! the member is added to neither the catalog nor the Raft configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use tribune_core::membership::Liveness;
use tribune_core::{DatacenterName, LogThrottle};
use tribune_gossip::{GossipMember, GossipPool, MemberSnapshot, MemberStatus};
use tribune_net::{NodeClient, NodeEndpoint};
use tribune_raft::{Replica, ServerInfo};

use crate::identity::server_proof::confirms_identity;
use crate::membership;

/// Maximum number of concurrent calls. High enough that many unresponsive members delay the others only briefly.
const CALLS_MAX: usize = 64;
/// Delay before retrying members that presented no certificate.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The servers that have presented their certificate. The leader runs [`CertifiedServers::certify_servers`].
pub(crate) struct CertifiedServers {
    pool: GossipPool,
    replica: Replica,
    /// `None` without TLS, where there are no certificates to verify.
    rpc_client: Option<NodeClient>,
    datacenter: DatacenterName,
    /// The verified address of each server, keyed by ID.
    certified: Mutex<BTreeMap<String, SocketAddr>>,
    /// ID and address of each member that failed its last verification.
    unanswered: Mutex<BTreeSet<(String, SocketAddr)>>,
    /// Notified when another server has been verified.
    pub(super) newly_certified: Notify,
}

impl CertifiedServers {
    pub(crate) fn new(
        pool: GossipPool,
        replica: Replica,
        rpc_client: Option<NodeClient>,
        datacenter: DatacenterName,
    ) -> Self {
        Self {
            pool,
            replica,
            rpc_client,
            datacenter,
            certified: Mutex::default(),
            unanswered: Mutex::default(),
            newly_certified: Notify::new(),
        }
    }

    /// Returns the members, excluding unverified servers and members that use a live server's ID under another name.
    pub(crate) fn trusted_members(&self) -> Vec<GossipMember> {
        let members = self.pool.members();
        self.retain_trusted(&members, members.iter())
    }

    /// Returns the servers among the [trusted members](Self::trusted_members).
    pub(crate) fn trusted_servers(&self) -> Vec<GossipMember> {
        let members = self.pool.members();
        self.retain_trusted(&members, members.servers().iter())
    }

    fn retain_trusted<'a>(
        &self,
        members: &MemberSnapshot,
        candidates: impl Iterator<Item = &'a GossipMember>,
    ) -> Vec<GossipMember> {
        let unproven: BTreeSet<(String, SocketAddr)> = self.uncertified_servers().into_iter().collect();
        let cluster = self.replica.cluster();
        let is_alive = |server: &&ServerInfo| {
            members.get(server.name.as_str()).is_some_and(|it| {
                it.id == server.id && it.name == server.name.as_str() && it.status == MemberStatus::Alive
            })
        };
        let alive: Vec<&ServerInfo> = cluster.servers.iter().map(|it| &it.server).filter(is_alive).collect();
        let is_trusted = |member: &&GossipMember| {
            let is_unproven =
                membership::is_server(member) && unproven.contains(&(member.id.clone(), call_address(member)));
            !is_unproven && !alive.iter().any(|server| server.id == member.id && server.name.as_str() != member.name)
        };
        candidates.filter(is_trusted).cloned().collect()
    }

    /// Repeatedly calls the members that have not presented a certificate yet.
    pub(crate) async fn certify_servers(&self) {
        let Some(rpc_client) = &self.rpc_client else { return std::future::pending().await };
        let mut changes = self.pool.changes();
        let mut warnings = LogThrottle::per_minute(1);
        loop {
            changes.borrow_and_update();
            self.call_uncertified(rpc_client).await;
            let left = self.uncertified_servers();
            if let Some((id, address)) = left.first()
                && warnings.admit((), Instant::now()).is_some()
            {
                warn!(
                    %id, %address, count = left.len(),
                    "ignoring a member that claims to be a server but presents no server certificate; set `encrypt` \
                     so that only agents with the key can join"
                );
            }

            let wait = if left.is_empty() { Duration::MAX } else { RETRY_PAUSE };
            if let Ok(Err(_)) = timeout(wait, changes.changed()).await {
                return std::future::pending().await;
            }
            // A busy pool changes all the time.
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn call_uncertified(&self, rpc_client: &NodeClient) {
        let mut unproven = self.uncertified_servers();
        // Call new members before those that have already failed verification.
        let unanswered: BTreeSet<(String, SocketAddr)> = std::mem::take(&mut *self.unanswered.lock());
        unproven.sort_by_key(|it| unanswered.contains(it));
        let calls = unproven.into_iter().map(async |(id, address)| {
            let to = NodeEndpoint { address, datacenter: self.datacenter.clone() };
            (confirms_identity(rpc_client, &to, &id).await, (id, address))
        });
        let mut responses = stream::iter(calls).buffer_unordered(CALLS_MAX);
        while let Some(response) = responses.next().await {
            match response {
                (true, (id, address)) => {
                    self.certified.lock().insert(id, address);
                    self.newly_certified.notify_one();
                }
                (false, silent) => drop(self.unanswered.lock().insert(silent)),
            }
        }
    }

    /// Members that claim to be servers, have shown no certificate and are not in the Raft configuration.
    fn uncertified_servers(&self) -> Vec<(String, SocketAddr)> {
        if self.rpc_client.is_none() {
            return Vec::new();
        }
        let members = self.pool.members();
        let cluster = self.replica.cluster();
        let mut certified = self.certified.lock();
        certified.retain(|id, _| members.servers().iter().any(|member| member.id == *id));

        let takes_part = |id: &str| cluster.servers.iter().any(|it| it.server.id == id);
        // Autopilot handles failed members.
        let servers = members.servers().iter().filter(|member| {
            membership::member_liveness(member.status, false) == Liveness::Alive && !takes_part(&member.id)
        });
        let addresses = servers.map(|member| (member.id.clone(), call_address(member)));
        addresses.filter(|(id, address)| certified.get(id) != Some(address)).collect()
    }
}

/// Returns the member's RPC address. Falls back to the gossip address, where the call fails, because a member without
/// an RPC address is not a server.
fn call_address(member: &GossipMember) -> SocketAddr {
    membership::rpc_address(member).unwrap_or(member.address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, SERVER_TAGS, TestLan, dc, server_info};

    fn trusted_names(servers: &CertifiedServers) -> Vec<String> {
        servers.trusted_members().into_iter().map(|member| member.name).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_server_is_trusted_only_at_its_certified_address() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        lan.join(2, SERVER_TAGS).await;
        lan.join(3, &[]).await;
        let without_tls = CertifiedServers::new(pool.clone(), leader.replica.clone(), None, dc("dc1"));
        assert_eq!(trusted_names(&without_tls), ["n1", "n2", "n3"]);

        let servers = CertifiedServers::new(pool, leader.replica.clone(), Some(NodeClient::plain()), dc("dc1"));
        let ServerInfo { id, address, .. } = server_info(2);
        assert_eq!(servers.uncertified_servers(), [(id.clone(), address)]);
        servers.certified.lock().insert(id.clone(), server_info(9).address);
        assert_eq!(trusted_names(&servers), ["n1", "n3"]);
        servers.certified.lock().insert(id, address);
        assert_eq!(trusted_names(&servers), ["n1", "n2", "n3"]);
        leader.stop().await;
    }
}
