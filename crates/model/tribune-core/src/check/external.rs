//! The leader's monitor of external checks: the definitions in the catalog on nodes that have no agent.
//!
//! ```text
//!   catalog ──▶ ExternalMonitor::plan ──▶ probes ──▶ ExternalMonitor::record
//!      ▲                 │
//!      └── conditional writes
//! ```
//!
//! A monitor lasts for one term, and starts from the stored statuses. Each round compares its verdicts with the
//! catalog, so a failed write is repeated. Every write depends on the index that the check had, so it neither revives a
//! check nor replaces a newer definition.
//!
//! `second_opinion.rs` decides when a failure is more than the leader's own, and `silence.rs` what a probe without any
//! answer means. This module runs no probes and reads no clock.

mod monitored;
mod ping;
mod repetition;
mod second_opinion;
mod silence;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CheckEvent, CheckKind, CheckSpec, ProbeObservation};
use crate::authority::Authority;
use crate::command::Command;
use crate::ids::{CheckId, FoldedName, Index, NodeName};
use crate::model::{HealthStatus, Node};
use crate::split_mix::SplitMix64;
use crate::state::{CheckClass, InstanceView, NodeClass, State, Topic, View};
use crate::time::Timestamp;
use monitored::MonitoredCheck;

pub use repetition::writes_check_definition;
pub use second_opinion::{SecondOpinion, SecondOpinionRequest};

/// The metadata key that marks a node without an agent, if its value is `true`. This is consul-esm's convention.
pub const EXTERNAL_NODE_KEY: &str = "external-node";

/// The name under which consul-esm registers itself by default, and the value of its `external-source` metadata.
const CONSUL_ESM: &str = "consul-esm";

/// A new leader spreads its first probes over their interval, but over no more than this.
const FIRST_PROBE_DELAY_MAX: Duration = Duration::from_secs(10);

/// The folded names of a node and of one of its checks.
type ExternalCheckKey = (FoldedName, FoldedName);

/// Decides when the external checks are probed, and what is written about them.
#[derive(Debug, Default)]
pub struct ExternalMonitor {
    rules: ExternalCheckRules,
    checks: BTreeMap<ExternalCheckKey, MonitoredCheck>,
    /// The index of the catalog when it was last read.
    synced_index: Option<Index>,
    /// The definitions that were left out then.
    skipped: ExternalSummary,
    /// Whether the catalog had marks of unknown health from a monitor then.
    has_marks: bool,
}

/// The settings of an [`ExternalMonitor`]. A definition in the catalog has no thresholds of its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExternalCheckRules {
    /// Whether checks are probed. Otherwise they are only counted, for the warning that nobody runs them.
    pub is_enabled: bool,
    /// Consecutive failures required for critical. 0 is treated as 1.
    pub failures_before_critical: u32,
    /// Consecutive successes required for passing or warning. 0 is treated as 1.
    pub success_before_passing: u32,
    /// Whether statuses are written without their output.
    pub discard_output: bool,
}

/// What the leader has to do now.
#[derive(Debug, Default)]
pub struct ExternalRound {
    /// The probes to start. Each result goes to [`ExternalMonitor::record`].
    pub probes: Vec<ExternalProbe>,
    /// Independent commands. A refused one needs no handling, because the next round sees the reason.
    pub commands: Vec<Command>,
}

/// One probe of an external check.
#[derive(Debug, Clone)]
pub struct ExternalProbe {
    /// The check's definition.
    pub spec: Arc<CheckSpec>,
    /// One of the network kinds.
    pub kind: CheckKind,
    /// The probes with which it may have to queue.
    pub lane: ProbeLane,
    /// Whether the other servers should run it at the same time.
    pub needs_opinions: bool,
    key: ExternalCheckKey,
    service: Option<FoldedName>,
    index: Index,
    requested_at: Timestamp,
}

/// How long the probes of a check have taken. Each lane has its own limits, so that checks that hang delay no others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeLane {
    /// The last probe ended quickly.
    Prompt,
    /// Only an earlier one did, so the target has probably just failed.
    Slowed,
    /// None has. Whoever may register a check can add any number of these.
    Unproven,
}

/// How far a probe got with the first address that it was given, whatever its status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ProbeContact {
    /// It says nothing about the network: the target is malformed, or is a UDP port that need not respond.
    #[default]
    Inconclusive,
    /// The target is outside the allowed networks, so nothing was sent.
    Forbidden,
    /// The name did not resolve, there was no route, or nothing came back.
    Silent,
    /// The target accepted or refused the connection.
    Answered,
}

/// The number of external checks that run, and those whose stored status may be outdated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalSummary {
    /// The number of checks that are probed.
    pub running: usize,
    /// For each reason, the number of checks and the node of the first.
    pub unchecked: BTreeMap<UncheckedReason, (usize, NodeName)>,
}

/// Why the stored status of a check with a definition is not kept current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UncheckedReason {
    /// The leader has no `external_checks.networks`.
    Disabled,
    /// Its node is not marked as external.
    NotExternal,
    /// It is not a network check.
    Unsupported,
    /// Its target is outside the allowed networks.
    Forbidden,
    /// The leader leaves all checks to a running consul-esm.
    ConsulEsm,
    /// The leader gets no answer from it or from any other target, and keeps its instance in service.
    Unanswered,
    /// It fails on the leader and passes on another server, so its status depends on that one.
    Blocked,
    /// Its node relies on the ping of consul-esm, and none is running. The count is of nodes.
    Ping,
    /// A reason that a later version has added.
    #[serde(other)]
    Unknown,
}

/// Returns whether a node is marked as one whose checks are run from elsewhere.
pub fn is_external_node(node: &Node) -> bool {
    node.meta.get(EXTERNAL_NODE_KEY).is_some_and(|value| value == "true")
}

/// Returns the node and the ID of each check that a leader with `external_checks.networks` probes.
pub fn probed_external_checks(state: &State) -> Vec<(NodeName, CheckId)> {
    let mut monitor = ExternalMonitor::new(ExternalCheckRules { is_enabled: true, ..ExternalCheckRules::default() });
    monitor.read_catalog(state.view(&Authority::Unrestricted), Timestamp::default());
    monitor.checks.into_values().map(|check| (check.node, check.stored.value.id)).collect()
}

impl ExternalMonitor {
    /// Creates a monitor that knows no results yet.
    pub fn new(rules: ExternalCheckRules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Returns the probes that are due, and the commands that make the catalog agree with the results so far.
    pub fn plan(&mut self, state: &State, now: Timestamp) -> ExternalRound {
        let view = state.view(&Authority::Unrestricted);
        let index = Some(state.index_of(&Topic::Catalog));
        if self.synced_index != index {
            self.read_catalog(view, now);
            self.synced_index = index;
        }

        let mut round = ExternalRound { commands: self.judge_silence(view, now), probes: Vec::new() };
        for (key, check) in &mut self.checks {
            round.commands.extend(check.status_update(self.rules));
            while let Some(event) = check.machine.tick(now) {
                match event {
                    CheckEvent::Probe => round.probes.push(check.probe(key, now)),
                    CheckEvent::RemoveService => round.commands.extend(check.removal(view)),
                    // Only a TTL changes with time.
                    CheckEvent::Changed(_) => {}
                }
            }
        }
        round
    }

    /// Records the result of a probe, unless its check has been replaced or removed since. `opinions` has one entry
    /// for each other server, or is `None` if there are some and they were not asked.
    pub fn record(
        &mut self,
        probe: &ExternalProbe,
        seen: ProbeObservation,
        contact: ProbeContact,
        opinions: Option<&[SecondOpinion]>,
        now: Timestamp,
    ) {
        if self.awaits(probe)
            && let Some(check) = self.checks.get_mut(&probe.key)
        {
            check.record(probe.requested_at, seen, contact, opinions, now);
        }
    }

    /// Returns whether the result of a probe would still be used.
    pub fn awaits(&self, probe: &ExternalProbe) -> bool {
        self.checks.get(&probe.key).is_some_and(|check| Arc::ptr_eq(&check.spec, &probe.spec))
    }

    /// Counts the checks as of the last round.
    pub fn summary(&self) -> ExternalSummary {
        let mut summary = self.skipped.clone();
        for check in self.checks.values() {
            if check.is_forbidden {
                summary.add_unchecked(UncheckedReason::Forbidden, &check.node);
                continue;
            }
            summary.running += 1;
            if check.is_in_doubt() {
                summary.add_unchecked(UncheckedReason::Unanswered, &check.node);
            }
            if check.confirmation.is_blocked() {
                summary.add_unchecked(UncheckedReason::Blocked, &check.node);
            }
        }
        summary
    }

    fn read_catalog(&mut self, view: View<'_>, now: Timestamp) {
        let mut previous = std::mem::take(&mut self.checks);
        self.skipped = ExternalSummary::default();
        self.has_marks = view.checks_in(CheckClass::Unreachable).iter().any(|it| silence::is_mark(&it.check.value));
        let rules = self.rules;
        let has_esm = LazyCell::new(|| runs_consul_esm(view, rules));
        let mut random = SplitMix64(now.0);

        for node in view.nodes_in(&[NodeClass::Meta(EXTERNAL_NODE_KEY, "true")]) {
            if ping::relies_on_ping(node) && !*has_esm {
                self.skipped.add_unchecked(UncheckedReason::Ping, node.name());
            }
        }

        for stored in view.checks_in(CheckClass::Defined) {
            let node = &stored.node.value;
            let check = stored.check;
            if !ping::has_probe(check) {
                continue;
            }
            if *has_esm {
                // With the feature off, consul-esm is simply how this datacenter runs its checks.
                if rules.is_enabled {
                    self.skipped.add_unchecked(UncheckedReason::ConsulEsm, &node.name);
                }
                continue;
            }
            if !is_external_node(node) {
                self.skipped.add_unchecked(UncheckedReason::NotExternal, &node.name);
                continue;
            }

            let key = (node.name.folded(), check.value.id.folded());
            let monitored = match previous.remove(&key) {
                Some(old) => old.update(stored, rules, now),
                None => MonitoredCheck::new(stored, rules, now),
            };
            let Some(mut monitored) = monitored else {
                self.skipped.add_unchecked(UncheckedReason::Unsupported, &node.name);
                continue;
            };
            if !rules.is_enabled {
                self.skipped.add_unchecked(UncheckedReason::Disabled, &node.name);
                continue;
            }
            if self.synced_index.is_none() {
                let window_ms = monitored.interval().min(FIRST_PROBE_DELAY_MAX).as_millis() as usize;
                monitored.restart(now, Duration::from_millis(random.next_below(window_ms) as u64));
                monitored.should_answer = check.value.status != HealthStatus::Critical;
            }
            self.checks.insert(key, monitored);
        }
    }
}

impl ExternalProbe {
    /// Returns the name of the check's node.
    pub fn node(&self) -> &FoldedName {
        &self.key.0
    }

    /// Returns the name of the check's service, or `None` for a check of the whole node.
    pub fn service(&self) -> Option<&FoldedName> {
        self.service.as_ref()
    }
}

impl ExternalSummary {
    fn add_unchecked(&mut self, reason: UncheckedReason, node: &NodeName) {
        let (count, _) = self.unchecked.entry(reason).or_insert_with(|| (0, node.clone()));
        *count += 1;
    }
}

/// Returns whether a healthy consul-esm is registered. Only its default name stops the probes, because ACLs protect a
/// name, whereas any service may have the metadata of a renamed one.
fn runs_consul_esm(view: View<'_>, rules: ExternalCheckRules) -> bool {
    let is_running = |instance: InstanceView<'_>| instance.status() != HealthStatus::Critical;
    if view.instances(CONSUL_ESM).any(is_running) {
        return true;
    }
    let is_renamed =
        |it: &InstanceView<'_>| it.service.value.meta.get("external-source").is_some_and(|it| it == CONSUL_ESM);
    !rules.is_enabled && view.nodes().flat_map(|node| node.instances()).filter(is_renamed).any(is_running)
}
