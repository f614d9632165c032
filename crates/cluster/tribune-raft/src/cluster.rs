//! A replica's point-in-time view of the servers in its datacenter.

use std::time::Duration;

use tribune_core::Index;

use crate::config::ServerInfo;
use crate::staleness::STALENESS_MAX;

/// The servers, the leader and this replica's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    /// The leader known to this server.
    pub leader: Option<ServerInfo>,
    /// Whether this server is the leader.
    pub is_leader: bool,
    /// All servers, sorted by id.
    pub servers: Vec<ClusterServer>,
    /// The Raft term this server is in.
    pub term: u64,
    /// This server's minimum election timeout.
    pub election_timeout: Duration,
    /// The first entry still in this server's log. Earlier entries are in a snapshot.
    pub first_log: Index,
    /// The last entry in this server's log.
    pub last_log: Index,
    /// The last entry known to be committed.
    pub commit: Index,
    /// The last entry applied to the state.
    pub applied: Index,
    /// The last entry covered by a snapshot.
    pub snapshot: Index,
    /// Age of the last commit index of a leader that this server has applied. Zero on a leader with a quorum; `None`
    /// if it has not caught up since it started.
    pub last_contact: Option<Duration>,
    /// The servers whose state differed from the others' at the same index in the last comparison. Empty unless this
    /// server is the leader.
    pub diverged: Vec<ServerInfo>,
    /// The reason this replica stopped, if it has.
    pub stopped: Option<String>,
}

/// The duration reported for "never": the largest that clients can represent in nanoseconds.
const NEVER: Duration = Duration::from_nanos(i64::MAX as u64);

/// A server and its role in the Raft cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterServer {
    /// The server's identity.
    pub server: ServerInfo,
    /// Whether it is a voter with no pending change to that status. Callers rely on this before taking another server
    /// down.
    pub voter: bool,
    /// The last entry known to be in its log. For other servers, only the leader knows this, and only after they have
    /// responded.
    pub last_log: Option<Index>,
}

/// Whether a server knows its leader and how far it is behind. Reported in every read response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderStatus {
    /// Whether the server knows the current leader.
    pub known_leader: bool,
    /// Age of the last commit index of a leader that this server has applied. Zero on a leader with a quorum; `None`
    /// if it has not caught up since it started.
    pub last_contact: Option<Duration>,
}

impl LeaderStatus {
    /// Returns the staleness of this server's state, as reported to readers.
    pub fn staleness(&self) -> Duration {
        self.last_contact.unwrap_or(NEVER)
    }

    /// Returns whether the server has a leader and keeps up with it. Other nodes prefer such a server.
    pub fn is_current(&self) -> bool {
        self.known_leader && self.staleness() <= STALENESS_MAX
    }
}

/// This server's role, as reported by [`crate::LeadershipWatch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// This server is the leader and has applied all previously committed entries.
    Leader {
        /// The term in which it was elected.
        term: u64,
    },
    /// Another server is the leader, or there is none.
    Other,
}

/// A server's progress in recovering a log that it has lost or never had. It votes only when the log is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogRecoveryStage {
    /// No entries are known to be missing.
    Complete,
    /// The server is waiting for a leader to send the log.
    AwaitingLog,
    /// The server has a leader's log and is waiting for the other voters to confirm that no later leader exists.
    AwaitingVoters,
}
