//! What it means when a target does not answer at all: it may be dead, or the leader may have lost its own route.
//!
//! ```text
//!   Answered ── no answer ──▶ Silent ── any other target answers, and then it is silent again ──▶ Lost
//! ```
//!
//! While a check is `Silent` its health is unknown, so the rule of `membership/unknown_health.rs` applies: its instance
//! leaves service unless it is among the last, and is never deregistered. A refused connection or a bad response proves
//! the route, and counts at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ExternalMonitor;
use super::monitored::{MonitoredCheck, transaction};
use crate::command::Command;
use crate::ids::{FoldedName, NodeName};
use crate::membership::{UNREACHABLE_KIND, UNREACHABLE_PREFIX, new_mark, shows_unknown_health};
use crate::model::{Check, HealthStatus, Versioned};
use crate::state::{InstanceView, View};
use crate::time::Timestamp;
use crate::txn::{CatalogOp, TxnOp};

/// While a failure waits for evidence, the other checks are probed at least this often, whatever their interval.
const EVIDENCE_INTERVAL: Duration = Duration::from_secs(10);

/// Evidence that has not come by then is missing, and a kept instance gets a mark. Marking it earlier would add two log
/// entries to every ordinary failure.
const EVIDENCE_WAIT: Duration = Duration::from_secs(15);

const MARK_OUTPUT: &str =
    "The leader reaches neither this instance nor any other external one, so its health is unknown";

/// What the probes of a check say about the leader's route. An instance has the lowest value of its checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Contact {
    /// The target is silent, and is known to have failed.
    Lost,
    /// The target is silent, perhaps only to this leader.
    Silent,
    /// No probe has ended yet.
    Pending,
    /// The target has answered since this time.
    Answered(Timestamp),
    /// The probes say nothing about the route, or there are none.
    Inconclusive,
}

/// An unbroken run of probes without an answer.
#[derive(Debug)]
pub(super) struct Silence {
    /// When the first of them ended.
    since: Timestamp,
    /// When the last of them was requested.
    probed_at: Timestamp,
    /// The first time since then at which the leader is known to have had its route.
    route_proven_at: Option<Timestamp>,
    status_before: HealthStatus,
    /// Whether the check has failed, but keeps its earlier status for the last instances of a service.
    is_kept: bool,
    pub(super) is_in_doubt: bool,
}

/// What the other instances say about the leader's route, and about each service's alternatives.
#[derive(Default)]
struct RouteEvidence {
    /// When the latest probe that got an answer was requested.
    answered_at: Option<Timestamp>,
    /// The number of instances that should answer if the leader has its route.
    witnesses: usize,
    /// For each service, the latest answer of a passing instance.
    service_answers: BTreeMap<FoldedName, Timestamp>,
    /// The services with a passing instance whose status does not depend on the leader's route.
    independent_services: BTreeSet<FoldedName>,
}

/// What the checks of an instance say together.
#[derive(Clone, Copy)]
struct InstanceEvidence {
    contact: Contact,
    should_answer: bool,
    is_in_doubt: bool,
    is_passing: bool,
    has_unknown_health: bool,
}

impl Silence {
    pub(super) fn after_probe(
        earlier: Option<Self>,
        status: HealthStatus,
        probed_at: Timestamp,
        now: Timestamp,
    ) -> Self {
        match earlier {
            Some(earlier) => Self { probed_at, ..earlier },
            None => Self {
                since: now,
                probed_at,
                route_proven_at: None,
                status_before: status,
                is_kept: false,
                is_in_doubt: false,
            },
        }
    }

    pub(super) fn kept_status(&self) -> Option<HealthStatus> {
        self.is_kept.then_some(self.status_before)
    }
}

impl ExternalMonitor {
    /// Decides which silent checks have failed and which keep their status. Returns the changes to their marks.
    pub(super) fn judge_silence(&mut self, view: View<'_>, now: Timestamp) -> Vec<Command> {
        if !self.has_marks && self.checks.values().all(|check| check.silence.is_none()) {
            return Vec::new();
        }
        let evidence = self.gather_evidence(view);
        // The checks of a whole node share one result, or a node could cost its checks times its instances.
        let mut alternatives = BTreeMap::new();
        for ((node, _), check) in self.checks.iter_mut().filter(|(_, check)| check.silence.is_some()) {
            let stored = &check.stored.value;
            let find = || evidence.alternatives_since(&affected_services(stored, node.as_str(), view));
            let since =
                *alternatives.entry((node, stored.service_id.as_ref().map(|id| id.folded()))).or_insert_with(find);
            evidence.judge(check, since, now);
        }

        let needs_evidence = self.checks.values().any(|check| check.silence.is_some());
        let doubts_route = self.checks.values().any(MonitoredCheck::is_in_doubt);
        for check in self.checks.values_mut() {
            match check.contact {
                Contact::Answered(at) if needs_evidence && now.duration_since(at) > EVIDENCE_INTERVAL => {
                    check.machine.probe_now(now);
                }
                // Without a route the leader would not notice a recovery, so this time does not count.
                Contact::Lost if doubts_route => check.machine.schedule_removal(now),
                Contact::Lost | Contact::Silent | Contact::Pending | Contact::Answered(_) | Contact::Inconclusive => {}
            }
        }
        self.instance_evidence(view).iter().filter_map(|(instance, seen)| mark_update(instance, *seen)).collect()
    }

    fn gather_evidence(&self, view: View<'_>) -> RouteEvidence {
        let mut evidence = RouteEvidence::default();
        for check in self.checks.values() {
            if let Contact::Answered(at) = check.contact {
                evidence.answered_at = evidence.answered_at.max(Some(at));
            }
        }
        for (instance, seen) in self.instance_evidence(view) {
            let service = instance.service.value.name.folded();
            match seen.contact {
                Contact::Lost => {}
                Contact::Silent | Contact::Pending => evidence.witnesses += usize::from(seen.should_answer),
                Contact::Answered(at) => {
                    evidence.witnesses += 1;
                    if seen.is_passing {
                        let latest = evidence.service_answers.entry(service).or_default();
                        *latest = at.max(*latest);
                    }
                }
                Contact::Inconclusive => {
                    if seen.is_passing && !seen.has_unknown_health {
                        evidence.independent_services.insert(service);
                    }
                }
            }
        }
        evidence
    }

    /// Examines all instances, and the checks of each node only once.
    fn instance_evidence<'a>(&self, view: View<'a>) -> Vec<(InstanceView<'a>, InstanceEvidence)> {
        let unchecked = InstanceEvidence {
            contact: Contact::Inconclusive,
            should_answer: false,
            is_in_doubt: false,
            is_passing: true,
            has_unknown_health: false,
        };
        let mut all = Vec::new();
        for node in view.nodes() {
            let mut of_node = None;
            for instance in node.instances() {
                let of_node =
                    *of_node.get_or_insert_with(|| self.add_evidence(unchecked, node.name(), instance.node_checks()));
                let seen = self.add_evidence(of_node, node.name(), instance.own_checks());
                all.push((instance, seen));
            }
        }
        all
    }

    fn add_evidence<'a>(
        &self,
        mut seen: InstanceEvidence,
        node: &NodeName,
        checks: impl Iterator<Item = &'a Versioned<Check>>,
    ) -> InstanceEvidence {
        for check in checks.map(|check| &check.value) {
            seen.is_passing &= check.status == HealthStatus::Passing;
            seen.has_unknown_health |= shows_unknown_health(check);
            if check.definition.is_some()
                && let Some(monitored) = self.checks.get(&(node.folded(), check.id.folded()))
            {
                seen.contact = seen.contact.min(monitored.contact);
                seen.should_answer |= monitored.should_answer;
                seen.is_in_doubt |= monitored.is_in_doubt();
            }
        }
        seen
    }
}

impl RouteEvidence {
    /// Returns the time since which each of these services has had an answer from a passing instance, or `None` if one
    /// has had none. A service with an instance that does not depend on the leader's route needs none.
    fn alternatives_since(&self, services: &[FoldedName]) -> Option<Timestamp> {
        let dependent = services.iter().filter(|service| !self.independent_services.contains(*service));
        let answers = dependent.map(|service| self.service_answers.get(service).copied());
        answers.min().unwrap_or(Some(Timestamp(u64::MAX)))
    }

    fn judge(&self, check: &mut MonitoredCheck, alternatives_since: Option<Timestamp>, now: Timestamp) {
        let Some(silence) = &mut check.silence else { return };
        check.machine.schedule_removal(now);
        silence.route_proven_at = silence.route_proven_at.or_else(|| self.route_proven_at(silence.since, now));
        if check.machine.status() != HealthStatus::Critical {
            return;
        }

        // The route may have returned since the last probe, so only a later one confirms the failure.
        if silence.route_proven_at.is_some_and(|at| at <= silence.probed_at) {
            check.contact = Contact::Lost;
            check.silence = None;
            return;
        }

        silence.is_kept = alternatives_since.is_none_or(|at| at < silence.since);
        let is_overdue = silence.route_proven_at.is_none() && now.duration_since(silence.since) >= EVIDENCE_WAIT;
        silence.is_in_doubt = silence.is_kept && is_overdue;
        if silence.route_proven_at.is_some() {
            check.machine.probe_now(now);
        }
    }

    /// Returns a time at which the leader had its route, if a probe that began after `since` has shown that.
    fn route_proven_at(&self, since: Timestamp, now: Timestamp) -> Option<Timestamp> {
        if self.answered_at.is_some_and(|at| at >= since) {
            // The answer may have come long after its request, when the route returned.
            return Some(now);
        }
        // A single target leaves nothing to compare with, and its own failure is the likelier cause.
        let is_alone = self.witnesses <= 1;
        is_alone.then_some(Timestamp::default())
    }
}

/// Returns whether a monitor has written this check. The marks of agents' instances have no type.
pub(super) fn is_mark(check: &Check) -> bool {
    check.kind == UNREACHABLE_KIND && check.id.as_str().starts_with(UNREACHABLE_PREFIX)
}

/// Returns the write that adds or removes the mark by which a failover learns that an instance is only kept.
fn mark_update(instance: &InstanceView<'_>, seen: InstanceEvidence) -> Option<Command> {
    let operation = match instance.own_checks().find(|check| is_mark(&check.value)) {
        None if seen.is_in_doubt => {
            let mark = new_mark(instance, UNREACHABLE_PREFIX, MARK_OUTPUT)?;
            CatalogOp::Set(Box::new(Check { status: HealthStatus::Passing, kind: UNREACHABLE_KIND.into(), ..mark }))
        }
        // A new leader leaves the marks until it knows better.
        Some(mark) if !matches!(seen.contact, Contact::Silent | Contact::Pending) => {
            CatalogOp::DeleteAt(mark.value.id.clone(), mark.modified)
        }
        _ => return None,
    };
    Some(transaction(vec![TxnOp::Check(instance.node.value.name.clone(), operation)]))
}

/// Returns the services of the instances that a check can take out of service.
fn affected_services(check: &Check, node: &str, view: View<'_>) -> Vec<FoldedName> {
    let Some(node) = view.node(node) else { return Vec::new() };
    let service_of = |instance: InstanceView<'_>| instance.service.value.name.folded();
    match &check.service_id {
        Some(id) => node.instance(id.as_str()).map(service_of).into_iter().collect(),
        None => node.instances().map(service_of).collect(),
    }
}
