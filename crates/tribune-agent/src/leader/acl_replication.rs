//! The copy of access control outside the primary datacenter: the leader of each other datacenter has policies, roles and
//! global tokens written as they are there, except that secrets are stored as hashes.
//!
//! ```text
//!  leads ─▶ ask for what differs ─▶ write it ─▶ ask for what changes ─▶ write it ─▶ …
//!                 ▲                                     │ no answer
//!                 └───────────── pause ◀────────────────┘
//! ```
//!
//! While the primary datacenter cannot be reached, the copy stays as it is and goes on counting.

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

/// How long the primary datacenter is asked to wait for a change. This is also the time after which what was changed
/// here meanwhile is set right, and how old the last success may be while all is well.
const QUERY_WAIT: Duration = Duration::from_secs(10);

/// Pause between two answers: what changes more often is copied together.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Pause after a failure; doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// Longest pause after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// What is shown to the primary datacenter, if anything is (`acl.tokens.replication`). It can change at any time.
pub(crate) type ReplicationToken = Arc<dyn Fn() -> Option<TokenSecret> + Send + Sync>;

/// How the copy is doing. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedReplicationStatus(Arc<ArcSwap<AclReplicationStatus>>);

impl SharedReplicationStatus {
    /// That of a copy which has not begun.
    pub(crate) fn new(primary: DatacenterName) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(AclReplicationStatus::new(primary))))
    }

    /// How it is now.
    pub(crate) fn load(&self) -> AclReplicationStatus {
        AclReplicationStatus::clone(&self.0.load())
    }

    fn update(&self, change: impl FnOnce(&mut AclReplicationStatus)) {
        let mut status = self.load();
        change(&mut status);
        self.0.store(Arc::new(status));
    }
}

/// Writes the gauges of a copy. All kinds of objects are copied together, but Consul has gauges for each.
pub(crate) fn record_replication_gauges(status: &AclReplicationStatus) {
    let is_healthy = status.last_success.is_some() && status.current_error().is_none();
    for kind in ["acl-policies", "acl-roles", "acl-tokens"] {
        metrics::gauge!(format!("leader.replication.{kind}.status")).set(f64::from(u8::from(is_healthy)));
        metrics::gauge!(format!("leader.replication.{kind}.index")).set(status.index.0 as f64);
    }
    let age = status.last_success.map(|success| current_timestamp().duration_since(success).as_secs_f64());
    metrics::gauge!("tribune.acl.replication_age_seconds").set(age.unwrap_or(f64::NAN));
}

/// Copies access control from the primary datacenter while this server leads.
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

/// A moment at which the copy was the same as the original.
struct SyncPoint {
    /// The index in the primary datacenter.
    index: Index,
    /// The index here, and the digests of what was here then.
    own_index: Index,
    digests: AclDigests,
}

impl AclReplicator {
    /// Copies whenever this server leads, until `stop`.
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

    /// Copies as the leader of this term. Does not end.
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
                    // Whether the primary datacenter answers again is to be known at once, not when something changes.
                    synced = None;
                    sleep(pause).await;
                    pause = (pause * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Asks for what differs, or will soon, and writes it.
    async fn copy_changes(&self, term: u64, synced: Option<&SyncPoint>) -> anyhow::Result<SyncPoint> {
        let (_, digests) = self.own_digests(synced).await?;
        // What was changed here in between is set right at once.
        let known = synced.filter(|point| point.digests == digests).map_or(Index(0), |point| point.index);
        let wait_ms = u64::try_from(QUERY_WAIT.as_millis())?;
        let mut question = AclCopyRequest { known, first: 0, digests, wait_ms, accepts_hashes: true };
        let mut update = self.ask_primary(&question).await?;
        // Whatever changes while the rest is fetched is newer than this.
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

    /// The digests of what is here, which are worked out only when that has changed.
    async fn own_digests(&self, synced: Option<&SyncPoint>) -> anyhow::Result<(Index, AclDigests)> {
        let state = self.replica.state();
        let index = state.index_of(&Topic::Acl);
        if let Some(point) = synced.filter(|point| point.own_index == index) {
            return Ok((index, point.digests.clone()));
        }
        Ok((index, tokio::task::spawn_blocking(move || AclDigests::new(state.acl())).await?))
    }

    /// Writes a change with hashed secrets. While some servers cannot store those, it writes as much as they can, and returns
    /// their names if something was left out.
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
            bail!("the copy was refused here: {refusal:?}");
        }
        info!(from = %self.primary, changed = counts.0, removed = counts.1, "access control is copied");
        Ok(())
    }

    fn note_success(&self, index: Index) {
        if self.status.load().current_error().is_some() {
            info!(from = %self.primary, "access control is copied again");
        }
        self.status.update(|status| (status.index, status.last_success) = (index, Some(current_timestamp())));
    }

    fn note_failure(&self, error: &str) {
        if self.status.load().current_error() != Some(error) {
            warn!(from = %self.primary, error, "access control is not copied; what was copied before goes on counting");
        }
        self.status.update(|status| status.last_error = Some((current_timestamp(), error.to_owned())));
    }
}

/// Returns a received object in a form that servers of older versions can store, if there is one. A token that is already
/// stored in plaintext keeps that secret, so that changes of its permissions still apply.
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
