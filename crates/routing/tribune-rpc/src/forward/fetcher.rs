//! Obtains responses for client requests: from the cache, through a shared single-flight fetch, or by streaming.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::Body;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{debug, field};
use tribune_api::headers::{self, CacheControl};
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;
use tribune_core::cache_rule::UNVERIFIED_MAX;
use tribune_net::{BODY_STALL_MAX, RemoteBody, collect_body};

use crate::forward::buffered_response::ForwardedResponse;
use crate::forward::cache::{CURRENT_AGE_MAX, DEFAULT_AGE_MAX, ForwardCache};
use crate::forward::cache_refresher::CacheRefresher;
use crate::forward::cache_use::{CacheUse, FetchMode, ShareableRequest};
use crate::forward::call_pace::ResponseWeight;
use crate::forward::delta_receiver::DeltaReceiver;
use crate::forward::error::ForwardError;
use crate::forward::request::{self, ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::response_body;
use crate::forward::response_key::{ForwardCacheKey, SharedFetchKey};
use crate::forward::shared_fetch::{SharedFetch, SharedFetchCall, SharedFetchError, interrupted_read};
use crate::forward::single_flight::{CallOverlap, JoinPolicy, SingleFlight};

/// See [`ForwardingConfig::hold_timeout`].
const HOLD_TIMEOUT_DEFAULT: Duration = Duration::from_secs(7);
/// Maximum size of a shared or cached response, in bytes. Larger ones are streamed to each client.
pub(super) const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum total size of responses being buffered. Beyond it they are streamed, because clients could otherwise have
/// any number of distinct requests in flight.
const COLLECTING_BYTES_MAX: usize = 128 << 20;
pub(super) const MEMORY_UNIT_BYTES: usize = 16 << 10;
/// An unshared response up to this size is buffered, so that it frees its stream whether or not the client reads it.
/// Calls for a shared one may overlap.
const SHORT_BYTES_MAX: usize = 16 << 10;

/// Sends requests to other datacenters, or to the servers of the local one.
pub trait DatacenterTransport: Send + Sync + 'static {
    /// Sends the request to a datacenter and returns the response.
    fn send<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        forwarded: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>>;

    /// Returns the time of the last contact with a datacenter.
    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant>;

    /// Returns when a client agent noticed that none of its servers responds, unless one has since. The last contact
    /// does not tell when an outage began, because the agent may have been idle.
    fn outage_start(&self) -> Option<Instant> {
        None
    }

    /// Returns how much of the `span` before `end` a client agent has spent in outages that are over.
    fn past_outage_time(&self, _span: Duration, _end: Instant) -> Duration {
        Duration::ZERO
    }

    /// Returns whether a client agent has found itself cut off from the leader since this time. Data from before may
    /// be newer than that of the servers on its side, but describes the other side.
    fn has_changed_side_since(&self, _time: Instant) -> bool {
        false
    }

    /// Returns a number that changes when a token is deleted or its rights in `datacenter` change, as far as this node
    /// knows. `None` means that the cache must not be used for the token.
    fn token_version(&self, _datacenter: &DatacenterName, _secret: &TokenSecret) -> Option<u64> {
        Some(0)
    }

    /// Tries to bring the version of a token up to date.
    fn resolve_token<'a>(&'a self, _secret: &'a TokenSecret) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }
}

/// Settings for fetching and caching responses.
#[derive(Debug, Clone)]
pub struct ForwardingConfig {
    /// Memory limit for cached responses, in bytes (default 64 MiB).
    pub cache_bytes_max: usize,
    /// Maximum age of a stale response served when a fetch fails, for clients that set no limit (default 10 minutes).
    pub stale_max: Duration,
    /// Whether to cache catalog and health responses as a fallback even without `?cached`. Used by client agents, which
    /// have no local state.
    pub caches_catalog_responses: bool,
    /// Maximum number of entries refreshed concurrently (default 256).
    pub refreshed_max: usize,
    /// Time after which an unused entry is no longer refreshed (default 10 minutes).
    pub idle_max: Duration,
    /// How long a client agent holds and retries a request while none of its servers responds
    /// (`performance.rpc_hold_timeout`; default 7 seconds).
    pub hold_timeout: Duration,
    /// With ACLs, the maximum time for which a cached response is served as fresh without confirmation, regardless of
    /// what the client accepts (`acl.token_ttl`). `None` without ACLs, the default.
    pub token_ttl: Option<Duration>,
    /// Seed for the jitter in node selection and ejection times. Random by default; simulations set it.
    pub seed: u64,
}

impl Default for ForwardingConfig {
    fn default() -> Self {
        Self {
            cache_bytes_max: 64 << 20,
            stale_max: Duration::from_secs(600),
            caches_catalog_responses: false,
            refreshed_max: 256,
            idle_max: Duration::from_secs(600),
            hold_timeout: HOLD_TIMEOUT_DEFAULT,
            token_ttl: None,
            seed: rand::random(),
        }
    }
}

/// Fetches responses from other nodes for all clients of this node.
pub struct ResponseFetcher {
    transport: Arc<dyn DatacenterTransport>,
    cache: Arc<Mutex<ForwardCache>>,
    single_flight: SingleFlight<SharedFetchKey, SharedFetch>,
    /// Memory budget for responses being buffered, in units of [`MEMORY_UNIT_BYTES`].
    memory_permits: Arc<Semaphore>,
    deltas: DeltaReceiver,
    refresher: CacheRefresher,
    config: ForwardingConfig,
}

/// A cached response that may stand in for the servers.
struct FallbackResponse {
    response: Arc<ForwardedResponse>,
    age: Duration,
    /// Whether it was current when contact ended, so that it is served without waiting for them.
    was_current: bool,
}

impl ResponseFetcher {
    /// Creates a fetcher with an empty cache.
    pub fn new(transport: Arc<dyn DatacenterTransport>, config: ForwardingConfig) -> Self {
        let cache = Arc::new(Mutex::new(ForwardCache::new(config.cache_bytes_max)));
        let room = Arc::new(Semaphore::new(COLLECTING_BYTES_MAX / MEMORY_UNIT_BYTES));
        let deltas = DeltaReceiver::new(config.cache_bytes_max, room.clone());
        // A server takes its bases from its mirror, not from this cache.
        let refresher_deltas = if config.caches_catalog_responses { Some(deltas.clone()) } else { None };
        let refresher = CacheRefresher::new(transport.clone(), cache.clone(), refresher_deltas, &config);
        let single_flight = SingleFlight::new();
        Self { transport, cache, single_flight, memory_permits: room, deltas, refresher, config }
    }

    /// Serves a client's request from the cache or from `datacenter`. Failures become error responses.
    pub async fn handle(&self, datacenter: &DatacenterName, forwarded: ForwardedRequest) -> Response<RemoteBody> {
        // Shared, so that neither the nested futures nor the callers that join one fetch copy it.
        let forwarded = Arc::new(forwarded.with_wan_addresses(datacenter));
        match self.try_handle(datacenter, forwarded).await {
            Ok(response) => response,
            Err(error) => {
                debug!(%datacenter, %error, "failed to forward the request");
                error.to_response()
            }
        }
    }

    async fn try_handle(
        &self,
        datacenter: &DatacenterName,
        mut forwarded: Arc<ForwardedRequest>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        // Box the slow paths to keep the cache-hit future small.
        let Some(classified) = self.classify_request(datacenter, &forwarded).await? else {
            debug!(%datacenter, "forwarding the request alone because its response cannot be shared");
            return Box::pin(self.stream_response(datacenter, forwarded)).await;
        };
        match classified.mode {
            FetchMode::New(join) => Box::pin(self.handle_shared(datacenter, forwarded, classified, join)).await,
            FetchMode::Cached(control) => {
                // The client's cache policy is applied here, not by the remote side.
                Arc::make_mut(&mut forwarded).headers.remove(header::CACHE_CONTROL);
                let Some(response) = self.fresh_response(datacenter, &classified.key, &control) else {
                    return Box::pin(self.fetch_and_cache(datacenter, forwarded, classified, control)).await;
                };
                // The entry may have been idle, or there may have been no room for its refresh task.
                self.refresher.start_refresh(datacenter, &forwarded, &classified.key);
                Ok(response)
            }
        }
    }

    /// Streams a response to a single client.
    async fn stream_response(
        &self,
        datacenter: &DatacenterName,
        forwarded: Arc<ForwardedRequest>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let kind = forwarded.kind;
        let forwarded = Arc::unwrap_or_clone(forwarded);
        let response = self.deltas.send_with_own_base(&*self.transport, datacenter, forwarded).await?;
        let (mut head, body) = response.into_parts();
        head.headers = request::strip_hop_headers(head.headers);
        if let Some(bytes) = body.size_hint().exact()
            && bytes <= SHORT_BYTES_MAX as u64
        {
            let body = collect_body(body, SHORT_BYTES_MAX, BODY_STALL_MAX).await.map_err(|reason| match kind {
                RequestKind::Write => ForwardError::OutcomeUnknown(reason.to_string()),
                _ => interrupted_read(&reason),
            })?;
            return Ok(Response::from_parts(head, response_body::full_body(body)));
        }
        head.extensions.insert(response_body::StreamedResponse);
        Ok(Response::from_parts(head, response_body::limited_body(body)))
    }

    /// Serves a request through a fetch shared with identical requests.
    async fn handle_shared(
        &self,
        datacenter: &DatacenterName,
        forwarded: Arc<ForwardedRequest>,
        classified: ShareableRequest,
        join: JoinPolicy,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        debug!(%datacenter, kind = ?forwarded.kind, "forwarding the read because it needs a new response");
        let failure = match self.fetch_shared(datacenter, &forwarded, &classified, join).await {
            // A server that is starting knows less than the cache.
            Ok(response) if response.is_leaderless && forwarded.query.has_flag("stale") => {
                let cached = self.last_good_response(datacenter, &classified, &response.status);
                return Ok(cached.unwrap_or_else(|| build_response(&response)));
            }
            Ok(response) if response.copy_gap.is_some() && response.is_unavailable() => {
                let kept = self.keep_response(datacenter, &classified, &response);
                return Ok(kept.unwrap_or_else(|| build_response(&response)));
            }
            Ok(response) => return Ok(build_response(&response)),
            Err(SharedFetchError::TooLong) => return self.stream_response(datacenter, forwarded).await,
            Err(SharedFetchError::Failure(failure)) => failure,
        };
        // A timeout does not show that the servers are unreachable, which alone justifies a stale response.
        if failure == ForwardError::TimedOut {
            return Err(failure);
        }
        self.last_good_response(datacenter, &classified, &failure).ok_or(failure)
    }

    /// Returns the cached response if it is newer than all that the server, which has sent `failure`, knows of another
    /// datacenter.
    fn keep_response(
        &self,
        datacenter: &DatacenterName,
        request: &ShareableRequest,
        failure: &ForwardedResponse,
    ) -> Option<Response<RemoteBody>> {
        if self.fallback(datacenter, request)?.age >= failure.copy_gap? {
            return None;
        }
        self.cache.lock().note_nothing_newer(&request.key, Instant::now());
        self.last_good_response(datacenter, request, &"the server has no copy of that datacenter")
    }

    /// Returns the cached response if it is fresh enough for the client.
    fn fresh_response(
        &self,
        datacenter: &DatacenterName,
        key: &ForwardCacheKey,
        control: &CacheControl,
    ) -> Option<Response<RemoteBody>> {
        let last_contact = self.transport.last_contact(datacenter);
        let control = self.fresh_within(*control);
        let (response, age) = self.cache.lock().get_fresh(key, &control, Instant::now(), last_contact)?;
        metrics::counter!("tribune.wan.cache_hits").increment(1);
        debug!(
            %datacenter,
            ?age,
            stale_reason = self.stale_reason(key, age),
            filtered_by_acls = response.headers.get(headers::RESULTS_FILTERED).map(|_| true),
            "serving a cached response because the client accepts its age"
        );
        Some(cache_hit(&response, age))
    }

    fn stale_reason(&self, key: &ForwardCacheKey, age: Duration) -> Option<&'static str> {
        if age.is_zero() { None } else { self.cache.lock().stale_reason(key) }
    }

    /// Limits the age that a client accepts to `token_ttl`, because its permissions may have changed.
    fn fresh_within(&self, control: CacheControl) -> CacheControl {
        let Some(token_ttl) = self.config.token_ttl else { return control };
        CacheControl { max_age: Some(control.max_age.unwrap_or(DEFAULT_AGE_MAX).min(token_ttl)), ..control }
    }

    /// Fetches and caches a response after a cache miss.
    async fn fetch_and_cache(
        &self,
        datacenter: &DatacenterName,
        forwarded: Arc<ForwardedRequest>,
        classified: ShareableRequest,
        control: CacheControl,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        metrics::counter!("tribune.wan.cache_misses").increment(1);
        let key = &classified.key;
        debug!(
            %datacenter,
            cached_age = self.cached_age(datacenter, key).map(field::debug),
            "forwarding the read because no cached response is fresh enough"
        );
        let response = match self.fetch_shared(datacenter, &forwarded, &classified, JoinPolicy::Any).await {
            Ok(response) => response,
            Err(SharedFetchError::TooLong) => return self.stream_response(datacenter, forwarded).await.map(cache_miss),
            Err(SharedFetchError::Failure(failure)) => {
                return self.last_good_response(datacenter, &classified, &failure).ok_or(failure);
            }
        };

        if response.is_unavailable() {
            let stale = self.last_good_response(datacenter, &classified, &response.status);
            return Ok(stale.unwrap_or_else(|| build_response(&response)));
        }
        if !response.age.is_zero() {
            // The server could not reach the source and responded from its own cache, without knowing this client's
            // limits. For a client without any, the server's limit applies.
            if control == CacheControl::default() {
                debug!(%datacenter, age = ?response.age, "serving a stale response because the server's is stale");
                return Ok(cache_hit(&response, response.age));
            }
            let failure = ForwardError::Unreachable;
            return self.last_good_response(datacenter, &classified, &failure).ok_or(failure);
        }
        if response.status == StatusCode::OK {
            self.refresher.start_refresh(datacenter, &forwarded, key);
        }
        Ok(cache_miss(build_response(&response)))
    }

    /// Returns the last good response after a fetch has failed with `error`, if the client accepts its age.
    fn last_good_response(
        &self,
        datacenter: &DatacenterName,
        request: &ShareableRequest,
        error: &dyn Display,
    ) -> Option<Response<RemoteBody>> {
        let Some(FallbackResponse { response: reply, age, .. }) = self.fallback(datacenter, request) else {
            debug!(
                %datacenter,
                cached_age = self.cached_age(datacenter, &request.key).map(field::debug),
                %error,
                "the fetch failed and no stale response is within the client's limits"
            );
            return None;
        };
        debug!(%datacenter, ?age, %error, "serving a stale response because the fetch failed");
        metrics::counter!("tribune.wan.stale_answers").increment(1);

        // Clients detect stale data by the headers of a server that has lost its leader.
        let mut response = cache_hit(&reply, age);
        let behind = headers::read_staleness(&reply.headers).saturating_add(age.saturating_sub(reply.age));
        let behind = u64::try_from(behind.as_millis()).unwrap_or(u64::MAX);
        response.headers_mut().insert(headers::EFFECTIVE_CONSISTENCY, HeaderValue::from_static("stale"));
        response.headers_mut().insert(headers::LAST_CONTACT, HeaderValue::from(behind));
        response.headers_mut().insert(headers::KNOWN_LEADER, HeaderValue::from_static("false"));
        Some(response)
    }

    /// Returns the cached response that the client accepts if no server responds.
    fn fallback(&self, datacenter: &DatacenterName, request: &ShareableRequest) -> Option<FallbackResponse> {
        if !request.allows_stale {
            return None;
        }
        let ShareableRequest { key, stale_limits, stale_max, .. } = request;
        let now = Instant::now();
        let last_contact = self.transport.last_contact(datacenter);
        // If this request finds no server, the outage starts now.
        let contact_end = self.transport.outage_start().unwrap_or(now);
        let mut cache = self.cache.lock();
        let (response, age) = cache.get_stale(key, stale_limits, *stale_max, now, last_contact)?;
        let mut unverified = cache.unverified_for(key, contact_end)?;
        // A read without limits may have cached what a server has had for hours without a leader.
        if !request.is_stale_read {
            unverified = unverified.saturating_add(cache.lag(key)?);
        }
        drop(cache);

        let server_lag = headers::read_staleness(&response.headers);
        let is_too_old = match stale_limits.stale_if_error {
            Some(limit) => server_lag.saturating_add(age.saturating_sub(response.age)) > limit,
            // What was good enough for an outage does not expire because a server has returned for a moment.
            None => {
                unverified.saturating_sub(self.transport.past_outage_time(unverified, contact_end)) > UNVERIFIED_MAX
            }
        };
        if is_too_old {
            return None;
        }
        Some(FallbackResponse { response, age, was_current: unverified <= CURRENT_AGE_MAX })
    }

    fn cached_age(&self, datacenter: &DatacenterName, key: &ForwardCacheKey) -> Option<Duration> {
        let last_contact = self.transport.last_contact(datacenter);
        self.cache.lock().age(key, Instant::now(), last_contact)
    }

    /// Fetches a response once for all identical requests.
    async fn fetch_shared(
        &self,
        datacenter: &DatacenterName,
        forwarded: &Arc<ForwardedRequest>,
        classified: &ShareableRequest,
        join: JoinPolicy,
    ) -> SharedFetch {
        let key = &classified.key;
        let fresh_limits = match classified.mode {
            FetchMode::Cached(control) => Some(self.fresh_within(control)),
            FetchMode::New(_) => None,
        };
        let is_reusable = classified.is_reusable;
        let hold = match self.fallback(datacenter, classified) {
            // Waiting for a server would most likely yield the same data.
            Some(fallback) if fallback.was_current => HoldPolicy::Never,
            Some(_) => HoldPolicy::AtStartOfOutage,
            None => forwarded.hold,
        };
        let flight_key = key.to_fetch_key(forwarded, hold);

        let call = SharedFetchCall {
            transport: self.transport.clone(),
            cache: self.cache.clone(),
            deltas: self.deltas.clone(),
            has_cached_base: is_reusable && self.config.caches_catalog_responses,
            memory_permits: self.memory_permits.clone(),
            datacenter: datacenter.clone(),
            forwarded: Arc::clone(forwarded),
            hold,
            key: key.clone(),
            is_reusable,
            fresh_limits,
        };
        let run = move || async move { call.run().await };
        let fetched = self.single_flight.join_or_overlap(&flight_key, join, self.overlap(forwarded), run).result.await;
        if matches!(fetched, Err(SharedFetchError::TooLong)) {
            debug!(%datacenter, "forwarding the request again because there is no room to buffer its response");
        }
        fetched
    }

    /// Returns whether a call waits for an identical one. That batches calls at little cost only within a datacenter.
    fn overlap(&self, forwarded: &ForwardedRequest) -> CallOverlap<SharedFetch> {
        let is_client_agent = self.config.caches_catalog_responses;
        if !is_client_agent {
            CallOverlap::Paced(weight_on_wan)
        } else if forwarded.names_other_datacenter() {
            // Only its server knows how much of a response has crossed the WAN.
            CallOverlap::Paced(|_| ResponseWeight::Light)
        } else {
            CallOverlap::Avoided
        }
    }

    /// Classifies a request. Returns `None` if its response must not be shared.
    async fn classify_request(
        &self,
        datacenter: &DatacenterName,
        forwarded: &ForwardedRequest,
    ) -> Result<Option<ShareableRequest>, ForwardError> {
        let Some(cache_use) = CacheUse::of(forwarded, &self.config) else { return Ok(None) };

        let token = forwarded.token();
        let mut version = self.transport.token_version(datacenter, &token);
        if cache_use.needs_token_resolved(version, || self.refresher.is_full()) {
            self.transport.resolve_token(&token).await;
            version = self.transport.token_version(datacenter, &token);
            if version.is_none() {
                debug!(%datacenter, "bypassing the response cache because the token could not be confirmed");
            }
        }
        Ok(Some(ShareableRequest::new(datacenter, forwarded, cache_use, version, &self.config)?))
    }
}

/// Returns the value of a response's `Age` header.
pub(crate) fn read_age(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(headers::AGE).and_then(|value| value.to_str().ok()?.parse().ok());
    Duration::from_secs(seconds.unwrap_or(0))
}

fn weight_on_wan(fetched: &SharedFetch) -> ResponseWeight {
    match fetched {
        Ok(response) if response.is_rebuilt || response.body.len() <= SHORT_BYTES_MAX => ResponseWeight::Light,
        Ok(_) | Err(SharedFetchError::TooLong) => ResponseWeight::Heavy,
        Err(SharedFetchError::Failure(_)) => ResponseWeight::Light,
    }
}

fn build_response(reply: &ForwardedResponse) -> Response<RemoteBody> {
    let mut response = Response::new(response_body::full_body(Bytes::clone(&reply.body)));
    *response.status_mut() = reply.status;
    response.headers_mut().clone_from(&reply.headers);
    response
}

fn cache_hit(reply: &ForwardedResponse, age: Duration) -> Response<RemoteBody> {
    let mut response = build_response(reply);
    response.headers_mut().insert(headers::CACHE, HeaderValue::from_static("HIT"));
    response.headers_mut().insert(headers::AGE, HeaderValue::from(age.as_secs()));
    response
}

fn cache_miss(mut response: Response<RemoteBody>) -> Response<RemoteBody> {
    response.headers_mut().insert(headers::CACHE, HeaderValue::from_static("MISS"));
    response.headers_mut().remove(headers::AGE);
    response
}
