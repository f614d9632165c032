//! Finds the nodes and services that a caller's rules hide, without visiting those that they show.
//!
//! One rule decides for a whole range of plain names, so a search skips each range that is readable. The tables are
//! sorted by folded name, but rules apply to a name as it is spelled, so an index supplies the names that are not
//! plain.
//!
//! The rights are read directly, because `Authority::allows` would count as an access.

use std::collections::BTreeSet;

use super::View;
use crate::acl::{Access, Resource, Rights};
use crate::authority::Authority;
use crate::ids::FoldedName;
use crate::state::tables::{NodeRow, PersistentMap, ServiceRow};

/// The search for hidden instances gives up after one row for this many services. A scan of what the caller does see
/// is then no slower.
const SERVICES_PER_SEARCHED_ROW: usize = 8;
/// The number of rows that it visits in any case.
const SEARCHED_ROWS_MIN: usize = 16;

impl<'a> View<'a> {
    /// Returns the services of which ACLs hide an instance, or `None` if they may hide a large part of the catalog. The
    /// caller may not be allowed to know these names.
    pub fn restricted_services(self) -> Option<BTreeSet<FoldedName>> {
        let mut restricted = BTreeSet::new();
        let Authority::Token(token) = self.authority else { return Some(restricted) };
        let is_hidden = |resource, name: &str| !token.rights.allows(resource, name, Access::Read);
        let mut rows_left = (self.state.services.len() / SERVICES_PER_SEARCHED_ROW).max(SEARCHED_ROWS_MIN);
        for service in self.possibly_hidden_services(&token.rights) {
            rows_left = rows_left.checked_sub(1)?;
            if let Some(name) = service.names().find(|name| is_hidden(Resource::Service, name.as_str())) {
                restricted.insert(name.folded());
            }
        }
        for node in self.possibly_hidden_nodes(&token.rights) {
            rows_left = rows_left.checked_sub(1)?;
            if is_hidden(Resource::Node, node.node.value.name.as_str()) {
                restricted.extend(node.service_keys());
            }
        }
        Some(restricted)
    }

    /// Returns every node that may not be read, and possibly others, in no order and possibly twice.
    pub(super) fn possibly_hidden_nodes(self, rights: &'a Rights) -> impl Iterator<Item = &'a NodeRow> {
        let state = self.state;
        let rows = rights.unreadable_prefixes(Resource::Node).into_iter().flat_map(move |prefix| {
            let foldable = state.foldable_nodes(prefix.clone());
            possibly_hidden_below(&state.nodes, prefix, foldable, rights, Resource::Node)
        });
        rows.map(|row| &**row)
    }

    /// Like [`Self::possibly_hidden_nodes`], for the services with a spelling that may not be read.
    pub(super) fn possibly_hidden_services(self, rights: &'a Rights) -> impl Iterator<Item = &'a ServiceRow> {
        let state = self.state;
        let rows = rights.unreadable_prefixes(Resource::Service).into_iter().flat_map(move |prefix| {
            let foldable = state.foldable_services(prefix.clone());
            possibly_hidden_below(&state.services, prefix, foldable, rights, Resource::Service)
        });
        rows.map(|row| -> &'a ServiceRow { row })
    }
}

/// Returns the rows under `prefix`, except those that the rules are known to show. `foldable` has the keys from
/// `prefix` on whose names are not plain. If it is `None`, no row is left out.
fn possibly_hidden_below<'a, T>(
    table: &'a PersistentMap<FoldedName, T>,
    prefix: FoldedName,
    foldable: Option<impl Iterator<Item = &'a FoldedName>>,
    rights: &'a Rights,
    resource: Resource,
) -> impl Iterator<Item = &'a T> {
    let may_skip = foldable.is_some();
    let mut rest = table.range(prefix.clone()..);
    let is_below = move |key: &&FoldedName| key.as_str().starts_with(prefix.as_str());
    let foldable = foldable.into_iter().flatten().take_while(is_below.clone());
    let outside_readable_ranges = std::iter::from_fn(move || {
        loop {
            let (key, row) = rest.next().filter(|(key, _)| is_below(key))?;
            let readable = if may_skip { rights.readable_prefix(resource, key.as_str()) } else { None };
            let Some(readable) = readable else { return Some(row) };
            rest = table.range(FoldedName::new(&format!("{readable}{}", char::MAX))..);
        }
    });
    outside_readable_ranges.chain(foldable.filter_map(move |key| table.get(key)))
}
