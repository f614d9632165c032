//! The part of the log that is held in memory: what is not on the disk yet, and the newest of what is.

use std::collections::VecDeque;
use std::ops::Range;

use super::entry_sizes::EntrySizes;
use super::status::LogStatus;
use crate::types::{Entry, LogId, Vote};

/// Entries held although they are on the disk, so that applying and replicating them reads no disk. Commands are
/// shared with the state machine's queue; a few megabytes at their usual size.
pub(crate) const ENTRIES_MAX: usize = 4096;

/// Bytes of such entries on the disk: what large values take of the memory besides the state.
pub(super) const BYTES_MAX: u64 = 16 << 20;

/// What a log holds, with its newest entries.
#[derive(Debug)]
pub(crate) struct LogTail {
    /// The status when the log was opened, if one was ever stored.
    pub(crate) status: Option<LogStatus>,
    pub(crate) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The last entry removed from the front.
    pub(crate) purged: Option<LogId>,
    /// The last entry, or the last removed one when there is none.
    pub(crate) last: Option<LogId>,
    /// Where the log begins; meaningful while it is not empty.
    pub(super) first: u64,
    /// Of the entries on the disk. Moved by the writer.
    pub(super) sizes: EntrySizes,
    /// The newest entries without a gap, up to `last`.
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

    /// Evicts the oldest entries that are on the disk while there are too many. The tables must have all of these.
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

    /// Removes the entry at `first_removed` and all behind it; `last` is the one before. Returns those that were in memory.
    pub(super) fn truncate(&mut self, first_removed: u64, last: Option<LogId>) -> VecDeque<Entry> {
        self.last = self.last.min(last).max(self.purged);
        self.entries.split_off(self.entries.partition_point(|entry| entry.log_id.index < first_removed))
    }

    /// Removes all entries up to `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            self.entries.pop_front();
        }
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(self.purged);
        self.first = self.first.max(upto.index + 1);
    }

    /// The entries from `from` to before `to`: first the range that only the disk has, then those held here.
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
