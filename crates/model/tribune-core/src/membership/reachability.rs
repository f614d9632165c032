//! The changes that a server's own gossip makes to its provisional catalog.
//!
//! A server without a leader cannot tell whether others have failed or it is isolated. The health of the hosts that
//! it does not reach is therefore unknown (see `unknown_health.rs`).

use std::collections::BTreeSet;

use super::ownership::has_liveness_check;
use super::unknown_health::{UNREACHABLE_KIND, UNREACHABLE_PREFIX, UnknownHealth, new_mark, remove_marks};
use super::{ALIVE_OUTPUT, Liveness, Member, NOT_ALIVE_OUTPUT, is_marked_alive, is_same_node, liveness_check};
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ids::FoldedName;
use crate::model::{Check, HealthStatus, Node, Versioned};
use crate::state::{InstanceView, LIVENESS_CHECK, NodeView, View};

/// The prefix of the ID of the check that an instance on an unreachable host gets. The instance's ID follows. The check
/// is critical, unless the instance is among the last of its service.
pub const REACHABLE_PREFIX: &str = "tribune-reachable:";

/// Returns the nodes of agents that are not live members. After a restart, gossip does not list those that stayed off.
pub(crate) fn unreachable_hosts(members: &[Member], view: View<'_>) -> BTreeSet<FoldedName> {
    let is_gone = |member: &&Member| matches!(member.liveness, Liveness::Failed | Liveness::Left);
    let (gone, alive): (Vec<_>, Vec<_>) = members.iter().partition(is_gone);
    let agents = gone.iter().filter_map(|it| node_of(it, view)).chain(view.nodes().filter(has_liveness_check));
    let mut hosts: BTreeSet<_> = agents.map(|node| node.name().folded()).collect();
    // By name, because a host that lost its disk returns with a new ID.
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
    let has_alternative = UnknownHealth::new(view, unreachable, REACHABLE_PREFIX).has_alternative(service.clone());
    let update = |instance: InstanceView<'_>| {
        let node = &instance.node.value;
        let present = instance.own_checks().map(|check| &check.value).find(|check| is_mark(check));
        if !is_unreachable(&instance) || instance.node_checks().any(is_failed_host) {
            let target = DeregistrationTarget::Check(present?.id.clone());
            return Some(Command::Deregister(Deregistration { node: node.name.clone(), target }));
        }

        let mut mark = new_mark(&instance, REACHABLE_PREFIX, NOT_ALIVE_OUTPUT)?;
        if !has_alternative {
            mark.status = HealthStatus::Passing;
            mark.kind = UNREACHABLE_KIND.into();
        }
        if present.is_some_and(|present| present.status == mark.status) {
            return None;
        }
        Some(put_check(node, mark))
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

/// Returns whether this check says that its host has failed.
pub fn is_failed_host(check: &Versioned<Check>) -> bool {
    is_liveness_id(check.value.id.as_str()) && check.value.status == HealthStatus::Critical
}

/// Returns whether this is the ID of the liveness check, or of the mark that fails in its place while a host keeps its
/// locks.
pub fn is_liveness_id(id: &str) -> bool {
    id == LIVENESS_CHECK || id == UNREACHABLE_PREFIX
}

/// Returns whether this is a reachability check.
pub(crate) fn is_mark(check: &Check) -> bool {
    check.id.as_str().starts_with(REACHABLE_PREFIX)
}

pub(super) fn put_check(node: &Node, check: Check) -> Command {
    Command::from(Registration { skip_node_update: true, checks: vec![check], ..Registration::new(node.clone()) })
}
