//! The members of a pool at one moment, as the handles read them.

use std::sync::Arc;

use imbl::OrdMap;
use tribune_core::FoldedName;

use crate::member::GossipMember;

/// The known members, at most one per name. Successive snapshots share what has not changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberSnapshot {
    pub(crate) by_name: OrdMap<FoldedName, Arc<GossipMember>>,
    pub(crate) servers: Arc<[GossipMember]>,
}

impl MemberSnapshot {
    /// Returns the members, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &GossipMember> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// Returns the member with this name, ignoring case.
    pub fn get(&self, name: &str) -> Option<&GossipMember> {
        self.by_name.get(&FoldedName::new(name)).map(Arc::as_ref)
    }

    /// Returns the members that claim to be servers, sorted by name, in constant time.
    pub fn servers(&self) -> &[GossipMember] {
        &self.servers
    }

    /// Returns the number of members, including those that have failed or left.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Returns whether there are no members. A running pool has at least this node.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }
}
