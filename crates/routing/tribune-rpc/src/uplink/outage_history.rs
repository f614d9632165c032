//! The times at which none of a client agent's servers responded. Pure: time is an argument.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of past outages. That many returns of a crashing server add up to more contact than a cached response
/// may go without being verified.
const PAST_OUTAGES_MAX: usize = 1024;

/// The current outage and the latest that have ended.
#[derive(Default)]
pub(super) struct OutageHistory {
    current_since: Option<Instant>,
    past: VecDeque<Range<Instant>>,
}

impl OutageHistory {
    /// Ends the current outage if the last contact with a server came after its start.
    pub(super) fn note_contact(&mut self, last_contact: Option<Instant>) {
        let (Some(start), Some(contact)) = (self.current_since, last_contact) else { return };
        if contact <= start {
            return;
        }
        self.current_since = None;
        if self.past.len() == PAST_OUTAGES_MAX {
            self.past.pop_front();
        }
        self.past.push_back(start..contact);
    }

    /// Records that no server has responded since this time.
    pub(super) fn note_outage(&mut self, since: Instant) {
        if self.current_since.is_none_or(|start| since < start) {
            self.current_since = Some(since);
        }
    }

    pub(super) fn current_since(&self) -> Option<Instant> {
        self.current_since
    }

    /// Returns how much of the `span` before `end` was part of an outage that has ended.
    pub(super) fn past_outage_time(&self, span: Duration, end: Instant) -> Duration {
        let mut total = Duration::ZERO;
        for outage in &self.past {
            let began_before_end = end.saturating_duration_since(outage.start).min(span);
            total += began_before_end.saturating_sub(end.saturating_duration_since(outage.end));
        }
        total
    }
}
