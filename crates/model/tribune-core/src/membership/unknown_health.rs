//! The rule for instances whose health is unknown: **they leave service, unless they are the last of their service.**
//! An outdated answer may still work, while an empty one is a certain outage.
//!
//! Health is unknown in three cases, which differ only in how the hosts are chosen:
//!
//! | Hosts | Chosen in | Recorded in |
//! |---|---|---|
//! | Have failed together with most others | `mass_failure.rs` | The log |
//! | Gossip, but cannot deliver check results | `unsynced.rs` | The log |
//! | Are out of reach of a server without a leader | `reachability.rs` | Its provisional catalog |
//!
//! Each instance is taken out of service by a critical check of its own, a *mark*. The node's liveness check would
//! affect all its instances, end its sessions and free its name.
//!
//! An instance that stays in service has a passing check with a type instead, so that a failover can prefer another
//! datacenter (see `lookup/plan.rs`). In the log that is the liveness check, and in a provisional catalog its mark.
//! Hosts that a leader still expects after a power loss or a restore have one too (see `missing_nodes.rs`).
//!
//! `check/external/silence.rs` applies the same rule to instances without an agent that the leader cannot reach.

use std::collections::{BTreeMap, BTreeSet};

use super::reachability::{is_failed_host, is_from_gossip};
use super::{MISSING_KIND, liveness_check};
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ids::{CheckId, FoldedName, InvalidName};
use crate::model::{Check, HealthStatus};
use crate::reconcile::CHECKS_PER_COMMAND;
use crate::state::{InstanceView, LIVENESS_CHECK, NodeView, View};

/// The prefix of the ID of a mark in the log. The instance's ID follows. Alone, it marks a whole node that has failed
/// (see `failed_holders.rs`).
pub(crate) const UNREACHABLE_PREFIX: &str = "tribune-unreachable:";

/// The type of a mark that passes. It differs from that of the mass-failure guard, which `status` reports.
pub(crate) const UNREACHABLE_KIND: &str = "unreachable";

/// The hosts whose health is unknown, and what follows for the services of one state.
pub(super) struct UnknownHealth<'a> {
    view: View<'a>,
    hosts: &'a BTreeSet<FoldedName>,
    /// The prefix of the marks that the caller maintains. They say nothing about an instance.
    prefix: &'static str,
    /// The results of [`UnknownHealth::has_alternative`], which examines every instance of a service.
    alternatives: BTreeMap<FoldedName, bool>,
}

impl<'a> UnknownHealth<'a> {
    pub(super) fn new(view: View<'a>, hosts: &'a BTreeSet<FoldedName>, prefix: &'static str) -> Self {
        Self { view, hosts, prefix, alternatives: BTreeMap::new() }
    }

    /// Returns whether a service has an instance that is known to be passing. One with a warning does not count,
    /// because many clients do not use it.
    pub(super) fn has_alternative(&mut self, service: FoldedName) -> bool {
        let is_alternative = |instance: InstanceView<'_>| {
            !self.hosts.contains(&instance.node.value.name.folded())
                && own_status(&instance, self.prefix) == HealthStatus::Passing
                // Gossip does not list such a host, so the caller cannot have named it.
                && instance.node_checks().all(|check| check.value.kind != MISSING_KIND)
        };
        let find = |service: &FoldedName| self.view.instances(service.as_str()).any(is_alternative);
        *self.alternatives.entry(service).or_insert_with_key(find)
    }

    /// Returns whether an instance on one of the hosts must stay in service.
    pub(super) fn is_last(&mut self, instance: &InstanceView<'_>) -> bool {
        own_status(instance, self.prefix) != HealthStatus::Critical
            && !self.has_alternative(instance.service.value.name.folded())
    }

    /// Returns the commands that apply the rule to one of the hosts in the log. Its liveness check keeps passing, and
    /// gets the type `kind`. `output` explains it and the marks.
    pub(super) fn mark_node(
        &mut self,
        node: NodeView<'_>,
        kind: &str,
        output: &str,
    ) -> Result<Vec<Command>, InvalidName> {
        let mut checks = Vec::new();
        if node.check(LIVENESS_CHECK).is_none_or(|it| it.check.value.kind != kind) {
            checks.push(Check { kind: kind.into(), ..liveness_check(HealthStatus::Passing, output)? });
        }

        let mut commands = Vec::new();
        for instance in node.instances() {
            if self.is_last(&instance) {
                commands.extend(remove_marks(node, instance.own_checks().map(|check| &check.value)));
            } else if instance.status() != HealthStatus::Critical {
                checks.extend(new_mark(&instance, self.prefix, output));
            }
        }

        for checks in checks.chunks(CHECKS_PER_COMMAND) {
            let registration = Registration::new(node.node().value.clone());
            commands.push(Registration { skip_node_update: true, checks: checks.to_vec(), ..registration }.into());
        }
        Ok(commands)
    }
}

/// Returns whether a check records that its instances are in service although their health is unknown.
pub(crate) fn shows_unknown_health(check: &Check) -> bool {
    !check.kind.is_empty() && is_from_gossip(check)
}

/// Returns the status of an instance without the marks that have this prefix.
fn own_status(instance: &InstanceView<'_>, prefix: &str) -> HealthStatus {
    if instance.node_checks().any(is_failed_host) {
        return HealthStatus::Critical;
    }
    let checks = instance.checks().map(|it| &it.check.value).filter(|check| !check.id.as_str().starts_with(prefix));
    checks.map(|check| check.status).max().unwrap_or(HealthStatus::Passing)
}

/// Returns a mark for an instance. One whose ID leaves no room for the prefix gets none, and stays in service.
pub(crate) fn new_mark(instance: &InstanceView<'_>, prefix: &str, output: &str) -> Option<Check> {
    let id = &instance.service.value.id;
    let check = Check::new(CheckId::new(format!("{prefix}{id}")).ok()?, "Node Unreachable", HealthStatus::Critical);
    Some(Check { service_id: Some(id.clone()), output: output.into(), ..check })
}

/// Removes those of a node's checks that are marks of the log.
pub(super) fn remove_marks<'a>(node: NodeView<'_>, checks: impl Iterator<Item = &'a Check>) -> Vec<Command> {
    let marks = checks.filter(|check| check.id.as_str().starts_with(UNREACHABLE_PREFIX));
    let targets = marks.map(|check| DeregistrationTarget::Check(check.id.clone()));
    targets.map(|target| Command::Deregister(Deregistration { node: node.name().clone(), target })).collect()
}
