//! Why another datacenter did not answer a request, and what its sender is told.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use tribune_api::ApiError;
use tribune_api::error::{NO_KNOWN_SERVERS, NO_PATH_TO_DATACENTER, REMOTE_DC_UNREACHABLE};
use tribune_core::{AuthorizeError, CallError, DatacenterName};
pub(crate) use tribune_net::mark_leaderless;
use tribune_net::{FAILURE_HEADER, NOT_FEDERATED, RemoteBody, RequestKind};

use crate::forward::response_body::full_body;

/// Why a forwarded request has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No such datacenter is known.
    #[error("{NO_PATH_TO_DATACENTER}")]
    UnknownDatacenter,
    /// The datacenter is known, but nobody there answers now. Nothing was done.
    #[error("{REMOTE_DC_UNREACHABLE}")]
    Unreachable,
    /// The datacenter is known, but its servers do not know ours: not yet, when they have just started, or because
    /// the two were never joined. Nothing was done.
    #[error("datacenter {from} is not federated with {there}: have one of its servers join (`tribune join -wan`)")]
    NotFederated {
        /// The datacenter that they do not know.
        from: DatacenterName,
        /// The datacenter of those servers.
        there: DatacenterName,
    },
    /// A client agent reaches none of its servers. Nothing was done.
    #[error("{NO_KNOWN_SERVERS}")]
    NoServers,
    /// The answer was lost: a write may or may not have been done.
    #[error(
        "rpc error making call: the answer was lost and it is not known whether this was carried out ({0}); look before you repeat it"
    )]
    OutcomeUnknown(String),
    /// The other side refused or the request cannot be passed on, with a status and a text.
    #[error("{1}")]
    Refused(StatusCode, String),
}

impl ForwardError {
    /// A refusal of what cannot be passed on.
    pub(crate) fn refused(status: StatusCode, text: impl Into<String>) -> Self {
        Self::Refused(status, text.into())
    }

    /// What it means that a balancer has no answer to a request of this kind.
    pub(crate) fn from_call(error: CallError, kind: RequestKind) -> Self {
        match (error, kind) {
            (CallError::Unknown(reason), RequestKind::Write) => Self::OutcomeUnknown(reason),
            _ => Self::Unreachable,
        }
    }

    /// The token that is stored in a prepared query no longer exists. Callers drop what they have cached for the query,
    /// as they do if their own token is unknown.
    pub(crate) fn unknown_query_token() -> Self {
        let text = format!(
            "the token of the prepared query is invalid, update the query with another Token: {}",
            AuthorizeError::UnknownToken
        );
        Self::refused(StatusCode::FORBIDDEN, text)
    }

    /// Whether another node does not know the token of whoever asks.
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

    /// The code that stands for the failure between nodes.
    fn wire_code(&self) -> Option<&'static str> {
        match self {
            Self::UnknownDatacenter => Some("unknown"),
            Self::Unreachable | Self::NoServers | Self::NotFederated { .. } => Some("unreachable"),
            Self::OutcomeUnknown(_) | Self::Refused(..) => None,
        }
    }

    /// The failure that an answer of another node stands for, if any.
    pub(crate) fn from_response<B>(response: &Response<B>) -> Option<Self> {
        match response.headers().get(FAILURE_HEADER)?.as_bytes() {
            b"unknown" => Some(Self::UnknownDatacenter),
            _ => Some(Self::Unreachable),
        }
    }

    /// What a gateway answers to a datacenter that it does not know.
    pub(crate) fn to_unfederated_peer(&self) -> Response<RemoteBody> {
        let mut response = self.to_response();
        response.headers_mut().insert(FAILURE_HEADER, HeaderValue::from_static(NOT_FEDERATED));
        response
    }

    /// What a client is told.
    pub(crate) fn to_response(&self) -> Response<RemoteBody> {
        text_response(self.status(), self.to_string())
    }

    /// What another node is told.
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

/// A plain text, as Consul answers with errors.
pub(crate) fn text_response(status: StatusCode, text: String) -> Response<RemoteBody> {
    let mut response = Response::new(full_body(Bytes::from(text)));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}
