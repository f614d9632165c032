//! Parameters and response of `/v1/tribune/maintenance`: maintenance mode for any node or instance.

use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::query_parameters::QueryParameters;

/// Maximum length of a reason, in bytes. Every health response for the instance includes it.
const REASON_BYTES_MAX: usize = 1024;

/// A requested change of maintenance mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MaintenanceParameters<'a> {
    /// The node's name.
    pub node: &'a str,
    /// The ID of an instance on the node, or `None` for the whole node.
    pub service_id: Option<&'a str>,
    /// Whether maintenance mode is to be on.
    pub enable: bool,
    /// The reason, which may be empty.
    pub reason: &'a str,
}

/// The outcome of a change that is in effect in the catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MaintenanceBody {
    /// Whether the node's agent has adopted the change, or the node has none. Otherwise it does so when it returns.
    pub confirmed: bool,
}

impl<'a> MaintenanceParameters<'a> {
    /// Parses the query of a request. An empty `service-id` is an error, so that a script with an unset variable does
    /// not drain the whole node.
    pub fn from_query(query: &'a QueryParameters) -> Result<Self, ApiError> {
        let node = query.get_non_empty("node").ok_or_else(|| ApiError::bad_request("Missing node name"))?;
        let service_id = query.get("service-id");
        let reason = query.get("reason").unwrap_or_default();
        if service_id == Some("") {
            return Err(ApiError::bad_request("Missing service ID"));
        }
        if reason.len() > REASON_BYTES_MAX {
            let text = format!("Reason is {} bytes long, but the limit is {REASON_BYTES_MAX} bytes", reason.len());
            return Err(ApiError::bad_request(text));
        }
        Ok(Self { node, service_id, enable: query.parse_enable()?, reason })
    }
}
