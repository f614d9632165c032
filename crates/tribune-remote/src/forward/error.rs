//! Errors of forwarded requests, and their conversion to responses.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use tribune_api::ApiError;
use tribune_api::error::{NO_KNOWN_SERVERS, NO_PATH_TO_DATACENTER, REMOTE_DC_UNREACHABLE};
use tribune_core::{AuthorizeError, CallError, DatacenterName};
pub(crate) use tribune_net::mark_leaderless;
use tribune_net::{FAILURE_HEADER, NOT_FEDERATED, RemoteBody, RequestKind};

use crate::forward::response_body::full_body;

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
    #[error("datacenter {from} is not federated with {there}: have one of its servers join (`tribune join -wan`)")]
    NotFederated {
        /// The calling datacenter.
        from: DatacenterName,
        /// The remote datacenter.
        there: DatacenterName,
    },
    /// A client agent cannot reach any of its servers. The request was not processed.
    #[error("{NO_KNOWN_SERVERS}")]
    NoServers,
    /// The response was lost, so a write may or may not have been applied.
    #[error(
        "rpc error making call: the response was lost and the outcome is unknown ({0}); check the current state \
         before retrying"
    )]
    OutcomeUnknown(String),
    /// The peer rejected the request, or it cannot be forwarded. Holds the status and message.
    #[error("{1}")]
    Refused(StatusCode, String),
}

impl ForwardError {
    /// Creates a rejection with a status and message.
    pub(crate) fn refused(status: StatusCode, text: impl Into<String>) -> Self {
        Self::Refused(status, text.into())
    }

    /// Maps a balancer error for a request of this kind.
    pub(crate) fn from_call(error: CallError, kind: RequestKind) -> Self {
        match (error, kind) {
            (CallError::Unknown(reason), RequestKind::Write) => Self::OutcomeUnknown(reason),
            _ => Self::Unreachable,
        }
    }

    /// Returns the error for a prepared query whose stored token no longer exists. Callers drop their cached results
    /// for the query, as they do if their own token is unknown.
    pub(crate) fn unknown_query_token() -> Self {
        let text = format!(
            "the prepared query's token is invalid; update the query with another Token: {}",
            AuthorizeError::UnknownToken
        );
        Self::refused(StatusCode::FORBIDDEN, text)
    }

    /// Returns whether another node rejected the caller's token as unknown.
    pub(crate) fn is_unknown_token(&self) -> bool {
        let unknown = AuthorizeError::UnknownToken.to_string();
        matches!(self, Self::Refused(StatusCode::FORBIDDEN, text) if text.ends_with(&unknown))
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Refused(status, _) => *status,
            Self::NotFederated { .. } => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns the failure code sent between nodes.
    fn wire_code(&self) -> Option<&'static str> {
        match self {
            Self::UnknownDatacenter => Some("unknown"),
            Self::Unreachable | Self::NoServers | Self::NotFederated { .. } => Some("unreachable"),
            Self::OutcomeUnknown(_) | Self::Refused(..) => None,
        }
    }

    /// Returns the failure encoded in another node's response, if any.
    pub(crate) fn from_response<B>(response: &Response<B>) -> Option<Self> {
        match response.headers().get(FAILURE_HEADER)?.as_bytes() {
            b"unknown" => Some(Self::UnknownDatacenter),
            _ => Some(Self::Unreachable),
        }
    }

    /// Builds a gateway's response to a datacenter that it does not know.
    pub(crate) fn to_unfederated_peer(&self) -> Response<RemoteBody> {
        let mut response = self.to_response();
        response.headers_mut().insert(FAILURE_HEADER, HeaderValue::from_static(NOT_FEDERATED));
        response
    }

    /// Builds a response that tells another node to try a different route, because the request was not processed.
    pub(crate) fn to_peer_as_unreachable(&self) -> Response<RemoteBody> {
        let mut response = Self::Unreachable.to_peer();
        (*response.status_mut(), *response.body_mut()) = (self.status(), full_body(Bytes::from(self.to_string())));
        response
    }

    /// Builds the response for a client.
    pub(crate) fn to_response(&self) -> Response<RemoteBody> {
        text_response(self.status(), self.to_string())
    }

    /// Builds the response for another node.
    pub(crate) fn to_peer(&self) -> Response<RemoteBody> {
        let mut response = self.to_response();
        if let Some(word) = self.wire_code() {
            response.headers_mut().insert(FAILURE_HEADER, HeaderValue::from_static(word));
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
pub(crate) fn text_response(status: StatusCode, text: String) -> Response<RemoteBody> {
    let mut response = Response::new(full_body(Bytes::from(text)));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}
