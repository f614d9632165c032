//! The deletions under each prefix that other datacenters may copy.
//!
//! All keys share one limit for tombstones, so deletions elsewhere would push out those that a copy still needs, and
//! the whole prefix would have to be listed. Each granted prefix therefore has tombstones of its own too. They are only
//! in memory: after a restart they begin with what the snapshot has.

use super::KvTable;
use crate::ids::Index;
use crate::kv::KvKey;
use crate::state::State;
use crate::state::tables::PersistentMap;
use crate::state::topic::{TOMBSTONES_MAX, Tombstones};

/// The tombstones of each granted prefix. A prefix gets them at the first deletion of any key, because until then the
/// common ones are as good.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct SharedDeletions {
    by_prefix: PersistentMap<KvKey, Tombstones<KvKey>>,
    has_current_grants: bool,
}

/// States with the same tables are equal, however much they remember of the way there.
impl PartialEq for SharedDeletions {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl SharedDeletions {
    pub(in crate::state) fn note_changed_grants(&mut self) {
        self.has_current_grants = false;
    }
}

impl State {
    /// Records the deletion of `keys`, which are in ascending order. Call it before they get their common tombstones,
    /// which may push out others.
    pub(super) fn note_shared_deletions(&mut self, keys: &[KvKey], index: Index) {
        if !self.keys.shared_deletions.has_current_grants {
            self.keys.shared_deletions = self.shared_deletions_for_grants();
        }
        let by_prefix = &mut self.keys.shared_deletions.by_prefix;
        let is_affected = |prefix: &&KvKey| !keys_with_prefix(keys, prefix).is_empty();
        let prefixes: Vec<KvKey> = by_prefix.keys().filter(is_affected).cloned().collect();
        for prefix in prefixes {
            let deleted = keys_with_prefix(keys, &prefix);
            let own = by_prefix.entry(prefix).or_default();
            if deleted.len() > TOMBSTONES_MAX {
                own.merge_all(index);
                continue;
            }
            for key in deleted {
                own.add(key.clone(), index);
            }
        }
    }

    fn shared_deletions_for_grants(&self) -> SharedDeletions {
        let mut by_prefix = PersistentMap::default();
        for grant in self.kv_grants() {
            let kept = self.keys.shared_deletions.by_prefix.get(&grant.prefix).cloned();
            let tombstones = || kept.unwrap_or_else(|| self.keys.tombstones_under(&grant.prefix));
            by_prefix.entry(grant.prefix.clone()).or_insert_with(tombstones);
        }
        SharedDeletions { by_prefix, has_current_grants: true }
    }
}

impl KvTable {
    /// Returns the keys under `prefix` that follow `after`, were deleted after `since` and have lost their common
    /// tombstone, in ascending order. Returns `None` if some of them are no longer known.
    pub(in crate::state) fn deletions_without_tombstone(
        &self,
        prefix: &KvKey,
        after: Option<&KvKey>,
        since: Index,
    ) -> Option<Vec<KvKey>> {
        if since >= self.tombstones.floor {
            return Some(Vec::new());
        }
        let mut granted = self.shared_deletions.by_prefix.iter();
        let (_, own) =
            granted.find(|(outer, own)| prefix.as_str().starts_with(outer.as_str()) && since >= own.floor)?;

        let mut deleted = Vec::new();
        for (key, index) in &own.indexes {
            let is_wanted = *index > since && key.as_str().starts_with(prefix.as_str()) && Some(key) > after;
            if is_wanted && !self.entries.contains_key(key) && !self.tombstones.indexes.contains_key(key) {
                deleted.push(key.clone());
            }
        }
        Some(deleted)
    }

    fn tombstones_under(&self, prefix: &KvKey) -> Tombstones<KvKey> {
        let mut own = Tombstones::default();
        own.floor = self.tombstones.floor;
        let following = self.tombstones.indexes.range::<_, KvKey>(prefix.clone()..);
        for (key, index) in following.take_while(|(key, _)| key.as_str().starts_with(prefix.as_str())) {
            own.add(key.clone(), *index);
        }
        own
    }
}

/// Returns the part of the ascending `keys` that starts with `prefix`.
fn keys_with_prefix<'a>(keys: &'a [KvKey], prefix: &KvKey) -> &'a [KvKey] {
    let following = &keys[keys.partition_point(|key| key < prefix)..];
    &following[..following.partition_point(|key| key.as_str().starts_with(prefix.as_str()))]
}
