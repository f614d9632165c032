//! One external check: its record in the catalog, what its probes have shown, and the writes that follow from both.

use std::sync::Arc;
use std::time::Duration;

use super::silence::{Contact, Silence};
use super::{ExternalCheckKey, ExternalCheckRules, ExternalProbe, ProbeContact};
use crate::check::{CheckKind, CheckMachine, CheckSpec, INTERVAL_MIN, ProbeObservation};
use crate::command::Command;
use crate::duration::GoDuration;
use crate::ids::NodeName;
use crate::model::{Check, HealthStatus, Versioned};
use crate::state::View;
use crate::time::Timestamp;
use crate::txn::{CatalogOp, Transaction, TxnOp};

/// The interval of a definition that has none. The catalog accepts those, and consul-esm uses the same value.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);

/// A probe that takes longer than this makes the check's next one wait with those that hang.
const PROMPT_PROBE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct MonitoredCheck {
    pub(super) node: NodeName,
    pub(super) stored: Versioned<Check>,
    /// Its identity tells the results of this definition from those of an earlier one.
    pub(super) spec: Arc<CheckSpec>,
    kind: CheckKind,
    pub(super) machine: CheckMachine,
    pub(super) contact: Contact,
    /// Set while `contact` is [`Contact::Silent`].
    pub(super) silence: Option<Silence>,
    pub(super) is_forbidden: bool,
    is_prompt: bool,
}

impl MonitoredCheck {
    /// Starts from the stored status, with a probe that is due at once. Returns `None` unless this is a network check.
    pub(super) fn new(
        node: &NodeName,
        stored: &Versioned<Check>,
        rules: ExternalCheckRules,
        now: Timestamp,
    ) -> Option<Self> {
        let spec = spec_of(&stored.value, rules)?;
        let kind = spec.kind().ok().filter(|kind| kind.uses_network())?;
        let definition = &spec.definition;
        let targets = [definition.http.expose_secret(), &definition.tcp, &definition.grpc, &definition.h2ping];
        if targets.iter().any(|target| target.starts_with("unix:/")) {
            return None;
        }
        Some(Self {
            node: node.clone(),
            stored: stored.clone(),
            machine: CheckMachine::new(&spec, kind, now, Duration::ZERO),
            spec: Arc::new(spec),
            kind,
            contact: Contact::Pending,
            silence: None,
            is_forbidden: false,
            is_prompt: false,
        })
    }

    /// Follows the record in the catalog. Returns `None` if it is no longer a network check.
    pub(super) fn update(self, stored: &Versioned<Check>, rules: ExternalCheckRules, now: Timestamp) -> Option<Self> {
        if self.stored == *stored {
            return Some(self);
        }
        let mut new = Self::new(&self.node, stored, rules, now)?;
        // The verdict outlasts a repeated registration, so the next round undoes whatever status that has set.
        if self.has_verdict()
            && new.spec.definition == self.spec.definition
            && new.spec.service_id == self.spec.service_id
        {
            return Some(Self { stored: new.stored, ..self });
        }
        // A dead instance must not be in service until it has failed several more times. Neither must a new target,
        // whose registration may only repeat the status of the old one.
        let is_retargeted = !new.spec.definition.has_target_of(&self.spec.definition);
        let is_unproven = is_retargeted || self.machine.status() == HealthStatus::Critical;
        if is_unproven && stored.value.status != HealthStatus::Critical {
            new.machine.waive_thresholds_once();
        }
        Some(new)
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
        let spec = self.spec.clone();
        ExternalProbe { spec, kind: self.kind, is_prompt: self.is_prompt, key: key.clone(), requested_at: now }
    }

    pub(super) fn record(
        &mut self,
        requested_at: Timestamp,
        seen: ProbeObservation,
        contact: ProbeContact,
        now: Timestamp,
    ) {
        self.is_prompt = seen.took <= PROMPT_PROBE_MAX;
        self.is_forbidden = contact == ProbeContact::Forbidden;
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

        if self.is_forbidden {
            // The leader's configuration says nothing about the target's health.
            self.restart(now, self.interval());
        } else {
            self.machine.record_result(now, seen);
        }
    }

    /// Returns whether its instance has been kept in service for longer than it takes to confirm a failure.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.silence.as_ref().is_some_and(|silence| silence.is_in_doubt)
    }

    /// Returns the write that gives the stored check the status of the verdict, if it has another.
    pub(super) fn status_update(&self, rules: ExternalCheckRules) -> Option<Command> {
        if !self.has_verdict() {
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
        let check = Box::new(Check { status, output, ..stored.clone() });
        Some(transaction(vec![TxnOp::Check(self.node.clone(), CatalogOp::SetAt(check, self.stored.modified))]))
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
