//! The provisional catalog: the log's state, overlaid with what agents have changed while their server had no leader.
//!
//! It follows the log record by record (see `merge`), but nothing provisional enters the log. The catalog
//! counts on from the log's index, so until the log is shifted past it, one index can have two meanings. Caches tell
//! them apart with [`State::cache_version`]. When and how it starts and ends is decided in `tribune-raft`.

mod merge;
mod status;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::session::SessionTable;
use super::tables::NodeRow;
use super::{NodeView, State, Topic};
use crate::authority::Authority;
use crate::command::{Command, CommandOutcome};
use crate::ids::{FoldedName, Index};
use crate::membership::{Member, reachability};
use crate::model::Check;
use crate::reconcile::SERVER_INSTANCE;

pub use merge::ProvisionalChanges;
pub use status::{InvalidProvisionalStatus, ProvisionalStatus};

/// How far the `CreateIndex` and `ModifyIndex` of a provisional record are ahead of its topic. The log probably uses
/// the topic's index for another version of the same record, which a check-and-set must not match. Zero would match an
/// absent record, and any constant would hide changes from clients that compare these fields.
const RECORD_INDEX_LEAD: u64 = 1 << 28;

/// Number of versions that are kept of a changed node. They must cover the few seconds for which a write is held.
const NODE_VERSIONS_MAX: usize = 16;

/// The catalog of a server without a leader. Cloning is O(1).
#[derive(Debug, Clone)]
pub struct ProvisionalCatalog {
    state: State,
    /// The last state of the log that was merged.
    log: State,
    /// The nodes that their agents have changed here, each with its latest versions.
    changed_nodes: imbl::OrdMap<FoldedName, Arc<[Arc<NodeRow>]>>,
    /// Unreachable hosts that stay in service, because they have since written to the log.
    reached_by_log: imbl::OrdSet<FoldedName>,
    /// The hosts that this server's gossip does not reach.
    unreachable: Arc<BTreeSet<FoldedName>>,
}

/// Where the indexes of a provisional state come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionalOrigin {
    /// The index of the log's state that was copied.
    base: Index,
    /// The random ID of the catalog.
    id: u64,
}

impl ProvisionalCatalog {
    /// Copies the log's state. Topics keep their indexes until they change. `id` must be random.
    pub fn new(log: &State, id: u64) -> Self {
        let provisional = Some(ProvisionalOrigin { base: log.index, id });
        // Without sessions, no check can invalidate one and so remove its prepared queries.
        let state = State { provisional, sessions: SessionTable::default(), ..log.clone() };
        Self {
            state,
            log: log.clone(),
            changed_nodes: imbl::OrdMap::new(),
            reached_by_log: imbl::OrdSet::new(),
            unreachable: Arc::default(),
        }
    }

    /// Returns the state to serve discovery from. It has no sessions.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies an agent's command, and returns its outcome and the touched topics.
    pub fn apply(&mut self, command: &Command) -> (CommandOutcome, Vec<Topic>) {
        let (outcome, mut touched) = self.apply_numbered(command);
        for topic in &touched {
            if let Topic::Node(node) = topic {
                self.note_version(node);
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
        let mut unreachable = reachability::unreachable_hosts(members, view);
        self.reached_by_log = self.reached_by_log.iter().filter(|it| unreachable.contains(*it)).cloned().collect();
        unreachable.retain(|name| !self.reached_by_log.contains(name));
        let flipped = unreachable.symmetric_difference(&self.unreachable).filter_map(|name| view.node(name.as_str()));
        let mut services: BTreeSet<FoldedName> =
            flipped.flat_map(|node| node.instances()).map(|it| it.service.value.name.folded()).collect();
        let mut commands = reachability::revive_hosts(members, view);
        commands.extend(unreachable.difference(&self.unreachable).flat_map(|name| self.restore_failure(name)));
        self.unreachable = Arc::new(unreachable);
        let mut touched: Vec<Topic> = commands.iter().flat_map(|command| self.apply_numbered(command).1).collect();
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
        self.changed_nodes.keys().filter(differs).count()
    }

    /// Returns whether switching to the log's state would revert nothing: it has what agents changed here, and agrees
    /// with gossip on which members are alive.
    pub fn is_matched_by(&self, log: &State, members: &[Member]) -> bool {
        self.differing_nodes(log) == 0 && reachability::agrees_with(members, log.view(&Authority::Unrestricted))
    }

    fn note_version(&mut self, node: &FoldedName) {
        let earlier = self.changed_nodes.get(node).into_iter().flat_map(|versions| versions.iter());
        let versions = self.state.nodes.get(node).into_iter().chain(earlier).take(NODE_VERSIONS_MAX).cloned().collect();
        self.changed_nodes.insert(node.clone(), versions);
    }

    /// Applies a command at the next index, which is used up only by a change.
    fn apply_numbered(&mut self, command: &Command) -> (CommandOutcome, Vec<Topic>) {
        let last = self.state.index;
        let effect = self.state.apply(Index(last.0 + 1), command);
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

    /// Returns the provisional catalog that has changed this state, or `None` if the log has had the same state.
    pub fn provisional_origin(&self) -> Option<ProvisionalOrigin> {
        self.provisional.filter(|origin| self.index > origin.base)
    }

    /// Gives a slice the [`State::provisional_origin`] of the state that it was taken from.
    pub fn set_provisional_origin(&mut self, origin: Option<ProvisionalOrigin>) {
        self.provisional = origin;
    }

    /// Converts an index of this state into a cache key that differs between the log and each provisional catalog,
    /// unless the index predates their split. Versions have no order.
    pub fn cache_version(&self, index: Index) -> u64 {
        match self.provisional {
            Some(origin) if index > origin.base => origin.id.wrapping_add(index.0) | (1 << 63),
            Some(_) | None => index.0,
        }
    }

    /// Returns the ID of the provisional catalog that has changed a topic with this index, if any, and the highest index
    /// up to which the topic's history is known. A topic that is unchanged here still belongs to the log.
    pub(crate) fn provisional_position(&self, topic_index: Index) -> (Option<u64>, Index) {
        match self.provisional {
            Some(origin) if topic_index > origin.base => (Some(origin.id), self.index),
            Some(origin) => (None, origin.base),
            None => (None, self.index),
        }
    }

    /// Returns whether a client can have received `index` from this state or an earlier one. Otherwise it comes from a
    /// server that is ahead, from the other side of a partition, or from another datacenter.
    pub fn has_reached(&self, index: Index) -> bool {
        index <= self.index
    }

    /// Returns the `ModifyIndex` of the records that the current command changes.
    pub(super) fn record_index(&self) -> Index {
        if self.is_provisional() { Index(self.index.0 + RECORD_INDEX_LEAD) } else { self.index }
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
