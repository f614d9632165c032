//! The key/value table and the commands that modify it.
//!
//! A deleted key leaves a tombstone with its last index, so that neither its own index nor that of any prefix ever
//! decreases. Beyond a limit, the older half of the tombstones is merged into a floor, which is the minimum index of
//! every absent key and every prefix.

mod listing;
mod prefix_trie;
mod shared_deletions;
mod tree_removal;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::View;
use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::topic::{Tombstones, Topic};
use crate::command::CommandRefusal;
use crate::ids::Index;
use crate::kv::{KvChange, KvEntry, KvKey, KvPut, KvPutMode, KvRefusal};
use crate::model::Versioned;
use crate::session::SessionId;

pub use listing::ChangedKey;

use prefix_trie::PrefixTrie;
use shared_deletions::SharedDeletions;

/// The table of keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct KvTable {
    pub(super) entries: MeasuredMap<KvKey, Arc<Versioned<KvEntry>>>,
    /// Deletion indexes of removed keys. The floor applies to prefixes too.
    pub(super) tombstones: Tombstones<KvKey>,
    /// The newest index below each prefix, of keys and tombstones.
    prefix_indexes: PrefixTrie,
    /// The deletions that the copies in other datacenters may still need.
    pub(super) shared_deletions: SharedDeletions,
}

impl KvTable {
    pub(super) fn index_of_key(&self, key: &KvKey) -> Index {
        match self.entries.get(key) {
            Some(entry) => entry.modified,
            None => self.tombstones.index_of(key),
        }
    }

    pub(super) fn index_of_prefix(&self, prefix: &str) -> Index {
        self.prefix_indexes.newest_under(prefix).max(self.tombstones.floor)
    }

    /// Records that the key changed at `index`; whether it still exists follows from the table.
    pub(super) fn set_index(&mut self, key: &KvKey, index: Index) {
        self.prefix_indexes.set_index(key.as_str(), index);
        if self.entries.contains_key(key) {
            self.tombstones.forget(key);
            return;
        }
        let folded = self.tombstones.add(key.clone(), index);
        folded.iter().for_each(|key| self.prefix_indexes.remove(key.as_str()));
    }

    /// Adds an entry of a snapshot to the table.
    pub(super) fn insert_entry(&mut self, entry: Versioned<KvEntry>) {
        self.prefix_indexes.set_index(entry.value.key.as_str(), entry.modified);
        self.entries.insert(entry.value.key.clone(), Arc::new(entry));
    }

    /// The keys and tombstones under `prefix` that follow `after` and have changed after `since`, in ascending order.
    pub(super) fn changed_keys<'a>(
        &'a self,
        prefix: &'a KvKey,
        after: Option<&'a KvKey>,
        since: Index,
    ) -> impl Iterator<Item = KvKey> {
        let names = self.prefix_indexes.changed_after(prefix.as_str(), after.map_or("", KvKey::as_str), since);
        names.filter_map(|name| KvKey::new(name).ok())
    }

    /// The entries whose keys start with `prefix`, in the order of the keys.
    pub(super) fn entries_under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Versioned<KvEntry>>> {
        let entries = self.entries.range(KvKey::range_start(prefix)..);
        entries.take_while(move |(key, _)| key.as_str().starts_with(prefix)).map(|(_, entry)| entry)
    }
}

impl StateChange<'_> {
    /// Applies a change, or rejects it without modifying the state.
    pub(super) fn change_keys(&mut self, change: &KvChange) -> Result<(), CommandRefusal> {
        self.state.require_writable(change)?;
        match change {
            KvChange::Put(put) => self.put_key(put).map_err(|why| CommandRefusal::Kv { key: put.key.clone(), why }),
            KvChange::Delete { key, only_at } => {
                if let Some(entry) = self.state.keys.entries.get(key)
                    && only_at.is_some_and(|index| index != entry.modified)
                {
                    return Err(CommandRefusal::Kv { key: key.clone(), why: KvRefusal::StaleIndex });
                }
                self.remove_key(key);
                Ok(())
            }
            KvChange::DeleteTree(prefix) => {
                self.remove_tree(prefix);
                Ok(())
            }
        }
    }

    fn put_key(&mut self, put: &KvPut) -> Result<(), KvRefusal> {
        let old = self.state.keys.entries.get(&put.key).map(Arc::as_ref);
        let held = old.and_then(|old| old.value.session.as_ref());
        let locked = old.map_or(0, |old| old.value.lock_index);
        let (session, lock_index) = match &put.mode {
            KvPutMode::Always => (held.cloned(), 0),
            KvPutMode::OnlyAt(index) => {
                if old.map_or(Index(0), |old| old.modified) != *index {
                    return Err(KvRefusal::StaleIndex);
                }
                (held.cloned(), 0)
            }
            KvPutMode::Acquire(session) => {
                (Some(session.clone()), self.lock_index_for(&put.key, session, held, locked)?)
            }
            KvPutMode::Release(session) if held == Some(session) => (None, locked),
            KvPutMode::Release(_) => return Err(KvRefusal::NotHeld),
        };

        let KvPut { key, value, flags, .. } = put;
        self.store_key(KvEntry { key: key.clone(), value: value.clone(), flags: *flags, lock_index, session });
        Ok(())
    }

    /// Returns the key's lock index after `session` acquires it, or the reason that it cannot.
    fn lock_index_for(
        &self,
        key: &KvKey,
        session: &SessionId,
        held: Option<&SessionId>,
        locked: u64,
    ) -> Result<u64, KvRefusal> {
        if self.state.sessions.is_delayed(key) {
            return Err(KvRefusal::Delayed);
        }
        if !self.state.sessions.by_id.contains_key(session) {
            return Err(KvRefusal::NoSession(session.clone()));
        }
        match held {
            Some(holder) if holder == session => Ok(locked),
            Some(_) => Err(KvRefusal::Held),
            None => Ok(locked.saturating_add(1)),
        }
    }

    /// Writes an entry, unless it is unchanged.
    pub(super) fn store_key(&mut self, entry: KvEntry) {
        let old = self.state.keys.entries.get(&entry.key).cloned();
        if old.as_ref().is_some_and(|old| old.value == entry) {
            return;
        }

        let before = old.as_ref().and_then(|old| old.value.session.as_ref());
        self.state.sessions.set_key_holder(&entry.key, before, entry.session.as_ref());
        let is_first_change = self.touched.insert(Topic::Key(entry.key.clone()));
        if is_first_change && old.is_none() && !self.is_in_removed_tree(&entry.key) {
            self.new_keys.push(entry.key.clone());
        }

        self.recorder.record_key(old.as_ref().map(|old| &old.value), Some(&entry));
        let created = old.map_or(self.index, |old| old.created);
        let key = entry.key.clone();
        self.state.keys.entries.insert(key, Arc::new(Versioned { value: entry, created, modified: self.index }));
    }

    pub(super) fn remove_key(&mut self, key: &KvKey) {
        let Some(old) = self.state.keys.entries.get(key).cloned() else { return };
        self.touched.insert(Topic::Key(key.clone()));
        self.recorder.record_key(Some(&old.value), None);
        self.state.sessions.set_key_holder(key, old.value.session.as_ref(), None);
        self.state.keys.entries.remove(key);
        self.state.note_shared_deletions(std::slice::from_ref(key), self.index);
    }

    /// A key that was created and removed by the same command was never visible.
    pub(super) fn forget_transient_keys(&mut self) {
        let mut transient = BTreeSet::new();
        for key in std::mem::take(&mut self.new_keys) {
            if !self.state.keys.entries.contains_key(&key) {
                self.touched.remove(&Topic::Key(key.clone()));
                transient.insert(key);
            }
        }
        if !transient.is_empty() {
            self.recorder.forget_keys(&transient);
        }
    }
}

impl super::State {
    /// Rejects a change that could modify the copy of another datacenter's keys.
    pub(super) fn require_writable(&self, change: &KvChange) -> Result<(), CommandRefusal> {
        match change {
            KvChange::Put(KvPut { key, .. }) | KvChange::Delete { key, .. } => {
                self.kv_replication.require_writable(key.as_str(), false)
            }
            KvChange::DeleteTree(prefix) => self.kv_replication.require_writable(prefix, true),
        }
    }

    /// The number of keys.
    pub fn key_count(&self) -> usize {
        self.keys.entries.len()
    }
}

impl<'a> View<'a> {
    /// The entry of a key.
    pub fn kv_entry(self, key: &KvKey) -> Option<&'a Versioned<KvEntry>> {
        if !self.authority().may_read_key(key) {
            return None;
        }
        self.state().keys.entries.get(key).map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use super::super::topic::TOMBSTONES_MAX;
    use super::*;

    #[test]
    fn tombstone_compaction_never_lowers_an_index() {
        let mut keys = KvTable::default();
        let count = TOMBSTONES_MAX as u64 + 1;
        let key = |at: u64| KvKey::new(format!("k/{at}")).unwrap();
        (1..=count).for_each(|at| keys.set_index(&key(at), Index(at)));
        assert!(keys.tombstones.indexes.len() <= TOMBSTONES_MAX / 2 + 1);
        for at in [1, count / 2, count] {
            assert!(keys.index_of_key(&key(at)) >= Index(at));
            assert!(keys.index_of_prefix(key(at).as_str()) >= Index(at));
        }
        assert_eq!(keys.index_of_prefix("k/"), Index(count));
        assert_eq!(keys.index_of_prefix("other"), keys.tombstones.floor);
    }
}
