//! The error type for agent operations.

use std::path::PathBuf;

use tribune_core::{CheckId, InstanceId, InvalidCheck};

/// An error from an agent operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No such service on this node.
    #[error("unknown service ID {0}; use the ID, not the name, of a service registered with this agent")]
    UnknownService(InstanceId),
    /// No such check on this node.
    #[error("unknown check ID {0}; use the ID of a check registered with this agent")]
    UnknownCheck(CheckId),
    /// The check has no TTL, so clients cannot update it.
    #[error("check {0} is not a TTL check and cannot be updated manually; register it with a TTL")]
    NotTtl(CheckId),
    /// The ID belongs to a check of another service, or of the node.
    #[error(
        "check ID {0} belongs to another service or to the node; choose another ID, or deregister that check first"
    )]
    CheckIdTaken(CheckId),
    /// An ephemeral service would replace a persistent registration.
    #[error("instance {0} is persistent; deregister it before registering it as ephemeral")]
    NotEphemeral(InstanceId),
    /// The check cannot be run as defined.
    #[error("check {id} is invalid: {reason}")]
    InvalidCheck {
        /// The check's ID.
        id: CheckId,
        /// The validation error.
        reason: InvalidCheck,
    },
    /// Script checks may not be defined through the API.
    #[error("script checks are disabled for the HTTP API; set enable_script_checks to allow them")]
    RemoteScriptsDisabled,
    /// Script checks are disabled entirely.
    #[error("script checks are disabled; set enable_local_script_checks to allow them in configuration files")]
    ScriptsDisabled,
    /// A registration was changed in memory but could not be saved to disk.
    #[error(
        "failed to save the agent's registrations to disk: {0}; free space or repair the disk, then register again"
    )]
    Store(String),
    /// The registration database is corrupt.
    #[error(
        "the registrations in {} are damaged: {reason}; move the file's directory aside, restart, and register the \
         services again",
        .path.display()
    )]
    DamagedStore {
        /// Path of the database file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The registration database cannot be opened.
    #[error(
        "cannot open the registrations in {}: {reason}; check that the directory is writable and no other agent uses it",
        .path.display()
    )]
    UnusableStore {
        /// Path of the database file.
        path: PathBuf,
        /// The underlying error.
        reason: String,
    },
    /// The HTTP client for probes could not be created.
    #[error("cannot set up the probes: {0}; check the configured certificates")]
    Probes(String),
    /// The agent is stopping.
    #[error("the agent is stopping; retry after it restarts")]
    Stopped,
}
