//! The catalog changes made by the mass-failure guard. The leader decides when the guard applies.
//!
//! When most members seem to fail at once, the fault may be in the network or at the leader. A failed node is then kept
//! alive in the catalog if it runs a service that has no healthy instance elsewhere. Each of its other instances is
//! taken out of service by its own critical check, because the liveness check would affect all of them.

use std::collections::{BTreeMap, BTreeSet};

use super::ownership::has_liveness_check;
use super::{Liveness, Member, liveness_check};
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ids::{CheckId, FoldedName, InvalidName};
use crate::model::{Check, HealthStatus};
use crate::reconcile::CHECKS_PER_COMMAND;
use crate::state::{InstanceView, LIVENESS_CHECK, NodeView, View};

/// The type of the passing liveness check of a failed node that the guard keeps. It is stored, and so cannot change.
pub const KEPT_KIND: &str = "kept";

/// The output of that check.
const KEPT_OUTPUT: &str = "Agent not live or unreachable, kept by the mass-failure guard";

/// The prefix of the id of the critical check that takes one instance of a kept or stalled node out of service.
pub(crate) const UNREACHABLE_PREFIX: &str = "tribune-unreachable:";

/// The members that are part of a mass failure, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MassFailure {
    /// Members that failed recently enough to be kept.
    pub failed: BTreeSet<FoldedName>,
    /// Members that are suspected and may be declared failed next.
    pub suspected: BTreeSet<FoldedName>,
}

impl MassFailure {
    /// Marks the failed members that the guard keeps as [`Liveness::Unconfirmed`], and returns the commands that record
    /// this in the catalog.
    pub fn keep_last_instances(&self, members: &mut [Member], view: View<'_>) -> Result<Vec<Command>, InvalidName> {
        let unavailable = members.iter().filter(|member| member.liveness != Liveness::Alive);
        let unavailable =
            unavailable.map(|member| member.node.name.folded()).chain(self.suspected.iter().cloned()).collect();
        let mut survivors = SurvivingServices { view, unavailable, known: BTreeMap::new() };
        let mut commands = Vec::new();
        for member in members.iter_mut().filter(|member| member.liveness == Liveness::Failed) {
            let node = view.node(member.node.name.as_str()).filter(|node| node.node().value.id == member.node.id);
            let node = node.filter(has_liveness_check);
            let Some(node) = node.filter(|node| self.failed.contains(&node.name().folded())) else { continue };
            let (last, others): (Vec<_>, Vec<_>) = node.instances().partition(|it| survivors.depends_on(it));
            if !last.is_empty() {
                member.liveness = Liveness::Unconfirmed;
                commands.extend(mark_unreachable(node, &others, KEPT_KIND, KEPT_OUTPUT, super::NOT_ALIVE_OUTPUT)?);
                let marks = last.iter().flat_map(InstanceView::own_checks).map(|check| &check.value);
                commands.extend(remove_marks(node, marks));
            }
        }
        Ok(commands)
    }
}

/// The services that have a healthy instance on a node that is not failing.
struct SurvivingServices<'a> {
    view: View<'a>,
    unavailable: BTreeSet<FoldedName>,
    known: BTreeMap<FoldedName, bool>,
}

impl SurvivingServices<'_> {
    /// Whether an instance on a failed node was healthy and its service has no surviving instance.
    fn depends_on(&mut self, instance: &InstanceView<'_>) -> bool {
        let name = instance.service.value.name.folded();
        let survives =
            |it: InstanceView<'_>| !self.unavailable.contains(&it.node.value.name.folded()) && is_healthy(&it);
        is_healthy(instance)
            && !*self.known.entry(name).or_insert_with_key(|name| self.view.instances(name.as_str()).any(survives))
    }
}

/// Whether an instance is healthy, disregarding the checks of the guard.
fn is_healthy(instance: &InstanceView<'_>) -> bool {
    let mut checks = instance.checks().map(|check| &check.check.value);
    checks.all(|check| check.status != HealthStatus::Critical || is_mark(check))
}

fn is_mark(check: &Check) -> bool {
    check.id.as_str().starts_with(UNREACHABLE_PREFIX)
}

/// Gives a node a passing liveness check of `node_kind`, and takes these instances of it out of service.
pub(super) fn mark_unreachable(
    node: NodeView<'_>,
    instances: &[InstanceView<'_>],
    node_kind: &str,
    node_output: &str,
    instance_output: &str,
) -> Result<Vec<Command>, InvalidName> {
    let mut checks = Vec::new();
    if node.check(LIVENESS_CHECK).is_none_or(|it| it.check.value.kind != node_kind) {
        checks.push(Check { kind: node_kind.into(), ..liveness_check(HealthStatus::Passing, node_output)? });
    }
    for instance in instances.iter().filter(|instance| instance.status() != HealthStatus::Critical) {
        let id = &instance.service.value.id;
        // An instance whose id leaves no room for the prefix stays in service until the guard is released.
        let Ok(check_id) = CheckId::new(format!("{UNREACHABLE_PREFIX}{id}")) else { continue };
        let check = Check::new(check_id, "Node Unreachable", HealthStatus::Critical);
        checks.push(Check { service_id: Some(id.clone()), output: instance_output.into(), ..check });
    }

    let register = |checks: &[Check]| {
        let registration = Registration::new(node.node().value.clone());
        Command::from(Registration { skip_node_update: true, checks: checks.to_vec(), ..registration })
    };
    Ok(checks.chunks(CHECKS_PER_COMMAND).map(register).collect())
}

/// Removes those of a node's checks that the guard added.
pub(super) fn remove_marks<'a>(node: NodeView<'_>, checks: impl Iterator<Item = &'a Check>) -> Vec<Command> {
    let targets = checks.filter(|check| is_mark(check)).map(|check| DeregistrationTarget::Check(check.id.clone()));
    targets.map(|target| Command::Deregister(Deregistration { node: node.name().clone(), target })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{UnknownNodes, reconcile_members};
    use crate::{Authority, Index, InstanceId, Node, NodeName, ServiceInstance, ServiceName, State};

    /// Nodes with their services.
    const NODES: [(&str, &[&str]); 4] = [("a", &["web"]), ("b", &["web", "db"]), ("c", &["db"]), ("d", &["web"])];

    fn node(name: &str) -> Node {
        let meta = [(crate::membership::AGENT_META_KEY.into(), "".into())].into_iter().collect();
        Node { id: format!("id-of-{name}").into(), meta, ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") }
    }

    fn apply(state: &mut State, command: &Command) {
        state.apply(Index(state.index().0 + 1), command);
    }

    fn datacenter() -> State {
        let mut state = State::default();
        for (name, service) in NODES.iter().flat_map(|(name, services)| services.iter().map(move |it| (name, *it))) {
            let service = ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap());
            apply(&mut state, &Registration { service: Some(service), ..Registration::new(node(name)) }.into());
        }
        check(&mut state, ["", "", ""], "db@b db@c web@a web@b web@d");
        state
    }

    /// Reconciles with nodes that have failed, are guarded and are suspected; then compares the healthy instances.
    fn check(state: &mut State, [failed, guarded, suspected]: [&str; 3], expected: &str) {
        let all = Authority::unrestricted();
        let names = |list: &str| list.split(' ').map(FoldedName::new).collect();
        let failure = MassFailure { failed: names(guarded), suspected: names(suspected) };
        let round = |state: &State| {
            let liveness = |name| if failed.contains(name) { Liveness::Failed } else { Liveness::Alive };
            let mut members =
                NODES.map(|(name, _)| Member { node: node(name), liveness: liveness(name), server: None });
            let mut commands = failure.keep_last_instances(&mut members, state.view(&all)).unwrap();
            commands.extend(reconcile_members(&members, UnknownNodes::Keep, state.view(&all)).unwrap());
            commands
        };
        round(state).iter().for_each(|command| apply(state, command));
        assert_eq!(round(state), []);

        let instances = ["db", "web"].into_iter().flat_map(|service| state.view(&all).instances(service));
        let healthy = instances.filter(|instance| instance.status() == HealthStatus::Passing);
        let healthy: Vec<_> = healthy.map(|it| format!("{}@{}", it.service.value.name, it.node.value.name)).collect();
        assert_eq!(healthy.join(" "), expected);
    }

    #[test]
    fn only_services_without_a_survivor_are_kept() {
        let mut state = datacenter();
        check(&mut state, ["b c d", "b c d", ""], "db@b db@c web@a");
        check(&mut state, ["b c d", "", ""], "web@a");
        check(&mut state, ["b c d", "b c d", ""], "web@a");
        check(&mut state, ["", "", ""], "db@b db@c web@a web@b web@d");
    }

    #[test]
    fn the_kept_instances_follow_the_survivors() {
        let mut state = datacenter();
        check(&mut state, ["b c d", "b c d", ""], "db@b db@c web@a");
        check(&mut state, ["a b c d", "a b c d", ""], "db@b db@c web@a web@b");
        check(&mut state, ["a b d", "a b d", ""], "db@c web@a web@b");
    }

    #[test]
    fn suspected_node_does_not_count_as_survivor() {
        check(&mut datacenter(), ["b d", "b d", "c"], "db@b db@c web@a");
    }

    #[test]
    fn a_node_that_was_kept_with_another_wording_recovers() {
        let mut state = datacenter();
        let all = Authority::unrestricted();
        check(&mut state, ["b c d", "b c d", ""], "db@b db@c web@a");
        let kept = state.view(&all).node("b").unwrap().check(LIVENESS_CHECK).unwrap().check.value.clone();
        let checks = vec![Check { output: "the words of another version".into(), ..kept }];
        apply(&mut state, &Registration { skip_node_update: true, checks, ..Registration::new(node("b")) }.into());
        check(&mut state, ["", "", ""], "db@b db@c web@a web@b web@d");
    }

    #[test]
    fn recovery_clears_the_guard_marks() {
        let mut state = datacenter();
        let all = Authority::unrestricted();
        check(&mut state, ["b c d", "b c d", ""], "db@b db@c web@a");
        check(&mut state, ["", "", ""], "db@b db@c web@a web@b web@d");
        assert!(state.view(&all).checks().all(|it| *it.check.value.output == *crate::membership::ALIVE_OUTPUT));
    }
}
