//! A single heap for the deadlines of all checks.
//!
//! Extending a deadline leaves its entry in place, so a renewal costs nothing here. When the entry fires early, the
//! state machine does nothing and the check is rescheduled. Entries of removed checks are purged once there are many,
//! because they may not expire for years.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tracing::debug;
use tribune_core::check::{CheckEvent, CheckMachine};
use tribune_core::{FoldedName, Timestamp};

use super::LocalRegistry;
use crate::probe::shortage::{has_recent_shortage, lacks_descriptors};
use crate::snapshot::RegisteredCheck;

/// Maximum number of deadlines handled per lock acquisition, so that a mass expiry does not delay renewals.
const DUE_BATCH_MAX: usize = 512;

/// Maximum number of stale entries, in addition to twice the number of checks.
pub(crate) const STALE_ENTRIES_MAX: usize = 4096;

/// The extension of a TTL that ends while the agent cannot accept the connection that would renew it.
const TTL_EXTENSION: Duration = Duration::from_secs(10);

/// An action for the check runner to perform.
pub(crate) enum DueAction {
    /// Probe a check and return the result.
    Probe { key: FoldedName, generation: u64, check: Arc<RegisteredCheck> },
    /// Remove a service that has been critical for too long.
    Remove { service: FoldedName, check: FoldedName },
}

impl LocalRegistry {
    /// Schedules a check for its next deadline.
    pub(super) fn schedule_check(&mut self, key: &FoldedName) {
        let Some(machine) = self.machines.get_mut(key) else { return };
        let Some(deadline) = machine.machine.deadline() else { return };
        if machine.scheduled.is_some_and(|scheduled| scheduled <= deadline) {
            return;
        }

        machine.scheduled = Some(deadline);
        let first = self.timers.peek().is_none_or(|Reverse((at, ..))| deadline < *at);
        self.pending.timers |= first;
        self.timers.push(Reverse((deadline, machine.generation, key.clone())));
        if self.timers.len() > STALE_ENTRIES_MAX + 2 * self.machines.len() {
            let machines = &self.machines;
            self.timers.retain(|Reverse((at, generation, key))| {
                let of = machines.get(key).filter(|machine| machine.generation == *generation);
                of.is_some_and(|machine| machine.scheduled == Some(*at))
            });
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.peek().map(|Reverse((at, ..))| *at)
    }

    /// Handles up to one batch of expired deadlines and returns the resulting actions.
    pub(crate) fn take_due_actions(&mut self, now: Timestamp) -> Vec<DueAction> {
        let mut due = Vec::new();
        for _ in 0..DUE_BATCH_MAX {
            if self.next_deadline().is_none_or(|at| at > now) {
                break;
            }
            let Some(Reverse((at, generation, key))) = self.timers.pop() else { break };
            self.fire_timer(&key, generation, at, now, &mut due);
        }
        due
    }

    /// Stores the handle of a running probe, to abort it when the check is removed.
    pub(crate) fn set_running_probe(&mut self, key: &FoldedName, generation: u64, probe: AbortHandle) {
        match self.machines.get_mut(key) {
            Some(machine) if machine.generation == generation => machine.probe = Some(probe),
            _ => probe.abort(),
        }
    }

    fn fire_timer(
        &mut self,
        key: &FoldedName,
        generation: u64,
        at: Timestamp,
        now: Timestamp,
        due: &mut Vec<DueAction>,
    ) {
        loop {
            let Some(machine) = self.machines.get_mut(key) else { return };
            if machine.generation != generation {
                return;
            }
            if machine.scheduled == Some(at) {
                machine.scheduled = None;
            }

            extend_ttl_during_shortage(&mut machine.machine, now);
            let Some(event) = machine.machine.tick(now) else { break };
            let Some(check) = self.view.checks.get(key) else { return };
            match event {
                CheckEvent::Probe => due.push(DueAction::Probe { key: key.clone(), generation, check: check.clone() }),
                CheckEvent::Changed(change) => self.apply_check_change(key, Some(change), now),
                // The event repeats, and by then the check may have passed.
                CheckEvent::RemoveService if lacks_descriptors() || has_recent_shortage() => {
                    debug!(check = %key, "keeping a critical service because the agent cannot get check results");
                }
                CheckEvent::RemoveService => {
                    let service = check.spec.service_id.as_ref().map(|id| id.folded());
                    due.extend(service.map(|service| DueAction::Remove { service, check: key.clone() }));
                }
            }
        }
        self.schedule_check(key);
    }
}

fn extend_ttl_during_shortage(machine: &mut CheckMachine, now: Timestamp) {
    if machine.expires_at().is_some_and(|at| at <= now) && lacks_descriptors() {
        machine.restore_renewal(machine.status(), machine.output().clone(), now.saturating_add(TTL_EXTENSION), now);
    }
}
