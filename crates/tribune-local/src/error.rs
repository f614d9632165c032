//! The errors of the agent's operations.

use std::path::PathBuf;

use tribune_core::{CheckId, InstanceId, InvalidCheck};

/// Why an operation of the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No such service on this node.
    #[error("unknown service id {0}; use the id, not the name, of a service registered with this agent")]
    UnknownService(InstanceId),
    /// No such check on this node.
    #[error("unknown check id {0}; use the id of a check registered with this agent")]
    UnknownCheck(CheckId),
    /// The check has no TTL, so clients cannot update it.
    #[error("check {0} has no ttl and cannot be updated by hand; register it with a ttl")]
    NotTtl(CheckId),
    /// The check cannot be run as defined.
    #[error("check {id} is not usable: {reason}")]
    InvalidCheck {
        /// Which check.
        id: CheckId,
        /// What is wrong with it.
        reason: InvalidCheck,
    },
    /// Checks that run programs may not be defined through the API.
    #[error("checks that run programs are off for the api; set enable_script_checks to allow them")]
    RemoteScriptsDisabled,
    /// Checks that run programs may not be defined at all.
    #[error("checks that run programs are off; set enable_local_script_checks to allow them in files")]
    ScriptsDisabled,
    /// A registration was changed in memory but could not be saved to disk.
    #[error(
        "could not save the agent's registrations to disk: {0}; free space or repair the disk, then register again"
    )]
    Store(String),
    /// The file with the agent's registrations cannot be read.
    #[error(
        "the registrations in {} are damaged: {reason}; move the directory of this file aside, start again and register the services again",
        .path.display()
    )]
    DamagedStore {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The file with the agent's registrations cannot be opened.
    #[error(
        "cannot open the registrations in {}: {reason}; check that the directory is writable and no other agent uses it",
        .path.display()
    )]
    UnusableStore {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        reason: String,
    },
    /// The HTTP client of the probes could not be made.
    #[error("cannot set up the probes: {0}; check the configured certificates")]
    Probes(String),
    /// The agent is stopping.
    #[error("the agent is stopping; ask again when it is back")]
    Stopped,
}
