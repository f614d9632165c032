//! The call that identical requests share. Omits which requests those are, and what they get if it fails.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::Body;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::headers::{self, CacheControl};
use tribune_core::DatacenterName;
use tribune_net::{BODY_STALL_MAX, BodyError, CollectError, RemoteBody, collect_body};

use crate::forward::cache::{ForwardCache, ForwardedResponse};
use crate::forward::delta_receiver::{DIGEST, DeltaReceiver, RebuiltResponse};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, MEMORY_UNIT_BYTES, RESPONSE_BYTES_MAX, read_age};
use crate::forward::request::{self, ForwardedRequest, HoldPolicy};
use crate::forward::response_key::ForwardCacheKey;

/// A call that fetches, buffers and caches one response. It owns its data, because it may outlast its first caller.
pub(super) struct SharedFetchCall {
    pub(super) transport: Arc<dyn DatacenterTransport>,
    pub(super) cache: Arc<Mutex<ForwardCache>>,
    /// `None` if the response cannot be a delta.
    pub(super) deltas: Option<DeltaReceiver>,
    pub(super) memory_permits: Arc<Semaphore>,
    pub(super) datacenter: DatacenterName,
    pub(super) forwarded: Arc<ForwardedRequest>,
    /// Replaces the policy of the request.
    pub(super) hold: HoldPolicy,
    pub(super) key: ForwardCacheKey,
    /// Whether the response may be served to later requests.
    pub(super) is_reusable: bool,
    /// The limits within which a cached response replaces the call, or `None` if it never does.
    pub(super) fresh_limits: Option<CacheControl>,
}

/// The reason a shared fetch produced no response.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SharedFetchError {
    Failure(ForwardError),
    /// The response is too large to share and must be streamed to each client.
    TooLong,
}

pub(super) type SharedFetch = Result<Arc<ForwardedResponse>, SharedFetchError>;

impl SharedFetchCall {
    /// Fetches the response. A cacheable one is stored before any caller receives it.
    pub(super) async fn run(&self) -> SharedFetch {
        // Another call may have filled the cache since the caller looked.
        if let Some(limits) = &self.fresh_limits {
            let last_contact = self.transport.last_contact(&self.datacenter);
            let cached = self.cache.lock().get_fresh(&self.key, limits, Instant::now(), last_contact);
            if let Some((response, age)) = cached {
                debug!(datacenter = %self.datacenter, ?age, "using the response that another call has just cached");
                return Ok(response);
            }
        }

        let response = self.fetch().await?;
        if self.is_reusable || self.deltas.is_some() {
            self.update_cache(&response);
        }
        Ok(response)
    }

    /// Fetches and buffers the response if the memory budget allows. An interrupted read is retried once.
    async fn fetch(&self) -> SharedFetch {
        let mut may_retry = true;
        loop {
            let response = self.send().await.map_err(SharedFetchError::Failure)?;
            // A body of unknown length reserves the maximum.
            let bytes = response.body().size_hint().upper().map_or(RESPONSE_BYTES_MAX, |bytes| bytes as usize);
            let units = u32::try_from(bytes.div_ceil(MEMORY_UNIT_BYTES)).unwrap_or(u32::MAX);
            let Ok(_permit) = self.memory_permits.try_acquire_many(units) else {
                return Err(SharedFetchError::TooLong);
            };
            match collect_response(response).await {
                Ok(reply) => return Ok(Arc::new(reply)),
                Err(CollectError::TooLong(_)) => return Err(SharedFetchError::TooLong),
                Err(reason) if may_retry => {
                    may_retry = false;
                    debug!(datacenter = %self.datacenter, %reason, "response body interrupted, retrying");
                }
                Err(reason) => return Err(SharedFetchError::Failure(interrupted_read(&reason))),
            }
        }
    }

    async fn send(&self) -> Result<Response<RemoteBody>, ForwardError> {
        let forwarded = ForwardedRequest { hold: self.hold, ..ForwardedRequest::clone(&self.forwarded) };
        let Some(deltas) = &self.deltas else {
            return self.transport.send(&self.datacenter, forwarded).await;
        };
        // A blocking query can also start from the response to the plain read before it.
        let base = self.cache.lock().delta_base(&[&self.key, &self.storage_key()]);
        deltas.send(&*self.transport, &self.datacenter, forwarded, base, &ignore_head).await
    }

    fn update_cache(&self, response: &Arc<ForwardedResponse>) {
        let key = self.storage_key();
        let can_be_base = response.digest.is_some();
        if response.status == StatusCode::OK && (self.is_reusable || can_be_base) {
            self.cache.lock().insert(&key, response.clone(), Instant::now());
        } else if !response.is_unavailable() {
            // A rejection or a 404 supersedes the cached response.
            self.cache.lock().remove(&key);
        }
    }

    fn storage_key(&self) -> ForwardCacheKey {
        if self.is_reusable { self.key.clone() } else { self.key.to_delta_base() }
    }
}

fn ignore_head(_: &HeaderMap) {}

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
    for value in headers.values_mut() {
        *value = copy_value(value);
    }
    let index = headers.get(headers::INDEX).and_then(|value| value.to_str().ok()?.parse().ok());
    let age = read_age(&headers);
    Ok(ForwardedResponse { status: head.status, headers, body, index, age, digest })
}

fn copy_value(value: &HeaderValue) -> HeaderValue {
    let copied = HeaderValue::from_bytes(value.as_bytes());
    copied.unwrap_or_else(|_| HeaderValue::from_static(""))
}
