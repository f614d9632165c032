//! Messages between servers. Every call is a [`RaftEnvelope`] that identifies the cluster, the sender and the receiver.
//! Calls and replies are our own types, encoded by [`crate::codec`], so that changes to openraft's types do not change
//! the protocol.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tribune_core::FeatureLevel;
use tribune_core::quota::DatacenterQuota;
use tribune_core::state::{TokenReference, TokenRevoked};

use crate::admin::{ClusterAdminError, ReplicationProgress};
use crate::codec::{self, CodecError, EntryRecord, LogIdRecord, VoteRecord};
use crate::config::ServerInfo;
use crate::transport::BODY_BYTES_MAX;
use crate::types::{ApplyResult, LogProposal, Vote};

/// A call with its sender and receiver.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RaftEnvelope<T> {
    /// The sender's cluster id. Empty if it has not joined a cluster.
    pub(crate) cluster: String,
    /// The sender's datacenter.
    pub(crate) datacenter: String,
    /// The sender's id.
    pub(crate) from: String,
    /// The intended receiver's id, because an address may have been reassigned to another server.
    pub(crate) to: String,
    /// The call itself.
    pub(crate) payload: T,
}

/// Append entries; also the heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendEntriesCall {
    pub(crate) vote: VoteRecord,
    pub(crate) previous: Option<LogIdRecord>,
    pub(crate) entries: Vec<EntryRecord>,
    pub(crate) commit: Option<LogIdRecord>,
    /// Whether the leader counts the receiver's response toward a quorum.
    pub(crate) to_voter: bool,
    /// Whether the receiver has acknowledged `previous` before.
    pub(crate) was_acknowledged: bool,
    /// Whether the leader has lost its quorum, so that it cannot commit anything, or is repeating an old heartbeat.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_quorum: bool,
    /// Set if the request is part of a refill, whose responses do not count toward a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refill: Option<RefillMark>,
}

impl AppendEntriesCall {
    /// Returns a request to a voter that appends nothing and matches any log.
    pub(crate) fn probe(vote: Vote) -> Self {
        let vote = (&vote).into();
        let entries = Vec::new();
        Self {
            vote,
            previous: None,
            entries,
            commit: None,
            to_voter: true,
            was_acknowledged: false,
            lacks_quorum: false,
            refill: None,
        }
    }
}

/// Marks the appends with which a leader sends its log to a recovering server.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RefillMark {
    /// From the [`AppendEntriesReply::NeedsRefill`] that started the refill.
    pub(crate) incarnation: u64,
    /// The last entry of the leader's log at that time.
    pub(crate) end: LogIdRecord,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendEntriesReply {
    All {
        /// Whether the receiver is too far behind in applying the log.
        is_stale: bool,
    },
    Conflict,
    HigherVote(VoteRecord),
    /// The receiver is recovering its log and acknowledges nothing. It has all entries up to `committed`.
    NeedsRefill {
        incarnation: u64,
        committed: Option<LogIdRecord>,
    },
}

/// Vote request; also the pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    pub(crate) vote: VoteRecord,
    pub(crate) last: Option<LogIdRecord>,
    /// The leader that requested this election as part of a transfer. Only that leader's lease is waived.
    pub(crate) transfer_from: Option<VoteRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    pub(crate) vote: VoteRecord,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogIdRecord>,
}

/// Transfer leader.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferLeaderCall {
    pub(crate) vote: VoteRecord,
    pub(crate) to: u64,
    pub(crate) last: Option<LogIdRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransferLeaderReply {
    Yes,
    VoteChanged(VoteRecord),
    Behind(Option<LogIdRecord>),
}

/// Install snapshot: one chunk. Chunks arrive in order; the response to the last is sent once the snapshot is
/// installed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunkCall {
    pub(crate) vote: VoteRecord,
    /// The snapshot's position in the log; together with the sender it identifies the snapshot.
    pub(crate) position: Option<LogIdRecord>,
    /// Bytes before this chunk.
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
    pub(crate) last: bool,
    /// Total size of all chunks.
    pub(crate) total_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SnapshotChunkReply {
    /// The receiver has this many bytes and expects the next chunk at that offset.
    Continue(u64),
    /// The snapshot is installed; the receiver's vote.
    Installed(VoteRecord),
    /// The receiver follows a later leader.
    HigherVote(VoteRecord),
    /// The snapshot was complete but damaged, and must be resent.
    Damaged(String),
}

/// Maximum proposal size. Leaves room for the overhead of the messages that carry it.
pub(crate) const PROPOSAL_BYTES_MAX: usize = BODY_BYTES_MAX - (64 << 10);

/// A proposal that is forwarded to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProposeCall {
    pub(crate) proposal: LogProposal,
    /// How long the proposer will wait, in milliseconds.
    pub(crate) hold_ms: u64,
    /// The token that the proposer has authorized the write with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) caller: Option<TokenReference>,
    /// Whether the proposer takes the reply as the notice of the commit. Version 0.1 waits for one from the leader.
    #[serde(default)]
    pub(crate) needs_no_notice: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProposeReply {
    Done {
        index: u64,
        /// The term of the entry. Version 0.1 leaves it out, and sends a commit notice instead.
        #[serde(default)]
        term: Option<u64>,
        reply: ApplyResult,
    },
    NotLeader,
    Busy,
    TooLong,
    DiskFull {
        directory: String,
        available: u64,
        needed: u64,
    },
    NotUnderstood {
        needed: FeatureLevel,
        held_back_by: String,
    },
    Unknown(String),
    Revoked(TokenRevoked),
    OverQuota(DatacenterQuota),
}

/// A read index request to the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ReadIndexCall {
    /// Whether a quorum must confirm the leadership. Otherwise the leader's lease is sufficient.
    pub(crate) confirmed: bool,
    /// Whether the leader first commits what is in its log. Version 0.1 ignores it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) settled: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    Index(u64),
    NotLeader,
}

/// A request for a server's current vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CurrentVoteCall;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CurrentVoteReply {
    pub(crate) vote: VoteRecord,
    /// Whether the server may have forgotten a later vote.
    pub(crate) is_recovering: bool,
}

/// A request to the leader's service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LeaderServiceCall {
    pub(crate) request: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LeaderServiceReply {
    Response(Bytes),
    Failed(String),
    NotLeader,
}

/// A request to the leader for a membership change, a leadership transfer or a progress report.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum AdminCall {
    AddLearner(ServerInfo),
    Promote(String),
    Demote(String),
    Remove(String),
    PrepareRemoval(String),
    Transfer(Option<String>),
    Progress,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminReply {
    Done,
    Progress(Vec<ReplicationProgress>),
    Failed(ClusterAdminError),
}

/// A request for the hashes of a server's recent states.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StateHashesCall;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StateHashesReply {
    /// The format of the hashes; only hashes of the same format are compared.
    pub(crate) form: String,
    /// Index and hash, newest last.
    pub(crate) hashes: Vec<(u64, String)>,
}

/// A request for the changes in a server's provisional catalog. The reply is `None` if it has none.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProvisionalChangesCall;

/// A request for the state of a server's disk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VitalsCall;

/// Decodes a body.
pub(crate) fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, CodecError> {
    if body.len() > BODY_BYTES_MAX {
        return Err(CodecError::Content(format!("body of {} bytes exceeds the limit of {BODY_BYTES_MAX}", body.len())));
    }
    codec::decode(body)
}
