//! The status of ACL replication from the primary datacenter.

use crate::federation::ClusterId;
use crate::ids::{DatacenterName, Index};
use crate::time::Timestamp;

/// The ACL replication status as seen by a secondary datacenter's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclReplicationStatus {
    /// The primary datacenter.
    pub source: DatacenterName,
    /// The ACL origin that the primary reported in the latest attempt, whether it was accepted or not.
    pub source_origin: Option<ClusterId>,
    /// Whether this server is replicating. Only the leader does.
    pub is_running: bool,
    /// The last replicated index of the primary datacenter, or 0 if nothing was replicated yet.
    pub index: Index,
    /// When the replica was last known to be in sync.
    pub last_success: Option<Timestamp>,
    /// The time and message of the last error.
    pub last_error: Option<(Timestamp, String)>,
}

impl AclReplicationStatus {
    /// Creates the status of a replication that has not started.
    pub fn new(source: DatacenterName) -> Self {
        Self { source, source_origin: None, is_running: false, index: Index(0), last_success: None, last_error: None }
    }

    /// Returns the last error, unless replication has succeeded since.
    pub fn current_error(&self) -> Option<&str> {
        let (at, error) = self.last_error.as_ref()?;
        self.last_success.is_none_or(|success| success < *at).then_some(error)
    }
}
