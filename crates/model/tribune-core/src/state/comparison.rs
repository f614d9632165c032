//! Computes the change events for replacing one state with another.

mod settings;

use std::sync::Arc;

use imbl::ordmap::DiffItem;

use super::State;
use super::change_recorder::ChangeRecorder;
use super::tables::NodeRow;
use crate::change::{Change, RecordChange, SessionEnd};
use crate::federation::DatacenterEntry;
use crate::model::{Check, Versioned};

pub(super) use settings::differing_entries;

impl State {
    /// Returns the changes from `old` to this state. Structurally shared parts are skipped.
    pub fn changes_since(&self, old: &State) -> Vec<Change> {
        let mut recorder = ChangeRecorder::recording();
        for node in old.nodes.diff(&self.nodes) {
            match node {
                DiffItem::Add(_, new) => {
                    recorder.record_node(&new.node.value, RecordChange::Added);
                    compare_contents(&mut recorder, &NodeRow::new(new.node.clone()), new);
                }
                DiffItem::Update { old: (_, old), new: (_, new) } => {
                    if old.node.value != new.node.value {
                        recorder.record_put_node(Some(&old.node.value), &new.node.value);
                    }
                    compare_contents(&mut recorder, old, new);
                }
                DiffItem::Remove(_, old) => recorder.record_node(&old.node.value, RecordChange::Removed),
            }
        }

        for entry in old.keys.entries.diff(&self.keys.entries) {
            match entry {
                DiffItem::Add(_, new) => recorder.record_key(None, Some(&new.value)),
                DiffItem::Update { old: (_, old), new: (_, new) } if old.value != new.value => {
                    recorder.record_key(Some(&old.value), Some(&new.value));
                }
                DiffItem::Update { .. } => {}
                DiffItem::Remove(_, old) => recorder.record_key(Some(&old.value), None),
            }
        }

        for session in old.sessions.by_id.diff(&self.sessions.by_id) {
            match session {
                DiffItem::Add(_, new) => recorder.record_session(&new.value, None),
                DiffItem::Update { .. } => {}
                DiffItem::Remove(_, old) => recorder.record_session(&old.value, Some(SessionEnd::Restored)),
            }
        }

        for object in old.acl.objects.diff(&self.acl.objects) {
            match object {
                DiffItem::Add(_, new) => recorder.record_acl(&self.acl, None, Some(&new.value)),
                DiffItem::Update { old: (_, old), new: (_, new) } if old.value != new.value => {
                    recorder.record_acl(&self.acl, Some(&old.value), Some(&new.value));
                }
                DiffItem::Update { .. } => {}
                DiffItem::Remove(_, removed) => recorder.record_acl(&old.acl, Some(&removed.value), None),
            }
        }

        for entry in old.config.entries.diff(&self.config.entries) {
            match entry {
                DiffItem::Add(_, new) => recorder.record_config(None, Some(&new.value)),
                DiffItem::Update { old: (_, old), new: (_, new) } => {
                    recorder.record_config(Some(&old.value), Some(&new.value));
                }
                DiffItem::Remove(_, old) => recorder.record_config(Some(&old.value), None),
            }
        }
        self.compare_routing(old, &mut recorder);
        self.compare_settings(old, &mut recorder);
        recorder.into_changes()
    }

    /// Compares the restrictions, the drains and the prepared queries.
    fn compare_routing(&self, old: &State, recorder: &mut ChangeRecorder) {
        recorder.record_restrictions(old.federation.restrictions(), self.federation.restrictions());
        for (name, [_, entry]) in differing_entries(&old.federation.datacenters, &self.federation.datacenters) {
            if self.federation.is_drained(name) != old.federation.is_drained(name) {
                recorder.record_drain(entry.unwrap_or(&DatacenterEntry::new(name.clone())));
            }
        }
        for (_, versions) in differing_entries(&old.queries.by_id, &self.queries.by_id) {
            let [old, new] = versions.map(|query| query.map(|query| &query.value));
            recorder.record_query(old, new);
        }
    }
}

/// Compares a node's instances, then its checks, because removing an instance implies its checks.
fn compare_contents(recorder: &mut ChangeRecorder, old: &NodeRow, new: &NodeRow) {
    for instance in old.instances.diff(&new.instances) {
        match instance {
            DiffItem::Add(_, new_row) => recorder.record_put_instance(new, None, &new_row.service.value),
            DiffItem::Update { old: (_, old_row), new: (_, new_row) } => {
                if old_row.service.value != new_row.service.value {
                    recorder.record_put_instance(new, Some(old_row), &new_row.service.value);
                }
            }
            DiffItem::Remove(_, old_row) => {
                recorder.record_instance(&new.node.value, &old_row.service.value, RecordChange::Removed);
            }
        }
    }

    let is_removed_with_instance = |check: &Arc<Versioned<Check>>| {
        check.value.service_id.as_ref().is_some_and(|id| !new.instances.contains_key(&id.folded()))
    };
    for check in old.checks.diff(&new.checks) {
        match check {
            DiffItem::Add(_, check) => recorder.record_put_check(new, None, &check.value),
            DiffItem::Update { old: (_, old_check), new: (_, check) } => {
                let before = (!is_removed_with_instance(old_check)).then_some(&old_check.value);
                recorder.record_put_check(new, before, &check.value);
            }
            DiffItem::Remove(_, check) if is_removed_with_instance(check) => {}
            DiffItem::Remove(_, check) => recorder.record_check(new, &check.value, Some(check.value.status), None),
        }
    }
}
