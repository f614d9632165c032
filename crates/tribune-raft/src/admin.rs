//! Membership of the Raft cluster, and changing it step by step. Every step is carried out by the leader; another
//! server forwards it.

mod backup;
mod membership;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{InitializeError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_core::{CallError, Index};

use crate::cluster::LogRecoveryStage;
use crate::cluster_identity::cluster_id;
use crate::config::ServerInfo;
use crate::error::Error;
use crate::replica::Replica;
use crate::transport::RaftMethod;
use crate::types::{ServerNode, consensus_id};
use crate::wire::{AdminCall, AdminReply};

pub use backup::StateBackup;

/// What a leader needs beyond the hold timeout for a step: a new server may have to catch up first.
const STEP_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);

/// Why a membership change, a transfer of leadership or a restore failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ClusterAdminError {
    /// This server has a log already: it belongs to a cluster.
    #[error("this server belongs to a cluster already; only servers with empty data directories can bootstrap one")]
    Initialised,
    /// The list of servers cannot be what was meant.
    #[error("{0}")]
    Invalid(String),
    /// No server with this id belongs to the cluster.
    #[error("no server with the id {0} belongs to the cluster")]
    NoSuchServer(String),
    /// Too few reachable voters would be left: nothing could be committed any more.
    #[error("{0}")]
    BreaksQuorum(String),
    /// The server has not caught up with the log.
    #[error("server {id} lags {lag} entries behind; wait until it has caught up")]
    Lags {
        /// Which one.
        id: String,
        /// By how much.
        lag: u64,
    },
    /// Another change is under way.
    #[error("another change of the membership is under way; try again when it is done")]
    InProgress,
    /// No leader was found in time. Nothing was changed.
    #[error("no leader was found within {0:?}: nothing was changed, try again")]
    NoLeader(Duration),
    /// The step may or may not take effect yet. Look at the servers before repeating it.
    #[error("the outcome is unknown, it may still come into effect: {0}")]
    Unknown(String),
    /// This replica has stopped.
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
            | Error::DiskFull { .. }) => Self::Invalid(other.to_string()),
        }
    }
}

/// How far the replication to one server has come, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    /// Who it is.
    pub server: ServerInfo,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether it leads.
    pub leader: bool,
    /// How long ago it last answered the leader; zero for the leader itself, `None` when it has not answered
    /// this leader yet.
    pub last_contact: Option<Duration>,
    /// The last entry known to be in its log.
    pub last_index: Index,
    /// The term of that entry.
    pub last_term: u64,
    /// Whether it has lost entries that it had confirmed: it must be removed and added again.
    #[serde(rename = "forgetful")]
    pub lost_log: bool,
}

/// Changes the membership, saves and restores the state. Clones are cheap.
#[derive(Debug, Clone)]
pub struct ClusterAdmin(pub(crate) Replica);

impl ClusterAdmin {
    /// Bootstraps the cluster with these servers as its voters. It should be called on all of them, with the same list
    /// in any order; the others add those on which it was not. Refused by a server that has a log.
    pub async fn bootstrap(&self, servers: &[ServerInfo]) -> Result<(), ClusterAdminError> {
        let members: BTreeMap<u64, ServerNode> =
            servers.iter().map(|server| (consensus_id(&server.id), server.into())).collect();
        if members.len() != servers.len() {
            return Err(ClusterAdminError::Invalid("two of the servers have the same id".to_owned()));
        }
        let inner = &self.0.0;
        if !members.contains_key(&inner.id) {
            return Err(ClusterAdminError::Invalid(
                "this server is not in the list of servers to bootstrap".to_owned(),
            ));
        }
        let initialised = inner.raft.is_initialized().await.map_err(|_| self.0.stopped_error())?;
        let ids: Vec<String> = servers.iter().map(|server| server.id.clone()).collect();
        let cluster = cluster_id(inner.config.datacenter.as_str(), &ids);
        let is_recovering = *self.0.watch_log_recovery().borrow() != LogRecoveryStage::Complete;
        if initialised || is_recovering || !["", &*cluster].contains(&inner.identity.cluster()) {
            return Err(ClusterAdminError::Initialised);
        }
        self.0.join_cluster(&cluster).await.map_err(|reason| ClusterAdminError::Stopped(reason.to_string()))?;
        match inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(ClusterAdminError::Initialised),
            Err(RaftError::APIError(error)) => Err(ClusterAdminError::Invalid(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(self.0.stopped_error().into()),
        }
    }

    /// Adds a server as a learner: it gets the log and does not vote. One that is a member already gets the name and
    /// address given.
    pub async fn add_learner(&self, server: ServerInfo) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::AddLearner(server)).await.map(drop)
    }

    /// Makes a learner that has caught up a voter.
    pub async fn promote_learner(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Promote(id.to_owned())).await.map(drop)
    }

    /// Makes a voter a learner; it still gets the log.
    pub async fn demote_voter(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Demote(id.to_owned())).await.map(drop)
    }

    /// Removes a server, whether it is still running or not.
    pub async fn remove_server(&self, id: &str) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Remove(id.to_owned())).await.map(drop)
    }

    /// Transfers leadership to this voter, or to the one whose log is furthest ahead. Returns once it leads.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<(), ClusterAdminError> {
        self.run_on_leader(AdminCall::Transfer(to.map(str::to_owned))).await.map(drop)
    }

    /// All servers as the leader sees them, sorted by id.
    pub async fn replication_progress(&self) -> Result<Vec<ReplicationProgress>, ClusterAdminError> {
        match self.run_on_leader(AdminCall::Progress).await? {
            AdminReply::Progress(progress) => Ok(progress),
            AdminReply::Done | AdminReply::Failed(_) => Err(ClusterAdminError::Unknown("unexpected answer".to_owned())),
        }
    }

    /// Has the leader carry this out, be it this server or another.
    ///
    /// Boxed here, so that it is compiled in this crate.
    fn run_on_leader(&self, order: AdminCall) -> BoxFuture<'_, Result<AdminReply, ClusterAdminError>> {
        Box::pin(async move {
            let hold = self.0.0.config.rpc_hold_timeout;
            let deadline = Instant::now() + hold;
            loop {
                let outcome = match self.0.remote_leader() {
                    None => self.0.execute_admin_call(&order).await,
                    Some(leader) => {
                        let until = Instant::now() + hold + STEP_TIMEOUT_MARGIN;
                        let called = self.0.0.client.call(&leader, RaftMethod::Admin, &order, until).await;
                        called.unwrap_or_else(|error| match error {
                            CallError::NotSent(_) | CallError::Refused(_) => {
                                AdminReply::Failed(ClusterAdminError::NoLeader(hold))
                            }
                            CallError::Unknown(reason) => AdminReply::Failed(ClusterAdminError::Unknown(reason)),
                        })
                    }
                };
                match outcome {
                    AdminReply::Failed(ClusterAdminError::NoLeader(_)) => self.0.wait_to_retry(deadline).await?,
                    AdminReply::Failed(error) => return Err(error),
                    done => return Ok(done),
                }
            }
        })
    }
}
