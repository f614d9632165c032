//! API errors: a status code and Consul's plain-text message for the client, and separate details for the log.

use std::error::Error;
use std::io::{self, ErrorKind};

use tribune_core::acl::PermissionDenied;

/// An error response. Its body is exactly [`ApiError::message`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// HTTP status code.
    pub status: u16,
    /// The response body. Uses Consul's text where one exists, because clients match on it.
    pub message: String,
    /// Additional detail for the log. Never sent to the client.
    pub detail: Option<String>,
}

/// Error text when the datacenter has no leader. Clients match on it.
pub const NO_CLUSTER_LEADER: &str = "No cluster leader";
/// Error text when no server of the requested datacenter is known.
pub const NO_PATH_TO_DATACENTER: &str = "No path to datacenter";
/// Error text when a client agent knows no servers.
pub const NO_KNOWN_SERVERS: &str = "No known Consul servers";
/// Error text when the datacenter is known but none of its servers responds.
pub const REMOTE_DC_UNREACHABLE: &str = "Remote DC has no server currently reachable";
/// Error text for a request with an invitation in its URL, its headers or its body.
pub const MISPLACED_INVITATION: &str =
    "the request contains an invitation, which is a secret: use it with `tribune join -invite-file=FILE`";
/// Error text when a server has not yet applied enough of the log to serve the read.
pub const NOT_READY: &str = "Not ready to serve consistent reads";

impl ApiError {
    /// Creates an error with any status.
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), detail: None }
    }

    /// Creates the error for a request body that was not received. The listener aborts bodies that arrive too slowly
    /// ([`ErrorKind::TimedOut`], 408), use too much memory ([`ErrorKind::QuotaExceeded`], 429), or be too large for a
    /// client without a token ([`ErrorKind::PermissionDenied`], 403).
    pub fn body_not_received(reason: &(dyn Error + 'static)) -> Self {
        // The HTTP server wraps the listener's error.
        let wrapped = || reason.source()?.downcast_ref::<io::Error>();
        let status = match reason.downcast_ref().or_else(wrapped).map(io::Error::kind) {
            Some(ErrorKind::TimedOut) => 408,
            Some(ErrorKind::QuotaExceeded) => 429,
            Some(ErrorKind::PermissionDenied) => 403,
            _ => 400,
        };
        Self::new(status, reason.to_string())
    }

    /// The request is malformed (400).
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, message)
    }

    /// The resource does not exist (404).
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(404, message)
    }

    /// The server failed (500). Consul also uses this status for requests that its servers, rather than its agents,
    /// reject.
    pub fn server_error(message: impl Into<String>) -> Self {
        Self::new(500, message)
    }

    /// The path does not support the method (405).
    pub fn method_not_allowed(method: &str) -> Self {
        Self::new(405, format!("method {method} not allowed"))
    }

    /// Attaches detail for the log.
    #[must_use]
    pub fn with_detail(mut self, detail: impl ToString) -> Self {
        self.detail = Some(detail.to_string());
        self
    }
}

impl From<PermissionDenied> for ApiError {
    fn from(denied: PermissionDenied) -> Self {
        Self::new(403, denied.to_string())
    }
}
