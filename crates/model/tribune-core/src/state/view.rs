//! Read access to the state. All reads go through a [`View`], which exposes only the records that its authority may
//! read.

mod hidden;
mod indexed;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smol_str::SmolStr;

use super::State;
use super::tables::{InstanceRow, NodeRow, ServiceRow};
use crate::acl::{Access, Permission, Resource};
use crate::authority::Authority;
use crate::ids::{FoldedName, NodeName, ServiceName};
use crate::locality::{instance_zone, node_zone};
use crate::membership::shows_unknown_health;
use crate::model::{Check, HealthStatus, Node, ServiceInstance, Versioned};

/// A state as one caller may see it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    state: &'a State,
    authority: &'a Authority,
    /// A flag that is set when ACLs filter a result.
    omission: Option<&'a AtomicBool>,
    /// The authority that decides whether checks show their secrets. By default it is the caller's.
    secret_reader: Option<&'a Authority>,
}

/// A node with its instances and checks.
#[derive(Debug, Clone, Copy)]
pub struct NodeView<'a> {
    view: View<'a>,
    entry: &'a NodeRow,
}

/// A service by name.
#[derive(Debug, Clone, Copy)]
pub struct ServiceView<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    entry: &'a ServiceRow,
    /// Whether the caller is known to see every instance, so that they need not be visited.
    is_whole: bool,
}

/// An instance with its node and its checks.
#[derive(Debug, Clone, Copy)]
pub struct InstanceView<'a> {
    /// The node that the instance runs on.
    pub node: &'a Versioned<Node>,
    /// The instance itself.
    pub service: &'a Versioned<ServiceInstance>,
    entry: &'a NodeRow,
    checks: &'a [Arc<Versioned<Check>>],
    secret_reader: Option<&'a Authority>,
}

/// A check with the node it is on and the instance it belongs to, if any.
#[derive(Debug, Clone, Copy)]
pub struct CheckView<'a> {
    /// The check's node.
    pub node: &'a Versioned<Node>,
    /// The check itself.
    pub check: &'a Versioned<Check>,
    /// The instance that the check belongs to.
    pub service: Option<&'a ServiceInstance>,
    secret_reader: Option<&'a Authority>,
}

impl State {
    /// The state as seen under `authority`.
    pub fn view<'a>(&'a self, authority: &'a Authority) -> View<'a> {
        View { state: self, authority, omission: None, secret_reader: Some(authority) }
    }
}

impl<'a> View<'a> {
    /// Returns a view that sets `omission` when ACLs filter a result. Looking up an unreadable name sets it even if the
    /// name does not exist.
    #[must_use]
    pub fn tracking_omissions(self, omission: &'a AtomicBool) -> Self {
        Self { omission: Some(omission), ..self }
    }

    /// Returns a view in which checks [show their secrets](CheckView::shows_secrets) by the permissions of `reader`,
    /// or never.
    #[must_use]
    pub fn with_secret_reader(self, reader: Option<&'a Authority>) -> Self {
        Self { secret_reader: reader, ..self }
    }

    /// Returns `is_visible`, recording an omission if it is false.
    pub fn shows(self, is_visible: bool) -> bool {
        if !is_visible && let Some(omission) = self.omission {
            omission.store(true, Ordering::Relaxed);
        }
        is_visible
    }

    fn may_read_node(self, node: &NodeName) -> bool {
        self.shows(self.authority.may_read_node(node))
    }

    fn may_read_service(self, service: &ServiceName) -> bool {
        self.shows(self.authority.may_read_service(service))
    }

    /// Records an omission if the caller may not read a name that does not exist.
    fn note_absent(self, resource: Resource, name: &str) {
        self.shows(self.authority.allows(resource, name, Access::Read));
    }

    /// The state behind the view, for indexes.
    pub fn state(&self) -> &'a State {
        self.state
    }

    /// Returns the caller's authority.
    pub fn authority(&self) -> &'a Authority {
        self.authority
    }

    /// All nodes by folded name.
    pub fn nodes(self) -> impl Iterator<Item = NodeView<'a>> {
        let nodes = self.state.nodes.values().filter(move |node| self.may_read_node(&node.node.value.name));
        nodes.map(move |entry| NodeView { view: self, entry })
    }

    /// One node by name, in any letter case.
    pub fn node(self, name: &str) -> Option<NodeView<'a>> {
        let Some(entry) = self.state.nodes.get(FoldedName::new(name).as_str()) else {
            self.note_absent(Resource::Node, name);
            return None;
        };
        self.may_read_node(&entry.node.value.name).then_some(NodeView { view: self, entry })
    }

    /// The node with this id.
    pub fn node_by_id(self, id: &str) -> Option<NodeView<'a>> {
        self.node(self.state.node_ids.get(&FoldedName::new(id))?.as_str())
    }

    /// The only node whose id starts with `prefix`; `None` when none or several do.
    pub fn node_by_id_prefix(self, prefix: &str) -> Option<NodeView<'a>> {
        let prefix = FoldedName::new(prefix);
        let mut candidates = self.state.nodes_by_id_prefix(&prefix);
        let only = candidates.next()?;
        if candidates.next().is_some() {
            return None;
        }
        self.node(only.node.value.name.as_str())
    }

    /// The first node, by name, that has this address.
    pub fn node_at(self, ip: IpAddr) -> Option<NodeView<'a>> {
        self.state.addresses.nodes_at(ip).find_map(|node| self.node(node.as_str()))
    }

    /// The first service, by name, with an instance at this address whose node has another one.
    pub fn service_at(self, ip: IpAddr) -> Option<ServiceView<'a>> {
        let mut found = self.state.addresses.services_at(ip);
        found.find_map(|(service, node)| self.node(node.as_str()).and(self.service(service.as_str())))
    }

    /// All services whose names the caller may read, by folded name.
    pub fn services(self) -> impl Iterator<Item = ServiceView<'a>> {
        let restricted = self.restricted_services();
        self.state.services.iter().filter_map(move |(key, entry)| {
            let is_whole = restricted.as_ref().is_some_and(|restricted| !restricted.contains(key));
            Some(ServiceView { is_whole, ..self.visible_service(entry)? })
        })
    }

    /// The services of which the caller sees an instance, which requires reading its node too.
    pub fn services_with_instances(self) -> impl Iterator<Item = ServiceView<'a>> {
        // No node may be visited, but `tribune acl status` must learn that the caller relies on reading them.
        self.authority.allows(Resource::Node, "", Access::Read);
        self.services()
            .filter(move |service| service.is_whole || self.instances(service.name.as_str()).next().is_some())
    }

    /// One service by name, in any letter case.
    pub fn service(self, name: &str) -> Option<ServiceView<'a>> {
        let Some(entry) = self.state.services.get(FoldedName::new(name).as_str()) else {
            self.note_absent(Resource::Service, name);
            return None;
        };
        self.visible_service(entry)
    }

    fn visible_service(self, entry: &'a ServiceRow) -> Option<ServiceView<'a>> {
        let name = entry.names().find(|name| self.may_read_service(name))?;
        Some(ServiceView { view: self, name, entry, is_whole: false })
    }

    /// The instances of a service, ordered by node and instance id; none when there is no such service.
    pub fn instances(self, service: &str) -> impl Iterator<Item = InstanceView<'a>> {
        let visible = self.service(service).map(|service| service.entry);
        let mut last: Option<(&'a FoldedName, &'a Arc<NodeRow>)> = None;
        visible.into_iter().flat_map(|entry| entry.instances.iter()).filter_map(move |((node, _), instance)| {
            let entry = match last {
                Some((key, entry)) if key == node => entry,
                _ => self.state.nodes.get(node)?,
            };
            last = Some((node, entry));
            let view = InstanceView::new(self, entry, instance);
            let is_visible =
                self.may_read_node(&view.node.value.name) && self.may_read_service(&view.service.value.name);
            is_visible.then_some(view)
        })
    }

    /// Returns the first permission whose lack hides an instance of a service, or `None` if none is hidden. It visits
    /// every instance and names a hidden record, so it is meant only for the debug log.
    pub fn missing_permission(self, service: &str) -> Option<Permission> {
        // The rights are read directly, because `Authority::allows` would count as an access.
        let Authority::Token(token) = self.authority else { return None };
        for instance in self.state.view(&Authority::Unrestricted).instances(service) {
            let service = instance.service.value.name.as_str();
            let node = instance.node.value.name.as_str();
            for (resource, name) in [(Resource::Service, service), (Resource::Node, node)] {
                if !token.rights.allows(resource, name, Access::Read) {
                    return Some(Permission::new(resource, name, Access::Read));
                }
            }
        }
        None
    }

    /// All checks, ordered by node and check id.
    pub fn checks(self) -> impl Iterator<Item = CheckView<'a>> {
        self.nodes().flat_map(|node| node.checks())
    }
}

impl<'a> NodeView<'a> {
    /// The node record.
    pub fn node(&self) -> &'a Versioned<Node> {
        &self.entry.node
    }

    /// The node's name.
    pub fn name(&self) -> &'a NodeName {
        &self.entry.node.value.name
    }

    /// Returns the node's instances, ordered by ID.
    pub fn instances(&self) -> impl Iterator<Item = InstanceView<'a>> + use<'a> {
        let view = self.view;
        let entry = self.entry;
        let instances = entry.instances.values().map(move |instance| InstanceView::new(view, entry, instance));
        instances.filter(move |instance| view.may_read_service(&instance.service.value.name))
    }

    /// Returns the node's instance with this ID.
    pub fn instance(&self, id: &str) -> Option<InstanceView<'a>> {
        let instance = self.entry.instances.get(FoldedName::new(id).as_str())?;
        let view = InstanceView::new(self.view, self.entry, instance);
        self.view.may_read_service(&view.service.value.name).then_some(view)
    }

    /// Returns all checks on the node, including those of its instances, ordered by check ID.
    pub fn checks(&self) -> impl Iterator<Item = CheckView<'a>> + use<'a> {
        let view = self.view;
        let entry = self.entry;
        entry.checks.values().filter_map(move |check| {
            let seen = CheckView::new(entry, check, view.secret_reader);
            let service = seen.service.map(|service| &service.name);
            service.is_none_or(|name| view.may_read_service(name)).then_some(seen)
        })
    }

    /// Returns the node's check with this ID.
    pub fn check(&self, id: &str) -> Option<CheckView<'a>> {
        let check =
            CheckView::new(self.entry, self.entry.checks.get(FoldedName::new(id).as_str())?, self.view.secret_reader);
        let service = check.service.map(|service| &service.name);
        service.is_none_or(|name| self.view.may_read_service(name)).then_some(check)
    }
}

impl<'a> ServiceView<'a> {
    /// The name of the service.
    pub fn name(&self) -> &'a ServiceName {
        self.name
    }

    /// The tags that at least one visible instance carries, sorted.
    pub fn tags(&self) -> impl Iterator<Item = &'a SmolStr> + use<'a> {
        let mut visible: BTreeSet<&'a SmolStr> = BTreeSet::new();
        if !self.is_whole {
            for instance in self.view.instances(self.name.as_str()) {
                visible.extend(instance.service.value.tags.iter());
            }
        }
        let all = if self.is_whole { Some(self.entry.tags()) } else { None };
        all.into_iter().flatten().chain(visible)
    }

    /// Returns the number of instances, including unhealthy and hidden ones.
    pub fn instance_count(&self) -> usize {
        self.entry.instances.len()
    }
}

impl<'a> InstanceView<'a> {
    fn new(view: View<'a>, entry: &'a NodeRow, instance: &'a InstanceRow) -> Self {
        let secret_reader = view.secret_reader;
        Self { node: &entry.node, service: &instance.service, entry, checks: &instance.checks, secret_reader }
    }

    /// Returns the node's checks, then the instance's own; each group is ordered by check ID.
    pub fn checks(&self) -> impl Iterator<Item = CheckView<'a>> + use<'a> {
        let Self { entry, secret_reader, .. } = *self;
        self.node_checks().chain(self.own_checks()).map(move |check| CheckView::new(entry, check, secret_reader))
    }

    /// Returns the node's checks that belong to no instance.
    pub fn node_checks(&self) -> impl Iterator<Item = &'a Versioned<Check>> + use<'a> {
        self.entry.own_checks.values().map(Arc::as_ref)
    }

    /// The checks of this instance.
    pub fn own_checks(&self) -> impl Iterator<Item = &'a Versioned<Check>> + use<'a> {
        self.checks.iter().map(Arc::as_ref)
    }

    /// The worst of all its checks and its node's; passing when there is none.
    pub fn status(&self) -> HealthStatus {
        let all = self.node_checks().chain(self.own_checks());
        all.map(|check| check.value.status).max().unwrap_or(HealthStatus::Passing)
    }

    /// Returns whether its status may be outdated because the servers do not hear from its host. The checks with the
    /// `ignored` IDs do not count.
    pub fn has_unknown_health(&self, ignored: &[String]) -> bool {
        let is_ignored = |check: &Check| ignored.iter().any(|id| FoldedName::new(id) == check.id.folded());
        let mut checks = self.node_checks().chain(self.own_checks());
        checks.any(|check| shows_unknown_health(&check.value) && !is_ignored(&check.value))
    }

    /// Returns the instance's availability zone, or the node's if the instance has none.
    pub fn zone(&self) -> Option<&'a str> {
        let service = &self.service.value;
        let node = &self.node.value;
        instance_zone(service.locality.as_deref(), |key| service.meta.get(key).map(|zone| zone.as_str()))
            .or_else(|| node_zone(node.locality.as_deref(), |key| node.meta.get(key).map(|zone| zone.as_str())))
    }

    /// Returns the instance's address, or the node's if the instance has none.
    pub fn address(&self) -> &'a str {
        let own = self.service.value.address.as_str();
        if own.is_empty() { self.node.value.address.as_str() } else { own }
    }
}

impl<'a> CheckView<'a> {
    fn new(entry: &'a NodeRow, check: &'a Versioned<Check>, secret_reader: Option<&'a Authority>) -> Self {
        let instance = check.value.service_id.as_ref().and_then(|id| entry.instances.get(&id.folded()));
        Self { node: &entry.node, check, service: instance.map(|instance| &instance.service.value), secret_reader }
    }

    /// Returns whether the check has secrets that the caller may see. If not, show it only
    /// [without them](Check::without_secrets).
    pub fn shows_secrets(&self) -> bool {
        self.check.value.has_secrets()
            && self.secret_reader.is_some_and(|reader| reader.may_read_secrets_of(&self.node.value.name))
    }
}
