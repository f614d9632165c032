//! The call that identical requests share. Omits which requests those are, and what they get if it fails.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::Body;
use tokio::sync::Semaphore;
use tribune_api::headers;
use tribune_core::DatacenterName;
use tribune_net::{BODY_STALL_MAX, BodyError, CollectError, RemoteBody, collect_body};

use crate::forward::cache::ForwardedResponse;
use crate::forward::delta_receiver::{DIGEST, RebuiltResponse};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::{MEMORY_UNIT_BYTES, RESPONSE_BYTES_MAX, read_age};
use crate::forward::request;

/// The reason a shared fetch produced no response.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SharedFetchError {
    Failure(ForwardError),
    /// The response is too large to share and must be streamed to each client.
    TooLong,
}

pub(super) type SharedFetch = Result<Arc<ForwardedResponse>, SharedFetchError>;

/// Fetches and buffers a response if the memory budget allows. An interrupted read is retried once.
pub(super) async fn fetch_response<F>(
    room: &Semaphore,
    datacenter: &DatacenterName,
    send: impl Fn() -> F,
) -> SharedFetch
where
    F: Future<Output = Result<Response<RemoteBody>, ForwardError>>,
{
    let mut again = true;
    loop {
        let response = send().await.map_err(SharedFetchError::Failure)?;
        let bytes = response.body().size_hint().upper().map_or(RESPONSE_BYTES_MAX, |bytes| bytes as usize);
        let units = u32::try_from(bytes.div_ceil(MEMORY_UNIT_BYTES)).unwrap_or(u32::MAX);
        let Ok(_permit) = room.try_acquire_many(units) else { return Err(SharedFetchError::TooLong) };
        match collect_response(response).await {
            Ok(reply) => return Ok(Arc::new(reply)),
            Err(CollectError::TooLong(_)) => return Err(SharedFetchError::TooLong),
            Err(reason) if again => {
                again = false;
                tracing::debug!(%datacenter, %reason, "response body interrupted, retrying");
            }
            Err(reason) => return Err(SharedFetchError::Failure(interrupted_read(&reason))),
        }
    }
}

pub(super) fn ignore_head(_: &HeaderMap) {}

pub(super) fn interrupted_read(reason: &CollectError<BodyError>) -> ForwardError {
    let text = format!("rpc error making call: the response was interrupted ({reason}); retry the request");
    ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// Buffers a response. Copies its parts, which would otherwise keep the connection's much larger buffers alive.
pub(crate) async fn collect_response(
    response: Response<RemoteBody>,
) -> Result<ForwardedResponse, CollectError<BodyError>> {
    let (head, body) = response.into_parts();
    let body = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await?;
    let body = if head.extensions.get::<RebuiltResponse>().is_some() { body } else { Bytes::copy_from_slice(&body) };
    let digest = head.headers.get(DIGEST).map(copy_value);
    let mut headers = request::strip_hop_headers(head.headers);
    headers.values_mut().for_each(|value| *value = copy_value(value));
    let index = headers.get(headers::INDEX).and_then(|value| value.to_str().ok()?.parse().ok());
    let age = read_age(&headers);
    Ok(ForwardedResponse { status: head.status, headers, body, index, age, digest })
}

fn copy_value(value: &HeaderValue) -> HeaderValue {
    let copied = HeaderValue::from_bytes(value.as_bytes());
    copied.unwrap_or_else(|_| HeaderValue::from_static(""))
}
