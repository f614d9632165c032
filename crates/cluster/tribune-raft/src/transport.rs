//! The server-to-server transport interface. The binary implements it; this crate neither binds nor dials.

use std::fmt;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tribune_core::CallError;

use crate::config::ServerInfo;

/// Maximum size of a request or response body, in bytes. Larger bodies are rejected before decoding. Appends and
/// snapshots are split into smaller parts. A single change is never split, so one that would not fit is not admitted to
/// the log.
pub const BODY_BYTES_MAX: usize = 16 << 20;

/// Carries calls to other servers.
pub trait RaftTransport: Send + Sync {
    /// Delivers `body` to [`crate::Replica::serve`] on `server` and returns the response. `server` comes from the
    /// membership and its address may be outdated; an implementation that knows a newer address for the id uses that.
    /// Must return by `deadline`.
    fn call<'a>(
        &'a self,
        server: &'a ServerInfo,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;
}

impl fmt::Debug for dyn RaftTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RaftTransport")
    }
}

/// The calls between servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RaftMethod {
    /// Append entries to the log.
    AppendEntries,
    /// The leader's heartbeat. Small and frequent; must not be queued behind other calls.
    Heartbeat,
    /// Request a vote.
    Vote,
    /// Check whether the server would vote for a candidate.
    PreVote,
    /// Transfer leadership to the server.
    TransferLeader,
    /// Send a snapshot chunk. Large; must not block other calls.
    SnapshotChunk,
    /// Forward a proposal to the leader.
    Propose,
    /// Request the read index from the leader: the index that must be applied to match the leader's state.
    ReadIndex,
    /// Request the server's current vote.
    CurrentVote,
    /// Call the leader's service.
    LeaderService,
    /// Request a membership change or a progress report from the leader.
    Admin,
    /// Request the hashes of the server's recent states.
    StateHashes,
    /// Request the state of the server's disk and clock.
    Vitals,
    /// Request what agents have changed in the server's provisional catalog.
    ProvisionalChanges,
}

impl RaftMethod {
    /// All methods.
    pub const ALL: [Self; 14] = [
        Self::AppendEntries,
        Self::Heartbeat,
        Self::Vote,
        Self::PreVote,
        Self::TransferLeader,
        Self::SnapshotChunk,
        Self::Propose,
        Self::ReadIndex,
        Self::CurrentVote,
        Self::LeaderService,
        Self::Admin,
        Self::StateHashes,
        Self::Vitals,
        Self::ProvisionalChanges,
    ];

    /// The name used in paths.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AppendEntries => "append",
            Self::Heartbeat => "heartbeat",
            Self::Vote => "vote",
            Self::PreVote => "pre-vote",
            Self::TransferLeader => "transfer",
            Self::SnapshotChunk => "snapshot",
            Self::Propose => "propose",
            Self::ReadIndex => "read-index",
            Self::CurrentVote => "current-vote",
            Self::LeaderService => "ask",
            Self::Admin => "admin",
            Self::StateHashes => "hashes",
            Self::Vitals => "vitals",
            Self::ProvisionalChanges => "provisional",
        }
    }

    /// Parses a method from its name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.as_str() == name)
    }
}

impl fmt::Display for RaftMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The transport of a standalone server. Every call fails.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NoTransport;

impl RaftTransport for NoTransport {
    fn call<'a>(
        &'a self,
        server: &'a ServerInfo,
        _method: RaftMethod,
        _body: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move { Err(CallError::NotSent(format!("there is no transport to server {}", server.id))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_names_round_trip() {
        for method in RaftMethod::ALL {
            assert_eq!(RaftMethod::parse(method.as_str()), Some(method));
        }
        assert_eq!(RaftMethod::parse("else"), None);
    }
}
