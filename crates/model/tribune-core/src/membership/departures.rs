//! Agents that register themselves and leave before the leader has given their node a liveness check.
//!
//! The leader removes only nodes with that check, because the node of a member that has left may also be the new
//! registration of an agent whose return gossip has yet to report. The order tells the two apart: a node that exists
//! when the leader first sees the departure is from before it.

use std::collections::BTreeSet;

use super::ownership::{has_liveness_check, is_node_of_agent};
use super::{Liveness, Member};
use crate::ids::FoldedName;
use crate::state::View;

/// The members that had left in the leader's previous round, and whose departure needs no further check.
#[derive(Debug, Default)]
pub struct SeenDepartures(BTreeSet<FoldedName>);

impl SeenDepartures {
    /// Presents a member that has only just left as failed if its node has no liveness check. The node thereby gets
    /// one, and the next round removes it like any other. Returns the names of these members.
    pub fn fail_unmonitored(&mut self, members: &mut [Member], view: View<'_>) -> Vec<FoldedName> {
        let mut failed = Vec::new();
        let seen_before = std::mem::take(&mut self.0);
        for member in members.iter_mut().filter(|member| member.liveness == Liveness::Left) {
            let name = member.node.name.folded();
            let is_unmonitored = view
                .node(name.as_str())
                .is_some_and(|node| !has_liveness_check(&node) && is_node_of_agent(&node, member));
            if is_unmonitored && !seen_before.contains(&name) {
                // The write of the check can fail, so the departure is not settled yet.
                member.liveness = Liveness::Failed;
                failed.push(name);
            } else {
                self.0.insert(name);
            }
        }
        failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{AGENT_META_KEY, UnknownNodes, reconcile_members};
    use crate::{Authority, Index, Node, NodeName, Registration, State};

    fn node() -> Node {
        Node { id: "id".into(), ..Node::new(NodeName::new("web").unwrap(), "10.0.0.1") }
    }

    fn register(state: &mut State, meta_key: &str) {
        let meta = [(meta_key.into(), "".into())].into_iter().collect();
        state.apply(Index(state.index().0 + 1), &Registration::new(Node { meta, ..node() }).into());
    }

    /// Runs three rounds in which the member has left. Returns the number of checks of its node, if that remains.
    fn run_rounds(departures: &mut SeenDepartures, state: &mut State) -> Option<usize> {
        let all = Authority::unrestricted();
        for _ in 0..3 {
            let mut members = [Member { node: node(), liveness: Liveness::Left, server: None }];
            departures.fail_unmonitored(&mut members, state.view(&all));
            for command in reconcile_members(&members, UnknownNodes::Remove, state.view(&all)).unwrap() {
                state.apply(Index(state.index().0 + 1), &command);
            }
        }
        state.view(&all).node("web").map(|node| node.checks().count())
    }

    #[test]
    fn a_registration_from_before_the_departure_is_removed_and_a_later_one_stays() {
        let mut departures = SeenDepartures::default();
        let mut state = State::default();
        register(&mut state, AGENT_META_KEY);
        assert_eq!(run_rounds(&mut departures, &mut state), None);

        register(&mut state, AGENT_META_KEY);
        assert_eq!(run_rounds(&mut departures, &mut state), Some(0));
    }

    #[test]
    fn a_registration_is_removed_although_the_first_write_fails() {
        let mut departures = SeenDepartures::default();
        let mut state = State::default();
        register(&mut state, AGENT_META_KEY);
        let mut members = [Member { node: node(), liveness: Liveness::Left, server: None }];
        departures.fail_unmonitored(&mut members, state.view(&Authority::unrestricted()));
        assert_eq!(run_rounds(&mut departures, &mut state), None);
    }

    #[test]
    fn an_external_node_with_the_name_of_a_departed_member_is_left_alone() {
        let mut state = State::default();
        register(&mut state, "rack");
        assert_eq!(run_rounds(&mut SeenDepartures::default(), &mut state), Some(0));
    }
}
