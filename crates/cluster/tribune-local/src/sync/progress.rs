//! Tracks whether the agent's results reach the catalog.
//!
//! Only the read that starts a full sync can begin a stall. Every failed write is followed by such a read, and a write
//! may also fail because of one registration or of the servers' disks, which says nothing about this agent.

use std::time::Duration;

use tokio::time::Instant;

/// How long an agent tries to reach a leader before it counts as stalled. It covers an election.
pub const SYNC_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the catalog has the agent's results.
#[derive(Debug, Clone, Copy, Default)]
pub struct SyncProgress {
    /// Whether a full sync, with the log or a provisional catalog, has completed since the agent started.
    pub has_synced: bool,
    unanswered_since: Option<Instant>,
    /// Whether a leader has answered after a stall, but does not have the results yet.
    is_catching_up: bool,
}

impl SyncProgress {
    /// The progress of an agent that has nothing to deliver.
    pub(crate) const COMPLETE: Self = Self { has_synced: true, unanswered_since: None, is_catching_up: false };

    /// Returns whether no leader has answered for [`SYNC_STALL_TIMEOUT`], and no full sync has completed since.
    pub fn is_stalled(&self) -> bool {
        self.is_catching_up || self.unanswered_since.is_some_and(|since| since.elapsed() >= SYNC_STALL_TIMEOUT)
    }

    pub(super) fn note_read(&mut self) {
        self.unanswered_since.get_or_insert_with(Instant::now);
    }

    pub(super) fn note_answer(&mut self) {
        self.is_catching_up = self.is_stalled();
        self.unanswered_since = None;
    }

    /// Notes the end of a full sync, which counts only if its read was answered.
    pub(super) fn note_full_sync(&mut self) {
        if self.unanswered_since.is_none() {
            *self = Self::COMPLETE;
        }
    }
}
