//! A grace period for nodes of a restored snapshot whose agents have not rejoined yet. These nodes are not members, so
//! the leader would otherwise remove them immediately, along with their services, sessions and locks.

use std::collections::BTreeSet;
use std::time::Duration;

use tribune_core::membership::{Liveness, MISSING_KIND, Member};
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{CheckView, LIVENESS_CHECK, RestoreMark, View};
use tribune_core::{Command, Deregistration, DeregistrationTarget, FoldedName};

/// One leader's state for the most recent restore.
#[derive(Debug)]
pub(super) struct RestoredNodes {
    /// How long agents have to rejoin.
    timeout: Duration,
    mark: RestoreMark,
    /// Nodes whose agents have not been seen since the restore.
    awaited: BTreeSet<FoldedName>,
}

impl RestoredNodes {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, mark: RestoreMark::default(), awaited: BTreeSet::new() }
    }

    /// Adds the awaited nodes to `members` as unconfirmed, which leaves their catalog entries unchanged. Members that
    /// left before the restore are awaited too, but count as failed. `now` is in seconds since the Unix epoch.
    pub(super) fn add_awaited(&mut self, members: &mut Vec<Member>, view: View<'_>, now: u64) {
        let mark = view.state().restored();
        if mark != self.mark {
            self.mark = mark;
            // An earlier leader may have marked the node as missing, which does not end the wait.
            let is_unseen = |it: CheckView<'_>| it.check.modified <= mark.at || it.check.value.kind == MISSING_KIND;
            let restored = view.nodes().filter(|node| node.check(LIVENESS_CHECK).is_some_and(is_unseen));
            self.awaited = restored.map(|node| node.name().folded()).collect();
        }

        // A clock that was set back must not retain the nodes forever.
        if now.abs_diff(mark.seconds) >= self.timeout.as_secs() {
            self.awaited.clear();
        }
        if self.awaited.is_empty() {
            return;
        }
        for member in members.iter().filter(|member| member.liveness != Liveness::Left) {
            self.awaited.remove(&member.node.name.folded());
        }

        let left = members.iter().filter(|member| member.liveness == Liveness::Left);
        let left: BTreeSet<_> = left.map(|member| member.node.id.clone()).collect();
        members.retain(|member| !self.awaited.contains(&member.node.name.folded()));
        let nodes = self.awaited.iter().filter_map(|name| view.node(name.as_str()));
        members.extend(nodes.map(|node| Member {
            node: node.node().value.clone(),
            liveness: if left.contains(&node.node().value.id) { Liveness::Failed } else { Liveness::Unconfirmed },
            server: None,
        }));
    }

    /// Deregisters the server instances on awaited nodes, so that lookups do not return former servers.
    pub(super) fn retire_servers(&self, view: View<'_>) -> Vec<Command> {
        let nodes = self.awaited.iter().filter_map(|name| view.node(name.as_str()));
        let servers = nodes.filter_map(|node| Some((node.name().clone(), node.instance(SERVER_INSTANCE)?)));
        let commands = servers.map(|(node, instance)| {
            let target = DeregistrationTarget::Instance(instance.service.value.id.clone());
            Command::Deregister(Deregistration { node, target })
        });
        commands.collect()
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::membership::{ALIVE_OUTPUT, LIVENESS_NAME, UnknownNodes, reconcile_members};
    use tribune_core::{Authority, Check, CheckId, HealthStatus, Index, Node, NodeName, Registration, State};

    use super::*;

    const RESTORED: u64 = 1_700_000_000;

    fn node(name: &str) -> Node {
        Node { id: format!("id-of-{name}").into(), ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") }
    }

    fn member(name: &str, liveness: Liveness) -> Member {
        Member { node: node(name), liveness, server: None }
    }

    fn restored_state(names: &[&str]) -> State {
        let mut saved = State::default();
        for (at, name) in names.iter().enumerate() {
            let check = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), LIVENESS_NAME, HealthStatus::Passing);
            let check = Check { output: ALIVE_OUTPUT.into(), ..check };
            let registration = Registration { checks: vec![check], ..Registration::new(node(name)) };
            saved.apply(Index(1 + at as u64), &Command::from(registration));
        }
        let mark = RestoreMark { at: Index(50), index_shift: 0, seconds: RESTORED };
        saved.take_over_from(&State::default(), mark);
        saved
    }

    /// The nodes that are removed in a round with these members.
    fn removed(nodes: &mut RestoredNodes, state: &State, members: &[Member], seconds: u64) -> Vec<String> {
        let everything = Authority::unrestricted();
        let mut members = members.to_vec();
        let view = state.view(&everything);
        nodes.add_awaited(&mut members, view, RESTORED + seconds);
        let commands = reconcile_members(&members, UnknownNodes::Remove, view).unwrap();
        let gone = commands.iter().filter_map(|command| match command {
            Command::Deregister(deregistration) => Some(deregistration.node.as_str().to_owned()),
            _ => None,
        });
        gone.collect()
    }

    #[test]
    fn restored_nodes_are_kept_for_a_grace_period() {
        let state = restored_state(&["back", "gone", "quit"]);
        let mut nodes = RestoredNodes::new(Duration::from_secs(600));
        let before = [member("quit", Liveness::Left)];
        assert_eq!(removed(&mut nodes, &state, &before, 1), [""; 0], "including a node that left before the restore");
        let all = [member("back", Liveness::Alive), member("quit", Liveness::Alive)];
        assert_eq!(removed(&mut nodes, &state, &all, 2), [""; 0]);
        let left = [member("back", Liveness::Alive), member("quit", Liveness::Left)];
        assert_eq!(removed(&mut nodes, &state, &left, 3), ["quit"], "the node joined and left after the restore");
        assert_eq!(removed(&mut nodes, &state, &left[..1], 599), ["quit"]);
        assert_eq!(removed(&mut nodes, &state, &left[..1], 600), ["gone", "quit"]);
    }

    #[test]
    fn new_leader_counts_the_grace_period_from_the_restore() {
        let state = restored_state(&["gone"]);
        let mut nodes = RestoredNodes::new(Duration::from_secs(600));
        assert_eq!(removed(&mut nodes, &state, &[], 599), [""; 0]);
        let mut nodes = RestoredNodes::new(Duration::from_secs(600));
        assert_eq!(removed(&mut nodes, &state, &[], 86_400), ["gone"]);
    }
}
