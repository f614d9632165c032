//! Raft cluster membership and single-step membership changes. The leader executes every step; other servers forward to
//! it.

mod backup;
mod membership;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{InitializeError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_core::autopilot::ServerVitals;
use tribune_core::{CallError, Index};

use crate::cluster::LogRecoveryStage;
use crate::config::ServerInfo;
use crate::error::Error;
use crate::replica::Replica;
use crate::transport::RaftMethod;
use crate::types::{ServerNode, consensus_id};
use crate::wire::{AdminCall, AdminReply};

pub use backup::StateBackup;

/// Extra time allowed for a step beyond the hold timeout, because a new server may need to catch up first.
const STEP_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);

/// An error from a membership change, leadership transfer or restore.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ClusterAdminError {
    /// This server already has a log, so it belongs to a cluster.
    #[error("this server already belongs to a cluster; only servers with empty data directories can bootstrap one")]
    Initialised,
    /// The request is invalid, such as an inconsistent server list.
    #[error("{0}")]
    Invalid(String),
    /// No server with this id belongs to the cluster.
    #[error("no server with the id {0} belongs to the cluster")]
    NoSuchServer(String),
    /// The change would leave too few reachable voters for a quorum.
    #[error("{0}")]
    BreaksQuorum(String),
    /// The server has not caught up with the log.
    #[error("server {id} lags {lag} entries behind; wait until it has caught up")]
    Lags {
        /// The server's id.
        id: String,
        /// Number of entries by which it lags.
        lag: u64,
    },
    /// Another membership change is in progress.
    #[error("another membership change is in progress; try again when it completes")]
    InProgress,
    /// No leader was found in time. Nothing was changed.
    #[error("no leader was found within {0:?}: nothing was changed, try again")]
    NoLeader(Duration),
    /// The step may still take effect. Check the server list before retrying.
    #[error("the outcome is unknown, the change may still take effect: {0}")]
    Unknown(String),
    /// This replica has stopped. Nothing was changed.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}

impl From<Error> for ClusterAdminError {
    fn from(error: Error) -> Self {
        match error {
            Error::NoLeader(waited) => Self::NoLeader(waited),
            Error::Stopped(reason) => Self::Stopped(reason),
            Error::Unknown(reason) => Self::Unknown(reason),
            other @ (Error::Lags(_)
            | Error::Deposed(_)
            | Error::Denied(_)
            | Error::TokenDeleted
            | Error::Busy
            | Error::TooLong(_)
            | Error::NotUnderstood { .. }
            | Error::OverQuota(_)
            | Error::DiskFull { .. }) => Self::Invalid(other.to_string()),
        }
    }
}

/// The leader's view of replication progress to one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    /// The server's identity.
    pub server: ServerInfo,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether it is the leader.
    pub leader: bool,
    /// Time since it last responded to the leader. Zero for the leader itself; `None` if it has not responded to this
    /// leader yet.
    pub last_contact: Option<Duration>,
    /// The last entry known to be in its log.
    pub last_index: Index,
    /// The term of that entry.
    pub last_term: u64,
    /// Whether it has lost entries that it had acknowledged. If so, it must be removed and added again.
    pub lost_log: bool,
    /// Whether it has reported that its state is too far behind, however few entries it lacks.
    pub is_stale: bool,
    /// The state of its disk and of the link to it.
    pub vitals: ServerVitals,
}

/// A handle for changing the membership and for saving and restoring the state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClusterAdmin {
    pub(crate) replica: Replica,
    /// The term of the leader that has decided the membership changes. See [`crate::LeaderTerm::admin`].
    pub(crate) term: Option<u64>,
}

impl ClusterAdmin {
    /// Bootstraps the cluster with these servers as voters. Fails on a server that has a log.
    ///
    /// One call is enough, because the other servers are added by the first. Calls on several of them must have the
    /// same list and `nonce`. The nonce must be random, so that a cluster that is rebuilt with the same server ids gets
    /// another cluster id.
    pub async fn bootstrap(&self, servers: &[ServerInfo], nonce: u64) -> Result<(), ClusterAdminError> {
        let members: BTreeMap<u64, ServerNode> =
            servers.iter().map(|server| (consensus_id(&server.id), server.into())).collect();
        if members.len() != servers.len() {
            return Err(ClusterAdminError::Invalid("two of the servers have the same id".to_owned()));
        }

        let inner = &self.replica.0;
        if !members.contains_key(&inner.id) {
            return Err(ClusterAdminError::Invalid(
                "this server is not in the list of servers to bootstrap".to_owned(),
            ));
        }

        let initialised = inner.raft.is_initialized().await.map_err(|_| self.replica.stopped_error())?;
        let ids: Vec<String> = servers.iter().map(|server| server.id.clone()).collect();
        let is_recovering = *self.replica.watch_log_recovery().borrow() != LogRecoveryStage::Complete;
        if initialised || is_recovering {
            return Err(ClusterAdminError::Initialised);
        }
        let cluster = inner.identity.id_to_bootstrap(&ids, nonce).ok_or(ClusterAdminError::Initialised)?;
        self.replica.join_cluster(&cluster).await.map_err(|reason| ClusterAdminError::Stopped(reason.to_string()))?;
        match inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(ClusterAdminError::Initialised),
            Err(RaftError::APIError(error)) => Err(ClusterAdminError::Invalid(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(self.replica.stopped_error().into()),
        }
    }

    /// Adds a server as a learner, which receives the log but does not vote. If it is already a member, updates its
    /// name and address.
    pub async fn add_learner(&self, server: ServerInfo) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::AddLearner(server)).await.map(drop)
    }

    /// Promotes a learner that has caught up to voter.
    pub async fn promote_learner(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Promote(id.to_owned())).await.map(drop)
    }

    /// Demotes a voter to learner. It continues to receive the log.
    pub async fn demote_voter(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Demote(id.to_owned())).await.map(drop)
    }

    /// Checks that the other voters have a quorum without a server, and transfers leadership if that server has it.
    pub async fn prepare_removal(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::PrepareRemoval(id.to_owned())).await.map(drop)
    }

    /// Removes a server, whether it is still running or not.
    pub async fn remove_server(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Remove(id.to_owned())).await.map(drop)
    }

    /// Transfers leadership to this voter, or else to the best suited one. Returns once it is the leader.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Transfer(to.map(str::to_owned))).await.map(drop)
    }

    /// Returns the leader's view of all servers, sorted by id.
    pub async fn replication_progress(&self) -> Result<Vec<ReplicationProgress>, ClusterAdminError> {
        match self.run_on_leader(AdminCall::Progress).await? {
            AdminReply::Progress(progress) => Ok(progress),
            AdminReply::Done | AdminReply::Failed(_) => {
                Err(ClusterAdminError::Unknown("unexpected response".to_owned()))
            }
        }
    }

    /// Runs the call on the leader, forwarding it if necessary.
    ///
    /// Boxed so that the future is compiled in this crate.
    fn run_on_leader(&self, order: AdminCall) -> BoxFuture<'_, Result<AdminReply, ClusterAdminError>> {
        Box::pin(async move {
            let hold = self.replica.0.config.rpc_hold_timeout;
            let deadline = Instant::now() + hold;
            loop {
                let remote_leader = self.replica.remote_leader();
                if let Some(term) = self.term
                    && (remote_leader.is_some() || self.replica.cluster().term > term)
                {
                    return Err(Error::Deposed(term).into());
                }

                let outcome = match remote_leader {
                    None => self.replica.execute_admin_call(&order).await,
                    Some(leader) => {
                        let until = Instant::now() + hold + STEP_TIMEOUT_MARGIN;
                        let called = self.replica.0.client.call(&leader, RaftMethod::Admin, &order, until).await;
                        called.unwrap_or_else(|error| match error {
                            CallError::NotSent(_) | CallError::Refused(_) | CallError::Denied(_) => {
                                AdminReply::Failed(ClusterAdminError::NoLeader(hold))
                            }
                            CallError::Unknown(reason) => AdminReply::Failed(ClusterAdminError::Unknown(reason)),
                        })
                    }
                };

                match outcome {
                    AdminReply::Failed(ClusterAdminError::NoLeader(_)) => self.replica.wait_to_retry(deadline).await?,
                    AdminReply::Failed(error) => return Err(error),
                    done => return Ok(done),
                }
            }
        })
    }
}
