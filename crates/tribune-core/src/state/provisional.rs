//! The provisional catalog: a copy of the state that agents keep current while their server has no leader.
//!
//! Each node has one writer, its agent, so nothing is merged and nothing provisional enters the log. The catalog
//! numbers its changes from a [`ProvisionalRange`] that the log never uses. When and how it starts and ends is decided
//! in `tribune-raft`.

mod range;
mod status;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::session::SessionTable;
use super::{NodeView, State, Topic};
use crate::authority::Authority;
use crate::command::{Command, CommandOutcome};
use crate::ids::{FoldedName, Index};
use crate::membership::{Member, reachability};
use crate::model::Check;
use crate::reconcile::SERVER_INSTANCE;

pub use range::ProvisionalRange;
pub use status::{InvalidProvisionalStatus, ProvisionalStatus};

/// The catalog of a server without a leader. Cloning is O(1).
#[derive(Debug, Clone)]
pub struct ProvisionalCatalog {
    state: State,
    range: ProvisionalRange,
    /// The nodes that their agents have changed here.
    changed_nodes: imbl::OrdSet<FoldedName>,
    /// The hosts that this server's gossip does not reach.
    unreachable: Arc<BTreeSet<FoldedName>>,
}

/// Where the indexes of a provisional state come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProvisionalOrigin {
    /// The index of the log's state that was copied.
    base: Index,
    range: ProvisionalRange,
}

impl ProvisionalCatalog {
    /// Copies the log's state. Topics keep their indexes until they change.
    pub fn new(log: &State, range: ProvisionalRange) -> Self {
        let provisional = Some(ProvisionalOrigin { base: log.index, range });
        // Without sessions, no check can invalidate one and so remove its prepared queries.
        let state = State { provisional, sessions: SessionTable::default(), ..log.clone() };
        Self { state, range, changed_nodes: imbl::OrdSet::new(), unreachable: Arc::default() }
    }

    /// Replaces a catalog that was lost in a restart. Clients hold its indexes, so every topic gets a higher one.
    pub fn after_restart(log: &State, range: ProvisionalRange) -> Self {
        let mut catalog = Self::new(log, range);
        catalog.state.touch_catalog(range.first);
        catalog
    }

    /// Returns the state to serve discovery from. It has no sessions, and its keys and ACLs do not follow the log.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies an agent's command, and returns its outcome and the touched topics.
    pub fn apply(&mut self, command: &Command) -> (CommandOutcome, Vec<Topic>) {
        let (outcome, mut touched) = self.apply_numbered(command);
        for topic in &touched {
            if let Topic::Node(node) = topic {
                self.changed_nodes.insert(node.clone());
            }
        }
        if !self.unreachable.is_empty() {
            let services = services_among(&touched).collect();
            touched.extend(self.update_marks(&services));
        }
        (outcome, touched)
    }

    /// Follows the liveness of the members, and returns the touched topics.
    pub fn observe_members(&mut self, members: &[Member]) -> Vec<Topic> {
        let view = self.state.view(&Authority::Unrestricted);
        let unreachable = reachability::unreachable_hosts(members, view);
        let flipped = unreachable.symmetric_difference(&self.unreachable).filter_map(|name| view.node(name.as_str()));
        let mut services: BTreeSet<FoldedName> =
            flipped.flat_map(|node| node.instances()).map(|it| it.service.value.name.folded()).collect();
        let revivals = reachability::revive_hosts(members, view);
        self.unreachable = Arc::new(unreachable);
        let mut touched: Vec<Topic> = revivals.iter().flat_map(|command| self.apply_numbered(command).1).collect();
        services.extend(services_among(&touched));
        touched.extend(self.update_marks(&services));
        touched
    }

    /// Returns the number of nodes that agents have changed here and that differ in the log's state.
    pub fn differing_nodes(&self, log: &State) -> usize {
        let own = self.state.view(&Authority::Unrestricted);
        let log = log.view(&Authority::Unrestricted);
        let differs = |name: &&FoldedName| match (own.node(name.as_str()), log.node(name.as_str())) {
            (Some(own), Some(logged)) => !has_same_registrations(own, logged),
            (own, logged) => own.is_some() != logged.is_some(),
        };
        self.changed_nodes.iter().filter(differs).count()
    }

    /// Returns whether switching to the log's state would revert nothing: it has what agents changed here, and agrees
    /// with gossip on which members are alive.
    pub fn is_matched_by(&self, log: &State, members: &[Member]) -> bool {
        self.differing_nodes(log) == 0 && reachability::agrees_with(members, log.view(&Authority::Unrestricted))
    }

    /// Returns whether so few indexes remain that agents' commands must be rejected.
    pub fn is_exhausted(&self) -> bool {
        self.range.is_nearly_used(self.state.index)
    }

    /// Applies a command at the next index, which is used up only by a change.
    fn apply_numbered(&mut self, command: &Command) -> (CommandOutcome, Vec<Topic>) {
        let last = self.state.index;
        let effect = self.state.apply(Index(last.0 + 1).max(self.range.first), command);
        if !effect.outcome.is_change() {
            self.state.index = last;
        }
        (effect.outcome, effect.touched)
    }

    fn update_marks(&mut self, services: &BTreeSet<FoldedName>) -> Vec<Topic> {
        let view = self.state.view(&Authority::Unrestricted);
        let mark = |service| reachability::mark_instances(service, &self.unreachable, view);
        let commands: Vec<Command> = services.iter().flat_map(mark).collect();
        commands.iter().flat_map(|command| self.apply_numbered(command).1).collect()
    }
}

impl State {
    /// Returns whether this is the state of a [`ProvisionalCatalog`].
    pub fn is_provisional(&self) -> bool {
        self.provisional.is_some()
    }

    /// Returns the index that the log must be shifted to before it replaces this state, or `None` if this state has no
    /// provisional changes.
    pub fn provisional_ceiling(&self) -> Option<Index> {
        self.provisional.filter(|origin| self.index > origin.base).map(|origin| origin.range.ceiling)
    }

    /// Returns whether a client can have received `index` from this state or an earlier one. Otherwise it comes from a
    /// server that is ahead, from the other side of a partition, or from another datacenter.
    pub fn has_reached(&self, index: Index) -> bool {
        index <= self.index && self.provisional.is_none_or(|origin| index <= origin.base || index >= origin.range.first)
    }
}

fn services_among(topics: &[Topic]) -> impl Iterator<Item = FoldedName> {
    topics.iter().filter_map(|topic| if let Topic::Service(name) = topic { Some(name.clone()) } else { None })
}

/// Compares what an agent owns of its node, except for the outputs of checks.
fn has_same_registrations(one: NodeView<'_>, other: NodeView<'_>) -> bool {
    let [instances, other_instances] = [one, other].map(|node| {
        node.instances().map(|it| &it.service.value).filter(|service| service.id.as_str() != SERVER_INSTANCE)
    });
    let [checks, other_checks] = [one, other].map(|node| {
        let owned = node.checks().map(|it| &it.check.value).filter(|check| !reachability::is_from_gossip(check));
        owned.map(|check| Check { output: "".into(), ..check.clone() })
    });
    one.node().value.address == other.node().value.address && instances.eq(other_instances) && checks.eq(other_checks)
}

#[cfg(test)]
mod tests;
