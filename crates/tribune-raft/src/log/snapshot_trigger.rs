//! Tracks log growth since the last snapshot.
//!
//! A snapshot is due when the log has grown by its budget or by the size of the last snapshot, whichever is larger.
//! This bounds the log and ensures that writing snapshots never costs more than writing the log did.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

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
    /// Bytes written to the log since the last snapshot started.
    since: AtomicU64,
    /// Size of the last snapshot, in bytes.
    snapshot: AtomicU64,
    exceeded: Notify,
}

impl LogGrowth {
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

    /// Returns the bytes written to the log since the last snapshot started.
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

    /// Returns whether the log has grown by a significant fraction of the last snapshot's size. A few writes do not
    /// justify rewriting a large state: at startup, replaying them costs less than loading the snapshot.
    pub(crate) fn is_worth_snapshot(&self) -> bool {
        let snapshot = self.0.snapshot.load(Ordering::Relaxed);
        snapshot <= SMALL_BYTES || self.written_bytes() >= snapshot / WORTH_DIVISOR
    }

    /// Waits until a snapshot may be due.
    pub(crate) async fn wait_exceeded(&self) {
        self.0.exceeded.notified().await;
    }

    /// Resets the count when a snapshot starts, regardless of its outcome, so that a failed snapshot is not retried on
    /// every write.
    pub(crate) fn reset_written(&self) {
        self.0.since.store(0, Ordering::Relaxed);
    }

    /// Sets the size of the last snapshot.
    pub(crate) fn set_snapshot_bytes(&self, bytes: u64) {
        self.0.snapshot.store(bytes, Ordering::Relaxed);
    }

    /// Returns an upper bound on the size of the next snapshot.
    pub(crate) fn next_snapshot_bytes_max(&self) -> u64 {
        self.0.snapshot.load(Ordering::Relaxed) + self.written_bytes()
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
        growth.reset_written();
        growth.set_snapshot_bytes(1000);
        growth.add_written(999);
        assert!(!growth.is_exceeded(), "a large state is not written for every few writes");
        growth.add_written(1);
        assert!(growth.is_exceeded());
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
