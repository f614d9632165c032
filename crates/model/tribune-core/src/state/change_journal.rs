//! The names of the nodes, instances and rules that changed most recently, so that a subscriber receives only those.
//!
//! Applying the log fills the journal, so a position in it is valid on every server. It is not part of a snapshot, and
//! no response depends on it: a subscriber that it no longer covers receives its whole slice again.
//!
//! Every change to a node, instance or check must be noted here, or a subscriber's replica would differ from the view
//! of its token.

use serde::{Deserialize, Serialize};

use super::tables::{InstanceRow, NodeRow};
use crate::ids::{FoldedName, Index, NodeName, ServiceName};

/// Maximum number of entries: 30 seconds, the longest wait of a subscriber, at 500 changes per second. About 1.3 MB.
const ENTRIES_MAX: usize = 16_384;

/// Maximum number of entries in the replica of a slice, of which a server holds thousands.
const REPLICA_ENTRIES_MAX: usize = 256;

/// A node with its own checks, or one of its instances with the checks of that. Names keep their spelling, for ACLs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct RecordName {
    pub(super) node: NodeName,
    /// The ID and the service of the instance.
    pub(super) instance: Option<(FoldedName, ServiceName)>,
}

/// The folded node name and instance ID of a [`RecordName`]. A node sorts before its instances.
pub(super) type RecordKey = (FoldedName, Option<FoldedName>);

/// What one change was about.
#[derive(Debug, Clone)]
enum JournaledChange {
    Record(RecordName),
    /// The traffic rule of this service.
    Rule(FoldedName),
}

/// The recent changes of a catalog, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct ChangeJournal {
    entries: imbl::Vector<(Index, JournaledChange)>,
    /// The journal has all changes after this index.
    floor: Index,
    /// In the replica of a slice, the lineage and the index of its position at the source.
    pub(super) source: Option<(u64, Index)>,
}

impl RecordName {
    pub(super) fn of_node(node: &NodeName) -> Self {
        Self { node: node.clone(), instance: None }
    }

    pub(super) fn of_instance(node: &NodeName, instance: &InstanceRow) -> Self {
        let service = &instance.service.value;
        Self { node: node.clone(), instance: Some((service.id.folded(), service.name.clone())) }
    }

    pub(super) fn key(&self) -> RecordKey {
        (self.node.folded(), self.instance.as_ref().map(|(id, _)| id.clone()))
    }
}

impl ChangeJournal {
    /// Creates the journal of a state that was built at `index`.
    pub(super) fn starting_at(index: Index) -> Self {
        Self { floor: index, ..Self::default() }
    }

    /// Notes a change. A record that is replaced must be noted under its old name, so that a subscriber that may not
    /// read the new one removes it.
    pub(super) fn record(&mut self, index: Index, name: RecordName) {
        self.push(index, JournaledChange::Record(name));
    }

    /// Notes that the traffic rule of a service has changed.
    pub(super) fn record_rule(&mut self, index: Index, service: &FoldedName) {
        self.push(index, JournaledChange::Rule(service.clone()));
    }

    fn push(&mut self, index: Index, change: JournaledChange) {
        if index <= self.floor {
            return;
        }
        self.entries.push_back((index, change));

        let entries_max = if self.source.is_some() { REPLICA_ENTRIES_MAX } else { ENTRIES_MAX };
        if self.entries.len() > entries_max
            && let Some((oldest, _)) = self.entries.pop_front()
        {
            self.floor = self.floor.max(oldest);
        }
    }

    /// Notes a change of a node's own record. Another spelling of its name changes who may read its instances.
    pub(super) fn record_node(&mut self, index: Index, old: Option<&NodeRow>, name: &NodeName) {
        if let Some(old) = old.filter(|old| old.node.value.name != *name) {
            let old_name = &old.node.value.name;
            self.record(index, RecordName::of_node(old_name));
            for instance in old.instances.values() {
                self.record(index, RecordName::of_instance(old_name, instance));
            }
        }
        self.record(index, RecordName::of_node(name));
    }

    /// Notes that an instance is stored in place of `old`.
    pub(super) fn record_instance(
        &mut self,
        index: Index,
        node: &NodeName,
        old: Option<&InstanceRow>,
        new: &InstanceRow,
    ) {
        if let Some(old) = old.filter(|old| old.service.value.name != new.service.value.name) {
            self.record(index, RecordName::of_instance(node, old));
        }
        self.record(index, RecordName::of_instance(node, new));
    }

    /// Returns whether the journal has all changes after `index`.
    pub(super) fn covers(&self, index: Index) -> bool {
        index >= self.floor
    }

    /// Returns the records that have changed after `index`, newest first.
    pub(super) fn after(&self, index: Index) -> impl Iterator<Item = &RecordName> {
        self.changes_after(index).filter_map(|change| match change {
            JournaledChange::Record(name) => Some(name),
            JournaledChange::Rule(_) => None,
        })
    }

    /// Returns the services whose traffic rule has changed after `index`.
    pub(super) fn rules_after(&self, index: Index) -> impl Iterator<Item = &FoldedName> {
        self.changes_after(index).filter_map(|change| match change {
            JournaledChange::Record(_) => None,
            JournaledChange::Rule(service) => Some(service),
        })
    }

    fn changes_after(&self, index: Index) -> impl Iterator<Item = &JournaledChange> {
        self.entries.iter().rev().take_while(move |(changed, _)| *changed > index).map(|(_, change)| change)
    }
}

/// States with the same tables are equal, however much they remember of the way there.
impl PartialEq for ChangeJournal {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
