//! What a replica knows of its datacenter's servers at one moment.

use std::time::Duration;

use tribune_core::Index;

use crate::config::ServerInfo;

/// The servers, who leads, and how far this replica has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    /// The leader as this server knows it.
    pub leader: Option<ServerInfo>,
    /// Whether this server leads.
    pub is_leader: bool,
    /// All servers, sorted by id.
    pub servers: Vec<ClusterServer>,
    /// The Raft term this server is in.
    pub term: u64,
    /// Time between two heartbeats when this server leads.
    pub heartbeat_interval: Duration,
    /// The first entry this server's log still has; those before are in a snapshot.
    pub first_log: Index,
    /// The last entry in this server's log.
    pub last_log: Index,
    /// The last entry known to be committed.
    pub commit: Index,
    /// The last entry applied to the state.
    pub applied: Index,
    /// The last entry covered by a snapshot.
    pub snapshot: Index,
    /// How long ago this server last heard from the leader, zero on the leader itself; `None` when it never did.
    pub last_contact: Option<Duration>,
    /// The servers whose states were not what the others' were at the same index when this server last compared them;
    /// none unless it leads.
    pub diverged: Vec<ServerInfo>,
    /// Why this replica has stopped, if it has.
    pub stopped: Option<String>,
}

/// Stands for "never" in durations: the longest that clients can hold in nanoseconds.
const NEVER: Duration = Duration::from_nanos(i64::MAX as u64);

/// A server and its part in the Raft cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterServer {
    /// Who it is.
    pub server: ServerInfo,
    /// Whether it is a voter, and no change of that is under way: whoever takes another server down relies on it.
    pub voter: bool,
    /// The last entry known to be in its log. Only the leader knows that of others, once they have answered it.
    pub last_log: Option<Index>,
}

/// Whether a server knows its leader, and when it last heard from it: what every response to a read says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderStatus {
    /// Whether it knows who leads.
    pub known_leader: bool,
    /// How long ago it last heard from the leader, zero on the leader itself; `None` when it never did.
    pub last_contact: Option<Duration>,
}

impl LeaderStatus {
    /// How stale this server's state may be, as readers are told.
    pub fn staleness(&self) -> Duration {
        self.last_contact.unwrap_or(NEVER)
    }
}

/// Who leads, as told by [`crate::LeadershipWatch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// This server leads and has applied everything committed before.
    Leader {
        /// The term in which it was elected.
        term: u64,
    },
    /// Another server leads, or none.
    Other,
}

/// How far a server is with recovering a log that it has lost or never had. It votes only when the log is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogRecoveryStage {
    /// Nothing is known to be missing.
    Complete,
    /// It waits for a leader to send the log.
    AwaitingLog,
    /// It has a leader's log, and waits for the other voters to confirm that no later leader exists.
    AwaitingVoters,
}
