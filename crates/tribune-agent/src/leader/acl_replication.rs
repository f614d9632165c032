//! ACL replication. The leader of each secondary datacenter copies policies, roles and global tokens from the primary,
//! storing secrets as hashes.
//!
//! ```text
//!  leader ─▶ fetch differences ─▶ write ─▶ wait for changes ─▶ write ─▶ …
//!                    ▲                            │ no response
//!                    └───────── backoff ◀─────────┘
//! ```
//!
//! While the primary datacenter is unreachable, the replicated data stays in effect.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use arc_swap::ArcSwap;
use async_trait::async_trait;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_core::acl::{AclChange, AclKey, AclObject, AclReplicationStatus, AclToken, TokenSecret};
use tribune_core::state::AclTable;
use tribune_core::{Authority, CallError, Command, CommandOutcome, DatacenterName, FeatureLevel, Index, Topic};
use tribune_raft::{Error, RaftRole, Replica};
use tribune_remote::{AclCopyRequest, AclDigests, AclUpdate, AdmissionWriter, Forwarder};

use super::current_timestamp;

/// Wait time of the blocking query to the primary. It also bounds how long local divergence persists, and the age of
/// the last success while replication is healthy.
const QUERY_WAIT: Duration = Duration::from_secs(10);

/// Minimum time between updates. More frequent changes are batched.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Initial backoff after a failure. Doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// Maximum backoff after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Returns the current replication token, if any (`acl.tokens.replication`). It can change at any time.
pub(crate) type ReplicationToken = Arc<dyn Fn() -> Option<TokenSecret> + Send + Sync>;

/// The replication status, shared between clones.
#[derive(Clone)]
pub(crate) struct SharedReplicationStatus(Arc<ArcSwap<AclReplicationStatus>>);

impl SharedReplicationStatus {
    /// Creates the status of a replication that has not started.
    pub(crate) fn new(primary: DatacenterName) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(AclReplicationStatus::new(primary))))
    }

    /// Returns the current status.
    pub(crate) fn load(&self) -> AclReplicationStatus {
        AclReplicationStatus::clone(&self.0.load())
    }

    fn update(&self, change: impl FnOnce(&mut AclReplicationStatus)) {
        let mut status = self.load();
        change(&mut status);
        self.0.store(Arc::new(status));
    }
}

/// Records the replication gauges. All kinds of objects are replicated together, but Consul has gauges for each.
pub(crate) fn record_replication_gauges(status: &AclReplicationStatus) {
    let is_healthy = status.last_success.is_some() && status.current_error().is_none();
    for kind in ["acl-policies", "acl-roles", "acl-tokens"] {
        metrics::gauge!(format!("leader.replication.{kind}.status")).set(f64::from(u8::from(is_healthy)));
        metrics::gauge!(format!("leader.replication.{kind}.index")).set(status.index.0 as f64);
    }
    let age = status.last_success.map(|success| current_timestamp().duration_since(success).as_secs_f64());
    metrics::gauge!("tribune.acl.replication_age_seconds").set(age.unwrap_or(f64::NAN));
}

/// Replicates ACLs from the primary datacenter while this server is the leader.
pub(crate) struct AclReplicator {
    pub(crate) replica: Replica,
    pub(crate) forwarder: Forwarder,
    pub(crate) primary: DatacenterName,
    pub(crate) token: ReplicationToken,
    pub(crate) status: SharedReplicationStatus,
}

/// Writes admissions to the log of the primary datacenter.
pub(crate) struct ReplicaAdmissionWriter(pub(crate) Replica);

#[async_trait]
impl AdmissionWriter for ReplicaAdmissionWriter {
    async fn write_admission(&self, change: AclChange) -> Result<(), CallError> {
        self.0.propose(&Authority::unrestricted(), Command::Acl(Box::new(change))).await?;
        Ok(())
    }
}

/// A point at which the local ACLs matched the primary's.
struct SyncPoint {
    /// The index in the primary datacenter.
    index: Index,
    /// The local index at that point, followed by the digests of the local ACLs.
    own_index: Index,
    digests: AclDigests,
}

impl AclReplicator {
    /// Replicates whenever this server is the leader, until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut leadership = self.replica.watch_leadership();
        let mut role = leadership.next_role().await;
        while let Some(current) = role {
            self.status.update(|status| status.is_running = current != RaftRole::Other);
            let copying = async {
                match current {
                    RaftRole::Leader { term } => self.follow_primary(term).await,
                    RaftRole::Other => std::future::pending().await,
                }
            };
            role = tokio::select! {
                () = stop.cancelled() => None,
                next = leadership.next_role() => next,
                () = copying => role,
            };
        }
    }

    /// Replicates as the leader of `term`. Never returns.
    async fn follow_primary(&self, term: u64) {
        let (mut synced, mut pause) = (None, BACKOFF_MIN);
        loop {
            match self.copy_changes(term, synced.as_ref()).await {
                Ok(point) => {
                    self.note_success(point.index);
                    (synced, pause) = (Some(point), BACKOFF_MIN);
                    sleep(UPDATE_INTERVAL_MIN).await;
                }
                Err(error) => {
                    self.note_failure(&format!("{error:#}"));
                    // Make the next query non-blocking, so that recovery is detected immediately.
                    synced = None;
                    sleep(pause).await;
                    pause = (pause * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Fetches the differences from the primary, blocking if there are none, and writes them.
    async fn copy_changes(&self, term: u64, synced: Option<&SyncPoint>) -> anyhow::Result<SyncPoint> {
        let (_, digests) = self.own_digests(synced).await?;
        // If the local ACLs have diverged, do not block, so that they are repaired immediately.
        let known = synced.filter(|point| point.digests == digests).map_or(Index(0), |point| point.index);
        let wait_ms = u64::try_from(QUERY_WAIT.as_millis())?;
        let mut question = AclCopyRequest { known, first: 0, digests, wait_ms, accepts_hashes: true };
        let mut update = self.ask_primary(&question).await?;
        // Any change made while the remaining pages are fetched has a higher index.
        let index = update.index;
        let mut held_back = None;
        loop {
            let changes = update.changes(self.replica.state().acl(), current_timestamp())?;
            for change in changes {
                held_back = self.write_change(term, change).await?.or(held_back);
            }
            let Some(next) = update.next else { break };
            (question.known, question.first) = (Index(0), next);
            update = self.ask_primary(&question).await?;
        }
        let is_former_primary = |acl: &AclTable| acl.bootstrapped() > Index(0) && acl.secrets_hashed().is_none();
        if is_former_primary(self.replica.state().acl()) {
            let command = Command::Acl(Box::new(AclChange::HashGlobalSecrets));
            match self.replica.propose_as_leader(term, &Authority::unrestricted(), command).await {
                // Tried again after the next replication.
                Ok(_) | Err(Error::NotUnderstood { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(servers) = held_back {
            bail!("new tokens are not replicated until these servers are upgraded: {servers}");
        }
        let (own_index, digests) = self.own_digests(synced).await?;
        Ok(SyncPoint { index, own_index, digests })
    }

    async fn ask_primary(&self, question: &AclCopyRequest) -> Result<AclUpdate, CallError> {
        let authority = (self.token)().map_or(Authority::Unrestricted, Authority::Bearer);
        self.forwarder.fetch_acl_update(&self.primary, question, &authority).await
    }

    /// Returns the index and digests of the local ACLs, recomputing the digests only after a change.
    async fn own_digests(&self, synced: Option<&SyncPoint>) -> anyhow::Result<(Index, AclDigests)> {
        let state = self.replica.state();
        let index = state.index_of(&Topic::Acl);
        if let Some(point) = synced.filter(|point| point.own_index == index) {
            return Ok((index, point.digests.clone()));
        }
        Ok((index, tokio::task::spawn_blocking(move || AclDigests::new(state.acl())).await?))
    }

    /// Writes a change with hashed secrets. While some servers cannot store those, it writes as much as they can, and
    /// returns their names if something was left out.
    async fn write_change(&self, term: u64, change: AclChange) -> anyhow::Result<Option<String>> {
        let AclChange::Copy { put: received, mut removed } = change else { bail!("unexpected change: {change:?}") };
        let put = received.iter().map(|object| object.with_hashed_secret().into_owned()).collect();
        let held_back_by = match self.propose_copy(term, put, removed.clone()).await.map_err(anyhow::Error::downcast) {
            Ok(()) => return Ok(None),
            Err(Ok(Error::NotUnderstood { held_back_by, .. })) => held_back_by,
            Err(Ok(error)) => return Err(error.into()),
            Err(Err(error)) => return Err(error),
        };
        let (state, mut put, mut is_complete) = (self.replica.state(), Vec::new(), true);
        for object in &received {
            let storable = for_older_servers(object, state.acl());
            is_complete &= storable.is_some();
            // A token that was recreated with another secret must not stay valid with the previous one.
            if storable.is_none() && state.acl().object(&object.key()).is_some() {
                removed.push(object.key());
            }
            put.extend(storable);
        }
        if !put.is_empty() || !removed.is_empty() {
            self.propose_copy(term, put, removed).await?;
        }
        Ok((!is_complete).then_some(held_back_by))
    }

    async fn propose_copy(&self, term: u64, put: Vec<AclObject>, removed: Vec<AclKey>) -> anyhow::Result<()> {
        let counts = (put.len(), removed.len());
        let command = Command::Acl(Box::new(AclChange::Copy { put, removed }));
        let outcome = self.replica.propose_as_leader(term, &Authority::unrestricted(), command).await?;
        if let CommandOutcome::Refused(refusal) = outcome {
            bail!("local state rejected the replicated ACLs: {refusal:?}");
        }
        info!(from = %self.primary, changed = counts.0, removed = counts.1, "replicated ACL changes");
        Ok(())
    }

    fn note_success(&self, index: Index) {
        if self.status.load().current_error().is_some() {
            info!(from = %self.primary, "ACL replication recovered");
        }
        self.status.update(|status| (status.index, status.last_success) = (index, Some(current_timestamp())));
    }

    fn note_failure(&self, error: &str) {
        if self.status.load().current_error() != Some(error) {
            warn!(from = %self.primary, error, "ACL replication failed; previously replicated ACLs stay in effect");
        }
        self.status.update(|status| status.last_error = Some((current_timestamp(), error.to_owned())));
    }
}

/// Returns a received object in a form that servers of older versions can store, if there is one. A token that is
/// already stored in plaintext keeps that secret, so that changes of its permissions still apply.
fn for_older_servers(object: &AclObject, here: &AclTable) -> Option<AclObject> {
    if object.feature_level() < FeatureLevel::HASHED_SECRETS {
        return Some(object.clone());
    }
    let AclObject::Token(token) = object else { return None };
    let held = here.token(&token.accessor).filter(|held| held.secret.hash() == token.secret.hash())?;
    Some(AclObject::Token(AclToken { secret: held.secret.clone(), ..token.clone() }))
}

#[cfg(test)]
mod tests;
