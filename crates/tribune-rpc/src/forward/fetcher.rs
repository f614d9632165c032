//! Obtains responses for client requests: from the cache, through a shared single-flight fetch, or by streaming.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Body;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{debug, field};
use tribune_api::headers::{self, CacheControl};
use tribune_api::read_scope::is_served_from_remote_cache;
use tribune_api::routes::ResponseReuse;
use tribune_api::{ApiError, OriginAgent};
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;
use tribune_net::{BODY_STALL_MAX, RemoteBody, collect_body};

use crate::forward::cache::{AgedResponse, DEFAULT_AGE_MAX, ForwardCache, ForwardedResponse};
use crate::forward::cache_refresher::CacheRefresher;
use crate::forward::delta_receiver::DeltaReceiver;
use crate::forward::error::ForwardError;
use crate::forward::request::{self, ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::response_body;
use crate::forward::response_key::ForwardCacheKey;
use crate::forward::shared_fetch::{SharedFetch, SharedFetchCall, SharedFetchError, interrupted_read};
use crate::forward::single_flight::{JoinPolicy, SingleFlight};

/// See [`ForwardingConfig::hold_timeout`].
const HOLD_TIMEOUT_DEFAULT: Duration = Duration::from_secs(7);
/// Maximum size of a shared or cached response, in bytes. Larger ones are streamed to each client.
pub(super) const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum total size of responses being buffered. Beyond it they are streamed, because clients could otherwise have
/// any number of distinct requests in flight.
const COLLECTING_BYTES_MAX: usize = 128 << 20;
pub(super) const MEMORY_UNIT_BYTES: usize = 16 << 10;
/// An unshared response up to this size is buffered, so that it frees its stream whether or not the client reads it.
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

    /// Returns a number that changes when a token is deleted or its rights in `datacenter` change, as far as this node
    /// knows. `None` means that the cache must not be used for the token.
    fn token_version(&self, _datacenter: &DatacenterName, _secret: &TokenSecret) -> Option<u64> {
        Some(0)
    }

    /// Tries to look up a token that has no version.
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
    /// `None` on a server, because other datacenters send no deltas.
    deltas: Option<DeltaReceiver>,
    refresher: CacheRefresher,
    config: ForwardingConfig,
}

/// A request's cache key and freshness requirements.
struct ShareableRequest {
    key: ForwardCacheKey,
    mode: FetchMode,
    /// Whether a stale response may be served if the fetch fails.
    allows_stale: bool,
    /// The client's limits for that response.
    stale_limits: CacheControl,
    /// Whether the route is [`ResponseReuse::Cached`].
    may_be_cached: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum FetchMode {
    /// Fetch a new response. A read that must observe all earlier writes joins only calls that have not started.
    New(JoinPolicy),
    /// Accept a cached response within these bounds.
    Cached(CacheControl),
}

/// Identifies the requests that can share a call.
#[derive(Clone, PartialEq, Eq, Hash)]
enum SharedFetchKey {
    /// Reads that may be held while no server responds.
    Read(ForwardCacheKey),
    /// Reads that have a stale response to fall back on, and so must not join a call that is held.
    ReadWithFallback(ForwardCacheKey),
    /// Blocking queries with this query string, which has the index that they wait on.
    Blocking(ForwardCacheKey, Arc<str>),
}

impl ResponseFetcher {
    /// Creates a fetcher with an empty cache.
    pub fn new(transport: Arc<dyn DatacenterTransport>, config: ForwardingConfig) -> Self {
        let cache = Arc::new(Mutex::new(ForwardCache::new(config.cache_bytes_max)));
        let room = Arc::new(Semaphore::new(COLLECTING_BYTES_MAX / MEMORY_UNIT_BYTES));
        let deltas = if config.caches_catalog_responses {
            Some(DeltaReceiver::new(config.cache_bytes_max, room.clone()))
        } else {
            None
        };
        let refresher = CacheRefresher::new(transport.clone(), cache.clone(), deltas.clone(), &config);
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
        let response = self.transport.send(datacenter, Arc::unwrap_or_clone(forwarded)).await?;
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
            Ok(response) => return Ok(build_response(&response)),
            Err(SharedFetchError::TooLong) => return self.stream_response(datacenter, forwarded).await,
            Err(SharedFetchError::Failure(failure)) => failure,
        };
        // A timeout does not show that the servers are unreachable, which alone justifies a stale response.
        if !classified.allows_stale || failure == ForwardError::TimedOut {
            return Err(failure);
        }
        self.last_good_response(datacenter, &classified.key, &classified.stale_limits, &failure).ok_or(failure)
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
                return self.last_good_response(datacenter, key, &control, &failure).ok_or(failure);
            }
        };

        if response.is_unavailable() {
            let stale = self.last_good_response(datacenter, key, &control, &response.status);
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
            return self.last_good_response(datacenter, key, &control, &failure).ok_or(failure);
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
        key: &ForwardCacheKey,
        control: &CacheControl,
        error: &dyn Display,
    ) -> Option<Response<RemoteBody>> {
        let Some((reply, age)) = self.fallback(datacenter, key, control) else {
            debug!(
                %datacenter,
                cached_age = self.cached_age(datacenter, key).map(field::debug),
                %error,
                "the fetch failed and no stale response is within the client's limits"
            );
            return None;
        };
        debug!(%datacenter, ?age, %error, "serving a stale response because the fetch failed");
        metrics::counter!("tribune.wan.stale_answers").increment(1);

        // Clients detect stale data by the headers of a server that has lost its leader.
        let mut response = cache_hit(&reply, age);
        let behind = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        response.headers_mut().insert(headers::LAST_CONTACT, HeaderValue::from(behind));
        response.headers_mut().insert(headers::KNOWN_LEADER, HeaderValue::from_static("false"));
        Some(response)
    }

    /// Returns the cached response that the client accepts if no server responds.
    fn fallback(
        &self,
        datacenter: &DatacenterName,
        key: &ForwardCacheKey,
        control: &CacheControl,
    ) -> Option<AgedResponse> {
        let last_contact = self.transport.last_contact(datacenter);
        let age_max = self.config.stale_max;
        self.cache.lock().get_stale(key, control, age_max, Instant::now(), last_contact)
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
        let is_reusable = classified.allows_stale || fresh_limits.is_some();

        // During an outage, a stale response now is better than a request that waits for a server.
        let has_fallback = is_reusable && self.fallback(datacenter, key, &classified.stale_limits).is_some();
        let hold = if has_fallback { HoldPolicy::Never } else { forwarded.hold };
        let flight_key = match forwarded.kind {
            RequestKind::Wait(_) | RequestKind::Watch(_) => {
                SharedFetchKey::Blocking(key.clone(), forwarded.query.as_str().into())
            }
            RequestKind::Read if has_fallback => SharedFetchKey::ReadWithFallback(key.clone()),
            RequestKind::Read | RequestKind::Write => SharedFetchKey::Read(key.clone()),
        };

        let call = SharedFetchCall {
            transport: self.transport.clone(),
            cache: self.cache.clone(),
            deltas: if classified.may_be_cached { self.deltas.clone() } else { None },
            memory_permits: self.memory_permits.clone(),
            datacenter: datacenter.clone(),
            forwarded: Arc::clone(forwarded),
            hold,
            key: key.clone(),
            is_reusable,
            fresh_limits,
        };
        let fetched = self.single_flight.run(&flight_key, join, move || async move { call.run().await }).await;
        if matches!(fetched, Err(SharedFetchError::TooLong)) {
            debug!(%datacenter, "forwarding the request again because there is no room to buffer its response");
        }
        fetched
    }

    /// Classifies a request. Returns `None` if its response must not be shared.
    async fn classify_request(
        &self,
        datacenter: &DatacenterName,
        forwarded: &ForwardedRequest,
    ) -> Result<Option<ShareableRequest>, ForwardError> {
        let reuse = forwarded.target.route().reuse;
        let unshared = reuse == ResponseReuse::Never;
        if forwarded.method != Method::GET || unshared || forwarded.is_endless() || !forwarded.body.is_empty() {
            return Ok(None);
        }

        let query = &forwarded.query;
        let may_be_cached = reuse == ResponseReuse::Cached;
        let wants_cached = query.has_flag("cached") && !query.has_flag("consistent");
        let waits = matches!(forwarded.kind, RequestKind::Wait(_));
        let accepts_cached = wants_cached && may_be_cached && forwarded.entry_settings().use_cache && !waits;
        let is_discovery =
            self.config.caches_catalog_responses && may_be_cached && !waits && !query.has_flag("consistent");

        // Without a version of the token, a cached response could outlive its permissions.
        let token = forwarded.token();
        let mut version = self.transport.token_version(datacenter, &token);
        if version.is_none() && (accepts_cached || is_discovery) {
            self.transport.resolve_token(&token).await;
            version = self.transport.token_version(datacenter, &token);
            if version.is_none() {
                debug!(%datacenter, "bypassing the response cache because the token could not be confirmed");
            }
        }

        let is_delegated = self.is_cached_by_server(forwarded);
        let mut stale_limits = CacheControl::default();
        if accepts_cached {
            stale_limits = cache_control(&forwarded.headers)?;
        } else if let Ok(Some(max_stale)) = query.parse_max_stale() {
            // A server enforces this limit, so the response that stands in for a server must respect it too.
            stale_limits.stale_if_error = Some(max_stale);
        } else {
            let configured = forwarded.entry_settings().discovery_max_stale;
            stale_limits.stale_if_error = configured.filter(|limit| *limit > self.config.stale_max);
        }
        let mode = if accepts_cached && version.is_some() && !is_delegated {
            FetchMode::Cached(stale_limits)
        } else if waits || query.has_flag("stale") || query.get_non_empty("max_stale").is_some() {
            // The client accepts a response from before its request.
            FetchMode::New(JoinPolicy::Any)
        } else {
            FetchMode::New(JoinPolicy::NotStarted)
        };

        let token_version = version.unwrap_or_default();
        let mut key =
            ForwardCacheKey::of_request(datacenter, token_version, forwarded, matches!(mode, FetchMode::Cached(_)));
        if is_delegated {
            debug!(%datacenter, "leaving the cache policy to the server, which alone knows the age of remote data");
            key = key.with_cache_policy(query.datacenter(), wants_cached, stale_limits);
        }
        let allows_stale = is_discovery && version.is_some();
        Ok(Some(ShareableRequest { key, mode, allows_stale, stale_limits, may_be_cached }))
    }

    /// Returns whether the responding server builds the response from its cache of other datacenters. Only that server
    /// knows the age of the data, so a copy here is never fresh.
    fn is_cached_by_server(&self, forwarded: &ForwardedRequest) -> bool {
        let query = &forwarded.query;
        let is_for_other = |origin: &Arc<OriginAgent>| {
            query.datacenter().is_some_and(|name| !name.eq_ignore_ascii_case(origin.datacenter.as_str()))
        };
        let is_mirrored = || {
            self.config.caches_catalog_responses
                && forwarded.origin.as_ref().map_or(query.datacenter().is_some(), is_for_other)
                && is_served_from_remote_cache(forwarded.target.route(), query)
        };
        query.sameness_group().is_some() || query.names_all_datacenters() || is_mirrored()
    }
}

fn cache_control(headers: &HeaderMap) -> Result<CacheControl, ApiError> {
    match headers.get(header::CACHE_CONTROL).map(HeaderValue::to_str) {
        None => Ok(CacheControl::default()),
        Some(Ok(text)) => CacheControl::parse(text),
        Some(Err(_)) => Err(ApiError::bad_request("Invalid Cache-Control header.")),
    }
}

/// Returns the value of a response's `Age` header.
pub(crate) fn read_age(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(headers::AGE).and_then(|value| value.to_str().ok()?.parse().ok());
    Duration::from_secs(seconds.unwrap_or(0))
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
