//! ACL replication. The leader of each secondary datacenter copies policies, roles and global tokens from the primary,
//! storing secrets as hashes.
//!
//! ```text
//!  leader ─▶ fetch a delta ───▶ check origin ─▶ write ─▶ wait for a change or a request ─▶ fetch a delta ─▶ …
//!                  ▲                 │ refused                  │ no response
//!                  └──── backoff ◀───┴──────────────────────────┘
//! ```
//!
//! While the primary datacenter is unreachable, or its data has another origin, the replicated data stays in effect.

mod consul;
mod status;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use tribune_core::acl::{AclBatch, AclChange, TokenSecret};
use tribune_core::federation::{ClusterId, FederationChange};
use tribune_core::state::{AclCopier, AclStamp, AclTable, InvalidAclDelta};
use tribune_core::{Authority, Backoff, CallError, Command, CommandOutcome, DatacenterName, Index, State, Topic};
use tribune_federation::{AclCopyRequest, AclUpdate, AdmissionWriter, Forwarder, WanTopology};
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};
use tribune_rpc::CallRequest as _;

use super::acl_primary::run_for_each_primary;
use super::current_timestamp;

pub(crate) use consul::{ConsulAclSource, MigratingAclSource};
pub(crate) use status::{SharedReplicationStatus, record_replication_gauges};

/// Minimum wait time of the blocking query to the primary. It grows with the heartbeat interval of the links, and
/// bounds the age of the last success while replication is healthy.
const QUERY_WAIT_MIN: Duration = Duration::from_secs(10);

/// Time beyond the wait of a call after which replication is reported as stalled.
const STALL_AFTER: Duration = Duration::from_secs(10);

/// Maximum time between checks whether the local data has diverged. They cause no traffic, and a restore causes one.
const DIVERGENCE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum time between updates that no write is waiting for. More frequent changes are batched.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Initial backoff after a failure. Doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// Maximum backoff after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Returns the current replication token, if any (`acl.tokens.replication`). It can change at any time.
pub(crate) type ReplicationToken = Arc<dyn Fn() -> Option<TokenSecret> + Send + Sync>;

/// Replicates ACLs from the primary datacenter while this server is the leader of a secondary.
pub(crate) struct AclReplicator {
    pub(crate) replica: Replica,
    pub(crate) forwarder: Forwarder,
    pub(crate) topology: Arc<dyn WanTopology>,
    pub(crate) own: DatacenterName,
    /// The primary until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    pub(crate) token: ReplicationToken,
    pub(crate) status: SharedReplicationStatus,
    /// Set if this server has a `takeover` block.
    pub(crate) consul: Option<ConsulAclSource>,
}

/// Writes admissions to the log of the primary datacenter.
pub(crate) struct ReplicaAdmissionWriter(pub(crate) Replica);

impl AdmissionWriter for ReplicaAdmissionWriter {
    fn write_admission(&self, change: AclChange) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            self.0.propose(&Authority::unrestricted(), Command::Acl(Box::new(change))).await?;
            Ok(())
        })
    }
}

/// Replication from one primary during one term of leadership.
struct ReplicationRun<'a> {
    replicator: &'a AclReplicator,
    replica: &'a Replica,
    primary: DatacenterName,
    term: &'a LeaderTerm,
}

impl LeaderDuty for AclReplicator {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        let replicate = |primary| self.replicate(term, primary);
        Box::pin(run_for_each_primary(&self.replica, &self.configured_primary, replicate))
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.status.update(|status| status.is_running = false) })
    }
}

impl AclReplicator {
    async fn replicate(&self, term: &LeaderTerm, primary: DatacenterName) {
        let is_secondary = primary != self.own;
        self.status.set_source(&primary);
        self.status.update(|status| status.is_running = is_secondary);
        if is_secondary {
            let run = ReplicationRun { replicator: self, replica: &self.replica, primary, term };
            match &self.consul {
                Some(source) => Box::pin(run.follow_either_product(source)).await,
                None => run.follow_primary().await,
            }
        }
    }
}

impl ReplicationRun<'_> {
    /// Never returns.
    async fn follow_primary(&self) {
        let status = &self.replicator.status;
        let mut copier = AclCopier::default();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let request = status.latest_request();
            let error = match self.copy_changes(&mut copier).await {
                Ok(synced) => {
                    self.note_success(synced.index());
                    status.serve_requests_up_to(request);
                    backoff.reset();
                    match self.wait_until_due(&synced, request).await {
                        Ok(()) => continue,
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            self.note_failure(&format!("{error:#}"));

            // A write waits for a lost connection to recover, but not for an operator.
            if !matches!(error.downcast_ref::<CallError>(), Some(CallError::NotSent(_) | CallError::Unknown(_))) {
                status.serve_requests_up_to(request);
            }
            self.back_off(&mut backoff, request).await;
        }
    }

    /// Waits after a failure. A comparison that is requested after `request` shortens the wait.
    async fn back_off(&self, backoff: &mut Backoff, request: u64) {
        sleep(UPDATE_INTERVAL_MIN).await;
        let rest = backoff.next_delay().saturating_sub(UPDATE_INTERVAL_MIN);
        let _ = tokio::time::timeout(rest, self.replicator.status.wait_for_request_after(request)).await;
    }

    /// Waits until either side has changed since `synced`, or a comparison is requested after `request`.
    async fn wait_until_due(&self, synced: &AclStamp, request: u64) -> anyhow::Result<()> {
        tokio::select! {
            () = self.replicator.status.wait_for_request_after(request) => Ok(()),
            changed = self.wait_for_primary(synced) => changed,
            () = self.wait_for_divergence(synced) => Ok(()),
        }
    }

    async fn wait_for_primary(&self, known: &AclStamp) -> anyhow::Result<()> {
        loop {
            sleep(UPDATE_INTERVAL_MIN).await;
            let wait = self.replicator.topology.heartbeat_interval().max(QUERY_WAIT_MIN);
            let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
            let request = AclCopyRequest::Wait { known: known.clone(), wait_ms };
            if self.fetch_from_primary(&request).await?.stamp != *known {
                return Ok(());
            }
            self.note_success(known.index());
        }
    }

    async fn wait_for_divergence(&self, synced: &AclStamp) {
        loop {
            sleep(UPDATE_INTERVAL_MIN).await;
            let state = self.replica.state();
            if is_former_primary(state.acl()) || state.acl_stamp_as_secondary() != *synced {
                return;
            }
            let seen = state.index_of(&Topic::GlobalAcl);
            drop(state);
            self.replica.changed(&Topic::GlobalAcl, seen, Instant::now() + DIVERGENCE_CHECK_INTERVAL).await;
        }
    }

    /// Fetches the differences from the primary without blocking, writes them, and returns the stamp of both sides.
    /// After a failed call, `copier` resumes a full pass, so that it ends even over a link that keeps breaking.
    async fn copy_changes(&self, copier: &mut AclCopier) -> anyhow::Result<AclStamp> {
        let stamp = loop {
            let request = AclCopyRequest::Fetch(copier.query(&self.replica.state()));
            let AclUpdate { stamp, delta, .. } = self.fetch_from_primary(&request).await?;
            let batches = copier.accept(delta.ok_or(InvalidAclDelta)?, &self.replica.state())?;
            for batch in batches {
                if let Err(error) = self.write_batch(batch).await {
                    *copier = AclCopier::default();
                    return Err(error);
                }
            }
            if !copier.is_in_pass() {
                break stamp;
            }
            debug!(from = %self.primary, "continuing a full pass over the ACLs of the primary datacenter");
        };

        if self.replica.state().acl_stamp_as_secondary() != stamp {
            bail!("the replicated ACLs do not match the checksum of {}; comparing all of them again", self.primary);
        }
        if is_former_primary(self.replica.state().acl()) {
            self.propose(Command::Acl(Box::new(AclChange::HashGlobalSecrets))).await?;
        }
        Ok(stamp)
    }

    /// Returns a response of the primary if its origin is acceptable, after recording that origin.
    async fn fetch_from_primary(&self, request: &AclCopyRequest) -> anyhow::Result<AclUpdate> {
        let AclReplicator { forwarder, token, status, .. } = self.replicator;
        let authority = token().map_or(Authority::Unrestricted, Authority::Bearer);
        let call = forwarder.fetch_acl_update(&self.primary, request, &authority);
        let report = || self.note_failure("stalled: the response of the primary datacenter is overdue");
        let response = report_if_late(call, request.wait().unwrap_or_default() + STALL_AFTER, report).await;
        status.update(|status| status.source_origin = response.as_ref().ok().map(|it| it.origin.clone()));
        let update = response.map_err(|error| self.explain_call_error(error))?;
        self.adopt_origin(&update.origin).await?;
        Ok(update)
    }

    /// Adds advice if the link has rejected the primary because another cluster has taken its name.
    fn explain_call_error(&self, error: CallError) -> anyhow::Error {
        if matches!(error, CallError::Refused(_)) && self.replicator.topology.is_name_contested(&self.primary) {
            return anyhow!("{}; {}", error.reason(), self.advice(&self.replica.state()));
        }
        error.into()
    }

    async fn adopt_origin(&self, offered: &ClusterId) -> anyhow::Result<()> {
        let state = self.replica.state();
        if !state.accepts_acl_origin(offered) {
            bail!("the ACLs of {} come from another cluster ({offered}): {}", self.primary, self.advice(&state));
        }

        if state.federation().acl_origin() != Some(offered) {
            self.propose(Command::Federation(Box::new(FederationChange::SetAclOrigin(offered.clone())))).await?;
        }
        Ok(())
    }

    fn advice(&self, state: &State) -> String {
        let own = &self.replicator.own;
        let primary = &self.primary;
        if state.has_own_acl_data(own) {
            return format!(
                "to replace the policies, roles and global tokens of {own} with those of the primary, run \
                 `tribune federation add -replace-acls {primary}` on a server of {own}"
            );
        }
        format!(
            "restore the primary's snapshot or, on a server of {own}, promote this datacenter with `tribune \
             federation primary {own}` or discard this replica with `tribune federation add -replace-acls {primary}`"
        )
    }

    /// Proposes a command, unless a promotion has replaced the primary while this server waited.
    async fn propose(&self, command: Command) -> anyhow::Result<CommandOutcome> {
        if *self.replica.state().federation().primary(&self.replicator.configured_primary) != self.primary {
            bail!("{} is no longer the primary datacenter", self.primary);
        }
        Ok(self.term.propose(command).await?)
    }

    async fn write_batch(&self, batch: AclBatch) -> anyhow::Result<()> {
        let changed = batch.put.len();
        let removed = batch.removed.len();
        let command = Command::Acl(Box::new(AclChange::Replicate(Box::new(batch))));
        if let CommandOutcome::Refused(refusal) = self.propose(command).await? {
            bail!("local state rejected the replicated ACLs: {refusal:?}");
        }
        info!(from = %self.primary, changed, removed, "replicated ACL changes");
        Ok(())
    }

    fn note_success(&self, index: Index) {
        if self.replicator.status.load().current_error().is_some() {
            info!(from = %self.primary, "ACL replication recovered");
        }
        self.replicator
            .status
            .update(|status| (status.index, status.last_success) = (index, Some(current_timestamp())));
    }

    fn note_failure(&self, error: &str) {
        if self.replicator.status.load().current_error() != Some(error) {
            warn!(from = %self.primary, error, "ACL replication failed; previously replicated ACLs stay in effect");
        }
        self.replicator.status.update(|status| status.last_error = Some((current_timestamp(), error.to_owned())));
    }
}

/// Awaits a call, and reports once it has taken `limit`. It is not canceled, because a slow link may still complete it.
async fn report_if_late<T>(call: impl Future<Output = T>, limit: Duration, report: impl FnOnce()) -> T {
    let mut call = pin!(call);
    if let Ok(response) = tokio::time::timeout(limit, &mut call).await {
        return response;
    }
    report();
    call.await
}

/// Returns whether a datacenter still has the plaintext secrets from its time as a primary.
fn is_former_primary(acl: &AclTable) -> bool {
    acl.bootstrapped() > Index(0) && acl.secrets_hashed().is_none()
}

#[cfg(test)]
mod tests;
