//! Membership changes and leadership transfer, executed on the leader. A step is rejected if it would lose the quorum.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::WaitError;
use openraft::{ChangeMembers, Instant as _, RaftMetrics, ServerState};
use tokio::time::Instant;
use tribune_core::Index;
use tribune_core::autopilot::LeaderFitness;

use super::{ClusterAdminError, ReplicationProgress, STEP_TIMEOUT_MARGIN};
use crate::config::ServerInfo;
use crate::faults::Fault;
use crate::replica::{Replica, is_settled_voter, unknown_outcome_reason};
use crate::transport::RaftMethod;
use crate::types::{Membership, ServerNode, TypeConfig, consensus_id};
use crate::wire::{AdminCall, AdminReply, CurrentVoteCall, CurrentVoteReply};

/// Maximum lag, in entries, at which a server counts as caught up: roughly the number that arrive during its promotion.
const PROMOTION_LAG_MAX: u64 = 1000;

type MembershipChange = ChangeMembers<u64, ServerNode>;

impl Replica {
    /// Executes a [`super::ClusterAdmin`] call if this server is the leader.
    pub(crate) async fn execute_admin_call(&self, order: &AdminCall) -> AdminReply {
        // A membership change may be rejected, or turn out to be a no-op, without a log entry.
        if !matches!(order, AdminCall::Progress | AdminCall::Transfer(_)) && !self.confirm_leadership().await {
            return AdminReply::Failed(self.no_leader_error());
        }

        let done = match order {
            AdminCall::Progress => {
                let progress = self.replication_status().map(|status| status.list_progress(self));
                return progress.map_or_else(AdminReply::Failed, AdminReply::Progress);
            }
            AdminCall::AddLearner(server) => self.add_learner(server).await,
            AdminCall::Promote(id) => self.promote_learner(id).await,
            AdminCall::Demote(id) => self.remove_vote(id, true).await,
            AdminCall::Remove(id) => self.remove_vote(id, false).await,
            AdminCall::PrepareRemoval(id) => self.prepare_removal(id).await,
            AdminCall::Transfer(to) => self.transfer_on_request(to.as_deref()).await,
        };
        done.map_or_else(AdminReply::Failed, |()| AdminReply::Done)
    }

    async fn add_learner(&self, server: &ServerInfo) -> Result<(), ClusterAdminError> {
        let status = self.replication_status()?;
        let id = consensus_id(&server.id);
        let node = ServerNode::from(server);
        let changes = match status.membership.get_node(&id) {
            Some(known) if *known == node => return Ok(()),
            Some(_) => MembershipChange::SetNodes(BTreeMap::from([(id, node)])),
            None => MembershipChange::AddNodes(BTreeMap::from([(id, node)])),
        };
        self.change_membership(changes, true).await
    }

    async fn promote_learner(&self, id: &str) -> Result<(), ClusterAdminError> {
        let is_recovering = self.is_still_recovering(id).await;
        let status = self.replication_status()?;
        let number = status.find_server(id)?;
        if status.voters.contains(&number) {
            return Ok(());
        }
        if !status.is_reachable(number) {
            return Err(ClusterAdminError::BreaksQuorum(format!(
                "server {id} is not responding to the leader: promoting it would make a quorum harder to reach"
            )));
        }

        let matched = status.matched_position(number).map_or(0, |(index, _)| index);
        let lag = status.last_log.saturating_sub(matched);
        // A voter that cannot vote yet could leave the cluster without a leader to finish its recovery.
        if lag > PROMOTION_LAG_MAX || is_recovering {
            return Err(ClusterAdminError::Lags { id: id.to_owned(), lag });
        }

        let mut voters = status.voters.clone();
        voters.insert(number);
        status.check_quorum(&voters)?;
        self.change_membership(MembershipChange::AddVoterIds(BTreeSet::from([number])), true).await
    }

    /// Returns whether a server still reports an incomplete log after a short wait.
    pub(crate) async fn is_still_recovering(&self, id: &str) -> bool {
        let Some(member) = self.cluster().servers.into_iter().find(|member| member.server.id == id) else {
            return false;
        };
        let deadline = Instant::now() + self.0.config.contact_timeout();
        loop {
            let until = Instant::now() + self.0.config.contact_timeout();
            let response = self.0.client.call(&member.server, RaftMethod::CurrentVote, CurrentVoteCall, until).await;
            let is_recovering = response.is_ok_and(|response: CurrentVoteReply| response.is_recovering);
            if !is_recovering || Instant::now() >= deadline {
                return is_recovering;
            }
            tokio::time::sleep(self.0.config.heartbeat_interval).await;
        }
    }

    async fn prepare_removal(&self, id: &str) -> Result<(), ClusterAdminError> {
        let status = self.replication_status()?;
        let number = consensus_id(id);
        let mut voters = status.voters.clone();
        voters.remove(&number);
        status.check_quorum(&voters)?;
        if number == self.0.id { self.transfer_leadership(None).await } else { Ok(()) }
    }

    /// Demotes a voter to learner if `retain` is set, and otherwise removes the server.
    async fn remove_vote(&self, id: &str, retain: bool) -> Result<(), ClusterAdminError> {
        let status = self.replication_status()?;
        let number = status.find_server(id)?;
        if !status.voters.contains(&number) {
            if retain {
                return Ok(());
            }
            return self.change_membership(MembershipChange::RemoveNodes(BTreeSet::from([number])), false).await;
        }

        let mut voters = status.voters.clone();
        voters.remove(&number);
        status.check_quorum(&voters)?;
        if number == self.0.id {
            // The other servers may elect a leader immediately, without waiting for the lease to expire.
            self.revoke_lease();
        }
        self.change_membership(MembershipChange::RemoveVoters(BTreeSet::from([number])), retain).await
    }

    async fn change_membership(&self, changes: MembershipChange, retain: bool) -> Result<(), ClusterAdminError> {
        let changed = self.0.raft.change_membership(changes, retain);
        let timeout = self.0.config.rpc_hold_timeout + STEP_TIMEOUT_MARGIN;
        let Ok(changed) = tokio::time::timeout(timeout, changed).await else {
            return Err(ClusterAdminError::Unknown("timed out waiting for a quorum".to_owned()));
        };
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(self.no_leader_error()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => Err(match error {
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                    ClusterAdminError::InProgress
                }
                other => ClusterAdminError::Invalid(other.to_string()),
            }),
            Err(error) => {
                tracing::warn!(%error, "the outcome of a membership change is unknown");
                Err(ClusterAdminError::Unknown(unknown_outcome_reason(&error).to_owned()))
            }
        }
    }

    /// Executes an operator's transfer, unless its target would hand leadership straight back.
    async fn transfer_on_request(&self, to: Option<&str>) -> Result<(), ClusterAdminError> {
        let is_fit = LeaderFitness::of(&self.own_vitals()) == LeaderFitness::Fit;
        if is_fit && to.is_some_and(|id| self.vitals_of(id).is_tie_breaker) {
            let reason = "the transfer target is a tie-breaker, which leads only while no other server can";
            return Err(ClusterAdminError::Invalid(reason.to_owned()));
        }
        self.transfer_leadership(to).await
    }

    /// Returns the other reachable voters, the best suited first. Among equals, that is the most up-to-date one,
    /// because a transfer waits until its target has caught up. Each has `wait` to respond and to catch up.
    pub(crate) async fn rank_successors(
        &self,
        wait: Duration,
    ) -> Result<Vec<(LeaderFitness, ServerInfo)>, ClusterAdminError> {
        let status = self.replication_status()?;
        let wanted = status.last_log;
        let deadline = Instant::now() + wait;
        let assess = |server: ServerInfo| async move {
            let vitals = tokio::time::timeout_at(deadline, self.fetch_vitals(&server)).await.ok().flatten();
            let has_caught_up = self.wait_caught_up(consensus_id(&server.id), wanted, deadline).await.is_ok();
            match vitals {
                Some(vitals) if has_caught_up => (LeaderFitness::of(&vitals), server),
                _ => (LeaderFitness::Unknown, server),
            }
        };
        let mut ranked = join_all(status.other_reachable_voters().into_iter().map(assess)).await;
        let status = self.replication_status()?;
        ranked.sort_by_key(|(fitness, server)| (*fitness, Reverse(status.matched_position(consensus_id(&server.id)))));
        Ok(ranked)
    }

    async fn best_successor(&self) -> Result<u64, ClusterAdminError> {
        // A frozen voter must not hold up a shutdown. If the wait is too short for the best one, the chosen server
        // hands leadership on.
        let ranked = self.rank_successors(self.0.config.retry_interval()).await?;
        let Some((fitness, server)) = ranked.into_iter().next() else {
            let reason = "no other voter is reachable to take over leadership";
            return Err(ClusterAdminError::BreaksQuorum(reason.to_owned()));
        };
        tracing::debug!(server = %server.name, ?fitness, "chose the target of a leadership transfer");
        Ok(consensus_id(&server.id))
    }

    /// Transfers leadership to another server and waits until it is the leader.
    pub(crate) async fn transfer_leadership(&self, to: Option<&str>) -> Result<(), ClusterAdminError> {
        let to = match to {
            Some(id) => self.replication_status()?.find_server(id)?,
            None => self.best_successor().await?,
        };
        let status = self.replication_status()?;
        if to == self.0.id {
            return Ok(());
        }
        if !status.voters.contains(&to) {
            return Err(ClusterAdminError::Invalid("the transfer target is not a voter; promote it first".to_owned()));
        }

        if !status.is_reachable(to) {
            return Err(ClusterAdminError::BreaksQuorum(
                "the transfer target is not responding to the current leader".to_owned(),
            ));
        }

        let hold = self.0.config.rpc_hold_timeout;
        self.wait_caught_up(to, status.last_log, Instant::now() + hold).await?;
        self.trigger_transfer(to, hold).await
    }

    /// Waits until a server has replicated the log up to `wanted`. A server that lacks more than the in-flight entries
    /// cannot take over, which would leave the cluster leaderless until the others notice.
    async fn wait_caught_up(&self, id: u64, wanted: u64, deadline: Instant) -> Result<(), ClusterAdminError> {
        let mut metrics = self.0.raft.metrics();
        loop {
            let status = self.replication_status()?;
            let lag = wanted.saturating_sub(status.matched_position(id).map_or(0, |(index, _)| index));
            if lag == 0 {
                return Ok(());
            }

            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(self.stopped_error().into()),
                Err(_) => {
                    let node = status.membership.get_node(&id);
                    return Err(ClusterAdminError::Lags {
                        id: node.map_or_else(String::new, |node| node.id.clone()),
                        lag,
                    });
                }
            }
        }
    }

    /// Triggers the transfer and waits until the target is the leader.
    async fn trigger_transfer(&self, to: u64, timeout: Duration) -> Result<(), ClusterAdminError> {
        self.revoke_lease();
        self.0.raft.trigger().transfer_leader(to).await.map_err(|_| self.stopped_error())?;
        match self.0.raft.wait(Some(timeout)).current_leader(to, "leadership is transferred").await {
            Ok(_) => Ok(()),
            Err(WaitError::ShuttingDown) => Err(ClusterAdminError::Unknown(self.stopped_error().to_string())),
            Err(WaitError::Timeout(..)) => {
                Err(ClusterAdminError::Unknown("the transfer target did not become leader in time".to_owned()))
            }
        }
    }

    /// Transfers leadership to the best suited voter, if this server is the leader and another voter is reachable.
    pub async fn transfer_before_shutdown(&self) {
        let Ok(to) = self.best_successor().await else { return };
        if let Err(error) = self.trigger_transfer(to, self.0.config.contact_timeout()).await {
            tracing::info!(%error, "failed to transfer leadership before shutdown");
        }
    }

    fn no_leader_error(&self) -> ClusterAdminError {
        ClusterAdminError::NoLeader(self.0.config.rpc_hold_timeout)
    }

    /// Returns the leader's view of replication. Fails if this server is not the leader.
    fn replication_status(&self) -> Result<ReplicationStatus, ClusterAdminError> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.running_state.is_err() || metrics.state != ServerState::Leader || !self.has_quorum(&metrics) {
            return Err(self.no_leader_error());
        }
        Ok(ReplicationStatus::new(&metrics, self.0.config.contact_timeout()))
    }
}

/// A leader's view of its servers.
struct ReplicationStatus {
    own: u64,
    membership: Membership,
    voters: BTreeSet<u64>,
    last_log: u64,
    /// Index and term of the last entry replicated to each server.
    matched: BTreeMap<u64, Option<(u64, u64)>>,
    /// Time since each server last responded.
    contact: BTreeMap<u64, Option<Duration>>,
    contact_timeout: Duration,
}

impl ReplicationStatus {
    fn new(metrics: &RaftMetrics<TypeConfig>, contact_timeout: Duration) -> Self {
        let membership = metrics.membership_config.membership().clone();
        let position = |id: &crate::types::LogId| (id.index, id.committed_leader_id().term);
        let mut matched: BTreeMap<_, _> =
            metrics.replication.iter().flatten().map(|(id, matched)| (*id, matched.as_ref().map(position))).collect();
        let last_log = metrics.last_log_index.unwrap_or_default();
        matched.insert(metrics.id, Some((last_log, metrics.current_term)));
        let mut contact: BTreeMap<_, _> =
            metrics.heartbeat.iter().flatten().map(|(id, at)| (*id, at.as_ref().map(|at| at.elapsed()))).collect();
        contact.insert(metrics.id, Some(Duration::ZERO));
        let voters = membership.voter_ids().collect();
        Self { own: metrics.id, membership, voters, last_log, matched, contact, contact_timeout }
    }

    fn find_server(&self, id: &str) -> Result<u64, ClusterAdminError> {
        let number = consensus_id(id);
        match self.membership.get_node(&number) {
            Some(_) => Ok(number),
            None => Err(ClusterAdminError::NoSuchServer(id.to_owned())),
        }
    }

    fn is_reachable(&self, id: u64) -> bool {
        self.contact.get(&id).copied().flatten().is_some_and(|ago| ago <= self.contact_timeout)
    }

    fn matched_position(&self, id: u64) -> Option<(u64, u64)> {
        self.matched.get(&id).copied().flatten()
    }

    /// Rejects a set of voters whose currently reachable members would not form a quorum.
    fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), ClusterAdminError> {
        let reachable = voters.iter().filter(|id| self.is_reachable(**id)).count();
        let needed = voters.len() / 2 + 1;
        if voters.is_empty() {
            return Err(ClusterAdminError::BreaksQuorum("this is the last voter; add another one first".to_owned()));
        }
        if reachable < needed && !Fault::QuorumNotChecked.is_planted() {
            return Err(ClusterAdminError::BreaksQuorum(format!(
                "the resulting {} voters need a quorum of {needed}, but only {reachable} are reachable; restore \
                 servers or remove dead ones first",
                voters.len()
            )));
        }
        Ok(())
    }

    fn other_reachable_voters(&self) -> Vec<ServerInfo> {
        let others = self.voters.iter().filter(|id| **id != self.own && self.is_reachable(**id));
        others.filter_map(|id| self.membership.get_node(id)?.server_info()).collect()
    }

    fn list_progress(&self, replica: &Replica) -> Vec<ReplicationProgress> {
        let metrics = replica.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut all: Vec<_> = self
            .membership
            .nodes()
            .filter_map(|(id, node)| {
                let (last_index, last_term) = self.matched_position(*id).unwrap_or_default();
                let server = replica.server_info(*id, node)?;
                Some(ReplicationProgress {
                    vitals: replica.vitals_of(&server.id),
                    server,
                    voter: is_settled_voter(&metrics, id),
                    leader: *id == self.own,
                    last_contact: self.contact.get(id).copied().flatten(),
                    last_index: Index(last_index),
                    last_term,
                    is_stale: *id != self.own && replica.0.network.stale_servers.contains(*id),
                    lost_log: replica.0.network.lost_logs.to_replace.lock().contains(id),
                })
            })
            .collect();
        all.sort_by(|a, b| a.server.id.cmp(&b.server.id));
        all
    }
}
