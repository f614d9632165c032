//! Decides which alerts to post, by comparing the diagnosis with the open alerts. It performs no I/O.
//!
//! ```text
//!          found for a while            accepted             gone for a while              accepted
//!   none ────────────────────▶ Firing ───────────▶ Posted ────────────────────▶ Resolved ───────────▶ none
//!                                 ▲                   │ another severity,          │ found again
//!                                 │                   │ or a takeover              │
//!                                 ╰───────────────────┴────────────────────────────╯
//! ```
//!
//! The alerts that are firing or resolved are the queue, so a flapping problem takes one place in it.
//!
//! Without a leader nothing can be stored. Each server then posts only that fact, because it may be the one that is cut
//! off, and hands the alert to the next leader. If it stops first, nobody knows of the alert. It is therefore also
//! resolved by a leader that was elected right after its start, and whenever a server's failure ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};
use tribune_api::diagnosis::{LEASE_IDLE_SECONDS_MAX, Problem, ProblemKind as Kind, ProblemSeverity};
use tribune_core::alert::{AlertChanges, AlertStage, OpenAlert, OpenAlerts, change_alerts};

use super::causes::{AlertCause, AlertFindings, CheckName, kind_of, severity_of, shorten};
use super::debounce::{OnsetId, ProblemAbsences, ProblemOnsets};
use super::key::{alert_key, has_format};
use crate::config::settings::AlertFormat;
use crate::diagnosis::problems::label;

/// How long an outage, or its end, must last before it is posted. Gossip or the links have already waited for a restart.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);
/// The same for other problems. It outlasts what a restart causes, and the time until a server announces its findings.
const OTHER_DELAY: Duration = Duration::from_secs(30);
/// How long a service or a check must be healthy again. One that crashes often runs for a while first.
const RECOVERY_DELAY: Duration = Duration::from_secs(40);
/// How much earlier an alert is posted to share a message. Gossip notices the hosts of one rack over several seconds.
const GROUPING_WINDOW: Duration = OUTAGE_DELAY;
/// How long after the end of its problem an alert is given up, if the receiver has still not accepted it.
const UNDELIVERED_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of open alerts, which allows for 5,000 dead hosts. Further problems wait until there is room.
const ALERTS_MAX: usize = 8192;
/// Further room that only critical alerts may take. Dropping a warning for them could lose its end.
const CRITICAL_RESERVE: usize = 1024;
/// Maximum number of alerts in one log entry. They typically take 300 KB.
const CHANGES_MAX: usize = 1000;

/// The alerts that may be posted now, by their keys.
pub(super) type ReadyAlerts<'a> = BTreeMap<&'a str, &'a OpenAlert>;

/// What a server does about alerts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AlertRole {
    /// It posts all problems.
    Leader,
    /// It posts nothing, and hands over the alerts that only it knows.
    Follower,
    /// It posts that there is no leader.
    Leaderless,
}

/// One server's view of the alerts.
pub(super) struct AlertTracker {
    datacenter: String,
    format: AlertFormat,
    role: AlertRole,
    role_since: Instant,
    observed_at: Instant,
    /// The stored alerts, with `unsaved` applied.
    open: OpenAlerts,
    /// This server's changes that it has not seen in the replicated state yet.
    unsaved: AlertChanges,
    /// The posted alerts that the receiver should get again.
    repeats: BTreeSet<String>,
    onsets: ProblemOnsets,
    absences: ProblemAbsences,
}

/// An alert that would make the open ones agree with the diagnosis.
struct AlertDifference {
    key: String,
    alert: OpenAlert,
    /// How much longer the difference must last.
    remaining: Duration,
    /// How much earlier it may be posted to share a message.
    window: Duration,
}

/// A cause, and the alert that it would open.
struct FoundAlert<'a> {
    key: String,
    alert: OpenAlert,
    cause: &'a AlertCause,
}

/// What the alerts that are posted together have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AlertGroup {
    is_end: bool,
    /// `None` for outages, which count as one kind.
    kind: Option<Kind>,
}

impl AlertTracker {
    pub(super) fn new(datacenter: String, format: AlertFormat, now: Instant) -> Self {
        Self {
            datacenter,
            format,
            role: AlertRole::Leaderless,
            role_since: now,
            observed_at: now,
            open: OpenAlerts::new(),
            unsaved: AlertChanges::new(),
            repeats: BTreeSet::new(),
            onsets: ProblemOnsets::default(),
            absences: ProblemAbsences::default(),
        }
    }

    /// Adopts the server's role, and the alerts in the replicated state.
    pub(super) fn start_round(&mut self, role: AlertRole, stored: &OpenAlerts, now: Instant) {
        if role != self.role {
            self.role = role;
            self.role_since = now;
            self.onsets = ProblemOnsets::default();
            self.absences = ProblemAbsences::default();
        }
        self.forget_saved(stored);
        // Without a leader, the stored alerts may be outdated.
        self.open = if role == AlertRole::Leaderless { OpenAlerts::new() } else { stored.clone() };
        change_alerts(&mut self.open, &self.unsaved);

        // These were posted to another receiver. What still applies is found again, and posted to this one.
        let foreign: Vec<String> = self.open.keys().filter(|key| !has_format(key, self.format)).cloned().collect();
        if role == AlertRole::Leader {
            for key in foreign {
                self.set(key, None);
            }
        }
    }

    /// Drops the changes that need not be stored any more.
    pub(super) fn forget_saved(&mut self, stored: &OpenAlerts) {
        match self.role {
            AlertRole::Leader => self.unsaved.retain(|key, change| stored.get(key) != change.as_ref()),
            // The leader has the last word on every alert that it knows.
            AlertRole::Follower => self.unsaved.retain(|key, change| change.is_some() && !stored.contains_key(key)),
            AlertRole::Leaderless => {}
        }
    }

    /// Queues the problems that have appeared or ended long enough ago.
    pub(super) fn observe(&mut self, findings: &AlertFindings<'_>, now: Instant) {
        let found = self.find_alerts(&findings.causes);
        let mut differences = self.find_starts(&found, now);
        if self.role == AlertRole::Leader {
            differences.extend(self.find_ends(&found, findings, now));
        }
        self.observed_at = now;

        let due = differences.iter().filter(|it| it.remaining.is_zero());
        let due: BTreeSet<AlertGroup> = due.map(|it| group_of(&it.alert)).collect();
        for AlertDifference { key, alert, remaining, window } in differences {
            if remaining > window || !due.contains(&group_of(&alert)) {
                continue;
            }
            let is_server_back = matches!(kind_of(&alert), Kind::ServerFailed | Kind::ServerUnhealthy);
            if is_server_back && alert.stage == AlertStage::Resolved {
                self.add_no_leader(AlertStage::Resolved, "");
            }
            self.set(key, Some(alert));
        }
    }

    /// Notes that another server, or this one before its restart, may have posted that there is no leader.
    pub(super) fn assume_lost_quorum(&mut self) {
        self.add_no_leader(AlertStage::Posted, &format!("{} had no leader.", self.datacenter));
    }

    /// Queues the posted alerts once more.
    pub(super) fn repeat_posted(&mut self) {
        let posted = self.open.iter().filter(|(_, alert)| alert.stage == AlertStage::Posted);
        // Only a problem has a remedy. The other alerts are assumed, and must not fire.
        self.repeats = posted.filter(|(_, alert)| !alert.remedy.is_empty()).map(|(key, _)| key.clone()).collect();
    }

    /// Returns the alerts that wait for this server to post them.
    pub(super) fn queued(&self) -> impl Iterator<Item = (&String, &OpenAlert)> {
        self.open.iter().filter(|(key, alert)| {
            self.role != AlertRole::Follower && (alert.stage != AlertStage::Posted || self.repeats.contains(*key))
        })
    }

    /// Returns the queued alerts that may be posted now.
    pub(super) fn ready(&self, stored: &OpenAlerts) -> ReadyAlerts<'_> {
        // An end waits until it is stored. Otherwise the next leader would believe that the receiver still knows of the
        // problem, and would not post its return.
        let is_ready = |(key, alert): &(&String, &OpenAlert)| {
            alert.stage != AlertStage::Resolved || stored.get(*key).is_none_or(|it| it.stage != AlertStage::Posted)
        };
        self.queued().filter(is_ready).map(|(key, alert)| (key.as_str(), alert)).collect()
    }

    /// Returns the check that was last critical for an alert, if this server has seen one.
    pub(super) fn last_check(&self, key: &str) -> Option<&CheckName> {
        self.absences.last_check(key)
    }

    /// Notes that the receiver has accepted an alert.
    pub(super) fn acknowledge(&mut self, key: String, alert: OpenAlert) {
        self.repeats.remove(&key);
        // It may have changed during the request.
        if self.open.get(&key) != Some(&alert) {
            return;
        }
        match alert.stage {
            AlertStage::Firing => self.set(key, Some(OpenAlert { stage: AlertStage::Posted, ..alert })),
            AlertStage::Posted => {}
            AlertStage::Resolved => self.set(key, None),
        }
    }

    /// Returns the changes for the next log entry, if there are any and a leader can store them.
    pub(super) fn changes_to_save(&self) -> Option<AlertChanges> {
        let changes = self.unsaved.iter().take(CHANGES_MAX).map(|(key, change)| (key.clone(), change.clone()));
        (self.role != AlertRole::Leaderless && !self.unsaved.is_empty()).then(|| changes.collect())
    }

    /// Returns the first cause for each key that this server is responsible for.
    fn find_alerts<'a>(&self, causes: &'a [AlertCause]) -> Vec<FoundAlert<'a>> {
        let mut keys = BTreeSet::new();
        let mut found = Vec::new();
        for cause in causes.iter().filter(|it| self.role == AlertRole::Leader || it.problem.kind == Kind::NoLeader) {
            let (key, alert) = self.describe(cause);
            if keys.insert(key.clone()) {
                found.push(FoundAlert { key, alert, cause });
            }
        }
        found
    }

    /// Returns the found alerts that the receiver does not know in this form, as far as there is room for them.
    fn find_starts(&mut self, found: &[FoundAlert<'_>], now: Instant) -> Vec<AlertDifference> {
        let firing = |key: &str| self.open.get(key).filter(|open| open.stage != AlertStage::Resolved);
        let alerts = self.open.values().chain(found.iter().map(|it| &it.alert));
        let down = label(Kind::ServicesDown);
        let down_services: BTreeSet<&String> = alerts.filter(|it| it.kind == down).map(|it| &it.subject).collect();

        let mut count = self.open.len();
        let mut starts = Vec::new();
        for candidate @ FoundAlert { key, alert, cause } in found {
            if let Some(open) = firing(key) {
                let has_takeover = cause.takeover.as_ref().is_none_or(|sentence| open.summary.contains(sentence));
                if open.severity == alert.severity && has_takeover {
                    continue;
                }
            }
            // The alert of a service that is down covers its checks.
            if cause.problem.kind == Kind::ChecksCritical && cause.is_service && down_services.contains(&alert.subject)
            {
                continue;
            }
            if !self.open.contains_key(key) {
                let reserve = if severity_of(alert) == ProblemSeverity::Critical { CRITICAL_RESERVE } else { 0 };
                if count >= ALERTS_MAX + reserve {
                    continue;
                }
                count += 1;
            }
            starts.push(candidate);
        }

        let present = starts.iter().flat_map(|it| onset_ids(it)).collect();
        self.onsets.update(present, now - self.observed_at, |key| firing(key).is_none());
        let mut differences = Vec::new();
        for start in starts {
            let lasted = onset_ids(start).iter().map(|id| self.onsets.lasted(id)).max().unwrap_or_default();
            let remaining = usual_delay(start.cause.problem.kind).saturating_sub(lasted);
            let window = if start.cause.may_be_deployment { Duration::ZERO } else { GROUPING_WINDOW };
            differences.push(AlertDifference { key: start.key.clone(), alert: start.alert.clone(), remaining, window });
        }
        differences
    }

    /// Returns the ends of the posted alerts whose problems are gone.
    fn find_ends(
        &mut self,
        found: &[FoundAlert<'_>],
        findings: &AlertFindings<'_>,
        now: Instant,
    ) -> Vec<AlertDifference> {
        let found: BTreeMap<&String, &AlertCause> = found.iter().map(|it| (&it.key, it.cause)).collect();
        let mut differences = Vec::new();
        let mut given_up = Vec::new();
        for (key, alert) in &self.open {
            if let Some(cause) = found.get(key) {
                self.absences.note_present(key, cause.checks.first(), now);
                continue;
            }
            if is_unknown(alert, findings, now - self.role_since) {
                self.absences.note_present(key, None, now);
                continue;
            }
            let absent_for = self.absences.note_absent(key, now);
            if alert.stage == AlertStage::Posted {
                let usual = match kind_of(alert) {
                    Kind::ServicesDown | Kind::ChecksCritical => RECOVERY_DELAY,
                    kind => usual_delay(kind),
                };
                let remaining = self.absences.end_delay(key, usual).saturating_sub(absent_for);
                let alert = OpenAlert { stage: AlertStage::Resolved, ..alert.clone() };
                differences.push(AlertDifference { key: key.clone(), alert, remaining, window: GROUPING_WINDOW });
            } else if absent_for >= UNDELIVERED_RETENTION {
                given_up.push(key.clone());
            }
        }
        for key in given_up {
            warn!(?key, "dropped an alert that the webhook has not accepted a day after its problem ended");
            metrics::counter!("agent.alerts.dropped").increment(1);
            self.set(key, None);
        }
        self.absences.forget_closed(|key| self.open.contains_key(key), now);
        differences
    }

    /// Returns the key and the new alert for a cause.
    fn describe(&self, cause: &AlertCause) -> (String, OpenAlert) {
        let Problem { kind, severity, subject, what, next } = &cause.problem;
        let summary = match &cause.takeover {
            Some(sentence) => format!("{} {sentence}", shorten(what, sentence.len() + 1)),
            None => shorten(what, 0),
        };
        let alert = OpenAlert {
            stage: AlertStage::Firing,
            kind: label(kind),
            severity: label(severity),
            subject: shorten(subject, 0),
            summary,
            remedy: shorten(next, 0),
        };
        (alert_key(&self.datacenter, self.format, cause, &alert), alert)
    }

    fn add_no_leader(&mut self, stage: AlertStage, summary: &str) {
        let (key, alert) = self.describe(&Problem::critical(Kind::NoLeader, &self.datacenter, summary, "").into());
        if !self.open.contains_key(&key) {
            self.set(key, Some(OpenAlert { stage, ..alert }));
        }
    }

    fn set(&mut self, key: String, alert: Option<OpenAlert>) {
        debug!(?key, stage = ?alert.as_ref().map(|alert| alert.stage), "changed the stage of an alert");
        let change = AlertChanges::from([(key, alert)]);
        change_alerts(&mut self.open, &change);
        self.unsaved.extend(change);
    }
}

fn onset_ids(FoundAlert { key, cause, .. }: &FoundAlert<'_>) -> Vec<OnsetId> {
    if cause.checks.is_empty() {
        return vec![(key.clone(), None)];
    }
    cause.checks.iter().map(|check| (key.clone(), Some(check.clone()))).collect()
}

/// Returns whether problems of this kind mean that something has stopped working.
pub(super) fn is_outage(kind: Kind) -> bool {
    let is_host = matches!(kind, Kind::ServerFailed | Kind::NodesUnreachable | Kind::MassFailure);
    is_host || matches!(kind, Kind::NoLeader | Kind::ServicesDown | Kind::DatacenterUnreachable)
}

fn usual_delay(kind: Kind) -> Duration {
    if is_outage(kind) { OUTAGE_DELAY } else { OTHER_DELAY }
}

fn group_of(alert: &OpenAlert) -> AlertGroup {
    let kind = kind_of(alert);
    AlertGroup { is_end: alert.stage == AlertStage::Resolved, kind: (!is_outage(kind)).then_some(kind) }
}

/// Returns whether a problem may be missing from the diagnosis only because the leader cannot see it.
fn is_unknown(alert: &OpenAlert, findings: &AlertFindings<'_>, leading_for: Duration) -> bool {
    match kind_of(alert) {
        // A new leader restarts all leases.
        Kind::LeaseOverdue => leading_for.as_secs() < LEASE_IDLE_SECONDS_MAX.unsigned_abs(),
        Kind::ServicesDown => findings.unexplained_services.contains(alert.subject.as_str()),
        // A server that is down reports nothing about its disk, its clock or its backups.
        kind => !is_outage(kind) && findings.dead_servers.contains(alert.subject.as_str()),
    }
}

#[cfg(test)]
mod tests;
