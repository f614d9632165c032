//! How much the log has grown since the last snapshot.
//!
//! A snapshot is due when the log has grown by its budget or by as much as the last snapshot took, whichever is more:
//! so the log stays within bounds, and writing snapshots never costs more than writing the log did.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// The part of the last snapshot by which the log grows at least before the next one, unless it is a small one.
const WORTH_DIVISOR: u64 = 4;
const SMALL_BYTES: u64 = 4 << 20;
/// The part of the last snapshot below which the log counts as short. What a snapshot's pauses add to it, the next start
/// may have to apply.
const SHORT_DIVISOR: u64 = 2;

/// Clones share their counters. Until [`LogGrowth::start_tracking`] no snapshot is due.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogGrowth(Arc<LogGrowthInner>);

#[derive(Debug, Default)]
struct LogGrowthInner {
    /// Zero while there is none.
    budget: AtomicU64,
    /// Bytes written to the log since the last snapshot was begun.
    since: AtomicU64,
    /// Bytes of the last snapshot.
    snapshot: AtomicU64,
    exceeded: Notify,
}

impl LogGrowth {
    /// Sets the budget; the last snapshot takes `snapshot` bytes, and `since` have been written after it.
    pub(crate) fn start_tracking(&self, budget: u64, snapshot: u64, since: u64) {
        self.0.budget.store(budget, Ordering::Relaxed);
        self.set_snapshot_bytes(snapshot);
        self.add_written(since);
    }

    /// Bytes by which the log may grow between two snapshots, however small these are.
    pub(crate) fn budget(&self) -> u64 {
        self.0.budget.load(Ordering::Relaxed)
    }

    /// Counts bytes that were written to the log.
    pub(crate) fn add_written(&self, bytes: u64) {
        self.0.since.fetch_add(bytes, Ordering::Relaxed);
        if self.is_exceeded() {
            self.0.exceeded.notify_one();
        }
    }

    /// Bytes written to the log since the last snapshot was begun.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.0.since.load(Ordering::Relaxed)
    }

    /// Whether that is little beside the last snapshot, so that the one under way may take its time. Never during the first.
    pub(crate) fn is_short(&self) -> bool {
        self.written_bytes() < self.0.snapshot.load(Ordering::Relaxed) / SHORT_DIVISOR
    }

    /// Whether a snapshot is due.
    pub(crate) fn is_exceeded(&self) -> bool {
        let (budget, snapshot) = (self.budget(), self.0.snapshot.load(Ordering::Relaxed));
        budget > 0 && self.written_bytes() >= snapshot.max(budget)
    }

    /// Whether the log has grown by a good part of what the last snapshot takes. A large state is not written because of a
    /// few writes; the rest of the log costs the next start less than the snapshot does.
    pub(crate) fn is_worth_snapshot(&self) -> bool {
        let snapshot = self.0.snapshot.load(Ordering::Relaxed);
        snapshot <= SMALL_BYTES || self.written_bytes() >= snapshot / WORTH_DIVISOR
    }

    /// Waits until one may be due.
    pub(crate) async fn wait_exceeded(&self) {
        self.0.exceeded.notified().await;
    }

    /// Starts counting anew because a snapshot is begun, whether it succeeds or not: one that fails is not tried again
    /// at every write.
    pub(crate) fn reset_written(&self) {
        self.0.since.store(0, Ordering::Relaxed);
    }

    /// Sets the size of the last snapshot.
    pub(crate) fn set_snapshot_bytes(&self, bytes: u64) {
        self.0.snapshot.store(bytes, Ordering::Relaxed);
    }

    /// Bytes that the next snapshot takes at most.
    pub(crate) fn next_snapshot_bytes_max(&self) -> u64 {
        self.0.snapshot.load(Ordering::Relaxed) + self.written_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_by_the_budget_or_by_its_own_size_whichever_is_more() {
        let growth = LogGrowth::default();
        growth.start_tracking(100, 0, 99);
        assert!(!growth.is_exceeded());
        growth.add_written(1);
        assert!(growth.is_exceeded());
        growth.reset_written();
        growth.set_snapshot_bytes(1000);
        growth.add_written(999);
        assert!(!growth.is_exceeded(), "a large state is not written for every few writes");
        growth.add_written(1);
        assert!(growth.is_exceeded());
    }

    #[test]
    fn a_large_snapshot_waits_until_the_log_has_grown_by_a_part_of_it() {
        let growth = LogGrowth::default();
        growth.set_snapshot_bytes(SMALL_BYTES);
        assert!(growth.is_worth_snapshot());
        growth.set_snapshot_bytes(2 * SMALL_BYTES);
        growth.add_written(SMALL_BYTES / 2 - 1);
        assert!(!growth.is_worth_snapshot());
        growth.add_written(1);
        assert!(growth.is_worth_snapshot());
    }
}
