//! The topics that a blocking query can wait for, and the index at which each last changed.
//!
//! A topic's index increases exactly when its data changes and never decreases: a removed service or node leaves a
//! tombstone with its last index. Beyond `TOMBSTONES_MAX` or `TOMBSTONE_BYTES_MAX`, the oldest tombstones are merged
//! into a floor, the minimum index of all absent records.

use std::borrow::Borrow;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::State;
use super::tables::PersistentMap;
use crate::ids::{FoldedName, Index};
use crate::kv::KvKey;
use crate::session::SessionId;

/// Maximum number of tombstones per kind: nodes, services, keys, sessions, and nodes without sessions.
pub(super) const TOMBSTONES_MAX: usize = 8192;

/// Maximum total size of tombstone names per kind, in bytes. With both limits, all tombstones take about 10 MB.
pub(super) const TOMBSTONE_BYTES_MAX: usize = 1 << 20;

/// A part of the state that can be watched for changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// The whole catalog.
    Catalog,
    /// All node records.
    Nodes,
    /// All instances. The list of services shows only their names and tags, but gateways watch it for any change.
    Services,
    /// All checks, with their nodes and instances. As in Consul, removing any instance also counts as a change.
    Checks,
    /// One node: its record, instances and checks.
    Node(FoldedName),
    /// One service: its instances, their nodes and all checks of both, and its traffic rule while it has instances.
    Service(FoldedName),
    /// The autopilot configuration.
    Autopilot,
    /// The network coordinates of all nodes.
    Coordinates,
    /// All prepared queries.
    Queries,
    /// All ACL objects.
    Acl,
    /// One key.
    Key(KvKey),
    /// All keys with this prefix. Never touched directly: it changes with each of its keys.
    Prefix(SmolStr),
    /// All sessions.
    Sessions,
    /// One session.
    Session(SessionId),
    /// The sessions of one node.
    NodeSessions(FoldedName),
    /// The leases that the leader times.
    Leases,
    /// The identity of this datacenter, the directory of the others, and the primary.
    Federation,
    /// The configuration entries except for traffic rules, and which datacenters are drained.
    Config,
    /// The ACL objects that are replicated between datacenters, and the progress of their replication.
    GlobalAcl,
    /// All traffic rules.
    Traffic,
}

impl Topic {
    /// Returns whether the topic covers a part of the catalog.
    pub fn is_of_catalog(&self) -> bool {
        matches!(self, Self::Catalog | Self::Nodes | Self::Services | Self::Checks | Self::Node(_) | Self::Service(_))
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TopicIndexes {
    pub(super) catalog: Index,
    pub(super) nodes: Index,
    pub(super) services: Index,
    pub(super) checks: Index,
    pub(super) node_tombstones: Tombstones,
    pub(super) service_tombstones: Tombstones,
    pub(super) autopilot: Index,
    pub(super) coordinates: Index,
}

/// The last indexes of removed records.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Tombstones<K: Ord = FoldedName> {
    /// The minimum index of all absent records.
    pub(super) floor: Index,
    pub(super) indexes: PersistentMap<K, Index>,
    /// Bytes of their names.
    bytes: usize,
}

impl<K: Ord> Default for Tombstones<K> {
    fn default() -> Self {
        Self { floor: Index::default(), indexes: PersistentMap::default(), bytes: 0 }
    }
}

impl<K: Clone + Ord + Borrow<str>> Tombstones<K> {
    /// Returns the tombstones that were merged into the floor because there were too many.
    pub(super) fn add(&mut self, key: K, index: Index) -> Vec<K> {
        let bytes = key.borrow().len();
        if self.indexes.insert(key, index).is_none() {
            self.bytes += bytes;
        }
        if self.indexes.len() > TOMBSTONES_MAX || self.bytes > TOMBSTONE_BYTES_MAX {
            self.merge_older_half()
        } else {
            Vec::new()
        }
    }

    /// Merges all tombstones into a floor at `index`, which must be the newest, and returns them.
    pub(super) fn merge_all(&mut self, index: Index) -> PersistentMap<K, Index> {
        std::mem::replace(self, Self { floor: index, ..Self::default() }).indexes
    }

    /// Removes the tombstone of a recreated record, which has its own index.
    pub(super) fn forget(&mut self, key: &K) {
        if self.indexes.contains_key(key) {
            self.indexes.remove(key);
            self.bytes -= key.borrow().len();
        }
    }

    pub(super) fn index_of(&self, key: &K) -> Index {
        self.indexes.get(key).copied().unwrap_or_default().max(self.floor)
    }

    /// Returns the topics of the removed records, with their indexes.
    pub(super) fn topics(&self, topic: fn(K) -> Topic) -> impl Iterator<Item = (Topic, Index)> {
        self.indexes.iter().map(move |(key, index)| (topic(key.clone()), *index))
    }

    fn merge_older_half(&mut self) -> Vec<K> {
        let mut indexes: Vec<Index> = self.indexes.values().copied().collect();
        indexes.sort_unstable();
        self.floor = self.floor.max(indexes[indexes.len() / 2]);
        let all = std::mem::take(&mut self.indexes).into_iter();
        let (folded, kept): (Vec<_>, Vec<_>) = all.partition(|(_, index)| *index <= self.floor);
        self.indexes = kept.into_iter().collect();
        let folded: Vec<K> = folded.into_iter().map(|(key, _)| key).collect();
        self.bytes -= folded.iter().map(|key| key.borrow().len()).sum::<usize>();
        folded
    }
}

impl State {
    /// Whether the topic is about a single record that does not exist.
    pub(super) fn is_absent(&self, topic: &Topic) -> bool {
        match topic {
            Topic::Node(key) => !self.nodes.contains_key(key),
            Topic::Service(key) => !self.services.contains_key(key),
            Topic::Key(key) => !self.keys.entries.contains_key(key),
            Topic::Session(id) => !self.sessions.by_id.contains_key(id),
            Topic::NodeSessions(node) => !self.sessions.by_node.contains_key(node),
            Topic::Catalog
            | Topic::Nodes
            | Topic::Services
            | Topic::Checks
            | Topic::Autopilot
            | Topic::Coordinates
            | Topic::Queries
            | Topic::Acl
            | Topic::GlobalAcl
            | Topic::Prefix(_)
            | Topic::Sessions
            | Topic::Leases
            | Topic::Federation
            | Topic::Traffic
            | Topic::Config => false,
        }
    }

    /// Returns the index at which `topic` last changed, or zero if it never has.
    pub fn index_of(&self, topic: &Topic) -> Index {
        match topic {
            Topic::Catalog => self.topics.catalog,
            Topic::Nodes => self.topics.nodes,
            Topic::Services => self.topics.services,
            Topic::Checks => self.topics.checks,
            Topic::Autopilot => self.topics.autopilot,
            Topic::Coordinates => self.topics.coordinates,
            Topic::Queries => self.queries.index,
            Topic::Acl => self.acl.index,
            Topic::GlobalAcl => self.acl.global_index,
            Topic::Node(key) => {
                self.nodes.get(key).map_or_else(|| self.topics.node_tombstones.index_of(key), |node| node.index)
            }
            Topic::Service(key) => self
                .services
                .get(key)
                .map_or_else(|| self.topics.service_tombstones.index_of(key), |service| service.index),
            Topic::Key(key) => self.keys.index_of_key(key),
            Topic::Prefix(prefix) => self.keys.index_of_prefix(prefix),
            Topic::Sessions => self.sessions.index,
            Topic::Session(id) => self.sessions.index_of_session(id),
            Topic::NodeSessions(node) => self.sessions.index_of_node(node),
            Topic::Leases => self.sessions.leases_index,
            Topic::Federation => self.federation.index,
            Topic::Config => self.config.index,
            Topic::Traffic => self.config.traffic_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_trigger_tombstone_compaction_earlier() {
        let mut tombstones = Tombstones::default();
        let name = |at: u64| FoldedName::new(&format!("{at:04096}"));
        let count = TOMBSTONE_BYTES_MAX as u64 / 4096 + 1;
        (1..=count).for_each(|at| drop(tombstones.add(name(at), Index(at))));
        assert!(tombstones.indexes.len() as u64 <= count / 2 + 1);
        assert!(tombstones.index_of(&name(1)) >= Index(1));
        assert_eq!(tombstones.index_of(&name(count)), Index(count));
        (1..=count).for_each(|at| tombstones.forget(&name(at)));
        assert_eq!(tombstones.bytes, 0);
    }

    #[test]
    fn tombstone_compaction_never_lowers_an_index() {
        let mut tombstones = Tombstones::default();
        let count = TOMBSTONES_MAX as u64 + 1;
        (1..=count).for_each(|at| drop(tombstones.add(FoldedName::new(&at.to_string()), Index(at))));
        assert!(tombstones.indexes.len() <= TOMBSTONES_MAX / 2 + 1);
        for at in [1, count / 2, count] {
            assert!(tombstones.index_of(&FoldedName::new(&at.to_string())) >= Index(at));
        }
        assert_eq!(tombstones.index_of(&FoldedName::new(&count.to_string())), Index(count));
    }
}
