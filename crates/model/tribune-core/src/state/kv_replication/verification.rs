//! Compares a copy with its source. The leader does this before it proposes a page, so no command depends on it.

use super::{StagedChanges, copied_value, keys_in};
use crate::kv::KvKey;
use crate::kv_replication::{
    KvChecksum, KvCopiedValue, KvCopy, KvCopyFailure, KvCopyPage, KvCopyPosition, KvResumption, KvSourceSummary,
    copied_bytes,
};
use crate::state::State;
use crate::state::checksum::StableChecksum;
use crate::time::Timestamp;

impl State {
    /// Decides how a copy of this state goes on from `position`. Takes time in proportion to the size of its keys.
    pub fn resume_kv_copy(&self, copy: &KvCopy, position: &KvCopyPosition, source: &KvSourceSummary) -> KvResumption {
        let visible = self.kv_copy_checksum(copy, &StagedChanges::default());
        let has_staged = keys_in(&self.kv_replication.staged, &copy.subscription.prefix, None, None).next().is_some();
        if source.checksum == Some(visible) && !has_staged {
            return KvResumption::Equal;
        }
        if position.is_continued_by(&source.position) {
            return KvResumption::Continue;
        }
        let has_same_keys = source.checksum.is_some_and(|checksum| checksum.keys == visible.keys);
        if has_same_keys || may_replace_keys(copy, source) { KvResumption::List } else { KvResumption::Freeze }
    }

    /// Returns the checksum that a copy of this state would have with a page applied and published.
    pub fn kv_checksum_after(&self, copy: &KvCopy, page: &KvCopyPage) -> Result<KvChecksum, KvCopyFailure> {
        let mut copy = copy.clone();
        let mut staged = self.kv_replication.staged.clone();
        self.stage_page(&mut copy, &mut staged, page, Timestamp::default())?;
        Ok(self.kv_copy_checksum(&copy, &staged))
    }

    fn kv_copy_checksum(&self, copy: &KvCopy, staged: &StagedChanges) -> KvChecksum {
        let prefix = &copy.subscription.prefix;
        let mut checksum = KvChecksum::default();
        let mut add = |key: &KvKey, value: &KvCopiedValue| {
            checksum.add(key, value);
            if copy.session_keys.contains(key) {
                checksum.add_session_key(key);
            }
        };
        for entry in self.keys.entries_under(prefix.as_str()) {
            if !staged.contains_key(&entry.value.key) {
                add(&entry.value.key, &copied_value(&entry.value));
            }
        }
        for (key, value) in keys_in(staged, prefix, None, None) {
            if let Some(value) = value {
                add(key, value);
            }
        }
        checksum
    }
}

/// Returns whether a copy may take the keys of a source whose history does not continue its position.
fn may_replace_keys(copy: &KvCopy, source: &KvSourceSummary) -> bool {
    // Before the first copy is complete, the prefix has no keys, or keys that the operator has given up.
    let Some(completed_at) = copy.completed_at else { return true };
    // A restore of this datacenter has erased the position. The keys are of the source's present history if they were
    // copied after its last restore.
    if copy.position == KvCopyPosition::default() {
        return source.restored_seconds < completed_at.0 / 1000;
    }
    copy.position == KvCopyPosition::REPLACEABLE
}

/// Each part is a sum, so that the order of the keys does not matter.
impl KvChecksum {
    pub(crate) fn add(&mut self, key: &KvKey, value: &KvCopiedValue) {
        let own =
            StableChecksum::default().text(key.as_str()).number(value.flags).bytes(value.value.as_bytes()).finish();
        self.keys = self.keys.wrapping_add(own);
        self.bytes += copied_bytes(key, Some(value));
    }

    pub(super) fn add_session_key(&mut self, key: &KvKey) {
        self.session_keys = self.session_keys.wrapping_add(StableChecksum::default().text(key.as_str()).finish());
    }
}
