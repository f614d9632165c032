//! Tracks log growth since the last snapshot.
//!
//! A snapshot is due when the log has grown by its budget or by the size of the last snapshot, whichever is larger.
//! This bounds the log and ensures that writing snapshots never costs more than writing the log did.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::Notify;

use super::tail::LogTail;

/// The log must grow by the last snapshot's size divided by this before the next one, unless that snapshot is small.
const WORTH_DIVISOR: u64 = 4;
const SMALL_BYTES: u64 = 4 << 20;
/// The log counts as short below the last snapshot's size divided by this. Entries written while a snapshot is
/// throttled may have to be replayed at the next start.
const SHORT_DIVISOR: u64 = 2;

/// Log growth counters, shared between clones. No snapshot is due before [`LogGrowth::start_tracking`].
#[derive(Debug, Clone, Default)]
pub(crate) struct LogGrowth(Arc<LogGrowthInner>);

#[derive(Debug, Default)]
struct LogGrowthInner {
    /// Zero until a budget is set.
    budget: AtomicU64,
    /// Bytes of the entries after the position of the last snapshot that was started.
    since: AtomicU64,
    /// Bytes of the earlier entries that no finished snapshot covers, because it is still being written or has failed.
    unsaved: AtomicU64,
    /// Size of the last snapshot, in bytes.
    snapshot: AtomicU64,
    exceeded: Notify,
    tail: Arc<RwLock<LogTail>>,
}

impl LogGrowth {
    pub(super) fn new(tail: Arc<RwLock<LogTail>>) -> Self {
        Self(Arc::new(LogGrowthInner { tail, ..LogGrowthInner::default() }))
    }

    /// Sets the budget, the size of the last snapshot and the bytes written `since` it.
    pub(crate) fn start_tracking(&self, budget: u64, snapshot: u64, since: u64) {
        self.0.budget.store(budget, Ordering::Relaxed);
        self.set_snapshot_bytes(snapshot);
        self.add_written(since);
    }

    /// Returns the bytes by which the log may grow between snapshots, however small they are.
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

    /// Returns the bytes of the entries after the position of the last snapshot that was started.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.0.since.load(Ordering::Relaxed)
    }

    /// Returns whether the growth is small relative to the last snapshot, so that the one in progress may be throttled.
    /// Always false during the first snapshot.
    pub(crate) fn is_short(&self) -> bool {
        self.written_bytes() < self.0.snapshot.load(Ordering::Relaxed) / SHORT_DIVISOR
    }

    /// Whether a snapshot is due.
    pub(crate) fn is_exceeded(&self) -> bool {
        let budget = self.budget();
        let snapshot = self.0.snapshot.load(Ordering::Relaxed);
        budget > 0 && self.written_bytes() >= snapshot.max(budget)
    }

    /// Returns whether the last snapshot that was started has failed or is still being written.
    pub(crate) fn is_snapshot_unfinished(&self) -> bool {
        self.0.unsaved.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the log has grown by a significant fraction of the last snapshot's size. A few writes do not
    /// justify rewriting a large state: at startup, replaying them costs less than loading the snapshot. A
    /// snapshot that has failed is always worth repeating.
    pub(crate) fn is_worth_snapshot(&self) -> bool {
        let snapshot = self.0.snapshot.load(Ordering::Relaxed);
        snapshot <= SMALL_BYTES || self.is_snapshot_unfinished() || self.written_bytes() >= snapshot / WORTH_DIVISOR
    }

    /// Waits until a snapshot may be due.
    pub(crate) async fn wait_exceeded(&self) {
        self.0.exceeded.notified().await;
    }

    /// Restarts the count after the position of a snapshot when that starts, regardless of its outcome, so that a
    /// failed snapshot is not retried on every write.
    pub(crate) fn start_snapshot(&self, position: u64) {
        // Entries are written before they are applied, so the log can be well ahead of the snapshot.
        let tail = self.0.tail.read();
        let later = tail.sizes.sum_bytes(position + 1..u64::MAX);
        let covered = self.0.since.swap(later, Ordering::Relaxed).saturating_sub(later);
        self.0.unsaved.fetch_add(covered, Ordering::Relaxed);
    }

    /// Sets the size of the snapshot that has just been finished.
    pub(crate) fn set_snapshot_bytes(&self, bytes: u64) {
        self.0.snapshot.store(bytes, Ordering::Relaxed);
        self.0.unsaved.store(0, Ordering::Relaxed);
    }

    /// Returns an upper bound on the size of the next snapshot, which may be the one in progress.
    pub(crate) fn next_snapshot_bytes_max(&self) -> u64 {
        self.0.snapshot.load(Ordering::Relaxed) + self.0.unsaved.load(Ordering::Relaxed) + self.written_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_is_larger_of_budget_and_snapshot_size() {
        let growth = LogGrowth::default();
        growth.start_tracking(100, 0, 99);
        assert!(!growth.is_exceeded());
        growth.add_written(1);
        assert!(growth.is_exceeded());
        growth.start_snapshot(1);
        growth.set_snapshot_bytes(1000);
        growth.add_written(999);
        assert!(!growth.is_exceeded(), "a large state is not written for every few writes");
        growth.add_written(1);
        assert!(growth.is_exceeded());
    }

    #[test]
    fn bound_of_next_snapshot_includes_every_entry_that_no_finished_snapshot_covers() {
        let growth = LogGrowth::default();
        growth.start_tracking(100, 1000, 0);
        for index in 1..=5 {
            growth.0.tail.write().sizes.push(index, 100);
            growth.add_written(100);
        }

        growth.start_snapshot(2);
        assert_eq!(growth.next_snapshot_bytes_max(), 1500, "while it is written");
        growth.start_snapshot(3);
        assert_eq!(growth.next_snapshot_bytes_max(), 1500, "after it has failed");
        growth.set_snapshot_bytes(1100);
        assert_eq!(growth.next_snapshot_bytes_max(), 1300, "with two entries after its position");
    }

    #[test]
    fn large_snapshot_requires_proportional_log_growth() {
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
