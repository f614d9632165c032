//! Syncs this node with the provisional catalogs of servers that have no leader.
//!
//! Each catalog has a task of its own, which is independent of the sync with the log and of the other servers. It
//! starts with a full comparison, and then sends the differences between consecutive snapshots of the registrations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt, stream};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;
use tribune_core::membership::REACHABLE_PREFIX;
use tribune_core::{Authority, CallError, FoldedName, SyncTarget};

use super::{
    PROPOSALS_MAX, RETRY_MIN, RestartGrace, add_jitter, build_commands, in_write_order, is_node_record, keys_of,
};
use crate::agent_state::AgentState;
use crate::registry::{RegistryKey, STALE_ENTRIES_MAX};
use crate::snapshot::AgentSnapshot;
use crate::sync_authorizer::SyncToken;

/// The provisional catalogs that an agent can reach, by their IDs.
pub type ProvisionalTargets = BTreeMap<u64, Arc<dyn SyncTarget>>;

/// The sync with one provisional catalog.
struct ProvisionalSync {
    state: Arc<AgentState>,
    target: Arc<dyn SyncTarget>,
    /// The registrations that are being sent.
    snapshot: Arc<AgentSnapshot>,
    /// The registrations that the catalog may not have as in the snapshot.
    unsent: BTreeSet<RegistryKey>,
    restart_grace: RestartGrace,
}

/// Runs one task for each provisional catalog. Never returns.
pub(crate) async fn run_provisional_sync(state: Arc<AgentState>) {
    let mut targets = state.provisional_targets.subscribe();
    let mut tasks = BTreeMap::new();
    loop {
        let current = targets.borrow_and_update().clone();
        tasks.retain(|id, _| current.contains_key(id));
        for (id, target) in current {
            tasks.entry(id).or_insert_with(|| {
                let snapshot = state.snapshot();
                let state = state.clone();
                let (unsent, restart_grace) = Default::default();
                let sync = ProvisionalSync { state, target, snapshot, unsent, restart_grace };
                AbortOnDropHandle::new(tokio::spawn(sync.run()))
            });
        }
        // `state` owns the sender, so the channel cannot close.
        let _ = targets.changed().await;
    }
}

impl ProvisionalSync {
    async fn run(mut self) {
        let mut changes = self.state.snapshot_changed.subscribe();
        let mut full_at = Instant::now();
        loop {
            changes.mark_unchanged();
            let started = Instant::now();
            let is_full = full_at <= started;
            if let Err(error) = self.run_round(is_full).await {
                debug!(error = error.reason(), "failed to sync with a provisional catalog");
                if self.unsent.len() > STALE_ENTRIES_MAX {
                    // The next round's comparison finds them again.
                    self.unsent.clear();
                }
                full_at = Instant::now();
                sleep(add_jitter(&self.state, self.state.scale_interval(RETRY_MIN / 2))).await;
                continue;
            }

            if is_full {
                let interval = self.state.scale_interval(self.state.config.checks.ae_interval);
                let regular = Instant::now() + add_jitter(&self.state, interval);
                full_at = self.restart_grace.next_full_sync(started, regular);
            }
            // Either way the next round is due.
            let _ = timeout_at(full_at, changes.changed()).await;
        }
    }

    async fn run_round(&mut self, is_full: bool) -> Result<(), CallError> {
        let last = std::mem::replace(&mut self.snapshot, self.state.snapshot());
        self.unsent.extend(changed_keys(&last, &self.snapshot));
        // A server reads its own catalog without a token, but needs one for another server's.
        let reader = self.state.authorizer.writer(&SyncToken::Agent).await;
        let reader = reader.unwrap_or_else(|_| self.state.authorizer.reader());
        if is_full {
            self.compare(&reader).await?;
        }
        self.send(&reader).await?;
        self.unsent.clear();
        // The first round is a full one.
        self.state.sync_progress.lock().has_synced = true;
        Ok(())
    }

    /// Writes the node's record if it differs, and notes all other differences as unsent.
    async fn compare(&mut self, reader: &Authority) -> Result<(), CallError> {
        let state = &self.state;
        let node = self.state.node.load_full();
        // The agent token may be unable to see the services that have to be removed.
        self.unsent.extend(state.update_registry(|registry, _| registry.departed_keys()));

        let known = state.read_own_node(&*self.target, reader).await?;
        // No leader was there to mark this node as failed, so a passing liveness check proves nothing.
        let own = known.view(reader).node(node.name.as_str());
        state.update_registry(|registry, now| registry.distrust_resumed_states(own, now));
        let last = std::mem::replace(&mut self.snapshot, state.snapshot());
        self.unsent.extend(changed_keys(&last, &self.snapshot));

        let mut plan = state.plan_full_sync(&self.snapshot, &node, known.view(reader));
        self.restart_grace.apply(&mut plan, known.view(reader));
        for command in plan.commands {
            if is_node_record(&command) {
                ignore_denial(state.propose(&*self.target, &command, &SyncToken::Agent).await)?;
            }
            self.unsent.extend(keys_of(&command).into_iter().filter(|key| !is_reachability_check(key)));
            self.unsent.extend(state.checks_with_other_tokens(&self.snapshot, &command));
        }
        Ok(())
    }

    async fn send(&self, reader: &Authority) -> Result<(), CallError> {
        let tokens = self.state.update_registry(|registry, _| {
            let token = |key| self.snapshot.sync_token(key).unwrap_or_else(|| registry.sync_token(key));
            self.unsent.iter().map(|key| (key.clone(), token(key))).collect()
        });
        for commands in in_write_order(build_commands(&self.snapshot, &self.state.node.load_full(), &tokens)) {
            let mut outcomes = stream::iter(commands)
                .map(|sync| async move { self.state.propose_with_token(&*self.target, reader, &sync).await })
                .buffer_unordered(PROPOSALS_MAX);
            while let Some(outcome) = outcomes.next().await {
                ignore_denial(outcome)?;
            }
        }
        Ok(())
    }
}

/// A retry would be denied again. The sync with the log reports denials.
fn ignore_denial<T>(outcome: Result<T, CallError>) -> Result<(), CallError> {
    outcome.err().filter(|error| !error.is_denied()).map_or(Ok(()), Err)
}

/// The server owns these checks.
fn is_reachability_check(key: &RegistryKey) -> bool {
    matches!(key, RegistryKey::Check(id) if id.as_str().starts_with(REACHABLE_PREFIX))
}

/// Returns the registrations that differ in more than the output of a check.
fn changed_keys(old: &AgentSnapshot, new: &AgentSnapshot) -> Vec<RegistryKey> {
    let services = differing_keys(&old.services, &new.services, |_, _| false).map(RegistryKey::Service);
    let checks = differing_keys(&old.checks, &new.checks, |old, new| {
        (old.status, &old.spec, &old.registrar) == (new.status, &new.spec, &new.registrar)
    });
    services.chain(checks.map(RegistryKey::Check)).collect()
}

fn differing_keys<'a, V: PartialEq>(
    old: &'a OrdMap<FoldedName, V>,
    new: &'a OrdMap<FoldedName, V>,
    is_equivalent: impl Fn(&V, &V) -> bool,
) -> impl Iterator<Item = FoldedName> {
    old.diff(new).filter_map(move |item| match item {
        DiffItem::Update { old, new } if is_equivalent(old.1, new.1) => None,
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => Some(key.clone()),
    })
}
