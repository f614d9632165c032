//! The networks that a pool is confined to (`serf_lan_allowed_cidrs`, `serf_wan_allowed_cidrs`).
//!
//! They apply to the source of packets and connections, to the address that a member advertises, whichever member reports
//! it, and to the destination of requests.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use ipnet::IpNet;
use tribune_core::CallError;

use crate::transport::{GossipTransport, MemberAddress};

/// The networks in which members may be. The default allows every address.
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

    /// Whether an address is allowed. Those that are not are counted.
    pub fn admits(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_allowed = self.networks.is_empty() || self.networks.iter().any(|network| network.contains(&address));
        if !is_allowed {
            metrics::counter!("memberlist.addresses_refused", "setting" => self.setting).increment(1);
        }
        is_allowed
    }

    /// Returns why an address is not allowed, if it is not.
    pub(crate) fn refusal(&self, address: IpAddr) -> Option<String> {
        (!self.admits(address)).then(|| format!("{address} is outside {}: add its network there", self.setting))
    }

    /// Returns a transport that sends nothing to other networks.
    pub(crate) fn confine(&self, transport: Arc<dyn GossipTransport>) -> Arc<dyn GossipTransport> {
        if self.networks.is_empty() { transport } else { Arc::new(ConfinedTransport(self.clone(), transport)) }
    }
}

struct ConfinedTransport(AllowedNetworks, Arc<dyn GossipTransport>);

#[async_trait]
impl GossipTransport for ConfinedTransport {
    async fn send_packet(&self, to: &MemberAddress, bytes: Bytes) {
        if self.0.admits(to.socket.ip()) {
            self.1.send_packet(to, bytes).await;
        }
    }

    async fn send_request(&self, to: &MemberAddress, bytes: Bytes) -> Result<Bytes, CallError> {
        match self.0.refusal(to.socket.ip()) {
            Some(reason) => Err(CallError::Refused(reason)),
            None => self.1.send_request(to, bytes).await,
        }
    }
}
