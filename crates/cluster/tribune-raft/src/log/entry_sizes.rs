//! Tracks the on-disk size of each entry. The log is bounded by bytes, because a million small entries may use less
//! space than a hundred large ones.

use std::collections::VecDeque;
use std::ops::Range;

/// Cumulative sizes of a contiguous range of entries. Uses eight bytes per entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntrySizes {
    first: u64,
    /// Cumulative byte offset of the start of the first entry, counted since startup.
    begin: u64,
    /// Cumulative byte offset of the end of each entry.
    ends: VecDeque<u64>,
}

impl EntrySizes {
    /// Appends an entry, which must follow the last one unless there is none.
    pub(super) fn push(&mut self, index: u64, bytes: usize) {
        if self.ends.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.end_index(), "the log must have no gaps");
        self.ends.push_back(self.bytes_before(index) + bytes as u64);
    }

    /// Removes the entry at `first_removed` and all later ones.
    pub(super) fn truncate(&mut self, first_removed: u64) {
        self.ends.truncate(first_removed.saturating_sub(self.first) as usize);
    }

    /// Removes all entries up to `up_to`.
    pub(super) fn purge(&mut self, up_to: u64) {
        let first = (up_to + 1).clamp(self.first, self.end_index());
        self.begin = self.bytes_before(first);
        self.ends.drain(..(first - self.first) as usize);
        self.first = first;
    }

    /// Returns the total size of the entries in a range.
    pub(crate) fn sum_bytes(&self, range: Range<u64>) -> u64 {
        self.bytes_before(range.end).saturating_sub(self.bytes_before(range.start))
    }

    /// Returns the newest entry to purge so that the remaining entries up to `up_to` fit in `bytes_max`, or zero if
    /// they already fit.
    pub(crate) fn newest_over_budget(&self, up_to: u64, bytes_max: u64) -> u64 {
        let too_much = self.bytes_before(up_to.saturating_add(1)).saturating_sub(bytes_max);
        if too_much > self.begin { self.first + self.ends.partition_point(|end| *end < too_much) as u64 } else { 0 }
    }

    /// Returns the end at which the range's entries fit in `bytes_max`. Always keeps at least one entry.
    pub(super) fn limit_range(&self, range: Range<u64>, bytes_max: u64) -> u64 {
        let room = self.bytes_before(range.start) + bytes_max;
        let end = self.first + self.ends.partition_point(|end| *end <= room) as u64;
        if end < self.end_index() { range.end.min(end.max(range.start + 1)) } else { range.end }
    }

    /// Returns the cumulative byte offset of the start of an entry.
    fn bytes_before(&self, index: u64) -> u64 {
        let position = index.clamp(self.first, self.end_index()) - self.first;
        position.checked_sub(1).and_then(|last| self.ends.get(last as usize)).copied().unwrap_or(self.begin)
    }

    /// Returns the index of the next entry.
    pub(super) fn end_index(&self) -> u64 {
        self.first + self.ends.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entries 5 to 9 of 10, 20, 30, 40 and 50 bytes.
    fn sizes() -> EntrySizes {
        let mut sizes = EntrySizes::default();
        (5..10).for_each(|index| sizes.push(index, 10 * (index as usize - 4)));
        sizes
    }

    #[test]
    fn byte_budget_limits_ranges_from_either_end() {
        let sizes = sizes();
        let from = 8;
        let until = 6;
        assert_eq!((sizes.sum_bytes(0..100), sizes.sum_bytes(6..8), sizes.sum_bytes(from..until)), (150, 50, 0));
        for (up_to, bytes_max, expected) in [(9, 150, 0), (9, 149, 5), (9, 90, 7), (9, 0, 9), (7, 50, 5), (100, 50, 8)]
        {
            assert_eq!(sizes.newest_over_budget(up_to, bytes_max), expected, "{up_to} {bytes_max}");
        }
        for (range, bytes_max, expected) in
            [(5..9, 60, 8), (5..9, 5, 6), (5..9, 1000, 9), (8..20, 90, 20), (8..20, 89, 9)]
        {
            assert_eq!(sizes.limit_range(range.clone(), bytes_max), expected, "{range:?} {bytes_max}");
        }
    }

    #[test]
    fn purge_and_truncate_drop_sizes() {
        let mut sizes = sizes();
        sizes.purge(5);
        sizes.truncate(8);
        assert_eq!(sizes.sum_bytes(0..100), 50);
        sizes.push(8, 7);
        sizes.purge(100);
        assert_eq!((sizes.first, sizes.sum_bytes(0..100), sizes.newest_over_budget(100, 0)), (9, 0, 0));
        sizes.truncate(3);
        sizes.push(101, 1);
        assert_eq!(sizes.sum_bytes(101..102), 1);
    }
}
