//! Body of `/v1/acl/replication`: the status of ACL replication from the primary datacenter.

use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_core::acl::AclReplicationStatus;

use crate::timestamp::format_rfc3339;

/// Go's zero time, which stands for "never".
const NEVER: &str = "0001-01-01T00:00:00Z";

/// ACL replication status. Most fields are empty if replication is disabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclReplicationBody {
    /// Whether replication is enabled.
    pub enabled: bool,
    /// Whether replication is running.
    pub running: bool,
    /// The primary datacenter.
    pub source_datacenter: String,
    /// `tokens` if all ACL objects are replicated.
    pub replication_type: String,
    /// The primary datacenter's index up to which policies have been replicated.
    pub replicated_index: u64,
    /// The primary datacenter's index up to which roles have been replicated.
    pub replicated_role_index: u64,
    /// The primary datacenter's index up to which tokens have been replicated.
    pub replicated_token_index: u64,
    /// Time at which the replica was last known to be up to date, in RFC 3339 format.
    pub last_success: String,
    /// Time of the last error, in RFC 3339 format.
    pub last_error: String,
    /// Message of the last error.
    pub last_error_message: String,
}

impl Default for AclReplicationBody {
    fn default() -> Self {
        Self {
            enabled: false,
            running: false,
            source_datacenter: String::new(),
            replication_type: String::new(),
            replicated_index: 0,
            replicated_role_index: 0,
            replicated_token_index: 0,
            last_success: NEVER.to_owned(),
            last_error: NEVER.to_owned(),
            last_error_message: String::new(),
        }
    }
}

impl From<AclReplicationStatus> for AclReplicationBody {
    fn from(status: AclReplicationStatus) -> Self {
        let time = |at: Option<Timestamp>| at.map_or_else(|| NEVER.to_owned(), format_rfc3339);
        let (error_at, message) = status.last_error.unzip();
        Self {
            enabled: true,
            running: status.is_running,
            source_datacenter: status.source.to_string(),
            replication_type: "tokens".to_owned(),
            replicated_index: status.index.0,
            replicated_role_index: status.index.0,
            replicated_token_index: status.index.0,
            last_success: time(status.last_success),
            last_error: time(error_at),
            last_error_message: message.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::{DatacenterName, Index};

    use super::*;

    #[test]
    fn unset_times_render_as_go_zero_time() {
        let status = AclReplicationStatus {
            is_running: true,
            index: Index(7),
            last_success: Some(Timestamp(1_795_618_884_000)),
            ..AclReplicationStatus::new(DatacenterName::new("dc1").unwrap())
        };
        let json = serde_json::to_string(&AclReplicationBody::from(status)).unwrap();
        let expected = r#"{"Enabled":true,"Running":true,"SourceDatacenter":"dc1","ReplicationType":"tokens","#;
        assert!(json.starts_with(expected), "{json}");
        let ends = r#""LastError":"0001-01-01T00:00:00Z","LastErrorMessage":""}"#;
        assert!(json.contains(r#""ReplicatedTokenIndex":7,"LastSuccess":"2026-"#) && json.ends_with(ends), "{json}");
    }
}
