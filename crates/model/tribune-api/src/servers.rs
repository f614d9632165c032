//! Body of `/v1/tribune/servers`: the servers of a datacenter, and the versions that its agents run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The members of a datacenter that the caller may read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServersBody {
    /// The servers that have not left, sorted by name.
    pub servers: Vec<ServerBody>,
    /// The number of servers and client agents that have not left, by Tribune version.
    pub versions: BTreeMap<String, usize>,
}

/// A server as gossip describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServerBody {
    /// The node name.
    pub name: String,
    /// The RPC address with its port, as in the Raft configuration.
    pub address: String,
    /// Whether gossip lists the server as alive.
    pub alive: bool,
    /// The Tribune version.
    pub version: String,
    /// When the server's certificate expires, in RFC 3339 format. `None` if it has none.
    pub certificate_expires: Option<String>,
    /// `None` without `operator:read`, and for a server that has no data directory or did not report in time.
    pub disk: Option<DiskUsageBody>,
}

/// The disk usage of a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsageBody {
    /// The disk space that the files in the data directory take, in bytes.
    pub data_bytes: u64,
    /// The space on their file system that the server may still use, in bytes.
    pub available_bytes: u64,
    /// The size of that file system, in bytes.
    pub total_bytes: u64,
}
