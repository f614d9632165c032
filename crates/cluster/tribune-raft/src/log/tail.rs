//! The in-memory tail of the log: entries not yet on disk, plus the most recently written ones.

use std::collections::VecDeque;
use std::ops::Range;

use super::entry_sizes::EntrySizes;
use super::status::LogStatus;
use crate::types::{Entry, LogId, Vote};

/// Maximum number of written entries to cache, so that applying and replicating them needs no disk reads. Commands are
/// shared with the state machine's queue and typically total a few megabytes.
pub(crate) const ENTRIES_MAX: usize = 4096;

/// Maximum on-disk size of the cached entries. Bounds the memory that large values use in addition to the state.
pub(super) const BYTES_MAX: u64 = 16 << 20;

/// The log's metadata and its newest entries.
#[derive(Debug, Default)]
pub(crate) struct LogTail {
    /// The status when the log was opened, if one was ever stored.
    pub(crate) status: Option<LogStatus>,
    pub(crate) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The last purged entry.
    pub(crate) purged: Option<LogId>,
    /// The last entry, or the last purged one if the log is empty.
    pub(crate) last: Option<LogId>,
    /// The first index. Meaningful only if the log is not empty.
    pub(super) first: u64,
    /// Sizes of the entries on disk. Updated by the writer.
    pub(super) sizes: EntrySizes,
    /// The newest entries, contiguous up to `last`.
    pub(crate) entries: VecDeque<Entry>,
}

impl LogTail {
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        if self.last == self.purged {
            self.first = first.log_id.index;
        }
        self.last = Some(last.log_id);
        self.entries.extend(entries.iter().cloned());
    }

    /// Evicts the oldest written entries until the cache is within its limits. They must all be in the tables.
    pub(super) fn evict_oldest(&mut self) {
        let written_end = self.sizes.end_index();
        let beyond = self.sizes.newest_over_budget(written_end, BYTES_MAX);
        while let Some(oldest) = self.entries.front()
            && oldest.log_id.index < written_end
            && (self.entries.len() > ENTRIES_MAX || oldest.log_id.index <= beyond)
        {
            self.entries.pop_front();
        }
    }

    /// Removes the entry at `first_removed` and all later ones; `last` is the preceding entry. Returns the removed
    /// entries that were cached.
    pub(super) fn truncate(&mut self, first_removed: u64, last: Option<LogId>) -> VecDeque<Entry> {
        self.last = self.last.min(last).max(self.purged);
        self.entries.split_off(self.entries.partition_point(|entry| entry.log_id.index < first_removed))
    }

    /// Removes all entries up to `up_to`.
    pub(super) fn purge(&mut self, up_to: LogId) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= up_to.index) {
            self.entries.pop_front();
        }
        self.purged = self.purged.max(Some(up_to));
        self.last = self.last.max(self.purged);
        self.first = self.first.max(up_to.index + 1);
    }

    /// Splits `from..to` into the range that must be read from disk and the cached entries that follow it.
    pub(super) fn read_range(&self, from: u64, to: u64) -> (Range<u64>, Vec<Entry>) {
        let from = from.max(self.first);
        let to = to.min(self.last.map_or(0, |last| last.index + 1));
        if from >= to {
            return (0..0, Vec::new());
        }
        let held_from = self.entries.front().map_or(to, |oldest| oldest.log_id.index.min(to));
        let skip = from.saturating_sub(held_from) as usize;
        let take = to.saturating_sub(from.max(held_from)) as usize;
        let recent = self.entries.iter().skip(skip).take(take).cloned().collect();
        let older = if from < held_from { from..held_from } else { 0..0 };
        (older, recent)
    }
}
