//! Keeps what an archive of Consul cannot have, so that the features which Consul lacks resume after its import.
//!
//! `tribune-snapshot/src/consul/export.rs` makes the opposite decision about each kind of record.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::acl::{AclKey, AclObject, Grants, PolicyTemplate};
use crate::ids::FoldedName;
use crate::kv_replication::{KvCopiedValue, KvCopy, KvReplicationRecord, copied_bytes};
use crate::model::{Check, ServiceInstance};
use crate::state::{SnapshotRecord, State};

impl State {
    /// Adds the records and the fields of this state that Consul has no place for.
    pub(super) fn resume_features_in(&self, imported: &mut Vec<SnapshotRecord>) {
        self.restore_dropped_fields(imported);
        let mut imported_acl = BTreeSet::new();
        for record in imported.iter() {
            if let SnapshotRecord::Acl(object) = record {
                imported_acl.insert(object.value.key());
            }
        }

        for mut record in self.records().filter(|record| self.outlasts_import(record, &imported_acl)) {
            if let SnapshotRecord::KvReplication(part) = &mut record
                && let KvReplicationRecord::Copy(copy) = &mut **part
                && copy.session_keys.is_empty()
            {
                adopt_imported_keys(copy, imported);
            }
            imported.push(record);
        }
    }

    /// Decides whether a record of this state is added to an import, which has the ACL objects `imported_acl`.
    fn outlasts_import(&self, record: &SnapshotRecord, imported_acl: &BTreeSet<AclKey>) -> bool {
        match record {
            SnapshotRecord::ConfigEntry(_) => true,
            SnapshotRecord::Acl(object) => self.outlasts_imported_acl(&object.value, imported_acl),
            SnapshotRecord::KvReplication(part) => match **part {
                KvReplicationRecord::Origin(_) | KvReplicationRecord::Grant(_) | KvReplicationRecord::Copy(_) => true,
                // They are differences from the keys that the import replaces.
                KvReplicationRecord::Staged(..) => false,
            },
            // Consul has these, and may have changed them.
            SnapshotRecord::Node(_)
            | SnapshotRecord::Instance(_)
            | SnapshotRecord::Check(_)
            | SnapshotRecord::Autopilot(_)
            | SnapshotRecord::Coordinate(_)
            | SnapshotRecord::Query(_)
            | SnapshotRecord::Kv(_)
            | SnapshotRecord::Session(_)
            | SnapshotRecord::AclBootstrapped(_) => false,
            // Every restore keeps these, in `State::take_over_from`.
            SnapshotRecord::FeatureLevel(_)
            | SnapshotRecord::CutLink(_)
            | SnapshotRecord::Identity(_)
            | SnapshotRecord::Datacenter(_)
            | SnapshotRecord::Promotion(_)
            | SnapshotRecord::AclOrigin(_)
            | SnapshotRecord::Restrictions(_)
            | SnapshotRecord::Inviter(_)
            | SnapshotRecord::Takeover(_)
            | SnapshotRecord::Host(_)
            | SnapshotRecord::BackupSecret(_)
            | SnapshotRecord::Alert(..)
            | SnapshotRecord::HistoryPurged(_) => false,
            // These describe the records that are replaced, or are in no full state.
            SnapshotRecord::Header { .. }
            | SnapshotRecord::Restored(_)
            | SnapshotRecord::Topic(..)
            | SnapshotRecord::Leasing { .. }
            | SnapshotRecord::LockDelay(..)
            | SnapshotRecord::DepartedNode(..)
            | SnapshotRecord::AclSecretsHashed(_)
            | SnapshotRecord::AclVersion(_)
            | SnapshotRecord::AclPartialVersion(_)
            | SnapshotRecord::AclJournal(_)
            | SnapshotRecord::SliceTraffic(..) => false,
        }
    }

    fn outlasts_imported_acl(&self, object: &AclObject, imported_acl: &BTreeSet<AclKey>) -> bool {
        // A method that was created in Consul has the name now, and must not get the rules of the old one.
        let is_kept_method = |name: &str| {
            self.acl.auth_method(name).is_some_and(|method| method.is_oidc())
                && !imported_acl.contains(&AclKey::AuthMethod(FoldedName::new(name)))
        };
        match object {
            AclObject::AuthMethod(method) => is_kept_method(&method.name),
            AclObject::BindingRule(rule) => is_kept_method(&rule.auth_method),
            // One that is missing has been deleted in Consul.
            AclObject::Token(_) | AclObject::Policy(_) | AclObject::Role(_) => false,
            // `State::complete_import` and `State::take_over_from` keep these.
            AclObject::Admission(_) | AclObject::Invitation(_) => false,
        }
    }

    /// Gives imported records the fields that they have lost on their way through Consul.
    fn restore_dropped_fields(&self, imported: &mut [SnapshotRecord]) {
        let mut row = None;
        for record in imported {
            if let SnapshotRecord::Node(node) = record {
                row = self.nodes.get(&node.value.name.folded());
                if let Some(row) = row.filter(|row| row.node.value.address == node.value.address) {
                    node.value.locality = node.value.locality.take().or_else(|| row.node.value.locality.clone());
                }
            } else if let SnapshotRecord::Instance(instance) = record
                && let Some(own) = row.and_then(|row| row.instances.get(&instance.value.id.folded()))
            {
                instance.value.restore_newer_fields(&own.service.value);
            } else if let SnapshotRecord::Check(check) = record
                && let Some(own) = row.and_then(|row| row.checks.get(&check.value.id.folded()))
            {
                restore_tls_of_probe(&mut Arc::make_mut(check).value, &own.value);
            } else if let SnapshotRecord::Acl(object) = record
                && let Some(own) = self.acl.object(&object.value.key())
            {
                restore_acl_fields(&mut object.value, &own.value);
            }
        }
    }
}

impl ServiceInstance {
    /// Takes from `exported` the fields that older versions of Consul drop, if this is still that instance otherwise.
    pub fn restore_newer_fields(&mut self, exported: &Self) {
        let is_same = self.name == exported.name && self.address == exported.address && self.port == exported.port;
        if is_same && self.locality.is_none() {
            self.locality.clone_from(&exported.locality);
        }
        if is_same && self.named_ports.is_empty() {
            self.named_ports.clone_from(&exported.named_ports);
        }
    }
}

/// Consul has `TCPUseTLS` only since 1.17.
fn restore_tls_of_probe(imported: &mut Check, exported: &Check) {
    if let (Some(probe), Some(own)) = (&mut imported.definition, &exported.definition)
        && own.tcp_use_tls
        && probe.tcp == own.tcp
    {
        Arc::make_mut(probe).tcp_use_tls = true;
    }
}

fn restore_acl_fields(imported: &mut AclObject, exported: &AclObject) {
    // Without its origin, a credential would survive the offboarding of the person who made it.
    let origin = imported.take_origin();
    imported.replace_origin(if origin.is_unknown() { exported.clone().take_origin() } else { origin });
    if let (AclObject::Token(token), AclObject::Token(own)) = (&mut *imported, exported) {
        restore_metrics_template(&mut token.grants, &own.grants);
    }
    if let (AclObject::Role(role), AclObject::Role(own)) = (imported, exported) {
        restore_metrics_template(&mut role.grants, &own.grants);
    }
}

fn restore_metrics_template(imported: &mut Grants, exported: &Grants) {
    for policy in &exported.templated_policies {
        if policy.template == PolicyTemplate::Metrics && !imported.templated_policies.contains(policy) {
            imported.templated_policies.push(policy.clone());
        }
    }
}

/// Makes a copy describe the imported keys of its prefix. They lose their locks, whose end would change the copy.
fn adopt_imported_keys(copy: &mut KvCopy, imported: &mut [SnapshotRecord]) {
    copy.is_staging = false;
    copy.bytes = 0;
    for record in imported {
        if let SnapshotRecord::Kv(stored) = record
            && stored.value.key.as_str().starts_with(copy.subscription.prefix.as_str())
        {
            let entry = &mut stored.value;
            entry.session = None;
            let value = KvCopiedValue { value: entry.value.clone(), flags: entry.flags };
            copy.bytes += copied_bytes(&entry.key, Some(&value));
        }
    }
}
