//! Computes the commands that a leader proposes to reconcile the catalog with gossip membership.
//!
//! Gossip determines which nodes exist and are alive. A node with a [`LIVENESS_CHECK`] was registered by a leader and
//! is removed with its member; nodes without that check were registered externally and are left alone (see
//! `membership/ownership.rs`). Once the commands of [`reconcile_members`] are applied, it returns none.

mod departures;
mod failed_holders;
mod host_absences;
mod mass_failure;
mod missing_nodes;
mod ownership;
pub(crate) mod reachability;
mod unknown_health;
mod unsynced;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ids::{CheckId, FoldedName, InstanceId, InvalidName, NodeName, ServiceName};
use crate::model::{Check, HealthStatus, Node, ServiceInstance, SmallMap};
use crate::reconcile::SERVER_INSTANCE;
use crate::state::{LIVENESS_CHECK, NodeView, View};

pub use departures::SeenDepartures;
pub use failed_holders::FailedHolders;
pub use host_absences::HostAbsences;
pub use mass_failure::{KEPT_KIND, MassFailure};
pub use missing_nodes::{MISSING_KIND, MISSING_NOTES, fail_missing_nodes, mark_missing_nodes};
pub(crate) use ownership::is_agent_record;
pub use ownership::{AGENT_META_KEY, VERSION_META_KEY};
use ownership::{has_liveness_check, is_node_of_agent};
pub use reachability::{REACHABLE_PREFIX, is_failed_host, is_liveness_id};
pub(crate) use unknown_health::{UNREACHABLE_KIND, UNREACHABLE_PREFIX, new_mark, shows_unknown_health};
pub use unsynced::{SyncLag, UnsyncedAgents};

/// The human-readable name of the liveness check.
pub const LIVENESS_NAME: &str = "Serf Health Status";
/// The liveness check's output for a live node.
pub const ALIVE_OUTPUT: &str = "Agent alive and reachable";
/// The liveness check's output for a failed node.
pub const NOT_ALIVE_OUTPUT: &str = "Agent not live or unreachable";

/// A gossip member of the datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The record that is registered when the catalog does not have the node yet, or has it with another address or id.
    pub node: Node,
    /// The member's gossip status.
    pub liveness: Liveness,
    /// The service registration of a server; `None` for nodes that are not servers.
    pub server: Option<ServerRegistration>,
}

/// Whether a member is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The member responds to probes.
    Alive,
    /// The member stopped responding without leaving.
    Failed,
    /// Gossip has not seen the member since the servers started, and the leader takes it for failed.
    Missing,
    /// The member left gracefully.
    Left,
    /// The member seems to have failed together with many others, so the fault may be on the observer's side, or it
    /// has yet to deliver its check results, or has failed with locks. Its catalog entry is left unchanged.
    Unconfirmed,
}

/// The instance under which a server is registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerRegistration {
    /// Port for other servers.
    pub port: u16,
    /// Metadata of the server's service instance.
    pub meta: SmallMap,
}

/// The policy for nodes that a leader registered and that are no longer members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownNodes {
    /// Remove the nodes.
    Remove,
    /// Keep the nodes, but mark one as failed if a member has its name.
    FailReplaced,
    /// Keep the nodes, because the member list may still be incomplete, as after startup.
    Keep,
}

/// Returns the commands that reconcile the catalog with the members.
pub fn reconcile_members(
    members: &[Member],
    unknown_nodes: UnknownNodes,
    view: View<'_>,
) -> Result<Vec<Command>, InvalidName> {
    let mut commands = Vec::new();
    let alive_members = LazyCell::new(|| {
        let alive_members = members.iter().filter(|member| member.liveness == Liveness::Alive);
        alive_members.map(|member| (member.node.name.folded(), member)).collect::<BTreeMap<_, _>>()
    });
    for member in members {
        let known = view.node(member.node.name.as_str());
        if known.is_some_and(|known| !is_node_of_agent(&known, member)) {
            continue;
        }

        match member.liveness {
            // Registering an ID under another name removes the node that has it, with its services. Never do that to a
            // live or external node.
            Liveness::Alive
                if other_holder(member, view).is_some_and(|holder| {
                    let is_alive =
                        alive_members.get(&holder.name().folded()).is_some_and(|it| it.node.id == member.node.id);
                    is_alive || !has_liveness_check(&holder)
                }) => {}
            Liveness::Alive => {
                commands.extend(release_name(member, known, members, unknown_nodes)?);
                // The leader adds checks only to nodes that are not simply alive.
                if let Some(known) = known.filter(|known| !is_marked_alive(known)) {
                    commands.extend(unknown_health::remove_marks(known, known.checks().map(|it| &it.check.value)));
                }
                commands.extend(register_member(member, known)?);
            }
            Liveness::Failed | Liveness::Missing => {
                // Another node may have its name by now.
                let same = known.filter(|known| known.node().value.id == member.node.id);
                commands.extend(mark_failed(member, same)?);
                commands.extend(release_name(member, known, members, unknown_nodes)?);
            }
            Liveness::Left => {
                let is_it = |known: &NodeView<'_>| has_liveness_check(known) && known.node().value.id == member.node.id;
                commands.extend(known.filter(is_it).map(|_| deregister_node(&member.node.name)));
                commands.extend(release_name(member, known, members, unknown_nodes)?);
            }
            Liveness::Unconfirmed => {}
        }
    }

    if unknown_nodes == UnknownNodes::Remove {
        commands.extend(deregister_unknown_nodes(members, view));
    }
    Ok(commands)
}

/// Returns the commands that remove the nodes of agents that are not among the members. External nodes have no
/// liveness check, and stay.
fn deregister_unknown_nodes(members: &[Member], view: View<'_>) -> Vec<Command> {
    let present: BTreeSet<FoldedName> = members.iter().map(|member| member.node.name.folded()).collect();
    let unknown = view.nodes().filter(|node| !present.contains(&node.name().folded()) && has_liveness_check(node));
    unknown.map(|node| deregister_node(node.name())).collect()
}

/// The node with another name that has a member's id.
fn other_holder<'a>(member: &Member, view: View<'a>) -> Option<NodeView<'a>> {
    view.node_by_id(&member.node.id).filter(|holder| holder.name().folded() != member.node.name.folded())
}

/// Frees a node name by marking its old holder as failed once no member has the old ID. A node that lost its data
/// returns with a new ID, often before its failure is detected, and the catalog reserves the name while the holder
/// appears alive. This also applies if the replacement has since failed or left.
fn release_name(
    member: &Member,
    known: Option<NodeView<'_>>,
    members: &[Member],
    unknown_nodes: UnknownNodes,
) -> Result<Option<Command>, InvalidName> {
    let Some(known) = known else { return Ok(None) };
    let holder = &known.node().value;
    let is_other = !holder.id.is_empty() && !member.node.id.is_empty() && holder.id != member.node.id;
    let is_active = |other: &Member| matches!(other.liveness, Liveness::Alive | Liveness::Unconfirmed);
    let is_alive = || members.iter().any(|other| other.node.id == holder.id && is_active(other));
    // While not all members may be known yet, only the same address proves that the old holder is gone.
    let is_certain = unknown_nodes != UnknownNodes::Keep || holder.address == member.node.address;
    // Searching all members comes last: it is hardly ever needed, and this function runs for each of them.
    if !is_other || !is_certain || !has_liveness_check(&known) || is_alive() {
        return Ok(None);
    }
    mark_failed(&Member { node: holder.clone(), ..member.clone() }, Some(known))
}

/// Returns one command that registers the parts of a live node that the catalog lacks.
fn register_member(member: &Member, known: Option<NodeView<'_>>) -> Result<Option<Command>, InvalidName> {
    let service = member.server.as_ref().map(server_instance).transpose()?;
    let check = liveness_check(HealthStatus::Passing, ALIVE_OUTPUT)?;
    let same_node = known.is_some_and(|known| is_same_node(&known.node().value, &member.node));
    let same_service = service.as_ref().is_none_or(|service| {
        known.and_then(|known| known.instance(SERVER_INSTANCE)).is_some_and(|it| it.service.value == *service)
    });

    // The check of another node with the same name does not apply to this one.
    let same_check = known.is_some_and(|known| known.node().value.id == member.node.id && is_marked_alive(&known));
    if same_node && same_service && same_check {
        return Ok(None);
    }

    Ok(Some(Command::from(Registration {
        node: member.node.clone(),
        // Metadata and tagged addresses are written by the node itself; once it is registered they are left alone,
        // also if that happens before this command is applied.
        skip_node_update: same_node || known.is_none(),
        service: if same_service { None } else { service },
        checks: if same_check { Vec::new() } else { vec![check] },
    })))
}

/// Returns whether a leader has recorded the node as alive, and not as kept after a mass failure, stalled or missing.
/// The liveness check also passes in those cases, but then it has a type.
pub fn is_marked_alive(node: &NodeView<'_>) -> bool {
    let check = node.check(LIVENESS_CHECK).map(|it| &it.check.value);
    check.is_some_and(|check| check.status == HealthStatus::Passing && check.kind.is_empty())
}

/// Marks a node as failed. It keeps its services, which the critical check excludes from results. Nodes that are not in
/// the catalog are skipped.
fn mark_failed(member: &Member, known: Option<NodeView<'_>>) -> Result<Option<Command>, InvalidName> {
    let Some(known) = known else { return Ok(None) };
    let is_marked = known.check(LIVENESS_CHECK).is_some_and(|it| it.check.value.status == HealthStatus::Critical);
    if is_marked {
        return Ok(None);
    }
    let mut check = liveness_check(HealthStatus::Critical, NOT_ALIVE_OUTPUT)?;
    if member.liveness == Liveness::Missing {
        check.notes = MISSING_NOTES.into();
    }
    Ok(Some(Command::from(Registration {
        skip_node_update: true,
        checks: vec![check],
        ..Registration::new(member.node.clone())
    })))
}

fn deregister_node(node: &NodeName) -> Command {
    Command::Deregister(Deregistration { node: node.clone(), target: DeregistrationTarget::Node })
}

fn is_same_node(known: &Node, desired: &Node) -> bool {
    known.name == desired.name && known.id == desired.id && known.address == desired.address
}

fn server_instance(server: &ServerRegistration) -> Result<ServiceInstance, InvalidName> {
    Ok(ServiceInstance {
        meta: server.meta.clone(),
        port: server.port,
        ..ServiceInstance::new(InstanceId::new(SERVER_INSTANCE)?, ServiceName::new(SERVER_INSTANCE)?)
    })
}

fn liveness_check(status: HealthStatus, output: &str) -> Result<Check, InvalidName> {
    Ok(Check { output: Arc::from(output), ..Check::new(CheckId::new(LIVENESS_CHECK)?, LIVENESS_NAME, status) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use crate::ids::Index;
    use crate::state::State;

    fn member(name: &str, liveness: Liveness) -> Member {
        let server = Some(ServerRegistration { port: 8300, meta: SmallMap::default() });
        Member { node: node(name), liveness, server }
    }

    fn node(name: &str) -> Node {
        Node { id: format!("id-of-{name}").into(), ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") }
    }

    /// Applies the commands and asserts that another round produces none.
    fn settle(state: &mut State, members: &[Member]) -> usize {
        let all = Authority::unrestricted();
        let commands = reconcile_members(members, UnknownNodes::Remove, state.view(&all)).unwrap();
        for command in &commands {
            state.apply(Index(state.index().0 + 1), command);
        }
        assert_eq!(reconcile_members(members, UnknownNodes::Remove, state.view(&all)).unwrap(), []);
        commands.len()
    }

    fn status(state: &State, name: &str) -> Option<HealthStatus> {
        let all = Authority::unrestricted();
        Some(state.view(&all).node(name)?.check(LIVENESS_CHECK)?.check.value.status)
    }

    #[test]
    fn alive_members_are_registered_once() {
        let mut state = State::default();
        assert_eq!(settle(&mut state, &[member("a", Liveness::Alive)]), 1);
        assert_eq!(settle(&mut state, &[member("a", Liveness::Alive)]), 0);
        assert_eq!(status(&state, "a"), Some(HealthStatus::Passing));
        let all = Authority::unrestricted();
        assert_eq!(state.view(&all).instances("consul").next().unwrap().service.value.port, 8300);
    }

    #[test]
    fn member_cannot_take_the_id_of_an_alive_node() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive)]);
        let duplicate_id = Member { node: Node { id: node("a").id, ..node("x") }, ..member("x", Liveness::Alive) };
        assert_eq!(settle(&mut state, &[duplicate_id.clone(), member("a", Liveness::Alive)]), 0);
        assert_eq!((status(&state, "a"), status(&state, "x")), (Some(HealthStatus::Passing), None));
        // A renamed node keeps its ID.
        settle(&mut state, &[duplicate_id, member("a", Liveness::Left)]);
        assert_eq!((status(&state, "a"), status(&state, "x")), (None, Some(HealthStatus::Passing)));
    }

    #[test]
    fn self_registered_node_fields_are_preserved() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive)]);
        let mut own = node("a");
        own.meta = [("rack".into(), "7".into())].into_iter().collect();
        state.apply(Index(9), &Command::from(Registration::new(own)));
        assert_eq!(settle(&mut state, &[member("a", Liveness::Alive)]), 0);
        settle(&mut state, &[member("a", Liveness::Failed)]);
        settle(&mut state, &[member("a", Liveness::Alive)]);
        let all = Authority::unrestricted();
        assert_eq!(state.view(&all).node("a").unwrap().node().value.meta.get("rack").unwrap(), "7");
    }

    #[test]
    fn failed_members_become_critical_and_recover() {
        let mut state = State::default();
        assert_eq!(settle(&mut state, &[member("a", Liveness::Failed)]), 0);
        settle(&mut state, &[member("a", Liveness::Alive)]);
        settle(&mut state, &[member("a", Liveness::Failed)]);
        assert_eq!(status(&state, "a"), Some(HealthStatus::Critical));
        settle(&mut state, &[member("a", Liveness::Alive)]);
        assert_eq!(status(&state, "a"), Some(HealthStatus::Passing));
    }

    #[test]
    fn departed_members_are_deregistered_and_external_nodes_kept() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive), member("b", Liveness::Alive), member("c", Liveness::Alive)]);
        state.apply(Index(9), &Command::from(Registration::new(node("external"))));
        assert_eq!(settle(&mut state, &[member("a", Liveness::Alive), member("b", Liveness::Left)]), 2);
        let all = Authority::unrestricted();
        let names: Vec<&str> = state.view(&all).nodes().map(|node| node.name().as_str()).collect();
        assert_eq!(names, ["a", "external"]);
    }

    #[test]
    fn unknown_nodes_are_kept_while_the_member_list_is_incomplete() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive), member("b", Liveness::Alive)]);
        let all = Authority::unrestricted();
        assert_eq!(
            reconcile_members(&[member("a", Liveness::Alive)], UnknownNodes::Keep, state.view(&all)).unwrap(),
            []
        );
    }

    #[test]
    fn unconfirmed_failure_changes_nothing() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive)]);
        assert_eq!(settle(&mut state, &[member("a", Liveness::Unconfirmed)]), 0);
        assert_eq!(status(&state, "a"), Some(HealthStatus::Passing));
    }

    #[test]
    fn node_reclaims_its_name_after_data_loss() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive)]);
        let mut replacement = member("a", Liveness::Alive);
        replacement.node.id = "another".into();

        // While the holder is a member too, it keeps the name.
        let all = Authority::unrestricted();
        let both = [member("a", Liveness::Alive), replacement.clone()];
        for command in reconcile_members(&both, UnknownNodes::Remove, state.view(&all)).unwrap() {
            state.apply(Index(state.index().0 + 1), &command);
        }
        assert_eq!(state.view(&all).node("a").unwrap().node().value.id, "id-of-a");

        // A node at another address must wait until all members are known.
        let mut elsewhere = replacement.clone();
        elsewhere.node.address = "10.0.0.2".into();
        let commands = reconcile_members(&[elsewhere], UnknownNodes::Keep, state.view(&all)).unwrap();
        assert_eq!(commands.len(), 1, "{commands:?}");
        assert_eq!(settle(&mut state, &[replacement]), 2);
        assert_eq!(state.view(&all).node("a").unwrap().node().value.id, "another");
        assert_eq!(status(&state, "a"), Some(HealthStatus::Passing));
    }

    #[test]
    fn leave_applies_only_to_the_matching_node_id() {
        let mut state = State::default();
        settle(&mut state, &[member("a", Liveness::Alive)]);
        let mut same_name = member("a", Liveness::Left);
        same_name.node.id = "another".into();
        assert_eq!(settle(&mut state, &[member("a", Liveness::Alive), same_name]), 0);
        assert_eq!(status(&state, "a"), Some(HealthStatus::Passing));
    }

    #[test]
    fn replaced_node_is_marked_failed_regardless_of_its_replacement() {
        let mut state = State::default();
        let all = Authority::unrestricted();
        let replaced = member("a", Liveness::Alive);
        let absent = member("b", Liveness::Alive);
        settle(&mut state, &[replaced.clone(), absent]);
        let failure = mark_failed(&replaced, state.view(&all).node("a")).unwrap();
        for liveness in [Liveness::Alive, Liveness::Failed, Liveness::Left] {
            let node = Node { id: "another".into(), address: "10.0.0.2".into(), ..node("a") };
            let members = [Member { node, liveness, server: None }];
            let commands = reconcile_members(&members, UnknownNodes::FailReplaced, state.view(&all)).unwrap();
            assert_eq!(commands.first(), failure.as_ref(), "{liveness:?}");
            assert!(!commands.contains(&deregister_node(&NodeName::new("b").unwrap())));
        }
    }
}
