//! The error type for failed calls to other nodes. All callers use the same few cases, because they alone determine
//! whether a retry is safe and useful.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A failed call, classified by whether it may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CallError {
    /// Definitely not processed: no node that could handle it was reached. A retry, later or on another node, may
    /// succeed.
    #[error("not sent: {0}")]
    NotSent(String),
    /// Possibly processed: the response was lost or timed out. A write must not be retried blindly.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// Definitely not processed: the peer rejected it. Retrying is pointless until something changes.
    #[error("refused: {0}")]
    Refused(String),
    /// Definitely not processed: the caller's token is unknown or lacks a permission.
    #[error("refused: {0}")]
    Denied(String),
}

impl CallError {
    /// Returns whether the call definitely had no effect.
    pub fn is_unprocessed(&self) -> bool {
        !matches!(self, Self::Unknown(_))
    }

    /// Returns whether the call was rejected because of its token.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_))
    }

    /// Returns the reason without the classification prefix.
    pub fn reason(&self) -> &str {
        let (Self::NotSent(reason) | Self::Unknown(reason) | Self::Refused(reason) | Self::Denied(reason)) = self;
        reason
    }

    /// Prefixes the reason with the peer's name.
    #[must_use]
    pub fn with_peer(self, peer: impl fmt::Display) -> Self {
        self.map_reason(|reason| format!("{peer}: {reason}"))
    }

    /// Strips the peer's name from the reason, for callers that report it themselves.
    #[must_use]
    pub fn without_peer(self, peer: impl fmt::Display) -> Self {
        let name = format!("{peer}: ");
        self.map_reason(|reason| reason.strip_prefix(&name).map(str::to_owned).unwrap_or(reason))
    }

    fn map_reason(self, change: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::NotSent(reason) => Self::NotSent(change(reason)),
            Self::Unknown(reason) => Self::Unknown(change(reason)),
            Self::Refused(reason) => Self::Refused(change(reason)),
            Self::Denied(reason) => Self::Denied(change(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_permission_error_is_not_an_acl_denial() {
        let error = CallError::Refused("failed to reserve indexes: Permission denied (os error 13)".to_owned());
        assert!(!error.is_denied());
    }
}
