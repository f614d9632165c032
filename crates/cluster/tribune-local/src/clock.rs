//! The agent's monotonic millisecond clock, anchored to the wall clock at startup.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use tribune_core::Timestamp;

/// A clock that starts at the wall-clock time, so that stored timestamps survive a restart, and then advances
/// monotonically, so that wall-clock adjustments do not expire TTLs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MonotonicClock {
    start: Instant,
    start_ms: u64,
}

impl MonotonicClock {
    pub(crate) fn start() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { start: Instant::now(), start_ms: u64::try_from(wall.as_millis()).unwrap_or(u64::MAX) }
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(self.start_ms).saturating_add(self.start.elapsed())
    }

    /// Returns the first instant at which [`Self::now`] equals `at`.
    pub(crate) fn instant_of(&self, at: Timestamp) -> Instant {
        self.start + Duration::from_millis(at.0.saturating_sub(self.start_ms))
    }
}
