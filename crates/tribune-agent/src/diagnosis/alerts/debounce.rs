//! Measures how long a problem has lasted and how long it has been gone, so that one that comes and goes is one alert.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::ROUND_PAUSE;
use super::causes::CheckName;

/// How much slower a problem's time runs down than up. One that is there for more than a fifth of the time is posted.
const DECAY_DIVISOR: u32 = 4;
/// A problem that returns within this time after it has disappeared is flapping.
const FLAP_GAP_MAX: Duration = Duration::from_secs(5 * 60);

/// The key of an alert, and for critical checks one of them. Each check has its own time, because a rolling deployment
/// makes one after another critical.
pub(super) type OnsetId = (String, Option<CheckName>);

/// A leaky bucket for each problem that is not posted yet.
#[derive(Default)]
pub(super) struct ProblemOnsets(BTreeMap<OnsetId, Duration>);

/// The interruptions of the problems that are posted, or recently were.
#[derive(Default)]
pub(super) struct ProblemAbsences(BTreeMap<String, ProblemAbsence>);

#[derive(Default)]
struct ProblemAbsence {
    /// When the problem has disappeared, unless it is there.
    since: Option<Instant>,
    /// The longest time after which it has returned.
    longest_gap: Duration,
    /// The last of its critical checks.
    check: Option<CheckName>,
}

impl ProblemOnsets {
    /// Accounts for the time since the last round. An absent problem keeps a part of its time if it `may_flap`.
    pub(super) fn update(&mut self, present: BTreeSet<OnsetId>, elapsed: Duration, may_flap: impl Fn(&str) -> bool) {
        self.0.retain(|id, lasted| {
            if present.contains(id) {
                *lasted += elapsed;
                return true;
            }
            *lasted = lasted.saturating_sub(elapsed / DECAY_DIVISOR);
            !lasted.is_zero() && may_flap(&id.0)
        });
        // The first sighting counts like any other, or a series of brief failures would never add up.
        for id in present {
            self.0.entry(id).or_insert(ROUND_PAUSE);
        }
    }

    /// Returns the time that a problem has lasted at least. It may have begun just before its first sighting.
    pub(super) fn lasted(&self, id: &OnsetId) -> Duration {
        self.0.get(id).copied().unwrap_or_default().saturating_sub(ROUND_PAUSE)
    }
}

impl ProblemAbsences {
    /// Notes that the problem of an open alert is there.
    pub(super) fn note_present(&mut self, key: &str, check: Option<&CheckName>, now: Instant) {
        let absence = self.0.entry(key.to_owned()).or_default();
        if let Some(since) = absence.since.take() {
            absence.longest_gap = absence.longest_gap.max((now - since).min(FLAP_GAP_MAX));
        }
        absence.check = check.cloned();
    }

    /// Notes that the problem of an open alert is not there, and returns for how long it has been gone.
    pub(super) fn note_absent(&mut self, key: &str, now: Instant) -> Duration {
        now - *self.0.entry(key.to_owned()).or_default().since.get_or_insert(now)
    }

    /// Returns how long a problem must be gone before its end is posted, if that is `usual` for one that is not flapping.
    pub(super) fn end_delay(&self, key: &str, usual: Duration) -> Duration {
        self.0.get(key).map_or(usual, |absence| usual.max(2 * absence.longest_gap))
    }

    pub(super) fn last_check(&self, key: &str) -> Option<&CheckName> {
        self.0.get(key)?.check.as_ref()
    }

    /// Forgets the alerts that are closed and have not returned in time.
    pub(super) fn forget_closed(&mut self, is_open: impl Fn(&str) -> bool, now: Instant) {
        self.0.retain(|key, absence| is_open(key) || absence.since.is_some_and(|since| now - since < FLAP_GAP_MAX));
    }
}
