//! Keeps the directory and the local log in step. The log makes the directory durable, and shares it among the servers
//! of a datacenter. Links work from memory, so they do not depend on a quorum.

use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::RwLockReadGuard;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tribune_core::federation::{
    ClusterId, DatacenterEntry, DatacenterIdentity, DatacenterTrust, FederationChange, NameConflict,
};
use tribune_core::{Authority, CallError, State, Topic};

use super::Links;
use super::table::LinkTable;

/// Interval between checks for the first state of a server that has just started.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of one wait for a change of the state.
const STATE_WAIT: Duration = Duration::from_secs(600);
/// Time for which the leader collects changes before it proposes them.
const LEADER_DELAY: Duration = Duration::from_millis(50);
/// The same for other servers. Most changes reach the leader too, which has recorded them by then.
const FOLLOWER_DELAY: Duration = Duration::from_millis(400);
/// Delay after a failed proposal, for example without a quorum.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for which the first call of a link waits for the log. The peer gives up after three seconds of silence.
const NEWCOMER_WAIT: Duration = Duration::from_millis(1500);
/// Minimum time between recording the drains of untrusted datacenters. Each one wakes all lookups that can fail over.
const UNTRUSTED_DRAIN_PAUSE: Duration = Duration::from_secs(10);
/// Maximum number of entries in one proposal, which keeps it far below the size limit of the log.
const ENTRIES_MAX: usize = 16;

/// The log of the local datacenter.
pub trait FederationLog: Send + Sync + 'static {
    /// Returns the ID of the Raft cluster, or `None` before this server has joined one.
    fn cluster_id(&self) -> Option<ClusterId>;
    /// Returns whether this server is the leader.
    fn is_leader(&self) -> bool;
    /// Proposes a change and waits until it is committed.
    fn record(&self, change: FederationChange) -> BoxFuture<'_, Result<(), CallError>>;
}

impl Links {
    /// Merges the log into the directory whenever it changes, and reassesses the trust in peers when the ACLs do.
    pub(super) async fn follow_log(&self) {
        let catalog = &self.0.catalog;
        let authority = &Authority::Unrestricted;
        loop {
            if let Some((federation, acl)) = self
                .state()
                .filter(|state| self.load(state))
                .map(|state| (state.index_of(&Topic::Federation), state.index_of(&Topic::GlobalAcl)))
            {
                tokio::select! {
                    biased;
                    _ = catalog.wait_for_change(&Topic::Federation, federation, STATE_WAIT, authority) => {}
                    _ = async { tokio::join!(catalog.wait_for_change(&Topic::GlobalAcl, acl, STATE_WAIT, authority), sleep(RETRY_PAUSE)) } => {}
                }
            }
            sleep(STATE_POLL_INTERVAL).await;
        }
    }

    /// Returns the table with every datacenter of the latest state. A request can see that state before
    /// [`Links::follow_log`] does, above all at startup, and must not conclude that there are no other datacenters.
    pub(super) fn current_table(&self) -> RwLockReadGuard<'_, LinkTable> {
        let loaded = self.0.table.read().loaded;
        if let Some(state) = self.state().filter(|state| Some(state.index_of(&Topic::Federation)) > loaded) {
            self.load(&state);
        }
        self.0.table.read()
    }

    /// Returns `false` if the datacenter has no identity yet.
    fn load(&self, state: &State) -> bool {
        let recorded = state.federation();
        let identity = state.presented_identity(&self.0.config.datacenter, self.0.log.cluster_id());
        let Some(identity) = identity else { return false };
        let index = Some(state.index_of(&Topic::Federation));
        self.update(|table| {
            if index < table.loaded {
                return;
            }
            table.loaded = index;
            if let Some(primary) = self.primary_in(state) {
                table.set_primary(primary, recorded.acl_origin());
            }
            table.merge_restrictions(recorded.restrictions());
            table.directory.load(recorded, &identity);
        });
        true
    }

    /// Makes this cluster [present its number](State::presented_identity), if it is rejected for a rebuild although an
    /// operator has restored a snapshot here since. After a failure, the next rejection repeats this.
    pub(super) async fn reclaim_name(&self, conflict: &NameConflict) {
        let own = &self.0.config.datacenter;
        let Some(number) = self.state().zip(self.0.log.cluster_id()).map(|(state, log)| state.rebuild_number(&log))
        else {
            return;
        };
        let restored = conflict.claimant.with_rebuild(number);
        if !conflict.is_about_former_servers_of(own) || !restored.supersedes(&conflict.owner) {
            return;
        }
        let Some(entry) = self.entry(own) else { return };
        let change = FederationChange::Merge(vec![DatacenterEntry { cluster: Some(restored), ..entry }]);
        let outcome = self.0.log.record(change).await;
        tracing::debug!(rebuild = %conflict.owner, ?outcome, "reclaiming the name because the last restore was here");
    }

    /// Records a datacenter that presents itself for the first time, before its link can be used. A backup has only the
    /// log, and servers that are restored at new addresses reach no datacenter that it lacks.
    ///
    /// Without a quorum the link works nevertheless, and [`Links::record_changes`] records the datacenter later.
    pub(super) async fn record_newcomer(&self, claimed: &DatacenterEntry) {
        let changes = self.changes_for_newcomer(claimed);
        if changes.is_empty() {
            return;
        }
        let recording = async {
            for change in changes {
                self.0.log.record(change).await?;
            }
            Ok::<_, CallError>(())
        };
        let outcome = timeout(NEWCOMER_WAIT, recording).await;
        tracing::debug!(dc = %claimed.name, ?outcome, "recording a new datacenter before its link is used");
    }

    fn changes_for_newcomer(&self, claimed: &DatacenterEntry) -> Vec<FederationChange> {
        let Some(state) = self.state() else { return Vec::new() };
        let table = self.0.table.read();
        let newcomer = table.directory.preview_newcomer(claimed, tribune_clock::now().into());
        let (Some(newcomer), Some(own)) = (newcomer, table.directory.own_entry()) else { return Vec::new() };

        let mut changes = Vec::new();
        changes.extend(unrecorded_identity(&state, &table));
        changes.extend(unrecorded_restrictions(&state, &table));
        changes.push(FederationChange::Merge(vec![own.clone(), newcomer]));
        changes
    }

    /// Proposes what the log lacks.
    pub(super) async fn record_changes(&self) {
        let mut changes = self.changes();
        let mut drains_due = Instant::now();
        loop {
            sleep(if self.0.log.is_leader() { LEADER_DELAY } else { FOLLOWER_DELAY }).await;
            changes.mark_unchanged();
            let now = Instant::now();
            match self.next_change(now, &mut drains_due) {
                None if now < drains_due => drop(timeout_at(drains_due, changes.changed()).await),
                None => drop(changes.changed().await),
                Some(change) => {
                    if let Err(error) = self.0.log.record(change).await {
                        tracing::debug!(%error, "failed to record the federation in the log; retrying");
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
        }
    }

    /// `drains_due` is the time until which the drains of untrusted datacenters are held back.
    fn next_change(&self, now: Instant, drains_due: &mut Instant) -> Option<FederationChange> {
        let state = self.state()?;
        let own = &self.0.config.datacenter;
        let table = self.0.table.read();
        let is_federated = table.directory.entries_after(0).any(|entry| entry.name != *own);
        if is_federated && state.federation().identity(own).is_none() {
            return unrecorded_identity(&state, &table);
        }
        // These come first, so that the log never has a datacenter without its restriction.
        if let Some(change) = unrecorded_restrictions(&state, &table) {
            return Some(change);
        }
        let is_untrusted_drain = |entry: &DatacenterEntry| {
            !entry.is_removed
                && entry.drain.is_drained() != state.federation().is_drained(&entry.name)
                && self.judge(Some(&*state), &table.restrictions, &entry.name) != DatacenterTrust::Trusted
        };
        let is_due = now >= *drains_due;
        let ready = table.directory.unrecorded(state.federation()).filter(|entry| is_due || !is_untrusted_drain(entry));
        let entries: Vec<_> = ready.take(ENTRIES_MAX).cloned().collect();
        if entries.iter().any(is_untrusted_drain) {
            *drains_due = now + UNTRUSTED_DRAIN_PAUSE;
        }
        (!entries.is_empty()).then_some(FederationChange::Merge(entries))
    }
}

fn unrecorded_identity(state: &State, table: &LinkTable) -> Option<FederationChange> {
    let datacenter = table.directory.own.clone();
    if state.federation().identity(&datacenter).is_some() {
        return None;
    }
    let cluster = table.directory.identity()?.clone();
    Some(FederationChange::Identify(DatacenterIdentity { datacenter, cluster }))
}

fn unrecorded_restrictions(state: &State, table: &LinkTable) -> Option<FederationChange> {
    let recorded = state.federation().restrictions();
    let mut restrictions = recorded.clone();
    restrictions.merge(&table.restrictions);
    (restrictions != *recorded).then_some(FederationChange::MergeRestrictions(restrictions))
}
