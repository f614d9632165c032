//! Metrics for log writes. Consul uses different names on the leader and on followers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Gauge, Histogram, gauge, histogram};

/// Log commit metrics.
#[derive(Debug)]
pub(crate) struct AppendMetrics {
    leads: Arc<AtomicBool>,
    commit: Histogram,
    entries: Histogram,
    dispatch: Histogram,
    dispatched_entries: Gauge,
    follow: Histogram,
}

impl AppendMetrics {
    /// `leads` indicates whether the server is the leader at the time of a commit.
    pub(crate) fn new(leads: Arc<AtomicBool>) -> Self {
        Self {
            leads,
            commit: histogram!("raft.boltdb.storeLogs"),
            entries: histogram!("raft.boltdb.logsPerBatch"),
            dispatch: histogram!("raft.leader.dispatchLog"),
            dispatched_entries: gauge!("raft.leader.dispatchNumLogs"),
            follow: histogram!("raft.rpc.appendEntries.storeLogs"),
        }
    }

    /// Records a commit. It may contain no entries, only a vote or a purge.
    pub(crate) fn record_commit(&self, entries: usize, elapsed: Duration) {
        let elapsed = elapsed.as_secs_f64() * 1e3;
        self.commit.record(elapsed);
        self.entries.record(entries as f64);
        if entries == 0 {
            return;
        }
        if self.leads.load(Ordering::Relaxed) {
            self.dispatch.record(elapsed);
            self.dispatched_entries.set(entries as f64);
        } else {
            self.follow.record(elapsed);
        }
    }
}
