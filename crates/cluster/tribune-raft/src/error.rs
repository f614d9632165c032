//! Error types, with variants organized by how the caller can react.

use std::path::PathBuf;
use std::time::Duration;

use tribune_core::FeatureLevel;
use tribune_core::acl::PermissionDenied;
use tribune_core::quota::DatacenterQuota;

/// An error from a read or proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No leader was found in time. Nothing was written, so it is safe to retry.
    #[error("no leader was found within {0:?}: nothing was written, try again")]
    NoLeader(Duration),
    /// This server did not catch up with the leader in time. Nothing was written, so it is safe to retry later or on
    /// another server.
    #[error("this server has not caught up with the leader within {0:?}: nothing was written, try again")]
    Lags(Duration),
    /// This server is no longer the leader of the term for which it made the proposal. Nothing was written, and the
    /// next leader makes its own decision.
    #[error("this server is no longer the leader of term {0}: nothing was written")]
    Deposed(u64),
    /// The proposal may or may not take effect. Read the state again before retrying.
    #[error("the outcome of the write is unknown, it may still take effect: {0}")]
    Unknown(String),
    /// The caller lacks permission. Nothing was written.
    #[error(transparent)]
    Denied(PermissionDenied),
    /// The caller's token was deleted before the write reached the leader. Nothing was written.
    #[error("ACL not found")]
    TokenDeleted,
    /// Too many proposals are pending. Nothing was written; retry later.
    #[error("too many writes are waiting: nothing was written, try again later")]
    Busy,
    /// The change exceeds the maximum size that servers replicate. Nothing was written.
    #[error("the change is longer than {0} bytes: nothing was written, split it into smaller changes")]
    TooLong(usize),
    /// Some servers could not decode the change. Nothing was written; upgrade the listed servers.
    #[error(
        "the change needs feature level {needed}, which these servers do not support yet: {held_back_by}; nothing \
         was written, upgrade them first"
    )]
    NotUnderstood {
        /// The level that the change needs.
        needed: FeatureLevel,
        /// The names of the servers with a lower level.
        held_back_by: String,
    },
    /// The disk is nearly full. Nothing was written: free space, then try again.
    #[error(
        "only {available} bytes are free on the disk of {directory} and {needed} are kept in reserve: nothing was written, free some space"
    )]
    DiskFull {
        /// The data directory.
        directory: PathBuf,
        /// Bytes that are free.
        available: u64,
        /// Bytes that must be free before anything is written.
        needed: u64,
    },
    /// The change would make the state larger than its quota. Nothing was written: delete something, then try again.
    #[error(
        "the state has reached its quota of {0}: nothing was written; delete data that `tribune status` names, or {remedy}",
        remedy = .0.remedy()
    )]
    OverQuota(DatacenterQuota),
    /// This replica has stopped for the given reason. Nothing was written, so it is safe to retry on another
    /// server.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}

/// The remedy for an unusable data directory. Restoring an older copy of the directory is not advised, because the
/// server would vote without entries that it has acknowledged since.
const REPLACE_DATA: &str = "move the raft directory aside and start again, and the other servers will resend the log; \
                            if no other server has the data, restore a backup with `tribune init -restore`, or a \
                            snapshot with `tribune snapshot restore`";

/// An error starting a replica. None of these errors modifies the data on disk.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaStartError {
    /// The configuration is invalid.
    #[error("inconsistent Raft settings: {0}")]
    Config(String),
    /// A file or directory could not be used.
    #[error(
        "cannot {doing} {path}: {source}; check that it exists, that it is writable and that the disk has free space"
    )]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// Another process has the data directory open.
    #[error("{path} is in use by another process: stop that one first or choose another data directory")]
    InUse {
        /// The log file.
        path: PathBuf,
    },
    /// A file is damaged.
    #[error("{path} is damaged: {detail}; {REPLACE_DATA}")]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// A description of the damage.
        detail: String,
    },
    /// The journal is damaged, so the newest writes may be missing. Everything before them is intact.
    #[error(
        "{path} is damaged: {detail}; {REPLACE_DATA}, or keep the writes before the damage with `tribune operator raft recover -salvage-journal`"
    )]
    DamagedJournal {
        /// The journal.
        path: PathBuf,
        /// A description of the damage.
        detail: String,
    },
    /// Required data is missing. Starting empty would lose acknowledged writes.
    #[error(
        "{path} is missing or empty although this server previously stored data in {directory}: {detail}; \
         {REPLACE_DATA}"
    )]
    Missing {
        /// The missing path.
        path: PathBuf,
        /// The data directory.
        directory: PathBuf,
        /// The evidence that data existed.
        detail: String,
    },
    /// The data belongs to another server.
    #[error(
        "{directory} belongs to server {found}, but this server is {expected}: restore the server's id (the node-id \
         file) or choose another data directory"
    )]
    OtherServer {
        /// The data directory.
        directory: PathBuf,
        /// The id of the server that owns the data.
        found: String,
        /// The id of this server.
        expected: String,
    },
    /// The data was written in a format that this version does not support.
    #[error("{path} cannot be read by this version: {detail}; run the version that wrote it, or a newer one")]
    Version {
        /// The file.
        path: PathBuf,
        /// A description of the unsupported content.
        detail: String,
    },
    /// openraft failed to start.
    #[error("failed to start Raft: {0}")]
    Consensus(String),
}
