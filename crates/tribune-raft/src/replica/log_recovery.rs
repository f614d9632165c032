//! Decides when this server may vote, and recovers a log that it has lost.
//!
//! Raft assumes that a server remembers its votes and the entries that it acknowledged. A server with an empty disk cannot
//! tell whether it is new or was wiped, so it assumes the worst as soon as a leader contacts it:
//!
//! ```text
//!   blank ── votes in the bootstrap election ──────────────────────────────────────▶ Complete
//!     │                                                                               ▲    │
//!     ╰─ a leader contacts it ─▶ Lost ── has the leader's whole log ─▶ Refilled ──────╯    │
//!                                 ▲                               no later leader exists   │
//!                                 ╰──────── it lacks an entry that it acknowledged ────────╯
//! ```
//!
//! Until its log is `Complete`, a voter neither votes nor counts toward a quorum. The leader's log alone is not enough: that
//! leader may have been replaced with the help of the vote that this server forgot. So the server asks the other voters for
//! their terms, until every quorum that it could have been part of has a member that responded. Of three voters, that means
//! both others, though not at the same time. A learner counts for nothing anyway, and simply catches up with a read index.
//!
//! The leader's side is [`super::refill`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Replica, ReplicaInner};
use crate::cluster::LogRecoveryStage;
use crate::codec::{LogIdRecord, VoteRecord};
use crate::config::{Config, ServerInfo};
use crate::faults::Fault;
use crate::log::{LogStatus, LogStore};
use crate::runtime::random_number;
use crate::transport::RaftMethod;
use crate::wire::{AppendEntriesReply, CurrentVoteCall, CurrentVoteReply, RefillMark};

/// Time between two attempts to finish a recovery.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The recovery state of this server.
#[derive(Debug)]
pub(super) struct LogRecovery {
    state: Mutex<RecoveryState>,
    stage: watch::Sender<LogRecoveryStage>,
    /// One lease period after the start. Until then, a leader may still rely on a promise that this server made before its
    /// restart, and an election in which it voted may still be running.
    settles_at: Instant,
    /// Whether the server had a vote or a log at its start.
    has_restarted: bool,
}

#[derive(Debug, Clone, Copy)]
struct RecoveryState {
    status: LogStatus,
    /// Identifies this recovery, so that a delayed request of an earlier refill is rejected.
    incarnation: u64,
    /// Whether the last leader replicated to this server as to a learner. Leaders of older versions always do.
    is_learner: bool,
}

impl LogRecovery {
    pub(super) fn new(config: &Config, log: &LogStore) -> Self {
        let status = log.initial_status();
        Self {
            state: Mutex::new(RecoveryState { status, incarnation: random_number(), is_learner: false }),
            stage: watch::Sender::new(stage_of(status)),
            settles_at: Instant::now() + config.election_timeout_max,
            has_restarted: !log.is_blank(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.state.lock().status == LogStatus::Complete
    }

    /// Returns whether this server may still be bound by a leader's lease from before its restart.
    pub(super) fn is_within_old_lease(&self) -> bool {
        self.has_restarted && Instant::now() < self.settles_at && !Fault::VoteAfterRestart.is_planted()
    }
}

/// Lets the server start elections as soon as it may vote, and recovers its log whenever that is lost.
pub(super) async fn run_log_recovery(inner: Weak<ReplicaInner>, mut stage: watch::Receiver<LogRecoveryStage>) {
    let elections = async {
        let Some(settles_at) = inner.upgrade().map(|inner| Replica(inner).update_elections()) else { return };
        sleep_until(settles_at).await;
        inner.upgrade().map(|inner| Replica(inner).update_elections());
    };
    let recoveries = async {
        while stage.wait_for(|stage| *stage != LogRecoveryStage::Complete).await.is_ok() {
            tracing::info!("this server has no complete raft log; it does not vote until a leader has sent it");
            let mut responses = BTreeMap::new();
            loop {
                let Some(replica) = inner.upgrade().map(Replica).filter(|replica| !replica.has_stopped()) else {
                    return;
                };
                if replica.try_finish_recovery(&mut responses).await {
                    break tracing::info!("the raft log is complete; this server can vote");
                }
                drop(replica);
                // Whether the stage changes or the time is up, there is a next attempt.
                let _ = timeout(RETRY_INTERVAL, stage.changed()).await;
            }
        }
    };
    future::join(elections, recoveries).await;
}

impl Replica {
    /// Follows how far this server is with recovering its log.
    pub fn watch_log_recovery(&self) -> watch::Receiver<LogRecoveryStage> {
        self.0.recovery.stage.subscribe()
    }

    /// Marks the log as lost if it has never held anything. Must be called before a leader's request is processed.
    pub(super) async fn mark_blank_log_lost(&self) -> Result<(), io::Error> {
        let is_blank = |state: &RecoveryState| state.status == LogStatus::Complete && self.0.log.is_blank();
        self.change_log_status(LogStatus::Lost, is_blank).await.map(drop)
    }

    /// Marks the log as lost because it lacks an entry that this server has acknowledged.
    pub(super) async fn mark_reverted_log_lost(&self) -> Result<(), io::Error> {
        if self.change_log_status(LogStatus::Lost, |state| state.status == LogStatus::Complete).await? {
            tracing::error!("the raft log lacks acknowledged entries; was the data directory restored from a copy?");
        }
        Ok(())
    }

    /// Returns the response to an ordinary append if this server must not acknowledge it.
    pub(super) fn request_refill(&self, is_voter: bool) -> Option<AppendEntriesReply> {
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
    pub(super) async fn advance_refill(
        &self,
        leader: VoteRecord,
        refill: RefillMark,
        last: Option<LogIdRecord>,
    ) -> Result<(), io::Error> {
        let ends_refill = |state: &RecoveryState| {
            let is_news = match state.status {
                LogStatus::Complete => false,
                LogStatus::Lost => true,
                LogStatus::Refilled(earlier) => earlier.term < leader.term,
            };
            is_news
                && state.incarnation == refill.incarnation
                && last.is_some_and(|last| last.index >= refill.end.index)
        };
        self.change_log_status(LogStatus::Refilled(leader), ends_refill).await.map(drop)
    }

    /// Sets the status if `condition` holds, and returns whether it did once the status is durable.
    ///
    /// The new status is in force at once. That is safe, because the log's writer stores it before any later vote or entry.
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
        self.0.raft.runtime_config().elect(is_complete && !self.0.recovery.is_within_old_lease());
        self.0.recovery.stage.send_replace(stage_of(state.status));
        metrics::gauge!("raft.recovering").set(f64::from(!is_complete));
    }

    /// Enables elections if this server may vote now. Returns when the lease period after its start ends.
    fn update_elections(&self) -> Instant {
        self.apply_log_status(&self.0.recovery.state.lock());
        self.0.recovery.settles_at
    }

    /// Marks the log as complete if it is, and returns whether it did.
    async fn try_finish_recovery(&self, responses: &mut BTreeMap<u64, CurrentVoteReply>) -> bool {
        let RecoveryState { status, is_learner, .. } = *self.0.recovery.state.lock();
        let has_recovered = match status {
            _ if is_learner => self.catch_up_as_learner().await,
            LogStatus::Refilled(leader) => self.verify_leader(leader, responses).await,
            LogStatus::Lost | LogStatus::Complete => false,
        };
        let is_unchanged = |state: &RecoveryState| state.status == status && state.is_learner == is_learner;
        has_recovered && matches!(self.change_log_status(LogStatus::Complete, is_unchanged).await, Ok(true))
    }

    /// Returns whether this server has applied everything that a quorum-confirmed leader has committed.
    async fn catch_up_as_learner(&self) -> bool {
        // A learner that is promoted meanwhile may be needed for that quorum, so it must not wait long.
        let caught_up = timeout(self.0.config.contact_timeout(), self.confirmed_state()).await;
        caught_up.is_ok_and(|state| state.is_ok())
    }

    /// Returns whether it is certain that this server has not helped to elect a successor of `leader`. `responses` keeps what
    /// the other voters have said so far.
    async fn verify_leader(&self, leader: VoteRecord, responses: &mut BTreeMap<u64, CurrentVoteReply>) -> bool {
        let Some((configurations, servers)) = self.voter_configurations().await else { return false };
        // An election that this server voted in may still be running, and be known only to its candidate. Until it must have
        // ended, only the responses of all voters count, and none is kept.
        let is_settled = Instant::now() >= self.0.recovery.settles_at;
        let mut early_responses = BTreeMap::new();
        let responses = if is_settled { responses } else { &mut early_responses };
        responses.entry(leader.server).or_insert(CurrentVoteReply { vote: leader, is_recovering: false });
        let until = Instant::now() + self.0.config.contact_timeout();
        let unknown = servers.iter().filter(|(id, _)| responses.get(id).is_none_or(|known| known.is_recovering));
        let calls = unknown.map(async |(id, server)| {
            Some((*id, self.0.client.call(server, RaftMethod::CurrentVote, CurrentVoteCall, until).await.ok()?))
        });
        let received = future::join_all(calls).await;
        responses.extend(received.into_iter().flatten());
        let may_decide = is_settled || servers.keys().all(|id| responses.contains_key(id));
        if may_decide && rules_out_later_leader(leader.term, self.0.id, &configurations, responses) {
            return true;
        }
        if is_settled {
            let is_awaited = |id| responses.get(id).is_none_or(|it| it.is_recovering || it.vote.term > leader.term);
            self.report_awaited_voters(servers.iter().filter(|(id, _)| is_awaited(*id)).map(|(_, server)| server));
        }
        Fault::RefillNotVerified.is_planted()
    }

    /// Reports that the recovery cannot finish without these servers, and serves stale reads meanwhile.
    fn report_awaited_voters<'a>(&self, awaited: impl Iterator<Item = &'a ServerInfo>) {
        let awaited = awaited.map(|server| server.name.as_str()).collect::<Vec<_>>().join(", ");
        self.0.client.report_throttled(&self.0.config.server.id, || {
            tracing::warn!(
                awaited,
                "received the raft log, but cannot vote until other servers confirm that it is current; start them, or \
                 run `tribune operator raft recover` if they are lost"
            );
        });
        let metrics = self.0.metrics.borrow_watched();
        if metrics.last_applied.is_some() && metrics.last_applied >= metrics.local_committed {
            self.0.is_readable.store(true, Ordering::Release);
        }
    }

    /// Returns the voter sets that may be in force, and their members other than this server. Asks Raft itself, because its
    /// metrics may not show the end of the refill yet.
    async fn voter_configurations(&self) -> Option<(Vec<BTreeSet<u64>>, BTreeMap<u64, ServerInfo>)> {
        let memberships = self.0.raft.with_raft_state(|state| {
            [state.membership_state.committed(), state.membership_state.effective()].map(|it| it.membership().clone())
        });
        let memberships = memberships.await.ok()?;
        let configurations = memberships.iter().flat_map(|it| it.get_joint_config()).cloned().collect();
        let voters =
            memberships.iter().flat_map(|it| it.voter_ids().map(|id| Some((id, it.get_node(&id)?.server_info()?))));
        Some((configurations, voters.flatten().filter(|(id, _)| *id != self.0.id).collect()))
    }
}

/// Returns whether the responses show that no leader after `term` was elected before server `own` lost its log.
///
/// Such a leader had a quorum, whose members all know of its term unless they too lost their log. If every voter has
/// responded there is nobody left to wait for.
fn rules_out_later_leader(
    term: u64,
    own: u64,
    configurations: &[BTreeSet<u64>],
    responses: &BTreeMap<u64, CurrentVoteReply>,
) -> bool {
    let is_covered = |voters: &BTreeSet<u64>| {
        let unknown = voters.iter().filter(|id| responses.get(id).is_none_or(|response| response.is_recovering));
        unknown.count() <= voters.len() / 2 || voters.iter().all(|id| *id == own || responses.contains_key(id))
    };
    !configurations.is_empty()
        && configurations.iter().all(is_covered)
        && responses.values().all(|response| response.vote.term <= term)
}

fn stage_of(status: LogStatus) -> LogRecoveryStage {
    match status {
        LogStatus::Complete => LogRecoveryStage::Complete,
        LogStatus::Lost => LogRecoveryStage::AwaitingLog,
        LogStatus::Refilled(_) => LogRecoveryStage::AwaitingVoters,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Server 1 was refilled in term 5. Responses are `(server, term, is_recovering)`.
    fn check(configurations: &[&[u64]], responses: &[(u64, u64, bool)], expected: bool) {
        let sets: Vec<_> = configurations.iter().map(|voters| voters.iter().copied().collect()).collect();
        let reply = |&(server, term, is_recovering): &(u64, u64, bool)| {
            (server, CurrentVoteReply { vote: VoteRecord { term, server, committed: true }, is_recovering })
        };
        let found = rules_out_later_leader(5, 1, &sets, &responses.iter().map(reply).collect());
        assert_eq!(found, expected, "{configurations:?} {responses:?}");
    }

    #[test]
    fn every_quorum_needs_a_member_that_remembers() {
        check(&[], &[(2, 5, false)], false);
        check(&[&[1, 2]], &[(2, 5, false)], true);
        check(&[&[1, 2, 3]], &[(2, 5, false)], false);
        check(&[&[1, 2, 3]], &[(2, 5, false), (3, 4, false)], true);
        check(&[&[1, 2, 3]], &[(2, 5, false), (3, 6, false)], false);
        check(&[&[1, 2, 3]], &[(2, 5, false), (3, 0, true)], true);
        check(&[&[1, 2, 3, 4, 5]], &[(2, 5, false), (3, 5, false)], false);
        check(&[&[1, 2, 3, 4, 5]], &[(2, 5, false), (3, 5, false), (4, 5, false)], true);
        check(&[&[1, 2, 3, 4, 5]], &[(2, 5, false), (3, 5, false), (4, 5, true)], false);
        check(&[&[1, 2, 3], &[1, 2, 4]], &[(2, 5, false), (3, 5, false)], false);
    }
}
