//! An index from the name of a node to the entries of the catalog cache that have its record.
//!
//! An entry is indexed only when a node is looked up, so a change of a large service does not visit all its nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use tribune_core::FoldedName;

use super::entry::SliceKey;

/// The entries that have each node. They are identified by their IDs.
#[derive(Debug, Default)]
pub(super) struct NodeHolders {
    by_node: BTreeMap<(FoldedName, u64), Arc<SliceKey>>,
    /// The sorted nodes of each entry.
    by_entry: BTreeMap<u64, Vec<FoldedName>>,
    /// The entries that have changed since they were indexed.
    changed: BTreeMap<u64, Arc<SliceKey>>,
}

impl NodeHolders {
    pub(super) fn note_change(&mut self, id: u64, key: &Arc<SliceKey>) {
        self.changed.insert(id, key.clone());
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.changed.remove(&id);
        for node in self.by_entry.remove(&id).unwrap_or_default() {
            self.by_node.remove(&(node, id));
        }
    }

    /// Indexes the entries that have changed. `nodes_of` returns the sorted nodes of one.
    pub(super) fn catch_up(&mut self, nodes_of: impl Fn(&SliceKey) -> Vec<FoldedName>) {
        for (id, key) in std::mem::take(&mut self.changed) {
            let old = self.by_entry.remove(&id).unwrap_or_default();
            let new = nodes_of(&key);
            for node in old.iter().filter(|node| new.binary_search(node).is_err()) {
                self.by_node.remove(&(node.clone(), id));
            }
            for node in new.iter().filter(|node| old.binary_search(node).is_err()) {
                self.by_node.insert((node.clone(), id), key.clone());
            }
            self.by_entry.insert(id, new);
        }
    }

    /// Returns the entries that had a node of this name, in any datacenter, at the last [`Self::catch_up`].
    pub(super) fn holders_of(&self, node: &FoldedName) -> impl Iterator<Item = &SliceKey> {
        self.by_node.range((node.clone(), 0)..=(node.clone(), u64::MAX)).map(|(_, key)| &**key)
    }
}
