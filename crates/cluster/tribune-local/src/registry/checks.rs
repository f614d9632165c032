//! Check registration, removal, and result handling.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::{debug, warn};
use tribune_core::check::{CheckChange, ProbeObservation};
use tribune_core::{CheckKind, CheckMachine, CheckSpec, FoldedName, HealthStatus, Timestamp};

use super::check_put::{CarriedStatus, CheckPut, IncomingCheck};
use super::saved_states::has_saved_state;
use super::{LocalRegistry, PutResult, RegistryKey, ScheduledMachine};
use crate::error::Error;
use crate::probe::docker;
use crate::snapshot::{NODE_OWNER, RegisteredCheck, Registrar, RegistrationOrigin};
use crate::store::{SavedCheckState, StoreOperation};

/// A renewal is saved when the saved expiry exceeds it by less than the TTL divided by this.
const RENEWAL_SAVE_DIVISOR: u32 = 2;

/// How a renewal differs from the check's saved state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TtlRenewal {
    /// The saved state has the same status and lasts at least as long.
    Covered,
    /// The saved state would expire earlier.
    Extended,
    StatusChanged,
}

impl LocalRegistry {
    /// Inserts or replaces a check. An identical definition is a no-op, and a changed one keeps the current status.
    /// With another target, however, it starts like a new check, and is probed at once.
    pub(crate) fn put_check(
        &mut self,
        spec: CheckSpec,
        kind: CheckKind,
        registrar: &Registrar,
        now: Timestamp,
        put: &mut PutResult,
    ) {
        let key = spec.id.folded();
        let target = self.target_of(&spec);
        let new = IncomingCheck { spec, kind, registrar, target };
        let old = self.view.checks.get(&key).cloned();
        let old_target = self.machines.get(&key).map(|old| old.target);
        match CheckPut::decide(&new, old.as_deref(), old_target) {
            CheckPut::Unchanged => {
                // Registering again retries a disk write that has failed.
                let key = RegistryKey::Check(key);
                if self.unsaved.remove(&key) {
                    put.ops.extend(self.operations_to_save(&key));
                }
            }
            CheckPut::KeepRunning => {
                debug!(check = %new.spec.id, "keeping the running check because its new definition is invalid");
            }
            CheckPut::Replace { carried } => self.replace_check(new, old.as_deref(), carried, now, put),
        }
    }

    /// Stops the `old` check, if there is one, and starts the `new` one.
    pub(super) fn replace_check(
        &mut self,
        new: IncomingCheck<'_>,
        old: Option<&RegisteredCheck>,
        carried: CarriedStatus,
        now: Timestamp,
        put: &mut PutResult,
    ) {
        put.ops.extend(new.store_operation(old));
        put.changed = true;

        let IncomingCheck { spec, kind, registrar, target } = new;
        let key = spec.id.folded();
        let refusal = self.settings.scripts.refusal(kind, registrar.origin);
        // A forbidden check is never scheduled.
        let schedule = if refusal.is_some() { CheckKind::Maintenance } else { kind };
        let offset = self.first_probe_offset(&spec, schedule);
        let mut machine = CheckMachine::new(&spec, schedule, now, offset);
        let replaced = self.machines.get(&key);
        let was_resumed = carried != CarriedStatus::OfOtherTarget && replaced.is_some_and(|old| old.is_resumed);
        let (alerted, logged) = replaced.map_or((false, None), |machine| (machine.alerted, machine.logged));
        if let Some(old) = old {
            self.stop_check(&key, old);
        }

        let saved_until = self.inherit_status(&mut machine, &spec, target, carried, now);
        let is_resumed = was_resumed || saved_until.is_some();
        if let Some(reason) = obstacle_of(&spec, kind, refusal) {
            warn!(check = %spec.id, why = %reason, "cannot run check, marking it critical");
            machine.report(now, HealthStatus::Critical, Arc::from(reason));
        }

        self.view.owned.insert((owner_key(&spec), key.clone()));
        let status = machine.status();
        let output = machine.output().clone();
        let registrar = registrar.clone();
        let check = RegisteredCheck { spec: Arc::new(spec), kind, registrar, status, output };
        self.generations += 1;

        let machine = ScheduledMachine {
            machine,
            target,
            generation: self.generations,
            scheduled: None,
            probe: None,
            waiters: Vec::new(),
            output_due: None,
            alerted,
            logged,
            saved_until: saved_until.unwrap_or_default(),
            is_resumed: is_resumed && kind.is_probed() && status != HealthStatus::Critical,
        };

        self.machines.insert(key.clone(), machine);
        let owner = check.spec.service_id.as_ref().map(|id| id.folded());
        self.view.checks.insert(key.clone(), Arc::new(check));
        self.pending.publish = true;
        if saved_until.is_none() && (old.is_some() || status != HealthStatus::Critical) {
            put.ops.extend(self.operation_to_save_state(&key, now));
        }
        self.schedule_check(&key);
        self.add_alias(&key, now);
        self.refresh_aliases(owner.as_ref(), now);
    }

    /// Gives a new state machine the status of the replaced check or the one from before the restart, unless that is
    /// about another target. Returns when the saved state expires, if the check has resumed one.
    fn inherit_status(
        &mut self,
        machine: &mut CheckMachine,
        spec: &CheckSpec,
        target: u64,
        carried: CarriedStatus,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let is_retargeted = carried == CarriedStatus::OfOtherTarget;
        if let CarriedStatus::Current { status, output } = carried {
            machine.report(now, status, output);
        }

        let mut saved = self.states_to_resume.remove(&spec.id.folded());
        let of_other_target = saved.take_if(|saved| saved.target.is_some_and(|saved| saved != target));
        if is_retargeted || of_other_target.is_some() {
            debug!(check = %spec.id, "discarding the status of the check because its target has changed");
            machine.probe_now(now);
        }

        let saved = saved?;
        let expires = saved.expires;
        self.resume_check(machine, saved, now);
        Some(expires)
    }

    /// Starts those checks of a service anew whose status is about its former address. Its definition may omit them.
    pub(super) fn restart_moved_checks(&mut self, service: &FoldedName, now: Timestamp, put: &mut PutResult) {
        let keys: Vec<FoldedName> = self.view.check_keys_of(service.clone()).cloned().collect();
        for key in keys {
            let Some(check) = self.view.checks.get(&key).cloned() else { continue };
            if self.machines.get(&key).is_some_and(|it| it.target != self.target_of(&check.spec)) {
                self.put_check(CheckSpec::clone(&check.spec), check.kind, &check.registrar, now, put);
                self.mark_dirty([RegistryKey::Check(key)]);
            }
        }
    }

    pub(super) fn target_of(&self, spec: &CheckSpec) -> u64 {
        let service = spec.service_id.as_ref().and_then(|id| self.view.service(id.as_str()));
        spec.target_digest(service.map(|service| &service.instance))
    }

    /// Removes a check. Returns `false` if it does not exist.
    pub(crate) fn remove_check(&mut self, key: &FoldedName, ops: &mut Vec<StoreOperation>, now: Timestamp) -> bool {
        let Some(check) = self.view.checks.get(key).cloned() else { return false };
        self.remove_check_entry(key, ops);
        let owner = check.spec.service_id.as_ref().map(|id| id.folded());
        self.refresh_aliases(owner.as_ref(), now);
        true
    }

    pub(super) fn remove_check_entry(&mut self, key: &FoldedName, ops: &mut Vec<StoreOperation>) {
        let Some(check) = self.view.checks.remove(key) else { return };
        // States are also persisted for checks from files.
        if check.registrar.origin == RegistrationOrigin::Api || has_saved_state(&check) {
            ops.push(StoreOperation::RemoveCheck(key.clone()));
        }
        self.departed.insert(RegistryKey::Check(key.clone()), self.view.check_token(&check));
        self.stop_check(key, &check);
        self.pending.publish = true;
    }

    /// Stops a check: removes its timers, running probe, deferred output and alias entry.
    fn stop_check(&mut self, key: &FoldedName, check: &RegisteredCheck) {
        if let Some(machine) = self.machines.remove(key) {
            if let Some(probe) = machine.probe {
                probe.abort();
            }
            if let Some(due) = machine.output_due {
                self.deferred_outputs.remove(&(due, key.clone()));
            }
        }
        self.view.owned.remove(&(owner_key(&check.spec), key.clone()));
        self.unsaved_states.remove(key);
        self.remove_alias(key, check);
    }

    /// Applies a probe result, unless the check has since been replaced.
    pub(crate) fn apply_probe_result(
        &mut self,
        key: &FoldedName,
        generation: u64,
        seen: ProbeObservation,
        now: Timestamp,
    ) {
        let Some(machine) = self.machines.get_mut(key) else { return };
        if machine.generation != generation {
            return;
        }
        machine.probe = None;
        for waiter in machine.waiters.drain(..) {
            // The request may have ended.
            let _ = waiter.send(seen.clone());
        }
        let status = seen.status;
        let output = seen.output.clone();
        let change = machine.machine.record_result(now, seen);
        if status != HealthStatus::Critical || machine.machine.status() == HealthStatus::Critical {
            machine.is_resumed = false;
        }
        if change.is_none() && machine.machine.status() == status {
            // A first failure with empty output changes nothing, but must still be logged.
            self.log_status(key, status, &output);
        }
        self.schedule_check(key);
        self.apply_check_change(key, change, now);
    }

    /// Schedules an immediate probe. Returns `false` if no probed check has this key.
    pub(crate) fn probe_now(&mut self, key: &FoldedName, now: Timestamp) -> bool {
        let is_probed = self.machines.get_mut(key).is_some_and(|machine| machine.machine.probe_now(now));
        self.schedule_check(key);
        is_probed
    }

    /// Returns a receiver for the result of a check's next probe. It is closed if the check is replaced or removed.
    pub(crate) fn next_probe_result(&mut self, key: &FoldedName) -> oneshot::Receiver<ProbeObservation> {
        let (sender, receiver) = oneshot::channel();
        if let Some(machine) = self.machines.get_mut(key).filter(|it| it.machine.is_probed()) {
            // This bounds the list by the number of open requests.
            machine.waiters.retain(|waiter| !waiter.is_closed());
            machine.waiters.push(sender);
        }
        receiver
    }

    /// Renews a TTL check with the status that a client reports.
    pub(crate) fn renew_ttl(
        &mut self,
        key: &FoldedName,
        status: HealthStatus,
        output: Arc<str>,
        now: Timestamp,
    ) -> TtlRenewal {
        let Some(machine) = self.machines.get_mut(key) else { return TtlRenewal::Covered };
        let change = machine.machine.report(now, status, output);
        let expires = machine.machine.expires_at().unwrap_or_default();
        let renewal = match change {
            Some(CheckChange::Status { .. }) => TtlRenewal::StatusChanged,
            _ if machine.saved_until < expires => TtlRenewal::Extended,
            _ => TtlRenewal::Covered,
        };
        if machine.saved_until <= expires.saturating_add(expires.duration_since(now) / RENEWAL_SAVE_DIVISOR) {
            self.unsaved_states.insert(key.clone());
        }
        self.schedule_check(key);
        self.apply_check_change(key, change, now);
        renewal
    }

    pub(super) fn restore_ttl_state(&mut self, key: &FoldedName, saved: SavedCheckState, now: Timestamp) {
        let Some(machine) = self.machines.get_mut(key) else { return };
        machine.saved_until = saved.expires;
        let before = machine.machine.status();
        machine.machine.restore_renewal(saved.status, Arc::from(saved.output), saved.expires, now);
        if saved.expires <= now {
            machine.machine.tick(now);
        }
        let to = machine.machine.status();
        self.schedule_check(key);
        self.apply_check_change(key, Some(CheckChange::Status { from: before, to }), now);
    }

    /// Applies a state machine change: publishes it, marks the check dirty, and updates aliases.
    pub(super) fn apply_check_change(&mut self, key: &FoldedName, change: Option<CheckChange>, now: Timestamp) {
        let Some(change) = change else { return };
        let Some(machine) = self.machines.get(key) else { return };
        let status = machine.machine.status();
        let output = machine.machine.output().clone();
        self.log_status(key, status, &output);

        let Some(old) = self.view.checks.get(key) else { return };
        let output = if self.settings.discard_output { Arc::from("") } else { output };
        let has_reason = !old.output.is_empty();
        let check = RegisteredCheck { status, output, ..(**old).clone() };
        if check == **old {
            return;
        }

        let check = Arc::new(check);
        let owner = check.spec.service_id.as_ref().map(|id| id.folded());
        self.view.checks.insert(key.clone(), check.clone());
        self.pending.publish = true;
        match change {
            CheckChange::Status { from, .. } => {
                self.unsaved_states.insert(key.clone());
                self.has_unsaved_status = true;
                self.mark_dirty([RegistryKey::Check(key.clone())]);
                self.record_transition(key, check, from);
                self.refresh_aliases(owner.as_ref(), now);
            }
            // Sync the first output immediately, because it explains why a new check is critical.
            CheckChange::Output if !has_reason || self.settings.update_interval.is_zero() => {
                self.mark_dirty([RegistryKey::Check(key.clone())])
            }
            CheckChange::Output => self.defer_output(key, now),
        }
    }

    fn defer_output(&mut self, key: &FoldedName, now: Timestamp) {
        let span = self.settings.update_interval;
        let Some(machine) = self.machines.get_mut(key) else { return };
        if machine.output_due.is_none() {
            // Wait 0.5 to 1.5 intervals, so that checks that change together are synced at different times.
            let due = now.saturating_add(span / 2 + self.jitter.random_part(span));
            machine.output_due = Some(due);
            self.deferred_outputs.insert((due, key.clone()));
            // Wake the sync, which sleeps until the earliest due time.
            self.pending.sync = true;
        }
    }

    /// Returns the delay before a check's first probe. It is random within the interval, so that checks from one file
    /// are not all probed at once.
    fn first_probe_offset(&mut self, spec: &CheckSpec, kind: CheckKind) -> Duration {
        match spec.definition.interval {
            Some(interval) if kind.is_probed() => self.jitter.random_part(interval),
            _ => Duration::ZERO,
        }
    }
}

/// Returns why a check cannot run: its definition is invalid, the script policy refuses it, or Docker is missing.
fn obstacle_of(spec: &CheckSpec, kind: CheckKind, refusal: Option<Error>) -> Option<String> {
    if let Some(fault) = &spec.fault {
        return Some(fault.to_string());
    }
    match refusal {
        Some(refusal) => Some(refusal.to_string()),
        None => docker::find_obstacle(kind),
    }
}

/// Returns a check's owner key in the snapshot index: its service, or the node.
fn owner_key(spec: &CheckSpec) -> FoldedName {
    spec.service_id.as_ref().map_or_else(|| FoldedName::new(NODE_OWNER), |id| id.folded())
}
