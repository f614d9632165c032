//! Reads of a few nodes, instances or checks through the indexes of the catalog.
//!
//! Each returns what filtering the whole list would, and records the same omission: ACLs apply before any criterion,
//! because the omission would otherwise tell what a hidden record matches. The search for a hidden record visits only
//! the names that the caller's rules can hide, and ends at the first.

use std::sync::atomic::Ordering;

use super::{CheckView, InstanceView, NodeView, View};
use crate::acl::{Access, Resource, Rights};
use crate::authority::Authority;
use crate::ids::FoldedName;
use crate::state::catalog_index::{CheckClass, NodeClass};
use crate::state::tables::{InstanceRow, NodeRow};

/// The list from which a read selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceList {
    Nodes,
    Instances,
    Checks,
}

impl<'a> View<'a> {
    /// Returns those of [`View::nodes`] that are in all of these classes.
    pub fn nodes_in(self, classes: &[NodeClass<'_>]) -> Vec<NodeView<'a>> {
        self.note_hidden(SourceList::Nodes);
        self.readable_nodes_in(classes).collect()
    }

    /// Returns those of [`View::checks`] that are in a class.
    pub fn checks_in(self, class: CheckClass) -> Vec<CheckView<'a>> {
        self.note_hidden(SourceList::Checks);
        let rows = self.state.check_rows_in(class).into_iter();
        let checks = rows.map(|(row, check)| CheckView::new(row, check, self.secret_reader));
        let is_visible = |check: &CheckView<'_>| {
            self.may_read_node(&check.node.value.name) && check.service.is_none_or(|it| self.may_read_service(&it.name))
        };
        checks.filter(is_visible).collect()
    }

    /// Returns those of [`View::checks`] whose nodes are in all of these classes.
    pub fn checks_on(self, classes: &[NodeClass<'_>]) -> impl Iterator<Item = CheckView<'a>> {
        self.note_hidden(SourceList::Checks);
        self.readable_nodes_in(classes).flat_map(|node| node.checks())
    }

    /// Returns the instances whose nodes are in all of these classes, ordered by node and instance ID.
    pub fn instances_on(self, classes: &[NodeClass<'_>]) -> impl Iterator<Item = InstanceView<'a>> {
        self.note_hidden(SourceList::Instances);
        self.readable_nodes_in(classes).flat_map(|node| node.instances())
    }

    /// Returns the proxies of a service and its mesh-native instances, ordered by service, node and instance ID.
    pub fn mesh_instances(self, destination: &FoldedName) -> Vec<InstanceView<'a>> {
        self.note_hidden(SourceList::Instances);
        let services = self.state.mesh_services(destination).into_iter();
        let instances = services.flat_map(|service| self.instances(service.as_str()));
        instances.filter(|it| it.service.value.mesh_destination().as_ref() == Some(destination)).collect()
    }

    /// Records the omission of [`View::checks`], for a caller that finds some of them by name.
    pub fn note_hidden_checks(self) {
        self.note_hidden(SourceList::Checks);
    }

    /// Returns a node whose name is a subdomain of `domain`, as `db1.example.com` is of `example.com`.
    pub(crate) fn node_below(self, domain: &str) -> Option<NodeView<'a>> {
        let domain = FoldedName::new(domain);
        let classes = [NodeClass::Below(domain.as_str())];
        let entry = self.state.node_rows_in(&classes).find(|row| self.may_read_node(&row.node.value.name))?;
        Some(NodeView { view: self, entry })
    }

    /// Records no omission for a hidden node, because it need not have any instance.
    fn readable_nodes_in(self, classes: &[NodeClass<'_>]) -> impl Iterator<Item = NodeView<'a>> {
        let rows = self.state.node_rows_in(classes);
        let readable = rows.filter(move |row| self.authority.may_read_node(&row.node.value.name));
        readable.map(move |entry| NodeView { view: self, entry })
    }

    /// Records an omission if the caller may not see all of a list.
    fn note_hidden(self, list: SourceList) {
        let Authority::Token(token) = self.authority else { return };
        // The result may have no node, but `tribune acl status` must learn that the caller relies on reading them.
        self.authority.allows(Resource::Node, "", Access::Read);
        if self.omission.is_some_and(|omission| !omission.load(Ordering::Relaxed)) {
            // The rights are read directly, because `Authority::allows` would count as an access.
            self.shows(!self.hides_node(&token.rights, list) && !self.hides_instance(&token.rights, list));
        }
    }

    fn hides_node(self, rights: &Rights, list: SourceList) -> bool {
        let is_hidden = |row: &NodeRow| {
            let is_listed = list != SourceList::Instances || !row.instances.is_empty();
            is_listed && !rights.allows(Resource::Node, row.node.value.name.as_str(), Access::Read)
        };
        self.possibly_hidden_nodes(rights).any(is_hidden)
    }

    fn hides_instance(self, rights: &Rights, list: SourceList) -> bool {
        if list == SourceList::Nodes {
            return false;
        }
        let is_hidden = |row: &InstanceRow| {
            let is_listed = list != SourceList::Checks || !row.checks.is_empty();
            is_listed && !rights.allows(Resource::Service, row.service.value.name.as_str(), Access::Read)
        };
        self.possibly_hidden_services(rights).flat_map(|service| service.instances.values()).any(|row| is_hidden(row))
    }
}
