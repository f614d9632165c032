//! The promotion of a secondary datacenter to primary.
//!
//! The *ACL origin* of a datacenter is the cluster that first created its policies and global tokens. A replica and a
//! restored snapshot keep the origin, whereas a primary that restarts with an empty disk has a new one. Replication
//! and promotions are accepted only within one origin, so an empty primary cannot erase the replicas.

use serde::{Deserialize, Serialize};

use super::ClusterId;
use crate::ids::DatacenterName;

/// The decision that a datacenter is the primary. It overrides `primary_datacenter`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// Increases with each promotion, starting at 1.
    pub generation: u64,
    /// The new primary.
    pub datacenter: DatacenterName,
    /// The ACL origin of its data.
    pub origin: ClusterId,
}

impl Promotion {
    /// Returns whether this promotion replaces `other`. The name decides between concurrent promotions.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.generation, &self.datacenter) > (other.generation, &other.datacenter)
    }
}
