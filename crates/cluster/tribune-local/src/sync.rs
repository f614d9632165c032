//! Anti-entropy: keeps the catalog in sync with the agent's registrations.
//!
//! A change is sent immediately, without reading the catalog. A full sync, at startup, after a reload and about once a
//! minute, compares all registrations with the catalog to find any other differences. It yields the same kind of keys,
//! so [`AgentState::push_changes`] sends all commands. That method sends one write at a time per instance, compares
//! again after a command is applied, and resends anything changed or removed in the meantime.

mod commands;
mod expiry_mark;
mod failing_checks;
mod maintenance;
mod progress;
mod provisional;
mod restart_grace;
mod schedule;
mod write_order;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use tribune_core::membership::is_marked_alive;
use tribune_core::reconcile::{self, DesiredCheck, DesiredNode, ReconcilePlan};
use tribune_core::state::View;
use tribune_core::{
    AgentCommand, Authority, CallError, CheckKind, CommandOutcome, CommandRefusal, HealthStatus, Node, State,
    SyncTarget,
};

use crate::agent_state::AgentState;
use crate::registry::RegistryKey;
use crate::snapshot::AgentSnapshot;
use crate::sync_authorizer::SyncToken;
use commands::{
    SyncCommand, build_commands, in_write_order, is_node_record, keys_of, log_command, needs_earlier_batches,
    report_denial, same_but_outputs,
};
use schedule::{RETRY_MIN, SyncSchedule, SyncScope};

pub use expiry_mark::EXPIRY_MARK_PREFIX;
pub use progress::{SYNC_STALL_TIMEOUT, SyncProgress};
pub use provisional::ProvisionalTargets;
pub(crate) use provisional::run_provisional_sync;
pub(crate) use restart_grace::RestartGrace;
pub(crate) use write_order::WriteOrder;

/// Maximum number of commands in flight: enough to fill the log's group commit, but no more than a server can handle
/// from each of a thousand agents.
const PROPOSALS_MAX: usize = 32;

/// Datacenters up to this size run one full sync per interval. Each doubling in size adds one interval.
const NODES_PER_SCALE: usize = 128;

/// A guard for keys being synced. Keys that remain on drop, after cancellation or a failed catalog write, are marked
/// dirty again.
struct UnsyncedKeys<'a> {
    state: &'a AgentState,
    keys: BTreeSet<RegistryKey>,
    /// Whether the remaining keys start a round at once.
    wake: bool,
}

impl UnsyncedKeys<'_> {
    fn remove(&mut self, synced: &BTreeSet<RegistryKey>) {
        for key in synced {
            self.keys.remove(key);
        }
    }
}

impl Drop for UnsyncedKeys<'_> {
    fn drop(&mut self) {
        let keys = std::mem::take(&mut self.keys);
        if keys.is_empty() {
            return;
        }
        self.state.update_registry(|registry, _| {
            if self.wake {
                registry.mark_dirty(keys);
            } else {
                registry.mark_dirty_without_wake(keys);
            }
        });
    }
}

impl AgentState {
    /// Sends the current state of these registrations to the catalog.
    pub(crate) fn push_changes(&self, keys: BTreeSet<RegistryKey>) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(());
            }
            let mut unsynced = UnsyncedKeys { state: self, keys, wake: true };
            let Some(_turn) = self.write_order.wait_for_turn(&unsynced.keys, &self.snapshot()).await else {
                // Dropping the guard leaves the keys for the next round.
                return Err(CallError::NotSent("an earlier write of the registration is still pending".to_owned()));
            };
            if self.is_paused() {
                // Dropping the guard leaves the keys for the first round after the pause.
                debug!(changes = unsynced.keys.len(), "deferring changes to the catalog because the sync is paused");
                return Ok(());
            }

            let node = self.node.load_full();
            let may_lack_node = !self.sync_progress.lock().has_synced;
            let mut failed = None;
            let reader = &self.authorizer.reader();
            let missing = self.missing_node_checks(&unsynced.keys, reader).await;
            match missing {
                Ok(missing) => unsynced.keys.extend(missing),
                Err(error) => failed = Some(error),
            }
            for mut commands in in_write_order(self.build_commands(&node, &unsynced.keys)) {
                // What the servers have refused may never arrive, so it holds back nothing.
                if matches!(failed, Some(CallError::NotSent(_) | CallError::Unknown(_))) {
                    commands.retain(|sync| !needs_earlier_batches(&sync.command));
                }
                let mut responses = stream::iter(commands)
                    .map(|sync| async move {
                        let response = self.propose_with_token(&self.catalog, reader, &sync).await;
                        (sync.command, response)
                    })
                    .buffer_unordered(PROPOSALS_MAX);

                while let Some((command, response)) = responses.next().await {
                    let keys = keys_of(&command);
                    match response {
                        Ok(outcome) => {
                            self.restart_outage_timer();
                            self.denied.note(&command, None);
                            unsynced.remove(&keys);
                            self.handle_outcome(&command, &keys, &node, outcome);
                        }
                        // An immediate retry would be denied again, so treat it as synced until the next full sync.
                        Err(error) if error.is_denied() => {
                            unsynced.remove(&keys);
                            self.update_registry(|registry, _| registry.forget_departed(&keys));
                            self.denied.note(&command, Some(&error));
                            report_denial(&command, &error);
                            // A service's token cannot create the node, which the first full sync may just be doing.
                            if may_lack_node {
                                self.schedule_sync_retry();
                            }
                        }
                        // Its keys stay unsynced. The other commands may still succeed.
                        Err(error) => failed = Some(error),
                    }
                }
            }

            let Some(error) = failed else { return Ok(()) };
            self.syncs_failed.fetch_add(1, Ordering::Relaxed);
            metrics::counter!("agent.ae.sync_failed").increment(1);
            // The remaining keys become dirty again, to be retried after a backoff and not immediately.
            unsynced.wake = false;
            drop(unsynced);
            self.schedule_sync_retry();
            Err(error)
        })
    }

    /// Returns the failing checks of the node that the catalog must get before the services among `keys`. They may be
    /// waiting for another round, or the catalog may have lost them. Reads nothing while the node is healthy.
    async fn missing_node_checks(
        &self,
        keys: &BTreeSet<RegistryKey>,
        reader: &Authority,
    ) -> Result<Vec<RegistryKey>, CallError> {
        let snapshot = self.snapshot();
        let failing: Vec<_> = snapshot.node_checks().filter(|check| check.status != HealthStatus::Passing).collect();
        let has_service =
            keys.iter().any(|key| matches!(key, RegistryKey::Service(id) if snapshot.services.contains_key(id)));
        if failing.is_empty() || !has_service {
            return Ok(Vec::new());
        }

        let state = self.read_own_node(&self.catalog, reader).await?;
        let known = state.view(reader).node(self.node.load().name.as_str());
        let mut missing = Vec::new();
        for check in failing {
            let stored = known.and_then(|node| node.check(check.spec.id.as_str()));
            // A maintenance check that differs is a request, which the next full sync adopts.
            if stored.is_none_or(|it| it.check.value.status < check.status && check.kind != CheckKind::Maintenance) {
                missing.push(RegistryKey::Check(check.spec.id.folded()));
            }
        }
        Ok(missing)
    }

    /// Has [`run_sync`] start a full sync after a backoff.
    fn schedule_sync_retry(&self) {
        self.sync_failed.store(true, Ordering::Release);
        self.sync_wanted.notify_one();
    }

    /// Proposes a command with the token that registered it. If that is denied, the agent's own token still removes
    /// registrations and reports failing checks.
    async fn propose_with_token(
        &self,
        target: &dyn SyncTarget,
        reader: &Authority,
        sync: &SyncCommand,
    ) -> Result<CommandOutcome, CallError> {
        Box::pin(self.mark_expiry(target, sync)).await;
        let denied = match self.propose(target, &sync.command, &sync.token).await {
            Err(error) if error.is_denied() => error,
            response => return response,
        };
        match &sync.command {
            // A service's token is often deleted together with the service.
            AgentCommand::Deregister { .. } if sync.token != SyncToken::Agent => {
                debug!(
                    error = denied.reason(),
                    "deregistering with the agent's token because the original one was denied"
                );
                self.propose(target, &sync.command, &SyncToken::Agent).await
            }
            // An instance that is already in the catalog must not look healthy forever. The registration itself remains
            // denied, but a report that did not arrive is retried.
            AgentCommand::Register(put) => match Box::pin(self.report_failing_checks(target, reader, put)).await {
                Err(error) if !error.is_denied() => Err(error),
                _ => Err(denied),
            },
            _ => Err(denied),
        }
    }

    async fn propose(
        &self,
        target: &dyn SyncTarget,
        command: &AgentCommand,
        token: &SyncToken,
    ) -> Result<CommandOutcome, CallError> {
        let authority = self.authorizer.writer(token).await.map_err(CallError::from)?;
        // For the log, this is `Catalog::propose`: of `RemoteCatalog` on a client agent, of `Replica` on a server.
        target.write(command.clone(), &authority).await
    }

    async fn propose_node_record(&self, command: &AgentCommand) -> Result<CommandOutcome, CallError> {
        let authority = self.authorizer.node_writer().await.map_err(CallError::from)?;
        self.catalog.write(command.clone(), &authority).await
    }

    /// Reads this node for a full sync.
    async fn read_own_node(&self, target: &dyn SyncTarget, reader: &Authority) -> Result<Arc<State>, CallError> {
        let name = self.node.load().name.folded();
        match target.read_node(&name, reader).await {
            // Continue, because services have their own tokens, which may be valid.
            Err(error) if error.is_denied() => {
                warn!(error = error.reason(), "failed to read the catalog for full sync: agent token not accepted");
                Ok(Arc::default())
            }
            read => read,
        }
    }

    /// Handles a command's outcome. `keys` identifies the registrations that it changed.
    fn handle_outcome(
        &self,
        command: &AgentCommand,
        keys: &BTreeSet<RegistryKey>,
        node: &Node,
        outcome: CommandOutcome,
    ) {
        if let CommandOutcome::Refused(refusal) = outcome {
            return self.handle_refusal(command, &refusal);
        }
        self.syncs.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("agent.ae.sync").increment(1);
        log_command(command);
        self.update_registry(|registry, _| {
            registry.forget_departed(keys);
            if let AgentCommand::Register(registration) = command {
                registry.mark_outputs_synced(&registration.checks);
            }
        });

        // A registration may have changed while its command was in flight, and the catalog may have applied the newer
        // command first. Sending the current state again corrects that.
        let is_up_to_date = match self.build_commands(node, keys).as_slice() {
            [current] => same_but_outputs(&current.command, command),
            _ => false,
        };
        if !is_up_to_date {
            // A check with another token that has recovered is no longer part of its service's command.
            let mut outdated = self.checks_with_other_tokens(&self.snapshot(), command);
            outdated.extend(keys.iter().cloned());
            self.update_registry(|registry, _| registry.mark_dirty(outdated));
        }
    }

    fn handle_refusal(&self, command: &AgentCommand, refusal: &CommandRefusal) {
        // The catalog has lost, or not yet received, the service of a changed check. Services are sent with their
        // checks, so that command cannot be rejected for the same reason. Retrying any other rejection would only
        // repeat it.
        if let (CommandRefusal::MissingInstance { instance, .. }, AgentCommand::Register(put)) = (refusal, command)
            && put.service.is_none()
        {
            let owners = put.checks.iter().map(|check| match &check.service_id {
                Some(service) => RegistryKey::Service(service.folded()),
                None => RegistryKey::Check(check.id.folded()),
            });
            self.update_registry(|registry, _| registry.mark_dirty(owners));
            info!(service = %instance, "service of check not in catalog yet, resending both");
            return;
        }
        warn!(?refusal, "catalog rejected a registration from this node");
    }

    /// Runs a full sync: compares all registrations with the catalog and sends the differences.
    pub(crate) async fn sync_all(&self) -> Result<(), CallError> {
        let comparison = self.denied.begin_comparison();
        // Read the catalog before the snapshot. Anything registered in between is then in the snapshot and is never
        // removed as stale.
        let reader = self.authorizer.reader();
        self.sync_progress.lock().note_read();
        let state = self.read_own_node(&self.catalog, &reader).await?;
        self.sync_progress.lock().note_answer();
        let node = self.node.load_full();
        let known = state.view(&reader).node(node.name.as_str());
        if !known.as_ref().is_some_and(is_marked_alive) {
            self.update_registry(|registry, now| registry.distrust_resumed_states(known, now));
        }

        let mut keys = self.adopt_maintenance(known, &reader).await?;
        let snapshot = self.snapshot();
        let mut plan = self.plan_full_sync(&snapshot, &node, state.view(&reader));
        self.restart_grace.apply(&mut plan, state.view(&reader));
        if plan.commands.is_empty() {
            debug!("Node info in sync");
        }

        // With `EnableTagOverride`, the catalog's tags replace the agent's.
        self.update_registry(|registry, _| {
            for instance in plan.retagged {
                registry.adopt_tags(instance);
            }
        });
        for command in plan.commands {
            if !is_node_record(&command) {
                // Only the keys are kept, because `push_changes` builds each command again, with its own token.
                keys.extend(keys_of(&command));
                keys.extend(self.checks_with_other_tokens(&snapshot, &command));
                continue;
            }

            match self.propose_node_record(&command).await {
                Ok(CommandOutcome::Refused(refusal)) => {
                    warn!(?refusal, "catalog rejected this node's record");
                    // The leader releases the name once it knows that the previous holder is gone.
                    self.schedule_sync_retry();
                }
                Ok(_) => self.denied.note(&command, None),
                // The first server of a datacenter creates its own token just after its election.
                Err(error) if error.is_denied() && !self.sync_progress.lock().has_synced => {
                    debug!(error = error.reason(), "retrying because the first update of this node was denied");
                    self.denied.note(&command, Some(&error));
                    self.schedule_sync_retry();
                }
                Err(error) if error.is_denied() => {
                    self.denied.note(&command, Some(&error));
                    report_denial(&command, &error);
                }
                Err(error) => return Err(error),
            }
        }

        self.push_changes(keys).await?;
        self.denied.end_comparison(comparison);
        Ok(())
    }

    /// Returns the checks that may be omitted from their service's registration because they use other tokens.
    fn checks_with_other_tokens(&self, snapshot: &AgentSnapshot, command: &AgentCommand) -> Vec<RegistryKey> {
        let AgentCommand::Register(put) = command else { return Vec::new() };
        let Some(instance) = &put.service else { return Vec::new() };
        let Some(service) = snapshot.service(instance.id.as_str()) else { return Vec::new() };
        let mut keys = Vec::new();
        for check in &put.checks {
            if let Some(registered) = snapshot.check(check.id.as_str())
                && !registered.has_token_of(service)
            {
                keys.push(RegistryKey::Check(registered.spec.id.folded()));
            }
        }
        keys
    }

    /// Builds the commands that sync these keys to the catalog.
    fn build_commands(&self, node: &Node, keys: &BTreeSet<RegistryKey>) -> Vec<SyncCommand> {
        let tokens = self.update_registry(|registry, _| {
            keys.iter().map(|key| (key.clone(), registry.sync_token(key))).collect::<BTreeMap<_, _>>()
        });
        build_commands(&self.snapshot(), node, &tokens)
    }

    /// Compares the registrations with a catalog.
    fn plan_full_sync(&self, snapshot: &AgentSnapshot, node: &Node, catalog: View<'_>) -> ReconcilePlan {
        let held = self.update_registry(|registry, _| registry.deferred_output_checks());
        let services = snapshot.services().map(|service| &service.instance).collect();
        let checks = snapshot
            .checks
            .iter()
            .map(|(key, check)| DesiredCheck { check: check.to_check(), send_output: !held.contains(key) });
        reconcile::reconcile_node(&DesiredNode { node, services, checks: checks.collect() }, catalog)
    }

    /// Scales an interval by datacenter size, so that full syncs do not overload the servers.
    fn scale_interval(&self, span: Duration) -> Duration {
        let doublings = (self.node_count)().div_ceil(NODES_PER_SCALE).max(1).next_power_of_two().ilog2();
        span * (1 + doublings)
    }
}

/// Keeps the catalog in sync until it is stopped.
pub(crate) async fn run_sync(state: &AgentState, stop: CancellationToken) {
    let scale = |span: Duration| state.scale_interval(span);
    let jitter = |span: Duration| add_jitter(state, span);
    let mut schedule = SyncSchedule::new(Instant::now());
    loop {
        if !state.provisional_targets.borrow().is_empty() {
            schedule.note_provisional_catalog();
        }
        let next = next_wake(state, &schedule);
        tokio::select! {
            () = stop.cancelled() => return,
            () = state.sync_wanted.notified() => {}
            () = sleep_until(next) => {}
        }

        if state.sync_failed.swap(false, Ordering::AcqRel) {
            debug!("scheduling a full sync after a backoff because a write to the catalog has failed");
            schedule.note_failed_write(Instant::now(), scale, jitter);
            continue;
        }
        if state.is_paused() {
            continue;
        }
        if state.full_sync_wanted.swap(false, Ordering::AcqRel) {
            debug!("starting a full sync on request");
            schedule.want_full_sync();
        }

        let started = Instant::now();
        let scope = schedule.start_round(started);
        // Rounds are numbered, so that `wait_for_sync` can wait for one that started after its call.
        let number = state.round_started.fetch_add(1, Ordering::SeqCst) + 1;
        let round = run_round(state, scope);
        let Some(synced) = stop.run_until_cancelled(round).await else { return };
        if scope == SyncScope::Full {
            record_full_sync(state, &mut schedule, &synced);
        }
        state.round_ended.send_replace(number);

        match (synced, scope) {
            (Ok(()), SyncScope::Changes) => {}
            (Ok(()), SyncScope::Full) => {
                let has_failed_write = state.sync_failed.load(Ordering::Acquire);
                let interval = jitter(scale(state.config.checks.ae_interval));
                let next_at = state.restart_grace.next_full_sync(started, Instant::now() + interval);
                schedule.note_full_sync(next_at, has_failed_write);
            }
            (Err(error), _) => {
                log_failed_round(state, &error);
                schedule.note_failed_round(started, Instant::now(), scale, jitter);
            }
        }
    }
}

/// Returns when the sync has to wake up without being notified.
fn next_wake(state: &AgentState, schedule: &SyncSchedule) -> Instant {
    if state.is_paused() {
        // During a pause, a round that is overdue would make the loop spin.
        return Instant::now() + RETRY_MIN;
    }
    let output_due = state.update_registry(|registry, _| registry.next_output_due());
    schedule.next_round_at(output_due.map(|due| state.clock.instant_of(due)))
}

/// Counts a full sync that has just ended as progress, if it was complete. One that met a pause is repeated instead.
fn record_full_sync(state: &AgentState, schedule: &mut SyncSchedule, synced: &Result<(), CallError>) {
    if state.is_paused() {
        // The pause may have deferred its writes, and a failed node waits for a complete one.
        debug!("repeating the full sync after the pause");
        schedule.want_full_sync();
    } else if matches!(synced, Ok(()) | Err(CallError::Refused(_))) {
        // One registration that the servers will never accept must not keep the whole node out of service.
        state.sync_progress.lock().note_full_sync();
    }
}

fn log_failed_round(state: &AgentState, error: &CallError) {
    let progress = *state.sync_progress.lock();
    // An agent that has just started has not found its servers yet.
    if matches!(error, CallError::NotSent(_)) && !progress.has_synced && !progress.is_stalled() {
        debug!(error = error.reason(), "failed to sync remote state while starting");
    } else {
        warn!(error = error.reason(), "failed to sync remote state");
    }
}

/// Sends the dirty keys to the catalog, after a full sync if `scope` asks for one.
async fn run_round(state: &AgentState, scope: SyncScope) -> Result<(), CallError> {
    let mut dirty = state.update_registry(|registry, now| {
        registry.release_outputs(now);
        registry.take_dirty()
    });
    if scope == SyncScope::Full {
        // The guard keeps the keys dirty if the full sync fails or is cancelled.
        let mut unsynced = UnsyncedKeys { state, keys: dirty, wake: false };
        state.sync_all().await?;
        dirty = std::mem::take(&mut unsynced.keys);
    }
    state.push_changes(dirty).await
}

/// Adds up to 100% jitter, so that the agents of a datacenter do not all sync at once.
fn add_jitter(state: &AgentState, span: Duration) -> Duration {
    span + state.update_registry(|registry, _| registry.jitter.random_part(span))
}
