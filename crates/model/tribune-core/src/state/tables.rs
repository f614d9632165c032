//! The rows of the catalog's tables and how they are linked.
//!
//! An instance is shared between the node it runs on and the service it belongs to; a check between its node and
//! its instance. All maps are ordered by folded names, so every list is sorted as Consul's clients expect.

use std::collections::BTreeSet;
use std::sync::Arc;

use smol_str::SmolStr;

use super::measured_map::MeasuredMap;
use crate::ids::{FoldedName, Index, ServiceName};
use crate::model::{Check, Node, ServiceInstance, Versioned};

/// The persistent ordered map behind every table.
pub(super) type PersistentMap<K, V> = imbl::OrdMap<K, V>;

/// The corresponding persistent ordered set.
pub(super) type PersistentSet<T> = imbl::OrdSet<T>;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct NodeRow {
    pub(super) node: Versioned<Node>,
    /// Index of the last change to anything on this node.
    pub(super) index: Index,
    pub(super) instances: MeasuredMap<FoldedName, Arc<InstanceRow>>,
    /// All checks, those of instances included.
    pub(super) checks: MeasuredMap<FoldedName, Arc<Versioned<Check>>>,
    /// The checks that belong to no instance.
    pub(super) own_checks: PersistentMap<FoldedName, Arc<Versioned<Check>>>,
}

impl NodeRow {
    pub(super) fn new(node: Versioned<Node>) -> Self {
        let index = node.modified;
        Self {
            node,
            index,
            instances: MeasuredMap::default(),
            checks: MeasuredMap::default(),
            own_checks: PersistentMap::new(),
        }
    }

    /// The services that have an instance here, each once.
    pub(super) fn service_keys(&self) -> BTreeSet<FoldedName> {
        self.instances.values().map(|instance| instance.service.value.name.folded()).collect()
    }
}

/// An instance with its checks, which are sorted by folded id.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct InstanceRow {
    pub(super) service: Versioned<ServiceInstance>,
    pub(super) checks: Box<[Arc<Versioned<Check>>]>,
}

impl InstanceRow {
    pub(super) fn without_check(&self, check: &FoldedName) -> Self {
        let rest = self.checks.iter().filter(|held| held.value.id.folded() != *check).cloned();
        Self { service: self.service.clone(), checks: rest.collect() }
    }

    pub(super) fn with_check(&self, check: Arc<Versioned<Check>>) -> Self {
        let mut changed = self.clone();
        changed.put_check(check);
        changed
    }

    pub(super) fn put_check(&mut self, check: Arc<Versioned<Check>>) {
        let key = check.value.id.folded();
        let mut checks = std::mem::take(&mut self.checks).into_vec();
        match checks.binary_search_by_key(&key, |held| held.value.id.folded()) {
            Ok(at) => checks[at] = check,
            Err(at) => {
                checks.reserve_exact(1);
                checks.insert(at, check);
            }
        }
        self.checks = checks.into_boxed_slice();
    }
}

/// All instances of one service; there is at least one while it is in the table.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ServiceRow {
    /// Index of the last change to the service's instances, their nodes or their checks.
    pub(super) index: Index,
    /// By node and instance id.
    pub(super) instances: PersistentMap<(FoldedName, FoldedName), Arc<InstanceRow>>,
    /// Number of instances with each tag.
    tag_counts: PersistentMap<SmolStr, u32>,
}

impl ServiceRow {
    /// Returns the name as spelled by the first instance. Others may differ in case.
    pub(super) fn name(&self) -> Option<&ServiceName> {
        self.instances.get_min().map(|(_, instance)| &instance.service.value.name)
    }

    /// Returns the instances' spellings of the name, which differ at most in case, without consecutive duplicates.
    pub(super) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        let mut last = None;
        let names = self.instances.values().map(|instance| &instance.service.value.name);
        names.filter(move |name| last.replace(*name) != Some(*name))
    }

    /// The tags that at least one instance carries, in order.
    pub(super) fn tags(&self) -> impl Iterator<Item = &SmolStr> {
        self.tag_counts.keys()
    }

    pub(super) fn insert_instance(&mut self, key: (FoldedName, FoldedName), instance: Arc<InstanceRow>) {
        let old = self.instances.insert(key, instance.clone());
        let before = old.as_ref().map(|old| &*old.service.value.tags);
        self.recount_tags(before.unwrap_or_default(), &instance.service.value.tags);
    }

    pub(super) fn remove_instance(&mut self, key: &(FoldedName, FoldedName)) {
        if let Some(old) = self.instances.remove(key) {
            self.recount_tags(&old.service.value.tags, &[]);
        }
    }

    fn recount_tags(&mut self, before: &[SmolStr], after: &[SmolStr]) {
        if before == after {
            return;
        }
        for tag in distinct_tags(after) {
            match self.tag_counts.get_mut(tag.as_str()) {
                Some(count) => *count += 1,
                None => drop(self.tag_counts.insert(tag.clone(), 1)),
            }
        }

        for tag in distinct_tags(before) {
            match self.tag_counts.get_mut(tag.as_str()) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.tag_counts.remove(tag.as_str());
                }
            }
        }
    }
}

/// Deduplicates tags, so that an instance counts once per tag.
fn distinct_tags(tags: &[SmolStr]) -> Vec<&SmolStr> {
    let mut distinct: Vec<_> = tags.iter().collect();
    distinct.sort_unstable();
    distinct.dedup();
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    /// There are millions of these rows, and the allocator rounds sizes up to multiples of 32 bytes.
    #[test]
    fn check_and_instance_rows_fit_their_allocator_size_class() {
        let shared_bytes = |row: usize| row + 2 * size_of::<usize>();
        assert!(shared_bytes(size_of::<Versioned<Check>>()) <= 224);
        assert!(shared_bytes(size_of::<InstanceRow>()) <= 224);
    }
}
