//! Tracks when this server last heard from the leader.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The time of the last contact with the leader, if there was any.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    since: Instant,
    /// Microseconds after `since`, plus one; zero means never.
    micros: AtomicU64,
}

impl LeaderContact {
    pub(crate) fn new() -> Self {
        Self { since: Instant::now(), micros: AtomicU64::new(0) }
    }

    /// Records a message from a leader that has a quorum.
    pub(crate) fn record_contact(&self) {
        self.record_contact_at(Instant::now());
    }

    /// Records a contact in the past, unless a later one is known.
    pub(crate) fn record_contact_at(&self, at: Instant) {
        let micros = u64::try_from(at.saturating_duration_since(self.since).as_micros()).unwrap_or(u64::MAX - 1);
        self.micros.fetch_max(micros + 1, Ordering::Relaxed);
    }

    /// Returns the time since the last contact, or `None` if there was none.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        let micros = self.micros.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.since.elapsed().saturating_sub(Duration::from_micros(micros)))
    }
}
