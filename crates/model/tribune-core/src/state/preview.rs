//! Dry runs of commands, so that no-op commands need not enter the log.

use super::State;
use super::change_recorder::ChangeRecorder;
use super::txn;
use crate::command::{Command, CommandOutcome, Registration};
use crate::ids::{Index, InstanceId};
use crate::kv::{KvChange, KvPutMode};
use crate::kv_replication::KvReplicationChange;

impl State {
    /// The outcome if the command were proposed now.
    pub fn preview(&self, command: &Command) -> CommandOutcome {
        txn::refuse_oversized_results(self.dry_run(command).1)
    }

    /// Applies the command to a copy of the state.
    pub(super) fn dry_run(&self, command: &Command) -> (Self, CommandOutcome) {
        let next = Index(self.index.0 + 1);
        let mut copy = self.clone();
        copy.extend_prefix_delays(command);
        let effect = copy.apply_recorded(next, command, ChangeRecorder::default());
        (copy, effect.outcome)
    }

    /// Returns `true` if the command definitely changes the state, at a fraction of the cost of [`State::preview`].
    /// Most writes do. `false` is inconclusive.
    pub fn is_certain_change(&self, command: &Command) -> bool {
        match command {
            Command::Register(registration) => self.is_new_registration(registration),
            Command::Kv(change) => match &**change {
                KvChange::Put(put) if put.mode == KvPutMode::Always => {
                    let old = self.keys.entries.get(&put.key).map(|old| &old.value);
                    old.is_none_or(|old| old.value != put.value || old.flags != put.flags)
                        && self.require_writable(change).is_ok()
                }
                KvChange::DeleteTree(prefix) => {
                    self.keys.entries_under(prefix).next().is_some() && self.require_writable(change).is_ok()
                }
                _ => false,
            },
            // A page always moves the position, and its preview would publish a whole prefix.
            Command::KvReplication(change) if matches!(**change, KvReplicationChange::Copy { .. }) => {
                self.plan_kv_replication(change).is_ok()
            }
            _ => false,
        }
    }

    /// Returns whether a registration adds or changes an instance or check and cannot be rejected.
    fn is_new_registration(&self, registration: &Registration) -> bool {
        let Registration { node, skip_node_update, service, checks } = registration;
        let Some(held) = self.nodes.get(&node.name.folded()) else { return false };
        let is_same_node = *skip_node_update || node.id == held.node.value.id;
        let of_service = |id: &InstanceId| service.as_ref().is_some_and(|service| service.id == *id);
        if !is_same_node || !checks.iter().filter_map(|check| check.service_id.as_ref()).all(of_service) {
            return false;
        }

        let is_new_instance = service.as_ref().is_some_and(|service| {
            held.instances.get(&service.id.folded()).is_none_or(|old| old.service.value != *service)
        });
        // Of several checks with one id the last one counts.
        is_new_instance
            || checks
                .last()
                .is_some_and(|check| held.checks.get(&check.id.folded()).is_none_or(|old| old.value != *check))
    }
}
