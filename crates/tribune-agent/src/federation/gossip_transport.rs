//! Carries WAN gossip over HTTP/2, and keeps it away from removed and restricted datacenters.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};
use tribune_gossip::{GossipTransport, MemberAddress};
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport, TwoWayTransport};
use tribune_remote::{Links, WanTopology as _};

/// Request path for the pool's gossip packets.
pub(crate) const GOSSIP_PACKET_PATH: &str = "/gossip/packet";
/// Request path for the pool's push-pull exchanges.
pub(crate) const GOSSIP_EXCHANGE_PATH: &str = "/gossip/exchange";

/// Timeout for sending a packet. The pool considers it lost by then.
const PACKET_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for an exchange. The pool applies a tighter one.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct WanGossipTransport {
    /// For servers whose datacenter is known.
    pub(super) transport: TwoWayTransport,
    /// For addresses whose datacenter is unknown. Accepts a server of any datacenter.
    pub(super) unverified: NodeClient,
    pub(super) links: Links,
    pub(super) own: DatacenterName,
}

impl WanGossipTransport {
    /// Fails for a datacenter that is excluded from gossip, in which any member can speak for any other.
    pub(super) fn check_peer(&self, datacenter: &DatacenterName) -> Result<(), String> {
        if *datacenter == self.own {
            Ok(())
        } else if self.links.is_restricted(datacenter) {
            Err(format!("datacenter {datacenter} matches federation.restricted, and must be upgraded to federate"))
        } else if self.links.entry(datacenter).is_some_and(|entry| entry.is_removed) {
            Err(format!("datacenter {datacenter} was removed from the federation"))
        } else {
            Ok(())
        }
    }

    async fn post(
        &self,
        to: &MemberAddress,
        path: &'static str,
        bytes: Bytes,
        time: Duration,
    ) -> Result<Bytes, CallError> {
        let address = to.socket;
        let deadline = Instant::now() + time;
        let Some(datacenter) = to.datacenter.clone().or_else(|| self.links.datacenter_at(address)) else {
            // The endpoint names the local datacenter only as a placeholder, so omit it from the error.
            let endpoint = NodeEndpoint { address, datacenter: self.own.clone() };
            let answer = self.unverified.post(&endpoint, path, bytes, deadline).await;
            return answer.map_err(|error| error.without_peer(&endpoint));
        };
        self.check_peer(&datacenter).map_err(CallError::Refused)?;
        self.transport.post(&NodeEndpoint { address, datacenter }, path, bytes, deadline).await
    }
}

#[async_trait]
impl GossipTransport for WanGossipTransport {
    async fn send_packet(&self, to: &MemberAddress, bytes: Bytes) {
        if let Err(error) = self.post(to, GOSSIP_PACKET_PATH, bytes, PACKET_TIMEOUT).await {
            tracing::trace!(to = %to.socket, %error, "failed to send WAN gossip packet");
        }
    }

    async fn send_request(&self, to: &MemberAddress, bytes: Bytes) -> Result<Bytes, CallError> {
        self.post(to, GOSSIP_EXCHANGE_PATH, bytes, EXCHANGE_TIMEOUT).await
    }
}
