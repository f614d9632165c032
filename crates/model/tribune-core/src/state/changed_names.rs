//! The names whose DNS records have changed since a position, so that one call can watch any number of them.
//!
//! The source keeps nothing between calls, and does not know which names its subscriber has. It reports all that the
//! subscriber may read, from the journal. Whatever affects every name starts another history instead.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

use super::View;
use crate::acl::{Access, Resource};
use crate::authority::Authority;
use crate::ids::{DatacenterName, FoldedName, Index};

/// Maximum number of names in one report. Beyond it, everything counts as changed.
const CHANGED_NAMES_MAX: usize = 16_384;

/// A version of the catalog as one caller sees it. It is valid on every server of the datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogPosition {
    /// Identifies the log, and the default failover, which is part of the slice of every service.
    history: u64,
    /// The digest of the caller's rights.
    rights: u64,
    /// The ID of the provisional catalog that has changed the catalog.
    provisional: Option<u64>,
    /// The index of the last change.
    index: Index,
}

/// The services and nodes that may have changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedNames {
    /// Services of which an instance, its node, a check of either or the traffic rule has changed.
    pub services: BTreeSet<FoldedName>,
    /// Nodes whose own record or check has changed.
    pub nodes: BTreeSet<FoldedName>,
}

impl CatalogPosition {
    /// Returns the index of the last change to the catalog.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Returns whether the indexes of both positions can be compared.
    pub fn is_comparable_with(&self, other: &Self) -> bool {
        (self.history, self.rights, self.provisional) == (other.history, other.rights, other.provisional)
    }

    /// Returns whether the caller has the same rights at both positions.
    pub fn has_rights_of(&self, other: &Self) -> bool {
        self.rights == other.rights
    }
}

impl ChangedNames {
    /// Returns whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.nodes.is_empty()
    }
}

impl View<'_> {
    /// Returns the position of this view of the catalog of datacenter `own`.
    pub fn catalog_position(self, own: &DatacenterName) -> CatalogPosition {
        let state = self.state();
        let cluster = state.federation.identity.as_ref().map(|identity| &identity.cluster);
        let failover = state.default_failover_group().map(|group| (group.modified, state.federation.is_drained(own)));
        // Only servers compute the hash, so builds that disagree cost a subscriber one refresh of its names.
        let mut history = DefaultHasher::new();
        (cluster, state.restored.at, state.restored.seconds, failover).hash(&mut history);

        let rights = if let Authority::Token(token) = self.authority() { token.rights.digest() } else { 0 };
        let index = state.topics.catalog;
        let (provisional, _) = state.provisional_position(index);
        CatalogPosition { history: history.finish(), rights, provisional, index }
    }

    /// Returns the readable names that have changed since `known`, or `None` if any name may have. It takes time in
    /// proportion to the changes.
    pub fn names_changed_since(self, known: &CatalogPosition, own: &DatacenterName) -> Option<ChangedNames> {
        let state = self.state();
        let now = self.catalog_position(own);
        // A provisional catalog continues the log up to the state that it has copied.
        let (provisional, _) = state.provisional_position(known.index);
        if !known.is_comparable_with(&CatalogPosition { provisional, ..now }) || known.index > now.index {
            return None;
        }
        if known.index == now.index {
            return Some(ChangedNames::default());
        }
        if !state.journal.covers(known.index) {
            return None;
        }

        let mut changed = ChangedNames::default();
        for name in state.journal.after(known.index) {
            if !self.is_readable(Resource::Node, name.node.as_str()) {
                continue;
            }
            match &name.instance {
                Some((_, service)) if self.is_readable(Resource::Service, service.as_str()) => {
                    changed.services.insert(service.folded());
                }
                Some(_) => {}
                None => {
                    changed.nodes.insert(name.node.folded());
                }
            }
        }
        for node in &changed.nodes {
            self.add_services_on(node, &mut changed.services);
        }
        for service in state.journal.rules_after(known.index) {
            let mut spellings = state.services.get(service).into_iter().flat_map(|row| row.names());
            if spellings.any(|name| self.is_readable(Resource::Service, name.as_str())) {
                changed.services.insert(service.clone());
            }
        }
        if changed.services.len() + changed.nodes.len() > CHANGED_NAMES_MAX { None } else { Some(changed) }
    }

    /// Adds the readable services of a node. One that has left it has an entry of its own in the journal.
    fn add_services_on(self, node: &FoldedName, services: &mut BTreeSet<FoldedName>) {
        let Some(node) = self.state().nodes.get(node) else { return };
        // The node may since have got a spelling that is hidden.
        if !self.is_readable(Resource::Node, node.node.value.name.as_str()) {
            return;
        }
        for instance in node.instances.values() {
            let service = &instance.service.value.name;
            if self.is_readable(Resource::Service, service.as_str()) {
                services.insert(service.folded());
            }
        }
    }

    /// Reads the rights directly, because [`Authority::allows`] would count an access that the caller has not made.
    fn is_readable(self, resource: Resource, name: &str) -> bool {
        let Authority::Token(token) = self.authority() else { return true };
        token.rights.allows(resource, name, Access::Read)
    }
}
