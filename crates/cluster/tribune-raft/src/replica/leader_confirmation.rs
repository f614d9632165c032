//! Leadership confirmation for consistent reads.
//!
//! openraft does this by sending a heartbeat to every voter. It is sufficient to query the current vote of enough other
//! voters to form a quorum with the leader: if a newer leader existed at that time, one of them or the leader itself
//! would have voted for it.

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
    /// Returns the read index if a quorum still follows this leader. `None` is inconclusive, because a queried voter
    /// may simply not have responded.
    pub(super) async fn confirmed_read_index(&self) -> Option<u64> {
        let (vote, others) = {
            let metrics = self.0.metrics.borrow_watched();
            // Without a lease, the voters are too slow for the short timeout below.
            let is_promising = leads_in_own_term(&metrics) && self.is_lease_valid(&metrics);
            let others = is_promising.then(|| most_recent_quorum(&metrics))??;
            (VoteRecord::from(&metrics.vote), others)
        };
        let until = Instant::now() + self.0.config.heartbeat_interval;
        let client = &self.0.client;
        let calls = others.iter().map(|server| client.call(server, RaftMethod::CurrentVote, CurrentVoteCall, until));
        let (own, others) = future::join(self.current_vote(), future::join_all(calls)).await;
        let (own, committed) = own.ok()?;
        let follows = |response: Result<CurrentVoteReply, CallError>| {
            response.is_ok_and(|response| response.vote == vote && !response.is_recovering)
        };
        (own == vote && others.into_iter().all(follows)).then_some(committed)
    }

    /// Returns this server's vote and commit index. Queries openraft directly, because its metrics may lag behind a
    /// vote that was already granted.
    pub(super) async fn current_vote(&self) -> Result<(VoteRecord, u64), Fatal<TypeConfig>> {
        let current = self.read_raft_state(|state| {
            let committed = state.local_committed().map_or(0, |last| last.index);
            (VoteRecord::from(state.vote_ref()), committed)
        });
        current.await
    }
}

/// Returns whether this server is the leader and has applied an entry of its own term, and therefore all earlier
/// entries.
pub(super) fn leads_in_own_term(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.running_state.is_ok()
        && metrics.state == ServerState::Leader
        && metrics.vote.is_committed()
        && metrics.last_applied.is_some_and(|id| id.committed_leader_id().term == metrics.current_term)
}

/// Returns the most recently heard voters that form a quorum with the leader, or `None` in a joint configuration.
fn most_recent_quorum(metrics: &RaftMetrics<TypeConfig>) -> Option<Vec<ServerInfo>> {
    let membership = metrics.membership_config.membership();
    let [voters] = &membership.get_joint_config()[..] else { return None };
    let mut contacts: Vec<_> = metrics.heartbeat.iter().flatten().filter(|(id, _)| voters.contains(id)).collect();
    contacts.retain(|(id, _)| **id != metrics.id);
    contacts.sort_by_key(|(_, at)| Reverse(at.as_deref().copied()));
    let needed = voters.len() / 2;
    let majority: Option<Vec<_>> =
        contacts.iter().take(needed).map(|(id, _)| membership.get_node(id)?.server_info()).collect();
    majority.filter(|majority| majority.len() == needed && voters.contains(&metrics.id))
}
