//! The body of `/v1/tribune/leases`, and the requests about node leases that servers send to their leader.

use serde::{Deserialize, Serialize};

/// The lease of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeLeaseBody {
    /// The node.
    pub node: String,
    /// The time after a renewal at which the node is deregistered, such as `1h0m0s`.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// Seconds since the last renewal, or since the leader was elected.
    pub idle_seconds: u64,
}

/// A request to the leader, in JSON. The response lists the leases that it concerns as [`NodeLeaseBody`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeLeaseRequest {
    /// Restarts the lease of this node. The response is empty if it has none, or if it has expired.
    RenewNodeLease(String),
    /// Lists all leases.
    ListNodeLeases,
}
