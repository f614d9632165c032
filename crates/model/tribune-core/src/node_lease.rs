//! Leases of nodes without an agent. A node whose lease is not renewed is deregistered with everything on it.
//!
//! The TTL is part of the node's metadata, so a lease needs no log command of its own. As with
//! [sessions](crate::lease), only the leader runs timers, and it starts each at its full length.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use smol_str::SmolStr;

use crate::command::Command;
use crate::duration::GoDuration;
use crate::ids::{CheckId, FoldedName, Index, NodeName};
use crate::model::{Check, HealthStatus, Node, Versioned};
use crate::state::{LIVENESS_CHECK, NodeClass, NodeView, View};
use crate::txn::{CatalogOp, NodeReference, Transaction, TxnOp};

/// The node metadata that holds the TTL. A registration that replaces the metadata ends the lease.
pub const LEASE_TTL_KEY: &str = "consul-lease-ttl";

/// The valid TTLs. A shorter one would not outlast an election.
pub const LEASE_TTLS: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(30 * 24 * 3600);

/// The timers of all node leases. Times are monotonic offsets from a fixed point.
#[derive(Debug, Clone, Default)]
pub struct NodeLeaseTimers(BTreeMap<FoldedName, NodeLeaseTimer>);

/// The timer of one node.
#[derive(Debug, Clone)]
pub struct NodeLeaseTimer {
    /// The node.
    pub node: NodeName,
    /// The time after a renewal at which the lease expires.
    pub ttl: Duration,
    /// The time of the last renewal.
    pub renewed: Duration,
    /// The index of the node record. A change restarts the timer, and fences off an expiry that is under way.
    modified: Index,
    /// Whether the node's removal may be in the log, so that a renewal can no longer be confirmed.
    has_expired: bool,
}

/// Returns the TTL of a node's lease. A node with an agent has none, because gossip decides whether it is alive.
pub fn lease_ttl(node: NodeView<'_>) -> Option<Duration> {
    let ttl: GoDuration = node.node().value.meta.get(LEASE_TTL_KEY)?.parse().ok()?;
    ttl.to_positive_duration().filter(|ttl| LEASE_TTLS.contains(ttl) && node.check(LIVENESS_CHECK).is_none())
}

/// Returns the nodes that have a lease, with its TTL.
pub fn leased_nodes(view: View<'_>) -> impl Iterator<Item = (&Versioned<Node>, Duration)> {
    view.nodes_in(&[NodeClass::Leased]).into_iter().filter_map(|node| Some((node.node(), lease_ttl(node)?)))
}

/// Returns the command that sets or removes the lease of a node, unless the node has changed since it was read.
pub fn set_lease_command(node: &Versioned<Node>, ttl: Option<Duration>) -> Command {
    let others = node.value.meta.iter().filter(|(key, _)| *key != LEASE_TTL_KEY);
    let lease = ttl.map(|ttl| (SmolStr::new_static(LEASE_TTL_KEY), GoDuration::text_of(Some(ttl))));
    let meta = others.map(|(key, value)| (key.clone(), value.clone())).chain(lease).collect();
    let write = CatalogOp::SetAt(Box::new(Node { meta, ..node.value.clone() }), node.modified);
    Command::Transaction(Box::new(Transaction(vec![TxnOp::Node(write)])))
}

impl NodeLeaseTimers {
    /// Starts timers for new and changed leases, and drops those of removed ones.
    pub fn follow_state(&mut self, view: View<'_>, now: Duration) {
        let mut known = std::mem::take(&mut self.0);
        for (node, ttl) in leased_nodes(view) {
            let key = node.value.name.folded();
            let name = node.value.name.clone();
            let modified = node.modified;
            let running = known.remove(&key).filter(|timer| timer.modified == modified);
            let new = NodeLeaseTimer { node: name, ttl, renewed: now, modified, has_expired: false };
            self.0.insert(key, running.unwrap_or(new));
        }
    }

    /// Restarts a lease and returns its timer. Returns `None` if the node has none, or if it has expired.
    pub fn renew(&mut self, node: &FoldedName, now: Duration) -> Option<&NodeLeaseTimer> {
        let timer = self.0.get_mut(node).filter(|timer| !timer.has_expired)?;
        timer.renewed = now;
        Some(timer)
    }

    /// Restarts all unexpired leases after a period in which renewal was impossible.
    pub fn restart_all(&mut self, now: Duration) {
        self.0.values_mut().for_each(|timer| timer.renewed = now);
    }

    /// Returns the leases that have expired, until their nodes are removed from the state.
    pub fn expired(&mut self, now: Duration) -> Vec<NodeLeaseTimer> {
        self.0.values_mut().for_each(|timer| timer.has_expired |= now >= timer.renewed + timer.ttl);
        self.timers().filter(|timer| timer.has_expired).cloned().collect()
    }

    /// Returns the timers in the order of their nodes.
    pub fn timers(&self) -> impl Iterator<Item = &NodeLeaseTimer> {
        self.0.values()
    }
}

impl NodeLeaseTimer {
    /// Returns the command that removes the node. It first fails a check, through which the history shows the reason.
    pub fn expiry_command(&self) -> Command {
        let output = format!("The lease was not renewed for {}.", GoDuration::from(self.ttl));
        let reason = CheckId::new("_lease").ok().map(|id| {
            let check = Check { output: output.into(), ..Check::new(id, "Lease expired", HealthStatus::Critical) };
            TxnOp::Check(self.node.clone(), CatalogOp::Set(Box::new(check)))
        });
        let node = NodeReference { name: self.node.as_str().into(), id: SmolStr::default() };
        let removal = TxnOp::Node(CatalogOp::DeleteAt(node, self.modified));
        Command::Transaction(Box::new(Transaction(reason.into_iter().chain([removal]).collect())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Registration, State};

    const TTL: Duration = Duration::from_secs(10);
    const ALL: &Authority = &Authority::Unrestricted;

    fn apply(state: &mut State, command: &Command) {
        state.apply(Index(state.index().0 + 1), command);
    }

    fn set_lease(state: &mut State, ttl: Option<Duration>) {
        let command = set_lease_command(state.view(ALL).node("n").unwrap().node(), ttl);
        apply(state, &command);
    }

    fn leased(checks: Vec<Check>) -> (State, NodeLeaseTimers) {
        let mut state = State::default();
        let mut timers = NodeLeaseTimers::default();
        let node = Node::new(NodeName::new("n").unwrap(), "10.0.0.1");
        apply(&mut state, &Registration { checks, ..Registration::new(node) }.into());
        set_lease(&mut state, Some(TTL));
        timers.follow_state(state.view(ALL), Duration::ZERO);
        (state, timers)
    }

    #[test]
    fn a_lease_expires_one_ttl_after_its_last_renewal_and_is_then_not_renewed() {
        let (mut state, mut timers) = leased(Vec::new());
        assert!(timers.renew(&FoldedName::new("N"), TTL / 2).is_some());
        timers.follow_state(state.view(ALL), TTL);
        assert!(timers.expired(TTL).is_empty());
        let expired = timers.expired(TTL * 3 / 2);
        timers.restart_all(TTL * 2);
        assert!(timers.renew(&FoldedName::new("n"), TTL * 2).is_none());
        apply(&mut state, &expired[0].expiry_command());
        assert!(state.view(ALL).node("n").is_none());
    }

    #[test]
    fn an_expiry_does_not_remove_a_node_whose_lease_was_released_meanwhile() {
        let (mut state, mut timers) = leased(Vec::new());
        let expired = timers.expired(TTL);
        set_lease(&mut state, None);
        apply(&mut state, &expired[0].expiry_command());
        assert_eq!(state.view(ALL).node("n").unwrap().checks().count(), 0);
        timers.follow_state(state.view(ALL), TTL);
        assert!(timers.expired(TTL * 9).is_empty());
    }

    #[test]
    fn a_node_with_an_agent_has_no_lease() {
        let alive = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", HealthStatus::Passing);
        assert!(leased(vec![alive]).1.expired(TTL * 9).is_empty());
    }
}
