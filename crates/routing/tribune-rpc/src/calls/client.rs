//! Sends a node RPC and decodes its response.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use tribune_core::{Authority, CallError, DatacenterName};
use tribune_net::{BODY_STALL_MAX, CollectError, NodeEndpoint, NodeTransport, RemoteBody, collect_body};

use super::messages::{SliceRequest, decode_message, encode_message};
use super::{CallRequest, LookupRequest, NodeCall, RESPONSE_BYTES_MAX};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::{ForwardedRequest, RequestKind};

/// The time limits of [`call_endpoint`].
#[derive(Debug, Clone, Copy)]
pub struct EndpointTimeouts {
    /// The deadline for the transport, from the start of the call.
    pub call: Duration,
    /// Maximum wait for the head of the response, and for each part of its body.
    pub silence: Duration,
}

/// Converts a wait duration to its wire form in milliseconds.
pub fn wait_ms(wait: Duration) -> u64 {
    u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the earliest time at which a peer can have answered a call that was sent at `sent` and that it held for
/// `held_ms`. The arrival of the response says nothing about its age, because a partition may have delayed it.
pub fn responded_at(sent: Instant, held_ms: u64) -> Instant {
    sent + Duration::from_millis(held_ms).min(sent.elapsed())
}

/// Calls a server of a datacenter with the caller's authority. Returns the decoded response and its length in bytes.
pub async fn call_server<Q: CallRequest>(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    request: &Q,
    authority: &Authority,
) -> Result<(Q::Reply, usize), ForwardError> {
    let forwarded = encode_call(request, authority)?;
    send_call(transport, datacenter, forwarded).await
}

/// Like [`call_server`], for a read whose response may stay open. Returns its body once the head has arrived.
pub async fn start_read<Q: CallRequest>(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    request: &Q,
    authority: &Authority,
) -> Result<RemoteBody, ForwardError> {
    let response = transport.send(datacenter, encode_call(request, authority)?).await?;
    accepted_body(response, BODY_STALL_MAX).await
}

/// Collects and decodes what is left of a body from [`start_read`].
pub async fn finish_read<A: DeserializeOwned>(body: RemoteBody) -> Result<A, ForwardError> {
    let body = collect_reply(Response::new(body), RequestKind::Read, BODY_STALL_MAX).await?;
    decode_reply(&body, RequestKind::Read)
}

/// Calls one particular node with the caller's authority. The call is never balanced, retried or held.
pub async fn call_endpoint<Q: CallRequest>(
    transport: &dyn NodeTransport,
    endpoint: &NodeEndpoint,
    request: &Q,
    authority: &Authority,
    timeouts: EndpointTimeouts,
) -> Result<Q::Reply, ForwardError> {
    let call = encode_call(request, authority)?;
    let kind = call.kind;
    let sending = transport.send(endpoint, call.into_request()?, Instant::now() + timeouts.call);
    let sent = timeout(timeouts.silence, sending).await;
    let sent = sent.unwrap_or_else(|_| Err(CallError::Unknown("timed out waiting for a response".to_owned())));
    let response = sent.map_err(|error| ForwardError::from_call(error, kind))?;
    let body = collect_reply(response, kind, timeouts.silence).await?;
    decode_reply(&body, kind)
}

/// Sends a prepared call. Returns the decoded response and its length in bytes.
pub async fn send_call<A: DeserializeOwned>(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    forwarded: ForwardedRequest,
) -> Result<(A, usize), ForwardError> {
    let kind = forwarded.kind;
    let response = transport.send(datacenter, forwarded).await?;
    let body = collect_reply(response, kind, BODY_STALL_MAX).await?;
    Ok((decode_reply(&body, kind)?, body.len()))
}

/// Sends a prepared call and returns the encoded response, for a caller that must tell an undecodable one from none.
pub(crate) async fn fetch_reply(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    forwarded: ForwardedRequest,
) -> Result<Bytes, ForwardError> {
    let kind = forwarded.kind;
    let response = transport.send(datacenter, forwarded).await?;
    collect_reply(response, kind, BODY_STALL_MAX).await
}

fn encode_call<Q: CallRequest>(request: &Q, authority: &Authority) -> Result<ForwardedRequest, ForwardError> {
    let kind = Q::CALL.kind(request.wait());
    Ok(ForwardedRequest::node_call(Q::CALL, encode_message(request)?, kind).on_authority_of(authority))
}

async fn collect_reply(
    response: Response<RemoteBody>,
    kind: RequestKind,
    stall_max: Duration,
) -> Result<Bytes, ForwardError> {
    let body = accepted_body(response, stall_max).await?;
    collect_body(body, RESPONSE_BYTES_MAX, stall_max).await.map_err(|error| match error {
        CollectError::TooLong(_) => {
            unusable(kind, StatusCode::PAYLOAD_TOO_LARGE, format!("more than {RESPONSE_BYTES_MAX} bytes"))
        }
        CollectError::TimedOut | CollectError::Broken(_) => unusable(kind, StatusCode::BAD_GATEWAY, error.to_string()),
    })
}

/// Returns the body of a response, or the error that it reports.
async fn accepted_body(response: Response<RemoteBody>, stall_max: Duration) -> Result<RemoteBody, ForwardError> {
    let (head, body) = response.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let text = collect_body(body, RESPONSE_BYTES_MAX, stall_max).await;
    Err(ForwardError::from_rejection(&head, &text.unwrap_or_default()))
}

fn decode_reply<A: DeserializeOwned>(body: &[u8], kind: RequestKind) -> Result<A, ForwardError> {
    decode_message(body).map_err(|error| unusable(kind, StatusCode::BAD_GATEWAY, error.to_string()))
}

/// Returns the error for a response that cannot be used, although the peer has processed the call.
fn unusable(kind: RequestKind, status: StatusCode, reason: String) -> ForwardError {
    match kind {
        RequestKind::Write => ForwardError::OutcomeUnknown(reason),
        _ => ForwardError::refused(status, format!("invalid response from another node: {reason}")),
    }
}

/// Returns the body of a blocking call with another wait, or `None` if its wait cannot be changed.
pub(crate) fn body_with_wait(call: NodeCall, body: &[u8], wait: Duration) -> Option<Bytes> {
    let wait_ms = wait_ms(wait);
    match call {
        NodeCall::Slice => encode_message(&SliceRequest { wait_ms, ..decode_message(body).ok()? }).ok(),
        NodeCall::Lookup => encode_message(&LookupRequest { wait_ms, ..decode_message(body).ok()? }).ok(),
        _ => None,
    }
}
