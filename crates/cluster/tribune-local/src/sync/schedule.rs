//! Decides when the sync runs its next round, and whether that is a full sync. Reads no clock and performs no I/O.
//!
//! ```text
//!    ┌─────────┐ ── a write or a round fails ──▶ ┌───────────────────────┐
//!    │ Regular │                                 │ Retrying { early_at } │
//!    └─────────┘ ◀──── a full sync succeeds ──── └───────────────────────┘
//! ```
//!
//! The caller supplies two adjustments of a delay: `scale` stretches it with the size of the datacenter, and `jitter`
//! adds a random part.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::Backoff;

/// Initial and maximum retry backoff. The maximum is scaled by datacenter size.
pub(super) const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(15);

/// What a round of the sync covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncScope {
    /// The registrations that are known to have changed.
    Changes,
    /// Also every difference that a comparison with the catalog finds.
    Full,
}

/// The timing of the full syncs with the log's catalog.
#[derive(Debug)]
pub(super) struct SyncSchedule {
    phase: SyncPhase,
    /// When the next full sync is due.
    full_at: Instant,
    /// Whether the next round is a full sync even if none is due.
    is_full_sync_wanted: bool,
    backoff: Backoff,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncPhase {
    /// Nothing has failed since the last successful full sync.
    Regular,
    /// A full sync has to make up for a failure.
    Retrying {
        /// When to retry if a server has a provisional catalog. It counts from the start of the failed round, which
        /// that server held while it waited for a leader. A new leader therefore finds a round waiting.
        early_at: Instant,
    },
}

impl SyncSchedule {
    /// Creates a schedule whose first full sync is due at once.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            phase: SyncPhase::Regular,
            full_at: now,
            is_full_sync_wanted: false,
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX),
        }
    }

    /// Returns when the next full sync or deferred output is due.
    pub(super) fn next_round_at(&self, output_due: Option<Instant>) -> Instant {
        output_due.map_or(self.full_at, |due| due.min(self.full_at))
    }

    /// Returns the scope of a round that starts at `now`. That round serves any request for a full sync.
    pub(super) fn start_round(&mut self, now: Instant) -> SyncScope {
        let is_wanted = std::mem::take(&mut self.is_full_sync_wanted);
        if is_wanted || self.full_at <= now { SyncScope::Full } else { SyncScope::Changes }
    }

    /// Makes the next round a full sync, without bringing it forward.
    pub(super) fn want_full_sync(&mut self) {
        self.is_full_sync_wanted = true;
    }

    /// Notes that a server has a provisional catalog, which brings a pending retry forward.
    pub(super) fn note_provisional_catalog(&mut self) {
        if let SyncPhase::Retrying { early_at } = self.phase {
            self.full_at = self.full_at.min(early_at);
        }
    }

    /// Schedules a full sync after a backoff, unless one is due earlier. Only this event lengthens the backoff.
    pub(super) fn note_failed_write(
        &mut self,
        now: Instant,
        scale: impl Fn(Duration) -> Duration,
        jitter: impl FnOnce(Duration) -> Duration,
    ) {
        self.backoff.set_max(scale(RETRY_MAX));
        self.full_at = self.full_at.min(now + jitter(self.backoff.next_delay()));
        // Further failures must not postpone the early retry.
        if self.phase == SyncPhase::Regular {
            self.phase = SyncPhase::Retrying { early_at: now + scale(RETRY_MIN) };
        }
    }

    /// Schedules a full sync after the current backoff, because the round that began at `started` has failed.
    pub(super) fn note_failed_round(
        &mut self,
        started: Instant,
        now: Instant,
        scale: impl Fn(Duration) -> Duration,
        jitter: impl FnOnce(Duration) -> Duration,
    ) {
        self.full_at = now + jitter(self.backoff.delay());
        self.phase = SyncPhase::Retrying { early_at: started + scale(RETRY_MIN) };
    }

    /// Schedules the full sync that follows a successful one.
    pub(super) fn note_full_sync(&mut self, next_at: Instant, has_failed_write: bool) {
        self.phase = SyncPhase::Regular;
        self.full_at = next_at;
        // A round also succeeds if the node's record was rejected, and that retry must keep backing off.
        if !has_failed_write {
            self.backoff.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::identity;

    use super::*;

    /// An event, with times in seconds since the start.
    #[derive(Debug, Clone, Copy)]
    enum ScheduleStep {
        Provisional,
        WriteFailed { at: u64 },
        RoundFailed { started: u64, at: u64 },
        Synced { next: u64 },
        SyncedButRejected { next: u64 },
    }
    use ScheduleStep::{Provisional, RoundFailed, Synced, SyncedButRejected, WriteFailed};

    const SECOND: Duration = Duration::from_secs(1);

    /// Checks when the next full sync is due after these steps, which follow a full sync with the next one at 100.
    #[track_caller]
    fn check(steps: &[ScheduleStep], expected: u64) {
        let start = Instant::now();
        let time = |seconds: u64| start + Duration::from_secs(seconds);
        let mut schedule = SyncSchedule::new(start);
        schedule.note_full_sync(time(100), false);
        for step in steps {
            match *step {
                Provisional => schedule.note_provisional_catalog(),
                WriteFailed { at } => schedule.note_failed_write(time(at), identity, identity),
                RoundFailed { started, at } => schedule.note_failed_round(time(started), time(at), identity, identity),
                Synced { next } => schedule.note_full_sync(time(next), false),
                SyncedButRejected { next } => schedule.note_full_sync(time(next), true),
            }
        }
        assert_eq!(schedule.next_round_at(None), time(expected), "{steps:?}");
    }

    #[test]
    fn round_is_full_when_due_or_wanted() {
        let start = Instant::now();
        let mut schedule = SyncSchedule::new(start);
        assert_eq!(schedule.start_round(start), SyncScope::Full);

        let next = start + SECOND * 60;
        schedule.note_full_sync(next, false);
        assert_eq!(schedule.start_round(start), SyncScope::Changes);

        schedule.want_full_sync();
        assert_eq!(schedule.next_round_at(None), next);
        assert_eq!(schedule.start_round(start), SyncScope::Full);
        assert_eq!(schedule.start_round(start), SyncScope::Changes);
        assert_eq!(schedule.start_round(next), SyncScope::Full);
    }

    #[test]
    fn deferred_output_only_brings_a_round_forward() {
        let start = Instant::now();
        let schedule = SyncSchedule::new(start + SECOND);
        assert_eq!(schedule.next_round_at(Some(start)), start);
        assert_eq!(schedule.next_round_at(Some(start + SECOND * 2)), start + SECOND);
    }

    #[test]
    fn failed_write_never_postpones_a_full_sync() {
        check(&[WriteFailed { at: 10 }], 11);
        check(&[WriteFailed { at: 10 }, WriteFailed { at: 10 }], 11);
        check(&[WriteFailed { at: 100 }], 100);
    }

    #[test]
    fn failed_round_waits_for_the_backoff_without_lengthening_it() {
        check(&[RoundFailed { started: 100, at: 107 }], 108);
        check(&[RoundFailed { started: 10, at: 10 }, RoundFailed { started: 11, at: 11 }], 12);
        check(&[WriteFailed { at: 10 }, RoundFailed { started: 11, at: 11 }], 13);
    }

    #[test]
    fn only_a_full_sync_without_failed_writes_resets_the_backoff() {
        check(&[WriteFailed { at: 10 }, Synced { next: 70 }, WriteFailed { at: 20 }], 21);
        check(&[WriteFailed { at: 10 }, SyncedButRejected { next: 70 }, WriteFailed { at: 20 }], 22);
    }

    #[test]
    fn provisional_catalog_brings_only_a_retry_forward() {
        check(&[Provisional], 100);
        check(&[RoundFailed { started: 10, at: 17 }, Provisional], 11);
        check(&[RoundFailed { started: 10, at: 17 }, WriteFailed { at: 17 }, Provisional], 11);
        check(&[RoundFailed { started: 10, at: 17 }, RoundFailed { started: 18, at: 25 }, Provisional], 19);
        check(&[RoundFailed { started: 10, at: 17 }, Synced { next: 80 }, Provisional], 80);
    }

    #[test]
    fn retries_are_scaled_and_jittered() {
        let start = Instant::now();
        let scale = |span: Duration| span * 2;
        let jitter = |span: Duration| span + SECOND;
        let mut schedule = SyncSchedule::new(start);
        for _ in 0..10 {
            schedule.note_failed_write(start, scale, jitter);
        }

        schedule.note_failed_round(start, start, scale, jitter);
        assert_eq!(schedule.next_round_at(None), start + SECOND * 31);
        schedule.note_provisional_catalog();
        assert_eq!(schedule.next_round_at(None), start + SECOND * 2);
    }
}
