//! Keeps a registration that repeats the definition of a running check from changing the check's status and output.
//!
//! The leader edits the command before it enters the log, so every version applies the same entry, and no reader sees
//! the registration's status. The check stays in the command, or a deregistration just ahead of it in the log would
//! leave an instance without one.

use super::monitored::MonitoredCheck;
use super::{ExternalMonitor, is_external_node, runs_consul_esm};
use crate::authority::Authority;
use crate::command::Command;
use crate::ids::NodeName;
use crate::model::Check;
use crate::state::{State, View};
use crate::time::Timestamp;
use crate::txn::{CatalogOp, TxnOp};

/// Returns whether a command writes a check with a definition. Those of agents have none.
pub fn writes_check_definition(command: &Command) -> bool {
    if let Command::Register(registration) = command {
        return registration.checks.iter().any(|check| check.definition.is_some());
    }
    let Command::Transaction(transaction) = command else { return false };
    transaction.0.iter().any(|operation| {
        matches!(operation, TxnOp::Check(_, CatalogOp::Set(check) | CatalogOp::SetAt(check, _))
            if check.definition.is_some())
    })
}

impl ExternalMonitor {
    /// Returns the command to write in place of a client's. It needs no earlier round, because the registrations that
    /// were held during an election arrive before the first.
    pub fn keep_results(&self, state: &State, command: &Command) -> Command {
        let view = state.view(&Authority::Unrestricted);
        let mut command = command.clone();
        if !self.rules.is_enabled || runs_consul_esm(view, self.rules) {
            return command;
        }

        if let Command::Register(registration) = &mut command {
            // Without the metadata, the registration takes its checks away from the leader.
            if registration.skip_node_update || is_external_node(&registration.node) {
                for check in &mut registration.checks {
                    self.keep_result(view, &registration.node.name, check);
                }
            }
        } else if let Command::Transaction(transaction) = &mut command {
            for operation in &mut transaction.0 {
                if let TxnOp::Check(node, CatalogOp::Set(check) | CatalogOp::SetAt(check, _)) = operation {
                    self.keep_result(view, node, check);
                }
            }
        }
        command
    }

    fn keep_result(&self, view: View<'_>, node: &NodeName, check: &mut Check) {
        let Some(stored) = view.node(node.as_str()).and_then(|node| node.check(check.id.as_str())) else { return };
        let is_repeated = MonitoredCheck::new(stored, self.rules, Timestamp::default())
            .is_some_and(|runnable| runnable.is_defined_by(check, self.rules));
        if !is_repeated || !is_external_node(&stored.node.value) {
            return;
        }

        let monitored = self.checks.get(&(node.folded(), check.id.folded()));
        let monitored = monitored.filter(|monitored| monitored.is_defined_by(check, self.rules));
        if monitored.is_some_and(|monitored| monitored.is_forbidden) {
            return;
        }
        // The leader's own write may be ahead of this one in the log, and must not be undone.
        let unwritten = monitored.and_then(|monitored| monitored.changed_check(self.rules));
        let current = unwritten.as_ref().unwrap_or(&stored.check.value);
        check.status = current.status;
        check.output = current.output.clone();
    }
}
