//! One external check: its record in the catalog, what its probes have shown, and the writes that follow from both.

use std::sync::Arc;
use std::time::Duration;

use super::second_opinion::FailureConfirmation;
use super::silence::{Contact, Silence};
use super::{ExternalCheckKey, ExternalCheckRules, ExternalProbe, ProbeContact, ProbeLane, SecondOpinion};
use crate::check::{CheckKind, CheckMachine, CheckSpec, INTERVAL_MIN, ProbeObservation};
use crate::command::Command;
use crate::duration::GoDuration;
use crate::ids::{FoldedName, NodeName};
use crate::model::{Check, HealthStatus, Versioned};
use crate::state::{CheckView, View};
use crate::time::Timestamp;
use crate::txn::{CatalogOp, Transaction, TxnOp};

/// The interval of a definition that has none. The catalog accepts those, and consul-esm uses the same value.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);

/// A probe that takes longer than this makes the check's next one wait with those that hang.
const PROMPT_PROBE_MAX: Duration = Duration::from_secs(1);

/// The pause between the probes of a failure that waits for an absent server.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct MonitoredCheck {
    pub(super) node: NodeName,
    service: Option<FoldedName>,
    pub(super) stored: Versioned<Check>,
    /// Its identity tells the results of this definition from those of an earlier one.
    pub(super) spec: Arc<CheckSpec>,
    kind: CheckKind,
    pub(super) machine: CheckMachine,
    pub(super) contact: Contact,
    /// Set while `contact` is [`Contact::Silent`].
    pub(super) silence: Option<Silence>,
    pub(super) is_forbidden: bool,
    /// Whether the target has answered this leader, or was in service when its term began. The silence of any other
    /// says nothing about the leader's route.
    pub(super) should_answer: bool,
    pub(super) confirmation: FailureConfirmation,
    lane: ProbeLane,
}

impl MonitoredCheck {
    /// Starts from the stored status, with a probe that is due at once. Returns `None` unless this is a network check.
    pub(super) fn new(view: CheckView<'_>, rules: ExternalCheckRules, now: Timestamp) -> Option<Self> {
        let stored = view.check;
        let spec = spec_of(&stored.value, rules)?;
        let kind = spec.kind().ok().filter(|kind| kind.uses_network())?;
        let definition = &spec.definition;
        let targets = [definition.http.expose_secret(), &definition.tcp, &definition.grpc, &definition.h2ping];
        if targets.iter().any(|target| target.starts_with("unix:/")) {
            return None;
        }
        Some(Self {
            node: view.node.value.name.clone(),
            service: view.service.map(|service| service.name.folded()),
            stored: stored.clone(),
            machine: CheckMachine::new(&spec, kind, now, Duration::ZERO),
            spec: Arc::new(spec),
            kind,
            contact: Contact::Pending,
            silence: None,
            is_forbidden: false,
            should_answer: false,
            confirmation: FailureConfirmation::new(),
            lane: ProbeLane::Unproven,
        })
    }

    /// Follows the record in the catalog. Returns `None` if it is no longer a network check.
    pub(super) fn update(self, view: CheckView<'_>, rules: ExternalCheckRules, now: Timestamp) -> Option<Self> {
        let stored = view.check;
        let service = view.service.map(|service| service.name.folded());
        if self.stored == *stored {
            return Some(Self { service, ..self });
        }
        // The verdict outlasts a repeated definition, so the next round undoes any status that has come with it.
        if self.has_verdict() && self.is_defined_by(&stored.value, rules) {
            return Some(Self { service, stored: stored.clone(), ..self });
        }
        let mut new = Self::new(view, rules, now)?;
        // A dead instance must not be in service until it has failed several more times. Neither must a new target,
        // whose registration may only repeat the status of the old one.
        let is_retargeted = !new.spec.definition.has_target_of(&self.spec.definition);
        let is_unproven = is_retargeted || self.machine.status() == HealthStatus::Critical;
        if is_unproven && stored.value.status != HealthStatus::Critical {
            new.machine.waive_thresholds_once();
        }
        Some(new)
    }

    /// Returns whether `check` asks for the same probes, for the same instance.
    pub(super) fn is_defined_by(&self, check: &Check, rules: ExternalCheckRules) -> bool {
        spec_of(check, rules)
            .is_some_and(|spec| spec.definition == self.spec.definition && spec.service_id == self.spec.service_id)
    }

    /// Forgets all results, and probes again after `delay`.
    pub(super) fn restart(&mut self, now: Timestamp, delay: Duration) {
        let spec = CheckSpec { status: self.stored.value.status, ..CheckSpec::clone(&self.spec) };
        self.machine = CheckMachine::new(&spec, self.kind, now, delay);
    }

    pub(super) fn interval(&self) -> Duration {
        self.spec.definition.interval.unwrap_or_default().max(INTERVAL_MIN)
    }

    pub(super) fn probe(&self, key: &ExternalCheckKey, now: Timestamp) -> ExternalProbe {
        ExternalProbe {
            spec: self.spec.clone(),
            kind: self.kind,
            lane: self.lane,
            needs_opinions: self.confirmation.needs_opinions(),
            key: key.clone(),
            service: self.service.clone(),
            index: self.stored.modified,
            requested_at: now,
        }
    }

    pub(super) fn record(
        &mut self,
        requested_at: Timestamp,
        own: ProbeObservation,
        own_contact: ProbeContact,
        opinions: Option<&[SecondOpinion]>,
        now: Timestamp,
    ) {
        if own.took <= PROMPT_PROBE_MAX {
            self.lane = ProbeLane::Prompt;
        } else if self.lane == ProbeLane::Prompt {
            self.lane = ProbeLane::Slowed;
        }

        self.is_forbidden = own_contact == ProbeContact::Forbidden;
        if self.is_forbidden {
            // The leader's configuration says nothing about the target's health.
            self.contact = Contact::Inconclusive;
            self.silence = None;
            self.confirmation = FailureConfirmation::new();
            self.restart(now, self.interval());
            return;
        }

        let (seen, contact) = self.confirmation.weigh(own, own_contact, opinions, now);
        self.note_contact(contact, requested_at, now);
        // An instance that has never left service needs no run of successes to stay.
        if self.has_unwritten_failure() {
            self.machine.waive_thresholds_once();
        }
        self.machine.record_result(now, seen);
        if self.has_unwritten_failure() && !self.confirmation.is_confirmed() {
            let pause = if opinions.is_some() { CONFIRMATION_INTERVAL } else { Duration::ZERO };
            self.machine.probe_now(now.saturating_add(pause));
        }
    }

    fn note_contact(&mut self, contact: ProbeContact, requested_at: Timestamp, now: Timestamp) {
        self.should_answer |= contact == ProbeContact::Answered;
        let status = self.machine.status();
        let silence = self.silence.take();
        self.contact = match contact {
            ProbeContact::Inconclusive | ProbeContact::Forbidden => Contact::Inconclusive,
            ProbeContact::Answered => Contact::Answered(requested_at),
            // Silence puts no instance into service that was out already.
            ProbeContact::Silent if silence.is_none() && status == HealthStatus::Critical => Contact::Lost,
            ProbeContact::Silent => {
                self.silence = Some(Silence::after_probe(silence, status, requested_at, now));
                Contact::Silent
            }
        };
    }

    fn has_unwritten_failure(&self) -> bool {
        self.machine.status() == HealthStatus::Critical && self.stored.value.status != HealthStatus::Critical
    }

    /// Returns whether its instance has been kept in service for longer than it takes to confirm a failure.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.silence.as_ref().is_some_and(|silence| silence.is_in_doubt)
    }

    /// Returns the write that gives the stored check the status of the verdict, if it has another.
    pub(super) fn status_update(&self, rules: ExternalCheckRules) -> Option<Command> {
        let check = Box::new(self.changed_check(rules)?);
        Some(transaction(vec![TxnOp::Check(self.node.clone(), CatalogOp::SetAt(check, self.stored.modified))]))
    }

    /// Returns the stored check with the status and the output of the verdict, if it needs them.
    pub(super) fn changed_check(&self, rules: ExternalCheckRules) -> Option<Check> {
        if !self.has_verdict() || self.has_unwritten_failure() && !self.confirmation.is_confirmed() {
            return None;
        }
        let stored = &self.stored.value;
        let status = self.silence.as_ref().and_then(Silence::kept_status).unwrap_or(self.machine.status());
        // A check is registered as critical, so one that never passes would otherwise never say why.
        let lacks_reason = status == HealthStatus::Critical && stored.output.is_empty() && !rules.discard_output;
        if status == stored.status && !lacks_reason {
            return None;
        }
        let output = if rules.discard_output { Arc::default() } else { self.machine.output().clone() };
        Some(Check { status, output, ..stored.clone() })
    }

    /// Returns the write that deregisters its instance, if this leader has itself seen the check fail.
    pub(super) fn removal(&self, view: View<'_>) -> Option<Command> {
        let stored = &self.stored.value;
        if !self.has_verdict() || stored.status != HealthStatus::Critical {
            return None;
        }
        let instance = view.node(self.node.as_str())?.instance(stored.service_id.as_ref()?.as_str())?.service;
        Some(transaction(vec![
            TxnOp::Check(self.node.clone(), CatalogOp::DeleteAt(stored.id.clone(), self.stored.modified)),
            TxnOp::Service(self.node.clone(), CatalogOp::DeleteAt(instance.value.id.clone(), instance.modified)),
        ]))
    }

    /// Returns whether the results have reached a threshold. Every result has an output.
    fn has_verdict(&self) -> bool {
        !self.machine.output().is_empty()
    }
}

pub(super) fn transaction(operations: Vec<TxnOp>) -> Command {
    Command::Transaction(Box::new(Transaction(operations)))
}

fn spec_of(check: &Check, rules: ExternalCheckRules) -> Option<CheckSpec> {
    let mut definition = check.definition.as_deref()?.clone();
    // A registration can have these durations next to the definition too.
    let parse = |text: &str| text.parse::<GoDuration>().ok()?.to_positive_duration();
    let interval = definition.interval.filter(|interval| !interval.is_zero()).or_else(|| parse(&check.interval));
    definition.interval = Some(interval.unwrap_or(INTERVAL_DEFAULT));
    definition.timeout = definition.timeout.filter(|timeout| !timeout.is_zero()).or_else(|| parse(&check.timeout));
    Some(CheckSpec {
        service_id: check.service_id.clone(),
        status: check.status,
        success_before_passing: rules.success_before_passing,
        failures_before_critical: rules.failures_before_critical,
        ..CheckSpec::new(check.id.clone(), check.name.clone(), definition)
    })
}
