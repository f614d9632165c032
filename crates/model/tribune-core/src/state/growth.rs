//! How much a command adds to the state, as far as the quota counts it.
//!
//! The quota must never keep a dead instance in service or a revoked token valid. Commands that could do either count as
//! no growth, and each has another limit.

use std::sync::Arc;

use super::State;
use super::record_footprint::{OUTPUT_BYTES_INCLUDED, RecordFootprint, SERVICE_BYTES, key_bytes};
use crate::acl::{AclChange, AclObject};
use crate::check::ReservedCheck;
use crate::command::{Command, Registration};
use crate::config_entry::ConfigChange;
use crate::kv::KvChange;
use crate::kv_replication::KvReplicationChange;
use crate::model::Check;
use crate::quota::StateSize;
use crate::session::SessionChange;
use crate::txn::{CatalogOp, TxnOp};

/// An update may add this much to an ACL object without counting. Adding a rule or a policy can revoke access.
const ACL_UPDATE_BYTES_FREE: u64 = 16 << 10;

/// A check that takes a node or an instance out of service does not count up to this size.
const MARK_BYTES_FREE: u64 = 4 << 10;

/// The end of an output that was shortened.
const SHORTENED_SUFFIX: &str = " [cut: quota reached]";

impl State {
    /// Returns an upper bound of what the command adds, at a fraction of the cost of [`Self::growth`].
    pub fn growth_max(&self, command: &Command) -> StateSize {
        let mut growth = StateSize::default();
        match command {
            Command::Register(registration) | Command::Degrade(registration) => {
                growth.catalog = self.registration_bytes(registration);
            }
            Command::Kv(change) => growth.keys = self.key_growth(change),
            Command::Transaction(transaction) => {
                for operation in &transaction.0 {
                    self.add_operation_growth(&mut growth, operation);
                }
            }
            Command::Session(change) => {
                if let SessionChange::Create(session) = &**change {
                    growth.sessions = session.footprint_bytes();
                }
            }
            // The other changes come from the primary datacenter, whose revocations must arrive, or concern hosts and
            // datacenters, which have limits of their own.
            Command::Acl(change) => {
                if let AclChange::Put { object, .. } = &**change {
                    growth.acls = self.acl_growth(object);
                }
            }
            Command::PutQuery { query, .. } => growth.other = query.footprint_bytes(),
            Command::Config(change) => {
                if let ConfigChange::Put { entry, .. } = &**change {
                    growth.other = entry.footprint_bytes();
                }
            }
            Command::KvReplication(change) => {
                if let KvReplicationChange::Copy { page, .. } = &**change {
                    for (key, value) in &page.changes {
                        growth.keys += value.as_ref().map_or(0, |copied| key_bytes(key, &copied.value));
                    }
                }
            }
            Command::Deregister(_)
            | Command::DeleteQuery(_)
            | Command::SetAutopilot { .. }
            | Command::PutCoordinates(_)
            | Command::RaiseFeatureLevel(_)
            | Command::SetDatacenterLink { .. }
            | Command::Federation(_)
            | Command::ShiftIndex(_)
            | Command::SetTakeover(_)
            | Command::SetBackupSecret(_)
            | Command::ChangeAlerts(_)
            | Command::PurgeHistory(_) => {}
        }
        growth
    }

    /// Returns what the command adds, which is nothing if it frees as much. This costs as much as applying it.
    pub fn growth(&self, command: &Command) -> StateSize {
        if self.growth_max(command).total() == 0 {
            return StateSize::default();
        }
        let before = self.size();
        let after = self.dry_run(command).0.size();
        if after.total() <= before.total() { StateSize::default() } else { after.saturating_sub(before) }
    }

    /// Returns the part of a registration that updates checks which the catalog has, if that is not all of it.
    pub fn check_updates_of(&self, registration: &Registration) -> Option<Registration> {
        let node = self.nodes.get(&registration.node.name.folded())?;
        let mut checks = registration.checks.clone();
        checks.retain(|check| {
            node.checks.get(&check.id.folded()).is_some_and(|stored| stored.value.service_id == check.service_id)
        });
        if checks.is_empty() {
            return None;
        }
        let updates = Registration { skip_node_update: true, checks, ..Registration::new(registration.node.clone()) };
        (updates != *registration).then_some(updates)
    }

    fn registration_bytes(&self, registration: &Registration) -> u64 {
        let Registration { node, skip_node_update, service, checks } = registration;
        let mut bytes = 0;
        let stored = self.nodes.get(&node.name.folded());
        if !stored.is_some_and(|stored| *skip_node_update || stored.node.value == *node) {
            bytes += node.footprint_bytes();
        }
        if let Some(service) = service {
            bytes += SERVICE_BYTES + service.footprint_bytes();
        }
        for check in checks {
            bytes += check_bytes(check);
        }
        bytes
    }

    fn key_growth(&self, change: &KvChange) -> u64 {
        let KvChange::Put(put) = change else { return 0 };
        let old = self.keys.entries.get(&put.key).map_or(0, RecordFootprint::footprint_bytes);
        key_bytes(&put.key, &put.value).saturating_sub(old)
    }

    fn add_operation_growth(&self, growth: &mut StateSize, operation: &TxnOp) {
        match operation {
            TxnOp::Kv(change) => growth.keys += self.key_growth(change),
            TxnOp::Node(CatalogOp::Set(node) | CatalogOp::SetAt(node, _)) => growth.catalog += node.footprint_bytes(),
            TxnOp::Service(_, CatalogOp::Set(service) | CatalogOp::SetAt(service, _)) => {
                growth.catalog += SERVICE_BYTES + service.footprint_bytes();
            }
            TxnOp::Check(_, CatalogOp::Set(check) | CatalogOp::SetAt(check, _)) => growth.catalog += check_bytes(check),
            TxnOp::KvRead(_) | TxnOp::Node(_) | TxnOp::Service(..) | TxnOp::Check(..) => {}
        }
    }

    fn acl_growth(&self, object: &AclObject) -> u64 {
        // Their number is limited, and a larger server can only join with one.
        if matches!(object, AclObject::Invitation(_)) {
            return 0;
        }
        let Some(old) = self.acl.object(&object.key()) else { return object.footprint_bytes() };
        let added = object.footprint_bytes().saturating_sub(old.footprint_bytes());
        if added <= ACL_UPDATE_BYTES_FREE { 0 } else { added }
    }
}

impl Command {
    /// Returns the command with outputs that are too short to make a check larger, or `None` if it has no longer ones.
    pub fn with_short_outputs(&self) -> Option<Self> {
        let mut command = self.clone();
        let mut is_shortened = false;
        if let Self::Register(registration) | Self::Degrade(registration) = &mut command {
            for check in &mut registration.checks {
                is_shortened |= shorten_output(check);
            }
        } else if let Self::Transaction(transaction) = &mut command {
            for operation in &mut transaction.0 {
                if let TxnOp::Check(_, CatalogOp::Set(check) | CatalogOp::SetAt(check, _)) = operation {
                    is_shortened |= shorten_output(check);
                }
            }
        }
        is_shortened.then_some(command)
    }
}

fn check_bytes(check: &Check) -> u64 {
    let bytes = check.footprint_bytes();
    if is_mark(check) && bytes <= MARK_BYTES_FREE { 0 } else { bytes }
}

/// Returns whether this is one of the few checks by which an operator or the leader takes a node or an instance out of
/// service.
fn is_mark(check: &Check) -> bool {
    match (ReservedCheck::of(check.id.as_str()), &check.service_id) {
        (None, _) => false,
        (Some(reserved), None) => reserved == ReservedCheck::Node,
        (Some(_), Some(instance)) => check.id.as_str().split_once(':').is_some_and(|(_, id)| id == instance.as_str()),
    }
}

/// Returns whether the output had to be shortened.
fn shorten_output(check: &mut Check) -> bool {
    if check.output.len() <= OUTPUT_BYTES_INCLUDED {
        return false;
    }
    let end = check.output.floor_char_boundary(OUTPUT_BYTES_INCLUDED - SHORTENED_SUFFIX.len());
    check.output = Arc::from(format!("{}{SHORTENED_SUFFIX}", &check.output[..end]));
    true
}

#[cfg(test)]
mod tests;
