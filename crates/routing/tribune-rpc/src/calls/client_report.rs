//! The request of `/rpc/clients`: the service lookups that a client agent has answered by itself.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tribune_core::{FoldedName, NodeName};

/// Maximum number of entries in a report: more pairs of service and client than a host has in a few seconds.
pub const REPORTED_CLIENTS_MAX: usize = 1024;

/// The lookups on one node since its last report.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientReport {
    /// The reporting node.
    pub node: NodeName,
    /// The number of lookups by each client.
    pub counts: Vec<(ReportedClient, u32)>,
}

/// A program on a host that looks up a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReportedClient {
    /// The service that was looked up.
    pub service: FoldedName,
    /// The address of the host.
    pub address: IpAddr,
    /// The name of the program.
    pub program: SmolStr,
}
