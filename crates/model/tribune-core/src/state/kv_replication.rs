//! The grants and copies of replicated prefixes, and the commands that change them. `source` builds the pages that
//! this module applies, and `verification` compares a copy with its source.

mod source;
mod verification;

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use imbl::OrdSet;

use super::State;
use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::tables::PersistentMap;
use crate::command::CommandRefusal;
use crate::ids::Index;
use crate::kv::{KvEntry, KvKey, KvRefusal};
use crate::kv_replication::{
    KV_COPIES_MAX, KV_GRANTS_MAX, KV_SESSION_KEYS_PER_PART, KvCopiedValue, KvCopy, KvCopyFailure, KvCopyPage,
    KvCopyPosition, KvGrant, KvOrigin, KvReplicationChange, KvReplicationRecord, KvReplicationRefusal, KvSubscription,
    copied_bytes,
};
use crate::time::Timestamp;

/// Changes that readers do not see yet. Each differs from the visible key, and `None` deletes it.
type StagedChanges = MeasuredMap<KvKey, Option<KvCopiedValue>>;

/// What a datacenter lets others copy, and what it copies from them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct KvReplicationTable {
    origin: Option<KvOrigin>,
    grants: OrdSet<KvGrant>,
    /// By their prefixes, of which no two overlap.
    copies: PersistentMap<KvKey, KvCopy>,
    staged: StagedChanges,
}

impl KvReplicationTable {
    /// Returns the size of the keys that readers do not see yet.
    pub(super) fn staged_bytes(&self) -> u64 {
        self.staged.bytes()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = KvReplicationRecord> + '_ {
        let origin = self.origin.map(KvReplicationRecord::Origin);
        let grants = self.grants.iter().cloned().map(KvReplicationRecord::Grant);
        let copies = self.copies.values().flat_map(copy_records);
        let staged = self.staged.iter().map(|(key, value)| KvReplicationRecord::Staged(key.clone(), value.clone()));
        origin.into_iter().chain(grants).chain(copies).chain(staged)
    }

    pub(super) fn insert_record(&mut self, record: KvReplicationRecord) {
        match record {
            KvReplicationRecord::Origin(origin) => self.origin = Some(origin),
            KvReplicationRecord::Grant(grant) => drop(self.grants.insert(grant)),
            KvReplicationRecord::Copy(copy) => match self.copies.get_mut(&copy.subscription.prefix) {
                Some(first) => first.session_keys.extend(copy.session_keys),
                None => drop(self.copies.insert(copy.subscription.prefix.clone(), copy)),
            },
            KvReplicationRecord::Staged(key, value) => drop(self.staged.insert(key, value)),
        }
    }

    /// Rejects a local write to a copied key or, if `is_prefix`, to a prefix that could have one.
    pub(super) fn require_writable(&self, name: &str, is_prefix: bool) -> Result<(), CommandRefusal> {
        for KvCopy { subscription: KvSubscription { prefix, source, .. }, .. } in self.copies.values() {
            if name.starts_with(prefix.as_str()) || (is_prefix && prefix.as_str().starts_with(name)) {
                let key = KvKey::new(name).unwrap_or_else(|_| prefix.clone());
                let why = KvRefusal::Replicated { prefix: prefix.clone(), source: source.clone() };
                return Err(CommandRefusal::Kv { key, why });
            }
        }
        Ok(())
    }

    fn require_no_overlap(&self, wanted: &KvKey) -> Result<(), KvReplicationRefusal> {
        for (prefix, copy) in &self.copies {
            if wanted.as_str().starts_with(prefix.as_str()) || prefix.as_str().starts_with(wanted.as_str()) {
                let from = copy.subscription.source.clone();
                return Err(KvReplicationRefusal::Overlap { prefix: prefix.clone(), from });
            }
        }
        Ok(())
    }

    /// Removes and returns the staged changes of a prefix.
    fn take_staged(&mut self, prefix: &KvKey) -> Vec<(KvKey, Option<KvCopiedValue>)> {
        let mut taken = Vec::new();
        for (key, value) in keys_in(&self.staged, prefix, None, None) {
            taken.push((key.clone(), value.clone()));
        }
        for (key, _) in &taken {
            self.staged.remove(key);
        }
        taken
    }
}

impl State {
    /// Returns the prefixes that other datacenters may copy.
    pub fn kv_grants(&self) -> impl Iterator<Item = &KvGrant> {
        self.kv_replication.grants.iter()
    }

    /// Returns the prefixes that this datacenter copies.
    pub fn kv_copies(&self) -> impl Iterator<Item = &KvCopy> {
        self.kv_replication.copies.values()
    }

    /// Returns the copy with exactly this prefix.
    pub fn kv_copy(&self, prefix: &KvKey) -> Option<&KvCopy> {
        self.kv_replication.copies.get(prefix)
    }

    /// Returns the table after a change, without publishing a complete page. Building it aside lets a refusal at any
    /// point leave the state as it is.
    pub(super) fn plan_kv_replication(
        &self,
        change: &KvReplicationChange,
    ) -> Result<KvReplicationTable, KvReplicationRefusal> {
        let mut table = KvReplicationTable::clone(&self.kv_replication);
        match change {
            KvReplicationChange::Allow(grant, origin) => {
                table.require_no_overlap(&grant.prefix)?;
                table.origin.get_or_insert(*origin);
                table.grants.insert(grant.clone());
                if table.grants.len() > KV_GRANTS_MAX {
                    return Err(KvReplicationRefusal::TooMany(KV_GRANTS_MAX));
                }
            }
            KvReplicationChange::Revoke(grant) => {
                table.grants.remove(grant).ok_or(KvReplicationRefusal::NotFound)?;
            }
            KvReplicationChange::Add { subscription, may_replace } => {
                self.add_copy(&mut table, subscription, *may_replace)?;
            }
            KvReplicationChange::Remove(prefix) => {
                table.copies.remove(prefix).ok_or(KvReplicationRefusal::NotFound)?;
                table.take_staged(prefix);
            }
            KvReplicationChange::Copy { prefix, revision, page, at } => {
                let copy = table.copies.get_mut(prefix).filter(|copy| copy.revision == *revision);
                let copy = copy.ok_or(KvReplicationRefusal::Superseded)?;
                self.stage_page(copy, &mut table.staged, page, *at).map_err(KvReplicationRefusal::Page)?;
            }
        }
        Ok(table)
    }

    fn add_copy(
        &self,
        table: &mut KvReplicationTable,
        subscription: &KvSubscription,
        may_replace: bool,
    ) -> Result<(), KvReplicationRefusal> {
        let prefix = &subscription.prefix;
        if let Some(copy) = table.copies.get_mut(prefix)
            && copy.subscription.source == subscription.source
            && copy.subscription.origin == subscription.origin
        {
            copy.subscription.bytes_max = subscription.bytes_max;
            return Ok(());
        }

        let replaced = table.copies.remove(prefix);
        table.take_staged(prefix);
        table.require_no_overlap(prefix)?;
        if table.copies.len() >= KV_COPIES_MAX {
            return Err(KvReplicationRefusal::TooMany(KV_COPIES_MAX));
        }
        let mut bytes = 0;
        for entry in self.keys.entries_under(prefix.as_str()) {
            if entry.value.session.is_some() {
                return Err(KvReplicationRefusal::Locked(entry.value.key.clone()));
            }
            bytes += copied_bytes(&entry.value.key, Some(&copied_value(&entry.value)));
        }
        if !may_replace && (bytes > 0 || replaced.is_some()) {
            return Err(KvReplicationRefusal::HasKeys);
        }

        let copy = KvCopy {
            subscription: subscription.clone(),
            revision: self.index,
            position: KvCopyPosition::default(),
            is_staging: false,
            bytes,
            completed_at: None,
            session_keys: OrdSet::new(),
        };
        table.copies.insert(prefix.clone(), copy);
        Ok(())
    }

    /// Adds a page to the staged changes. The source may be hostile, so nothing outside the prefix is accepted.
    fn stage_page(
        &self,
        copy: &mut KvCopy,
        staged: &mut StagedChanges,
        page: &KvCopyPage,
        at: Timestamp,
    ) -> Result<(), KvCopyFailure> {
        check_page(page, &copy.subscription)?;
        let changes = self.changes_in_page(page, &copy.subscription.prefix, staged);

        let mut bytes = copy.bytes;
        for (key, value) in changes {
            let size = |value: Option<&KvCopiedValue>| value.map_or(0, |_| copied_bytes(&key, value));
            let visible = self.keys.entries.get(&key).map(|entry| copied_value(&entry.value));
            // A deleted key stays in the set for as long as readers see it.
            if value.is_some() || visible.is_none() {
                copy.session_keys.remove(&key);
            }
            let before = staged.remove(&key).unwrap_or_else(|| visible.clone());
            bytes = (bytes + size(value.as_ref())).saturating_sub(size(before.as_ref()));
            if value != visible {
                staged.insert(key, value);
            }
        }
        // A page that frees space is accepted, because keys that are being replaced may exceed the limit.
        if bytes > copy.subscription.bytes_max && (bytes > copy.bytes || page.is_complete()) {
            return Err(KvCopyFailure::TooLarge);
        }

        copy.bytes = bytes;
        self.record_staged_page(copy, staged, page, at);
        Ok(())
    }

    /// Returns the changes of a page. A listing also deletes the visible and staged keys in its range that it omits.
    fn changes_in_page(
        &self,
        page: &KvCopyPage,
        prefix: &KvKey,
        staged: &StagedChanges,
    ) -> Vec<(KvKey, Option<KvCopiedValue>)> {
        let mut changes = page.changes.clone();
        if page.is_listing {
            let after = page.after.as_ref();
            let until = page.until.as_ref();
            let visible = keys_in(&self.keys.entries, prefix, after, until).map(|(key, _)| key);
            for key in visible.chain(keys_in(staged, prefix, after, until).map(|(key, _)| key)) {
                if page.changes.binary_search_by(|(listed, _)| listed.cmp(key)).is_err() {
                    changes.push((key.clone(), None));
                }
            }
        }
        changes
    }

    /// Updates the session keys and the progress of a copy, once the changes of a page are staged.
    fn record_staged_page(&self, copy: &mut KvCopy, staged: &StagedChanges, page: &KvCopyPage, at: Timestamp) {
        let prefix = &copy.subscription.prefix;
        for key in &page.session_keys {
            let exists = staged.get(key).map_or_else(|| self.keys.entries.contains_key(key), Option::is_some);
            if exists && key.as_str().starts_with(prefix.as_str()) {
                copy.session_keys.insert(key.clone());
            }
        }
        copy.revision = self.index;
        copy.position = page.next.clone();
        copy.is_staging = !page.is_complete();
        if page.is_complete() {
            copy.completed_at = Some(at);
            for (deleted, _) in keys_in(staged, prefix, None, None).filter(|(_, value)| value.is_none()) {
                copy.session_keys.remove(deleted);
            }
        }
    }
}

impl StateChange<'_> {
    /// Applies a change, or rejects it without modifying the state. Returns whether anything has changed.
    pub(super) fn change_kv_replication(&mut self, change: &KvReplicationChange) -> Result<bool, KvReplicationRefusal> {
        let mut table = self.state.plan_kv_replication(change)?;
        let is_changed = if let KvReplicationChange::Copy { prefix, page, .. } = change {
            if page.is_complete() {
                self.publish(table.take_staged(prefix));
            }
            true
        } else {
            table != *self.state.kv_replication
        };
        if let KvReplicationChange::Allow(..) | KvReplicationChange::Revoke(_) = change {
            self.state.keys.shared_deletions.note_changed_grants();
        }
        self.state.kv_replication = Arc::new(table);
        Ok(is_changed)
    }

    /// Ends the grants of removed datacenters, so that a later one of the same name does not inherit them.
    pub(super) fn revoke_kv_grants_of_removed(&mut self) {
        for grant in self.state.kv_replication.grants.clone() {
            if self.state.federation.datacenter(&grant.to).is_some_and(|entry| entry.is_removed) {
                Arc::make_mut(&mut self.state.kv_replication).grants.remove(&grant);
                self.state.keys.shared_deletions.note_changed_grants();
            }
        }
    }

    fn publish(&mut self, changes: Vec<(KvKey, Option<KvCopiedValue>)>) {
        for (key, change) in changes {
            match change {
                Some(KvCopiedValue { value, flags }) => {
                    self.store_key(KvEntry { key, value, flags, lock_index: 0, session: None });
                }
                None => self.remove_key(&key),
            }
        }
    }
}

/// Returns the record of a copy without its session keys, followed by one for each part of those.
fn copy_records(copy: &KvCopy) -> Vec<KvReplicationRecord> {
    let with = |session_keys| KvReplicationRecord::Copy(KvCopy { session_keys, ..copy.clone() });
    let mut records = vec![with(OrdSet::new())];
    let keys: Vec<KvKey> = copy.session_keys.iter().cloned().collect();
    for part in keys.chunks(KV_SESSION_KEYS_PER_PART) {
        records.push(with(part.iter().cloned().collect()));
    }
    records
}

/// Refuses a page that has another origin, names a key outside the prefix, or is not strictly sorted.
fn check_page(page: &KvCopyPage, subscription: &KvSubscription) -> Result<(), KvCopyFailure> {
    let prefix = &subscription.prefix;
    if page.origin != subscription.origin {
        return Err(KvCopyFailure::OtherOrigin);
    }
    let mut named = page.changes.iter().map(|(key, _)| key).chain(&page.after).chain(&page.until);
    if !named.all(|key| key.as_str().starts_with(prefix.as_str()))
        || !page.changes.is_sorted_by(|(one, _), (next, _)| one < next)
    {
        return Err(KvCopyFailure::InvalidPage);
    }
    Ok(())
}

fn copied_value(entry: &KvEntry) -> KvCopiedValue {
    KvCopiedValue { value: entry.value.clone(), flags: entry.flags }
}

/// Returns the part of a map that is in a range of a prefix. `after` must have that prefix.
fn keys_in<'a, V: Clone>(
    map: &'a PersistentMap<KvKey, V>,
    prefix: &'a KvKey,
    after: Option<&KvKey>,
    until: Option<&'a KvKey>,
) -> impl Iterator<Item = (&'a KvKey, &'a V)> + use<'a, V> {
    let start = after.map_or_else(|| Included(prefix.clone()), |after| Excluded(after.clone()));
    map.range::<_, KvKey>((start, Unbounded))
        .take_while(move |(key, _)| key.as_str().starts_with(prefix.as_str()) && until.is_none_or(|last| *key <= last))
}

/// Returns a record for a restore at `index`, after which every key is compared with the source.
pub(super) fn rebase_record(mut record: KvReplicationRecord, index: Index) -> KvReplicationRecord {
    if let KvReplicationRecord::Copy(copy) = &mut record {
        copy.revision = index;
        copy.position = KvCopyPosition::default();
    }
    record
}

#[cfg(test)]
mod tests;
