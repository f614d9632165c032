//! What the source of a replicated prefix sends. The cost of a page depends on its changes, not on the size of the prefix.

use super::copied_value;
use crate::ids::{DatacenterName, Index};
use crate::kv::KvKey;
use crate::kv_replication::{KvCopyFailure, KvCopyPage, KvCopyPosition, KvOrigin, copied_bytes};
use crate::state::State;
use crate::state::checksum::StableChecksum;

impl State {
    /// Returns the origin of the keys if `to` may copy the prefix.
    pub fn kv_origin_for(&self, to: &DatacenterName, prefix: &KvKey) -> Result<KvOrigin, KvCopyFailure> {
        let table = &self.kv_replication;
        let is_granted =
            table.grants.iter().any(|grant| grant.to == *to && prefix.as_str().starts_with(grant.prefix.as_str()));
        let origin = table.origin.filter(|_| is_granted).ok_or(KvCopyFailure::NotAllowed)?;
        // A copy may be incomplete, so it cannot prove that a key is absent. Refusing it also breaks every cycle.
        table.require_no_overlap(prefix).map_err(|_| KvCopyFailure::SourceIsCopy)?;
        Ok(origin)
    }

    /// Returns the page that follows `position`, with about `bytes_max` of keys. The state must be as current as the
    /// leader's. `log` is any text that changes when this datacenter's log starts over or loses its end.
    pub fn kv_copy_page(
        &self,
        to: &DatacenterName,
        prefix: &KvKey,
        position: &KvCopyPosition,
        log: &str,
        bytes_max: u64,
    ) -> Result<KvCopyPage, KvCopyFailure> {
        let origin = self.kv_origin_for(to, prefix)?;
        let epoch = StableChecksum::default().text(log).number(self.restored.at.0).finish();
        let is_of_this_log = position.epoch == epoch && position.since <= self.index;
        let KvCopyPosition { since, pass, .. } =
            if is_of_this_log { position.clone() } else { KvCopyPosition::default() };
        let (after, began) = pass.map_or((None, self.index), |(after, began)| (Some(after), began));

        // Without all tombstones since then, only a list of the keys shows which are gone.
        let is_listing = since == Index(0) || since < self.keys.tombstones.floor;
        let changed_after = if is_listing { Index(0) } else { since };
        let mut changes: Vec<(KvKey, _)> = Vec::new();
        let mut until = None;
        let mut bytes = 0;
        for key in self.keys.changed_keys(prefix, after.as_ref(), changed_after) {
            if bytes >= bytes_max {
                until = changes.last().map(|(last, _)| last.clone());
                break;
            }
            let value = self.keys.entries.get(&key).map(|entry| copied_value(&entry.value));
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
        Ok(KvCopyPage { origin, after, until, is_listing, changes, next })
    }
}
