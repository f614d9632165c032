//! This server as a member of its datacenter, for the tasks that coordinate with the other servers.

pub(crate) mod server_addresses;

use std::sync::Arc;

use tracing::warn;
use tribune_core::DatacenterName;
use tribune_gossip::GossipPool;
use tribune_net::{NodeClient, NodeEndpoint};
use tribune_raft::{Replica, ServerInfo};

use server_addresses::ServerAddresses;

/// This server's place in Raft and in gossip, and its way to the other servers.
#[derive(Clone)]
pub(crate) struct LocalServer {
    pub(crate) replica: Replica,
    pub(crate) pool: GossipPool,
    pub(crate) rpc_client: NodeClient,
    pub(crate) datacenter: DatacenterName,
    pub(crate) own_info: ServerInfo,
    pub(crate) addresses: Arc<ServerAddresses>,
}

impl LocalServer {
    /// Returns the current endpoint of another server.
    pub(crate) fn current_endpoint(&self, server: &ServerInfo) -> NodeEndpoint {
        NodeEndpoint { address: self.addresses.next_address(server), datacenter: self.datacenter.clone() }
    }

    /// Sets or removes one of this server's gossip tags.
    pub(crate) async fn announce_tag(&self, name: &str, value: Option<String>) {
        if let Err(error) = self.pool.set_tag(name, value).await {
            warn!(%error, tag = name, "failed to update a gossip tag");
        }
    }
}

#[cfg(test)]
pub(crate) mod fixtures;
