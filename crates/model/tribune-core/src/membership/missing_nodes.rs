//! What the leader makes of agents that gossip does not list. Gossip keeps its members in memory, so it never learns of
//! a host that stays off after a power loss or a restore, and cannot declare it failed.

use std::collections::{BTreeMap, BTreeSet};

use super::ownership::has_liveness_check;
use super::reachability::{is_failed_host, node_of, put_check};
use super::{Liveness, Member, UnknownNodes, is_marked_alive, liveness_check};
use crate::command::Command;
use crate::ids::FoldedName;
use crate::model::{Check, HealthStatus};
use crate::reconcile::SERVER_INSTANCE;
use crate::state::{NodeView, View};

/// The type of the passing liveness check of a host that is still expected. It is stored, and so cannot change.
pub const MISSING_KIND: &str = "missing";

/// The output of that check.
const MISSING_OUTPUT: &str = "Agent has not rejoined since the servers started";

/// The notes of the critical liveness check of a host that was alive until the servers started, and has not returned.
/// They tell it from one that was seen to fail. A type would mean unknown health. They are stored, and so cannot change.
pub const MISSING_NOTES: &str = "Did not rejoin after an outage";

/// The node of an agent that gossip has not seen.
struct MissingNode<'a> {
    node: NodeView<'a>,
    is_enrolled: bool,
    /// Whether a restore awaits it.
    is_awaited: bool,
}

/// Lists missing nodes as failed. Running agents must have had the time to rejoin, and the only unconfirmed `members`
/// must be those that a restore awaits.
///
/// If most hosts are missing, the fault may be on this side, so they are left alone until `unknown_nodes` removes them.
/// An enrolled host fails instead of being removed, because nothing would otherwise show that it is missing.
pub fn fail_missing_nodes(members: &mut Vec<Member>, unknown_nodes: UnknownNodes, view: View<'_>) {
    let missing = missing_nodes(members, view);
    // Servers find each other first, which does not show that hosts can reach them.
    let is_host =
        |member: &Member| member.server.is_none() || node_of(member, view).is_some_and(|it| is_in_service(&it));
    let returned = members.iter().filter(|member| member.liveness == Liveness::Alive && is_host(member)).count();
    let are_few = missing.iter().filter(|it| is_in_service(&it.node)).count() <= returned;

    let mut failed = BTreeMap::new();
    for MissingNode { node, is_enrolled, is_awaited } in missing {
        let name = node.name().folded();
        let is_overdue = unknown_nodes == UnknownNodes::Remove && !is_awaited;
        let has_failed = if is_overdue { is_enrolled } else { are_few };
        if has_failed {
            failed.insert(name, Member { node: node.node().value.clone(), liveness: Liveness::Missing, server: None });
        }
    }
    members.retain(|member| !failed.contains_key(&member.node.name.folded()));
    members.extend(failed.into_values());
}

/// Returns the commands that record the health of the nodes that [`fail_missing_nodes`] has left alone as unknown. They
/// stay in service, but no longer end a failover.
pub fn mark_missing_nodes(members: &[Member], view: View<'_>) -> Vec<Command> {
    let mut commands = Vec::new();
    for MissingNode { node, .. } in missing_nodes(members, view) {
        if is_marked_alive(&node) && is_in_service(&node) {
            let check = liveness_check(HealthStatus::Passing, MISSING_OUTPUT);
            commands.extend(check.map(|it| put_check(&node.node().value, Check { kind: MISSING_KIND.into(), ..it })));
        }
    }
    commands
}

fn missing_nodes<'a>(members: &[Member], view: View<'a>) -> Vec<MissingNode<'a>> {
    let present_hosts = view.state().acl().hosts().filter(|host| host.absent_since.is_none());
    let enrolled: BTreeSet<FoldedName> = present_hosts.map(|host| host.node.folded()).collect();
    let listed: BTreeMap<FoldedName, Liveness> =
        members.iter().map(|it| (it.node.name.folded(), it.liveness)).collect();

    let mut missing = Vec::new();
    for node in view.nodes() {
        let name = node.name().folded();
        let is_enrolled = enrolled.contains(&name);
        let is_missing = match listed.get(&name) {
            // A host may have registered its node so shortly before the outage that no leader has added the check.
            None => has_liveness_check(&node) || is_enrolled,
            // The other nodes of a snapshot may be those of Consul agents, which are replaced one by one.
            Some(Liveness::Unconfirmed) => is_enrolled,
            Some(_) => false,
        };
        if is_missing {
            missing.push(MissingNode { node, is_enrolled, is_awaited: listed.contains_key(&name) });
        }
    }
    missing
}

/// Returns whether marking a node as failed would take an application's instance out of service.
fn is_in_service(node: &NodeView<'_>) -> bool {
    has_liveness_check(node)
        && !node.checks().any(|it| is_failed_host(it.check))
        && node.instances().any(|instance| instance.service.value.id.as_str() != SERVER_INSTANCE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{MassFailure, reconcile_members};
    use crate::{
        Authority, Command, Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State,
    };

    fn member(name: char, liveness: Liveness) -> Member {
        let node = Node::new(NodeName::new(name.to_string()).unwrap(), "10.0.0.1");
        Member { node: Node { id: name.to_string().into(), ..node }, liveness, server: None }
    }

    fn apply(state: &mut State, commands: &[Command]) {
        for command in commands {
            state.apply(Index(state.index().0 + 1), command);
        }
    }

    /// Returns five nodes with an instance each.
    fn datacenter() -> State {
        let all = Authority::unrestricted();
        let mut state = State::default();
        let fleet: Vec<Member> = "abcde".chars().map(|name| member(name, Liveness::Alive)).collect();
        let mut commands = reconcile_members(&fleet, UnknownNodes::Keep, state.view(&all)).unwrap();
        for host in fleet {
            let web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
            commands.push(Command::from(Registration { service: Some(web), ..Registration::new(host.node) }));
        }
        apply(&mut state, &commands);
        state
    }

    /// Returns the nodes that fail if gossip lists some and a restore awaits others.
    fn failing(alive: &str, awaited: &str, unknown_nodes: UnknownNodes) -> String {
        let all = Authority::unrestricted();
        let state = datacenter();
        let mut members: Vec<Member> = alive.chars().map(|name| member(name, Liveness::Alive)).collect();
        members.extend(awaited.chars().map(|name| member(name, Liveness::Unconfirmed)));
        fail_missing_nodes(&mut members, unknown_nodes, state.view(&all));
        members.iter().filter(|it| it.liveness == Liveness::Missing).map(|it| it.node.name.to_string()).collect()
    }

    #[test]
    fn missing_nodes_fail_only_while_they_are_a_minority() {
        assert_eq!(failing("abc", "", UnknownNodes::FailReplaced), "de");
        assert_eq!(failing("ab", "", UnknownNodes::FailReplaced), "");
    }

    #[test]
    fn a_node_without_a_host_is_left_to_the_restore_and_to_removal() {
        assert_eq!(failing("abc", "d", UnknownNodes::FailReplaced), "e");
        assert_eq!(failing("abc", "d", UnknownNodes::Remove), "");
    }

    #[test]
    fn a_missing_majority_stays_in_service_with_unknown_health_until_it_returns() {
        let all = Authority::unrestricted();
        let mut state = datacenter();
        for (alive, expected) in [("a", "bcde"), ("a", "bcde"), ("ab", "cde"), ("abcde", "")] {
            let mut members: Vec<Member> = alive.chars().map(|name| member(name, Liveness::Alive)).collect();
            fail_missing_nodes(&mut members, UnknownNodes::FailReplaced, state.view(&all));
            let mut commands = mark_missing_nodes(&members, state.view(&all));
            commands.extend(reconcile_members(&members, UnknownNodes::FailReplaced, state.view(&all)).unwrap());
            apply(&mut state, &commands);

            assert_eq!(mark_missing_nodes(&members, state.view(&all)), []);
            assert!(state.view(&all).instances("web").all(|it| it.status() == HealthStatus::Passing));
            let unknown = state.view(&all).instances("web").filter(|it| it.has_unknown_health(&[]));
            assert_eq!(unknown.map(|it| it.node.value.name.as_str()).collect::<String>(), expected);
        }
    }

    #[test]
    fn a_missing_host_is_no_alternative_to_a_failed_one() {
        let all = Authority::unrestricted();
        let mut state = datacenter();
        let mut members = [member('a', Liveness::Failed)];
        let marks = mark_missing_nodes(&members, state.view(&all));
        apply(&mut state, &marks);
        let failure = MassFailure { failed: [FoldedName::new("a")].into(), ..MassFailure::default() };
        failure.keep_last_instances(&mut members, state.view(&all)).unwrap();
        assert_eq!(members[0].liveness, Liveness::Unconfirmed);
    }
}
