//! Both sides of the replication of global ACL objects, without the calls between them.
//!
//! ```text
//!  changes since the secondary's cursor ─▶ write them, with the version if the checksums then match
//!       │ not in the journal, or more than a page          ▲
//!       ▼                                                  │
//!  full pass: all objects, page by page ─▶ changes since the first page
//! ```
//!
//! The primary keeps nothing between calls. A secondary that was interrupted or has diverged has a checksum that the
//! journal lacks, and so gets a full pass. Expired tokens are copied like others, until the primary deletes them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::AclTable;
use super::content::{KEY_BYTES, estimated_bytes};
use super::journal::{AclStamp, JOURNAL_ENTRIES_MAX};
use crate::acl::{AclBatch, AclCheckpoint, AclCursor, AclId, AclJournalEntry, AclKey, AclObject};
use crate::federation::{AclVersion, FederationChange};
use crate::ids::{DatacenterName, Index};
use crate::state::catalog::StateChange;
use crate::state::{SnapshotRecord, State, Topic};

/// Maximum size of the objects in one proposal, unless a single one is larger. It is far below the proposal limit, so
/// that other writes are not delayed.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// What a secondary asks the primary for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclDeltaQuery {
    /// The changes since a position, or else the first page of a full pass.
    Since(AclCursor),
    /// The page that starts at a key.
    Page(AclKey),
}

/// The primary's response to an [`AclDeltaQuery`]. It has only hashes of secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AclDelta {
    version: AclVersion,
    checksum: u64,
    /// The global objects within the extent, in key order.
    objects: Vec<AclObject>,
    extent: AclDeltaExtent,
}

/// The keys that a delta is about. Those for which it has no object do not exist in the primary.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum AclDeltaExtent {
    Changes(Vec<AclJournalEntry>),
    /// The keys from the requested one up to the start of the next page, if there is one.
    Page {
        next: Option<AclKey>,
    },
}

/// A response that no correct primary sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the primary datacenter sent invalid ACL changes: check that it runs a compatible version")]
pub struct InvalidAclDelta;

/// The secondary's side of replication. Replace it with a new one if a batch could not be written.
#[derive(Debug, Default)]
pub struct AclCopier {
    pass: Option<FullAclPass>,
}

#[derive(Debug)]
struct FullAclPass {
    /// The primary's position at the first page.
    start: AclCursor,
    /// `None` once only the changes since `start` remain.
    next: Option<AclKey>,
    /// The policies and roles to remove at the end, because they may restrict the tokens of later pages.
    obsolete: BTreeSet<AclKey>,
}

impl State {
    /// Answers a secondary from the state of the primary `own`. Adds no further object after about `bytes_max`.
    pub fn acl_delta(&self, own: &DatacenterName, query: &AclDeltaQuery, bytes_max: usize) -> AclDelta {
        let acl = &self.acl;
        let (objects, extent) = match query {
            AclDeltaQuery::Since(cursor) => {
                acl.changes_since(*cursor, bytes_max).unwrap_or_else(|| acl.page(first_key(), bytes_max))
            }
            AclDeltaQuery::Page(first) => acl.page(first.clone(), bytes_max),
        };
        AclDelta { version: self.acl_version_as_primary(own), checksum: acl.checksum, objects, extent }
    }

    /// Replaces the global ACL objects in `records`, which this secondary is about to restore, with its own. Replication
    /// would bring them back, but until then newer tokens would be refused and deleted ones accepted.
    ///
    /// Changes nothing before the first replication, or if replication would not overwrite the archived objects.
    pub fn keep_replicated_acls(&self, records: &mut Vec<SnapshotRecord>) {
        let (Some(origin), Some(version)) = (self.federation.acl_origin(), self.federation.acl_version()) else {
            return;
        };
        let mut archived_origin = None;
        let mut was_bootstrapped = false;
        for record in records.iter() {
            if let SnapshotRecord::AclOrigin(archived) = record {
                archived_origin = Some(archived);
            }
            was_bootstrapped |= matches!(record, SnapshotRecord::AclBootstrapped(_));
        }
        let is_related = match archived_origin {
            Some(archived) => archived == origin,
            None => !was_bootstrapped,
        };
        if !is_related {
            return;
        }

        records.retain(|record| !is_replicated(record));
        let objects = self.acl.objects().filter(|object| object.value.is_global());
        records.extend(objects.map(|object| SnapshotRecord::Acl(Box::new(object.clone()))));
        records.push(SnapshotRecord::AclOrigin(origin.clone()));
        records.push(SnapshotRecord::AclVersion(Box::new(version.clone())));
        records.extend(self.acl.partial_version.clone().map(Box::new).map(SnapshotRecord::AclPartialVersion));
    }
}

impl AclCopier {
    /// Returns what to ask the primary next.
    pub fn query(&self, local: &State) -> AclDeltaQuery {
        match &self.pass {
            None => AclDeltaQuery::Since(local.acl_stamp_as_secondary().cursor()),
            Some(FullAclPass { next: Some(next), .. }) => AclDeltaQuery::Page(next.clone()),
            Some(FullAclPass { next: None, start, .. }) => AclDeltaQuery::Since(*start),
        }
    }

    /// Returns whether a full pass is under way, so that another query is due.
    pub fn is_in_pass(&self) -> bool {
        self.pass.is_some()
    }

    /// Takes the response to [`Self::query`], and returns the batches to write, one proposal each, in order.
    pub fn accept(&mut self, delta: AclDelta, local: &State) -> Result<Vec<AclBatch>, InvalidAclDelta> {
        let AclDelta { version, checksum, objects, extent } = delta;
        let pass = self.pass.take();
        if version.index > Index::MAX || objects.iter().any(|object| !object.is_global() || object.has_global_secret())
        {
            return Err(InvalidAclDelta);
        }
        let stamp = AclStamp::complete(version.clone(), checksum);
        if local.acl_stamp_as_secondary() == stamp {
            return Ok(Vec::new());
        }

        let mut checkpoint = AclCheckpoint { checksum, entries: Vec::new() };
        let mut removed = BTreeSet::new();
        match extent {
            AclDeltaExtent::Changes(entries) if entries.len() > JOURNAL_ENTRIES_MAX => return Err(InvalidAclDelta),
            AclDeltaExtent::Changes(entries) => {
                removed.extend(pass.into_iter().flat_map(|pass| pass.obsolete));
                removed.extend(entries.iter().map(|entry| entry.key.clone()));
                checkpoint.entries = entries;
            }
            AclDeltaExtent::Page { next } => {
                let mut start = stamp.cursor();
                let mut first = first_key();
                if let Some(FullAclPass { start: started, next: Some(requested), obsolete }) = pass {
                    start = started;
                    first = requested;
                    removed = obsolete;
                }
                if next.as_ref().is_some_and(|next| *next <= first) {
                    return Err(InvalidAclDelta);
                }
                let held = local.acl.global_objects_from(first).map(AclObject::key);
                removed.extend(held.take_while(|key| next.as_ref().is_none_or(|next| key < next)));
                if next.is_some() || start != stamp.cursor() {
                    self.pass = Some(FullAclPass { start, next, obsolete: BTreeSet::new() });
                }
            }
        }
        let kept: BTreeSet<AclKey> = objects.iter().map(AclObject::key).collect();
        removed.retain(|key| !kept.contains(key) && local.acl.global_object(key).is_some());
        Ok(self.pack_batches(version, objects, removed, checkpoint, local))
    }

    /// Returns the batches that write `objects` and delete `removed`. Unless a full pass continues, the last one has
    /// the checkpoint.
    fn pack_batches(
        &mut self,
        version: AclVersion,
        objects: Vec<AclObject>,
        removed: BTreeSet<AclKey>,
        checkpoint: AclCheckpoint,
        local: &State,
    ) -> Vec<AclBatch> {
        // A policy or role may restrict a token, so it is written before the tokens and removed after them.
        let (last, first): (BTreeSet<_>, BTreeSet<_>) =
            removed.into_iter().partition(|key| matches!(key, AclKey::Policy(_) | AclKey::Role(_)));
        let mut packer = AclBatchPacker { version, batches: Vec::new(), room: 0 };
        packer.remove(first);
        for object in objects {
            if local.acl.global_object(&object.key()).is_none_or(|held| *held.with_hashed_secret() != object) {
                packer.reserve(estimated_bytes(&object)).put.push(object);
            }
        }
        match &mut self.pass {
            Some(pass) => pass.obsolete = last,
            None => {
                packer.remove(last);
                packer.reserve(0).checkpoint = Some(checkpoint);
            }
        }
        packer.batches
    }
}

/// Returns whether a secondary has this record from the primary.
fn is_replicated(record: &SnapshotRecord) -> bool {
    if let SnapshotRecord::Acl(object) = record {
        return object.value.is_global();
    }
    matches!(
        record,
        SnapshotRecord::AclOrigin(_) | SnapshotRecord::AclVersion(_) | SnapshotRecord::AclPartialVersion(_)
    )
}

/// Divides writes into batches of limited size.
struct AclBatchPacker {
    version: AclVersion,
    batches: Vec<AclBatch>,
    /// The bytes that still fit into the last batch.
    room: usize,
}

impl AclBatchPacker {
    fn remove(&mut self, keys: BTreeSet<AclKey>) {
        for key in keys {
            self.reserve(KEY_BYTES).removed.push(key);
        }
    }

    /// Returns the batch for the next write.
    fn reserve(&mut self, bytes: usize) -> &mut AclBatch {
        if bytes > self.room || self.batches.is_empty() {
            let version = self.version.clone();
            self.batches.push(AclBatch { version, put: Vec::new(), removed: Vec::new(), checkpoint: None });
            self.room = BATCH_BYTES_MAX;
        }
        self.room = self.room.saturating_sub(bytes);
        let last = self.batches.len() - 1;
        &mut self.batches[last]
    }
}

impl AclTable {
    pub(super) fn global_object(&self, key: &AclKey) -> Option<&AclObject> {
        self.object(key).map(|stored| &stored.value).filter(|object| object.is_global())
    }

    fn global_objects_from(&self, first: AclKey) -> impl Iterator<Item = &AclObject> {
        self.objects.range(first..).map(|(_, stored)| &stored.value).filter(|object| object.is_global())
    }

    fn changes_since(&self, cursor: AclCursor, bytes_max: usize) -> Option<(Vec<AclObject>, AclDeltaExtent)> {
        let entries = self.entries_since(cursor)?;
        let keys: BTreeSet<&AclKey> = entries.iter().map(|entry| &entry.key).collect();
        let (objects, next) = fill_page(keys.into_iter().filter_map(|key| self.global_object(key)), bytes_max);
        if next.is_some() {
            return None;
        }
        Some((objects, AclDeltaExtent::Changes(entries.into_iter().cloned().collect())))
    }

    fn page(&self, first: AclKey, bytes_max: usize) -> (Vec<AclObject>, AclDeltaExtent) {
        let (objects, next) = fill_page(self.global_objects_from(first), bytes_max);
        (objects, AclDeltaExtent::Page { next })
    }
}

impl StateChange<'_> {
    pub(super) fn write_acl_batch(&mut self, batch: &AclBatch) {
        let old_checksum = self.state.acl.checksum;
        let old_journal = self.state.acl.journal.clone();
        self.copy_acl_objects(&batch.put, &batch.removed);
        self.touched.insert(Topic::GlobalAcl);

        let acl = &mut self.state.acl;
        let Some(checkpoint) = batch.checkpoint.as_ref().filter(|checkpoint| checkpoint.checksum == acl.checksum)
        else {
            acl.partial_version = Some(batch.version.clone());
            return;
        };
        if checkpoint.entries.first().is_some_and(|entry| entry.before.checksum == old_checksum) {
            // The primary's entries describe the same step as those of this batch, in more detail.
            acl.journal = old_journal;
        }
        acl.append_to_journal(checkpoint.entries.iter().cloned());
        acl.partial_version = None;
        self.change_federation(&FederationChange::SetAclVersion(batch.version.clone()));
    }
}

/// Returns the objects for one response, with hashed secrets, and the key of the first that was left out.
fn fill_page<'a>(objects: impl Iterator<Item = &'a AclObject>, bytes_max: usize) -> (Vec<AclObject>, Option<AclKey>) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for object in objects {
        if bytes > bytes_max {
            return (page, Some(object.key()));
        }
        bytes += estimated_bytes(object);
        page.push(object.with_hashed_secret().into_owned());
    }
    (page, None)
}

fn first_key() -> AclKey {
    AclKey::Policy(AclId::MIN)
}

#[cfg(test)]
mod tests;
