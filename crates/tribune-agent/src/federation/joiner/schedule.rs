//! Decides when the WAN joiner tries again, and when it gives up. It performs no I/O.
//!
//! ```text
//!          ── names to try ──▶         ── retry_max failures in a row ──▶
//!   Idle                       Trying                                     the joiner gives up
//!          ◀── none are left ──
//! ```

use std::time::Duration;

use tracing::debug;
use tribune_core::Backoff;

use crate::config::settings::JoinSettings;

/// Initial backoff after an attempt.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff. With the time for an attempt, a datacenter rejoins within 35 s.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(25);
/// Maximum backoff before the first join. The other side does not know this datacenter yet, so it cannot call.
const FIRST_JOIN_PAUSE_MAX: Duration = Duration::from_secs(3);

/// The attempts of one server to join other datacenters.
pub(super) struct WanJoinSchedule {
    phase: WanJoinPhase,
    backoff: Backoff,
    /// Whether `retry_join_wan` has entries. Otherwise only the names in an invitation are tried.
    is_configured: bool,
    retry_interval: Duration,
    retry_max: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WanJoinPhase {
    /// There are no names to try.
    Idle,
    /// `attempts` counts the consecutive failures that apply toward `retry_max`.
    Trying { attempts: u64 },
}

/// How an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WanJoinOutcome {
    /// Nothing has failed, or the federation has other members.
    NotIsolated,
    /// A name or an address has failed, and this datacenter is alone.
    Isolated,
    /// The same in a migration, in which the others may run Consul for weeks.
    IsolatedInMigration,
}

/// What the joiner does after an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WanJoinStep {
    RetryAfter(Duration),
    GiveUp { attempts: u64 },
}

impl WanJoinSchedule {
    pub(super) fn new(joining: &JoinSettings) -> Self {
        Self {
            phase: WanJoinPhase::Idle,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            is_configured: !joining.retry_join.is_empty(),
            retry_interval: joining.retry_interval,
            retry_max: joining.retry_max,
        }
    }

    /// Returns whether the failure in the status is the joiner's. Otherwise it is that of a pending invitation.
    pub(super) fn owns_failure(&self) -> bool {
        self.is_configured || self.attempts() > 0
    }

    /// Notes that there are no names to try.
    pub(super) fn note_idle(&mut self) {
        if self.phase != WanJoinPhase::Idle {
            debug!("pausing WAN joins because no name is left to try");
        }
        self.phase = WanJoinPhase::Idle;
        self.backoff.reset();
    }

    /// Notes how an attempt has ended, and returns what follows.
    pub(super) fn note_attempt(&mut self, outcome: WanJoinOutcome) -> WanJoinStep {
        let attempts = match outcome {
            WanJoinOutcome::Isolated => self.attempts() + 1,
            WanJoinOutcome::NotIsolated | WanJoinOutcome::IsolatedInMigration => 0,
        };
        self.phase = WanJoinPhase::Trying { attempts };
        // The limit belongs to `retry_join_wan`, so the names in an invitation alone never end the agent.
        if self.is_configured && self.retry_max.is_some_and(|max| attempts >= max) {
            return WanJoinStep::GiveUp { attempts };
        }

        // With a limit, shorter pauses would use up the attempts sooner.
        let is_urgent = outcome != WanJoinOutcome::NotIsolated && self.retry_max.is_none();
        let pause_max = if is_urgent { FIRST_JOIN_PAUSE_MAX } else { PAUSE_MAX };
        self.backoff.set_max(self.retry_interval.min(pause_max));
        let pause = self.backoff.next_delay();
        debug!(?outcome, attempts, ?pause, "finished an attempt to join other datacenters");
        WanJoinStep::RetryAfter(pause)
    }

    fn attempts(&self) -> u64 {
        match self.phase {
            WanJoinPhase::Idle => 0,
            WanJoinPhase::Trying { attempts } => attempts,
        }
    }
}

#[cfg(test)]
mod tests {
    use WanJoinOutcome::{Isolated, IsolatedInMigration, NotIsolated};

    use super::*;

    fn settings(retry_max: Option<u64>) -> JoinSettings {
        JoinSettings {
            retry_join: vec!["dc2.example".to_owned()],
            retry_interval: Duration::from_secs(30),
            retry_max,
            rejoin_after_leave: false,
        }
    }

    /// Returns the pause in seconds after each outcome.
    fn pauses(schedule: &mut WanJoinSchedule, outcomes: &[WanJoinOutcome]) -> String {
        let mut steps = Vec::new();
        for outcome in outcomes {
            steps.push(match schedule.note_attempt(*outcome) {
                WanJoinStep::RetryAfter(pause) => pause.as_secs().to_string(),
                WanJoinStep::GiveUp { attempts } => format!("ends after {attempts}"),
            });
        }
        steps.join(" ")
    }

    #[test]
    fn pauses_and_giving_up_follow_the_outcomes() {
        let cases = [
            (None, vec![NotIsolated; 7], "1 2 4 8 16 25 25"),
            (None, vec![Isolated; 4], "1 2 3 3"),
            (None, vec![IsolatedInMigration; 4], "1 2 3 3"),
            (Some(4), vec![Isolated; 4], "1 2 4 ends after 4"),
            (Some(2), vec![IsolatedInMigration; 4], "1 2 4 8"),
            (Some(2), vec![Isolated, NotIsolated, Isolated, Isolated], "1 2 4 ends after 2"),
        ];
        for (retry_max, outcomes, expected) in cases {
            let mut schedule = WanJoinSchedule::new(&settings(retry_max));
            assert_eq!(pauses(&mut schedule, &outcomes), expected, "{retry_max:?} {outcomes:?}");
        }
    }

    #[test]
    fn retry_interval_limits_the_pause() {
        let joining = JoinSettings { retry_interval: Duration::from_secs(2), ..settings(None) };
        assert_eq!(pauses(&mut WanJoinSchedule::new(&joining), &[Isolated; 3]), "1 2 2");
    }

    #[test]
    fn idle_time_resets_the_attempts_and_the_backoff() {
        let mut schedule = WanJoinSchedule::new(&settings(Some(3)));
        assert_eq!(pauses(&mut schedule, &[Isolated; 2]), "1 2");
        schedule.note_idle();
        assert!(schedule.owns_failure());
        assert_eq!(pauses(&mut schedule, &[Isolated; 2]), "1 2");
    }

    #[test]
    fn an_invitation_alone_never_gives_up_and_owns_only_its_failures() {
        let mut schedule = WanJoinSchedule::new(&JoinSettings { retry_join: Vec::new(), ..settings(Some(1)) });
        assert!(!schedule.owns_failure());
        assert_eq!(pauses(&mut schedule, &[Isolated; 2]), "1 2");
        assert!(schedule.owns_failure());
        schedule.note_idle();
        assert!(!schedule.owns_failure());
    }
}
