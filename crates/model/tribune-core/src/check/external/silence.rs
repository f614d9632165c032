//! What it means when a target does not answer at all: it may be dead, or the leader may have lost its own route.
//!
//! ```text
//!   Answered ── no answer ──▶ Silent ── any other target answers, and then it is silent again ──▶ Lost
//! ```
//!
//! While a check is `Silent` its health is unknown, so the rule of `membership/unknown_health.rs` applies: its instance
//! leaves service unless it is among the last, and is never deregistered. A refused connection or a bad response proves
//! the route, and counts at once.
//!
//! A round reads the services of the silent checks and the instances with a mark, and not the rest of the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ExternalMonitor;
use super::monitored::{MonitoredCheck, transaction};
use crate::command::Command;
use crate::ids::{FoldedName, InstanceId, NodeName};
use crate::membership::{UNREACHABLE_KIND, UNREACHABLE_PREFIX, new_mark, shows_unknown_health};
use crate::model::{Check, HealthStatus, Versioned};
use crate::state::{CheckClass, InstanceView, View};
use crate::time::Timestamp;
use crate::txn::{CatalogOp, TxnOp};

/// While a failure waits for evidence, the other checks are probed at least this often, whatever their interval.
const EVIDENCE_INTERVAL: Duration = Duration::from_secs(10);

/// Evidence that has not come by then is missing, and a kept instance gets a mark. Marking it earlier would add two log
/// entries to every ordinary failure.
const EVIDENCE_WAIT: Duration = Duration::from_secs(15);

/// Stands for the time of an answer where none is needed.
const ALWAYS: Timestamp = Timestamp(u64::MAX);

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

/// The folded name of a check's node, and the folded ID of its instance if it has one.
type CheckScope = (FoldedName, Option<FoldedName>);

/// What the other instances say about the leader's route, and about the alternatives to the silent ones.
struct RouteEvidence {
    /// When the latest probe that got an answer was requested.
    answered_at: Option<Timestamp>,
    /// Whether several instances should answer if the leader has its route.
    has_witnesses: bool,
    /// For each silent check, the time since which all services that it affects have had an alternative.
    alternatives: BTreeMap<CheckScope, Option<Timestamp>>,
}

/// Examines instances, and the checks of each node only once.
struct EvidenceReader<'a> {
    monitor: &'a ExternalMonitor,
    view: View<'a>,
    nodes: BTreeMap<&'a NodeName, InstanceEvidence>,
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
        let evidence = EvidenceReader::new(self, view).gather_evidence();
        for ((node, _), check) in self.checks.iter_mut().filter(|(_, check)| check.silence.is_some()) {
            let since = evidence.alternatives.get(&scope_of(node, &check.stored.value)).copied().flatten();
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
        EvidenceReader::new(self, view).mark_updates()
    }

    /// Returns the scopes of the monitored checks that are selected.
    fn scopes(&self, is_selected: impl Fn(&MonitoredCheck) -> bool) -> impl Iterator<Item = CheckScope> {
        let selected = self.checks.iter().filter(move |(_, check)| is_selected(check));
        let scopes = selected.map(|((node, _), check)| scope_of(node, &check.stored.value));
        // The checks of a whole node share one scope, or a node could cost its checks times its instances.
        let mut seen = BTreeSet::new();
        scopes.filter(move |scope| seen.insert(scope.clone()))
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

impl<'a> EvidenceReader<'a> {
    fn new(monitor: &'a ExternalMonitor, view: View<'a>) -> Self {
        Self { monitor, view, nodes: BTreeMap::new() }
    }

    fn gather_evidence(mut self) -> RouteEvidence {
        let monitor = self.monitor;
        let mut answered_at = None;
        let mut last_silenced = Timestamp::default();
        for check in monitor.checks.values() {
            if let Contact::Answered(at) = check.contact {
                answered_at = answered_at.max(Some(at));
            }
            if let Some(silence) = &check.silence {
                last_silenced = last_silenced.max(silence.since);
            }
        }

        let mut services = BTreeMap::new();
        let mut alternatives = BTreeMap::new();
        for scope in monitor.scopes(|check| check.silence.is_some()) {
            let mut since = Some(ALWAYS);
            for instance in instances_in(&scope, self.view) {
                let service = services.entry(instance.service.value.name.folded());
                since = since.min(*service.or_insert_with_key(|name| self.find_alternative(name, last_silenced)));
            }
            alternatives.insert(scope, since);
        }
        RouteEvidence { answered_at, has_witnesses: self.has_witnesses(), alternatives }
    }

    /// Returns the time of the latest answer from a passing instance of a service, or of any answer since `enough`.
    /// A service with an instance that does not depend on the leader's route needs none.
    fn find_alternative(&mut self, service: &FoldedName, enough: Timestamp) -> Option<Timestamp> {
        let mut latest = None;
        for instance in self.view.instances(service.as_str()) {
            let seen = self.examine(&instance);
            match seen.contact {
                Contact::Answered(at) if seen.is_passing => latest = latest.max(Some(at)),
                Contact::Inconclusive if seen.is_passing && !seen.has_unknown_health => latest = Some(ALWAYS),
                Contact::Lost | Contact::Silent | Contact::Pending | Contact::Answered(_) | Contact::Inconclusive => {}
            }
            if latest >= Some(enough) {
                break;
            }
        }
        latest
    }

    /// Returns whether several instances should answer if the leader has its route.
    fn has_witnesses(&mut self) -> bool {
        let monitor = self.monitor;
        let mut first = None;
        for scope in monitor.scopes(|check| check.should_answer || matches!(check.contact, Contact::Answered(_))) {
            for instance in instances_in(&scope, self.view) {
                let seen = self.examine(&instance);
                let is_witness = match seen.contact {
                    Contact::Answered(_) => true,
                    Contact::Silent | Contact::Pending => seen.should_answer,
                    Contact::Lost | Contact::Inconclusive => false,
                };
                // An instance can be in its own scope and in that of its node.
                if is_witness && !std::ptr::eq(*first.get_or_insert(instance.service), instance.service) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the writes that mark the instances in doubt, and that remove the other marks.
    fn mark_updates(mut self) -> Vec<Command> {
        let unreachable = self.view.checks_in(CheckClass::Unreachable);
        let marks = unreachable.iter().filter(|it| is_mark(&it.check.value));
        let marked = marks.map(|it| scope_of(&it.node.value.name.folded(), &it.check.value));
        let mut instances = BTreeMap::new();
        for scope in self.monitor.scopes(MonitoredCheck::is_in_doubt).chain(marked) {
            for instance in instances_in(&scope, self.view) {
                instances.insert((scope.0.clone(), instance.service.value.id.folded()), instance);
            }
        }
        instances.values().filter_map(|instance| mark_update(instance, self.examine(instance))).collect()
    }

    fn examine(&mut self, instance: &InstanceView<'a>) -> InstanceEvidence {
        let unchecked = InstanceEvidence {
            contact: Contact::Inconclusive,
            should_answer: false,
            is_in_doubt: false,
            is_passing: true,
            has_unknown_health: false,
        };
        let monitor = self.monitor;
        let node = &instance.node.value.name;
        let examine_node = || monitor.add_evidence(unchecked, node, instance.node_checks());
        let of_node = *self.nodes.entry(node).or_insert_with(examine_node);
        monitor.add_evidence(of_node, node, instance.own_checks())
    }
}

impl RouteEvidence {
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
        let is_alone = !self.has_witnesses;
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

fn scope_of(node: &FoldedName, check: &Check) -> CheckScope {
    (node.clone(), check.service_id.as_ref().map(InstanceId::folded))
}

/// Returns the instances that a check can take out of service.
fn instances_in<'a>((node, instance): &CheckScope, view: View<'a>) -> Vec<InstanceView<'a>> {
    let Some(node) = view.node(node.as_str()) else { return Vec::new() };
    match instance {
        Some(id) => node.instance(id.as_str()).into_iter().collect(),
        None => node.instances().collect(),
    }
}
