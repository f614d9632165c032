//! How a leader makes sure that it still leads, as a consistent read needs it.
//!
//! openraft sends a heartbeat to every voter for that. It is enough to ask as many others as a majority has beside the
//! leader whom they follow: had there been a newer leader when they were asked, one of them, or the leader itself, would
//! have voted for it.

use std::cmp::Reverse;

use futures::future;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{RaftMetrics, ServerState};
use tokio::time::Instant;
use tribune_core::CallError;

use super::Replica;
use crate::codec::VoteRecord;
use crate::config::ServerInfo;
use crate::transport::RaftMethod;
use crate::types::TypeConfig;
use crate::wire::{CurrentVoteCall, CurrentVoteReply};

impl Replica {
    /// The read index, if a majority still follows this leader. `None` says nothing: one of those asked may just not have
    /// answered.
    pub(super) async fn confirmed_read_index(&self) -> Option<u64> {
        let (vote, others) = {
            let metrics = self.0.metrics.borrow_watched();
            let others = leads_in_own_term(&metrics).then(|| last_heard_majority(&metrics))??;
            (VoteRecord::from(&metrics.vote), others)
        };
        let (until, client) = (Instant::now() + self.0.config.heartbeat_interval, &self.0.client);
        let asked = others.iter().map(|server| client.call(server, RaftMethod::CurrentVote, CurrentVoteCall, until));
        let (own, others) = future::join(self.current_vote(), future::join_all(asked)).await;
        let (own, committed) = own.ok()?;
        let follows = |answer: Result<CurrentVoteReply, CallError>| {
            answer.is_ok_and(|answer| answer.vote == vote && !answer.is_recovering)
        };
        (own == vote && others.into_iter().all(follows)).then_some(committed)
    }

    /// Whom this server follows, and up to where it knows the log to be committed. Asked of consensus itself: its metrics
    /// may be older than a vote that is given already.
    pub(super) async fn current_vote(&self) -> Result<(VoteRecord, u64), Fatal<TypeConfig>> {
        let current = self.read_raft_state(|state| {
            let committed = state.local_committed().map_or(0, |last| last.index);
            (VoteRecord::from(state.vote_ref()), committed)
        });
        current.await
    }
}

/// Whether this server leads and has applied an entry of its own term, and with it all of earlier ones.
pub(super) fn leads_in_own_term(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.running_state.is_ok()
        && metrics.state == ServerState::Leader
        && metrics.vote.is_committed()
        && metrics.last_applied.is_some_and(|id| id.committed_leader_id().term == metrics.current_term)
}

/// The voters that make a majority together with the leader: those it heard from last. `None` while the voters change.
fn last_heard_majority(metrics: &RaftMetrics<TypeConfig>) -> Option<Vec<ServerInfo>> {
    let membership = metrics.membership_config.membership();
    let [voters] = &membership.get_joint_config()[..] else { return None };
    let mut heard: Vec<_> = metrics.heartbeat.iter().flatten().filter(|(id, _)| voters.contains(id)).collect();
    heard.retain(|(id, _)| **id != metrics.id);
    heard.sort_by_key(|(_, at)| Reverse(at.as_deref().copied()));
    let needed = voters.len() / 2;
    let majority: Option<Vec<_>> =
        heard.iter().take(needed).map(|(id, _)| membership.get_node(id)?.server_info()).collect();
    majority.filter(|majority| majority.len() == needed && voters.contains(&metrics.id))
}
