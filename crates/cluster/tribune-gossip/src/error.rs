//! Errors from starting a pool.

use crate::keyring::KeyringFileError;

/// An error starting a pool. The messages state what to change.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A configuration value is invalid.
    #[error("invalid gossip configuration: {0}")]
    Config(String),
    /// A socket operation failed.
    #[error("gossip socket error: {0}")]
    Socket(#[from] std::io::Error),
    /// The keyring file could not be read or written.
    #[error(transparent)]
    KeyringFile(#[from] KeyringFileError),
}
