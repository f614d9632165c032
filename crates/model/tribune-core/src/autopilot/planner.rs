//! Plans the next Raft membership change. Never proposes a step that the healthy voters could not commit or that would
//! leave them without a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use smol_str::SmolStr;

use super::health::{quorum_size, responds_to_leader};
use super::{AutopilotInput, AutopilotPeer, AutopilotStep, RemovalReason, ServerHistory};
use crate::membership::Liveness;
use crate::time::Timestamp;

/// The fewest voters that tolerate a failure.
const VOTERS_KEPT: usize = 3;

/// The total and healthy voter counts.
#[derive(Debug, Clone, Copy)]
struct VoterCounts {
    all: usize,
    healthy: usize,
}

impl VoterCounts {
    /// Returns whether the healthy voters form a quorum both now and after the change.
    fn keeps_quorum_with(self, after: VoterCounts) -> bool {
        self.healthy >= quorum_size(self.all) && after.healthy >= quorum_size(after.all)
    }

    fn without_voter(self, healthy: bool) -> Self {
        Self { all: self.all - 1, healthy: self.healthy - usize::from(healthy) }
    }
}

/// The inputs for choosing the next step.
struct StepPlanner<'a> {
    histories: &'a BTreeMap<SmolStr, ServerHistory>,
    now: Timestamp,
    input: AutopilotInput<'a>,
    votes: VoterCounts,
}

pub(super) fn next_step(
    histories: &BTreeMap<SmolStr, ServerHistory>,
    now: Timestamp,
    input: AutopilotInput<'_>,
) -> Option<AutopilotStep> {
    let voters = || input.cluster.peers.iter().filter(|peer| peer.voter);
    let healthy = voters().filter(|peer| is_healthy(histories, peer)).count();
    let planner = StepPlanner { histories, now, input, votes: VoterCounts { all: voters().count(), healthy } };
    // A membership change is a log entry: without a quorum none can be committed.
    if planner.votes.healthy < quorum_size(planner.votes.all) {
        return None;
    }
    planner
        .remove_departed()
        .or_else(|| planner.add_learner())
        .or_else(|| planner.remove_dead())
        .or_else(|| if planner.awaits_removal() { None } else { planner.promote_learner() })
        .or_else(|| planner.demote_read_replica())
}

fn is_healthy(histories: &BTreeMap<SmolStr, ServerHistory>, peer: &AutopilotPeer) -> bool {
    histories.get(&peer.id).is_some_and(|seen| seen.healthy)
}

impl<'a> StepPlanner<'a> {
    fn peers(&self) -> impl Iterator<Item = &'a AutopilotPeer> {
        self.input.cluster.peers.iter()
    }

    fn other_peers(&self) -> impl Iterator<Item = &'a AutopilotPeer> {
        let leader = &self.input.cluster.leader;
        self.input.cluster.peers.iter().filter(move |peer| peer.id != *leader)
    }

    /// Removes a server that left gracefully or restarted without its log immediately, regardless of
    /// `cleanup_dead_servers`. A server that still responds has not left: it removes itself, and its leave message may
    /// have been forged.
    fn remove_departed(&self) -> Option<AutopilotStep> {
        self.other_peers().find_map(|peer| {
            let reason = match self.input.removal_reason(&peer.id) {
                Some(RemovalReason::Left) if !responds_to_leader(peer, self.input) => RemovalReason::Left,
                _ if peer.lost_log => RemovalReason::LostLog,
                _ => return None,
            };
            let after = self.votes.without_voter(is_healthy(self.histories, peer));
            (!peer.voter || self.votes.keeps_quorum_with(after)).then(|| AutopilotStep::Remove(peer.id.clone(), reason))
        })
    }

    /// Adds a live member that is not yet a Raft peer as a learner.
    fn add_learner(&self) -> Option<AutopilotStep> {
        let is_peer = |id: &SmolStr| self.peers().any(|peer| peer.id == *id);
        let mut new = self.input.members.iter().filter(|member| member.liveness == Liveness::Alive);
        new.find(|member| !is_peer(&member.id)).map(|member| AutopilotStep::AddLearner(member.id.clone()))
    }

    /// Promotes a learner that has been healthy long enough, or immediately while there are fewer voters than expected.
    fn promote_learner(&self) -> Option<AutopilotStep> {
        let needs_voters = self.votes.all < self.input.bootstrap_expect;
        let ready = |peer: &&AutopilotPeer| {
            let reads_only = self.input.find_member(&peer.id).is_none_or(|member| member.read_replica);
            let seen = self.histories.get(&peer.id).filter(|seen| seen.healthy);
            let time = self.input.config.server_stabilization_time;
            let stable = seen.is_some_and(|seen| needs_voters || self.now.duration_since(seen.since) >= time);
            !peer.voter && !reads_only && stable
        };
        let after = VoterCounts { all: self.votes.all + 1, healthy: self.votes.healthy + 1 };
        let ready = self.other_peers().find(ready)?;
        if !self.votes.keeps_quorum_with(after) {
            return None;
        }
        Some(AutopilotStep::Promote(ready.id.clone()))
    }

    /// Removes dead servers if they are fewer than half of the voters, rounded down. Three servers with one dead stay
    /// three until a fourth is ready to vote, so a restarting server keeps its vote. More are removed if the
    /// expected number of voters remains, as after scaling down from five to three.
    ///
    /// The dead server is removed before the new one is promoted. Otherwise the quorum of three would depend on the new
    /// server, and its failure would leave two healthy servers without a leader.
    fn remove_dead(&self) -> Option<AutopilotStep> {
        if !self.input.config.cleanup_dead_servers {
            return None;
        }
        let time = self.input.config.server_stabilization_time;
        let dead = |peer: &&AutopilotPeer| self.dead_for(peer).is_some_and(|dead| dead >= time);
        if let Some(learner) = self.other_peers().filter(dead).find(|peer| !peer.voter) {
            return Some(self.removal_step(learner));
        }

        let voters: Vec<&AutopilotPeer> = self.other_peers().filter(|peer| peer.voter).filter(dead).collect();
        let first = *voters.iter().find(|peer| !self.keeps_vote(peer))?;
        let after = self.votes.without_voter(is_healthy(self.histories, first));
        let enough = after.all as u64 >= self.input.config.min_quorum;
        let minority = voters.len() < (self.votes.all + usize::from(self.promote_learner().is_some())) / 2;
        let surplus = self.votes.all - voters.len() >= self.input.bootstrap_expect.max(VOTERS_KEPT);
        ((minority || surplus) && enough && self.votes.keeps_quorum_with(after)).then(|| self.removal_step(first))
    }

    /// Returns whether a failed voter stays until a replacement is ready. A tie-breaker means that the votes are
    /// balanced between rooms. A room that had lost its votes in an outage could not take over on its return.
    fn keeps_vote(&self, peer: &AutopilotPeer) -> bool {
        let is_tie_breaker = |peer: &AutopilotPeer| self.input.find_member(&peer.id).is_some_and(|it| it.tie_breaker);
        // With an even number of voters, the new server fills a vacancy. It thus never displaces two failed ones.
        let is_replaced = self.promote_learner().is_some() && !self.votes.all.is_multiple_of(2);
        // A server that has vanished from gossip was pruned or expelled, but one that was never there is only unknown.
        let is_unknown = self.histories.get(&peer.id).is_some_and(|seen| !seen.was_member);
        let may_return = is_unknown || self.input.removal_reason(&peer.id) == Some(RemovalReason::Failed);
        self.peers().any(is_tie_breaker) && may_return && !is_replaced
    }

    /// Returns whether a voter died too recently to be removed.
    fn awaits_removal(&self) -> bool {
        let time = self.input.config.server_stabilization_time;
        let is_newly_dead = |peer: &AutopilotPeer| peer.voter && self.dead_for(peer).is_some_and(|dead| dead < time);
        self.input.config.cleanup_dead_servers && self.other_peers().any(is_newly_dead)
    }

    fn dead_for(&self, peer: &AutopilotPeer) -> Option<Duration> {
        Some(self.now.duration_since(self.histories.get(&peer.id)?.dead_since?))
    }

    fn removal_step(&self, peer: &AutopilotPeer) -> AutopilotStep {
        let reason = self.input.removal_reason(&peer.id).unwrap_or(RemovalReason::NotAMember);
        AutopilotStep::Remove(peer.id.clone(), reason)
    }

    /// Demotes a voter that has become a read replica.
    fn demote_read_replica(&self) -> Option<AutopilotStep> {
        let reader = self.other_peers().find(|peer| {
            let reads_only = self.input.find_member(&peer.id).is_some_and(|member| member.read_replica);
            let after = self.votes.without_voter(is_healthy(self.histories, peer));
            peer.voter && reads_only && self.votes.keeps_quorum_with(after)
        })?;
        Some(AutopilotStep::Demote(reader.id.clone()))
    }
}
