//! The response of `DELETE /v1/tribune/hosts/{node}`.

use serde::{Deserialize, Serialize};

/// The result of expelling a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExpulsionBody {
    /// The name of the host.
    pub node: String,
    /// Whether it was a server.
    pub server: bool,
    /// The index of the expulsion.
    pub index: u64,
    /// The ID of the invitation that it had used. Empty for the first server of a datacenter.
    pub invitation: String,
    /// The status that this invitation has now. Empty if it has been deleted.
    pub invitation_status: String,
    /// The number of hosts that have used the same invitation and are still enrolled.
    pub other_hosts: usize,
}
