//! The readers' view of the history: an immutable value, republished after each batch.

use std::sync::Arc;

use tribune_core::Timestamp;

use crate::cursor::HistoryCursor;
use crate::segment::{ClosedSegment, SegmentRecords};
use crate::status_times::StatusTimes;

/// A snapshot of the retained history. Cloning is O(1).
#[derive(Debug, Clone, Default)]
pub(crate) struct Timeline {
    /// All segments but the newest, oldest first.
    pub(crate) closed: imbl::Vector<Arc<ClosedSegment>>,
    /// The records of the newest segment.
    pub(crate) newest: SegmentRecords,
    /// The position after the newest change.
    pub(crate) end: HistoryCursor,
    /// The oldest position from which the history is complete.
    pub(crate) floor: HistoryCursor,
    /// The time after which no change has been dropped, if any has. Gaps do not count, because they have records.
    pub(crate) retained_since: Option<Timestamp>,
    pub(crate) status_times: StatusTimes,
}

impl Timeline {
    /// Returns the index of the first record in the newest segment that ends after this position.
    pub(crate) fn newest_after(&self, after: HistoryCursor) -> usize {
        let mut low = 0;
        let mut high = self.newest.len();
        while low < high {
            let middle = low + (high - low) / 2;
            if self.newest[middle].end() <= after { low = middle + 1 } else { high = middle }
        }
        low
    }
}
