//! The openraft type configuration and aliases, private to this crate.
//!
//! A log entry carries its author, which the state ignores, so that every server records the same audit trail.

use std::fmt;
use std::sync::Arc;

use openraft::impls::leader_id_std::LeaderId;
use openraft::impls::{BoxedErrorSource, InlineBatch};
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig, alias};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tribune_core::{ChangeAuthor, Command, CommandOutcome, NodeName, State};

use crate::config::ServerInfo;
use crate::replica::WritePermit;
use crate::restore::RestoreStep;
use crate::state_machine::StateMachine;
use crate::telemetry::writes::TimedWrite;

/// The types with which openraft is configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = LogProposal;
    type R = ApplyResult;
    type NodeId = u64;
    type Node = ServerNode;
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<Self::NodeId, Self::Node>;
    type Payload = EntryPayload<Self::D, Self::Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = openraft_rt_tokio::TokioRuntime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// Sends the outcome of a proposal to its caller. The permit is held until there is an outcome, even if the caller has
/// stopped waiting.
#[derive(Debug)]
pub(crate) struct ProposalResponder<T> {
    pub(crate) outcome: oneshot::Sender<T>,
    pub(crate) permit: WritePermit,
    /// Ends when the proposal is committed.
    pub(crate) commit: TimedWrite,
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_commit(&mut self, _: LogId) {
        self.commit.record();
    }

    fn on_complete(self, result: T) {
        drop(self.permit);
        // The caller may have dropped the receiver.
        let _ = self.outcome.send(result);
    }
}

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ServerNode>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// An in-memory snapshot, which is a cheap clone of the state. Kept behind a pointer because it determines the size of
/// every openraft command, and each write moves several of them.
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Arc<State>>;
pub(crate) type CommittedLeaderId = alias::CommittedLeaderIdOf<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The payload of a log entry, and the client that requested it. Shared, because log, tail and state machine all hold
/// it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum LogProposal {
    /// A change to the state.
    Command(Arc<Command>, ProposalAuthor),
    /// A step of a restore, which replaces the whole state.
    Restore(Arc<RestoreStep>, ProposalAuthor),
}

/// `None` for the proposals that servers make by themselves.
pub(crate) type ProposalAuthor = Option<Arc<ChangeAuthor>>;

impl LogProposal {
    pub(crate) fn author(&self) -> &ProposalAuthor {
        let (Self::Command(_, author) | Self::Restore(_, author)) = self;
        author
    }
}

impl fmt::Display for LogProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Command(..) => "command",
            Self::Restore(..) => "restore",
        })
    }
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ApplyResult {
    /// The entry was internal to Raft.
    Nothing,
    /// The outcome of a command.
    Outcome(CommandOutcome),
    /// The result of a step of a restore; the reason when the restore was aborted.
    Restored(Result<(), String>),
}

/// A server as it is stored in the membership entries of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerNode {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) address: String,
}

impl From<&ServerInfo> for ServerNode {
    fn from(server: &ServerInfo) -> Self {
        Self { id: server.id.clone(), name: server.name.as_str().to_owned(), address: server.address.to_string() }
    }
}

impl ServerNode {
    /// Converts the entry to its public form. Returns `None` if it has an invalid name or address.
    pub(crate) fn server_info(&self) -> Option<ServerInfo> {
        let name = NodeName::new(self.name.as_str()).ok()?;
        Some(ServerInfo { id: self.id.clone(), name, address: self.address.parse().ok()? })
    }
}

/// openraft's node id for the server with this id: the first bytes of the id's hash, so that it needs no registry and
/// never changes.
pub(crate) fn consensus_id(server_id: &str) -> u64 {
    let digest = Sha256::digest(server_id.as_bytes());
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// A log id from its parts.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}
