//! The subscriber side of the change stream: a partial state that follows one slice of another node's.
//!
//! It is an ordinary [`State`], so the server's read code runs on it. It has a journal too, so a server passes the
//! changes of another datacenter on to its client agents and to its disk in the same form.

use std::sync::Arc;

use serde::Serialize;

use super::change_journal::{ChangeJournal, RecordName};
use super::slice_changes::is_sent_in_part;
use super::tables::{InstanceRow, NodeRow};
use super::{SliceChanges, SlicePosition, SnapshotError, SnapshotRecord, State, Topic};
use crate::authority::Authority;
use crate::ids::{FoldedName, Index};
use crate::model::{Check, Versioned};

/// The lineage of [`State::without_services`]. Any other is a hash.
const EMPTY_LINEAGE: u64 = 0;

/// One version of a replicated slice. Cloning is O(1). The default has no records and is incomplete.
#[derive(Debug, Clone, Default)]
pub struct SliceReplica {
    state: Arc<State>,
    position: Option<SlicePosition>,
    is_complete: bool,
}

/// The reason that changes cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SliceError {
    /// The replica differs from its source, and must start over without a cursor.
    #[error("the replica differs from its source")]
    Diverged,
    /// The changes have an index that no honest server reaches.
    #[error("an index is too large")]
    ExcessiveIndex,
    /// A record belongs to another slice.
    #[error("a record does not belong to the slice")]
    ForeignRecord,
    /// The records are not in a valid order.
    #[error(transparent)]
    Records(#[from] SnapshotError),
}

impl SliceReplica {
    /// Returns the records. Unless the replica [is complete](Self::is_complete), they must not be served.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Returns the position from which to continue.
    pub fn position(&self) -> Option<&SlicePosition> {
        self.position.as_ref()
    }

    /// Returns whether the records are those that the source had in one state.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the next version, given the changes of `topic` since [`Self::position`].
    pub fn apply(&self, topic: &Topic, changes: SliceChanges) -> Result<Self, SliceError> {
        let SliceChanges { records, removed, position, is_reset, is_complete, checksum } = changes;
        if records.iter().any(SnapshotRecord::has_excessive_index) {
            return Err(SliceError::ExcessiveIndex);
        }
        let position = match position {
            Some(position) if is_sent_in_part(topic) => position,
            _ => {
                let state = Arc::new(State::from_records(records)?);
                return Ok(Self { state, position: None, is_complete: is_complete && is_reset });
            }
        };
        if records.iter().any(|record| is_foreign(record, topic)) {
            return Err(SliceError::ForeignRecord);
        }

        let mut state = if is_reset {
            State { journal: ChangeJournal::starting_at(position.index), ..State::default() }
        } else if self.position.as_ref().is_some_and(|known| known.lineage == position.lineage) {
            State::clone(&self.state)
        } else {
            return Err(SliceError::Diverged);
        };
        let topic_index = records.iter().rev().find_map(|record| {
            let SnapshotRecord::Topic(indexed, index) = record else { return None };
            (indexed == topic).then_some(*index)
        });
        state.journal.source = Some((position.lineage, position.index));
        removed.into_iter().for_each(|name| state.remove_replicated(topic, position.index, name));
        state.merge_replicated(topic, position.index, State::from_records(records)?);
        state.set_topic_index(topic, topic_index.unwrap_or_default());

        if checksum.is_some_and(|expected| expected != state.view(&Authority::Unrestricted).slice_checksum(topic)) {
            return Err(SliceError::Diverged);
        }
        Ok(Self { state: Arc::new(state), position: Some(position), is_complete })
    }

    /// Returns all that the source has put into the replica, for measuring its size.
    pub fn contents(&self, topic: &Topic) -> impl Serialize {
        let records = self.state.view(&Authority::Unrestricted).slice(topic);
        let groups: Vec<_> = self.state.config.entries.values().collect();
        let names: Vec<_> = self.state.journal.after(Index(0)).map(|name| (&name.node, &name.instance)).collect();
        let drains: Vec<_> = self.state.federation.datacenters().collect();
        (records, groups, drains, names, &self.position)
    }
}

/// Returns whether a record would be stored without being part of the slice.
fn is_foreign(record: &SnapshotRecord, topic: &Topic) -> bool {
    match (record, topic) {
        (SnapshotRecord::Instance(instance), Topic::Service(name)) => instance.value.name.folded() != *name,
        (SnapshotRecord::SliceTraffic(service, _), Topic::Service(name)) => service != name,
        (SnapshotRecord::Instance(_) | SnapshotRecord::Check(_) | SnapshotRecord::SliceTraffic(..), Topic::Nodes) => {
            true
        }
        _ => false,
    }
}

impl State {
    /// Returns the stand-in for absent or hidden services, each of which has `index` in it. It is not a state of any
    /// log, so a subscriber that moves between it and a real state starts over.
    pub fn without_services(index: Index) -> Self {
        let mut state = Self { index, journal: ChangeJournal::starting_at(index), ..Self::default() };
        state.topics.service_tombstones.floor = index;
        state.journal.source = Some((EMPTY_LINEAGE, index));
        state
    }

    /// Returns the history of a replica's source, within which indexes can be compared. `None` for the state of a log.
    pub fn source_lineage(&self) -> Option<u64> {
        self.journal.source.map(|(lineage, _)| lineage)
    }

    fn merge_replicated(&mut self, topic: &Topic, index: Index, received: State) {
        for (key, node) in &received.nodes {
            self.put_replicated_node(index, key, node);
            for (id, instance) in &node.instances {
                self.put_replicated_instance(index, key, id, instance);
            }
            self.remove_unused_node(topic, key);
        }
        self.index = received.index;
        self.topics.node_tombstones.floor = received.topics.node_tombstones.floor;
        self.topics.service_tombstones.floor = received.topics.service_tombstones.floor;
        self.config = received.config;
        self.federation.datacenters = received.federation.datacenters;
    }

    fn put_replicated_node(&mut self, index: Index, key: &FoldedName, received: &NodeRow) {
        let node = &received.node.value;
        let old = self.nodes.get(key).cloned();
        self.journal.record_node(index, old.as_deref(), &node.name);
        self.addresses.replace_node(old.as_deref(), node);
        if let Some(old) = &old {
            self.forget_node_id(key, old);
        }
        if !node.id.is_empty() {
            self.node_ids.insert(FoldedName::new(&node.id), key.clone());
        }

        let mut row = old.map_or_else(|| NodeRow::new(received.node.clone()), Arc::unwrap_or_clone);
        let old_checks = std::mem::replace(&mut row.own_checks, received.own_checks.clone());
        row.replace_checks(old_checks.values(), received.own_checks.values());
        row.node = received.node.clone();
        row.index = received.index;
        self.nodes.insert(key.clone(), Arc::new(row));
    }

    fn put_replicated_instance(&mut self, index: Index, node: &FoldedName, id: &FoldedName, new: &Arc<InstanceRow>) {
        let old = self.take_replicated_instance(node, id);
        self.nodes.edit(node, |row| {
            let row = Arc::make_mut(row);
            row.instances.insert(id.clone(), Arc::clone(new));
            row.replace_checks([], &new.checks);
        });
        let Some(row) = self.nodes.get(node) else { return };
        self.addresses.put_instance(&row.node.value, &new.service.value);
        self.journal.record_instance(index, &row.node.value.name, old.as_deref(), new);

        let service = self.services.entry(new.service.value.name.folded()).or_default();
        Arc::make_mut(service).insert_instance((node.clone(), id.clone()), Arc::clone(new));
    }

    /// Applies a removal. It is noted even if the record is absent, because another replica may have passed it on.
    fn remove_replicated(&mut self, topic: &Topic, index: Index, name: RecordName) {
        let (key, id) = name.key();
        if let Some(node) = self.nodes.get(&key).map(|row| row.node.value.name.clone()) {
            match id {
                Some(id) if *topic != Topic::Nodes => {
                    if let Some(old) = self.take_replicated_instance(&key, &id) {
                        self.journal.record(index, RecordName::of_instance(&node, &old));
                    }
                    self.remove_unused_node(topic, &key);
                }
                _ => {
                    self.journal.record(index, RecordName::of_node(&node));
                    self.remove_empty_node(&key);
                }
            }
        }
        self.journal.record(index, name);
    }

    /// Removes an instance from all tables, and returns it.
    fn take_replicated_instance(&mut self, node: &FoldedName, id: &FoldedName) -> Option<Arc<InstanceRow>> {
        let old = self.nodes.get(node)?.instances.get(id)?.clone();
        self.nodes.edit(node, |row| {
            let row = Arc::make_mut(row);
            row.instances.remove(id);
            row.replace_checks(&old.checks, []);
        });
        let row = self.nodes.get(node)?;
        self.addresses.remove_instance(&row.node.value, &old.service.value);
        self.unlist_instance(node, &old);
        Some(old)
    }

    /// The slice of a service has only the nodes that run it.
    fn remove_unused_node(&mut self, topic: &Topic, key: &FoldedName) {
        if *topic != Topic::Nodes {
            self.remove_empty_node(key);
        }
    }

    fn remove_empty_node(&mut self, key: &FoldedName) {
        let Some(row) = self.nodes.get(key).filter(|row| row.instances.is_empty()).cloned() else { return };
        self.nodes.remove(key);
        self.addresses.remove_node(&row.node.value);
        self.forget_node_id(key, &row);
    }

    /// Does nothing if the ID has moved to another node.
    fn forget_node_id(&mut self, key: &FoldedName, row: &NodeRow) {
        let id = FoldedName::new(&row.node.value.id);
        if self.node_ids.get(&id) == Some(key) {
            self.node_ids.remove(&id);
        }
    }
}

impl NodeRow {
    /// Updates the list of all checks. An old check stays if its ID has moved to another owner.
    fn replace_checks<'a>(
        &mut self,
        old: impl IntoIterator<Item = &'a Arc<Versioned<Check>>>,
        new: impl IntoIterator<Item = &'a Arc<Versioned<Check>>>,
    ) {
        for check in old {
            let id = check.value.id.folded();
            if self.checks.get(&id).is_some_and(|listed| Arc::ptr_eq(listed, check)) {
                self.checks.remove(&id);
            }
        }
        for check in new {
            self.checks.insert(check.value.id.folded(), Arc::clone(check));
        }
    }
}
