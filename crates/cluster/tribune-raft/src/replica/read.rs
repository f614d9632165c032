//! Reads and their consistency modes: linearizable by read index or leader lease, or stale.
//!
//! Only reads may rely on the leader's lease. Code that decides the outcome of a write calls
//! `Replica::confirmed_state`, and a proposal that skips the log calls `Replica::settled_state`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, LinearizerOption, RaftMetrics, ReadPolicy};
use tokio::time::Instant;
use tribune_core::{ReadConsistency, State};

use super::Replica;
use super::leader_confirmation::leads_in_own_term;
use crate::config::READ_LEASE;
use crate::error::Error;
use crate::faults::Fault;
use crate::transport::RaftMethod;
use crate::types::TypeConfig;
use crate::wire::{ReadIndexCall, ReadIndexReply};

/// Delay between attempts while there is no leader. A leader change ends it early.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What the index of a read must cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadIndexKind {
    /// Every acknowledged write, if the leader's lease is right.
    Leased,
    /// Every acknowledged write.
    Confirmed,
    /// Also every entry that the leader has not committed yet.
    Settled,
}

/// The outcome of a read-index request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadIndexOutcome {
    /// The read may proceed once the log is applied up to this index.
    From(u64),
    /// No leader responded.
    NoLeader,
    /// This replica has stopped.
    Stopped,
}

impl Replica {
    /// Returns this server's latest state for its own decisions, such as resolving tokens. Clients get
    /// [`Replica::read`], which also waits for a server that has just started.
    ///
    /// Returns `None` if the server started with an empty disk and has not caught up with a leader yet, because it
    /// would wrongly report everything as not found.
    pub fn stale_state(&self) -> Option<Arc<State>> {
        self.0.is_readable.load(Ordering::Acquire).then(|| self.state())
    }

    /// Returns a state that satisfies `consistency`. Waits for a leader up to the hold timeout.
    pub async fn read(&self, consistency: ReadConsistency) -> Result<Arc<State>, Error> {
        if consistency == ReadConsistency::Stale {
            self.pass_gate(&self.0.gate.log).await?;
            return Ok(self.state());
        }
        if consistency == ReadConsistency::Consistent {
            return Box::pin(self.read_consistent()).await;
        }
        if self.can_read_locally(false) || Fault::StaleServedAsDefault.is_planted() {
            return Ok(self.state());
        }
        // The slow path is boxed to keep the fast-path future small.
        self.read_with_read_index(ReadIndexKind::Leased).await
    }

    /// Returns a state with every write that was acknowledged before the call, confirmed by a quorum and not by a
    /// clock.
    ///
    /// Any code that decides the outcome of a write without the log must use at least this: a no-op, a rejection,
    /// a session renewal.
    pub async fn confirmed_state(&self) -> Result<Arc<State>, Error> {
        if self.can_read_locally(true) {
            return Ok(self.state());
        }
        self.read_with_read_index(ReadIndexKind::Confirmed).await
    }

    /// Like [`Self::confirmed_state`], but first waits for the entries that are in the leader's log.
    ///
    /// A caller may have given up on one of them, and correct it with another write. If that were decided first, it
    /// would be skipped as a no-op, and the earlier one would take effect after it.
    pub(super) async fn settled_state(&self) -> Result<Arc<State>, Error> {
        self.read_with_read_index(ReadIndexKind::Settled).await
    }

    /// Performs a consistent read and records its latency as Consul does.
    async fn read_consistent(&self) -> Result<Arc<State>, Error> {
        let started = Instant::now();
        let state = self.confirmed_state().await;
        metrics::histogram!("rpc.consistentRead").record(started.elapsed().as_secs_f64() * 1e3);
        state
    }

    pub(super) fn read_with_read_index(&self, kind: ReadIndexKind) -> BoxFuture<'_, Result<Arc<State>, Error>> {
        Box::pin(async move {
            let batcher = match kind {
                ReadIndexKind::Leased => &self.0.lease_reads,
                ReadIndexKind::Confirmed => &self.0.quorum_reads,
                ReadIndexKind::Settled => &self.0.settled_reads,
            };
            let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
            loop {
                let read_index = batcher.next_result(|| self.request_read_index(kind));
                match tokio::time::timeout_at(deadline, read_index).await {
                    Ok(ReadIndexOutcome::From(index)) => {
                        if !Fault::ReadBeforeApplied.is_planted() {
                            self.wait_applied(index, deadline).await?;
                        }
                        self.mark_caught_up();
                        return Ok(self.state());
                    }
                    Ok(ReadIndexOutcome::Stopped) => return self.state_after_stop(),
                    Ok(ReadIndexOutcome::NoLeader) => self.wait_to_retry(deadline).await?,
                    Err(_) => return Err(Error::NoLeader(self.0.config.rpc_hold_timeout)),
                }
            }
        })
    }

    /// Requests the read index from the leader: the index that must be applied to match the leader's state.
    async fn request_read_index(&self, kind: ReadIndexKind) -> ReadIndexOutcome {
        let confirmed = kind != ReadIndexKind::Leased;
        let settled = kind == ReadIndexKind::Settled;
        let Some(leader) = self.remote_leader() else {
            let outcome = self.read_index_as_leader(confirmed).await;
            return if settled { self.settle_read_index(outcome).await } else { outcome };
        };
        if self.has_stopped() {
            return ReadIndexOutcome::Stopped;
        }
        // A commit may take as long as any write.
        let until = Instant::now() + if settled { self.0.config.rpc_hold_timeout } else { self.read_index_timeout() };
        let request = ReadIndexCall { confirmed, settled };
        let mut call = std::pin::pin!(self.0.client.call(&leader, RaftMethod::ReadIndex, request, until));
        loop {
            match tokio::time::timeout(RETRY_PAUSE, &mut call).await {
                Ok(Ok(ReadIndexReply::Index(index))) => return ReadIndexOutcome::From(index),
                // A slow leader is worth waiting for until it has been replaced.
                Err(_) if self.remote_leader().as_ref() == Some(&leader) => {}
                Ok(Ok(ReadIndexReply::NotLeader) | Err(_)) | Err(_) => return ReadIndexOutcome::NoLeader,
            }
        }
    }

    /// Returns the timeout for a read index, which waits for the quorum round in progress and then for its own.
    fn read_index_timeout(&self) -> Duration {
        self.0.config.contact_timeout() * 2
    }

    /// Returns the read index for another server. Requests from all servers share one quorum round.
    pub(super) async fn read_index_for_others(&self, confirmed: bool) -> ReadIndexOutcome {
        if self.is_certain_leader(confirmed) {
            ReadIndexOutcome::From(self.0.network.visible_index.get())
        } else {
            self.0.quorum_reads_for_others.next_result(|| self.read_index_as_leader(true)).await
        }
    }

    /// Determines the read index on the leader. Without a valid lease it contacts a quorum, even if `confirmed` is
    /// false.
    async fn read_index_as_leader(&self, confirmed: bool) -> ReadIndexOutcome {
        // openraft logs an error if it is called after shutdown.
        if self.has_stopped() {
            return ReadIndexOutcome::Stopped;
        }

        let skips_confirmation = Fault::ConfirmationLeftOut.is_planted() && self.is_leader_now();
        if skips_confirmation || self.is_certain_leader(confirmed) {
            return ReadIndexOutcome::From(self.0.network.visible_index.get());
        }

        metrics::counter!("raft.verify_leader").increment(1);
        if let Some(index) = self.confirmed_read_index().await {
            return ReadIndexOutcome::From(index);
        }

        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.read_index_timeout());
        match self.0.raft.get_read_linearizer(option).await {
            Ok(linearizer) => ReadIndexOutcome::From(linearizer.read_log_id().index()),
            Err(RaftError::Fatal(_)) => ReadIndexOutcome::Stopped,
            Err(RaftError::APIError(_)) => ReadIndexOutcome::NoLeader,
        }
    }

    /// Raises the leader's read index to the end of its log, once that is committed.
    pub(super) async fn settle_read_index(&self, outcome: ReadIndexOutcome) -> ReadIndexOutcome {
        let ReadIndexOutcome::From(index) = outcome else { return outcome };
        let (term, last) = {
            let metrics = self.0.metrics.borrow_watched();
            (metrics.current_term, metrics.last_log_index.unwrap_or(0))
        };
        let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
        loop {
            match self.wait_applied(last, Instant::now() + RETRY_PAUSE).await {
                Ok(()) => return ReadIndexOutcome::From(index.max(last)),
                // The next leader may have a shorter log, so the caller must ask that one.
                Err(Error::Lags(_)) if self.leads_in(term) && Instant::now() < deadline => {}
                Err(_) => return ReadIndexOutcome::NoLeader,
            }
        }
    }

    /// Waits until this server has applied the log up to `index`.
    pub(super) async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), Error> {
        let mut applied = self.0.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped_error()),
            Err(_) => Err(Error::Lags(self.0.config.rpc_hold_timeout)),
        }
    }

    /// Returns whether this server's state is recent enough without waiting for anything.
    fn can_read_locally(&self, confirmed: bool) -> bool {
        self.is_certain_leader(confirmed)
            && (self.0.network.visible_index.get() <= *self.0.applied.borrow() || Fault::LeaderReadsBehind.is_planted())
    }

    /// Returns whether this server is the leader, has applied an entry of its own term, and can rule out a later leader
    /// locally: it is the only voter, or `confirmed` is false and its lease is valid.
    ///
    /// Everything that was acknowledged or read before the call is then at or below the visible index.
    fn is_certain_leader(&self, confirmed: bool) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        leads_in_own_term(&metrics)
            && (self.0.revoked_lease_term.load(Ordering::SeqCst) < metrics.current_term
                || Fault::LeaseKeptInTransfer.is_planted())
            && (self.is_sole_voter(&metrics) || (!confirmed && self.is_lease_valid(&metrics)))
    }

    /// The metrics may be one update behind openraft and are never ahead of it, so this errs on the safe side.
    pub(super) fn is_lease_valid(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let acknowledged = metrics.last_quorum_acked.as_ref();
        acknowledged.is_some_and(|at| self.0.lease_clock.measure(at.elapsed()) < READ_LEASE)
            || Fault::LeaseWithoutEnd.is_planted()
    }

    /// Serves a read after a storage error has stopped this replica. Only a sole voter is certain to have every
    /// acknowledged write; any other server may lack newer ones.
    fn state_after_stop(&self) -> Result<Arc<State>, Error> {
        let by_storage = {
            let metrics = self.0.metrics.borrow_watched();
            matches!(metrics.running_state, Err(Fatal::StorageError(_))) && self.is_sole_voter(&metrics)
        };
        if by_storage && self.0.has_recovered.load(Ordering::Acquire) {
            return Ok(self.state());
        }
        Err(self.stopped_error())
    }

    /// Returns how long a request waits for a leader.
    pub fn hold_timeout(&self) -> Duration {
        self.0.config.rpc_hold_timeout
    }

    /// Waits for a change of leader or role, or for a short delay. Fails once the deadline has passed.
    pub async fn wait_to_retry(&self, deadline: Instant) -> Result<(), Error> {
        if Instant::now() >= deadline {
            return Err(Error::NoLeader(self.0.config.rpc_hold_timeout));
        }
        let mut servers = self.0.raft.server_metrics();
        // The metrics also change with every request from the leader, which is no reason to retry.
        let leadership = |servers: &RaftServerMetrics<TypeConfig>| (servers.vote, servers.state);
        let before = leadership(&servers.borrow_watched());
        let changed = servers.wait_until(|servers| leadership(servers) != before);
        let until = deadline.min(Instant::now() + RETRY_PAUSE);
        match tokio::time::timeout_at(until, changed).await {
            Ok(Err(_)) => Err(self.stopped_error()),
            // Either way the caller tries again.
            Ok(Ok(_)) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tribune_core::NodeName;

    use super::*;
    use crate::config::{Config, ReplicaStorage, ServerInfo};

    async fn start_alone() -> Replica {
        let name = NodeName::new("server").unwrap();
        let server = ServerInfo { id: "server".into(), name, address: ([127, 0, 0, 1], 8300).into() };
        let config = Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, server) };
        Replica::start(config).await.unwrap()
    }

    #[tokio::test]
    async fn cancelled_reads_and_reads_after_an_orderly_stop_log_no_error() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let writer = Arc::new(log.reopen().unwrap());
        let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
        // With a single subscriber, tracing caches a callsite as disabled if another thread reaches it first.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
        let replica = start_alone().await;
        assert!(replica.current_vote().now_or_never().is_none());
        replica.current_vote().await.unwrap();
        replica.shutdown().await;
        for consistency in [ReadConsistency::Default, ReadConsistency::Consistent] {
            assert!(matches!(replica.read(consistency).await, Err(Error::Stopped(_))));
        }
        let logged = std::fs::read_to_string(log.path()).unwrap();
        assert!(!logged.contains("ERROR"), "{logged}");
    }

    #[tokio::test]
    async fn lagging_server_reports_lag_instead_of_no_leader() {
        let replica = start_alone().await;
        let hold = replica.0.config.rpc_hold_timeout;
        let applied = *replica.0.applied.borrow();
        assert_eq!(replica.wait_applied(applied, Instant::now()).await, Ok(()));
        assert_eq!(replica.wait_applied(applied + 1, Instant::now()).await, Err(Error::Lags(hold)));
        replica.shutdown().await;
    }
}
