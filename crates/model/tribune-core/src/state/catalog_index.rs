//! Secondary indexes of the catalog, so that a request for a few nodes or checks does not visit all of them.
//!
//! They are derived from the table of nodes, and are neither stored nor sent. A whole state has them: it builds them
//! when it is loaded, or with its first command. A slice has none, and its queries scan it.
//!
//! The write path pays only for unusual records. A passing check of an agent and an instance outside a service mesh
//! have no entry, and a node has one for each pair of its metadata and each dot in its name. A name has one if
//! it has an uppercase or non-ASCII letter.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::tables::{NodeRow, PersistentMap, PersistentSet};
use super::{LIVENESS_CHECK, State};
use crate::ids::FoldedName;
use crate::membership::{KEPT_KIND, UNREACHABLE_KIND, is_agent_record};
use crate::model::{Check, HealthStatus, ServiceInstance, Versioned};
use crate::node_lease::LEASE_TTL_KEY;

/// A set of nodes that can be listed without a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NodeClass<'a> {
    /// Those whose metadata has this key with this value.
    Meta(&'a str, &'a str),
    /// Those whose name is a subdomain of this folded name, as `db1.example.com` is of `example.com`.
    Below(&'a str),
    /// Those whose metadata has the key of a lease, whether or not it is valid.
    Leased,
    /// Those of agents that have no liveness check.
    Unmonitored,
    /// Those whose name has an uppercase or non-ASCII letter, so that ACL rules may treat it unlike its folded form.
    Foldable,
}

/// A set of checks that can be listed without a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckClass {
    /// Those that are critical.
    Critical,
    /// Those that have a warning.
    Warning,
    /// Those that the mass-failure guard keeps passing.
    Kept,
    /// Those that mark a host or an instance as unreachable.
    Unreachable,
    /// Those that have their definition in the catalog.
    Defined,
}

/// The size of a catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogCounts {
    /// The number of nodes.
    pub nodes: usize,
    /// The number of services.
    pub services: usize,
    /// The number of instances.
    pub instances: usize,
}

/// The indexes, if the state has them. Updates do nothing otherwise.
#[derive(Debug, Clone, Default)]
pub(super) struct CatalogIndex(Option<Arc<IndexEntries>>);

#[derive(Debug, Clone, Default, PartialEq)]
struct IndexEntries {
    /// By the hash of a class, which takes a sixth of the room of its strings. Readers test each node, so a collision
    /// only costs time.
    nodes: PersistentSet<(u64, FoldedName)>,
    /// By class, node and check ID.
    checks: PersistentSet<(CheckClass, FoldedName, FoldedName)>,
    /// By the destination in the mesh, and the service that serves it: the number of such instances.
    mesh: PersistentMap<(FoldedName, FoldedName), u32>,
    /// By service: the number of instances that spell its name with an uppercase or non-ASCII letter.
    foldable_services: PersistentMap<FoldedName, u32>,
    instance_count: usize,
}

impl NodeClass<'_> {
    pub(super) fn includes(self, row: &NodeRow) -> bool {
        let node = &row.node.value;
        match self {
            Self::Meta(key, value) => node.meta.get(key).is_some_and(|held| held == value),
            Self::Below(domain) => node.name.folded().as_str().strip_suffix(domain).is_some_and(|it| it.ends_with('.')),
            Self::Leased => node.meta.get(LEASE_TTL_KEY).is_some(),
            Self::Foldable => !FoldedName::is_plain(node.name.as_str()),
            Self::Unmonitored => {
                is_agent_record(node) && !row.own_checks.contains_key(&FoldedName::new(LIVENESS_CHECK))
            }
        }
    }

    fn index_key(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

impl CheckClass {
    /// Every class.
    pub const ALL: [Self; 5] = [Self::Critical, Self::Warning, Self::Kept, Self::Unreachable, Self::Defined];

    /// Returns whether a check belongs to this class.
    pub fn includes(self, check: &Check) -> bool {
        match self {
            Self::Critical => check.status == HealthStatus::Critical,
            Self::Warning => check.status == HealthStatus::Warning,
            Self::Kept => check.kind == KEPT_KIND,
            Self::Unreachable => check.kind == UNREACHABLE_KIND,
            Self::Defined => check.definition.is_some(),
        }
    }
}

impl CatalogIndex {
    /// Adds a node with everything on it.
    fn add_row(&mut self, key: &FoldedName, row: &NodeRow) {
        self.replace_node(key, None, row);
        for instance in row.instances.values() {
            self.add_instance(&instance.service.value);
        }
        for check in row.checks.values() {
            self.replace_check(key, None, Some(&check.value));
        }
    }

    /// Removes a node with everything on it.
    pub(super) fn remove_row(&mut self, key: &FoldedName, row: &NodeRow) {
        for class in classes_of(key, row) {
            self.remove_node_entry(class, key);
        }
        for instance in row.instances.values() {
            self.remove_instance(&instance.service.value);
        }
        for check in row.checks.values() {
            self.replace_check(key, Some(&check.value), None);
        }
    }

    /// Follows a change of the node's own record.
    pub(super) fn replace_node(&mut self, key: &FoldedName, old: Option<&NodeRow>, new: &NodeRow) {
        for class in old.into_iter().flat_map(|old| classes_of(key, old)) {
            if !class.includes(new) {
                self.remove_node_entry(class, key);
            }
        }
        for class in classes_of(key, new) {
            if old.is_none_or(|old| !class.includes(old)) {
                self.add_node_entry(class, key);
            }
        }
    }

    /// Follows a change of a check. That of a liveness check also needs [`State::index_monitoring`].
    pub(super) fn replace_check(&mut self, node: &FoldedName, old: Option<&Check>, new: Option<&Check>) {
        let Some(check) = new.or(old) else { return };
        for class in CheckClass::ALL {
            let was_included = old.is_some_and(|old| class.includes(old));
            let is_included = new.is_some_and(|new| class.includes(new));
            if was_included == is_included {
                continue;
            }
            let Some(entries) = self.entries_mut() else { return };
            let entry = (class, node.clone(), check.id.folded());
            if is_included {
                entries.checks.insert(entry);
            } else {
                entries.checks.remove(&entry);
            }
        }
    }

    pub(super) fn add_instance(&mut self, instance: &ServiceInstance) {
        let Some(entries) = self.entries_mut() else { return };
        entries.instance_count += 1;
        if !FoldedName::is_plain(instance.name.as_str()) {
            *entries.foldable_services.entry(instance.name.folded()).or_default() += 1;
        }
        if let Some(destination) = instance.mesh_destination() {
            *entries.mesh.entry((destination, instance.name.folded())).or_default() += 1;
        }
    }

    pub(super) fn remove_instance(&mut self, instance: &ServiceInstance) {
        let Some(entries) = self.entries_mut() else { return };
        entries.instance_count -= 1;
        if !FoldedName::is_plain(instance.name.as_str()) {
            count_down(&mut entries.foldable_services, &instance.name.folded());
        }
        if let Some(destination) = instance.mesh_destination() {
            count_down(&mut entries.mesh, &(destination, instance.name.folded()));
        }
    }

    fn add_node_entry(&mut self, class: NodeClass<'_>, node: &FoldedName) {
        if let Some(entries) = self.entries_mut() {
            entries.nodes.insert((class.index_key(), node.clone()));
        }
    }

    fn remove_node_entry(&mut self, class: NodeClass<'_>, node: &FoldedName) {
        if let Some(entries) = self.entries_mut() {
            entries.nodes.remove(&(class.index_key(), node.clone()));
        }
    }

    fn entries_mut(&mut self) -> Option<&mut IndexEntries> {
        self.0.as_mut().map(Arc::make_mut)
    }
}

/// States with the same tables are equal, whether or not they have built their indexes.
impl PartialEq for CatalogIndex {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().zip(other.0.as_ref()).is_none_or(|(own, other)| own == other)
    }
}

impl IndexEntries {
    fn nodes_with_key(&self, key: u64) -> impl Iterator<Item = &FoldedName> {
        let entries = self.nodes.range((key, FoldedName::new(""))..);
        entries.take_while(move |(held, _)| *held == key).map(|(_, node)| node)
    }

    /// Returns the key of the class with the fewest nodes. It reads no further in the others than in that one.
    fn smallest_class(&self, classes: &[NodeClass<'_>]) -> Option<u64> {
        let keys: BTreeSet<u64> = classes.iter().map(|class| class.index_key()).collect();
        if keys.len() <= 1 {
            return keys.first().copied();
        }
        let mut lists: Vec<_> = keys.into_iter().map(|key| (key, self.nodes_with_key(key))).collect();
        loop {
            for (key, nodes) in &mut lists {
                if nodes.next().is_none() {
                    return Some(*key);
                }
            }
        }
    }
}

impl State {
    /// Counts the nodes, services and instances. It does not check permissions.
    pub fn catalog_counts(&self) -> CatalogCounts {
        let instances = match &self.catalog_index.0 {
            Some(entries) => entries.instance_count,
            None => self.services.values().map(|service| service.instances.len()).sum(),
        };
        CatalogCounts { nodes: self.nodes.len(), services: self.services.len(), instances }
    }

    /// Returns the services with an instance that is not passing. It does not check permissions.
    pub fn failing_services(&self) -> BTreeSet<FoldedName> {
        let mut services = BTreeSet::new();
        let mut nodes = BTreeSet::new();
        for class in [CheckClass::Critical, CheckClass::Warning] {
            for (row, check) in self.check_rows_in(class) {
                if let Some(id) = &check.value.service_id {
                    services.extend(row.instances.get(&id.folded()).map(|it| it.service.value.name.folded()));
                } else if nodes.insert(&row.node.value.name) {
                    services.extend(row.service_keys());
                }
            }
        }
        services
    }

    /// Builds the indexes unless the state has them.
    pub(super) fn build_catalog_index(&mut self) {
        if self.catalog_index.0.is_some() {
            return;
        }
        self.catalog_index = CatalogIndex(Some(Arc::default()));
        for (key, row) in &self.nodes {
            self.catalog_index.add_row(key, row);
        }
    }

    /// Follows the class [`NodeClass::Unmonitored`] after the check with this ID has changed.
    pub(super) fn index_monitoring(&mut self, node: &FoldedName, check: &FoldedName) {
        if !check.as_str().eq_ignore_ascii_case(LIVENESS_CHECK) {
            return;
        }
        if self.nodes.get(node).is_some_and(|row| NodeClass::Unmonitored.includes(row)) {
            self.catalog_index.add_node_entry(NodeClass::Unmonitored, node);
        } else {
            self.catalog_index.remove_node_entry(NodeClass::Unmonitored, node);
        }
    }

    /// Returns the nodes that are in all of these classes, by folded name.
    pub(super) fn node_rows_in<'a>(&'a self, classes: &[NodeClass<'_>]) -> impl Iterator<Item = &'a NodeRow> {
        let entries = self.catalog_index.0.as_deref();
        let listed = entries.and_then(|entries| Some(entries.nodes_with_key(entries.smallest_class(classes)?)));
        let candidates: Box<dyn Iterator<Item = &'a Arc<NodeRow>> + 'a> = match listed {
            Some(keys) => Box::new(keys.filter_map(move |key| self.nodes.get(key))),
            None => Box::new(self.nodes.values()),
        };
        candidates.map(Arc::as_ref).filter(move |row| classes.iter().all(|class| class.includes(row)))
    }

    /// Returns the checks of a class with their nodes, ordered by node and check ID.
    pub(super) fn check_rows_in(&self, class: CheckClass) -> Vec<(&NodeRow, &Versioned<Check>)> {
        let mut found = Vec::new();
        let Some(entries) = &self.catalog_index.0 else {
            for row in self.nodes.values() {
                let checks = row.checks.values().filter(|check| class.includes(&check.value));
                found.extend(checks.map(|check| (&**row, &**check)));
            }
            return found;
        };
        let first = (class, FoldedName::new(""), FoldedName::new(""));
        for (_, node, id) in entries.checks.range(first..).take_while(|(held, ..)| *held == class) {
            found.extend(self.nodes.get(node).and_then(|row| Some((&**row, &**row.checks.get(id)?))));
        }
        found
    }

    /// Returns the keys from `first` on of the nodes in [`NodeClass::Foldable`], or `None` if the state has no indexes.
    pub(super) fn foldable_nodes(&self, first: FoldedName) -> Option<impl Iterator<Item = &FoldedName>> {
        let class = NodeClass::Foldable.index_key();
        let entries = self.catalog_index.0.as_ref()?.nodes.range((class, first)..);
        Some(entries.take_while(move |(held, _)| *held == class).map(|(_, node)| node))
    }

    /// Like [`Self::foldable_nodes`], for the services with an instance that spells their name in that way.
    pub(super) fn foldable_services(&self, first: FoldedName) -> Option<impl Iterator<Item = &FoldedName>> {
        Some(self.catalog_index.0.as_ref()?.foldable_services.range(first..).map(|(service, _)| service))
    }

    /// Returns the services that may have an instance that serves `destination` in the mesh, in order.
    pub(super) fn mesh_services(&self, destination: &FoldedName) -> Vec<&FoldedName> {
        let Some(entries) = &self.catalog_index.0 else { return self.services.keys().collect() };
        let keys = entries.mesh.range((destination.clone(), FoldedName::new(""))..).map(|(key, _)| key);
        keys.take_while(|(held, _)| held == destination).map(|(_, service)| service).collect()
    }
}

fn count_down<K: Ord + Clone>(counts: &mut PersistentMap<K, u32>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

/// Returns the classes that include a node.
fn classes_of<'a>(key: &'a FoldedName, row: &'a NodeRow) -> impl Iterator<Item = NodeClass<'a>> {
    let name = key.as_str();
    let pairs = row.node.value.meta.iter().map(|(key, value)| NodeClass::Meta(key, value));
    let domains = name.match_indices('.').map(move |(at, _)| NodeClass::Below(&name[at + 1..]));
    let others = [NodeClass::Leased, NodeClass::Unmonitored, NodeClass::Foldable];
    pairs.chain(domains).chain(others.into_iter().filter(move |class| class.includes(row)))
}
