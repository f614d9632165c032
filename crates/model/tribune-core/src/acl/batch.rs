//! What ACL replication writes to the log of a secondary datacenter: objects, and the journal entries behind them.

use serde::{Deserialize, Serialize};

use super::object::{AclKey, AclObject};
use crate::federation::AclVersion;
use crate::ids::Index;

/// Changes from the primary datacenter that are applied atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclBatch {
    /// The version that they were read from.
    pub version: AclVersion,
    /// New or modified objects.
    pub put: Vec<AclObject>,
    /// Deleted objects.
    pub removed: Vec<AclKey>,
    /// Set in the batch that completes the version.
    pub checkpoint: Option<AclCheckpoint>,
}

/// The primary's checksum, and the entries that led to it. A version counts as reached only if the checksum matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclCheckpoint {
    pub(crate) checksum: u64,
    pub(crate) entries: Vec<AclJournalEntry>,
}

/// A change to one global object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclJournalEntry {
    pub(crate) before: AclCursor,
    pub(crate) key: AclKey,
    pub(crate) is_creation: bool,
}

/// A position in the history of the global objects: the index of their last change, and their checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclCursor {
    pub(crate) index: Index,
    pub(crate) checksum: u64,
}
