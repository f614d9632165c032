//! Client errors, classified by how the caller can react.

use std::time::Duration;

/// An error returned by a client call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The configuration of the client is invalid. Correct it; a retry will not help.
    #[error("{0}")]
    InvalidConfig(String),
    /// A name or argument is invalid and cannot be sent.
    #[error("{0}")]
    InvalidArgument(String),
    /// An agent rejected the request, and nothing was applied. Fix the request or the token's permissions.
    #[error("unexpected response code: {status} ({message})")]
    Refused {
        /// HTTP status.
        status: u16,
        /// The agent's error message.
        message: String,
    },
    /// No agent could serve the request, and nothing was applied. Retry later, or check the agents.
    #[error("failed after {attempts} attempts: {last}")]
    Unavailable {
        /// Number of rounds over all agents.
        attempts: u32,
        /// The last failure.
        last: AttemptFailure,
    },
    /// A write was sent but no response arrived, so it may or may not have been applied. Check before resending it.
    #[error("write outcome is unknown: {0}; check whether it was applied before retrying")]
    OutcomeUnknown(AttemptFailure),
    /// The response could not be decoded or exceeds the size limit. The peer may not be a Tribune agent.
    #[error("invalid response from {address}: {reason}")]
    Malformed {
        /// Address of the responding peer.
        address: String,
        /// Description of the problem.
        reason: String,
    },
    /// Only an old response is available, and a fresh one was required.
    #[error("no agent is reachable; the last known response is {} s old", age.as_secs())]
    Outdated {
        /// Time since the response was received.
        age: Duration,
    },
}

impl Error {
    /// Returns the status and message of the agent's error response, if there was one.
    pub fn error_response(&self) -> Option<(u16, &str)> {
        match self {
            Self::Refused { status, message }
            | Self::OutcomeUnknown(AttemptFailure::ErrorResponse { status, message })
            | Self::Unavailable { last: AttemptFailure::ErrorResponse { status, message }, .. } => {
                Some((*status, message))
            }
            _ => None,
        }
    }
}

/// The failure of one attempt against one agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttemptFailure {
    /// The connection could not be established, so the request was never sent.
    #[error("cannot connect to {address}: {reason}")]
    Connect {
        /// The agent.
        address: String,
        /// The OS or TLS error.
        reason: String,
    },
    /// The request timed out.
    #[error("{address} did not respond within {} ms", after.as_millis())]
    Timeout {
        /// The agent.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The connection was lost before the response was complete.
    #[error("lost connection to {address}: {reason}")]
    ConnectionLost {
        /// The agent.
        address: String,
        /// The OS error.
        reason: String,
    },
    /// The agent reported that it cannot serve the request.
    #[error("unexpected response code: {status} ({message})")]
    ErrorResponse {
        /// HTTP status.
        status: u16,
        /// The agent's error message.
        message: String,
    },
    /// The circuit breakers of all agents are open after too many recent failures.
    #[error("all agents failed recently; next attempt in {} s", retry_in.as_secs_f32().ceil())]
    CircuitOpen {
        /// Time until a request is admitted again.
        retry_in: Duration,
    },
}
