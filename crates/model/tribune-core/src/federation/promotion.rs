//! The promotion of a secondary datacenter to primary. Each datacenter records it on an operator's command, and never
//! learns it from another one.
//!
//! The *ACL origin* of a datacenter is the cluster that first created its policies and global tokens. A replica and a
//! restored snapshot keep the origin, whereas a primary that restarts with an empty disk has a new one. Replication
//! is accepted only within one origin, so an empty primary cannot erase the replicas.

use serde::{Deserialize, Serialize};

use crate::ids::{DatacenterName, Index};

/// The decision that a datacenter is the primary. It overrides `primary_datacenter`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The number of promotions that this datacenter knows of. It orders ACL versions, and grants nothing.
    pub generation: u64,
    /// The new primary.
    pub datacenter: DatacenterName,
}

/// The state of a primary datacenter that policies, roles and global tokens correspond to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclVersion {
    /// The generation of the primary's promotion, or 0 if it is the configured one.
    pub generation: u64,
    /// The primary.
    pub primary: DatacenterName,
    /// The index of the last change to a global object in the primary.
    pub index: Index,
}

impl AclVersion {
    /// Returns whether this version is known to be at least as new as `other`. The indexes of different primaries
    /// cannot be compared.
    pub fn covers(&self, other: &Self) -> bool {
        self.generation > other.generation
            || (self.generation == other.generation && self.primary == other.primary && self.index >= other.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_by_generation_and_within_one_primary_by_index() {
        let version = |generation, primary: &str, index| AclVersion {
            generation,
            primary: DatacenterName::new(primary).unwrap(),
            index: Index(index),
        };
        let others =
            [version(1, "a", 5), version(0, "b", 9), version(1, "a", 6), version(1, "b", 1), version(2, "a", 1)];
        assert_eq!(others.map(|other| version(1, "a", 5).covers(&other)), [true, true, false, false, false]);
    }
}
