//! Applies registrations and deregistrations to the catalog tables.
//!
//! A [`StateChange`] applies one command: it edits the tables and records the touched topics. A registration is fully
//! validated before the first edit, so a rejected one changes nothing. Unchanged records keep their indexes.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use super::change_journal::RecordName;
use super::change_recorder::ChangeRecorder;
use super::tables::{InstanceRow, NodeRow, ServiceRow};
use super::topic::Topic;
use crate::authority::Authority;
use crate::change::{Change, RecordChange};
use crate::command::{CommandRefusal, DeregistrationTarget, Registration};
use crate::ids::{FoldedName, Index, InstanceId, NodeName};
use crate::kv::KvKey;
use crate::model::{Check, HealthStatus, Node, ServiceInstance, Versioned};
use crate::session::Session;

/// The ID of the node liveness check, which the leader writes based on gossip.
pub const LIVENESS_CHECK: &str = "serfHealth";

pub(super) struct StateChange<'a> {
    pub(super) state: &'a mut State,
    pub(super) index: Index,
    /// The authority for reads within the command; records that it may not see appear absent. Unrestricted when
    /// applying the log.
    pub(super) reader: &'a Authority,
    pub(super) touched: BTreeSet<Topic>,
    /// Keys that did not exist before.
    pub(super) new_keys: Vec<KvKey>,
    /// The keys of each tree that was removed as a whole, in ascending order. They need not be in `touched`.
    pub(super) removed_trees: Vec<Vec<KvKey>>,
    /// Sessions that have ended and whose session checks have yet to fail.
    pub(super) ended_sessions: Vec<Arc<Versioned<Session>>>,
    pub(super) recorder: ChangeRecorder,
}

impl<'a> StateChange<'a> {
    pub(super) fn new(state: &'a mut State, index: Index, recorder: ChangeRecorder) -> Self {
        state.build_catalog_index();
        Self {
            state,
            index,
            reader: &Authority::Unrestricted,
            touched: BTreeSet::new(),
            new_keys: Vec::new(),
            removed_trees: Vec::new(),
            ended_sessions: Vec::new(),
            recorder,
        }
    }

    /// Updates the index of every touched topic and returns the topics and the change events.
    pub(super) fn finish(mut self) -> (Vec<Topic>, Vec<Change>) {
        self.end_invalidated_sessions();
        let mut topics = self.take_topics_of_removed_trees();
        self.forget_transient_keys();
        let Self { state, index, mut touched, recorder, .. } = self;
        if touched.iter().any(Topic::is_of_catalog) {
            touched.insert(Topic::Catalog);
        }
        for topic in &touched {
            state.set_topic_index(topic, index);
        }
        topics.extend(touched);
        (topics, recorder.into_changes())
    }

    pub(super) fn register(&mut self, registration: &Registration) -> Result<(), CommandRefusal> {
        self.validate_registration(registration)?;
        if self.state.revives_former_host(registration) {
            return Ok(());
        }
        let node = &registration.node;
        let key = node.name.folded();
        if !(registration.skip_node_update && self.state.nodes.contains_key(&key)) {
            self.put_node(node);
        }

        let checks = last_of_each_id(&registration.checks);
        if let Some(service) = &registration.service {
            if self.state.is_new_instance(&key, service, &checks) {
                self.add_instance(&key, service, &checks);
                return Ok(());
            }
            self.put_instance(&key, service);
        }

        for check in checks {
            self.put_check(&key, check);
        }
        Ok(())
    }

    pub(super) fn deregister(&mut self, node: &FoldedName, target: &DeregistrationTarget) {
        match target {
            DeregistrationTarget::Node => self.remove_node(node),
            DeregistrationTarget::Instance(id) => self.remove_instance(node, &id.folded()),
            DeregistrationTarget::Check(id) => self.remove_check(node, &id.folded()),
        }
    }

    /// Runs all checks that can reject a registration, before any edit.
    fn validate_registration(&self, registration: &Registration) -> Result<(), CommandRefusal> {
        self.state.validate_node_name(registration)?;
        let new = registration.service.as_ref().map(|service| service.id.folded());
        for instance in registration.checks.iter().filter_map(|check| check.service_id.as_ref()) {
            if new != Some(instance.folded()) && !self.state.has_instance(&registration.node.name, instance) {
                let node = registration.node.name.clone();
                let instance = instance.clone();
                return Err(CommandRefusal::MissingInstance { node, instance });
            }
        }
        Ok(())
    }

    fn put_node(&mut self, node: &Node) {
        let key = node.name.folded();
        // Every registration of an instance or a check repeats its node.
        if self.is_node_unchanged(node, &key) {
            return;
        }

        let mut node = node.clone();
        if let Some(old) = self.state.nodes.get(&key)
            && node.id.is_empty()
        {
            node.id = old.node.value.id.clone();
        }

        self.move_node_id(&node, &key);
        if self.state.nodes.get(&key).is_some_and(|old| old.node.value == node) {
            return;
        }

        if crate::membership::is_agent_record(&node) {
            self.mark_present(&node.name);
        }
        let old = self.state.nodes.get(&key);
        self.state.addresses.replace_node(old.map(|old| &**old), &node);
        self.state.journal.record_node(self.state.index, old.map(|old| &**old), &node.name);
        self.recorder.record_put_node(old.map(|old| &old.node.value), &node);
        // ACL rules match the exact spelling, so another one changes who sees the node's services in their list.
        if old.is_some_and(|old| old.node.value.name.as_str() != node.name.as_str() && !old.instances.is_empty()) {
            self.touched.insert(Topic::Services);
        }
        let created = old.map_or(self.index, |old| old.node.created);
        let stored = Versioned { value: node, created, modified: self.index };
        let entry = match old {
            Some(old) => NodeRow { node: stored, ..(**old).clone() },
            None => NodeRow::new(stored),
        };
        self.state.catalog_index.replace_node(&key, old.map(|old| &**old), &entry);
        self.touch_services_of(&entry);
        if !entry.checks.is_empty() {
            self.touched.insert(Topic::Checks);
        }

        self.touched.extend([Topic::Nodes, Topic::Node(key.clone())]);
        self.state.nodes.insert(key, Arc::new(entry));
    }

    /// Returns whether exactly this node is stored under `key`, and its ID, if it has one, leads to it.
    fn is_node_unchanged(&self, node: &Node, key: &FoldedName) -> bool {
        let has_its_id = || node.id.is_empty() || self.state.node_ids.get(&FoldedName::new(&node.id)) == Some(key);
        self.state.nodes.get(key).is_some_and(|old| old.node.value == *node) && has_its_id()
    }

    /// Keeps ids unique: when a node registers under another name, the record with the old name is removed.
    fn move_node_id(&mut self, node: &Node, key: &FoldedName) {
        if let Some(old) = self.state.nodes.get(key) {
            let old_id = FoldedName::new(&old.node.value.id);
            if old.node.value.id != node.id {
                self.state.node_ids.remove(&old_id);
            }
        }
        if node.id.is_empty() {
            return;
        }

        if let Some(other) = self.state.node_ids.insert(FoldedName::new(&node.id), key.clone())
            && other != *key
        {
            self.remove_node(&other);
            self.state.node_ids.insert(FoldedName::new(&node.id), key.clone());
        }
    }

    /// Fast path for a new instance whose checks are all new. Equivalent to [`Self::put_instance`] followed by
    /// [`Self::put_check`], but stores the instance once.
    fn add_instance(&mut self, node_key: &FoldedName, service: &ServiceInstance, checks: &[&Check]) {
        let created = self.index;
        let modified = self.index;
        let stored = Versioned { value: service.clone(), created, modified };
        let mut checks_by_id: Vec<_> =
            checks.iter().map(|&check| Arc::new(Versioned { value: check.clone(), created, modified })).collect();
        checks_by_id.sort_by_key(|check| check.value.id.folded());

        let instance = self.store_in_service(node_key, InstanceRow { service: stored, checks: checks_by_id.into() });
        self.edit_node(node_key, |node| {
            for check in &instance.checks {
                node.checks.insert(check.value.id.folded(), Arc::clone(check));
            }
            node.instances.insert(service.id.folded(), instance);
        });
        let Some(node) = self.state.nodes.get(node_key) else { return };
        self.state.addresses.put_instance(&node.node.value, service);
        self.state.catalog_index.add_instance(service);
        self.recorder.record_put_instance(node, None, service);

        for &check in checks {
            self.state.catalog_index.replace_check(node_key, None, Some(check));
            self.recorder.record_put_check(node, None, check);
            self.touched.insert(Topic::Checks);
        }
        self.touched.extend([Topic::Services, Topic::Node(node_key.clone())]);
    }

    fn put_instance(&mut self, node_key: &FoldedName, service: &ServiceInstance) {
        let Some(node) = self.state.nodes.get(node_key) else { return };
        let id = service.id.folded();
        let old = node.instances.get(&id).cloned();
        if old.as_ref().is_some_and(|old| old.service.value == *service) {
            return;
        }

        if let Some(old) = &old {
            if !old.checks.is_empty() {
                self.touched.insert(Topic::Checks);
            }
            if old.service.value.name.folded() != service.name.folded() {
                self.remove_from_service(&node.node.value.name.clone(), old);
            }
        }

        self.state.index_instance(node_key, old.as_deref(), Some(service));
        let created = old.as_ref().map_or(self.index, |old| old.service.created);
        let stored = Versioned { value: service.clone(), created, modified: self.index };
        let checks = old.as_ref().map(|old| old.checks.clone()).unwrap_or_default();
        self.touched.extend([Topic::Services, Topic::Node(node_key.clone())]);
        self.store_instance(node_key, InstanceRow { service: stored, checks });
        if let Some(node) = self.state.nodes.get(node_key) {
            self.recorder.record_put_instance(node, old.as_deref(), service);
        }
    }

    pub(super) fn put_check(&mut self, node_key: &FoldedName, check: &Check) {
        let Some(node) = self.state.nodes.get(node_key) else { return };
        let id = check.id.folded();
        let old = node.checks.get(&id).cloned();
        if old.as_ref().is_some_and(|old| old.value == *check) {
            return;
        }

        self.recorder.record_put_check(node, old.as_ref().map(|old| &old.value), check);
        self.state.catalog_index.replace_check(node_key, old.as_ref().map(|old| &old.value), Some(check));
        if let Some(old) = &old
            && old.value.service_id.as_ref().map(InstanceId::folded)
                != check.service_id.as_ref().map(InstanceId::folded)
        {
            self.detach_check(node_key, old);
        }

        let created = old.map_or(self.index, |old| old.created);
        let stored = Arc::new(Versioned { value: check.clone(), created, modified: self.index });
        self.edit_node(node_key, |node| {
            node.checks.insert(id.clone(), stored.clone());
            if check.service_id.is_none() {
                node.own_checks.insert(id.clone(), stored.clone());
            }
        });
        self.state.index_monitoring(node_key, &id);

        self.touched.extend([Topic::Checks, Topic::Node(node_key.clone())]);
        match &check.service_id {
            Some(instance) => self.edit_instance(node_key, &instance.folded(), |old| old.with_check(stored)),
            None => self.touch_all_services_on(node_key),
        }
    }

    /// Removes a check from its instance or its node's own checks; the list of all checks is left to the caller.
    fn detach_check(&mut self, node_key: &FoldedName, check: &Versioned<Check>) {
        let id = check.value.id.folded();
        match &check.value.service_id {
            Some(instance) => {
                self.edit_instance(node_key, &instance.folded(), |old| old.without_check(&id));
            }
            None => {
                self.edit_node(node_key, |node| {
                    node.own_checks.remove(&id);
                });
                self.touch_all_services_on(node_key);
            }
        }
    }

    fn remove_check(&mut self, node_key: &FoldedName, id: &FoldedName) {
        let Some(check) = self.state.nodes.get(node_key).and_then(|node| node.checks.get(id)).cloned() else {
            return;
        };
        if let Some(node) = self.state.nodes.get(node_key) {
            self.recorder.record_check(node, &check.value, Some(check.value.status), None);
        }
        self.detach_check(node_key, &check);
        self.edit_node(node_key, |node| {
            node.checks.remove(id);
        });
        self.state.catalog_index.replace_check(node_key, Some(&check.value), None);
        self.state.index_monitoring(node_key, id);
        self.touched.extend([Topic::Checks, Topic::Node(node_key.clone())]);
    }

    fn remove_instance(&mut self, node_key: &FoldedName, id: &FoldedName) {
        let Some(instance) = self.state.nodes.get(node_key).and_then(|node| node.instances.get(id)).cloned() else {
            return;
        };
        if let Some(node) = self.state.nodes.get(node_key) {
            self.recorder.record_instance(&node.node.value, &instance.service.value, RecordChange::Removed);
            self.remove_from_service(&node.node.value.name.clone(), &instance);
        }

        self.state.index_instance(node_key, Some(&instance), None);
        for check in &instance.checks {
            self.state.catalog_index.replace_check(node_key, Some(&check.value), None);
        }
        self.edit_node(node_key, |node| {
            node.instances.remove(id);
            for check in &instance.checks {
                node.checks.remove(&check.value.id.folded());
            }
        });

        self.touched.extend([Topic::Checks, Topic::Node(node_key.clone())]);
    }

    fn remove_node(&mut self, node_key: &FoldedName) {
        let Some(node) = self.state.nodes.remove(node_key) else { return };
        self.recorder.record_node(&node.node.value, RecordChange::Removed);
        self.state.journal.record(self.state.index, RecordName::of_node(&node.node.value.name));
        for instance in node.instances.values() {
            self.remove_from_service(&node.node.value.name, instance);
            self.state.addresses.remove_instance(&node.node.value, &instance.service.value);
        }

        self.state.node_ids.remove(&FoldedName::new(&node.node.value.id));
        self.state.addresses.remove_node(&node.node.value);
        self.state.catalog_index.remove_row(node_key, &node);
        self.forget_coordinate(node_key);
        self.remember_departure(node_key, &node);
        if !node.checks.is_empty() || !node.instances.is_empty() {
            self.touched.insert(Topic::Checks);
        }
        self.touched.extend([Topic::Nodes, Topic::Node(node_key.clone())]);
    }

    fn remove_from_service(&mut self, node: &NodeName, instance: &InstanceRow) {
        self.state.unlist_instance(&node.folded(), instance);
        self.state.journal.record(self.state.index, RecordName::of_instance(node, instance));
        self.touched.extend([Topic::Services, Topic::Service(instance.service.value.name.folded())]);
    }

    fn edit_node(&mut self, key: &FoldedName, edit: impl FnOnce(&mut NodeRow)) {
        self.state.nodes.edit(key, |node| edit(Arc::make_mut(node)));
    }

    fn edit_instance(
        &mut self,
        node_key: &FoldedName,
        id: &FoldedName,
        edit: impl FnOnce(&InstanceRow) -> InstanceRow,
    ) {
        let Some(node) = self.state.nodes.get(node_key) else { return };
        let Some(instance) = node.instances.get(id) else { return };
        let edited = edit(instance);
        self.store_instance(node_key, edited);
    }

    /// Writes an instance into both tables that hold it.
    fn store_instance(&mut self, node_key: &FoldedName, instance: InstanceRow) {
        let instance = self.store_in_service(node_key, instance);
        self.edit_node(node_key, |node| {
            node.instances.insert(instance.service.value.id.folded(), instance);
        });
    }

    /// Writes an instance into the table of services; its node is left to the caller.
    fn store_in_service(&mut self, node_key: &FoldedName, instance: InstanceRow) -> Arc<InstanceRow> {
        let key = (node_key.clone(), instance.service.value.id.folded());
        let service_key = instance.service.value.name.folded();
        if let Some(node) = self.state.nodes.get(node_key) {
            let old = node.instances.get(&key.1).map(|old| &**old);
            self.state.journal.record_instance(self.state.index, &node.node.value.name, old, &instance);
        }

        let instance = Arc::new(instance);
        let service: &mut Arc<ServiceRow> = self.state.services.entry(service_key.clone()).or_default();
        Arc::make_mut(service).insert_instance(key, instance.clone());
        self.touched.insert(Topic::Service(service_key));
        instance
    }

    fn touch_all_services_on(&mut self, node_key: &FoldedName) {
        if let Some(node) = self.state.nodes.get(node_key).cloned() {
            self.state.journal.record(self.state.index, RecordName::of_node(&node.node.value.name));
            self.touch_services_of(&node);
        }
    }

    fn touch_services_of(&mut self, node: &NodeRow) {
        self.touched.extend(node.service_keys().into_iter().map(Topic::Service));
    }
}

/// Keeps only the last check for each ID. Writing the others would bump indexes needlessly.
fn last_of_each_id(checks: &[Check]) -> Vec<&Check> {
    let mut seen = BTreeSet::new();
    let mut last: Vec<&Check> = checks.iter().rev().filter(|check| seen.insert(check.id.folded())).collect();
    last.reverse();
    last
}

impl State {
    /// Whether the node has neither this instance nor any of these checks, and they are all the instance's.
    fn is_new_instance(&self, node: &FoldedName, service: &ServiceInstance, checks: &[&Check]) -> bool {
        let Some(node) = self.nodes.get(node) else { return false };
        let is_own = |check: &Check| check.service_id.as_ref() == Some(&service.id);
        !node.instances.contains_key(&service.id.folded())
            && checks.iter().all(|check| is_own(check) && !node.checks.contains_key(&check.id.folded()))
    }

    /// Removes an instance from its service, and the service from the catalog with its last instance.
    pub(super) fn unlist_instance(&mut self, node: &FoldedName, instance: &InstanceRow) {
        let service_key = instance.service.value.name.folded();
        let Some(service) = self.services.get_mut(&service_key).map(Arc::make_mut) else { return };
        service.remove_instance(&(node.clone(), instance.service.value.id.folded()));
        if service.instances.is_empty() {
            self.services.remove(&service_key);
        }
    }

    /// Updates the indexes for a changed instance, without its checks.
    fn index_instance(&mut self, node: &FoldedName, old: Option<&InstanceRow>, new: Option<&ServiceInstance>) {
        let Some(node) = self.nodes.get(node) else { return };
        if let Some(old) = old {
            self.addresses.remove_instance(&node.node.value, &old.service.value);
            self.catalog_index.remove_instance(&old.service.value);
        }
        if let Some(new) = new {
            self.addresses.put_instance(&node.node.value, new);
            self.catalog_index.add_instance(new);
        }
    }

    pub(super) fn set_topic_index(&mut self, topic: &Topic, index: Index) {
        match topic {
            Topic::Catalog => self.topics.catalog = index,
            Topic::Nodes => self.topics.nodes = index,
            Topic::Services => self.topics.services = index,
            Topic::Checks => self.topics.checks = index,
            Topic::Autopilot => self.topics.autopilot = index,
            Topic::Coordinates => self.topics.coordinates = index,
            Topic::Queries => self.queries.index = index,
            Topic::Acl => self.acl.index = index,
            Topic::GlobalAcl => self.acl.global_index = index,
            Topic::Node(key) => match self.nodes.edit(key, |node| Arc::make_mut(node).index = index) {
                Some(()) => self.topics.node_tombstones.forget(key),
                None => drop(self.topics.node_tombstones.add(key.clone(), index)),
            },
            Topic::Service(key) => match self.services.get_mut(key) {
                Some(service) => {
                    Arc::make_mut(service).index = index;
                    self.topics.service_tombstones.forget(key);
                }
                None => drop(self.topics.service_tombstones.add(key.clone(), index)),
            },
            Topic::Key(key) => self.keys.set_index(key, index),
            // As new as the newest of its keys.
            Topic::Prefix(_) => {}
            Topic::Sessions => self.sessions.index = index,
            Topic::Session(id) => self.sessions.set_session_index(id, index),
            Topic::NodeSessions(node) => self.sessions.set_node_index(node, index),
            Topic::Leases => self.sessions.leases_index = index,
            Topic::Federation => self.federation.index = index,
            Topic::Config => self.config.index = index,
            Topic::Traffic => self.config.traffic_index = index,
        }
    }
}

impl State {
    /// A name may move to a node with another id only when its holder has no id or is not known to be alive.
    fn validate_node_name(&self, registration: &Registration) -> Result<(), CommandRefusal> {
        let Registration { node, skip_node_update, .. } = registration;
        if *skip_node_update || node.id.is_empty() {
            return Ok(());
        }

        let Some(holder) = self.nodes.get(&node.name.folded()) else { return Ok(()) };
        let held = &holder.node.value;
        let liveness = holder.own_checks.get(FoldedName::new(LIVENESS_CHECK).as_str());
        let is_alive = liveness.is_some_and(|check| check.value.status != HealthStatus::Critical);
        if held.id.is_empty() || held.id == node.id || !is_alive {
            return Ok(());
        }

        Err(CommandRefusal::NodeNameTaken {
            name: node.name.clone(),
            holder: held.id.clone(),
            holder_address: held.address.clone(),
            id: node.id.clone(),
        })
    }

    /// Whether the node has this instance.
    pub fn has_instance(&self, node: &NodeName, id: &InstanceId) -> bool {
        self.nodes.get(&node.folded()).is_some_and(|node| node.instances.contains_key(&id.folded()))
    }
}
