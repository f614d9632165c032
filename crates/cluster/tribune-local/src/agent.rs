//! The local agent's public handle (registration, TTL updates, reads and watches) and the owner of its tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tribune_core::acl::TokenSecret;
use tribune_core::check::{MaintenanceRequest, ProbeObservation, truncate_output};
use tribune_core::{
    CallError, Catalog, CheckId, CheckKind, CheckSpec, HealthStatus, InstanceId, Node, ServiceInstance,
};

use crate::agent_state::{AgentState, AgentStats};
use crate::config::{Config, FileDefinitions};
use crate::error::Error;
use crate::import::FIRST_RESULT_WAIT;
use crate::probe::Prober;
use crate::registry::{ExistingChecks, PutResult, RegistryKey, TtlRenewal, is_drain};
use crate::snapshot::{AgentSnapshot, RegisteredService, Registrar, RegistrationOrigin};
use crate::store::{RegistrationStore, StoreWriter};
use crate::sync::{ProvisionalTargets, SyncProgress};
use crate::sync_authorizer::{OwnAuthority, SyncAuthorizer};
use crate::{check_runner, sync};

/// A handle to this node's agent. Cheap to clone; all clones share the same state.
#[derive(Clone)]
pub struct LocalAgent {
    pub(crate) state: Arc<AgentState>,
    /// The origin and token of registrations made through this handle.
    registrar: Registrar,
}

/// Owns an agent's background tasks. Dropping it aborts them; [`LocalAgentTasks::stop`] shuts them down gracefully.
#[must_use = "the agent stops when this is dropped"]
pub struct LocalAgentTasks {
    state: Arc<AgentState>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    writer: Option<StoreWriter>,
}

/// A guard that pauses the catalog sync until dropped, so that several changes are sent together.
#[must_use = "the sync resumes when this is dropped"]
pub struct SyncPause {
    state: Arc<AgentState>,
}

impl LocalAgent {
    /// Loads persisted registrations, adds those from configuration files, and starts probing and syncing. `node_count`
    /// returns the known size of the datacenter; full syncs are less frequent in large datacenters.
    pub async fn start(
        config: Config,
        catalog: Arc<dyn Catalog>,
        node_count: impl Fn() -> usize + Send + Sync + 'static,
        definitions: FileDefinitions,
    ) -> Result<(Self, LocalAgentTasks), Error> {
        Self::start_with_authorizer(config, catalog, Arc::new(OwnAuthority), node_count, definitions).await
    }

    /// Like `start`, for a catalog that requires ACL tokens. The authorizer supplies them.
    pub async fn start_with_authorizer(
        config: Config,
        catalog: Arc<dyn Catalog>,
        authorizer: Arc<dyn SyncAuthorizer>,
        node_count: impl Fn() -> usize + Send + Sync + 'static,
        definitions: FileDefinitions,
    ) -> Result<(Self, LocalAgentTasks), Error> {
        let bytes_max = config.checks.output_bytes_max;
        let credentials = config.probe_credentials.clone();
        let prober = Prober::new(catalog.clone(), authorizer.clone(), bytes_max, credentials)?;
        let prober = Arc::new(prober);
        let at = config.store.clone();
        let opened = tokio::task::spawn_blocking(move || RegistrationStore::open(&at)).await;
        let (store, writer, list) = opened.map_err(|error| Error::Store(error.to_string()))??;
        let state = Arc::new(AgentState::new(config, catalog, authorizer, Box::new(node_count), store));
        state.restore_registrations(list, definitions).await?;
        let running = LocalAgentTasks::start(state.clone(), prober, writer);
        Ok((Self { state, registrar: Registrar::client(None) }, running))
    }

    /// Sets the provisional catalogs that this agent syncs its node with, in addition to the log.
    pub fn set_provisional_targets(&self, targets: ProvisionalTargets) {
        if self.state.provisional_targets.borrow().keys().eq(targets.keys()) {
            return;
        }
        // An outage lasts as long as any server has a provisional catalog.
        self.state.outage_since.send_modify(|since| {
            if targets.is_empty() {
                *since = None;
            } else if since.is_none() {
                *since = Some(Instant::now());
            }
        });
        self.state.provisional_targets.send_replace(targets);
        self.state.sync_wanted.notify_one();
    }

    /// Returns a handle whose registrations are written to the catalog with `token`.
    #[must_use]
    pub fn with_token(&self, token: Option<TokenSecret>) -> Self {
        Self { state: self.state.clone(), registrar: Registrar::client(token) }
    }

    /// Registers a service and its checks, replacing any service with the same ID. Returns once the registration is on
    /// disk, and the catalog write has ended or been left to the sync, which also retries a failed one. Repeating a
    /// registration is a no-op. Existing checks keep their status, and unlisted ones are retained unless
    /// `replace_existing_checks` is set.
    pub async fn register_service(
        &self,
        mut instance: ServiceInstance,
        checks: Vec<CheckSpec>,
        replace_existing_checks: bool,
    ) -> Result<(), Error> {
        let existing = if replace_existing_checks { ExistingChecks::Remove } else { ExistingChecks::Keep };
        let mut checks = self.state.validate_checks(checks, RegistrationOrigin::Api)?;
        // Wait for room in the store's queue first, because nothing may wait while the registry is locked.
        let permit = self.state.reserve_for_addition().await?;
        let key = RegistryKey::Service(instance.id.folded());
        let (changed, saving) = self.state.update_registry(|registry, now| {
            registry.assign_sidecar_port(&mut instance, &mut checks);
            for (spec, _) in &checks {
                refuse_taken_id(registry.view(), &spec.id, Some(&instance.id))?;
            }
            let put = registry.put_service(&instance, &checks, &self.registrar, existing, now);
            // Submitting under the lock makes concurrent changes reach the disk in the registry's order.
            Ok::<_, Error>((put.changed, permit.submit(put.ops)))
        })?;
        if !changed {
            tracing::debug!(service = %instance.id, "skipping the catalog because the registration is unchanged");
        }
        self.state.save_and_sync(key, changed, saving).await
    }

    /// Removes a service with all its checks.
    pub async fn deregister_service(&self, id: &InstanceId) -> Result<(), Error> {
        self.state.remove_service(id).await
    }

    /// Registers a service that is not saved, and syncs it in the background. Each check has the status in its
    /// definition until [`LocalAgent::report_ephemeral`] changes it. Fails if the service or one of the checks would
    /// replace one that is not ephemeral. An adopted check enables maintenance mode, which outlasts later calls.
    pub fn register_ephemeral(&self, instance: &ServiceInstance, checks: Vec<CheckSpec>) -> Result<(), Error> {
        let registrar = Registrar { origin: RegistrationOrigin::Ephemeral, token: self.registrar.token.clone() };
        self.state.update_registry(|registry, now| registry.put_ephemeral(instance, checks, &registrar, now))
    }

    /// Sets the status of an ephemeral service's check, if it still exists.
    pub fn report_ephemeral(&self, id: &CheckId, status: HealthStatus, output: &str) {
        self.state.update_registry(|registry, now| registry.report_ephemeral(&id.folded(), status, output.into(), now));
    }

    /// Marks a service as departed and makes its checks critical, if it is ephemeral.
    pub fn mark_ephemeral_departed(&self, id: &InstanceId) {
        self.state.update_registry(|registry, now| registry.mark_ephemeral_departed(&id.folded(), now));
    }

    /// Removes a service if it is ephemeral, and syncs that in the background.
    pub fn deregister_ephemeral(&self, id: &InstanceId) {
        self.state.update_registry(|registry, now| registry.remove_ephemeral(&id.folded(), now));
    }

    /// Waits until the sync has tried to send all earlier changes. Without a leader that can take indefinitely.
    pub async fn wait_for_sync(&self) {
        let started = self.state.round_started.load(Ordering::SeqCst);
        let mut ended = self.state.round_ended.subscribe();
        self.state.sync_wanted.notify_one();
        // `self.state` owns the sender, so the channel cannot close.
        let _ = ended.wait_for(|ended| *ended > started).await;
    }

    /// Registers a node check or a service check.
    pub async fn register_check(&self, spec: CheckSpec) -> Result<(), Error> {
        let kind = self.state.validate_check(&spec, RegistrationOrigin::Api)?;
        let permit = self.state.reserve_for_addition().await?;
        let key = RegistryKey::Check(spec.id.folded());
        let owner = spec.service_id.clone();
        let (changed, saving) = self.state.update_registry(|registry, now| {
            if let Some(owner) = owner
                && registry.view().service(owner.as_str()).is_none()
            {
                return Err(Error::UnknownService(owner));
            }
            refuse_taken_id(registry.view(), &spec.id, spec.service_id.as_ref())?;
            let mut put = PutResult::default();
            registry.put_check(spec, kind, &self.registrar, now, &mut put);
            Ok((put.changed, permit.submit(put.ops)))
        })?;
        self.state.save_and_sync(key, changed, saving).await
    }

    /// Removes a check.
    pub async fn deregister_check(&self, id: &CheckId) -> Result<(), Error> {
        let permit = self.state.store.reserve().await?;
        let key = id.folded();
        let (outdated, saving) = self.state.update_registry(|registry, now| {
            let mut ops = Vec::new();
            let outdated = registry.end_drain(&key, &mut ops, now);
            if !registry.remove_check(&key, &mut ops, now) {
                return Err(Error::UnknownCheck(id.clone()));
            }
            Ok((outdated, permit.submit(ops)))
        })?;
        self.state.save_and_sync_with(RegistryKey::Check(key), outdated, true, saving).await
    }

    /// Renews a TTL check. The renewal survives a crash once this returns, which rarely requires a write.
    pub async fn update_ttl(&self, id: &CheckId, status: HealthStatus, output: &str) -> Result<(), Error> {
        let key = id.folded();
        let renewal = self.state.update_registry(|registry, now| {
            let Some(check) = registry.view().check(id.as_str()) else {
                return Err(Error::UnknownCheck(id.clone()));
            };
            if check.kind != CheckKind::Ttl {
                return Err(Error::NotTtl(id.clone()));
            }
            let bytes_max = check.spec.output_bytes_max(self.state.config.checks.output_bytes_max);
            Ok(registry.renew_ttl(&key, status, Arc::from(&*truncate_output(output, bytes_max)), now))
        })?;

        // The state on disk already outlasts this renewal.
        if renewal == TtlRenewal::Covered {
            return Ok(());
        }
        let permit = self.state.store.reserve().await?;
        let saving = self.state.update_registry(|registry, now| {
            permit.submit(Vec::from_iter(registry.operation_to_save_state(&key, now)))
        });
        let saved = saving.wait().await;
        // A full disk must not fail the heartbeats of a healthy service.
        if renewal == TtlRenewal::StatusChanged { saved } else { Ok(()) }
    }

    /// Probes a check immediately, regardless of its interval. Returns `false` if no probed check has this ID.
    pub fn probe_now(&self, id: &CheckId) -> bool {
        self.state.update_registry(|registry, now| registry.probe_now(&id.folded(), now))
    }

    /// Like [`Self::probe_now`], and waits for the result, to which no threshold applies. Returns `None` if no probed
    /// check has this ID.
    pub async fn probe_and_wait(&self, id: &CheckId) -> Option<ProbeObservation> {
        let key = id.folded();
        loop {
            let result = self.state.update_registry(|registry, now| {
                registry.probe_now(&key, now).then(|| registry.next_probe_result(&key))
            })?;
            // Otherwise the check was replaced meanwhile.
            if let Ok(seen) = result.await {
                return Some(seen);
            }
        }
    }

    /// Enables or disables maintenance mode for a service or the whole node. Maintenance excludes it from discovery.
    pub async fn set_maintenance(&self, service: Option<&InstanceId>, enable: bool, reason: &str) -> Result<(), Error> {
        self.apply_maintenance(self.maintenance_check(service, enable, reason)?, enable).await
    }

    /// Like [`Self::set_maintenance`], but the change is written to the catalog with the token of the service.
    pub async fn set_adopted_maintenance(&self, service: &InstanceId, enable: bool, reason: &str) -> Result<(), Error> {
        let spec = CheckSpec { is_adopted: true, ..self.maintenance_check(Some(service), enable, reason)? };
        self.apply_maintenance(spec, enable).await
    }

    fn maintenance_check(&self, service: Option<&InstanceId>, enable: bool, reason: &str) -> Result<CheckSpec, Error> {
        let snapshot = self.snapshot();
        if let Some(id) = service
            && snapshot.service(id.as_str()).is_none()
        {
            return Err(Error::UnknownService(id.clone()));
        }

        let request = MaintenanceRequest::new(service, enable, reason).map_err(|_| match service {
            Some(id) => Error::UnknownService(id.clone()),
            None => unreachable!("the ID of the node's check is valid"),
        });
        Ok(request?.spec)
    }

    async fn apply_maintenance(&self, spec: CheckSpec, enable: bool) -> Result<(), Error> {
        // Maintenance mode is a critical check with a reserved ID.
        let present = self.snapshot().check(spec.id.as_str()).map(|check| check.spec.notes.clone());
        let becomes_drain = enable && is_drain(&spec.notes) && !present.as_deref().is_some_and(is_drain);
        if present.is_some() == enable && !becomes_drain {
            return Ok(());
        }
        if !enable {
            return self.deregister_check(&spec.id).await;
        }
        self.register_check(spec).await
    }

    /// Returns a consistent snapshot of the current services and checks.
    pub fn snapshot(&self) -> Arc<AgentSnapshot> {
        self.state.snapshot()
    }

    /// Waits until a service differs from `seen`, appears or is removed, or until the deadline `until`. Returns the
    /// current service. Changes to its checks are ignored.
    pub async fn wait_for_service_change(
        &self,
        id: &InstanceId,
        seen: Option<&Arc<RegisteredService>>,
        until: Instant,
    ) -> Option<Arc<RegisteredService>> {
        let mut changes = self.state.services_changed.subscribe();
        loop {
            changes.mark_unchanged();
            let current = self.snapshot().service(id.as_str()).cloned();
            if current.as_ref() != seen {
                return current;
            }
            let waited = timeout_at(until, changes.changed()).await;
            if !matches!(waited, Ok(Ok(()))) {
                return self.snapshot().service(id.as_str()).cloned();
            }
        }
    }

    /// Applies reloaded definitions from the configuration files. Checks keep their status. Definitions that are no
    /// longer in the files are removed; API registrations are retained. As in Consul, a full sync follows in the
    /// background.
    pub async fn reload(&self, definitions: FileDefinitions) -> Result<(), Error> {
        let _pause = self.pause_sync();
        self.state.load_definitions(definitions, Vec::new()).await?;
        self.request_full_sync();
        Ok(())
    }

    /// Starts a full sync in the background, which is retried if it fails.
    pub fn request_full_sync(&self) {
        self.state.full_sync_wanted.store(true, Ordering::Release);
        self.state.sync_wanted.notify_one();
    }

    /// Replaces the node's own record, for example after a metadata change.
    pub async fn update_node(&self, node: Node) -> Result<(), CallError> {
        self.state.node.store(Arc::new(node));
        // A suspended sync resumes with a full one.
        if self.state.is_suspended.load(Ordering::Acquire) {
            return Ok(());
        }
        self.sync_now().await
    }

    /// Runs a full sync now: compares all registrations with the catalog and corrects the catalog.
    pub async fn sync_now(&self) -> Result<(), CallError> {
        self.state.sync_all().await
    }

    /// Returns whether the catalog has this agent's results. While the sync is suspended, none are due.
    pub fn sync_progress(&self) -> SyncProgress {
        if self.state.is_suspended.load(Ordering::Acquire) {
            return SyncProgress::COMPLETE;
        }
        *self.state.sync_progress.lock()
    }

    /// Returns whether a check is healthy only because it was before the restart.
    pub fn has_resumed_states(&self) -> bool {
        self.state.update_registry(|registry, _| registry.has_resumed_states())
    }

    /// Pauses the sync with the catalog.
    pub fn pause_sync(&self) -> SyncPause {
        self.state.pause_count.fetch_add(1, Ordering::AcqRel);
        SyncPause { state: self.state.clone() }
    }

    /// Returns the registrations that ACLs currently keep out of the catalog, each with the reason.
    pub fn denied_registrations(&self) -> BTreeMap<String, String> {
        self.state.denied.list()
    }

    /// Returns the agent's statistics.
    pub fn stats(&self) -> AgentStats {
        let snapshot = self.snapshot();
        let count = |wanted: &dyn Fn(CheckKind) -> bool| snapshot.checks().filter(|check| wanted(check.kind)).count();
        AgentStats {
            services: snapshot.services().len(),
            checks: snapshot.checks().len(),
            check_ttls: count(&|kind| kind == CheckKind::Ttl),
            check_monitors: count(&CheckKind::is_probed),
            syncs: self.state.syncs.load(Ordering::Relaxed),
            syncs_failed: self.state.syncs_failed.load(Ordering::Relaxed),
        }
    }
}

impl Drop for SyncPause {
    fn drop(&mut self) {
        if self.state.pause_count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.state.sync_wanted.notify_one();
        }
    }
}

impl LocalAgentTasks {
    fn start(state: Arc<AgentState>, prober: Arc<Prober>, writer: StoreWriter) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(check_runner::run_checks(state.clone(), prober, stop.clone()));
        let synced = state.clone();
        let stopping = stop.clone();
        tasks.spawn(async move { sync::run_sync(&synced, stopping).await });
        let provisional = stop.clone().run_until_cancelled_owned(sync::run_provisional_sync(state.clone()));
        tasks.spawn(provisional.map(drop));
        Self { state, tasks, stop, writer: Some(writer) }
    }

    /// Resumes a suspended sync once every check has a result, or after the default timeout of a probe.
    pub fn resume_sync_after_first_results(&mut self) {
        let agent = LocalAgent { state: self.state.clone(), registrar: Registrar::client(None) };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(agent.wait_for_first_results(FIRST_RESULT_WAIT)).await;
            agent.set_sync_suspended(false);
            stop.cancelled().await;
        });
    }

    /// Completes when one of the agent's tasks exits on its own, which always indicates a fault.
    pub async fn wait_for_failure(&mut self) -> Option<String> {
        let ended: Option<Result<(), tokio::task::JoinError>> = self.tasks.join_next().await;
        ended.map(|ended| ended.err().map_or_else(|| "an agent task exited unexpectedly".into(), |e| e.to_string()))
    }

    /// Stops probing and syncing. Registrations and renewals are still accepted.
    pub async fn stop_checks(&mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }

    /// Stops probing and syncing, flushes pending writes, and closes the database.
    pub async fn stop(self) {
        self.close(false).await;
    }

    /// Like `stop`, for a node that has left the catalog. Its probed checks do not resume their status.
    pub async fn stop_after_leave(self) {
        self.close(true).await;
    }

    async fn close(mut self, has_left: bool) {
        self.stop_checks().await;
        self.state.save_states(|registry, now| registry.final_states(has_left, now)).await;
        if let Some(writer) = self.writer.take() {
            self.state.store.close(writer).await;
        }
    }
}

impl std::fmt::Debug for LocalAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalAgent").field("stats", &self.stats()).finish()
    }
}

/// Fails if a check of another owner has this ID. Replacing it would leave that owner in service without its check.
fn refuse_taken_id(snapshot: &AgentSnapshot, id: &CheckId, owner: Option<&InstanceId>) -> Result<(), Error> {
    let Some(present) = snapshot.check(id.as_str()) else { return Ok(()) };
    if present.spec.service_id.as_ref().map(InstanceId::folded) != owner.map(InstanceId::folded) {
        return Err(Error::CheckIdTaken(id.clone()));
    }
    Ok(())
}
