//! The agent's registrations and check state machines. Every change is a non-blocking method here, called under one
//! short lock.
//!
//! Side effects (publish, wake tasks, sync, alert) are collected and returned by [`LocalRegistry::take_effects`].
//! Changes to persist are returned as store operations.

mod aliases;
mod check_put;
mod checks;
mod drains;
mod ephemeral;
mod import;
mod saved_states;
mod sidecars;
mod timers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap};
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tribune_core::check::ProbeObservation;
use tribune_core::{Check, CheckKind, CheckMachine, CheckSpec, FoldedName, HealthStatus, ServiceInstance, Timestamp};

use crate::config::CheckSettings;
use crate::jitter::NodeJitter;
use crate::snapshot::{AgentSnapshot, RegisteredCheck, RegisteredService, Registrar, RegistrationOrigin};
use crate::store::{SavedCheckState, StoreOperation};
use crate::sync_authorizer::SyncToken;

pub(crate) use checks::TtlRenewal;
pub use drains::{DRAIN_MARKER, is_drain};
pub(crate) use saved_states::STATUS_REFRESH_INTERVAL;
pub(crate) use timers::DueAction;

pub(crate) use timers::STALE_ENTRIES_MAX;

/// Identifies a registration for syncing and persistence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum RegistryKey {
    /// A service with its checks.
    Service(FoldedName),
    /// A single check.
    Check(FoldedName),
}

/// The mutable registrations of this node.
pub(crate) struct LocalRegistry {
    view: AgentSnapshot,
    settings: CheckSettings,
    pub(crate) jitter: NodeJitter,
    machines: HashMap<FoldedName, ScheduledMachine>,
    timers: BinaryHeap<Reverse<(Timestamp, u64, FoldedName)>>,
    /// Alias checks by the local service they follow. Aliases of the node itself use the empty ID.
    aliases: HashMap<FoldedName, BTreeSet<FoldedName>>,
    /// Registrations changed since the last sync.
    dirty: BTreeSet<RegistryKey>,
    /// Tokens for deregistering locally removed entries from the catalog.
    departed: BTreeMap<RegistryKey, SyncToken>,
    /// The departed services that were critical for too long, until the catalog has learned of that.
    pub(crate) expired: BTreeSet<FoldedName>,
    /// Checks with a deferred output sync, ordered by due time.
    deferred_outputs: BTreeSet<(Timestamp, FoldedName)>,
    /// Checks whose state has to be saved.
    unsaved_states: BTreeSet<FoldedName>,
    /// Whether the status of one of them has changed, which is saved without delay.
    pub(crate) has_unsaved_status: bool,
    /// The saved states of the checks that have not been restored yet. Empty after startup.
    pub(crate) states_to_resume: BTreeMap<FoldedName, SavedCheckState>,
    /// See [`Config::boot_id`](crate::Config::boot_id).
    pub(crate) boot_id: Option<String>,
    /// Registrations whose disk write failed.
    pub(crate) unsaved: BTreeSet<RegistryKey>,
    generations: u64,
    pending: RegistryEffects,
}

struct ScheduledMachine {
    machine: CheckMachine,
    /// What its status is about: see [`CheckSpec::target_digest`].
    target: u64,
    /// Distinguishes this check from earlier ones with the same id.
    generation: u64,
    scheduled: Option<Timestamp>,
    probe: Option<AbortHandle>,
    /// The requests that wait for the result of the next probe.
    waiters: Vec<oneshot::Sender<ProbeObservation>>,
    output_due: Option<Timestamp>,
    /// Whether a critical alert was sent, so that recovery needs an alert too.
    alerted: bool,
    /// The last logged status, or `None` before the first result.
    logged: Option<HealthStatus>,
    saved_until: Timestamp,
    /// Whether the status is a healthy one from before the restart, which no probe has confirmed or replaced yet.
    is_resumed: bool,
}

/// Side effects to perform after a change.
#[derive(Default)]
pub(crate) struct RegistryEffects {
    /// Whether the registrations or the state of a check differ from the last snapshot.
    pub(crate) publish: bool,
    pub(crate) services: bool,
    pub(crate) timers: bool,
    pub(crate) sync: bool,
    /// Checks that turned critical or recovered, with their previous status.
    pub(crate) transitions: Vec<(Arc<RegisteredCheck>, HealthStatus)>,
    /// Checks whose status must be logged, with the previously logged status.
    pub(crate) status_changes: Vec<(RegisteredCheck, Option<HealthStatus>)>,
}

/// The result of inserting or replacing a service or check.
#[derive(Debug, Default)]
pub(crate) struct PutResult {
    pub(crate) changed: bool,
    pub(crate) ops: Vec<StoreOperation>,
}

/// Policy for a service's existing checks that its new definition omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingChecks {
    Keep,
    /// Removes all but the maintenance check.
    Remove,
}

impl LocalRegistry {
    pub(crate) fn new(settings: CheckSettings, jitter: NodeJitter) -> Self {
        Self {
            view: AgentSnapshot::default(),
            settings,
            jitter,
            machines: HashMap::new(),
            timers: BinaryHeap::new(),
            aliases: HashMap::new(),
            dirty: BTreeSet::new(),
            departed: BTreeMap::new(),
            expired: BTreeSet::new(),
            deferred_outputs: BTreeSet::new(),
            unsaved_states: BTreeSet::new(),
            has_unsaved_status: false,
            states_to_resume: BTreeMap::new(),
            boot_id: None,
            unsaved: BTreeSet::new(),
            generations: 0,
            pending: RegistryEffects::default(),
        }
    }

    pub(crate) fn view(&self) -> &AgentSnapshot {
        &self.view
    }

    /// Takes the effects of the changes since the last call.
    pub(crate) fn take_effects(&mut self) -> RegistryEffects {
        std::mem::take(&mut self.pending)
    }

    /// Inserts or replaces a service and its checks. Existing checks keep their status unless their target changes.
    pub(crate) fn put_service(
        &mut self,
        instance: &ServiceInstance,
        checks: &[(CheckSpec, CheckKind)],
        registrar: &Registrar,
        existing: ExistingChecks,
        now: Timestamp,
    ) -> PutResult {
        let key = instance.id.folded();
        let mut put = PutResult::default();
        let old = self.view.services.get(&key);
        if !old.is_some_and(|old| old.as_registered() == *instance && old.registrar == *registrar) {
            match registrar.origin {
                RegistrationOrigin::Api => {
                    put.ops.push(StoreOperation::PutService(instance.clone(), registrar.token.clone()));
                }
                RegistrationOrigin::File if old.is_some_and(|old| old.registrar.origin == RegistrationOrigin::Api) => {
                    put.ops.push(StoreOperation::RemoveService(key.clone()));
                }
                RegistrationOrigin::File | RegistrationOrigin::Ephemeral => {}
            }
            let registrar = registrar.clone();
            let service = RegisteredService { instance: instance.clone(), registered_tags: None, registrar };
            self.view.services.insert(key.clone(), Arc::new(service));
            self.pending.services = true;
            self.pending.publish = true;
            put.changed = true;
        }

        self.remove_existing_checks(&key, checks, existing, &mut put);
        for (spec, kind) in checks {
            let spec = CheckSpec { service_id: Some(instance.id.clone()), ..spec.clone() };
            self.put_check(spec, *kind, registrar, now, &mut put);
        }

        if put.changed {
            self.restart_moved_checks(&key, now, &mut put);
            self.refresh_aliases(Some(&key), now);
        }
        let key = RegistryKey::Service(key);
        if self.unsaved.remove(&key) {
            put.ops.extend(self.operations_to_save(&key));
        }
        put
    }

    fn remove_existing_checks(
        &mut self,
        service: &FoldedName,
        keep: &[(CheckSpec, CheckKind)],
        existing: ExistingChecks,
        put: &mut PutResult,
    ) {
        let keep: BTreeSet<FoldedName> = keep.iter().map(|(spec, _)| spec.id.folded()).collect();
        let goes = |check: &RegisteredCheck| {
            if check.registrar.origin == RegistrationOrigin::Ephemeral {
                // Nothing would update the check any more.
                return true;
            }
            match existing {
                ExistingChecks::Keep => false,
                ExistingChecks::Remove => check.kind != CheckKind::Maintenance,
            }
        };

        let owned = self.view.check_keys_of(service.clone()).filter(|key| !keep.contains(*key));
        let gone: Vec<FoldedName> =
            owned.filter(|key| self.view.checks.get(*key).is_some_and(|check| goes(check))).cloned().collect();
        for key in gone {
            self.remove_check_entry(&key, &mut put.ops);
            // With the service in the same round, its new checks reach the catalog before this one is removed.
            self.mark_dirty([RegistryKey::Service(service.clone()), RegistryKey::Check(key)]);
            put.changed = true;
        }
    }

    /// Removes a service and its checks. Returns `false` if it does not exist.
    pub(crate) fn remove_service(&mut self, key: &FoldedName, ops: &mut Vec<StoreOperation>, now: Timestamp) -> bool {
        let Some(service) = self.view.services.remove(key) else { return false };
        if service.registrar.origin == RegistrationOrigin::Api {
            ops.push(StoreOperation::RemoveService(key.clone()));
        }

        self.departed.insert(RegistryKey::Service(key.clone()), service.registrar.sync_token());
        let owned: Vec<FoldedName> = self.view.check_keys_of(key.clone()).cloned().collect();
        if owned.iter().filter_map(|check| self.machines.get(check)).any(|it| it.machine.has_requested_removal()) {
            self.expired.insert(key.clone());
        } else {
            self.expired.remove(key);
        }
        for check in owned {
            self.remove_check_entry(&check, ops);
            // The catalog removes it with the service.
            self.departed.remove(&RegistryKey::Check(check));
        }

        self.refresh_aliases(Some(key), now);
        self.pending.services = true;
        self.pending.publish = true;
        true
    }

    /// Adopts tags that were changed in the catalog, for a service with `enable_tag_override`.
    pub(crate) fn adopt_tags(&mut self, instance: ServiceInstance) {
        let key = instance.id.folded();
        let Some(old) = self.view.services.get(&key) else { return };
        let expected = ServiceInstance { tags: old.instance.tags.clone(), ..instance.clone() };
        if expected != old.instance || old.instance == instance {
            return;
        }
        let registered_tags = Some(old.as_registered().tags);
        let adopted = RegisteredService { instance, registered_tags, registrar: old.registrar.clone() };
        self.view.services.insert(key, Arc::new(adopted));
        self.pending.services = true;
        self.pending.publish = true;
    }

    /// Marks registrations as changed, and wakes the sync.
    pub(crate) fn mark_dirty(&mut self, keys: impl IntoIterator<Item = RegistryKey>) {
        self.mark_dirty_without_wake(keys);
        self.pending.sync = true;
    }

    /// Marks registrations as changed without waking the sync, which retries them in its next round.
    pub(crate) fn mark_dirty_without_wake(&mut self, keys: impl IntoIterator<Item = RegistryKey>) {
        self.dirty.extend(keys);
        // The set grows this large only while the catalog is unavailable. The next full sync finds the stale catalog
        // entries.
        let view = &self.view;
        if self.dirty.len() > STALE_ENTRIES_MAX + 2 * (view.services.len() + view.checks.len()) {
            self.dirty.retain(|key| match key {
                RegistryKey::Service(key) => view.services.contains_key(key),
                RegistryKey::Check(key) => view.checks.contains_key(key),
            });
            // The agent token may deregister anything on its node.
            self.departed.clear();
            self.expired.clear();
        }
    }

    /// Returns the token for writing a registration, or for deregistering a removed one.
    pub(crate) fn sync_token(&self, key: &RegistryKey) -> SyncToken {
        self.view.sync_token(key).or_else(|| self.departed.get(key).cloned()).unwrap_or(SyncToken::Agent)
    }

    /// Returns the removed entries that the catalog may still have.
    pub(crate) fn departed_keys(&self) -> Vec<RegistryKey> {
        self.departed.keys().cloned().collect()
    }

    /// Drops the tokens of entries that the catalog has removed.
    pub(crate) fn forget_departed<'a>(&mut self, keys: impl IntoIterator<Item = &'a RegistryKey>) {
        for key in keys {
            self.departed.remove(key);
            if let RegistryKey::Service(service) = key {
                self.expired.remove(service);
            }
        }
    }

    /// Takes the keys changed since the last sync.
    pub(crate) fn take_dirty(&mut self) -> BTreeSet<RegistryKey> {
        std::mem::take(&mut self.dirty)
    }

    /// Returns the checks with a deferred output sync.
    pub(crate) fn deferred_output_checks(&self) -> BTreeSet<FoldedName> {
        self.deferred_outputs.iter().map(|(_, check)| check.clone()).collect()
    }

    /// Marks the outputs of these checks as synced, except those that have changed since.
    pub(crate) fn mark_outputs_synced(&mut self, checks: &[Check]) {
        for check in checks {
            let key = check.id.folded();
            let current = self.view.checks.get(&key).is_some_and(|known| known.output == check.output);
            if let Some(machine) = self.machines.get_mut(&key)
                && current
                && let Some(due) = machine.output_due.take()
            {
                self.deferred_outputs.remove(&(due, key));
            }
        }
    }

    /// Returns the operations that persist a registration's current state, or delete it from disk if it was removed.
    pub(crate) fn operations_to_save(&self, key: &RegistryKey) -> Vec<StoreOperation> {
        let check_form = |key: &FoldedName| match self.view.checks.get(key) {
            Some(check) if check.registrar.origin == RegistrationOrigin::Api => {
                StoreOperation::PutCheck(Box::new((*check.spec).clone()), check.registrar.token.clone())
            }
            _ => StoreOperation::RemoveCheck(key.clone()),
        };

        match key {
            RegistryKey::Check(key) => vec![check_form(key)],
            RegistryKey::Service(key) => {
                let service = match self.view.services.get(key) {
                    Some(service) if service.registrar.origin == RegistrationOrigin::Api => {
                        StoreOperation::PutService(service.as_registered(), service.registrar.token.clone())
                    }
                    _ => StoreOperation::RemoveService(key.clone()),
                };
                let checks = self.view.check_keys_of(key.clone()).map(check_form);
                std::iter::once(service).chain(checks).collect()
            }
        }
    }

    /// Records a transition to or from critical for alerting. A check's initial critical status raises no alert, nor
    /// does leaving it.
    fn record_transition(&mut self, key: &FoldedName, check: Arc<RegisteredCheck>, from: HealthStatus) {
        let Some(machine) = self.machines.get_mut(key) else { return };
        let critical = check.status == HealthStatus::Critical;
        if critical != machine.alerted {
            machine.alerted = critical;
            self.pending.transitions.push((check, from));
        }
    }

    /// Queues a log line for a check's first result and for each status change. `output` is the reason.
    fn log_status(&mut self, key: &FoldedName, status: HealthStatus, output: &Arc<str>) {
        let (Some(machine), Some(check)) = (self.machines.get_mut(key), self.view.checks.get(key)) else { return };
        let before = machine.logged.replace(status);
        if before != Some(status) {
            let check = RegisteredCheck { status, output: output.clone(), ..(**check).clone() };
            self.pending.status_changes.push((check, before));
        }
    }

    /// Returns the time when the next deferred output is due.
    pub(crate) fn next_output_due(&self) -> Option<Timestamp> {
        self.deferred_outputs.first().map(|(due, _)| *due)
    }

    /// Marks checks as dirty if their deferred output is due.
    pub(crate) fn release_outputs(&mut self, now: Timestamp) {
        while self.deferred_outputs.first().is_some_and(|(due, _)| *due <= now) {
            let Some((_, key)) = self.deferred_outputs.pop_first() else { return };
            if let Some(machine) = self.machines.get_mut(&key) {
                machine.output_due = None;
            }
            self.dirty.insert(RegistryKey::Check(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tribune_core::check::ProbeObservation;
    use tribune_core::{CheckDefinition, CheckId, InstanceId, NodeName, ServiceName};

    use super::*;

    #[test]
    fn first_result_and_status_changes_are_logged() {
        let mut registry =
            LocalRegistry::new(CheckSettings::default(), NodeJitter::for_node(&NodeName::new("n").unwrap()));
        let interval = Some(Duration::from_secs(1));
        let definition = CheckDefinition { interval, ..CheckDefinition::default() };
        let check = CheckSpec::new(CheckId::new("c").unwrap(), "c", definition);
        let key = check.id.folded();
        let now = Timestamp(1);
        registry.put_check(check, CheckKind::Tcp, &Registrar::client(None), now, &mut PutResult::default());

        let mut logged = |status, output: &str| {
            let seen = ProbeObservation { status, output: output.into(), took: Duration::ZERO };
            registry.apply_probe_result(&key, 1, seen, now);
            let changes = registry.take_effects().status_changes;
            changes
                .iter()
                .map(|(check, before)| format!("{before:?} {} {}", check.status, check.output))
                .collect::<String>()
        };
        assert_eq!(logged(HealthStatus::Critical, ""), "None critical ");
        assert_eq!(logged(HealthStatus::Critical, "refused"), "");
        assert_eq!(logged(HealthStatus::Passing, "ok"), "Some(Critical) passing ok");
        assert_eq!(logged(HealthStatus::Passing, "fine"), "");
        assert_eq!(logged(HealthStatus::Warning, "slow"), "Some(Passing) warning slow");
    }

    /// Registers and removes unique names while no server is reachable.
    #[test]
    fn deregistration_leaks_no_entries() {
        let rules = CheckSettings { update_interval: Duration::ZERO, ..CheckSettings::default() };
        let mut registry = LocalRegistry::new(rules, NodeJitter::for_node(&NodeName::new("n").unwrap()));
        let year = Some(Duration::from_secs(365 * 24 * 60 * 60));
        let now = Timestamp(1);
        for number in 0..5 * STALE_ENTRIES_MAX {
            let name = format!("n{number}");
            let definition = CheckDefinition { ttl: year, ..CheckDefinition::default() };
            let check = CheckSpec::new(CheckId::new(name.as_str()).unwrap(), "alive", definition);
            let instance = ServiceInstance {
                address: "10.0.0.1".into(),
                port: 80,
                ..ServiceInstance::new(
                    InstanceId::new(name.as_str()).unwrap(),
                    ServiceName::new(name.as_str()).unwrap(),
                )
            };

            let checks = [(check, CheckKind::Ttl)];
            registry.put_service(&instance, &checks, &Registrar::client(None), ExistingChecks::Remove, now);
            registry.renew_ttl(&instance.id.folded(), HealthStatus::Passing, "".into(), now);
            registry.mark_dirty([RegistryKey::Service(instance.id.folded())]);
            registry.remove_service(&instance.id.folded(), &mut Vec::new(), now);
        }
        assert!(registry.timers.len() <= STALE_ENTRIES_MAX + 2 && registry.dirty.len() <= STALE_ENTRIES_MAX + 4);

        let left = [
            registry.machines.len(),
            registry.aliases.len(),
            registry.deferred_outputs.len(),
            registry.unsaved_states.len(),
        ];
        assert_eq!(left, [0; 4]);
        assert!(registry.departed.len() <= STALE_ENTRIES_MAX + 4);
    }
}
