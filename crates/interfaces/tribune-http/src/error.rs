//! The error type of all handlers, and its single conversion into a response.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{HeaderValue, StatusCode};
use tribune_api::ApiError;
use tribune_api::decode::DecodeError;
use tribune_api::error::{NO_CLUSTER_LEADER, NOT_READY};
use tribune_core::acl::PermissionDenied;
use tribune_core::hide_invitations;
use tribune_raft::ClusterAdminError;

use crate::agent_operations::OperationError;
use crate::response::forwarded_response;

/// The reason a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Already in Consul's form.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The body could not be decoded.
    #[error("{}", .0.path)]
    Decode(DecodeError),
    /// The replica failed to execute a read or write.
    #[error(transparent)]
    Replica(#[from] tribune_raft::Error),
    /// The replica failed to execute an administrative operation.
    #[error(transparent)]
    Admin(#[from] ClusterAdminError),
    /// The local agent failed to execute the operation.
    #[error(transparent)]
    Agent(#[from] tribune_local::Error),
    /// An operation on the agent process or the server failed.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// The request was forwarded and another server has responded, successfully or not.
    #[error("another server responded with {}", .0.status())]
    Forwarded(Box<Response<Bytes>>),
}

impl From<PermissionDenied> for Error {
    fn from(denied: PermissionDenied) -> Self {
        Self::Api(denied.into())
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Decode(error)
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(error) => error,
            Error::Decode(error) => error.into(),
            Error::Replica(error) => from_replica(error),
            Error::Admin(error @ (ClusterAdminError::NoLeader(_) | ClusterAdminError::Stopped(_))) => {
                Self::server_error(NO_CLUSTER_LEADER).with_detail(error)
            }
            Error::Admin(error) => Self::server_error(error.to_string()),
            Error::Agent(error) => from_agent(error),
            Error::Operation(OperationError::BadRequest(text)) => Self::bad_request(text),
            Error::Operation(OperationError::NotFound(text)) => Self::not_found(text),
            Error::Operation(OperationError::NoLeader(reason)) => {
                Self::server_error(NO_CLUSTER_LEADER).with_detail(reason)
            }
            Error::Operation(OperationError::Failed(text)) => Self::server_error(text),
            Error::Forwarded(response) => Self::new(response.status().as_u16(), ""),
        }
    }
}

/// Maps a replica error. Distinguishes a write with an unknown outcome from a failed one, so that clients do not retry
/// blindly.
fn from_replica(error: tribune_raft::Error) -> ApiError {
    use tribune_raft::Error::{
        Busy, Denied, Deposed, DiskFull, Lags, NoLeader, NotUnderstood, OverQuota, Stopped, TokenDeleted, TooLong,
        Unknown,
    };
    match error {
        NoLeader(_) | Deposed(_) | Stopped(_) => ApiError::server_error(NO_CLUSTER_LEADER).with_detail(error),
        Lags(_) => ApiError::server_error(NOT_READY).with_detail(error),
        Denied(denied) => denied.into(),
        TokenDeleted => ApiError::new(403, error.to_string()),
        TooLong(_) => ApiError::new(413, error.to_string()),
        Busy => ApiError::new(429, error.to_string()),
        Unknown(_) | DiskFull { .. } | OverQuota(_) | NotUnderstood { .. } => ApiError::server_error(error.to_string()),
    }
}

/// The error for a check that this agent does not have.
pub(crate) fn unknown_check(id: &str) -> ApiError {
    ApiError::not_found(format!("Unknown check ID \"{id}\". Ensure that the check ID is passed, not the check name."))
}

fn from_agent(error: tribune_local::Error) -> ApiError {
    use tribune_local::Error as Local;
    match error {
        Local::UnknownService(id) => ApiError::not_found(format!(
            "Unknown service ID \"{id}\". Ensure that the service ID is passed, not the service name."
        )),
        Local::UnknownCheck(id) => unknown_check(id.as_str()),
        Local::NotTtl(id) => ApiError::server_error(format!("CheckID \"{id}\" does not have associated TTL")),
        Local::RemoteScriptsDisabled => ApiError::bad_request(
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true",
        ),
        Local::ScriptsDisabled => ApiError::bad_request(
            "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or \
             'enable_local_script_checks' to true",
        ),
        Local::InvalidCheck { reason, .. } => ApiError::bad_request(format!("Invalid check: {reason}")),
        Local::CheckIdTaken(id) => ApiError::bad_request(format!("Invalid check: {}", Local::CheckIdTaken(id))),
        other => ApiError::server_error(other.to_string()),
    }
}

/// A response extension for errors caused by a missing leader, or by a server that lags behind it or is stopping. The
/// request had no effect, and another server may succeed.
#[derive(Debug, Clone, Copy)]
pub struct LeaderlessResponse;

impl IntoResponse for Error {
    /// Attaches the error to the response as an extension, for the log.
    fn into_response(self) -> Response {
        let error = match self {
            Self::Forwarded(result) => return forwarded_response(*result),
            error => ApiError::from(error),
        };
        let mut response = error_response(error.clone());
        response.extensions_mut().insert(error);
        response
    }
}

/// Builds the response to a failed request. The message is the whole body.
pub(crate) fn error_response(error: ApiError) -> Response {
    let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let is_leaderless = [NO_CLUSTER_LEADER, NOT_READY].contains(&error.message.as_str());
    let message = hide_invitations(&error.message);
    let mut response = if message.is_empty() { status.into_response() } else { (status, message).into_response() };
    if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    if is_leaderless {
        response.extensions_mut().insert(LeaderlessResponse);
    }
    response
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn errors_are_plain_text() {
        let response = Error::from(ApiError::bad_request("Invalid index")).into_response();
        assert_eq!(response.status(), 400);
        assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
    }

    #[test]
    fn retryable_errors_are_marked_leaderless_and_keep_their_reason() {
        let waited = Duration::from_secs(7);
        let cases: [(Error, _, _); 4] = [
            (tribune_raft::Error::NoLeader(waited).into(), "No cluster leader", "no leader was found within 7s"),
            (tribune_raft::Error::Lags(waited).into(), "Not ready to serve consistent reads", "has not caught up"),
            (tribune_raft::Error::Stopped("disk failed".into()).into(), "No cluster leader", "disk failed"),
            (ClusterAdminError::Stopped("disk failed".into()).into(), "No cluster leader", "disk failed"),
        ];
        for (error, message, detail) in cases {
            let response = error.into_response();
            assert!(response.extensions().get::<LeaderlessResponse>().is_some(), "{detail}");
            let error = response.extensions().get::<ApiError>().unwrap();
            assert_eq!((error.status, error.message.as_str()), (500, message));
            assert!(error.detail.as_ref().unwrap().contains(detail));
        }
    }
}
