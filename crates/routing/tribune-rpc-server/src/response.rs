//! The responses to calls between nodes, and the refusals that several handlers share.

use bytes::Bytes;
use http::{Response, StatusCode};
use serde::Serialize;
use tracing::debug;
use tribune_core::{AuthorizeError, CallError};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallErrorMessage, RESPONSE_BYTES_MAX, encode_message};
use tribune_rpc::forward::error::{ForwardError, mark_leaderless};
use tribune_rpc::forward::response_body::{RemoteBody, full_body};

/// Logs why a call was not served, and builds the response that tells the calling node.
pub(crate) fn failure_response(call: NodeCall, error: &ForwardError) -> Response<RemoteBody> {
    debug!(?call, %error, "failed to serve a call");
    error.to_peer()
}

/// Builds the response for a caller that failed authorization.
pub(crate) fn refuse_caller(error: AuthorizeError) -> Result<Response<RemoteBody>, ForwardError> {
    match error {
        AuthorizeError::Call(error) => result_response(Err::<(), _>(error)),
        AuthorizeError::UnknownToken => Err(ForwardError::UnknownToken(error.to_string())),
    }
}

/// Returns the error for a call that this service does not serve to the nodes of its datacenter.
pub(crate) fn agent_refusal(call: NodeCall) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, format!("{} is not available to this caller", call.path()))
}

/// Returns the error for a call that names another datacenter, but may not be passed on.
pub fn relay_refusal(call: NodeCall) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, format!("{} is never relayed to another datacenter", call.path()))
}

/// Encodes a result, marking the response as leaderless if there is no leader.
pub fn result_response<T: Serialize>(reply: Result<T, CallError>) -> Result<Response<RemoteBody>, ForwardError> {
    if let Err(error) = &reply {
        debug!(%error, "answering a call with an error");
    }
    // The mark lets the caller's balancer try another server without decoding the body.
    let is_leaderless = matches!(reply, Err(CallError::NotSent(_)));
    let response = encoded_response(reply.map_err(CallErrorMessage::from))?;
    Ok(if is_leaderless { mark_leaderless(response) } else { response })
}

/// Encodes a reply. Fails like [`bounded_response`].
pub fn encoded_response<T: Serialize>(response: T) -> Result<Response<RemoteBody>, ForwardError> {
    bounded_response(encode_message(&response)?)
}

/// Builds the response for an encoded reply. Fails if it is larger than a caller accepts.
pub fn bounded_response(bytes: Bytes) -> Result<Response<RemoteBody>, ForwardError> {
    if bytes.len() > RESPONSE_BYTES_MAX {
        let text = format!("the response would be {} bytes, more than the {RESPONSE_BYTES_MAX} allowed", bytes.len());
        return Err(ForwardError::refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(Response::new(full_body(bytes)))
}
