//! Decides when the next of several identical calls to another datacenter starts. Pure: time is an argument.
//!
//! Waiting for the running call would cost a caller up to a round trip. So the calls overlap, and callers share one
//! only if they arrive within a small part of it. However many they are, the number of calls per round trip is thus
//! bounded. Calls with large responses do not overlap, because their copies would delay each other on a thin line.

use std::time::Duration;

use tokio::time::Instant;

/// Number of calls that may start in the time that one takes.
const STARTS_PER_CALL: u32 = 16;
/// Minimum time between two starts, which applies while the duration of a call is unknown.
const START_GAP_MIN: Duration = Duration::from_millis(2);
/// Maximum number of calls that overlap. It leaves room for calls that take longer than the last one.
const OVERLAPPING_CALLS_MAX: usize = 20;

/// What a response costs the line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ResponseWeight {
    /// A few packets.
    #[default]
    Light,
    /// Enough to fill a thin line.
    Heavy,
}

/// The recent calls for one key.
#[derive(Debug, Default)]
pub(super) struct CallPace {
    /// The ID and the start of each running call, oldest first.
    running: Vec<(u64, Instant)>,
    last_duration: Duration,
    last_weight: ResponseWeight,
}

impl CallPace {
    /// Returns the time until the next call may start, or `None` if it must not overlap with the running ones.
    pub(super) fn next_delay(&self, now: Instant) -> Option<Duration> {
        let (Some((_, oldest)), Some((_, newest))) = (self.running.first(), self.running.last()) else {
            return Some(Duration::ZERO);
        };
        if self.last_weight == ResponseWeight::Heavy || self.running.len() >= OVERLAPPING_CALLS_MAX {
            return None;
        }
        let duration = self.last_duration.max(now.saturating_duration_since(*oldest));
        let gap = (duration / STARTS_PER_CALL).max(START_GAP_MIN);
        Some((*newest + gap).saturating_duration_since(now))
    }

    pub(super) fn note_start(&mut self, id: u64, now: Instant) {
        self.running.push((id, now));
    }

    /// Records the response to a running call.
    pub(super) fn note_response(&mut self, id: u64, weight: ResponseWeight, now: Instant) {
        if let Some((_, started)) = self.running.iter().find(|(running, _)| *running == id) {
            self.last_duration = now.saturating_duration_since(*started);
            self.last_weight = weight;
        }
    }

    /// Forgets a call that has completed or was canceled.
    pub(super) fn note_end(&mut self, id: u64) {
        self.running.retain(|(running, _)| *running != id);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }
}
