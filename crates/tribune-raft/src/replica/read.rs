//! Reads and their consistency: linearizable by read index or by the leader's lease, or stale.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::{Instant as _, RaftMetrics, ReadPolicy};
use tokio::time::Instant;
use tribune_core::{ReadConsistency, State};

use super::Replica;
use super::leader_confirmation::leads_in_own_term;
use crate::error::Error;
use crate::faults::Fault;
use crate::transport::RaftMethod;
use crate::types::TypeConfig;
use crate::wire::{ReadIndexCall, ReadIndexReply};

/// Time between two attempts while there is no leader, unless the leader changes earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The outcome of a read-index request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadIndexOutcome {
    /// A state that has applied the log up to this index is new enough.
    From(u64),
    /// No leader answered.
    NoLeader,
    /// This replica has stopped.
    Stopped,
}

impl Replica {
    /// The newest state this server has, however old that is, for those who answer from it.
    ///
    /// `None` while it has none: one that began with an empty disk knows nothing of its datacenter until it has
    /// caught up with a leader, and whatever it was asked for, "there is no such thing" would be wrong.
    pub fn stale_state(&self) -> Option<Arc<State>> {
        self.0.is_readable.load(Ordering::Acquire).then(|| self.state())
    }

    /// The state, at least as new as `consistency` asks for. Waits for a leader up to the hold timeout.
    pub async fn read(&self, consistency: ReadConsistency) -> Result<Arc<State>, Error> {
        if consistency == ReadConsistency::Stale
            && let Some(state) = self.stale_state()
        {
            return Ok(state);
        }
        if consistency == ReadConsistency::Consistent {
            return Box::pin(self.read_consistent()).await;
        }
        if self.can_read_locally(false) || Fault::StaleServedAsDefault.is_planted() {
            return Ok(self.state());
        }
        // In a box, so that the futures of reads that need not wait are small.
        Box::pin(self.read_after_asking(false)).await
    }

    /// Returns a state with every write that was acknowledged before the call, confirmed by a quorum and not by a clock.
    ///
    /// Whatever decides the outcome of a write without the log must use this: a no-op, a rejection, a session renewal.
    pub async fn confirmed_state(&self) -> Result<Arc<State>, Error> {
        if self.can_read_locally(true) {
            return Ok(self.state());
        }
        Box::pin(self.read_after_asking(true)).await
    }

    /// A consistent read, timed as Consul times it.
    async fn read_consistent(&self) -> Result<Arc<State>, Error> {
        let begun = Instant::now();
        let state = self.confirmed_state().await;
        metrics::histogram!("rpc.consistentRead").record(begun.elapsed().as_secs_f64() * 1e3);
        state
    }

    async fn read_after_asking(&self, confirmed: bool) -> Result<Arc<State>, Error> {
        let questions = if confirmed { &self.0.quorum_reads } else { &self.0.lease_reads };
        let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
        loop {
            let asked = questions.next_answer(|| self.request_read_index(confirmed));
            match tokio::time::timeout_at(deadline, asked).await {
                Ok(ReadIndexOutcome::From(index)) => {
                    if !Fault::ReadBeforeApplied.is_planted() {
                        self.wait_applied(index, deadline).await?;
                    }
                    return Ok(self.state());
                }
                Ok(ReadIndexOutcome::Stopped) => return self.state_after_stop(),
                Ok(ReadIndexOutcome::NoLeader) => self.wait_to_retry(deadline).await?,
                Err(_) => return Err(Error::NoLeader(self.0.config.rpc_hold_timeout)),
            }
        }
    }

    /// Asks the leader for the read index: up to there a state must have applied the log to be as new as the leader's.
    async fn request_read_index(&self, confirmed: bool) -> ReadIndexOutcome {
        let Some(leader) = self.remote_leader() else { return self.read_index_as_leader(confirmed).await };
        if self.has_stopped() {
            return ReadIndexOutcome::Stopped;
        }
        // The request may be repeated freely, so one that a dead leader does not answer is given up early.
        let until = Instant::now() + self.0.config.contact_timeout();
        let question = ReadIndexCall { confirmed };
        match self.0.client.call(&leader, RaftMethod::ReadIndex, question, until).await {
            Ok(ReadIndexReply::Index(index)) => ReadIndexOutcome::From(index),
            Ok(ReadIndexReply::NotLeader) | Err(_) => ReadIndexOutcome::NoLeader,
        }
    }

    /// The same for another server's request: those of all servers share one round to the majority.
    pub(super) async fn read_index_for_others(&self, confirmed: bool) -> ReadIndexOutcome {
        match self.is_certain_leader(confirmed) {
            true => ReadIndexOutcome::From(self.0.network.visible_index.get()),
            false => self.0.quorum_reads_for_others.next_answer(|| self.read_index_as_leader(true)).await,
        }
    }

    /// The same on the leader. Without a valid lease it asks a quorum, even if `confirmed` is false.
    async fn read_index_as_leader(&self, confirmed: bool) -> ReadIndexOutcome {
        // openraft logs an error when it is asked after its end.
        if self.has_stopped() {
            return ReadIndexOutcome::Stopped;
        }
        let unasked = Fault::ConfirmationLeftOut.is_planted() && self.is_leader_now();
        if unasked || self.is_certain_leader(confirmed) {
            return ReadIndexOutcome::From(self.0.network.visible_index.get());
        }
        metrics::counter!("raft.verify_leader").increment(1);
        if let Some(index) = self.confirmed_read_index().await {
            return ReadIndexOutcome::From(index);
        }
        match self.0.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => ReadIndexOutcome::From(linearizer.read_log_id().index()),
            Err(RaftError::Fatal(_)) => ReadIndexOutcome::Stopped,
            Err(RaftError::APIError(_)) => ReadIndexOutcome::NoLeader,
        }
    }

    /// Waits until everything up to `index` is in this server's state.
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

    /// Returns whether this server leads, has applied an entry of its own term, and knows without asking that no later
    /// leader exists: it is the only voter, or `confirmed` is false and its lease is valid.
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
    fn is_lease_valid(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let acknowledged = metrics.last_quorum_acked.as_ref();
        acknowledged.is_some_and(|at| self.0.lease_clock.measure(at.elapsed()) < self.0.config.election_timeout_min)
            || Fault::LeaseWithoutEnd.is_planted()
    }

    /// What a reader gets when this replica has stopped because of its disk. The only voter of a datacenter still has
    /// everything that was ever acknowledged; any other server may lack newer writes.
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

    /// Waits until the leader or the role of this server changes, or a short time; fails at the deadline.
    pub(crate) async fn wait_to_retry(&self, deadline: Instant) -> Result<(), Error> {
        if Instant::now() >= deadline {
            return Err(Error::NoLeader(self.0.config.rpc_hold_timeout));
        }
        let mut servers = self.0.raft.server_metrics();
        // A new receiver has not seen what it begins with; that is no change.
        let _ = servers.changed().now_or_never();
        let until = deadline.min(Instant::now() + RETRY_PAUSE);
        match tokio::time::timeout_at(until, servers.changed()).await {
            Ok(Err(_)) => Err(self.stopped_error()),
            // Either way the caller tries again.
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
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
        // With one subscriber alone, what another thread comes by first is taken for what nobody logs.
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
    async fn a_server_that_lags_does_not_say_that_there_is_no_leader() {
        let replica = start_alone().await;
        let hold = replica.0.config.rpc_hold_timeout;
        let applied = *replica.0.applied.borrow();
        assert_eq!(replica.wait_applied(applied, Instant::now()).await, Ok(()));
        assert_eq!(replica.wait_applied(applied + 1, Instant::now()).await, Err(Error::Lags(hold)));
        replica.shutdown().await;
    }
}
