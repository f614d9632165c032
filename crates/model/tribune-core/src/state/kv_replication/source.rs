//! What the source of a replicated prefix sends. The cost of a page depends on its changes, not on the size of the prefix.

use super::copied_value;
use crate::ids::{DatacenterName, Index};
use crate::kv::{KvEntry, KvKey};
use crate::kv_replication::{
    KvChecksum, KvCopyFailure, KvCopyPage, KvCopyPosition, KvOrigin, KvSourcePage, KvSourceRequest, KvSourceSummary,
    copied_bytes,
};
use crate::session::SessionBehavior;
use crate::state::State;
use crate::state::checksum::StableChecksum;

impl State {
    /// Returns the origin of the keys if `to` may copy the prefix.
    pub fn kv_origin_for(&self, to: &DatacenterName, prefix: &KvKey) -> Result<KvOrigin, KvCopyFailure> {
        // The keys are only a copy of Consul's then, and may be outdated.
        if self.takeover.is_consul_in_charge() {
            return Err(KvCopyFailure::Unreachable);
        }
        let table = &self.kv_replication;
        let is_granted =
            table.grants.iter().any(|grant| grant.to == *to && prefix.as_str().starts_with(grant.prefix.as_str()));
        let origin = match table.origin {
            Some(origin) if is_granted => origin,
            _ => return Err(KvCopyFailure::NotAllowed),
        };
        // A copy may be incomplete, so it cannot prove that a key is absent. Refusing it also breaks every cycle.
        table.require_no_overlap(prefix).map_err(|_| KvCopyFailure::SourceIsCopy)?;
        Ok(origin)
    }

    /// Describes a prefix without its keys. The checksum takes time in proportion to their size.
    pub fn kv_source_summary(&self, request: KvSourceRequest<'_>) -> Result<KvSourceSummary, KvCopyFailure> {
        Ok(KvSourceSummary {
            origin: self.kv_origin_for(request.to, request.prefix)?,
            position: KvCopyPosition { epoch: self.kv_epoch(request.log), since: self.index, pass: None },
            restored_seconds: self.restored.seconds,
            checksum: request.wants_checksum.then(|| self.kv_source_checksum(request.prefix)),
        })
    }

    /// Returns the pages that follow `position` and complete this state, each with about `page_bytes` of keys. If that
    /// takes more than `pages_max`, or a pass is under way, returns only the first: any later state will do for the next.
    pub fn kv_source_pages(
        &self,
        request: KvSourceRequest<'_>,
        position: &KvCopyPosition,
        page_bytes: u64,
        pages_max: usize,
    ) -> Result<Vec<KvSourcePage>, KvCopyFailure> {
        let mut pages = Vec::new();
        let mut position = position.clone();
        while pages.len() < pages_max {
            let page = self.kv_copy_page(request.to, request.prefix, &position, request.log, page_bytes)?;
            position = page.next.clone();
            let completes_state = position.pass.is_none() && position.since == self.index;
            let is_resumed = pages.is_empty() && page.after.is_some();
            let wants_checksum = completes_state && request.wants_checksum;
            let checksum = wants_checksum.then(|| self.kv_source_checksum(request.prefix));
            pages.push(KvSourcePage { page, completes_state, checksum });
            if completes_state || is_resumed {
                return Ok(pages);
            }
        }
        pages.truncate(1);
        Ok(pages)
    }

    /// Returns the page that follows `position`, with about `bytes_max` of keys. See [`KvSourceRequest`] for the rest.
    pub fn kv_copy_page(
        &self,
        to: &DatacenterName,
        prefix: &KvKey,
        position: &KvCopyPosition,
        log: &str,
        bytes_max: u64,
    ) -> Result<KvCopyPage, KvCopyFailure> {
        let origin = self.kv_origin_for(to, prefix)?;
        let epoch = self.kv_epoch(log);
        let is_of_this_log = position.epoch == epoch && position.since <= self.index;
        let KvCopyPosition { since, pass, .. } =
            if is_of_this_log { position.clone() } else { KvCopyPosition::default() };
        let (after, began) = pass.map_or((None, self.index), |(after, began)| (Some(after), began));

        // Without all deletions since then, only a list of the keys shows which are gone.
        let deleted = self.keys.deletions_without_tombstone(prefix, after.as_ref(), since);
        let is_listing = since == Index(0) || deleted.is_none();
        let changed_after = if is_listing { Index(0) } else { since };
        let changed = self.keys.changed_keys(prefix, after.as_ref(), changed_after);
        let mut changes: Vec<(KvKey, _)> = Vec::new();
        let mut session_keys = Vec::new();
        let mut until = None;
        let mut bytes = 0;
        for key in merge_ascending(changed, deleted.unwrap_or_default()) {
            if bytes >= bytes_max {
                until = changes.last().map(|(last, _)| last.clone());
                break;
            }
            let entry = self.keys.entries.get(&key).map(|entry| &entry.value);
            if entry.is_some_and(|entry| self.ends_with_session(entry)) {
                session_keys.push(key.clone());
            }
            let value = entry.map(copied_value);
            if value.is_some() || !is_listing {
                bytes += copied_bytes(&key, value.as_ref());
                changes.push((key, value));
            }
        }

        let next = match &until {
            Some(last) => KvCopyPosition { epoch, since, pass: Some((last.clone(), began)) },
            // The first page of a pass has the oldest state, so the next request asks for everything since.
            None => KvCopyPosition { epoch, since: began, pass: None },
        };
        Ok(KvCopyPage { origin, after, until, is_listing, changes, session_keys, next })
    }

    fn kv_epoch(&self, log: &str) -> u64 {
        StableChecksum::default().text(log).number(self.restored.at.0).finish()
    }

    fn kv_source_checksum(&self, prefix: &KvKey) -> KvChecksum {
        let mut checksum = KvChecksum::default();
        for entry in self.keys.entries_under(prefix.as_str()) {
            checksum.add(&entry.value.key, &copied_value(&entry.value));
            if self.ends_with_session(&entry.value) {
                checksum.add_session_key(&entry.value.key);
            }
        }
        checksum
    }

    fn ends_with_session(&self, entry: &KvEntry) -> bool {
        let holder = entry.session.as_ref().and_then(|id| self.sessions.by_id.get(id));
        holder.is_some_and(|session| session.value.behavior == SessionBehavior::Delete)
    }
}

/// Merges two ascending sequences that have no key in common.
fn merge_ascending(one: impl Iterator<Item = KvKey>, other: Vec<KvKey>) -> impl Iterator<Item = KvKey> {
    let mut one = one.peekable();
    let mut other = other.into_iter().peekable();
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some(first), Some(second)) if second < first => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}
