//! The request of `/rpc/clients`: the service lookups that a client agent has received, or the tokens that it holds.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tribune_api::caller_record::CallerPage;
use tribune_core::acl::HostTokens;
use tribune_core::{FoldedName, NodeName};

/// Maximum number of entries in a report: more pairs of service and client than a host has in a few seconds.
pub const REPORTED_CLIENTS_MAX: usize = 1024;

/// The lookups on one node since its last report.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientReport {
    /// The reporting node.
    pub node: NodeName,
    /// The number of lookups by each client, from or for version 0.1. It goes when support for that version ends.
    pub counts: Vec<(ReportedClient, u32)>,
    /// The changes to the node's record of callers, which replace `counts`.
    #[serde(default)]
    pub page: Option<CallerPage>,
    /// The tokens that the agent holds. Such a report has no lookups, and a server of version 0.1 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<HostTokens>,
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
