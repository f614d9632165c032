//! The changes that a server's own gossip makes to its provisional catalog.
//!
//! A server without a leader cannot tell whether others have failed or it is isolated. It therefore takes an instance
//! on an unreachable host out of service only if the service has a passing instance on a reachable one.

use std::collections::BTreeSet;

use super::mass_failure::{UNREACHABLE_PREFIX, remove_marks};
use super::ownership::has_liveness_check;
use super::{ALIVE_OUTPUT, Liveness, Member, NOT_ALIVE_OUTPUT, is_marked_alive, is_same_node, liveness_check};
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ids::{CheckId, FoldedName};
use crate::model::{Check, HealthStatus, Node, Versioned};
use crate::state::{InstanceView, LIVENESS_CHECK, NodeView, View};

/// The prefix of the ID of the critical check that takes an instance on an unreachable host out of service. The
/// instance's ID follows.
pub const REACHABLE_PREFIX: &str = "tribune-reachable:";

/// Returns the nodes whose member has failed or left.
pub(crate) fn unreachable_hosts(members: &[Member], view: View<'_>) -> BTreeSet<FoldedName> {
    let is_gone = |member: &&Member| matches!(member.liveness, Liveness::Failed | Liveness::Left);
    let (gone, alive): (Vec<_>, Vec<_>) = members.iter().partition(is_gone);
    let mut hosts: BTreeSet<_> = gone.iter().filter_map(|it| node_of(it, view)).map(|it| it.name().folded()).collect();
    // A host that lost its disk returns under its name with a new ID.
    for member in alive {
        hosts.remove(&member.node.name.folded());
    }
    hosts
}

/// Returns the commands that put hosts back into service that a leader had marked as failed. Gossip changes no node
/// record here, so the member must have the recorded ID and address.
pub(crate) fn revive_hosts(members: &[Member], view: View<'_>) -> Vec<Command> {
    let mut commands = Vec::new();
    for member in members.iter().filter(|member| member.liveness == Liveness::Alive) {
        let node = node_of(member, view).filter(|node| is_same_node(&node.node().value, &member.node));
        let Some(node) = node.filter(|node| has_liveness_check(node) && !is_marked_alive(node)) else { continue };
        commands.extend(remove_marks(node, node.checks().map(|it| &it.check.value)));
        commands.extend(liveness_check(HealthStatus::Passing, ALIVE_OUTPUT).map(|it| put_check(&member.node, it)));
    }
    commands
}

/// Returns the commands that add and remove the reachability checks of a service's instances.
pub(crate) fn mark_instances(service: &FoldedName, unreachable: &BTreeSet<FoldedName>, view: View<'_>) -> Vec<Command> {
    let is_unreachable = |it: &InstanceView<'_>| unreachable.contains(&it.node.value.name.folded());
    let has_alternative = view.instances(service.as_str()).any(|it| !is_unreachable(&it) && is_passing(&it));
    let update = |instance: InstanceView<'_>| {
        let node = &instance.node.value;
        let should_mark = has_alternative && is_unreachable(&instance) && !instance.node_checks().any(is_failed_host);
        match (instance.own_checks().find(|check| is_mark(&check.value)), should_mark) {
            (None, true) => Some(put_check(node, new_mark(&instance)?)),
            (Some(mark), false) => {
                let target = DeregistrationTarget::Check(mark.value.id.clone());
                Some(Command::Deregister(Deregistration { node: node.name.clone(), target }))
            }
            (None, false) | (Some(_), true) => None,
        }
    };
    view.instances(service.as_str()).filter_map(update).collect()
}

/// Returns whether the liveness checks in the catalog agree with the members.
pub(crate) fn agrees_with(members: &[Member], view: View<'_>) -> bool {
    members.iter().filter(|member| member.liveness != Liveness::Unconfirmed).all(|member| {
        let node = node_of(member, view).filter(has_liveness_check);
        node.is_none_or(|node| is_marked_alive(&node) == (member.liveness == Liveness::Alive))
    })
}

/// Returns whether a server writes this check from gossip, rather than the node's agent.
pub(crate) fn is_from_gossip(check: &Check) -> bool {
    check.id.as_str() == LIVENESS_CHECK || is_mark(check) || check.id.as_str().starts_with(UNREACHABLE_PREFIX)
}

pub(super) fn node_of<'a>(member: &Member, view: View<'a>) -> Option<NodeView<'a>> {
    view.node(member.node.name.as_str()).filter(|node| node.node().value.id == member.node.id)
}

/// Returns whether this is the liveness check of a failed host.
pub(crate) fn is_failed_host(check: &Versioned<Check>) -> bool {
    check.value.id.as_str() == LIVENESS_CHECK && check.value.status == HealthStatus::Critical
}

/// Returns whether this is a reachability check.
pub(crate) fn is_mark(check: &Check) -> bool {
    check.id.as_str().starts_with(REACHABLE_PREFIX)
}

fn is_passing(instance: &InstanceView<'_>) -> bool {
    instance.checks().map(|it| &it.check.value).all(|check| check.status == HealthStatus::Passing || is_mark(check))
}

/// An instance whose ID leaves no room for the prefix gets no check and stays in service.
fn new_mark(instance: &InstanceView<'_>) -> Option<Check> {
    let id = &instance.service.value.id;
    let check_id = CheckId::new(format!("{REACHABLE_PREFIX}{id}")).ok()?;
    let check = Check::new(check_id, "Host Reachable", HealthStatus::Critical);
    Some(Check { service_id: Some(id.clone()), output: NOT_ALIVE_OUTPUT.into(), ..check })
}

fn put_check(node: &Node, check: Check) -> Command {
    Command::from(Registration { skip_node_update: true, checks: vec![check], ..Registration::new(node.clone()) })
}
