//! The handle to this server's replica in its datacenter's Raft cluster.

mod background_tasks;
mod catalog;
mod discovery;
mod election_timer;
mod features;
mod leader_confirmation;
mod leader_rpc;
mod propose;
mod provisional;
mod quota;
mod read;
mod secret_erasure;
mod serve;
mod stalled_restore;
mod start;
mod startup_gate;
mod succession;
mod timekeeping;
mod vitals;
mod wait;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Instant as _, RaftMetrics, RaftState, ServerState};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;
use tribune_core::{Index, State, Topic, UNKNOWN_INDEX_WAIT_MAX};
use tribune_history::History;

use crate::admin::ClusterAdmin;
use crate::blocking_pool::BlockingPool;
use crate::cluster::{ClusterServer, ClusterView, LeaderStatus};
use crate::cluster_identity::ClusterIdentity;
use crate::config::{Config, ServerInfo};
use crate::disk_space::DiskSpace;
use crate::error::Error;
use crate::faults::{Lapse, LeaseClock};
use crate::history_feed::HistoryFeed;
use crate::leader_contact::LeaderContact;
use crate::leadership::LeadershipWatch;
use crate::log::LogStore;
use crate::network::{NetworkClientFactory, RaftClient};
use crate::read_index_batcher::ReadIndexBatcher;
use crate::recovery::log_recovery::LogRecovery;
use crate::restore::RestoreProgress;
use crate::snapshot::SnapshotStore;
use crate::snapshot::incoming::IncomingSnapshot;
use crate::staleness::StalenessClock;
use crate::state_hashes::StateHashes;
use crate::telemetry::raft_calls::ServedCallMetrics;
use crate::telemetry::writes::WriteMetrics;
use crate::types::{Raft, ServerNode, TypeConfig};
use crate::watches::TopicWatches;

pub(crate) use propose::WritePermit;

use background_tasks::RaftBackgroundTasks;
use features::CommonFeatures;
use leader_confirmation::leads_in_own_term;
use provisional::ProvisionalSlot;
use read::ReadIndexOutcome;
use startup_gate::StartupGate;

pub(crate) use propose::unknown_outcome_reason;
pub(crate) use start::ENTRIES_PER_PAYLOAD;

pub use discovery::DiscoveryCatalog;
pub use leader_rpc::LeaderService;
pub use serve::ServeError;

/// One server's copy of its datacenter's state, replicated by Raft. Cheap to clone; all clones refer to the same
/// replica.
#[derive(Debug, Clone)]
pub struct Replica(pub(crate) Arc<dyn ErasedReplica>);

/// Hides the fields of [`ReplicaInner`] from the compiler's proofs of `Send` and `Sync`. Such a proof visits every type
/// that a field can reach, and is repeated many times for each HTTP handler and each future that holds a [`Replica`].
pub(crate) trait ErasedReplica: std::fmt::Debug + Send + Sync {
    fn inner(&self) -> &ReplicaInner;
}

impl ErasedReplica for ReplicaInner {
    fn inner(&self) -> &ReplicaInner {
        self
    }
}

impl std::ops::Deref for dyn ErasedReplica {
    type Target = ReplicaInner;

    fn deref(&self) -> &ReplicaInner {
        self.inner()
    }
}

pub(crate) struct ReplicaInner {
    pub(crate) config: Config,
    pub(crate) id: u64,
    pub(crate) raft: Raft,
    pub(crate) identity: Arc<ClusterIdentity>,
    pub(crate) client: RaftClient,
    pub(crate) offload: BlockingPool,
    /// openraft's metrics.
    pub(crate) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    pub(crate) log: LogStore,
    published: Arc<ArcSwap<State>>,
    provisional: ProvisionalSlot,
    watches: Arc<TopicWatches>,
    applied_term: watch::Receiver<u64>,
    /// The last entry in the published state.
    applied: watch::Receiver<u64>,
    /// Permits for pending proposals: those in this server's log, and those forwarded to the leader.
    proposals: Arc<Semaphore>,
    forwarded_proposals: Arc<Semaphore>,
    /// Read-index batchers: one for each kind of read, and a quorum-confirmed one on behalf of other servers.
    lease_reads: ReadIndexBatcher<ReadIndexOutcome>,
    quorum_reads: ReadIndexBatcher<ReadIndexOutcome>,
    settled_reads: ReadIndexBatcher<ReadIndexOutcome>,
    quorum_reads_for_others: ReadIndexBatcher<ReadIndexOutcome>,
    leader_contact: LeaderContact,
    staleness: Arc<StalenessClock>,
    gate: StartupGate,
    pub(crate) network: NetworkClientFactory,
    pub(crate) recovery: LogRecovery,
    incoming: IncomingSnapshot,
    hashes: Arc<StateHashes>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    history: HistoryFeed,
    /// The servers whose state differed in this leader's last comparison.
    diverged: ArcSwap<Vec<ServerInfo>>,
    vitals: vitals::VitalsTable,
    quotas: quota::QuotaTable,
    restore_progress: RestoreProgress,
    #[cfg_attr(not(feature = "testing"), expect(dead_code, reason = "only tests inject this fault"))]
    lapse: Lapse,
    lease_clock: LeaseClock,
    /// Set after startup.
    leader_service: OnceLock<Arc<dyn LeaderService>>,
    /// Set after startup.
    command_editor: OnceLock<propose::CommandEditor>,
    background_tasks: RaftBackgroundTasks,
    write_metrics: WriteMetrics,
    served_calls: ServedCallMetrics,
    features: CommonFeatures,
    /// The last term in which this server started a leadership transfer, which invalidates its lease for that term.
    revoked_lease_term: AtomicU64,
    /// `None` when everything is in memory.
    space: Option<DiskSpace>,
    /// Whether this server's state includes all writes acknowledged before it started.
    has_recovered: AtomicBool,
    /// Whether this server has a state to serve reads from: one recovered from disk, or one that has caught up with a
    /// leader.
    pub(crate) is_readable: AtomicBool,
}

impl std::fmt::Debug for ReplicaInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("server", &self.config.server.id).finish_non_exhaustive()
    }
}

impl Replica {
    /// Returns this server's latest state, which may be arbitrarily stale, or empty if nothing has been replicated yet.
    pub fn state(&self) -> Arc<State> {
        self.0.published.load_full()
    }

    /// Returns the state of the migration from Consul. Cheaper than [`Self::state`], because every request asks.
    pub fn takeover(&self) -> tribune_core::takeover::TakeoverState {
        self.0.published.load().takeover()
    }

    /// Waits until `topic` changes after index `after`, or until the deadline `until` or shutdown. Always returns the
    /// latest state. A waiter is a parked future that is woken only when its own topic changes.
    ///
    /// An index that the local state has not reached within half a second is assumed to come from elsewhere and ends
    /// the wait: reaching it could take years, during which the client would keep its old result.
    ///
    /// The state may be stale. Blocking queries pass this future to [`Replica::read_after_wait`].
    pub async fn changed(&self, topic: &Topic, after: Index, until: Instant) -> Arc<State> {
        self.changed_in(|| self.state(), topic, after, until).await
    }

    /// Implements [`Replica::changed`] for the states that `latest` returns.
    async fn changed_in(
        &self,
        latest: impl Fn() -> Arc<State>,
        topic: &Topic,
        after: Index,
        until: Instant,
    ) -> Arc<State> {
        let state = latest();
        if state.index_of(topic) > after {
            return state;
        }

        drop(state);
        let mut subscription = self.0.watches.subscribe(topic);
        let known_until = until.min(Instant::now() + UNKNOWN_INDEX_WAIT_MAX);
        loop {
            let state = latest();
            if state.index_of(topic) > after || self.0.watches.is_closed() {
                return state;
            }
            let is_known = state.has_reached(after);
            drop(state);
            let wait_until = if is_known { until } else { known_until };
            if tokio::time::timeout_at(wait_until, subscription.notified()).await.is_err() {
                let state = latest();
                if wait_until == until || !state.has_reached(after) {
                    return state;
                }
            }
        }
    }

    /// Returns this server's view of the datacenter's servers.
    pub fn cluster(&self) -> ClusterView {
        let metrics = self.0.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let last_log = |id: &u64| {
            if *id == self.0.id {
                metrics.last_log_index
            } else {
                metrics.replication.as_ref()?.get(id)?.as_ref().map(|matched| matched.index)
            }
        };

        let mut servers: Vec<ClusterServer> = membership
            .nodes()
            .filter_map(|(id, node)| {
                let server = self.server_info(*id, node)?;
                let voter = is_settled_voter(&metrics, id);
                Some(ClusterServer { server, voter, last_log: last_log(id).map(Index) })
            })
            .collect();

        servers.sort_by(|a, b| a.server.id.cmp(&b.server.id));
        let leader = self.known_leader(&metrics);
        let is_leader = leader == Some(self.0.id);
        let leader = leader.and_then(|id| self.server_info(id, membership.get_node(&id)?));
        let position = |id: Option<u64>| Index(id.unwrap_or_default());
        ClusterView {
            leader,
            is_leader,
            servers,
            term: metrics.current_term,
            election_timeout: self.0.config.election_timeout_min,
            first_log: position(metrics.purged.map(|id| id.index + 1)),
            last_log: position(metrics.last_log_index),
            commit: position(metrics.local_committed.map(|id| id.index)),
            applied: position(metrics.last_applied.map(|id| id.index)),
            snapshot: position(metrics.snapshot.map(|id| id.index)),
            last_contact: self.last_contact(&metrics),
            diverged: if is_leader { self.0.diverged.load().to_vec() } else { Vec::new() },
            stopped: self.stop_reason(&metrics),
        }
    }

    /// Returns this server's cluster id, or `None` if it has not joined a cluster.
    pub fn cluster_id(&self) -> Option<&str> {
        Some(self.0.identity.cluster()).filter(|cluster| !cluster.is_empty())
    }

    /// Waits until this server has joined a cluster, and returns its id.
    pub async fn wait_joined(&self) -> &str {
        self.0.identity.wait_joined().await
    }

    /// Returns whether this server knows a leader and how far it is behind. Cheap enough to call on every read.
    pub fn leader_status(&self) -> LeaderStatus {
        let metrics = self.0.metrics.borrow_watched();
        LeaderStatus { known_leader: self.known_leader(&metrics).is_some(), last_contact: self.last_contact(&metrics) }
    }

    /// Returns whether this server has heard from another leader since it started, however briefly.
    pub fn has_followed_leader(&self) -> bool {
        self.0.leader_contact.elapsed().is_some()
    }

    /// Returns this server's history of changes in the datacenter.
    pub fn history(&self) -> &History {
        &self.0.history.history
    }

    /// Returns a handle for membership changes, backups and restores.
    pub fn admin(&self) -> ClusterAdmin {
        ClusterAdmin { replica: self.clone(), term: None }
    }

    /// Returns a watch on this server's leadership.
    pub fn watch_leadership(&self) -> LeadershipWatch {
        LeadershipWatch::new(self.0.raft.server_metrics(), self.0.applied_term.clone())
    }

    /// Triggers a snapshot, unless one was built within the snapshot interval. Does not wait for it.
    pub async fn trigger_snapshot(&self) -> Result<(), Error> {
        self.0.raft.trigger().snapshot().await.map_err(|_| self.stopped_error())
    }

    /// Stops the replica, flushes queued writes and closes all files. A leader transfers leadership first. Other clones
    /// of the handle still return the last state and reject all other operations.
    pub async fn shutdown(&self) {
        self.end_waits();
        self.transfer_before_shutdown().await;
        self.stop_all().await;
    }

    /// Stops as if the process were killed, except that queued writes are finished.
    #[cfg(feature = "testing")]
    pub async fn kill(&self) {
        self.stop_all().await;
    }

    /// Hashes of the states this server has had, with their indexes.
    #[cfg(feature = "testing")]
    pub fn state_hashes(&self) -> Vec<(u64, String)> {
        self.0.hashes.recent_hashes()
    }

    /// Makes only this server skip the next command.
    #[cfg(feature = "testing")]
    pub fn skip_next_command(&self) {
        self.0.lapse.skip_next_command();
    }

    /// Makes this server wait before it applies each batch of entries.
    #[cfg(feature = "testing")]
    pub fn delay_applying(&self, delay: Duration) {
        self.0.lapse.set_delay(delay);
    }

    /// Suspends or resumes the clock that measures this server's leader lease.
    #[cfg(feature = "testing")]
    pub fn suspend_lease_clock(&self, is_suspended: bool) {
        self.0.lease_clock.suspend(is_suspended);
    }

    /// Stops everything without a transfer of leadership.
    ///
    /// Boxed here, so that it is compiled in this crate.
    fn stop_all(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.0.log.stop_waiting_for_space();
            self.0.background_tasks.abort_tasks().await;
            if let Err(error) = self.0.raft.shutdown().await {
                tracing::warn!(%error, "failed to shut down Raft cleanly");
            }
            // Order matters: an incoming snapshot holds its file until it is dropped.
            let abandoned = self.0.snapshots.abandon_writing();
            self.0.incoming.clear();
            abandoned.await;
            let history = self.history().clone();
            if let Err(error) = self.0.offload.run_blocking(move || history.close()).await {
                tracing::warn!(%error, "failed to close the history cleanly");
            }
            self.0.log.close().await;
        })
    }

    /// Returns a server's identity. Uses the configuration for this server, because its membership entry may have an
    /// old address.
    pub(crate) fn server_info(&self, id: u64, node: &ServerNode) -> Option<ServerInfo> {
        if id == self.0.id { Some(self.0.config.server.clone()) } else { node.server_info() }
    }

    /// Returns the reason this replica stopped, if it has.
    fn stop_reason(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<String> {
        let fatal = metrics.running_state.as_ref().err()?;
        Some(self.describe_failure(fatal))
    }

    /// Returns whether Raft has stopped on this server.
    pub(crate) fn has_stopped(&self) -> bool {
        self.0.metrics.borrow_watched().running_state.is_err()
    }

    pub(crate) fn stopped_error(&self) -> Error {
        let reason = self.stop_reason(&self.0.metrics.borrow_watched());
        Error::Stopped(reason.unwrap_or_else(|| "it was shut down".to_owned()))
    }

    /// Reads openraft's current state. Unlike `Raft::with_raft_state`, it logs no error when the caller is cancelled,
    /// which happens whenever a request times out.
    pub(crate) async fn read_raft_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Result<T, Fatal<TypeConfig>> {
        let (sender, receiver) = oneshot::channel();
        self.0.raft.external_request(move |state| drop(sender.send(read(state)))).await?;
        receiver.await.map_err(|_| Fatal::Stopped)
    }

    /// Whether this server is the only voter of its datacenter.
    fn is_sole_voter(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        // Called on every read, so avoid `voter_ids`, which collects the voters into a set.
        let configurations = metrics.membership_config.membership().get_joint_config();
        !configurations.is_empty() && configurations.iter().all(|voters| voters.iter().eq([&self.0.id]))
    }

    /// Returns whether this server believes that it is the leader, which no quorum has confirmed.
    pub fn is_leader_now(&self) -> bool {
        self.0.metrics.borrow_watched().state == ServerState::Leader
    }

    /// Returns whether this server is the leader of `term`. It accepts writes once a quorum has responded in that term.
    fn leads_in(&self, term: u64) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        metrics.state == ServerState::Leader && metrics.current_term == term
    }

    /// Returns the leader to which this server forwards requests, if it is another server.
    pub(crate) fn remote_leader(&self) -> Option<ServerInfo> {
        let metrics = self.0.metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.0.id)?;
        let membership = metrics.membership_config.membership();
        // A server that its own log does not list at this address may be a copy of one that still runs, and would take
        // the original's node or remove its vote. A leader sends to a new address only once the old one is silent.
        if self.0.leader_contact.elapsed().is_none() {
            let entry = membership.get_node(&self.0.id).and_then(ServerNode::server_info);
            if entry.is_none_or(|entry| entry.address != self.0.config.server.address) {
                return None;
            }
        }
        membership.get_node(&leader)?.server_info()
    }

    /// Returns the leader if it is live. A leader without responses from a quorum cannot commit, and one that has been
    /// silent for longer than any election timeout is presumed dead.
    fn known_leader(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let leader = metrics.current_leader?;
        let alive = if leader == self.0.id {
            self.has_quorum(metrics)
        } else {
            self.0.leader_contact.elapsed().is_some_and(|ago| ago <= self.0.config.contact_timeout())
        };
        alive.then_some(leader)
    }

    /// Returns whether a quorum has recently responded to this leader.
    pub(crate) fn has_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        metrics.state == ServerState::Leader
            && (self.is_sole_voter(metrics)
                || quorum_ack_age(metrics).is_none_or(|silence| silence <= self.0.config.contact_timeout()))
    }

    /// Returns the staleness of this server's state. Zero on a leader in contact with a quorum.
    fn last_contact(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        if !leads_in_own_term(metrics) {
            return self.0.staleness.elapsed();
        }
        if self.is_sole_voter(metrics) {
            return Some(Duration::ZERO);
        }
        let silence = quorum_ack_age(metrics).unwrap_or_default();
        Some(if silence <= self.0.config.election_timeout_min { Duration::ZERO } else { silence })
    }

    /// Revokes the lease for the current term, because another server may now be elected at any time.
    pub(crate) fn revoke_lease(&self) {
        let term = self.0.metrics.borrow_watched().current_term;
        self.0.revoked_lease_term.fetch_max(term, Ordering::SeqCst);
    }
}

/// Returns the time since a quorum last responded to this leader, or `None` if none has yet.
fn quorum_ack_age(metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    metrics.last_quorum_acked.as_ref().map(|at| at.elapsed())
}

/// Returns whether a server is a voter regardless of the outcome of a pending membership change, whose entry may still
/// be lost.
pub(crate) fn is_settled_voter(metrics: &RaftMetrics<TypeConfig>, id: &u64) -> bool {
    let memberships = [&metrics.committed_membership_config, &metrics.membership_config];
    memberships.iter().flat_map(|one| one.membership().get_joint_config()).all(|voters| voters.contains(id))
}
