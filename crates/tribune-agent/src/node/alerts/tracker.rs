//! Decides which alerts to post, by comparing the diagnosis with the open alerts. It performs no I/O.
//!
//! ```text
//!          found for a while            accepted             gone for a while              accepted
//!   none ────────────────────▶ Firing ───────────▶ Posted ────────────────────▶ Resolved ───────────▶ none
//!                                 ▲                   │ another severity           │ found again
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
use tracing::debug;
use tribune_api::diagnosis::{ClusterStatus, LEASE_IDLE_SECONDS_MAX, Problem, ProblemKind as Kind};
use tribune_core::alert::{AlertChanges, AlertStage, OpenAlert, OpenAlerts, change_alerts};

use crate::node::problems::label;

/// How long an outage, or its end, must last before it is posted. Gossip or the links have already waited for a restart.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);
/// The same for other problems. It outlasts what a restart causes, and the time until a server announces its findings.
const OTHER_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of open alerts, which allows for 5,000 dead hosts. Further problems wait until there is room.
const ALERTS_MAX: usize = 8192;
/// Maximum number of alerts in one message or log entry. They typically take 300 KB.
const BATCH_MAX: usize = 1000;
/// Maximum size of a subject, a summary or a remedy, which quote names that any client can choose.
const TEXT_BYTES_MAX: usize = 600;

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
    role: AlertRole,
    role_since: Instant,
    /// The stored alerts, with `unsaved` applied.
    open: OpenAlerts,
    /// This server's changes that it has not seen in the replicated state yet.
    unsaved: AlertChanges,
    /// For each key, since when the diagnosis has differed from the open alerts without interruption.
    differs_since: BTreeMap<String, Instant>,
}

impl AlertTracker {
    pub(super) fn new(datacenter: String, now: Instant) -> Self {
        let (open, unsaved, differs_since) = Default::default();
        Self { datacenter, role: AlertRole::Leaderless, role_since: now, open, unsaved, differs_since }
    }

    /// Adopts the server's role, and the alerts in the replicated state.
    pub(super) fn start_round(&mut self, role: AlertRole, stored: &OpenAlerts, now: Instant) {
        if role != self.role {
            self.role = role;
            self.role_since = now;
            self.differs_since.clear();
        }
        self.open = stored.clone();
        match role {
            AlertRole::Leader => self.unsaved.retain(|key, change| stored.get(key) != change.as_ref()),
            // The leader has the last word on every alert that it knows.
            AlertRole::Follower => self.unsaved.retain(|key, change| change.is_some() && !stored.contains_key(key)),
            // The stored alerts may be outdated.
            AlertRole::Leaderless => self.open.clear(),
        }
        change_alerts(&mut self.open, &self.unsaved);
    }

    /// Queues the problems that have appeared or ended long enough ago. The most severe must come first.
    pub(super) fn observe(&mut self, status: &ClusterStatus, problems: &[Problem], now: Instant) {
        let differences = self.find_differences(status, problems, now);
        let since = |key: &String| self.differs_since.get(key).copied().unwrap_or(now);
        self.differs_since = differences.iter().map(|(key, _)| (key.clone(), since(key))).collect();

        // Gossip notices the hosts of one rack over several seconds. The first takes the others with it.
        let mut due = Vec::new();
        for (key, alert) in &differences {
            let delay = if is_outage(kind_of(alert)) { OUTAGE_DELAY } else { OTHER_DELAY };
            if now - self.differs_since[key] >= delay && !due.contains(&group_of(alert)) {
                due.push(group_of(alert));
            }
        }
        for (key, alert) in differences.into_iter().filter(|(_, alert)| due.contains(&group_of(alert))) {
            let is_server_back = matches!(kind_of(&alert), Kind::ServerFailed | Kind::ServerUnhealthy);
            if is_server_back && alert.stage == AlertStage::Resolved {
                self.add_no_leader(AlertStage::Resolved, "");
            }
            self.differs_since.remove(&key);
            self.set(key, Some(alert));
        }
    }

    /// Notes that another server, or this one before its restart, may have posted that there is no leader.
    pub(super) fn assume_lost_quorum(&mut self) {
        self.add_no_leader(AlertStage::Posted, &format!("{} had no leader.", self.datacenter));
    }

    /// Returns the alerts that wait for this server to post them.
    pub(super) fn queued(&self) -> impl Iterator<Item = (&String, &OpenAlert)> {
        self.open.iter().filter(|(_, alert)| self.role != AlertRole::Follower && alert.stage != AlertStage::Posted)
    }

    /// Returns the alerts for the next message.
    pub(super) fn next_batch(&self, stored: &OpenAlerts) -> OpenAlerts {
        // An end waits until it is stored. Otherwise the next leader would believe that the receiver still knows of the
        // problem, and would not post its return.
        let is_ready = |(key, alert): &(&String, &OpenAlert)| {
            alert.stage == AlertStage::Firing || stored.get(*key).is_none_or(|it| it.stage != AlertStage::Posted)
        };
        self.queued().filter(is_ready).take(BATCH_MAX).map(|(key, alert)| (key.clone(), alert.clone())).collect()
    }

    /// Notes that the receiver has accepted a message.
    pub(super) fn acknowledge(&mut self, batch: OpenAlerts) {
        for (key, alert) in batch {
            let is_firing = alert.stage == AlertStage::Firing;
            self.set(key, is_firing.then_some(OpenAlert { stage: AlertStage::Posted, ..alert }));
        }
    }

    /// Returns the changes for the next log entry, if there are any and a leader can store them.
    pub(super) fn changes_to_save(&self) -> Option<AlertChanges> {
        let changes = self.unsaved.iter().take(BATCH_MAX).map(|(key, change)| (key.clone(), change.clone()));
        (self.role != AlertRole::Leaderless && !self.unsaved.is_empty()).then(|| changes.collect())
    }

    /// Returns the alerts that would make the open ones agree with the diagnosis.
    fn find_differences(&self, status: &ClusterStatus, problems: &[Problem], now: Instant) -> Vec<(String, OpenAlert)> {
        let is_leader = self.role == AlertRole::Leader;
        let mut room = ALERTS_MAX.saturating_sub(self.open.len());
        let mut found = BTreeSet::new();
        let mut differences = Vec::new();
        for problem in problems.iter().filter(|problem| is_leader || problem.kind == Kind::NoLeader) {
            let (key, alert) = self.describe(problem);
            if !found.insert(key.clone()) {
                continue;
            }
            match self.open.get(&key) {
                Some(open) if open.stage != AlertStage::Resolved && open.severity == alert.severity => continue,
                Some(_) => {}
                None if room > 0 => room -= 1,
                None => continue,
            }
            differences.push((key, alert));
        }
        for (key, alert) in self.open.iter().filter(|(key, _)| is_leader && !found.contains(*key)) {
            if alert.stage == AlertStage::Posted && !is_unknown(alert, status, now - self.role_since) {
                differences.push((key.clone(), OpenAlert { stage: AlertStage::Resolved, ..alert.clone() }));
            }
        }
        differences
    }

    /// Returns the key and the new alert for a problem.
    fn describe(&self, problem: &Problem) -> (String, OpenAlert) {
        let shorten = |text: &String| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let [subject, summary, remedy] = [&problem.subject, &problem.what, &problem.next].map(shorten);
        let kind = label(problem.kind);
        let key = match problem.kind {
            // These have the first of a changing list as their subject.
            Kind::HostsRefused
            | Kind::DatacenterNotAdded
            | Kind::DanglingGroup
            | Kind::ChecksNotRun
            | Kind::ChecksUnanswered
            | Kind::PrimaryDisagreement
            | Kind::WritesLost => format!("{}/{kind}", self.datacenter),
            _ => format!("{}/{kind}/{subject}", self.datacenter),
        };
        let severity = label(problem.severity);
        (key, OpenAlert { stage: AlertStage::Firing, kind, severity, subject, summary, remedy })
    }

    fn add_no_leader(&mut self, stage: AlertStage, summary: &str) {
        let (key, alert) = self.describe(&Problem::critical(Kind::NoLeader, &self.datacenter, summary, ""));
        if !self.open.contains_key(&key) {
            self.set(key, Some(OpenAlert { stage, ..alert }));
        }
    }

    fn set(&mut self, key: String, alert: Option<OpenAlert>) {
        debug!(key, stage = ?alert.as_ref().map(|alert| alert.stage), "changed the stage of an alert");
        let change = AlertChanges::from([(key, alert)]);
        change_alerts(&mut self.open, &change);
        self.unsaved.extend(change);
    }
}

fn kind_of(alert: &OpenAlert) -> Kind {
    serde_json::from_value(alert.kind.as_str().into()).unwrap_or(Kind::Unknown)
}

/// Returns whether problems of this kind mean that something has stopped working.
fn is_outage(kind: Kind) -> bool {
    let is_host = matches!(kind, Kind::ServerFailed | Kind::NodesUnreachable | Kind::MassFailure);
    is_host || matches!(kind, Kind::NoLeader | Kind::ServicesDown | Kind::DatacenterUnreachable)
}

/// Returns what the alerts that are posted together have in common. All outages count as one kind.
fn group_of(alert: &OpenAlert) -> (AlertStage, Option<Kind>) {
    (alert.stage, Some(kind_of(alert)).filter(|kind| !is_outage(*kind)))
}

/// Returns whether a problem may be missing from the diagnosis only because the leader cannot see it.
fn is_unknown(alert: &OpenAlert, status: &ClusterStatus, leading_for: Duration) -> bool {
    match kind_of(alert) {
        // A new leader restarts all leases.
        Kind::LeaseOverdue => leading_for.as_secs() < LEASE_IDLE_SECONDS_MAX.unsigned_abs(),
        // A server that is down reports nothing about its disk, its clock or its backups.
        kind => !is_outage(kind) && status.servers.iter().any(|it| it.name == alert.subject && !it.is_alive),
    }
}

#[cfg(test)]
mod tests;
