//! Carries the status of checks across a restart, so that the catalog never sees a healthy check's initial status.
//!
//! A probed check resumes with its last status if the agent was down only briefly. Holding back the sync until the
//! first results would instead depend on the slowest probe, and would bypass the thresholds. A resumed status only
//! keeps an instance in service. It never brings one back, and no status outlasts a reboot.
//!
//! A TTL check is saved with one TTL more than it has, which covers the next renewals without a write. After a crash it
//! can therefore expire up to one TTL late, but never early. A graceful stop saves the exact time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;
use tribune_core::check::{CheckEvent, ReservedCheck};
use tribune_core::membership::is_failed_host;
use tribune_core::state::NodeView;
use tribune_core::{CheckKind, CheckMachine, FoldedName, HealthStatus, Timestamp};

use super::{LocalRegistry, ScheduledMachine};
use crate::snapshot::{RegisteredCheck, RegistrationOrigin};
use crate::store::{SavedCheckState, StoreOperation};

/// Interval between saves of the unchanged status of probed checks. A status is valid for two intervals.
pub(crate) const STATUS_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The first probes after a restart are spread over this time.
const RESUMED_PROBE_SPREAD: Duration = Duration::from_secs(1);

impl LocalRegistry {
    /// Gives a check's new state machine the status from before the restart.
    pub(super) fn resume_check(&mut self, machine: &mut CheckMachine, saved: SavedCheckState, now: Timestamp) {
        let SavedCheckState { status, output, expires, boot_id, .. } = saved;
        let has_rebooted = boot_id.is_some() && self.boot_id.is_some() && boot_id != self.boot_id;
        let is_outdated = has_rebooted || (machine.is_probed() && expires <= now);
        if is_outdated && status != HealthStatus::Critical {
            // The initial status in the definition is no result either.
            machine.report(now, HealthStatus::Critical, Arc::default());
        } else if machine.is_probed() {
            machine.report(now, status, Arc::from(output));
        } else {
            machine.restore_renewal(status, Arc::from(output), expires, now);
        }
        machine.probe_now(now.saturating_add(self.jitter.random_part(RESUMED_PROBE_SPREAD)));
    }

    pub(crate) fn has_resumed_states(&self) -> bool {
        self.machines.values().any(|scheduled| scheduled.is_resumed)
    }

    /// Lets the next probe alone decide each resumed status, because the agent may have been gone for long. Where
    /// `known`, this node in a catalog, shows that the instance is out of service, the check is critical until then.
    pub(crate) fn distrust_resumed_states(&mut self, known: Option<NodeView<'_>>, now: Timestamp) {
        let mut has_failed = false;
        let mut unreachable = BTreeSet::new();
        for check in known.iter().flat_map(NodeView::checks) {
            has_failed |= is_failed_host(check.check);
            let check = &check.check.value;
            if ReservedCheck::of(check.id.as_str()) == Some(ReservedCheck::Unreachable) {
                unreachable.extend(check.service_id.as_ref().map(|id| id.folded()));
            }
        }

        let checks = self.view.checks.clone();
        for (key, check) in &checks {
            let Some(scheduled) = self.machines.get_mut(key).filter(|it| it.is_resumed) else { continue };
            let service = check.spec.service_id.as_ref();
            let is_out_of_service = has_failed || service.is_some_and(|id| unreachable.contains(&id.folded()));
            debug!(check = %key, is_out_of_service, "not relying on the status from before the restart");
            scheduled.machine.waive_thresholds_once();
            if is_out_of_service {
                scheduled.is_resumed = false;
                let change = scheduled.machine.report(now, HealthStatus::Critical, Arc::default());
                self.apply_check_change(key, change, now);
            }
            self.probe_now(key, now);
        }

        // Like an initial status, this is no failure that deserves an alert or a warning.
        self.pending.transitions.clear();
        for (check, _) in std::mem::take(&mut self.pending.status_changes) {
            if let Some(scheduled) = self.machines.get_mut(&check.spec.id.folded()) {
                scheduled.alerted = false;
                scheduled.logged = None;
            }
        }
    }

    /// Expires the TTLs that ran out while the agent was down. Returns the operations that delete the states of checks
    /// that are no longer defined.
    pub(crate) fn finish_restore(&mut self, now: Timestamp) -> Vec<StoreOperation> {
        for key in self.keys_where(|machine| machine.expires_at().is_some_and(|at| at <= now)) {
            if let Some(CheckEvent::Changed(change)) = self.machines.get_mut(&key).and_then(|it| it.machine.tick(now)) {
                self.apply_check_change(&key, Some(change), now);
            }
        }
        std::mem::take(&mut self.states_to_resume).into_keys().map(StoreOperation::RemoveCheck).collect()
    }

    /// Has the status of healthy probed checks saved again, before it becomes invalid.
    pub(crate) fn refresh_saved_states(&mut self) {
        let healthy = self.keys_where(|machine| machine.is_probed() && machine.status() != HealthStatus::Critical);
        self.unsaved_states.extend(healthy);
    }

    /// Returns the operations that persist all unsaved states.
    pub(crate) fn take_unsaved_states(&mut self, now: Timestamp) -> Vec<StoreOperation> {
        self.has_unsaved_status = false;
        let keys = std::mem::take(&mut self.unsaved_states);
        keys.iter().filter_map(|key| self.operation_to_save_state(key, now)).collect()
    }

    /// Returns the operation that persists the state of one check, unless it is of a kind that is not saved.
    pub(crate) fn operation_to_save_state(&mut self, key: &FoldedName, now: Timestamp) -> Option<StoreOperation> {
        self.unsaved_states.remove(key);
        let mut state = self.exact_state(key, now)?;
        state.expires =
            state.expires.saturating_add(self.view.checks.get(key)?.spec.definition.ttl.unwrap_or_default());
        self.machines.get_mut(key)?.saved_until = state.expires;
        Some(StoreOperation::PutState(key.clone(), state))
    }

    /// Returns the operations that persist all states at a stop. A node that `has_left` has nothing in the catalog to
    /// preserve, so its probed checks must pass again first.
    pub(crate) fn final_states(&mut self, has_left: bool, now: Timestamp) -> Vec<StoreOperation> {
        let keys = self.keys_where(|_| true);
        let save = |key: FoldedName| {
            let mut state = self.exact_state(&key, now)?;
            let scheduled = self.machines.get_mut(&key)?;
            if has_left && scheduled.machine.is_probed() {
                state.expires = Timestamp::default();
            }
            scheduled.saved_until = state.expires;
            Some(StoreOperation::PutState(key, state))
        };
        keys.into_iter().filter_map(save).collect()
    }

    fn exact_state(&self, key: &FoldedName, now: Timestamp) -> Option<SavedCheckState> {
        self.view.checks.get(key).filter(|check| has_saved_state(check))?;
        let ScheduledMachine { machine, target, .. } = self.machines.get(key)?;
        let expires = if machine.is_probed() {
            now.saturating_add(2 * STATUS_REFRESH_INTERVAL)
        } else {
            machine.expires_at().unwrap_or_default()
        };
        Some(SavedCheckState {
            status: machine.status(),
            output: machine.output().to_string(),
            expires,
            boot_id: self.boot_id.clone(),
            target: Some(*target),
        })
    }

    fn keys_where(&self, is_wanted: impl Fn(&CheckMachine) -> bool) -> Vec<FoldedName> {
        self.machines.iter().filter(|(_, it)| is_wanted(&it.machine)).map(|(key, _)| key.clone()).collect()
    }
}

/// Returns whether a check's status is saved. That of the other kinds follows from the registrations.
pub(super) fn has_saved_state(check: &RegisteredCheck) -> bool {
    check.origin() != RegistrationOrigin::Ephemeral
        && (check.kind == CheckKind::Ttl || check.kind.is_probed() || check.spec.watches_other_node())
}
