//! The network allowlists of a pool (`serf_lan_allowed_cidrs`, `serf_wan_allowed_cidrs`, `unauthenticated_networks`).
//!
//! They apply to the source of packets and connections, to a member's advertised address regardless of which member
//! reports it, and to the destination of requests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use ipnet::IpNet;
use tracing::debug;
use tribune_core::CallError;

use crate::transport::GossipTransport;

/// The networks that members may use. The default allows every address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedNetworks {
    /// An address must be in every list.
    lists: Vec<NetworkList>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct NetworkList {
    /// The configuration key, for errors and metrics.
    setting: &'static str,
    networks: Vec<IpNet>,
}

impl AllowedNetworks {
    /// Allows the `networks` that `setting` lists, or every address if there are none.
    pub fn new(setting: &'static str, networks: Vec<IpNet>) -> Self {
        if networks.is_empty() {
            return Self::default();
        }
        Self { lists: vec![NetworkList { setting, networks }] }
    }

    /// Allows only the addresses that `other` allows too.
    #[must_use]
    pub fn intersection(mut self, other: &Self) -> Self {
        self.lists.extend(other.lists.iter().cloned());
        self
    }

    /// Returns whether every address is allowed because no setting lists a network.
    pub fn is_unrestricted(&self) -> bool {
        self.lists.is_empty()
    }

    /// Returns whether an address is allowed, and counts rejections in a metric.
    pub fn admits(&self, address: IpAddr) -> bool {
        self.rejecting_setting(address).is_none()
    }

    /// Returns the rejection reason, or `None` if the address is allowed.
    pub fn refusal(&self, address: IpAddr) -> Option<String> {
        let setting = self.rejecting_setting(address)?;
        Some(format!("{address} is outside {setting}: add its network there"))
    }

    fn rejecting_setting(&self, address: IpAddr) -> Option<&'static str> {
        let address = address.to_canonical();
        for NetworkList { setting, networks } in &self.lists {
            if !networks.iter().any(|network| network.contains(&address)) {
                debug!(%address, setting, "refusing an address because it is outside the allowed networks");
                metrics::counter!("memberlist.addresses_refused", "setting" => *setting).increment(1);
                return Some(setting);
            }
        }
        None
    }

    /// Wraps `transport` so that it only sends to allowed networks.
    pub(crate) fn confine(&self, transport: Arc<dyn GossipTransport>) -> Arc<dyn GossipTransport> {
        if self.is_unrestricted() { transport } else { Arc::new(ConfinedTransport(self.clone(), transport)) }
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
