//! The journal of global ACL objects, and the stamp that says how far a datacenter has come in it.
//!
//! Each entry has the checksum from before its change. Whoever has the objects with that checksum differs from this
//! state only in the keys of that entry and the later ones. This holds whatever happened to the indexes, so promotions,
//! restores and rebuilt datacenters need no rules: a cursor from another history is simply not found.
//!
//! A secondary stores the primary's entries, because another secondary may have stopped between two of its batches.
//!
//! Every change to a global ACL object is noted here, with the checksum before it. The version and the checksum of what
//! a datacenter has are its *ACL stamp*. A secondary records a version of the primary only if its own checksum matches.

use serde::{Deserialize, Serialize};

use super::AclTable;
use crate::acl::{AclCursor, AclJournalEntry, AclKey};
use crate::federation::AclVersion;
use crate::ids::{DatacenterName, Index};
use crate::state::catalog::StateChange;
use crate::state::{State, Topic};

/// Maximum number of entries in the journal. They take less than 2 MB, in memory and in a snapshot.
pub(super) const JOURNAL_ENTRIES_MAX: usize = 16_384;

/// Identifies the policies, roles, global tokens and admissions of a datacenter without revealing them. Only stamps of
/// the same ACL origin can be compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclStamp {
    /// The version up to which the datacenter has all changes; `None` before its first replication.
    version: Option<AclVersion>,
    /// A later version of which it has only some changes so far.
    partial_version: Option<AclVersion>,
    checksum: u64,
}

impl AclStamp {
    /// Returns the primary's index up to which the datacenter has all changes, or zero.
    pub fn index(&self) -> Index {
        self.version.as_ref().map_or(Index(0), |version| version.index)
    }

    /// Returns whether a datacenter with this stamp has every change that one with `other` has from a primary.
    pub fn covers(&self, other: &Self) -> bool {
        let Some(newest) = other.partial_version.as_ref().or(other.version.as_ref()) else { return true };
        self.checksum == other.checksum || self.version.as_ref().is_some_and(|own| own.covers(newest))
    }

    /// Returns whether this stamp comes from another primary that was promoted after that of `version`.
    pub(super) fn is_of_successor_to(&self, version: &AclVersion) -> bool {
        let newest = self.partial_version.as_ref().or(self.version.as_ref());
        newest.is_some_and(|newest| newest.generation > version.generation && newest.primary != version.primary)
    }

    pub(super) fn complete(version: AclVersion, checksum: u64) -> Self {
        Self { version: Some(version), partial_version: None, checksum }
    }

    pub(super) fn cursor(&self) -> AclCursor {
        AclCursor { index: self.index(), checksum: self.checksum }
    }
}

impl State {
    /// Returns the stamp of this state of the datacenter `own`, in constant time. It changes only with
    /// [`Topic::GlobalAcl`], or with [`Topic::Federation`] when the primary or the origin does.
    pub fn acl_stamp(&self, own: &DatacenterName, configured_primary: &DatacenterName) -> AclStamp {
        if self.federation.primary(configured_primary) == own {
            return AclStamp::complete(self.acl_version_as_primary(own), self.acl.checksum);
        }
        self.acl_stamp_as_secondary()
    }

    /// Returns the stamp that replication has reached.
    pub fn acl_stamp_as_secondary(&self) -> AclStamp {
        AclStamp {
            version: self.federation.acl_version().cloned(),
            partial_version: self.acl.partial_version.clone(),
            checksum: self.acl.checksum,
        }
    }
}

impl AclTable {
    pub(super) fn cursor(&self) -> AclCursor {
        AclCursor { index: self.global_index, checksum: self.checksum }
    }

    /// Returns the entries from `cursor` on, oldest first, or `None` if the journal does not have that position.
    pub(super) fn entries_since(&self, cursor: AclCursor) -> Option<Vec<&AclJournalEntry>> {
        let newest_first = || self.journal.iter().rev();
        let positions = || std::iter::once(self.cursor()).chain(newest_first().map(|entry| entry.before));
        // A checksum recurs when a change is undone, and the index tells which occurrence is meant. After a promotion
        // or a restore, only the checksum can match.
        let exact = positions().position(|position| position == cursor);
        let count = exact.or_else(|| positions().position(|position| position.checksum == cursor.checksum))?;
        let mut entries: Vec<_> = newest_first().take(count).collect();
        entries.reverse();
        Some(entries)
    }

    pub(in crate::state) fn append_to_journal(&mut self, entries: impl IntoIterator<Item = AclJournalEntry>) {
        for entry in entries {
            self.journal.push_back(entry);
            if self.journal.len() > JOURNAL_ENTRIES_MAX {
                self.journal.pop_front();
            }
        }
    }

    /// Completes a restore at `index`. The snapshot's journal does not lead to the objects that the restore has kept.
    pub(in crate::state) fn restart_journal(&mut self, index: Index) {
        self.journal.clear();
        if self.index > Index(0) || !self.objects.is_empty() {
            self.global_index = index;
        }
    }
}

impl StateChange<'_> {
    /// Notes that an object was written or removed when the table was at `before`.
    pub(super) fn note_acl_change(&mut self, before: AclCursor, key: AclKey, is_creation: bool) {
        self.touched.insert(Topic::Acl);
        if self.state.acl.checksum != before.checksum {
            self.state.acl.append_to_journal([AclJournalEntry { before, key, is_creation }]);
            self.touched.insert(Topic::GlobalAcl);
        }
    }
}
