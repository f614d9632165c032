//! How long a page waits for another datacenter.
//!
//! A request to a datacenter that is known to be unreachable fails at once. Until the link is declared down, however,
//! requests hang. A read therefore turns to the agent's cache after a short time, and leaves its request running so that
//! the next page finds a fresh entry.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{Either, select};
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Method, Request, StatusCode};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tribune_api::in_process::{ApiResponse, PendingApiResponse};

use super::{ApiFailure, ApiSession, ApiTarget};

/// The time that a page waits for a datacenter that it is not about.
const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_millis(80);
/// The time that a page waits for its own datacenter before it accepts cached data of any age.
const CACHE_FALLBACK_DELAY: Duration = Duration::from_millis(500);
/// A response older than this came from a cache because the datacenter did not respond. See [`CURRENT`].
const RESPONSIVE_AGE_MAX: Duration = Duration::from_secs(2);
/// The time allowed for a lookup in the agent's cache.
const CACHE_LOOKUP_MAX: Duration = Duration::from_millis(10);
/// Data older than this is presented as cached. The caches of a client agent and of its server both add to the age.
pub(crate) const CURRENT_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of requests that outlive their pages. Further ones are canceled.
const LATE_REQUESTS_MAX: usize = 256;

/// These accept week-old data if the request fails, and differ in the age that needs no request.
const CURRENT: HeaderValue = HeaderValue::from_static("max-age=1, stale-if-error=604800");
const RECENT: HeaderValue = HeaderValue::from_static("max-age=4, stale-if-error=604800");
const ANY_AGE: HeaderValue = HeaderValue::from_static("max-age=604800, stale-if-error=604800");

/// The requests that no page waits for anymore.
#[derive(Debug, Default)]
pub(super) struct LateRequests(Mutex<JoinSet<()>>);

impl LateRequests {
    fn finish(&self, request: PendingApiResponse) {
        let mut tasks = self.0.lock();
        while tasks.try_join_next().is_some() {}
        if tasks.len() < LATE_REQUESTS_MAX {
            tasks.spawn(request.map(drop));
        }
    }
}

impl ApiSession {
    /// Reads from a remote datacenter that the page is about. Without cached data, it waits for the API's own timeout.
    pub(super) async fn read_or_use_cache(&self, path: ApiTarget) -> Result<ApiResponse, ApiFailure> {
        if self.is_silent.load(Ordering::Relaxed) {
            return self.race_with_cache(path, CURRENT, OPTIONAL_READ_TIMEOUT, CACHE_LOOKUP_MAX).await;
        }
        let response = self.race_with_cache(path, CURRENT, CACHE_FALLBACK_DELAY, Duration::MAX).await;
        if response
            .as_ref()
            .map_or_else(|failure| failure.status.is_server_error(), |it| it.age() > Some(RESPONSIVE_AGE_MAX))
        {
            self.is_silent.store(true, Ordering::Relaxed);
        }
        response
    }

    /// Performs a stale read for a page that does not depend on it. A remote datacenter gets [`OPTIONAL_READ_TIMEOUT`]
    /// to respond; without cached data, the read then fails with 504.
    pub(crate) async fn read_optional(&self, path: ApiTarget) -> Result<ApiResponse, ApiFailure> {
        let path = path.parameter("stale", "");
        if self.is_remote {
            self.race_with_cache(path, RECENT, OPTIONAL_READ_TIMEOUT, CACHE_LOOKUP_MAX).await
        } else {
            self.call(Method::GET, path, Bytes::new()).await
        }
    }

    /// Waits `first` for a response, and then `then` for a response or cached data.
    async fn race_with_cache(
        &self,
        path: ApiTarget,
        freshness: HeaderValue,
        first: Duration,
        then: Duration,
    ) -> Result<ApiResponse, ApiFailure> {
        let start = |freshness: HeaderValue| {
            let request = Request::builder().header(CACHE_CONTROL, freshness);
            self.start(request, path.clone().parameter("cached", ""), Bytes::new())
        };
        let mut fresh = start(freshness)?;
        if let Ok(response) = timeout(first, &mut fresh).await {
            return self.accept_read(response);
        }

        let cached = match timeout(then, self.release_permit_if_slow(select(&mut fresh, start(ANY_AGE)?))).await {
            Ok(Either::Left((response, _))) => return self.accept_read(response),
            Ok(Either::Right((response, _))) => self.accept_read(response),
            Err(_) => Err(self.late_failure()),
        };
        self.api.late.finish(fresh);
        cached
    }

    /// Awaits a request. Releases the render permit if a remote datacenter is slow, so that other pages are not blocked.
    pub(super) async fn release_permit_if_slow<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        if self.is_remote {
            match timeout(OPTIONAL_READ_TIMEOUT, &mut request).await {
                Ok(response) => return response,
                Err(_) => self.page_permit.release(),
            }
        }
        request.await
    }

    /// Runs a request that has no cache, and fails with 504 if that takes longer than `limit`.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, ApiFailure>>,
    ) -> Result<T, ApiFailure> {
        let limit = if self.is_silent.load(Ordering::Relaxed) { limit.min(OPTIONAL_READ_TIMEOUT) } else { limit };
        timeout(limit, request).await.unwrap_or_else(|_| Err(self.late_failure()))
    }

    fn late_failure(&self) -> ApiFailure {
        ApiFailure::new(StatusCode::GATEWAY_TIMEOUT, format!("{} has not responded yet", self.datacenter))
    }
}

impl ApiFailure {
    /// Returns whether the page stopped waiting, so that a later attempt may succeed.
    pub(crate) fn is_late(&self) -> bool {
        self.status == StatusCode::GATEWAY_TIMEOUT
    }
}
