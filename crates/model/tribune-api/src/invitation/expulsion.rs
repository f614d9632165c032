//! The responses of `/v1/tribune/hosts`, which lists and expels enrolled hosts.

use serde::{Deserialize, Serialize};
use tribune_core::acl::EnrolledHost;
use tribune_core::state::{AclTable, View};

use crate::timestamp::format_rfc3339;

/// An enrolled host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EnrolledHostBody {
    /// The name that it owns.
    pub node: String,
    /// Whether it is a server.
    pub server: bool,
    /// Whether it has left or was given up for lost. Its name is free, and it returns with its key unless that is taken.
    pub absent: bool,
    /// The address of its node. Empty if that is not in the catalog, or is hidden from the caller.
    pub address: String,
    /// The time of its enrollment, in RFC 3339 format.
    pub create_time: String,
    /// The ID of the invitation that it has used. Empty for the first server of a datacenter.
    pub invitation: String,
}

impl EnrolledHostBody {
    /// Describes a host with what `view` shows of its node.
    pub fn new(host: &EnrolledHost, acl: &AclTable, view: View<'_>) -> Self {
        let node = view.node(host.node.as_str());
        let token = acl.token(&host.id);
        Self {
            node: host.node.to_string(),
            server: host.is_server,
            absent: view.state().is_host_absent(host),
            address: node.map(|node| node.node().value.address.to_string()).unwrap_or_default(),
            create_time: token.map(|token| format_rfc3339(token.created)).unwrap_or_default(),
            invitation: host.invitation.as_ref().map(ToString::to_string).unwrap_or_default(),
        }
    }
}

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
