//! Errors of forwarded requests, and their conversion to responses.

use bytes::Bytes;
use http::response::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use tokio::time::Instant;
use tribune_api::ApiError;
use tribune_api::error::{NO_KNOWN_SERVERS, NO_PATH_TO_DATACENTER, REMOTE_DC_UNREACHABLE};
use tribune_core::{AuthorizeError, CallError, DatacenterName};
pub use tribune_net::mark_leaderless;
use tribune_net::{BalancedRequest, FAILURE_HEADER, NOT_FEDERATED, RemoteBody, RequestKind};

use crate::forward::response_body::full_body;

/// Tells another node why access was denied. Unlike with [`FAILURE_HEADER`], the response is final, and relays pass it
/// on.
pub(super) const DENIAL_HEADER: HeaderName = HeaderName::from_static("x-tribune-denial");
const UNKNOWN_TOKEN: &str = "unknown-token";
pub(super) const MISSING_PERMISSION: &str = "missing-permission";
pub(super) const UNREACHABLE: &str = "unreachable";

/// The reason a forwarded request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No such datacenter is known.
    #[error("{NO_PATH_TO_DATACENTER}")]
    UnknownDatacenter,
    /// The datacenter is known, but none of its servers responds. The request was not processed.
    #[error("{REMOTE_DC_UNREACHABLE}")]
    Unreachable,
    /// The datacenter is known, but its servers do not know this one, because they have just started or the two were
    /// never joined. The request was not processed.
    #[error("datacenter {from} is not federated with {to}: have one of its servers join (`tribune join -wan`)")]
    NotFederated {
        /// The calling datacenter.
        from: DatacenterName,
        /// The remote datacenter.
        to: DatacenterName,
    },
    /// A client agent cannot reach any of its servers. The request was not processed.
    #[error("{NO_KNOWN_SERVERS}")]
    NoServers,
    /// The servers refuse this client agent, so nothing that it has cached may be served.
    #[error("{NO_KNOWN_SERVERS}: this host is no longer enrolled; run `tribune status` on it")]
    Dismissed,
    /// A client agent cannot hold any more requests. The request was not processed.
    #[error("too many requests are waiting for a server; try again later")]
    Overloaded,
    /// A read reached its deadline, which does not imply that the servers are unreachable.
    #[error("rpc error making call: timed out waiting for a response")]
    TimedOut,
    /// The response was lost, so a write may or may not have been applied.
    #[error(
        "rpc error making call: the response was lost and the outcome is unknown ({0}); check the current state \
         before retrying"
    )]
    OutcomeUnknown(String),
    /// The token does not exist, so nothing that was cached for it may be served.
    #[error("{0}")]
    UnknownToken(String),
    /// The caller lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// The peer rejected the request, or it cannot be forwarded. Holds the status and message.
    #[error("{1}")]
    Refused(StatusCode, String),
}

impl ForwardError {
    /// Creates a rejection with a status and message.
    pub fn refused(status: StatusCode, text: impl Into<String>) -> Self {
        Self::Refused(status, text.into())
    }

    /// Converts the error response to a node call.
    pub fn from_rejection(head: &Parts, body: &[u8]) -> Self {
        let text = format!("server responded with {}: {}", head.status, String::from_utf8_lossy(body));
        match head.headers.get(DENIAL_HEADER).and_then(|code| code.to_str().ok()) {
            Some(UNKNOWN_TOKEN) => Self::UnknownToken(text),
            Some(MISSING_PERMISSION) => Self::Denied(text),
            _ => Self::Refused(head.status, text),
        }
    }

    /// Maps a balancer's error for this request.
    pub fn from_balancer(error: CallError, request: &BalancedRequest) -> Self {
        match Self::from_call(error, request.kind) {
            Self::Unreachable if Instant::now() >= request.deadline() => Self::TimedOut,
            failure => failure,
        }
    }

    /// Maps a transport error for a request of this kind.
    pub fn from_call(error: CallError, kind: RequestKind) -> Self {
        match (error, kind) {
            (CallError::Unknown(reason), RequestKind::Write) => Self::OutcomeUnknown(reason),
            _ => Self::Unreachable,
        }
    }

    /// Returns the error for a prepared query whose stored token no longer exists. Callers drop their cached results
    /// for the query, as they do if their own token is unknown.
    pub fn unknown_query_token() -> Self {
        let text = format!(
            "the prepared query's token is invalid; update the query with another Token: {}",
            AuthorizeError::UnknownToken
        );
        Self::UnknownToken(text)
    }

    /// Returns whether another node rejected the caller's token as unknown.
    pub fn is_unknown_token(&self) -> bool {
        matches!(self, Self::UnknownToken(_))
    }

    /// Returns whether the request was turned down. Unlike in an outage, no cached response may stand in then.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::UnknownDatacenter | Self::Dismissed | Self::UnknownToken(_) | Self::Denied(_) => true,
            Self::Refused(status, _) => *status == StatusCode::FORBIDDEN,
            // Servers that have just started do not know their federation yet.
            Self::NotFederated { .. } => false,
            Self::Unreachable | Self::NoServers | Self::Overloaded | Self::TimedOut | Self::OutcomeUnknown(_) => false,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Refused(status, _) => *status,
            Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::NotFederated { .. } | Self::UnknownToken(_) | Self::Denied(_) => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns the header and code that identify the error between nodes.
    fn wire_code(&self) -> Option<(HeaderName, &'static str)> {
        match self {
            Self::UnknownDatacenter => Some((FAILURE_HEADER, "unknown")),
            Self::Unreachable | Self::NoServers | Self::NotFederated { .. } => Some((FAILURE_HEADER, UNREACHABLE)),
            Self::UnknownToken(_) => Some((DENIAL_HEADER, UNKNOWN_TOKEN)),
            Self::Denied(_) => Some((DENIAL_HEADER, MISSING_PERMISSION)),
            Self::Dismissed | Self::Overloaded | Self::TimedOut | Self::OutcomeUnknown(_) | Self::Refused(..) => None,
        }
    }

    /// Returns the failure encoded in another node's response, if any.
    pub fn from_response<B>(response: &Response<B>) -> Option<Self> {
        match response.headers().get(FAILURE_HEADER)?.as_bytes() {
            b"unknown" => Some(Self::UnknownDatacenter),
            _ => Some(Self::Unreachable),
        }
    }

    /// Builds a gateway's response to a datacenter that it does not know.
    pub fn to_unfederated_peer(&self) -> Response<RemoteBody> {
        let mut response = self.to_response();
        response.headers_mut().insert(FAILURE_HEADER, HeaderValue::from_static(NOT_FEDERATED));
        response
    }

    /// Builds a response that tells another node to try a different route, because the request was not processed.
    pub fn to_peer_as_unreachable(&self) -> Response<RemoteBody> {
        let mut response = Self::Unreachable.to_peer();
        *response.status_mut() = self.status();
        *response.body_mut() = full_body(Bytes::from(self.to_string()));
        response
    }

    /// Builds the response for a client.
    pub fn to_response(&self) -> Response<RemoteBody> {
        text_response(self.status(), self.to_string())
    }

    /// Builds the response for another node.
    pub fn to_peer(&self) -> Response<RemoteBody> {
        let mut response = self.to_response();
        if let Some((name, code)) = self.wire_code() {
            response.headers_mut().insert(name, HeaderValue::from_static(code));
        }
        response
    }
}

impl From<ApiError> for ForwardError {
    fn from(error: ApiError) -> Self {
        let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self::Refused(status, error.message)
    }
}

/// Builds a plain-text response, the format of Consul's errors.
pub fn text_response(status: StatusCode, text: String) -> Response<RemoteBody> {
    let mut response = Response::new(full_body(Bytes::from(text)));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(error: &ForwardError) -> ForwardError {
        let response = error.to_peer();
        assert_eq!(ForwardError::from_response(&response), None);
        ForwardError::from_rejection(&response.into_parts().0, error.to_string().as_bytes())
    }

    #[test]
    fn denials_keep_their_type_between_nodes() {
        assert!(round_trip(&ForwardError::unknown_query_token()).is_unknown_token());

        let denied = round_trip(&ForwardError::Denied("not exported".to_owned()));
        assert!(!denied.is_unknown_token());
        assert!(CallError::from(denied).is_denied());

        let other = round_trip(&ForwardError::refused(StatusCode::FORBIDDEN, "ACL not found"));
        assert!(!CallError::from(other).is_denied());
    }
}
