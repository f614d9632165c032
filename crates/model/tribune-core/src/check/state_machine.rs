//! The state machine of a check: results, renewals and the time go in, status changes and the next deadline come out.
//!
//! ```text
//!   Interval:  wait ── tick at deadline ──▶ probing ── result ──▶ wait
//!   Ttl:       wait ── renewal ──▶ wait (later) ;  wait ── tick at deadline ──▶ expired ── renewal ──▶ wait
//!   Reported:  no deadline of its own; `report` sets the status
//!   Any of them: critical for long enough ──▶ CheckEvent::RemoveService
//! ```

use std::sync::Arc;
use std::time::Duration;

use super::spec::{CheckKind, CheckSpec, INTERVAL_MIN};
use crate::model::HealthStatus;
use crate::time::Timestamp;

/// Services that have been critical for too long are removed at multiples of this time.
const REMOVAL_GRANULARITY_MS: u64 = 30_000;

/// The result of one probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeObservation {
    /// The status according to this probe alone.
    pub status: HealthStatus,
    /// The output, already truncated.
    pub output: Arc<str>,
    /// The response time.
    pub took: Duration,
}

/// A change caused by a result or by elapsed time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckChange {
    /// The status, and perhaps the output.
    Status {
        /// The previous status.
        from: HealthStatus,
        /// The new status.
        to: HealthStatus,
    },
    /// Only the output.
    Output,
}

/// An event triggered by a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckEvent {
    /// A probe is due. The next one is not scheduled until [`CheckMachine::record_result`] is called.
    Probe,
    /// A TTL expired.
    Changed(CheckChange),
    /// The check has been critical long enough to deregister its service. Repeats until that happens.
    RemoveService,
}

/// The state machine of one check.
#[derive(Debug, Clone)]
pub struct CheckMachine {
    schedule: CheckSchedule,
    thresholds: CheckThresholds,
    status: HealthStatus,
    output: Arc<str>,
    successes: u32,
    failures: u32,
    next_due: Option<Timestamp>,
    removal: Option<RemovalTimer>,
}

#[derive(Debug, Clone, Copy)]
enum CheckSchedule {
    Interval(Duration),
    Ttl(Duration),
    Reported,
}

#[derive(Debug, Clone, Copy)]
struct CheckThresholds {
    successes: u32,
    warning: u32,
    critical: u32,
    slow_warning: Option<Duration>,
    slow_critical: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct RemovalTimer {
    after: Duration,
    at: Option<Timestamp>,
    has_fired: bool,
}

impl CheckMachine {
    /// Creates a check that is first probed `offset` after `now`. The caller picks a random offset below the interval,
    /// so that checks defined together are not probed simultaneously.
    pub fn new(spec: &CheckSpec, kind: CheckKind, now: Timestamp, offset: Duration) -> Self {
        let schedule = match (kind, spec.definition.ttl) {
            (CheckKind::Ttl, Some(ttl)) => CheckSchedule::Ttl(ttl),
            // Another node's state has to be polled; changes on this node are reported.
            _ if kind.is_probed() || spec.watches_other_node() => {
                CheckSchedule::Interval(spec.definition.interval.unwrap_or_default().max(INTERVAL_MIN))
            }
            _ => CheckSchedule::Reported,
        };
        let next = match schedule {
            CheckSchedule::Interval(_) => Some(now.saturating_add(offset)),
            CheckSchedule::Ttl(ttl) => Some(now.saturating_add(ttl)),
            CheckSchedule::Reported => None,
        };

        let mut machine = Self {
            schedule,
            thresholds: CheckThresholds::from_spec(spec),
            status: spec.status,
            output: Arc::from(""),
            successes: 0,
            failures: 0,
            next_due: next,
            removal: spec.removal_after().map(|after| RemovalTimer { after, at: None, has_fired: false }),
        };
        machine.schedule_removal(now);
        machine
    }

    /// Restores a TTL renewal from before a restart, valid until `expires`.
    pub fn restore_renewal(&mut self, status: HealthStatus, output: Arc<str>, expires: Timestamp, now: Timestamp) {
        if let CheckSchedule::Ttl(ttl) = self.schedule {
            self.set_status(status, output, now);
            // A second expiry would drop the last output.
            let has_expired = status == HealthStatus::Critical && expires <= now;
            self.next_due = (!has_expired).then(|| expires.min(now.saturating_add(ttl)));
        }
    }

    /// Records the result of a probe.
    pub fn record_result(&mut self, now: Timestamp, observation: ProbeObservation) -> Option<CheckChange> {
        if let CheckSchedule::Interval(interval) = self.schedule {
            self.next_due = Some(now.saturating_add(interval));
        }
        let ProbeObservation { status, output, took } = observation;
        let (seen, output) = self.thresholds.apply_slowness(status, output, took);
        let reached = self.count_result(seen)?;
        self.set_status(reached, output, now)
    }

    /// Sets the status immediately, bypassing the thresholds. Used for TTL updates, alias checks and a status carried
    /// over from a replaced definition. Restarts the TTL, if any.
    pub fn report(&mut self, now: Timestamp, status: HealthStatus, output: Arc<str>) -> Option<CheckChange> {
        if let CheckSchedule::Ttl(ttl) = self.schedule {
            self.next_due = Some(now.saturating_add(ttl));
        }
        self.set_status(status, output, now)
    }

    /// Makes the next probe due immediately, unless one is running. Returns `false` if the check is not probed.
    pub fn probe_now(&mut self, now: Timestamp) -> bool {
        self.next_due = match self.schedule {
            CheckSchedule::Interval(_) => self.next_due.map(|due| due.min(now)),
            CheckSchedule::Ttl(_) | CheckSchedule::Reported => return false,
        };
        true
    }

    /// Returns whether the check gets its results from probes.
    pub fn is_probed(&self) -> bool {
        matches!(self.schedule, CheckSchedule::Interval(_))
    }

    /// Makes the next result set the status regardless of the thresholds. For a check whose history is unknown.
    pub fn waive_thresholds_once(&mut self) {
        self.successes = u32::MAX;
        self.failures = u32::MAX;
    }

    /// Returns the next event due at `now`. Call it until it returns `None`.
    pub fn tick(&mut self, now: Timestamp) -> Option<CheckEvent> {
        if self.next_due.is_some_and(|next| next <= now) {
            self.next_due = None;
            match self.schedule {
                CheckSchedule::Interval(_) => return Some(CheckEvent::Probe),
                CheckSchedule::Ttl(_) => {
                    let output = expired_output(&self.output);
                    if let Some(change) = self.set_status(HealthStatus::Critical, output, now) {
                        return Some(CheckEvent::Changed(change));
                    }
                }
                CheckSchedule::Reported => {}
            }
        }

        let removal = self.removal.as_mut()?;
        if removal.at.is_some_and(|at| at <= now) {
            removal.at = Some(next_removal_check(now.saturating_add(Duration::from_millis(1))));
            removal.has_fired = true;
            return Some(CheckEvent::RemoveService);
        }
        None
    }

    /// Returns whether the check is critical, and has requested the removal of its service.
    pub fn has_requested_removal(&self) -> bool {
        self.status == HealthStatus::Critical && self.removal.is_some_and(|removal| removal.has_fired)
    }

    /// Returns when [`Self::tick`] must be called next, unless a result or renewal arrives first.
    pub fn deadline(&self) -> Option<Timestamp> {
        let removal = self.removal.and_then(|removal| removal.at);
        match (self.next_due, removal) {
            (Some(next), Some(removal)) => Some(next.min(removal)),
            (next, removal) => next.or(removal),
        }
    }

    /// Returns when a TTL check expires unless renewed, or `None` for expired and non-TTL checks.
    pub fn expires_at(&self) -> Option<Timestamp> {
        match self.schedule {
            CheckSchedule::Ttl(_) => self.next_due,
            CheckSchedule::Interval(_) | CheckSchedule::Reported => None,
        }
    }

    /// The current status.
    pub fn status(&self) -> HealthStatus {
        self.status
    }

    /// Returns the output of the last result that met its threshold.
    pub fn output(&self) -> &Arc<str> {
        &self.output
    }

    /// Counts a result and returns the resulting status, or `None` if no threshold has been reached.
    fn count_result(&mut self, seen: HealthStatus) -> Option<HealthStatus> {
        if seen == HealthStatus::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            if self.failures >= self.thresholds.critical {
                return Some(HealthStatus::Critical);
            }
            // A failure never improves the status.
            return (self.failures >= self.thresholds.warning).then_some(self.status.max(HealthStatus::Warning));
        }
        self.failures = 0;
        self.successes = self.successes.saturating_add(1);
        (self.successes >= self.thresholds.successes).then_some(seen)
    }

    fn set_status(&mut self, status: HealthStatus, output: Arc<str>, now: Timestamp) -> Option<CheckChange> {
        let from = std::mem::replace(&mut self.status, status);
        let previous_output = std::mem::replace(&mut self.output, output);
        if from != status {
            self.schedule_removal(now);
            return Some(CheckChange::Status { from, to: status });
        }
        (previous_output != self.output).then_some(CheckChange::Output)
    }

    /// Starts the time after which a critical check deregisters its service, or starts it again.
    pub(super) fn schedule_removal(&mut self, now: Timestamp) {
        let critical = self.status == HealthStatus::Critical;
        if let Some(removal) = &mut self.removal {
            removal.at = critical.then(|| next_removal_check(now.saturating_add(removal.after)));
        }
    }
}

impl CheckThresholds {
    fn from_spec(spec: &CheckSpec) -> Self {
        let critical = spec.failures_before_critical.max(1);
        let warning = match spec.failures_before_warning {
            0 => critical,
            count => count,
        };
        Self {
            successes: spec.success_before_passing,
            warning,
            critical,
            slow_warning: spec.slow_warning,
            slow_critical: spec.slow_critical,
        }
    }

    /// Downgrades the status if the response was too slow.
    fn apply_slowness(&self, status: HealthStatus, output: Arc<str>, took: Duration) -> (HealthStatus, Arc<str>) {
        let reached = |limit: Option<Duration>| limit.is_some_and(|limit| took >= limit);
        let slow = match () {
            () if reached(self.slow_critical) => HealthStatus::Critical,
            () if reached(self.slow_warning) => HealthStatus::Warning,
            () => HealthStatus::Passing,
        };
        if slow <= status {
            return (status, output);
        }
        (slow, Arc::from(format!("slow response (took {} ms): {output}", took.as_millis())))
    }
}

/// Returns the first removal time at or after `at`.
fn next_removal_check(at: Timestamp) -> Timestamp {
    let intervals = at.0.div_ceil(REMOVAL_GRANULARITY_MS);
    Timestamp(intervals.saturating_mul(REMOVAL_GRANULARITY_MS))
}

fn expired_output(last: &str) -> Arc<str> {
    const EXPIRED: &str = "TTL expired";
    if last.is_empty() || last.starts_with(EXPIRED) {
        return Arc::from(EXPIRED);
    }
    Arc::from(format!("{EXPIRED} (last output before timeout follows): {last}"))
}
