//! Records change events while a command is applied, when both the old and the new record are available.

mod query;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::acl::{AclObject, EnrolledHost, HostEnd};
use crate::change::{
    CHANGE_NAME_BYTES_MAX, Change, ChangedValue, FieldChange, KeyChange, RecordChange, SessionEnd, SettingKind,
};
use crate::check::is_maintenance_check;
use crate::config_entry::ConfigEntry;
use crate::federation::{DatacenterEntry, Restrictions};
use crate::ids::InstanceId;
use crate::kv::{KvEntry, KvKey, KvValue};
use crate::model::{Check, HealthStatus, Node, ServiceInstance};
use crate::session::Session;

use super::acl::AclTable;
use super::definition_text::DefinitionText;
use super::tables::{InstanceRow, NodeRow};

/// The changes of one command so far. The default recorder is a no-op.
#[derive(Debug, Default)]
pub(super) struct ChangeRecorder(Option<Vec<Change>>);

impl ChangeRecorder {
    /// Creates a recorder that collects changes.
    pub(super) fn recording() -> Self {
        Self(Some(Vec::new()))
    }

    pub(super) fn into_changes(self) -> Vec<Change> {
        self.0.unwrap_or_default()
    }

    fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    fn record(&mut self, change: impl FnOnce() -> Change) {
        if let Some(changes) = &mut self.0 {
            changes.push(change());
        }
    }

    pub(super) fn record_node(&mut self, node: &Node, what: RecordChange) {
        self.record(|| node_change(node, what, Vec::new()));
    }

    /// Records a written node.
    pub(super) fn record_put_node(&mut self, old: Option<&Node>, new: &Node) {
        match old {
            Some(old) => self.record(|| node_change(new, RecordChange::Changed, FieldChange::between_nodes(old, new))),
            None => self.record_node(new, RecordChange::Added),
        }
    }

    pub(super) fn record_instance(&mut self, node: &Node, instance: &ServiceInstance, what: RecordChange) {
        self.record(|| instance_change(node, instance, what, Vec::new()));
    }

    /// Records a check's status transition.
    pub(super) fn record_check(
        &mut self,
        node: &NodeRow,
        check: &Check,
        from: Option<HealthStatus>,
        to: Option<HealthStatus>,
    ) {
        self.record(|| {
            let owner = check.service_id.as_ref().and_then(|id| node.instances.get(&id.folded()));
            let owner = owner.map(|owner| &owner.service.value);
            Change::Check {
                node: node.node.value.name.clone(),
                check: check.id.clone(),
                name: check.name.clone(),
                owner: owner.map(|owner| (owner.id.clone(), owner.name.clone())),
                from,
                to,
                output: if is_maintenance_check(check.id.as_str()) {
                    Arc::from(&*check.notes)
                } else {
                    // The history has one form of a change for all readers.
                    check.public_output()
                },
            }
        });
    }

    /// Records a written instance. If it moved to another service, its checks are recorded as new to that service.
    pub(super) fn record_put_instance(&mut self, node: &NodeRow, old: Option<&InstanceRow>, new: &ServiceInstance) {
        let record = &node.node.value;
        match old {
            None => self.record_instance(record, new, RecordChange::Added),
            Some(old) if old.service.value.name.folded() == new.name.folded() => {
                let fields = || FieldChange::between_instances(&old.service.value, new);
                self.record(|| instance_change(record, new, RecordChange::Changed, fields()));
            }
            Some(old) => {
                self.record_instance(record, &old.service.value, RecordChange::Removed);
                self.record_instance(record, new, RecordChange::Added);
                for check in &old.checks {
                    self.record_check(node, &check.value, None, Some(check.value.status));
                }
            }
        }
    }

    /// Records a written check. A move to another instance is recorded as a removal and an addition.
    pub(super) fn record_put_check(&mut self, node: &NodeRow, old: Option<&Check>, new: &Check) {
        let owner = |check: &Check| check.service_id.as_ref().map(InstanceId::folded);
        let has_same_owner = old.is_some_and(|old| owner(old) == owner(new));
        if let Some(old) = old
            && !has_same_owner
        {
            self.record_check(node, old, Some(old.status), None);
        }
        let from = if has_same_owner { old.map(|old| old.status) } else { None };
        if from != Some(new.status) {
            self.record_check(node, new, from, Some(new.status));
        }
        if let Some(old) = old
            && has_same_owner
            && self.is_recording()
        {
            self.record_check_definition(node, old, new);
        }
    }

    /// Records a new definition as a change of the check's instance or node, because those who follow the changes of
    /// checks take each for a transition.
    fn record_check_definition(&mut self, node: &NodeRow, old: &Check, new: &Check) {
        let fields = FieldChange::between_checks(old, new);
        if fields.is_empty() {
            return;
        }
        let record = &node.node.value;
        self.record(|| match new.service_id.as_ref().and_then(|id| node.instances.get(&id.folded())) {
            Some(owner) => instance_change(record, &owner.service.value, RecordChange::Changed, fields),
            None => node_change(record, RecordChange::Changed, fields),
        });
    }

    pub(super) fn record_key(&mut self, old: Option<&KvEntry>, new: Option<&KvEntry>) {
        let Some(entry) = new.or(old) else { return };
        let holder = |entry: Option<&KvEntry>| entry.and_then(|entry| entry.session.clone());
        self.record(|| Change::Key {
            key: entry.key.clone(),
            what: match (new, holder(old), holder(new)) {
                (None, ..) => KeyChange::Removed,
                (Some(_), None, Some(_)) => KeyChange::Locked,
                (Some(_), Some(_), None) => KeyChange::Freed,
                (Some(_), ..) => KeyChange::Written,
            },
            session: holder(new).or_else(|| holder(old)),
            flags: entry.flags,
            value: new.map(|entry| ChangedValue::from(&entry.value)),
            previous: old.map(|entry| ChangedValue::from(&entry.value)),
        });
    }

    pub(super) fn record_session(&mut self, session: &Session, ended: Option<SessionEnd>) {
        let Session { id, name, node, .. } = session;
        self.record(|| Change::Session { session: id.clone(), name: name.clone(), node: node.clone(), ended });
    }

    /// Records a changed ACL object. `table` supplies the names of the policies and roles that it links to.
    pub(super) fn record_acl(&mut self, table: &AclTable, old: Option<&AclObject>, new: Option<&AclObject>) {
        let Some(object) = new.or(old) else { return };
        self.record(|| {
            let (kind, id, name) = object.public_names();
            Change::Acl {
                object: kind.into(),
                id: id.into(),
                name: name[..name.floor_char_boundary(CHANGE_NAME_BYTES_MAX)].into(),
                what: RecordChange::between(old, new),
                value: new.map(|new| table.definition_text(new, old).into()),
                previous: old.map(|old| table.definition_text(old, None).into()),
            }
        });
    }

    /// Records the enrollment, absence, return or end of a host. `end` is the reason for the last.
    pub(super) fn record_host(&mut self, old: Option<&EnrolledHost>, new: Option<&EnrolledHost>, end: Option<HostEnd>) {
        let Some(host) = new.or(old) else { return };
        self.record(|| Change::Acl {
            object: "host".into(),
            id: host.id.as_str().into(),
            name: host.node.as_str().into(),
            what: RecordChange::between(old, new),
            value: new.map(|new| new.definition_text(None).into()),
            previous: old.map(|old| old.definition_text(end).into()),
        });
    }

    pub(super) fn record_backup_secret(&mut self) {
        self.record(|| Change::Acl {
            object: "backup-secret".into(),
            id: "".into(),
            name: "".into(),
            what: RecordChange::Changed,
            value: None,
            previous: None,
        });
    }

    /// Records a setting, given its old and its new description, unless those are equal.
    pub(super) fn record_setting(&mut self, kind: SettingKind, name: &str, versions: [Option<DefinitionText>; 2]) {
        let what = RecordChange::between(versions[0].as_ref(), versions[1].as_ref());
        self.record_setting_as(kind, name, what, versions);
    }

    /// Like [`Self::record_setting`], for a setting that can have a description after its removal.
    pub(super) fn record_setting_as(
        &mut self,
        kind: SettingKind,
        name: &str,
        what: RecordChange,
        [old, new]: [Option<DefinitionText>; 2],
    ) {
        if old == new {
            return;
        }
        self.record(|| Change::Config {
            object: kind.as_str().into(),
            name: name.into(),
            what,
            value: new.map(Into::into),
            previous: old.map(Into::into),
        });
    }

    /// Records a configuration entry, unless it is unchanged.
    pub(super) fn record_config(&mut self, old: Option<&ConfigEntry>, new: Option<&ConfigEntry>) {
        if old == new {
            return;
        }
        let Some(entry) = new.or(old) else { return };
        let definition = |entry: &ConfigEntry| ChangedValue::from(&KvValue::from(entry.definition_text().into_bytes()));
        self.record(|| Change::Config {
            object: entry.kind().as_str().into(),
            name: entry.name.clone(),
            what: RecordChange::between(old, new),
            value: new.map(definition),
            previous: old.map(definition),
        });
    }

    /// Records the patterns that were put in force or lifted.
    pub(super) fn record_restrictions(&mut self, old: &Restrictions, new: &Restrictions) {
        for (from, to, what) in [(old, new, RecordChange::Added), (new, old, RecordChange::Removed)] {
            for name in to.patterns().filter(|pattern| !from.contains(pattern)).cloned() {
                self.record(|| Change::Config {
                    object: "restriction".into(),
                    name,
                    what,
                    value: None,
                    previous: None,
                });
            }
        }
    }

    /// Records that the drain of a datacenter has started or ended.
    pub(super) fn record_drain(&mut self, entry: &DatacenterEntry) {
        let what = if entry.drain.is_drained() { RecordChange::Added } else { RecordChange::Removed };
        let name = entry.name.as_str().into();
        self.record(|| Change::Config { object: "drain".into(), name, what, value: None, previous: None });
    }

    /// Discards the changes of keys that were never visible.
    pub(super) fn forget_keys(&mut self, keys: &BTreeSet<KvKey>) {
        if let Some(changes) = &mut self.0 {
            changes.retain(|change| change.key().is_none_or(|key| !keys.contains(key)));
        }
    }
}

fn node_change(node: &Node, what: RecordChange, fields: Vec<FieldChange>) -> Change {
    Change::Node { node: node.name.clone(), what, address: node.address.clone(), fields }
}

fn instance_change(node: &Node, instance: &ServiceInstance, what: RecordChange, fields: Vec<FieldChange>) -> Change {
    Change::Instance {
        node: node.name.clone(),
        instance: instance.id.clone(),
        service: instance.name.clone(),
        what,
        address: instance.address.clone(),
        port: instance.port,
        fields,
    }
}
