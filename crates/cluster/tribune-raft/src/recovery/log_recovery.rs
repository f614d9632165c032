//! Decides when this server may vote, and recovers a lost log.
//!
//! Raft assumes that a server remembers its votes and the entries that it acknowledged. A server with an empty disk
//! cannot tell whether it is new or was wiped, so it assumes the worst as soon as an established cluster contacts it:
//!
//! ```text
//!   blank ── votes in the bootstrap election ──────────────────────────────────────▶ Complete
//!     │                                                                               ▲    │
//!     ╰─ a cluster contacts it ▶ Lost ── has the leader's whole log ─▶ Refilled ──────╯    │
//!                                 ▲                               no later leader exists   │
//!                                 ╰──────── it lacks an entry that it acknowledged ────────╯
//! ```
//!
//! Until its log is `Complete`, a voter neither votes nor counts toward a quorum. The leader's log alone is not enough:
//! that leader may have been replaced with the help of the vote that this server forgot. The candidate knows of that
//! election, so the server queries every other voter for its term. They need not respond at the same time, and the
//! autopilot removes a dead one if the others have a quorum. A learner never counts toward a quorum, so it simply
//! catches up using a read index.
//!
//! The leader's side is [`super::refill`].

use std::collections::BTreeMap;
use std::io;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::cluster::LogRecoveryStage;
use crate::codec::{LogIdRecord, VoteRecord};
use crate::config::ServerInfo;
use crate::faults::Fault;
use crate::log::{LogStatus, LogStore};
use crate::random::random_number;
use crate::replica::{ErasedReplica, Replica};
use crate::transport::RaftMethod;
use crate::wire::{AppendEntriesReply, CurrentVoteCall, CurrentVoteReply, RefillMark};

/// Time between two attempts to finish a recovery.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The recovery state of this server.
#[derive(Debug)]
pub(crate) struct LogRecovery {
    state: Mutex<RecoveryState>,
    stage: watch::Sender<LogRecoveryStage>,
}

#[derive(Debug, Clone, Copy)]
struct RecoveryState {
    status: LogStatus,
    /// Identifies this recovery, so that a delayed request of an earlier refill is rejected.
    incarnation: u64,
    /// Whether the last leader replicated to this server as to a learner.
    is_learner: bool,
    /// Whether the server takes part in the bootstrap election. Its winner may contact it before its vote is stored.
    is_bootstrapping: bool,
}

impl LogRecovery {
    pub(crate) fn new(log: &LogStore) -> Self {
        let status = log.initial_status().unwrap_or_default();
        Self {
            state: Mutex::new(RecoveryState {
                status,
                incarnation: random_number(),
                is_learner: false,
                is_bootstrapping: false,
            }),
            stage: watch::Sender::new(stage_of(status)),
        }
    }

    /// Returns whether this server may vote, which includes starting an election.
    pub(crate) fn is_complete(&self) -> bool {
        self.state.lock().status == LogStatus::Complete
    }

    /// Records that this server is about to vote in the bootstrap election, so it has nothing to recover.
    pub(crate) fn mark_bootstrapping(&self) {
        self.state.lock().is_bootstrapping = true;
    }
}

/// Recovers the log whenever it is lost.
pub(crate) async fn run_log_recovery(inner: Weak<dyn ErasedReplica>, mut stage: watch::Receiver<LogRecoveryStage>) {
    metrics::gauge!("raft.recovering").set(f64::from(*stage.borrow() != LogRecoveryStage::Complete));
    while stage.wait_for(|stage| *stage != LogRecoveryStage::Complete).await.is_ok() {
        tracing::info!("this server has no complete Raft log; it does not vote until a leader has sent it");
        let mut terms = BTreeMap::new();
        loop {
            let Some(replica) = inner.upgrade().map(Replica).filter(|replica| !replica.has_stopped()) else {
                return;
            };
            if replica.try_finish_recovery(&mut terms).await {
                break tracing::info!("the Raft log is complete; this server can vote");
            }
            drop(replica);
            // Retry on either a stage change or the timeout.
            let _ = timeout(RETRY_INTERVAL, stage.changed()).await;
        }
    }
}

impl Replica {
    /// Returns a watch on this server's log recovery stage.
    pub fn watch_log_recovery(&self) -> watch::Receiver<LogRecoveryStage> {
        self.0.recovery.stage.subscribe()
    }

    /// Marks the log as lost if it has never held anything. Must be called before a request of an established cluster
    /// is processed.
    pub(crate) async fn mark_blank_log_lost(&self) -> Result<(), io::Error> {
        let is_blank = |state: &RecoveryState| {
            state.status == LogStatus::Complete && !state.is_bootstrapping && self.0.log.is_blank()
        };
        self.change_log_status(LogStatus::Lost, is_blank).await.map(drop)
    }

    /// Marks the log as lost because it lacks an entry that this server has acknowledged.
    pub(crate) async fn mark_reverted_log_lost(&self) -> Result<(), io::Error> {
        if self.change_log_status(LogStatus::Lost, |state| state.status == LogStatus::Complete).await? {
            tracing::error!("the Raft log lacks acknowledged entries; was the data directory restored from a copy?");
        }
        Ok(())
    }

    /// Returns the response to an ordinary append if this server must not acknowledge it.
    pub(crate) fn request_refill(&self, is_voter: bool) -> Option<AppendEntriesReply> {
        let mut state = self.0.recovery.state.lock();
        state.is_learner = !is_voter;
        (is_voter && state.status != LogStatus::Complete).then(|| {
            let committed = self.0.metrics.borrow_watched().local_committed;
            AppendEntriesReply::NeedsRefill {
                incarnation: state.incarnation,
                committed: committed.as_ref().map(Into::into),
            }
        })
    }

    /// Records that the log matches that of `leader` up to `last`, which may end the refill.
    pub(crate) async fn advance_refill(
        &self,
        leader: VoteRecord,
        refill: RefillMark,
        last: Option<LogIdRecord>,
    ) -> Result<(), io::Error> {
        let ends_refill = |state: &RecoveryState| {
            let is_new = match state.status {
                LogStatus::Complete => false,
                LogStatus::Lost => true,
                LogStatus::Refilled(earlier) => earlier.term < leader.term,
            };
            is_new && state.incarnation == refill.incarnation && last.is_some_and(|last| last.index >= refill.end.index)
        };
        self.change_log_status(LogStatus::Refilled(leader), ends_refill).await.map(drop)
    }

    /// Stores the current status, which distinguishes the log from a new file.
    pub(crate) async fn save_log_status(&self) -> Result<(), io::Error> {
        let saved = {
            let state = self.0.recovery.state.lock();
            self.0.log.save_status(state.status)
        };
        saved.await
    }

    /// Sets the status if `condition` holds, and returns whether it did once the status is durable.
    ///
    /// The new status takes effect immediately. That is safe because the log writer stores it before any later vote or
    /// entry.
    async fn change_log_status(
        &self,
        status: LogStatus,
        condition: impl FnOnce(&RecoveryState) -> bool,
    ) -> Result<bool, io::Error> {
        let saved = {
            let mut state = self.0.recovery.state.lock();
            if !condition(&state) || Fault::VoteWithoutLog.is_planted() {
                return Ok(false);
            }
            state.status = status;
            if status == LogStatus::Lost {
                state.incarnation = random_number();
            }
            self.apply_log_status(&state);
            self.0.log.save_status(status)
        };
        saved.await.map(|()| true)
    }

    /// Takes the locked state, so that concurrent changes are applied in order.
    fn apply_log_status(&self, state: &RecoveryState) {
        let is_complete = state.status == LogStatus::Complete;
        self.0.recovery.stage.send_replace(stage_of(state.status));
        metrics::gauge!("raft.recovering").set(f64::from(!is_complete));
    }

    /// Marks the log as complete if it is, and returns whether it did.
    async fn try_finish_recovery(&self, terms: &mut BTreeMap<u64, u64>) -> bool {
        let RecoveryState { status, is_learner, .. } = *self.0.recovery.state.lock();
        let has_recovered = if is_learner {
            self.catch_up_as_learner().await
        } else {
            match status {
                LogStatus::Refilled(leader) => self.verify_leader(leader, terms).await,
                LogStatus::Lost | LogStatus::Complete => false,
            }
        };
        let is_unchanged = |state: &RecoveryState| state.status == status && state.is_learner == is_learner;
        has_recovered && matches!(self.change_log_status(LogStatus::Complete, is_unchanged).await, Ok(true))
    }

    /// Returns whether this server has applied everything that a quorum-confirmed leader has committed.
    async fn catch_up_as_learner(&self) -> bool {
        // A learner that is promoted meanwhile may be needed for that quorum, so it must stop waiting.
        let mut caught_up = std::pin::pin!(self.confirmed_state());
        while self.0.recovery.state.lock().is_learner {
            if let Ok(state) = timeout(RETRY_INTERVAL, &mut caught_up).await {
                return state.is_ok();
            }
        }
        false
    }

    /// Returns whether it is certain that this server has not helped to elect a successor of `leader`. `terms`
    /// accumulates the terms that the other voters have reported.
    async fn verify_leader(&self, leader: VoteRecord, terms: &mut BTreeMap<u64, u64>) -> bool {
        let Some(mut voters) = self.other_voters().await else { return false };
        terms.entry(leader.server).or_insert(leader.term);
        let until = Instant::now() + self.0.config.contact_timeout();
        let calls = voters.iter().filter(|(id, _)| !terms.contains_key(id)).map(async |(id, server)| {
            let response = self.0.client.call(server, RaftMethod::CurrentVote, CurrentVoteCall, until).await;
            response.ok().map(|response: CurrentVoteReply| (*id, response.vote.term))
        });
        let reported = future::join_all(calls).await;
        terms.extend(reported.into_iter().flatten());
        voters.retain(|id, _| terms.get(id).is_none_or(|term| *term > leader.term));
        if !voters.is_empty() {
            self.report_awaited_voters(voters.values());
        }
        voters.is_empty() || Fault::RefillNotVerified.is_planted()
    }

    /// Reports that the recovery cannot finish without these servers, and serves stale reads meanwhile.
    fn report_awaited_voters<'a>(&self, awaited: impl Iterator<Item = &'a ServerInfo>) {
        let awaited = awaited.map(|server| server.name.as_str()).collect::<Vec<_>>().join(", ");
        self.0.client.report_throttled(&self.0.config.server.id, || {
            tracing::warn!(
                awaited,
                "received the Raft log, but cannot vote until other servers confirm that it is current; start them, or \
                 run `tribune operator raft recover` if they are lost"
            );
        });
        let metrics = self.0.metrics.borrow_watched();
        if metrics.last_applied.is_some() && metrics.last_applied >= metrics.local_committed {
            self.0.is_readable.store(true, Ordering::Release);
        }
    }

    /// Returns the other servers that are voters now or in the last committed membership. Queries openraft directly,
    /// because its metrics may not reflect the end of the refill yet.
    async fn other_voters(&self) -> Option<BTreeMap<u64, ServerInfo>> {
        let own = self.0.id;
        let voters = self.read_raft_state(move |state| {
            let memberships = [state.membership_state.committed(), state.membership_state.effective()];
            let others = memberships.into_iter().flat_map(|it| it.voter_ids().map(move |id| (id, it)));
            others.filter(|(id, _)| *id != own).map(|(id, it)| Some((id, it.get_node(&id)?.server_info()?))).collect()
        });
        voters.await.ok()?
    }
}

fn stage_of(status: LogStatus) -> LogRecoveryStage {
    match status {
        LogStatus::Complete => LogRecoveryStage::Complete,
        LogStatus::Lost => LogRecoveryStage::AwaitingLog,
        LogStatus::Refilled(_) => LogRecoveryStage::AwaitingVoters,
    }
}
