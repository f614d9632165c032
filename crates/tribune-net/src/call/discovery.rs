//! Endpoint discovery: which nodes there are to call.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use tribune_core::DatacenterName;

/// Another node and the datacenter whose server is expected there.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NodeEndpoint {
    /// Where it listens.
    pub address: SocketAddr,
    /// The datacenter it must be a server of.
    pub datacenter: DatacenterName,
}

impl fmt::Display for NodeEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.address, self.datacenter.as_str())
    }
}

/// A node that takes requests for its datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredEndpoint {
    /// Its name, for logs.
    pub name: String,
    /// Where it is.
    pub endpoint: NodeEndpoint,
    /// Its round-trip time, if that was measured.
    pub round_trip: Option<Duration>,
}

/// The members as they are known now. Asked for every request: must neither wait nor be slow.
pub trait EndpointDiscovery: Send + Sync + 'static {
    /// The nodes of `datacenter` that take requests, without those that have left; in no particular order.
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint>;

    /// Whether any of those nodes may be alive; `false` once failure detection has declared all of them failed.
    fn has_live_gateway(&self, _datacenter: &DatacenterName) -> bool {
        true
    }

    /// All datacenters that are known, our own among them, whether they can be reached or not.
    fn datacenters(&self) -> Vec<DatacenterName>;
}
