//! What a migration from Consul needs from the federation: calls that pass no gate, and links soon after a switch.

use std::net::SocketAddr;

use futures::future::BoxFuture;
use tracing::debug;
use tribune_core::DatacenterName;
use tribune_core::federation::{DatacenterTrust, LinkState};
use tribune_federation::WanTopology as _;
use tribune_net::NodeClient;
use tribune_raft::Replica;
use tribune_takeover::TakeoverWan;

use super::Federation;
use crate::host_port::resolve_host;

/// The federation as the coordinator of a migration sees it.
pub(crate) struct FederationTakeoverWan {
    federation: Federation,
    replica: Replica,
}

impl Federation {
    pub(crate) fn takeover_wan(&self, replica: &Replica) -> FederationTakeoverWan {
        FederationTakeoverWan { federation: self.clone(), replica: replica.clone() }
    }

    /// Returns whether this server stays out of the federation until its datacenter has switched.
    pub(crate) fn awaits_switch(&self) -> bool {
        !self.is_rehearsal && self.gate.require_open().is_err()
    }

    /// Probes the link to a datacenter that may have switched. Its backoff would outlast the writes that wait for it.
    pub(crate) fn hasten_link(&self, datacenter: &DatacenterName) {
        if self.gate.require_open().is_ok() && !self.has_direct_link(datacenter) {
            self.links.retry_link(datacenter);
        }
    }

    fn has_direct_link(&self, datacenter: &DatacenterName) -> bool {
        let mut all = self.links.status().datacenters.into_iter();
        all.any(|it| it.entry.name == *datacenter && matches!(it.state, LinkState::Direct | LinkState::InboundOnly))
    }
}

impl TakeoverWan for FederationTakeoverWan {
    fn client(&self) -> &NodeClient {
        &self.federation.client
    }

    fn own_address(&self) -> SocketAddr {
        self.federation.describer.own_server().1.address
    }

    fn addresses<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        mut candidates: Vec<SocketAddr>,
    ) -> BoxFuture<'a, Vec<SocketAddr>> {
        Box::pin(async move {
            let links = &self.federation.links;
            let entry = links.entry(datacenter);
            if self.federation.is_rehearsal || entry.as_ref().is_some_and(|entry| entry.is_removed) {
                return Vec::new();
            }
            candidates.extend(entry.iter().flat_map(|entry| entry.addresses()));
            let inviter = self.replica.state().federation().inviter().cloned();
            for name in inviter.filter(|it| it.datacenter == *datacenter).map(|it| it.names).unwrap_or_default() {
                candidates.extend(resolve_host(&name, 0).await.unwrap_or_default());
            }

            let mut addresses = Vec::new();
            for address in candidates {
                if !addresses.contains(&address) && links.address_rejection(address).is_none() {
                    addresses.push(address);
                }
            }
            addresses
        })
    }

    fn is_restricted(&self, datacenter: &DatacenterName) -> bool {
        self.federation.links.trust(datacenter) == DatacenterTrust::Restricted
    }

    fn link<'a>(&'a self, datacenter: &'a DatacenterName, address: SocketAddr) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let federation = &self.federation;
            if !federation.awaits_switch()
                && !federation.has_direct_link(datacenter)
                && let Err(error) = federation.join(address).await
            {
                debug!(dc = %datacenter, %error, "failed to link to a datacenter that has switched");
            }
        })
    }
}
