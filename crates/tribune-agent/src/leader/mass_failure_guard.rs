//! Decides when the mass-failure guard applies, and reports it. [`MassFailure`] selects the instances to keep.
//!
//! ```text
//!  Off ── suspects may make a majority ──▶ Deciding ── more than half have failed ──▶ Engaged
//!   ▲                                         │                                          │
//!   └──────────── they do not ────────────────┴──── they return, or the timeout ends ────┘
//! ```
//!
//! The state follows from the member list, so a new leader continues where the last one stopped.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};
use tribune_core::FoldedName;
use tribune_core::membership::MassFailure;
use tribune_gossip::{GossipMember, MemberStatus, Suspicions};

/// Minimum number of failures for a mass failure. In a tiny datacenter, one or two members are already a majority.
const FAILURES_MIN: usize = 3;

/// Failures within this time are one event. Gossip needs several seconds to detect them all.
const FAILURE_WINDOW: Duration = Duration::from_secs(20);

/// How long the guard stays engaged after the failed members cease to be a majority. When a partition heals, members
/// return over a reconnect interval or two, and the last ones must not be dropped just before they do.
const RELEASE_DELAY: Duration = Duration::from_secs(15);

/// Whether the guard applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GuardState {
    Off,
    /// The extent of a failure is not known yet. The nodes that the guard would keep are left as they are.
    Deciding(MassFailure),
    Engaged(MassFailure),
}

/// The mass-failure guard of one server.
#[derive(Debug)]
pub(super) struct MassFailureGuard {
    /// How long after its failure a member may be kept; zero disables the guard.
    timeout: Duration,
    history: Mutex<GuardHistory>,
}

#[derive(Debug, Default)]
struct GuardHistory {
    /// When most members were last seen failed; `None` unless the guard is engaged.
    last_majority: Option<Instant>,
    is_off: bool,
}

impl MassFailureGuard {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, history: Mutex::default() }
    }

    /// Whether the last update found the guard off.
    pub(super) fn is_off(&self) -> bool {
        self.history.lock().is_off
    }

    /// Clears the history when this server loses leadership.
    pub(super) fn reset(&self) {
        *self.history.lock() = GuardHistory::default();
        record_gauge(false);
    }

    /// Returns the state for these members, and logs when the guard engages or is released.
    pub(super) fn update(&self, members: &[GossipMember], suspicions: &Suspicions, now: Instant) -> GuardState {
        let is_recent = |it: &&GossipMember| it.status == MemberStatus::Failed && now - it.since < self.timeout;
        let failed: Vec<&GossipMember> = members.iter().filter(is_recent).collect();
        let total = failed.len() + members.iter().filter(|member| member.status == MemberStatus::Alive).count();
        let times = || failed.iter().map(|member| member.since);

        let mut history = self.history.lock();
        let was_engaged = history.last_majority.is_some();
        history.last_majority = if is_majority_at_once(times().collect(), total) {
            Some(now)
        } else {
            history.last_majority.filter(|last| now - *last < RELEASE_DELAY && !failed.is_empty())
        };
        let is_engaged = history.last_majority.is_some();
        report(was_engaged, is_engaged, failed.len(), total);

        let with_suspects = times().chain(suspicions.names.iter().map(|_| now)).collect();
        let may_engage = !failed.is_empty() && (suspicions.is_incomplete || is_majority_at_once(with_suspects, total));
        history.is_off = !is_engaged && !may_engage;
        let failure = MassFailure {
            failed: failed.iter().map(|member| FoldedName::new(&member.name)).collect(),
            suspected: suspicions.names.iter().map(|name| FoldedName::new(name)).collect(),
        };
        match (is_engaged, may_engage) {
            (true, _) => GuardState::Engaged(failure),
            (false, true) => GuardState::Deciding(failure),
            (false, false) => GuardState::Off,
        }
    }
}

/// Whether more than half of `total` members failed within one window, given the times of the failures.
fn is_majority_at_once(mut times: Vec<Instant>, total: usize) -> bool {
    times.sort_unstable();
    let needed = (total / 2 + 1).max(FAILURES_MIN);
    times.windows(needed).any(|window| window[needed - 1] - window[0] <= FAILURE_WINDOW)
}

fn report(was_engaged: bool, is_engaged: bool, failed: usize, members: usize) {
    match (was_engaged, is_engaged) {
        (false, true) => {
            warn!(
                failed,
                members,
                "mass-failure guard engaged: most members failed at once, so failed instances stay in DNS for services \
                 that have no healthy one; check the network"
            );
        }
        (true, false) => info!("mass-failure guard released"),
        _ => {}
    }
    record_gauge(is_engaged);
}

fn record_gauge(is_engaged: bool) {
    metrics::gauge!("tribune.leader.mass_failure_guard").set(f64::from(u8::from(is_engaged)));
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(180);

    /// The state of a guard at second `now`, with so many live members and members that failed at these seconds.
    fn state(
        guard: &MassFailureGuard,
        alive: usize,
        failed: &[u64],
        suspicions: &Suspicions,
        now: u64,
    ) -> &'static str {
        static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
        let member = |status, second| GossipMember {
            name: String::new(),
            id: String::new(),
            datacenter: DatacenterName::new("dc1").unwrap(),
            address: ([10, 0, 0, 1], 8301).into(),
            tags: Default::default(),
            status,
            since: *START + Duration::from_secs(second),
            round_trip: None,
        };
        let mut members = vec![member(MemberStatus::Alive, 0); alive];
        members.extend(failed.iter().map(|second| member(MemberStatus::Failed, *second)));
        match guard.update(&members, suspicions, *START + Duration::from_secs(now)) {
            GuardState::Off => "off",
            GuardState::Deciding(_) => "deciding",
            GuardState::Engaged(_) => "engaged",
        }
    }

    #[test]
    fn guard_engages_only_when_more_than_half_fail_at_once() {
        let check = |timeout, alive, failed: &[u64], now, expected| {
            let state = state(&MassFailureGuard::new(timeout), alive, failed, &Suspicions::default(), now);
            assert_eq!(state, expected, "{alive} alive, {failed:?} at {now}");
        };
        check(TIMEOUT, 6, &[1, 2, 3], 5, "off");
        check(TIMEOUT, 3, &[1, 2, 3], 5, "off");
        check(TIMEOUT, 1, &[1, 2], 5, "off");
        check(TIMEOUT, 2, &[1, 2, 3], 5, "engaged");
        check(TIMEOUT, 2, &[1, 30, 60], 65, "off");
        check(TIMEOUT, 2, &[1, 2, 3], 180, "engaged");
        check(TIMEOUT, 2, &[1, 2, 3], 181, "off");
        check(Duration::ZERO, 2, &[1, 2, 3], 3, "off");
    }

    #[test]
    fn guard_waits_for_the_outcome_of_suspicions() {
        let guard = MassFailureGuard::new(TIMEOUT);
        let suspecting = |count: usize| Suspicions { names: vec![String::new(); count], is_incomplete: false };
        assert_eq!(state(&guard, 5, &[1], &suspecting(2), 1), "off");
        assert_eq!(state(&guard, 5, &[1], &suspecting(3), 1), "deciding");
        assert_eq!(state(&guard, 5, &[1], &Suspicions { is_incomplete: true, ..suspecting(0) }, 1), "deciding");
    }

    #[test]
    fn guard_gives_the_last_members_time_to_return() {
        let guard = MassFailureGuard::new(TIMEOUT);
        let none = Suspicions::default();
        assert_eq!(state(&guard, 2, &[1, 2, 3], &none, 50), "engaged");
        assert_eq!(state(&guard, 4, &[3], &none, 60), "engaged");
        assert_eq!(state(&guard, 4, &[3], &none, 65), "off");
    }
}
