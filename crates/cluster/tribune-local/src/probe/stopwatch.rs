//! The time that a probe has taken, without its lookups. A dead name server delays each of them by five seconds, which
//! says nothing about the target.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::NAME_LOOKUP_TIMEOUT;

/// Runs from its creation, and stands still during lookups for up to [`NAME_LOOKUP_TIMEOUT`] in total.
pub(super) struct ProbeStopwatch {
    started: Instant,
    finished_lookups: Duration,
    lookup_started: Option<Instant>,
}

impl Default for ProbeStopwatch {
    fn default() -> Self {
        Self { started: Instant::now(), finished_lookups: Duration::ZERO, lookup_started: None }
    }
}

impl ProbeStopwatch {
    pub(super) fn start_lookup(&mut self) {
        self.lookup_started = Some(Instant::now());
    }

    pub(super) fn finish_lookup(&mut self) {
        if let Some(started) = self.lookup_started.take() {
            self.finished_lookups += started.elapsed();
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        let now = Instant::now();
        let lookups = self.finished_lookups + self.lookup_started.map_or(Duration::ZERO, |started| now - started);
        (now - self.started).saturating_sub(lookups.min(NAME_LOOKUP_TIMEOUT))
    }
}
