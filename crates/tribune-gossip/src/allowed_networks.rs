//! The network allowlist of a pool (`serf_lan_allowed_cidrs`, `serf_wan_allowed_cidrs`).
//!
//! It applies to the source of packets and connections, to a member's advertised address regardless of which member
//! reports it, and to the destination of requests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use ipnet::IpNet;
use tribune_core::CallError;

use crate::transport::GossipTransport;

/// The networks that members may use. The default allows every address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedNetworks {
    /// The configuration key, for errors and metrics.
    setting: &'static str,
    networks: Vec<IpNet>,
}

impl AllowedNetworks {
    /// Allows the `networks` that `setting` lists, or every address if there are none.
    pub fn new(setting: &'static str, networks: Vec<IpNet>) -> Self {
        Self { setting, networks }
    }

    /// Returns whether an address is allowed, and counts rejections in a metric.
    pub fn admits(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_allowed = self.networks.is_empty() || self.networks.iter().any(|network| network.contains(&address));
        if !is_allowed {
            metrics::counter!("memberlist.addresses_refused", "setting" => self.setting).increment(1);
        }
        is_allowed
    }

    /// Returns the rejection reason, or `None` if the address is allowed.
    pub fn refusal(&self, address: IpAddr) -> Option<String> {
        (!self.admits(address)).then(|| format!("{address} is outside {}: add its network there", self.setting))
    }

    /// Wraps `transport` so that it only sends to allowed networks.
    pub(crate) fn confine(&self, transport: Arc<dyn GossipTransport>) -> Arc<dyn GossipTransport> {
        if self.networks.is_empty() { transport } else { Arc::new(ConfinedTransport(self.clone(), transport)) }
    }
}

struct ConfinedTransport(AllowedNetworks, Arc<dyn GossipTransport>);

impl GossipTransport for ConfinedTransport {
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.0.admits(to.ip()) {
                self.1.send_packet(to, bytes).await;
            }
        })
    }

    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            match self.0.refusal(to.ip()) {
                Some(reason) => Err(CallError::Refused(reason)),
                None => self.1.send_request(to, bytes).await,
            }
        })
    }
}
