//! The errors of both protocols, by how a client can react.

use serde::{Deserialize, Serialize};
use tribune_core::acl::PermissionDenied;
use tribune_core::{AuthorizeError, InvalidName};
use tribune_net::ShareFull;

/// The reason a Nacos request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The request is malformed. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The token or the client's address lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// The instance or configuration does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The stored data does not allow the request, so repeating it does not help. Nothing was changed.
    #[error("{0}")]
    Conflict(String),
    /// The request belongs to a part of Nacos that is not implemented.
    #[error("{0:.200} is not supported: Tribune implements only the naming and configuration calls of Nacos clients")]
    Unsupported(String),
    /// A gRPC call arrived on a connection without a stream.
    #[error("this connection has no open stream; reconnect")]
    NoStream,
    /// The request could not be completed now. A write may still take effect.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    pub(crate) fn missing(field: &str) -> Self {
        Self::Invalid(format!("{field} is required"))
    }

    pub(crate) fn stopping() -> Self {
        Self::Failed("the agent is stopping".to_owned())
    }
}

/// Counts a request by its transport and result.
pub(crate) fn count_request(transport: &'static str, error: Option<&Error>) {
    let result = match error {
        None | Some(Error::NotFound(_)) => "ok",
        Some(Error::Invalid(_)) => "invalid",
        Some(Error::Denied(_)) => "denied",
        Some(Error::Unsupported(_)) => "unsupported",
        Some(Error::Conflict(_) | Error::NoStream | Error::Failed(_)) => "failed",
    };
    metrics::counter!("tribune.nacos.requests", "transport" => transport, "result" => result).increment(1);
}

impl From<PermissionDenied> for Error {
    fn from(denied: PermissionDenied) -> Self {
        Self::Denied(denied.to_string())
    }
}

impl From<AuthorizeError> for Error {
    fn from(error: AuthorizeError) -> Self {
        match error {
            AuthorizeError::UnknownToken => Self::Denied(error.to_string()),
            AuthorizeError::Call(error) => Self::Failed(error.reason().to_owned()),
        }
    }
}

impl From<ShareFull> for Error {
    fn from(full: ShareFull) -> Self {
        Self::Failed(full.to_string())
    }
}

impl From<InvalidName> for Error {
    fn from(error: InvalidName) -> Self {
        Self::Invalid(format!("cannot build a catalog name from this request: {error}"))
    }
}

impl From<tribune_local::Error> for Error {
    fn from(error: tribune_local::Error) -> Self {
        match error {
            tribune_local::Error::NotEphemeral(_) => Self::Invalid(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}
