//! Limits on the catalog changes that gossip alone can cause. Every host has the gossip key, so member claims are
//! untrusted.
//!
//! - The leader changes only agent nodes, never external ones.
//! - With ACLs enabled it never changes a node record: address, ID, tagged addresses and metadata are written with the
//!   node's token. A member that differs from the record is not that node and does not keep it alive.

use super::{Liveness, Member, UnknownNodes};
use crate::model::Node;
use crate::reconcile::SERVER_INSTANCE;
use crate::state::{LIVENESS_CHECK, NodeView, View};

/// The metadata key that every agent sets in its own record, and the leader in no other node's.
pub const AGENT_META_KEY: &str = "consul-network-segment";

/// The metadata key for the Consul version that an agent reports.
pub const VERSION_META_KEY: &str = "consul-version";

/// Whether an agent has written this record about itself.
pub(crate) fn is_agent_record(node: &Node) -> bool {
    node.meta.get(AGENT_META_KEY).is_some()
}

/// Whether a leader has taken charge of this node. A service's check with the same id does not count.
pub(super) fn has_liveness_check(node: &NodeView<'_>) -> bool {
    node.check(LIVENESS_CHECK).is_some_and(|it| it.check.value.service_id.is_none())
}

/// Whether the leader may change this node for a member. An agent may register itself before the leader does.
pub(super) fn is_node_of_agent(node: &NodeView<'_>, member: &Member) -> bool {
    let record = &node.node().value;
    let runs_agent = is_agent_record(record) || node.instance(SERVER_INSTANCE).is_some();
    has_liveness_check(node) || (runs_agent && has_same_id_and_address(record, &member.node))
}

fn has_same_id_and_address(one: &Node, two: &Node) -> bool {
    one.id == two.id && one.address == two.address
}

impl Member {
    /// Returns whether the catalog has an agent with this member's name and another ID, as after a reinstallation.
    pub fn replaces_node(&self, view: View<'_>) -> bool {
        let Some(known) = view.node(self.node.name.as_str()) else { return false };
        let id = &known.node().value.id;
        has_liveness_check(&known) && !id.is_empty() && *id != self.node.id
    }

    /// Restricts the member to the fields that may be written without its node's token. Returns whether it contradicts
    /// the catalog.
    pub fn restrict_to_catalog(&mut self, unknown_nodes: UnknownNodes, view: View<'_>) -> bool {
        let Some(known) = view.node(self.node.name.as_str()) else {
            let last_address = view.state().registered_address(&self.node.name.folded());
            let is_other = |host: &crate::NodeName| host.folded() != self.node.name.folded();
            // Registering an id removes the node that has it.
            let contradicts = view.node_by_id(&self.node.id).is_some()
                || last_address.is_some_and(|address| address != self.node.address)
                || (self.liveness == Liveness::Alive
                    && view.state().absent_host_with_id(&self.node.id).is_some_and(is_other));
            if contradicts {
                self.liveness = Liveness::Unconfirmed;
            }
            return contradicts;
        };

        let record = known.node().value.clone();
        if has_same_id_and_address(&record, &self.node) {
            self.node = record;
            return false;
        }

        // While not all members may be known yet, only the same address proves that the node's agent is gone.
        let is_certain = unknown_nodes != UnknownNodes::Keep || record.address == self.node.address;
        let is_gone = is_certain && has_liveness_check(&known) && self.liveness != Liveness::Unconfirmed;
        *self = Self {
            node: record,
            liveness: if is_gone { Liveness::Failed } else { Liveness::Unconfirmed },
            server: None,
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::reconcile_members;
    use crate::{
        Authority, Check, CheckId, Command, HealthStatus, Index, InstanceId, NodeName, Registration, ServiceInstance,
        ServiceName, State,
    };

    const LIVENESS_STATES: [Liveness; 3] = [Liveness::Alive, Liveness::Failed, Liveness::Left];

    fn node(name: &str, id: &str, address: &str) -> Node {
        Node { id: id.into(), ..Node::new(NodeName::new(name).unwrap(), address) }
    }

    fn own_record(node: Node) -> Node {
        Node { meta: [(AGENT_META_KEY.into(), "".into())].into_iter().collect(), ..node }
    }

    fn apply(state: &mut State, command: impl Into<Command>) {
        state.apply(Index(state.index().0 + 1), &command.into());
    }

    /// Runs a round of the leader with one member.
    fn reconcile(state: &mut State, node: &Node, liveness: Liveness, has_acl: bool) {
        let all = Authority::unrestricted();
        let mut member = Member { node: node.clone(), liveness, server: None };
        if has_acl {
            member.restrict_to_catalog(UnknownNodes::FailReplaced, state.view(&all));
        }
        let commands = reconcile_members(&[member], UnknownNodes::FailReplaced, state.view(&all)).unwrap();
        commands.into_iter().for_each(|command| apply(state, command));
    }

    fn catalog(state: &State) -> Vec<(Node, Option<HealthStatus>)> {
        let all = Authority::unrestricted();
        let status = |node: &NodeView<'_>| node.check(LIVENESS_CHECK).map(|it| it.check.value.status);
        state.view(&all).nodes().map(|node| (node.node().value.clone(), status(&node))).collect()
    }

    fn state_with_agent() -> (State, Node) {
        let mut state = State::default();
        let agent = node("a", "1", "10.0.0.1");
        apply(&mut state, Registration::new(own_record(agent.clone())));
        reconcile(&mut state, &agent, Liveness::Alive, true);
        assert_eq!(catalog(&state), [(own_record(agent.clone()), Some(HealthStatus::Passing))]);
        (state, agent)
    }

    #[test]
    fn gossip_never_changes_an_external_node() {
        let external = node("db", "1", "10.0.0.1");
        let mut state = State::default();
        apply(&mut state, Registration::new(external.clone()));
        for member in [external.clone(), node("DB", "2", "10.6.6.6"), node("thief", "1", "10.6.6.6")] {
            for (liveness, has_acl) in LIVENESS_STATES
                .into_iter()
                .flat_map(|member_liveness| [(member_liveness, false), (member_liveness, true)])
            {
                reconcile(&mut state, &member, liveness, has_acl);
                assert_eq!(catalog(&state), [(external.clone(), None)], "{member:?} {liveness:?}");
            }
        }
    }

    #[test]
    fn a_service_check_named_like_the_liveness_check_does_not_get_a_node_removed() {
        let service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        let check = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "", HealthStatus::Passing);
        let checks = vec![Check { service_id: Some(service.id.clone()), ..check }];
        let mut state = State::default();
        let all = Authority::unrestricted();
        apply(&mut state, Registration { service: Some(service), checks, ..Registration::new(node("db", "", "x")) });
        assert_eq!(reconcile_members(&[], UnknownNodes::Remove, state.view(&all)).unwrap(), []);
    }

    #[test]
    fn an_impostor_neither_moves_nor_revives_nor_removes_a_node() {
        let (mut state, agent) = state_with_agent();
        let impostors =
            [("a", "1", "10.6.6.6"), ("a", "2", "10.6.6.6"), ("a", "2", "10.0.0.1"), ("b", "1", "10.0.0.1")];
        for ((name, id, address), liveness) in
            impostors.into_iter().flat_map(|it| LIVENESS_STATES.map(|member_liveness| (it, member_liveness)))
        {
            reconcile(&mut state, &node(name, id, address), liveness, true);
            assert_eq!(catalog(&state), [(own_record(agent.clone()), Some(HealthStatus::Critical))]);
        }
        let moved = node("a", "3", "10.0.0.2");
        apply(&mut state, Registration::new(own_record(moved.clone())));
        reconcile(&mut state, &moved, Liveness::Alive, true);
        assert_eq!(catalog(&state), [(own_record(moved), Some(HealthStatus::Passing))]);
    }

    #[test]
    fn a_node_that_left_comes_back_without_a_token_only_at_its_address() {
        let (mut state, agent) = state_with_agent();
        for _ in 0..2 {
            reconcile(&mut state, &agent, Liveness::Left, true);
            state = State::from_records(state.records()).unwrap();
            reconcile(&mut state, &node("A", "1", "10.6.6.6"), Liveness::Alive, true);
            assert_eq!(catalog(&state), []);
            reconcile(&mut state, &agent, Liveness::Alive, true);
            assert_eq!(catalog(&state), [(agent.clone(), Some(HealthStatus::Passing))]);
        }
    }

    /// External monitors register a host again after it is reprovisioned.
    #[test]
    fn node_id_can_change_unless_the_node_is_known_to_be_alive() {
        for (status, id) in [(None, "2"), (Some(HealthStatus::Warning), "1"), (Some(HealthStatus::Critical), "2")] {
            let mut state = State::default();
            let liveness = status.map(|status| Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", status));
            let first = Registration::new(node("db", "1", "10.0.0.1"));
            apply(&mut state, Registration { checks: Vec::from_iter(liveness), ..first });

            apply(&mut state, Registration::new(node("db", "2", "10.0.0.1")));
            assert_eq!(catalog(&state)[0].0.id, id, "{status:?}");
        }
    }
}
