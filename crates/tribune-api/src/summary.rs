//! One-line summaries of services, instances and nodes, for overviews.

use serde::{Deserialize, Serialize};

/// A service in the body of `/v1/tribune/services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSummary {
    /// The service name.
    pub name: String,
    /// The union of the tags of all instances.
    pub tags: Vec<String>,
    /// Number of instances whose checks all pass, including node checks.
    pub passing: usize,
    /// Number of instances whose worst check is warning.
    pub warning: usize,
    /// Number of instances with a critical check.
    pub critical: usize,
    /// Earliest time at which a currently non-passing check entered its status, in RFC 3339 format. Absent if all
    /// checks pass or if that time predates the responding server's history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

impl ServiceSummary {
    /// Returns the total number of instances.
    pub fn instances(&self) -> usize {
        self.passing + self.warning + self.critical
    }
}

/// An instance in the body of `/v1/tribune/instances`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InstanceSummary {
    /// Name of the instance's service.
    pub service: String,
    /// Instance ID.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The node that the instance runs on.
    pub node: String,
    /// The service address, or the node's address if it has none.
    pub address: String,
    /// The instance's port, or 0.
    pub port: u16,
    /// The worst status among the checks of the instance and its node: `passing`, `warning` or `critical`.
    pub status: String,
}

/// A node in the body of `/v1/tribune/nodes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSummary {
    /// The node name.
    pub node: String,
    /// The node's address.
    pub address: String,
    /// The worst of all checks on it: `passing`, `warning` or `critical`.
    pub status: String,
    /// Number of instances on the node.
    pub instances: usize,
    /// Number of critical checks on the node.
    pub critical: usize,
    /// See [`ServiceSummary::since`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}
