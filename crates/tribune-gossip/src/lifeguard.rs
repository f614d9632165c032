//! What keeps one bad link or one overloaded node from declaring others failed. Pure: time is an argument.
//!
//! * [`Awareness`] is this node's awareness of its own health, as in Lifeguard: the worse, the longer its
//!   timeouts.
//! * [`IsolationDetector`] is whether it receives anything at all: an isolated node waits longer before it
//!   declares others failed.
//! * [`MassFailureDetector`] sees when many members fail at once, which is more often a fault of the network
//!   than of all of them, and turns on the [`MassFailureGuard`].

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// The worst health score; timeouts are multiplied by one more.
const SCORE_MAX: u32 = 8;

/// The most by which the suspicion timeout is multiplied.
const SUSPICION_FACTOR_MAX: u32 = 3;

/// Fewer failures than this are never a mass failure.
const MASS_FAILURES_MIN: usize = 3;

/// Most failures that are remembered.
const RECENT_FAILURES_MAX: usize = 16_384;

/// The local health score of Lifeguard: 0 is healthy.
#[derive(Debug, Default)]
pub(crate) struct Awareness {
    score: u32,
}

impl Awareness {
    /// A probe was answered: packets pass in both directions.
    pub(crate) fn probe_answered(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// This node suspected a member that is alive, or had to refute a suspicion.
    pub(crate) fn increase_score(&mut self) {
        self.score = (self.score + 1).min(SCORE_MAX);
    }

    /// The suspicion timeout, scaled by the score.
    pub(crate) fn scale_suspicion_timeout(&self, time: Duration) -> Duration {
        time * (self.score + 1).min(SUSPICION_FACTOR_MAX)
    }

    /// A time of the probing, scaled by the score.
    pub(crate) fn scale_timeout(&self, time: Duration) -> Duration {
        time * (self.score + 1)
    }

    pub(crate) fn score(&self) -> u32 {
        self.score
    }
}

/// Detects that this node receives nothing from the others.
#[derive(Debug)]
pub(crate) struct IsolationDetector {
    last_contact: Instant,
}

impl IsolationDetector {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last_contact: now }
    }

    /// Something was received from another member.
    pub(crate) fn record_contact(&mut self, now: Instant) {
        self.last_contact = now;
    }

    /// Whether the fault is more likely here than at the others: several are known, and nothing was received from any
    /// of them for a time in which this node probed some. With one or two others there is nothing to compare.
    pub(crate) fn is_isolated(&self, now: Instant, others: usize, probe_interval: Duration) -> bool {
        others >= 3 && now.duration_since(self.last_contact) > probe_interval * 5 / 2
    }
}

/// The mass-failure guard: whether the catalog should follow the status of the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MassFailureGuard {
    /// Members fail one by one, if at all.
    Off,
    /// Many members failed at once: more than a quarter of them, at least three, within seconds. The catalog keeps its
    /// last good answers until the members return or the guard is released.
    On {
        /// Since when.
        since: Instant,
        /// How many of those members are still failed.
        failed: usize,
    },
}

/// Members that failed recently, and whether that is a mass failure.
#[derive(Debug)]
pub(crate) struct MassFailureDetector<K> {
    window: Duration,
    duration_max: Duration,
    recent: VecDeque<(Instant, K)>,
    /// Members that failed together, while the guard is on.
    still_failed: BTreeSet<K>,
    since: Option<Instant>,
}

impl<K: Ord + Copy> MassFailureDetector<K> {
    pub(crate) fn new(window: Duration, bound: Duration) -> Self {
        Self { window, duration_max: bound, recent: VecDeque::new(), still_failed: BTreeSet::new(), since: None }
    }

    /// A member failed; `active` members, this node included, are left.
    pub(crate) fn record_failure(&mut self, now: Instant, who: K, active: usize) {
        self.drop_old_failures(now);
        if self.recent.len() < RECENT_FAILURES_MAX {
            self.recent.push_back((now, who));
        }
        if self.since.is_some() {
            self.still_failed.insert(who);
        } else if is_mass_failure(self.recent.len(), active) {
            self.since = Some(now);
            self.still_failed = self.recent.iter().map(|(_, who)| *who).collect();
        }
    }

    /// A member is back, has left, or was removed.
    pub(crate) fn clear_failure(&mut self, who: K, active: usize) {
        self.recent.retain(|(_, failed)| *failed != who);
        if self.still_failed.remove(&who) && !is_mass_failure(self.still_failed.len(), active) {
            self.release_guard();
        }
    }

    /// Drops old failures, and releases the guard once it has been on for too long.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.drop_old_failures(now);
        if self.since.is_some_and(|since| now.duration_since(since) >= self.duration_max) {
            self.release_guard();
        }
    }

    pub(crate) fn guard(&self) -> MassFailureGuard {
        match self.since {
            Some(since) => MassFailureGuard::On { since, failed: self.still_failed.len() },
            None => MassFailureGuard::Off,
        }
    }

    fn release_guard(&mut self) {
        self.since = None;
        self.still_failed.clear();
        // Members that are still failed were counted already; they do not turn on the guard again.
        self.recent.clear();
    }

    fn drop_old_failures(&mut self, now: Instant) {
        while self.recent.front().is_some_and(|(at, _)| now.duration_since(*at) > self.window) {
            self.recent.pop_front();
        }
    }
}

/// Whether more than a quarter of the members failed.
fn is_mass_failure(failed: usize, active: usize) -> bool {
    failed >= MASS_FAILURES_MIN && failed * 4 > active + failed
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(10);
    const BOUND: Duration = Duration::from_secs(180);

    fn second(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn a_node_in_trouble_gives_more_time_and_recovers() {
        let mut awareness = Awareness::default();
        let time = Duration::from_secs(1);
        assert_eq!(awareness.scale_timeout(time), time);
        for _ in 0..20 {
            awareness.increase_score();
        }
        assert_eq!((awareness.score(), awareness.scale_timeout(time)), (8, time * 9));
        awareness.increase_score();
        for _ in 0..8 {
            awareness.probe_answered();
        }
        assert_eq!(awareness.scale_timeout(time), time);
    }

    #[test]
    fn who_hears_nobody_judges_nobody() {
        let start = Instant::now();
        let mut isolation = IsolationDetector::new(start);
        let interval = Duration::from_secs(1);
        assert!(!isolation.is_isolated(second(start, 2), 5, interval));
        assert!(isolation.is_isolated(second(start, 3), 5, interval));
        assert!(!isolation.is_isolated(second(start, 3), 2, interval), "with two others it may well be them");
        isolation.record_contact(second(start, 3));
        assert!(!isolation.is_isolated(second(start, 4), 5, interval));
    }

    #[test]
    fn single_failures_do_not_brake() {
        let start = Instant::now();
        let mut failures = MassFailureDetector::new(WINDOW, BOUND);
        for number in 0..20 {
            failures.record_failure(second(start, number * 11), number, 20);
            assert_eq!(failures.guard(), MassFailureGuard::Off);
        }
        let mut failures = MassFailureDetector::new(WINDOW, BOUND);
        failures.record_failure(start, 1, 2);
        failures.record_failure(start, 2, 1);
        assert_eq!(failures.guard(), MassFailureGuard::Off, "two of three: the number says nothing yet");
    }

    #[test]
    fn many_failures_at_once_brake_until_enough_return() {
        let start = Instant::now();
        let mut failures = MassFailureDetector::new(WINDOW, BOUND);
        for number in 0..5 {
            failures.record_failure(second(start, number), number, 15 - number as usize);
        }
        assert_eq!(failures.guard(), MassFailureGuard::On { since: second(start, 4), failed: 5 });
        failures.record_failure(second(start, 5), 5, 10);
        failures.clear_failure(0, 11);
        assert!(matches!(failures.guard(), MassFailureGuard::On { failed: 5, .. }));
        failures.clear_failure(1, 12);
        assert_eq!(failures.guard(), MassFailureGuard::Off, "a quarter and no more is away");
    }

    #[test]
    fn the_brake_does_not_hold_for_ever() {
        let start = Instant::now();
        let mut failures = MassFailureDetector::new(WINDOW, BOUND);
        for number in 0..8 {
            failures.record_failure(start, number, 15 - number as usize);
        }
        failures.tick(second(start, 179));
        assert!(matches!(failures.guard(), MassFailureGuard::On { .. }));
        failures.tick(second(start, 180));
        assert_eq!(failures.guard(), MassFailureGuard::Off);
        failures.clear_failure(3, 9);
        assert_eq!(failures.guard(), MassFailureGuard::Off);
    }
}
