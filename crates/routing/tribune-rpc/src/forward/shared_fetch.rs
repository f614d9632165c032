//! The call that identical requests share. Omits which requests those are, and what they get if it fails.

use std::sync::Arc;

use http::{Response, StatusCode};
use http_body::Body;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_api::headers::CacheControl;
use tribune_core::DatacenterName;
use tribune_net::{BodyError, CollectError, RemoteBody};

use crate::forward::buffered_response::ForwardedResponse;
use crate::forward::cache::ForwardCache;
use crate::forward::cache_refresher::BACKOFF_MIN;
use crate::forward::delta_receiver::{DeltaReceiver, ignore_head};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, MEMORY_UNIT_BYTES, RESPONSE_BYTES_MAX};
use crate::forward::request::{ForwardedRequest, HoldPolicy};
use crate::forward::response_key::ForwardCacheKey;

/// A call that fetches, buffers and caches one response. It owns its data, because it may outlast its first caller.
pub(super) struct SharedFetchCall {
    pub(super) transport: Arc<dyn DatacenterTransport>,
    pub(super) cache: Arc<Mutex<ForwardCache>>,
    pub(super) deltas: DeltaReceiver,
    /// Whether the cached response is the base of a delta, and the new one that of the next.
    pub(super) has_cached_base: bool,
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

        let sent = Instant::now();
        let fetched = self.fetch().await;
        if !self.is_reusable {
            return fetched;
        }
        let Some(newer) = self.update_cache(&fetched, sent) else { return fetched };
        if self.forwarded.is_blocking() {
            // The client may already have this response, and would ask the same server again at once.
            Box::pin(sleep(BACKOFF_MIN)).await;
        }
        Ok(newer)
    }

    /// Fetches and buffers the response if the memory budget allows. An interrupted read is retried once.
    async fn fetch(&self) -> SharedFetch {
        let mut may_retry = true;
        loop {
            let requested_at = Instant::now();
            let response = self.send().await.map_err(SharedFetchError::Failure)?;
            // A body of unknown length reserves the maximum.
            let bytes = response.body().size_hint().upper().map_or(RESPONSE_BYTES_MAX, |bytes| bytes as usize);
            let units = u32::try_from(bytes.div_ceil(MEMORY_UNIT_BYTES)).unwrap_or(u32::MAX);
            let Ok(_permit) = self.memory_permits.try_acquire_many(units) else {
                return Err(SharedFetchError::TooLong);
            };
            match ForwardedResponse::collect(response, &self.forwarded, requested_at).await {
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
        if !self.has_cached_base {
            return self.deltas.send_with_own_base(&*self.transport, &self.datacenter, forwarded).await;
        }
        let base = self.cache.lock().delta_base(&self.key);
        self.deltas.send(&*self.transport, &self.datacenter, forwarded, base, &ignore_head).await
    }

    /// Records the outcome of a fetch. Returns the cached response if it replaces that of a server that lags.
    fn update_cache(&self, fetched: &SharedFetch, sent: Instant) -> Option<Arc<ForwardedResponse>> {
        match fetched {
            Ok(response) if response.status == StatusCode::OK => {
                let mut cache = self.cache.lock();
                if cache.received_at(&self.key).is_some_and(|known| self.transport.has_changed_side_since(known)) {
                    cache.remove(&self.key);
                }
                return cache.insert(&self.key, response.clone(), Instant::now());
            }
            // An invalid mode, such as `?stale&consistent`, says nothing about the query that it shares an entry with.
            Ok(response) if response.is_unavailable() || response.status == StatusCode::BAD_REQUEST => {}
            Err(SharedFetchError::Failure(failure)) if !failure.is_refusal() => {
                if let Some(index) = self.forwarded.query.seen_index()
                    && self.forwarded.is_blocking()
                    && let Some(contact_end) = self.transport.outage_start()
                {
                    self.cache.lock().note_watch(&self.key, index.0, sent, contact_end);
                }
            }
            // A refusal, a 404, or a response that clients get past the cache supersedes the cached one.
            Ok(_) | Err(_) => {
                self.cache.lock().remove(&self.key);
            }
        }
        None
    }
}

pub(super) fn interrupted_read(reason: &CollectError<BodyError>) -> ForwardError {
    let text = format!("rpc error making call: the response was interrupted ({reason}); retry the request");
    ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, text)
}
