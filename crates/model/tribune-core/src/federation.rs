//! The federation of datacenters: its directory, the primary datacenter, and the status of the links.
//!
//! Every server holds a directory with one [`DatacenterEntry`] per name. Entries are exchanged over the links and merged
//! in any order with the same result. Each datacenter also records them in its log, so that a datacenter is known until
//! an operator removes it.

mod drain;
mod entry;
mod index_offset;
mod promotion;
mod records;
mod references;
mod status;
mod term;
mod trust;

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::DatacenterName;
use crate::time::Timestamp;

pub use drain::DrainStatement;
pub use entry::{ClaimRejection, DATACENTERS_MAX, DatacenterEntry, WanServer, WanServerStatus};
pub use index_offset::IndexOffset;
pub use promotion::{AclVersion, Promotion};
pub use records::{
    CopyPosition, FederatedRecords, RemoteCatalogs, RemoteServiceList, RemoteWatch, SearchScope, ServiceSearch,
    StaleCopyRead,
};
pub use references::{ReferencePlace, ReferenceSearch, UnknownDatacenters};
pub use status::{CacheProblem, DatacenterStatus, FederationStatus, LinkState, NameConflict};
pub use term::DecisionTerm;
pub use trust::{DatacenterTrust, RESTRICTIONS_MAX, Restrictions};

/// The datacenter name that selects all datacenters in a read.
pub const ALL_DATACENTERS: &str = "_all";

/// Identifies the cluster that owns a datacenter name. It starts as the ID of the Raft cluster, and is preserved by
/// snapshots and by quorum recovery.
///
/// Lost servers may return with the same ID, so a datacenter that was rebuilt or recovered appends a number to it, as in
/// `ID.7`. Of the clusters with one ID, only that with the highest number counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub SmolStr);

impl ClusterId {
    /// Returns the ID without the number of its rebuild.
    pub fn base(&self) -> &str {
        self.0.split_once('.').map_or(&self.0, |(base, _)| base)
    }

    /// Returns the number of the rebuild, which is zero for the original cluster.
    pub fn rebuild(&self) -> u64 {
        self.0.split_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
    }

    /// Returns the ID with the number of another rebuild.
    #[must_use]
    pub fn with_rebuild(&self, number: u64) -> Self {
        Self(if number == 0 { self.base().into() } else { format!("{}.{number}", self.base()).into() })
    }

    /// Returns whether this cluster is a later rebuild of `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.base() == other.base() && self.rebuild() > other.rebuild()
    }

    /// Returns the origin of the ACLs that this cluster creates. It includes a random number, because a cluster that
    /// is rebuilt with the same node IDs has the same cluster ID, but not the same ACLs.
    pub fn acl_origin(&self, random: u32) -> Self {
        Self(format!("{}/{random:08x}", self.0).into())
    }

    /// Returns whether this cluster takes the requests that are meant for `wanted`. A sender that reaches it only through
    /// a relay does not learn of a rebuild.
    pub fn stands_for(&self, wanted: &Self) -> bool {
        self == wanted || self.supersedes(wanted)
    }

    /// Returns whether an ACL origin was created by this cluster.
    pub fn has_created(&self, origin: &Self) -> bool {
        origin.0.split('/').next() == Some(self.0.as_str())
    }
}

/// A datacenter name and the cluster that uses it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterIdentity {
    /// The datacenter name.
    pub datacenter: DatacenterName,
    /// The cluster.
    pub cluster: ClusterId,
}

/// The DNS names under which another datacenter has invited this one. They lead to it after its addresses have changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviterNames {
    /// The datacenter that created the invitation.
    pub datacenter: DatacenterName,
    /// Its servers, each as `host:port`.
    pub names: Vec<String>,
}

/// A change to the federation as one datacenter records it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FederationChange {
    /// Records the identity of this datacenter, unless one is already recorded under the same name.
    Identify(DatacenterIdentity),
    /// Merges entries into the directory.
    Merge(Vec<DatacenterEntry>),
    /// Removes a datacenter and bans its name.
    Remove(DatacenterName),
    /// Lifts the ban on a name, and lets another cluster take the name over until the given time.
    Admit {
        /// The datacenter.
        datacenter: DatacenterName,
        /// The end of the period in which another cluster is accepted.
        until: Timestamp,
    },
    /// Records the primary that an operator has chosen for this datacenter.
    Promote(Promotion),
    /// Sets the ACL origin.
    SetAclOrigin(ClusterId),
    /// Records the version that ACL replication has reached.
    SetAclVersion(AclVersion),
    /// Restricts the datacenters that match a pattern, or lifts that restriction.
    Restrict {
        /// A lowercase name, in which `*` stands for any text.
        pattern: SmolStr,
        /// `false` lifts the restriction.
        is_restricted: bool,
    },
    /// Merges the restrictions that a server has learned over its links.
    MergeRestrictions(Restrictions),
    /// Drains this datacenter, or ends its drain.
    Drain {
        /// The name of this datacenter.
        datacenter: DatacenterName,
        /// `false` ends the drain.
        is_drained: bool,
    },
    /// Records the DNS names in this datacenter's invitation.
    SetInviter(InviterNames),
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns whether a name matches a pattern in which `*` stands for any text. Case is ignored.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    matches_cased_pattern(&pattern.to_lowercase(), &name.to_lowercase())
}

/// Like [`matches_pattern`], but case-sensitive.
pub fn matches_cased_pattern(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| name.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        for (pattern, name, expected) in [
            ("hub", "hub", true),
            ("hub", "hub2", false),
            ("*", "hub", true),
            ("shop-*", "SHOP-1", true),
            ("shop-*", "workshop-1", false),
            ("*-eu", "shop-eu", true),
            ("a*b*a", "aba", true),
            ("a*a", "a", false),
        ] {
            assert_eq!(matches_pattern(pattern, name), expected, "{pattern} {name}");
        }
    }
}
