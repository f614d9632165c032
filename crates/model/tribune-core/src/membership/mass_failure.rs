//! The catalog changes made by the mass-failure guard. The leader decides when the guard applies.
//!
//! When most members seem to fail at once, the fault may be in the network or at the leader, so their health is unknown
//! (see `unknown_health.rs`). A failed node that has none of the last instances of a service is marked as failed.

use std::collections::BTreeSet;

use super::ownership::has_liveness_check;
use super::reachability::node_of;
use super::unknown_health::{UNREACHABLE_PREFIX, UnknownHealth};
use super::{Liveness, Member};
use crate::command::Command;
use crate::ids::{FoldedName, InvalidName};
use crate::state::View;

/// The type of the passing liveness check of a failed node that the guard keeps. It is stored, and so cannot change.
pub const KEPT_KIND: &str = "kept";

/// The output of that check.
const KEPT_OUTPUT: &str = "Agent not live or unreachable, kept by the mass-failure guard";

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
        let mut hosts = self.suspected.clone();
        hosts.extend(members.iter().filter(|it| it.liveness != Liveness::Alive).map(|it| it.node.name.folded()));
        let mut unknown = UnknownHealth::new(view, &hosts, UNREACHABLE_PREFIX);

        let mut commands = Vec::new();
        for member in members.iter_mut().filter(|member| member.liveness == Liveness::Failed) {
            if let Some(node) = node_of(member, view).filter(has_liveness_check)
                && self.failed.contains(&node.name().folded())
                && node.instances().any(|instance| unknown.is_last(&instance))
            {
                member.liveness = Liveness::Unconfirmed;
                commands.extend(unknown.mark_node(node, KEPT_KIND, KEPT_OUTPUT)?);
            }
        }
        Ok(commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{UnknownNodes, reconcile_members};
    use crate::state::LIVENESS_CHECK;
    use crate::{Authority, Check, HealthStatus, Registration};
    use crate::{Index, InstanceId, Node, NodeName, ServiceInstance, ServiceName, State};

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
