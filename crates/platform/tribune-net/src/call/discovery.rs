//! Endpoint discovery: the nodes that are available as request targets.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::DatacenterName;

/// A node's address and the datacenter whose server is expected there.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NodeEndpoint {
    /// The node's listen address.
    pub address: SocketAddr,
    /// The datacenter that the node must be a server of.
    pub datacenter: DatacenterName,
}

impl fmt::Display for NodeEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.address, self.datacenter.as_str())
    }
}

/// A node that accepts requests for its datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredEndpoint {
    /// The node name, for logs.
    pub name: String,
    /// The node's address and datacenter.
    pub endpoint: NodeEndpoint,
    /// The round-trip time to the node, if measured.
    pub round_trip: Option<Duration>,
    /// When the node last responded to a call of the discovery itself, if that uses the same connection as requests.
    /// A response after the node's last failure ends its ejection.
    pub responded_at: Option<Instant>,
    /// Whether discovery keeps a call open on that connection, whose heartbeats are on time and report a leader.
    /// Requests between datacenters prefer such a node, and need no ping.
    pub has_heartbeat: bool,
    /// Whether it ranks behind all other usable nodes, whatever their latency.
    pub is_last_resort: bool,
}

/// A view of the current membership. It is queried for every request, so it must be fast and non-blocking.
pub trait EndpointDiscovery: Send + Sync + 'static {
    /// Returns the nodes of `datacenter` that accept requests, in no particular order. Excludes nodes that have left.
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint>;

    /// Whether any of those nodes may be alive; `false` once failure detection has declared all of them failed.
    fn has_live_gateway(&self, _datacenter: &DatacenterName) -> bool {
        true
    }

    /// Returns whether a live server of the local datacenter announces a provisional catalog.
    fn has_provisional_catalog(&self) -> bool {
        false
    }

    /// Returns whether the servers have told this host that it is no longer enrolled. They then refuse its connections,
    /// which would otherwise look like an outage.
    fn is_dismissed(&self) -> bool {
        false
    }

    /// Returns the approximate number of nodes that call the same gateways, and lose them at the same time.
    fn fleet_size(&self) -> usize {
        1
    }

    /// Returns all known datacenters, reachable or not, including the local one.
    fn datacenters(&self) -> Vec<DatacenterName>;
}
