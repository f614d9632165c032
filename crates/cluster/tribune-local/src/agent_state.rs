//! Shared agent state: the locked registry and the side effects of changing it (snapshot, disk, alerts, sync).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use tribune_core::acl::TokenSecret;
use tribune_core::{
    Catalog, CheckKind, CheckSpec, FoldedName, HealthStatus, InstanceId, Node, ServiceInstance, Timestamp,
};

use crate::clock::MonotonicClock;
use crate::config::{Config, FileDefinitions};
use crate::denied_registrations::DeniedRegistrations;
use crate::error::Error;
use crate::jitter::NodeJitter;
use crate::registry::{ExistingChecks, LocalRegistry, PutResult, RegistryKey};
use crate::snapshot::{AgentSnapshot, RegisteredCheck, Registrar, RegistrationOrigin};
use crate::store::{PendingWrite, RegistrationStore, SavedRegistrations, StoreOperation, StorePermit};
use crate::sync::{ProvisionalTargets, RestartGrace, SyncProgress, WriteOrder};
use crate::sync_authorizer::SyncAuthorizer;

/// Maximum number of changes left unsaved by disk errors before new registrations are rejected.
const UNSAVED_MAX: usize = 16_384;

/// How long an outage must last before API calls stop waiting for the log. Shorter outages fail no other request, so
/// callers expect to read their registration back.
const SHORT_OUTAGE: Duration = Duration::from_secs(5);

/// How long an API call waits for the log in a longer outage. The sync sends the change later.
const LEADERLESS_WAIT: Duration = Duration::from_millis(500);

/// Returns the number of nodes in the datacenter.
type NodeCount = Box<dyn Fn() -> usize + Send + Sync>;

/// The state that all handles and tasks of one agent share.
pub(crate) struct AgentState {
    pub(crate) config: Config,
    pub(crate) clock: MonotonicClock,
    pub(crate) node: ArcSwap<Node>,
    pub(crate) catalog: Arc<dyn Catalog>,
    pub(crate) authorizer: Arc<dyn SyncAuthorizer>,
    pub(crate) node_count: NodeCount,
    pub(crate) store: RegistrationStore,
    pub(crate) timers_changed: Notify,
    pub(crate) sync_wanted: Notify,
    /// Makes the next round of the sync a full sync.
    pub(crate) full_sync_wanted: AtomicBool,
    /// The numbers of the sync's last round that has begun, and of the last that has ended.
    pub(crate) round_started: AtomicU64,
    pub(crate) round_ended: watch::Sender<u64>,
    pub(crate) pause_count: AtomicUsize,
    /// Set while the registrations may be incomplete, or another registry is in charge.
    pub(crate) is_suspended: AtomicBool,
    /// Set when a catalog write fails, so that the sync schedules a retry.
    pub(crate) sync_failed: AtomicBool,
    pub(crate) syncs: AtomicU64,
    pub(crate) syncs_failed: AtomicU64,
    pub(crate) denied: DeniedRegistrations,
    pub(crate) services_changed: watch::Sender<u64>,
    /// Signals each new snapshot.
    pub(crate) snapshot_changed: watch::Sender<()>,
    pub(crate) provisional_targets: watch::Sender<ProvisionalTargets>,
    /// Since when there have been provisional targets and no write has reached the log.
    pub(crate) outage_since: watch::Sender<Option<Instant>>,
    pub(crate) restart_grace: RestartGrace,
    pub(crate) sync_progress: Mutex<SyncProgress>,
    pub(crate) write_order: WriteOrder,
    registry: Mutex<LocalRegistry>,
    published: ArcSwap<AgentSnapshot>,
}

/// Agent statistics for operators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentStats {
    /// Number of services on this node.
    pub services: usize,
    /// Number of checks on this node.
    pub checks: usize,
    /// Number of TTL checks.
    pub check_ttls: usize,
    /// Number of probed checks.
    pub check_monitors: usize,
    /// Number of changes that the catalog accepted.
    pub syncs: u64,
    /// Number of changes that failed on the first attempt.
    pub syncs_failed: u64,
}

/// Validated checks, each with its kind.
type ValidatedChecks = Vec<(CheckSpec, CheckKind)>;

/// A service with its checks.
type ValidatedService = (ServiceInstance, ValidatedChecks);

impl AgentState {
    pub(crate) fn new(
        config: Config,
        catalog: Arc<dyn Catalog>,
        authorizer: Arc<dyn SyncAuthorizer>,
        node_count: NodeCount,
        store: RegistrationStore,
    ) -> Self {
        let registry = LocalRegistry::new(config.checks, NodeJitter::for_node(&config.node.name));
        Self {
            clock: MonotonicClock::start(),
            node: ArcSwap::from_pointee(config.node.clone()),
            is_suspended: AtomicBool::new(config.starts_suspended),
            config,
            catalog,
            authorizer,
            node_count,
            store,
            timers_changed: Notify::new(),
            sync_wanted: Notify::new(),
            full_sync_wanted: AtomicBool::new(false),
            round_started: AtomicU64::new(0),
            round_ended: watch::Sender::new(0),
            pause_count: AtomicUsize::new(0),
            sync_failed: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            syncs_failed: AtomicU64::new(0),
            denied: DeniedRegistrations::default(),
            services_changed: watch::Sender::new(0),
            snapshot_changed: watch::Sender::default(),
            provisional_targets: watch::Sender::default(),
            outage_since: watch::Sender::default(),
            restart_grace: RestartGrace::default(),
            sync_progress: Mutex::default(),
            write_order: WriteOrder::default(),
            registry: Mutex::new(registry),
            published: ArcSwap::default(),
        }
    }

    pub(crate) fn snapshot(&self) -> Arc<AgentSnapshot> {
        self.published.load_full()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.pause_count.load(Ordering::Acquire) > 0 || self.is_suspended.load(Ordering::Acquire)
    }

    /// Applies one change under the lock, then performs its side effects.
    pub(crate) fn update_registry<T>(&self, act: impl FnOnce(&mut LocalRegistry, Timestamp) -> T) -> T {
        let now = self.clock.now();
        let mut registry = self.registry.lock();
        let result = act(&mut registry, now);
        let effects = registry.take_effects();
        if effects.publish {
            // Publish under the lock, so that an older snapshot never replaces a newer one.
            self.published.store(Arc::new(registry.view().clone()));
        }

        drop(registry);
        if effects.publish {
            // Fails unless a provisional catalog is being synced.
            let _ = self.snapshot_changed.send(());
        }
        if effects.services {
            self.services_changed.send_modify(|changes| *changes += 1);
        }
        if effects.timers {
            self.timers_changed.notify_one();
        }

        if effects.sync {
            self.sync_wanted.notify_one();
        }
        for (check, before) in &effects.status_changes {
            log_status(check, *before);
        }

        if self.config.logs_alerts {
            for (check, from) in &effects.transitions {
                log_alert(check, *from);
            }
        }
        result
    }

    /// Restores the registrations from disk, then adds those of the configuration files.
    pub(crate) async fn restore_registrations(
        &self,
        list: SavedRegistrations,
        definitions: FileDefinitions,
    ) -> Result<(), Error> {
        self.update_registry(|registry, now| {
            registry.boot_id.clone_from(&self.config.boot_id);
            registry.states_to_resume = list.states.into_iter().collect();
            for (service, token) in list.services {
                registry.put_service(&service, &[], &Registrar::client(token), ExistingChecks::Keep, now);
            }
        });
        self.load_definitions(definitions, list.checks).await?;
        self.save_states(LocalRegistry::finish_restore).await;
        self.update_registry(|registry, _| {
            // The first full sync finds all differences.
            registry.take_dirty();
        });
        Ok(())
    }

    /// Applies definitions from files, removes those that the files no longer contain, and restores `saved` checks.
    pub(crate) async fn load_definitions(
        &self,
        definitions: FileDefinitions,
        saved: Vec<(CheckSpec, Option<TokenSecret>)>,
    ) -> Result<(), Error> {
        let mut services: Vec<ValidatedService> = definitions
            .services
            .into_iter()
            .map(|(instance, checks)| Ok((instance, self.validate_checks(checks, RegistrationOrigin::File)?)))
            .collect::<Result<_, Error>>()?;
        let checks = self.validate_checks(definitions.checks, RegistrationOrigin::File)?;
        let checks = self.with_known_services(checks, &services);
        let service_tokens = definitions.service_tokens;
        let check_tokens = definitions.check_tokens;
        let unusable = definitions.unusable_services.iter().map(InstanceId::folded).collect();
        let permit = self.store.reserve().await?;
        let saving = self.update_registry(|registry, now| {
            let mut put = PutResult::default();
            remove_stale_definitions(registry, &services, &checks, &unusable, &mut put.ops, now);
            for (instance, checks) in &mut services {
                registry.assign_sidecar_port(instance, checks);
                let registrar = Registrar::file(service_tokens.get(&instance.id).cloned());
                let more = registry.put_service(instance, checks, &registrar, ExistingChecks::Keep, now);
                put.ops.extend(more.ops);
                registry.mark_dirty([RegistryKey::Service(instance.id.folded())]);
            }
            self.restore_checks(registry, saved, &mut put, now);
            for (spec, kind) in checks {
                let key = spec.id.folded();
                let registrar = Registrar::file(check_tokens.get(&spec.id).cloned());
                registry.put_check(spec, kind, &registrar, now, &mut put);
                registry.mark_dirty([RegistryKey::Check(key)]);
            }
            permit.submit(put.ops)
        });
        saving.wait().await
    }

    /// Restores saved checks. A check is dropped if a file redefines it or its service is gone. A check that is no
    /// longer permitted is marked critical and not run.
    fn restore_checks(
        &self,
        registry: &mut LocalRegistry,
        saved: Vec<(CheckSpec, Option<TokenSecret>)>,
        put: &mut PutResult,
        now: Timestamp,
    ) {
        for (spec, token) in saved {
            let id = spec.id.clone();
            let key = spec.id.folded();
            let owned = spec.service_id.as_ref().is_none_or(|id| registry.view().service(id.as_str()).is_some());
            let redefined = registry.view().check(id.as_str()).is_some();
            match spec.kind() {
                Ok(kind) if owned && !redefined => {
                    registry.put_check(spec, kind, &Registrar::client(token), now, &mut PutResult::default());
                }
                Ok(_) => put.ops.push(StoreOperation::RemoveCheck(key)),
                Err(error) => tracing::warn!(check = %id, %error, "skipping invalid saved check"),
            }
        }
    }

    /// Returns the checks whose service is also defined or already registered. The others belong to a service that was
    /// skipped as invalid: a configuration with any other unknown `service_id` is refused before it gets here.
    fn with_known_services(&self, mut checks: ValidatedChecks, services: &[ValidatedService]) -> ValidatedChecks {
        let snapshot = self.snapshot();
        let is_known = |id: &InstanceId| {
            services.iter().any(|(service, _)| service.id.folded() == id.folded())
                || snapshot.service(id.as_str()).is_some()
        };
        checks.retain(|(spec, _)| spec.service_id.as_ref().is_none_or(is_known));
        checks
    }

    /// Pairs each check with its kind. Fails if any check is invalid or not permitted on this agent.
    pub(crate) fn validate_checks(
        &self,
        checks: Vec<CheckSpec>,
        origin: RegistrationOrigin,
    ) -> Result<ValidatedChecks, Error> {
        checks.into_iter().map(|spec| self.validate_check(&spec, origin).map(|kind| (spec, kind))).collect()
    }

    pub(crate) fn validate_check(&self, spec: &CheckSpec, origin: RegistrationOrigin) -> Result<CheckKind, Error> {
        let kind = spec.kind().map_err(|reason| Error::InvalidCheck { id: spec.id.clone(), reason })?;
        match self.config.checks.scripts.refusal(kind, origin) {
            // A forbidden check in a file does not prevent startup; it is reported as critical.
            Some(refusal) if origin == RegistrationOrigin::Api => Err(refusal),
            _ => Ok(kind),
        }
    }

    /// Reserves a permit to save a new registration. Fails if too many changes are already unsaved.
    pub(crate) async fn reserve_for_addition(&self) -> Result<StorePermit, Error> {
        let unsaved = self.update_registry(|registry, _| registry.unsaved.len());
        if unsaved >= UNSAVED_MAX {
            return Err(Error::Store(format!("{unsaved} earlier changes are still unsaved")));
        }
        self.store.reserve().await
    }

    /// Removes a service and the sidecar proxy registered with it.
    pub(crate) async fn remove_service(&self, id: &InstanceId) -> Result<(), Error> {
        let permit = self.store.reserve().await?;
        let key = id.folded();
        let saving = self.update_registry(|registry, now| {
            let sidecar = registry.sidecar_of(&key);
            let mut ops = Vec::new();
            let is_known = registry.remove_service(&key, &mut ops, now);
            if let Some(sidecar) = &sidecar {
                registry.remove_service(sidecar, &mut ops, now);
                registry.mark_dirty([RegistryKey::Service(sidecar.clone())]);
            }
            if !is_known {
                return Err(Error::UnknownService(id.clone()));
            }
            Ok(permit.submit(ops))
        })?;
        self.save_and_sync(RegistryKey::Service(key), true, saving).await
    }

    /// Waits for the disk write and the catalog write concurrently. Only a disk error is returned; the write is then
    /// retried later, or when the registration is repeated.
    pub(crate) async fn save_and_sync(
        &self,
        key: RegistryKey,
        changed: bool,
        saving: PendingWrite,
    ) -> Result<(), Error> {
        self.save_and_sync_with(key, BTreeSet::new(), changed, saving).await
    }

    /// Like [`Self::save_and_sync`], and sends the `related` registrations in the same round, which orders them safely.
    pub(crate) async fn save_and_sync_with(
        &self,
        key: RegistryKey,
        related: BTreeSet<RegistryKey>,
        changed: bool,
        saving: PendingWrite,
    ) -> Result<(), Error> {
        let synced = async {
            if !changed {
                return;
            }
            let mut keys = related;
            keys.insert(key.clone());
            tokio::select! {
                biased;
                pushed = self.push_changes(keys) => if let Err(error) = pushed {
                    tracing::warn!(%error, "failed to sync remote state");
                },
                // Cancelling the push marks the key as dirty, so the background sync sends it.
                () = self.wait_for_long_outage() => {
                    tracing::debug!("not waiting for the catalog write because the datacenter has no leader");
                }
            }
        };

        let (saved, ()) = tokio::join!(saving.wait(), synced);
        if saved.is_err() {
            self.update_registry(|registry, _| registry.unsaved.insert(key));
        }
        saved
    }

    /// Restarts the outage timer after a write has reached the log, which shows that there is a leader.
    pub(crate) fn restart_outage_timer(&self) {
        self.outage_since.send_if_modified(|since| {
            let Some(since) = since else { return false };
            *since = Instant::now();
            true
        });
    }

    /// Returns once an outage is longer than [`SHORT_OUTAGE`], but not before [`LEADERLESS_WAIT`] has passed.
    async fn wait_for_long_outage(&self) {
        let earliest = Instant::now() + LEADERLESS_WAIT;
        let mut outage = self.outage_since.subscribe();
        loop {
            let due = outage.borrow_and_update().map(|since| earliest.max(since + SHORT_OUTAGE));
            tokio::select! {
                () = sleep_until(due.unwrap_or(earliest)), if due.is_some() => return,
                // `self` owns the sender, so the channel cannot close.
                _ = outage.changed() => {}
            }
        }
    }

    /// Queues the writes of check states without waiting for the disk. The writer logs errors.
    pub(crate) async fn save_states(&self, take: impl FnOnce(&mut LocalRegistry, Timestamp) -> Vec<StoreOperation>) {
        let Ok(permit) = self.store.reserve().await else { return };
        // Submit under the lock, so that an older state never replaces a newer one.
        self.update_registry(|registry, now| {
            let ops = take(registry, now);
            if !ops.is_empty() {
                drop(permit.submit(ops));
            }
        });
    }

    /// Retries failed disk writes.
    pub(crate) async fn retry_unsaved(&self) {
        let Ok(permit) = self.store.reserve().await else { return };
        let (keys, saving) = self.update_registry(|registry, _| {
            let keys = std::mem::take(&mut registry.unsaved);
            let ops = keys.iter().flat_map(|key| registry.operations_to_save(key)).collect();
            (keys, permit.submit(ops))
        });
        if !keys.is_empty() && saving.wait().await.is_err() {
            self.update_registry(|registry, _| registry.unsaved.extend(keys));
        }
    }
}

/// Logs a transition to or from critical, for `alerts.log`.
fn log_alert(check: &RegisteredCheck, from: HealthStatus) {
    if (from == HealthStatus::Critical) != (check.status == HealthStatus::Critical) {
        let service = check.spec.service_id.as_ref().map(|id| id.as_str());
        let output = &check.output;
        tracing::info!(check = %check.spec.id, ?service, %from, to = %check.status, %output, "check alert");
    }
}

/// Logs a check's status and output. A check that is passing from the start is logged only at debug level.
fn log_status(check: &RegisteredCheck, before: Option<HealthStatus>) {
    let id = &check.spec.id;
    let service = check.spec.service_id.as_ref().map(|id| id.as_str());
    let output = check.output.trim();
    match check.status {
        HealthStatus::Critical => tracing::warn!(check = %id, service, output, "Check is now critical"),
        HealthStatus::Warning => tracing::warn!(check = %id, service, output, "Check is now warning"),
        HealthStatus::Passing if before.is_none() => {
            tracing::debug!(check = %id, service, status = "passing", "Check status updated");
        }
        HealthStatus::Passing => tracing::info!(check = %id, service, output, "Check is now passing"),
    }
}

/// Removes registrations that the files no longer define. Keeps `unusable` services, which are defined but invalid.
fn remove_stale_definitions(
    registry: &mut LocalRegistry,
    services: &[ValidatedService],
    checks: &[(CheckSpec, CheckKind)],
    unusable: &BTreeSet<FoldedName>,
    ops: &mut Vec<StoreOperation>,
    now: Timestamp,
) {
    let kept: BTreeSet<FoldedName> = services.iter().map(|(service, _)| service.id.folded()).collect();
    let old = registry.view().services().filter(|service| service.registrar.origin == RegistrationOrigin::File);
    let is_gone = |key: &FoldedName| !kept.contains(key) && !unusable.contains(key);
    let gone: Vec<FoldedName> = old.map(|old| old.instance.id.folded()).filter(is_gone).collect();
    for key in gone {
        registry.remove_service(&key, ops, now);
        registry.mark_dirty([RegistryKey::Service(key)]);
    }

    let of_services = services.iter().flat_map(|(_, checks)| checks);
    let kept: BTreeSet<FoldedName> = of_services.chain(checks).map(|(spec, _)| spec.id.folded()).collect();
    let is_of_unusable = |id: &InstanceId| unusable.contains(&id.folded());
    let old = registry.view().checks().filter(|check| check.registrar.origin == RegistrationOrigin::File);
    let old = old.filter(|check| !check.spec.service_id.as_ref().is_some_and(is_of_unusable));
    let gone: Vec<FoldedName> = old.map(|old| old.spec.id.folded()).filter(|key| !kept.contains(key)).collect();
    for key in gone {
        registry.remove_check(&key, ops, now);
        registry.mark_dirty([RegistryKey::Check(key)]);
    }
}
