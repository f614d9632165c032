//! Bodies of `/v1/operator/…`: the Raft configuration, the health of servers, the gossip keyring.

mod acl_replication;
mod autopilot;
mod usage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::decode::{ObjectDecoder, or_default, parse_body};
use crate::error::ApiError;

pub use acl_replication::AclReplicationBody;
pub use autopilot::{
    AutopilotConfiguration, AutopilotHealth, AutopilotRole, AutopilotServer, AutopilotState, GossipKeyStage,
    ServerHealthBody, VitalsBody, decode_autopilot_configuration,
};
pub use usage::{CatalogUsage, CatalogUsageBody};

/// Body of `/v1/operator/raft/configuration`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfigurationBody {
    /// All servers, both voters and non-voters.
    #[serde(deserialize_with = "or_default")]
    pub servers: Vec<RaftServerBody>,
    /// The log index of this configuration.
    pub index: u64,
}

/// A server in the Raft configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftServerBody {
    /// Stable server ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Node name, or `(unknown)`.
    pub node: String,
    /// Address at which other servers reach it.
    pub address: String,
    /// Whether the server is the leader.
    pub leader: bool,
    /// Raft protocol version.
    pub protocol_version: String,
    /// Whether the server is a voter.
    pub voter: bool,
    /// Index of the server's last log entry, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_index: Option<u64>,
}

/// Body of `/v1/operator/raft/transfer-leader`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TransferLeaderResponse {
    /// Whether leadership was transferred.
    pub success: bool,
}

/// Body of a write to `/v1/operator/keyring`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct KeyringRequest {
    /// The key in base64.
    pub key: String,
}

impl KeyringRequest {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, ApiError> {
        let read = || {
            let mut object = ObjectDecoder::new(parse_body(body)?)?;
            let read = Self { key: object.take_text(&["Key"])? };
            object.finish(read)
        };
        read().map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))
    }
}

/// One pool in the body of `GET /v1/operator/keyring`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyringPool {
    /// Whether this is the WAN pool, which contains the servers of all datacenters.
    #[serde(rename = "WAN")]
    pub wan: bool,
    /// The datacenter that was queried.
    pub datacenter: String,
    /// Always empty: a datacenter has a single segment.
    pub segment: String,
    /// Error messages by member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "or_default")]
    pub messages: BTreeMap<String, String>,
    /// Number of members that have each key installed.
    #[serde(deserialize_with = "or_default")]
    pub keys: BTreeMap<String, usize>,
    /// Number of members that use each key as their primary key.
    #[serde(deserialize_with = "or_default")]
    pub primary_keys: BTreeMap<String, usize>,
    /// Number of members queried.
    pub num_nodes: usize,
}
