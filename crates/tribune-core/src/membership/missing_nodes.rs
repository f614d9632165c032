//! What the leader makes of agents that gossip does not list. Gossip keeps its members in memory, so it never learns of
//! a host that stays off after a power loss or a restore, and cannot declare it failed.

use std::collections::{BTreeMap, BTreeSet};

use super::ownership::has_liveness_check;
use super::reachability::node_of;
use super::{Liveness, Member, UnknownNodes, is_marked_alive};
use crate::ids::FoldedName;
use crate::reconcile::SERVER_INSTANCE;
use crate::state::{NodeView, View};

/// Lists missing nodes as failed. Running agents must have had the time to rejoin, and the only unconfirmed `members`
/// must be those that a restore awaits.
///
/// If most hosts are missing, the fault may be on this side, so they are left alone until `unknown_nodes` removes them.
/// An enrolled host fails instead of being removed, because nothing would otherwise show that it is missing.
pub fn fail_missing_nodes(members: &mut Vec<Member>, unknown_nodes: UnknownNodes, view: View<'_>) {
    let present_hosts = view.state().acl().hosts().filter(|host| host.absent_since.is_none());
    let enrolled: BTreeSet<FoldedName> = present_hosts.map(|host| host.node.folded()).collect();
    let listed: BTreeMap<FoldedName, Liveness> =
        members.iter().map(|it| (it.node.name.folded(), it.liveness)).collect();

    let is_missing = |node: &NodeView<'_>| match listed.get(&node.name().folded()) {
        // A host may have registered its node so shortly before the outage that no leader has added the check.
        None => has_liveness_check(node) || enrolled.contains(&node.name().folded()),
        // The other nodes of a snapshot may be those of Consul agents, which are replaced one by one.
        Some(Liveness::Unconfirmed) => enrolled.contains(&node.name().folded()),
        Some(_) => false,
    };
    let missing: Vec<NodeView<'_>> = view.nodes().filter(is_missing).collect();
    // Servers find each other first, which does not show that hosts can reach them.
    let is_host =
        |member: &Member| member.server.is_none() || node_of(member, view).is_some_and(|it| is_in_service(&it));
    let returned = members.iter().filter(|member| member.liveness == Liveness::Alive && is_host(member)).count();
    let are_few = missing.iter().filter(|node| is_in_service(node)).count() <= returned;

    let mut failed = BTreeMap::new();
    for node in missing {
        let name = node.name().folded();
        let is_overdue = unknown_nodes == UnknownNodes::Remove && !listed.contains_key(&name);
        let has_failed = if is_overdue { enrolled.contains(&name) } else { are_few };
        if has_failed {
            failed.insert(name, Member { node: node.node().value.clone(), liveness: Liveness::Failed, server: None });
        }
    }
    members.retain(|member| !failed.contains_key(&member.node.name.folded()));
    members.extend(failed.into_values());
}

/// Returns whether marking a node as failed would take an application's instance out of service.
fn is_in_service(node: &NodeView<'_>) -> bool {
    is_marked_alive(node) && node.instances().any(|instance| instance.service.value.id.as_str() != SERVER_INSTANCE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::reconcile_members;
    use crate::{
        Authority, Command, Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State,
    };

    fn member(name: char, liveness: Liveness) -> Member {
        let node = Node::new(NodeName::new(name.to_string()).unwrap(), "10.0.0.1");
        Member { node: Node { id: name.to_string().into(), ..node }, liveness, server: None }
    }

    /// Returns the nodes that fail, of five with an instance each, if gossip lists some and a restore awaits others.
    fn failing(alive: &str, awaited: &str, unknown_nodes: UnknownNodes) -> String {
        let all = Authority::unrestricted();
        let mut state = State::default();
        let fleet: Vec<Member> = "abcde".chars().map(|name| member(name, Liveness::Alive)).collect();
        let mut commands = reconcile_members(&fleet, UnknownNodes::Keep, state.view(&all)).unwrap();
        for host in fleet {
            let web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
            commands.push(Command::from(Registration { service: Some(web), ..Registration::new(host.node) }));
        }
        for command in commands {
            state.apply(Index(state.index().0 + 1), &command);
        }

        let mut members: Vec<Member> = alive.chars().map(|name| member(name, Liveness::Alive)).collect();
        members.extend(awaited.chars().map(|name| member(name, Liveness::Unconfirmed)));
        fail_missing_nodes(&mut members, unknown_nodes, state.view(&all));
        members.iter().filter(|it| it.liveness == Liveness::Failed).map(|it| it.node.name.to_string()).collect()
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
}
