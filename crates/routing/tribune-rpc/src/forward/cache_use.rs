//! Decides how a forwarded request uses the response cache. It reads neither the cache nor the clock.
//!
//! ```text
//!  request, route ─▶ CacheUse ─▶ the fetcher resolves the token, if needed ─▶ ShareableRequest
//! ```

use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, header};
use tracing::debug;
use tribune_api::ApiError;
use tribune_api::headers::CacheControl;
use tribune_api::read_scope::is_served_from_remote_cache;
use tribune_api::routes::{ResponseReuse, RouteKind};
use tribune_core::DatacenterName;

use crate::forward::fetcher::ForwardingConfig;
use crate::forward::request::{ForwardedRequest, RequestKind};
use crate::forward::response_key::ForwardCacheKey;
use crate::forward::single_flight::JoinPolicy;

/// What a request may do with the cache, provided that its token has a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheUse {
    /// Identical concurrent requests share one response, which is not kept.
    ShareOnly,
    /// The response is kept for an outage, although `?cached` is absent or has no effect.
    Remember,
    /// A blocking `?cached` query. It needs a new response, which replaces the one that `?cached` reads get.
    Update,
    /// A `?cached` read, which accepts a cached response.
    Serve,
}

/// A request's cache key and freshness requirements.
pub(super) struct ShareableRequest {
    pub(super) key: ForwardCacheKey,
    pub(super) mode: FetchMode,
    /// Whether a stale response may be served if the fetch fails.
    pub(super) allows_stale: bool,
    /// The client's limits for that response.
    pub(super) stale_limits: CacheControl,
    /// The age limit of that response if the client sets none.
    pub(super) stale_max: Duration,
    /// Whether the client accepts data that was already stale at the server.
    pub(super) is_stale_read: bool,
    /// Whether its response is cached. This includes requests that are never served from the cache, such as blocking
    /// queries, because the client must not get older data later.
    pub(super) is_reusable: bool,
}

/// Where the response to a shareable request comes from.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum FetchMode {
    /// Fetch a new response. A read that must observe all earlier writes joins only calls that have not started.
    New(JoinPolicy),
    /// Accept a cached response within these bounds.
    Cached(CacheControl),
}

impl CacheUse {
    /// Classifies a request. Returns `None` if its response must not be shared at all.
    pub(super) fn of(forwarded: &ForwardedRequest, config: &ForwardingConfig) -> Option<Self> {
        if forwarded.method != Method::GET || forwarded.is_endless() || !forwarded.body.is_empty() {
            return None;
        }
        let route = forwarded.target.route();
        match route.reuse {
            ResponseReuse::Never => None,
            ResponseReuse::Shared => Some(Self::ShareOnly),
            // Each request that follows the history has a new cursor, so its response would only evict others.
            ResponseReuse::Cached if route.kind == RouteKind::History && waits(forwarded) => Some(Self::ShareOnly),
            ResponseReuse::Cached => Some(Self::of_cacheable(forwarded, config)),
        }
    }

    fn of_cacheable(forwarded: &ForwardedRequest, config: &ForwardingConfig) -> Self {
        let query = &forwarded.query;
        if query.has_flag("cached") && !query.has_flag("consistent") && forwarded.entry_settings().use_cache {
            if waits(forwarded) { Self::Update } else { Self::Serve }
        } else if config.caches_catalog_responses {
            Self::Remember
        } else {
            Self::ShareOnly
        }
    }

    /// Returns whether the token must be resolved first. Without its version, a cached response could outlive its
    /// permissions. `is_refresher_full` takes a lock, so it is called only where it matters.
    pub(super) fn needs_token_resolved(self, version: Option<u64>, is_refresher_full: impl FnOnce() -> bool) -> bool {
        match self {
            Self::ShareOnly => false,
            Self::Remember | Self::Update => version.is_none(),
            // Nothing would report a revocation for a response that is not refreshed.
            Self::Serve => is_refresher_full() || version.is_none(),
        }
    }

    /// Returns whether `?cached` is present and has an effect.
    fn is_requested(self) -> bool {
        matches!(self, Self::Update | Self::Serve)
    }
}

impl ShareableRequest {
    /// Plans the fetch. Without a `token_version`, the response is neither cached nor taken from the cache.
    ///
    /// Fails if a `?cached` read has an invalid `Cache-Control` header.
    pub(super) fn new(
        datacenter: &DatacenterName,
        forwarded: &ForwardedRequest,
        cache_use: CacheUse,
        token_version: Option<u64>,
        config: &ForwardingConfig,
    ) -> Result<Self, ApiError> {
        let query = &forwarded.query;
        let mut stale_limits = CacheControl::default();
        let mut stale_max = config.stale_max;
        if cache_use == CacheUse::Serve {
            stale_limits = cache_control(&forwarded.headers)?;
        } else if let Ok(Some(max_stale)) = query.parse_max_stale() {
            // A server enforces this limit, so the response that stands in for a server must respect it too.
            stale_limits.stale_if_error = Some(max_stale);
        } else {
            stale_max = stale_max.max(forwarded.entry_settings().discovery_max_stale.unwrap_or_default());
        }

        let mode = if is_cached_by_server(forwarded, config) {
            debug!(%datacenter, "leaving the cache policy to the server, which alone knows the age of remote data");
            FetchMode::New(join_policy(forwarded))
        } else if cache_use == CacheUse::Serve && token_version.is_some() {
            FetchMode::Cached(stale_limits)
        } else {
            FetchMode::New(join_policy(forwarded))
        };

        let key = ForwardCacheKey::of_request(datacenter, token_version, forwarded, cache_use.is_requested());
        let is_reusable = cache_use != CacheUse::ShareOnly && token_version.is_some();
        let allows_stale = is_reusable && !waits(forwarded) && !query.has_flag("consistent");
        let is_stale_read = cache_use.is_requested() || query.has_flag("stale") || forwarded.is_stale_discovery();
        Ok(Self { key, mode, allows_stale, stale_limits, stale_max, is_stale_read, is_reusable })
    }
}

fn waits(forwarded: &ForwardedRequest) -> bool {
    matches!(forwarded.kind, RequestKind::Wait(_))
}

/// Returns the calls that a request for a new response may join.
fn join_policy(forwarded: &ForwardedRequest) -> JoinPolicy {
    let query = &forwarded.query;
    if waits(forwarded) || query.has_flag("stale") || query.get_non_empty("max_stale").is_some() {
        // The client accepts a response from before its request.
        JoinPolicy::Any
    } else {
        JoinPolicy::NotStarted
    }
}

/// Returns whether the responding server builds the response from its cache of other datacenters. Only that server
/// knows the age of the data, so a copy here is never fresh.
fn is_cached_by_server(forwarded: &ForwardedRequest, config: &ForwardingConfig) -> bool {
    let query = &forwarded.query;
    let is_mirrored = || {
        config.caches_catalog_responses
            && forwarded.names_other_datacenter()
            && is_served_from_remote_cache(forwarded.target.route(), query)
    };
    query.sameness_group().is_some() || query.names_all_datacenters() || is_mirrored()
}

fn cache_control(headers: &HeaderMap) -> Result<CacheControl, ApiError> {
    match headers.get(header::CACHE_CONTROL).map(HeaderValue::to_str) {
        None => Ok(CacheControl::default()),
        Some(Ok(text)) => CacheControl::parse(text),
        Some(Err(_)) => Err(ApiError::bad_request("Invalid Cache-Control header.")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use http::Request;
    use http_body_util::Full;
    use tribune_api::{EntrySettings, OriginAgent};
    use tribune_core::NodeName;

    use super::CacheUse::{Remember, Serve, ShareOnly, Update};
    use super::*;
    use crate::forward::request::from_client_request;

    async fn get(uri: &str) -> ForwardedRequest {
        from_client_request(Request::get(uri).body(Full::new(Bytes::new())).unwrap()).await.unwrap()
    }

    async fn get_web(query: &str) -> ForwardedRequest {
        get(&format!("/v1/health/service/web?{query}")).await
    }

    fn with_settings(forwarded: ForwardedRequest, settings: EntrySettings) -> ForwardedRequest {
        let node = NodeName::new("agent").unwrap();
        let datacenter = DatacenterName::new("dc1").unwrap();
        let origin = OriginAgent { node, datacenter, settings, writer: None };
        ForwardedRequest { origin: Some(Arc::new(origin)), ..forwarded }
    }

    fn client_agent() -> ForwardingConfig {
        ForwardingConfig { caches_catalog_responses: true, ..ForwardingConfig::default() }
    }

    fn plan(forwarded: &ForwardedRequest, token_version: Option<u64>) -> Result<ShareableRequest, ApiError> {
        let config = client_agent();
        let cache_use = CacheUse::of(forwarded, &config).unwrap();
        ShareableRequest::new(&DatacenterName::new("dc1").unwrap(), forwarded, cache_use, token_version, &config)
    }

    #[tokio::test]
    async fn cache_use_follows_from_the_route_and_the_query() {
        for (uri, on_server, on_client_agent) in [
            ("/v1/agent/self?cached", None, None),
            ("/v1/kv/a?cached", Some(ShareOnly), Some(ShareOnly)),
            ("/v1/health/service/web", Some(ShareOnly), Some(Remember)),
            ("/v1/health/service/web?index=7", Some(ShareOnly), Some(Remember)),
            ("/v1/health/service/web?cached&consistent", Some(ShareOnly), Some(Remember)),
            ("/v1/health/service/web?cached&index=7", Some(Update), Some(Update)),
            ("/v1/health/service/web?cached", Some(Serve), Some(Serve)),
            ("/v1/tribune/history?cached", Some(Serve), Some(Serve)),
            ("/v1/tribune/history?cached&wait=10s", Some(ShareOnly), Some(ShareOnly)),
        ] {
            let forwarded = get(uri).await;
            assert_eq!(CacheUse::of(&forwarded, &ForwardingConfig::default()), on_server, "{uri}");
            assert_eq!(CacheUse::of(&forwarded, &client_agent()), on_client_agent, "{uri}");
        }
    }

    #[tokio::test]
    async fn writes_bodies_and_event_streams_are_not_shared() {
        let read = get_web("cached").await;
        let write = ForwardedRequest { method: Method::PUT, ..read.clone() };
        let with_body = ForwardedRequest { body: Bytes::from_static(b"{}"), ..read.clone() };
        let mut stream = read;
        stream.headers.insert(header::ACCEPT, HeaderValue::from_static("text/event-stream"));
        for forwarded in [write, with_body, stream] {
            assert_eq!(CacheUse::of(&forwarded, &client_agent()), None, "{forwarded:?}");
        }
    }

    #[tokio::test]
    async fn cached_has_no_effect_if_the_origin_disables_it() {
        let settings = EntrySettings { use_cache: false, ..EntrySettings::default() };
        let forwarded = with_settings(get_web("cached").await, settings);
        assert_eq!(CacheUse::of(&forwarded, &ForwardingConfig::default()), Some(ShareOnly));
        assert_eq!(CacheUse::of(&forwarded, &client_agent()), Some(Remember));
    }

    #[test]
    fn a_token_is_resolved_if_a_cached_response_could_outlive_it() {
        for (cache_use, version, is_refresher_full, expected) in [
            (ShareOnly, None, true, false),
            (Remember, None, false, true),
            (Remember, Some(1), true, false),
            (Update, None, false, true),
            (Update, Some(1), true, false),
            (Serve, None, false, true),
            (Serve, Some(1), true, true),
            (Serve, Some(1), false, false),
        ] {
            let is_needed = cache_use.needs_token_resolved(version, || is_refresher_full);
            assert_eq!(is_needed, expected, "{cache_use:?} {version:?} {is_refresher_full}");
        }
    }

    #[tokio::test]
    async fn freshness_follows_from_the_query() {
        let cached = FetchMode::Cached(CacheControl::default());
        let any_call = FetchMode::New(JoinPolicy::Any);
        let later_call = FetchMode::New(JoinPolicy::NotStarted);
        for (query, mode, allows_stale, is_stale_read) in [
            ("passing", later_call, true, false),
            ("consistent", later_call, false, false),
            ("index=7", any_call, false, false),
            ("stale", any_call, true, true),
            ("max_stale=5s", any_call, true, true),
            ("cached", cached, true, true),
            ("cached&index=7", any_call, false, true),
            ("cached&dc=dc2", later_call, true, true),
            ("cached&sameness-group=all", later_call, true, true),
        ] {
            let request = plan(&get_web(query).await, Some(1)).unwrap();
            assert_eq!(request.mode, mode, "{query}");
            assert_eq!(request.allows_stale, allows_stale, "{query}");
            assert_eq!(request.is_stale_read, is_stale_read, "{query}");
            assert!(request.is_reusable, "{query}");
        }
    }

    #[tokio::test]
    async fn the_cache_needs_a_cacheable_route_and_a_token_version() {
        for (uri, token_version) in [
            ("/v1/health/service/web", None),
            ("/v1/health/service/web?cached", None),
            ("/v1/health/service/web?cached&index=7", None),
            ("/v1/kv/a?cached", Some(1)),
        ] {
            let request = plan(&get(uri).await, token_version).unwrap();
            assert!(matches!(request.mode, FetchMode::New(_)), "{uri}");
            assert!(!request.is_reusable, "{uri}");
            assert!(!request.allows_stale, "{uri}");
        }
    }

    #[tokio::test]
    async fn entries_are_separated_by_token_version_and_by_cached() {
        let read = get_web("cached").await;
        let key = plan(&read, Some(1)).unwrap().key;
        assert!(key == plan(&get_web("cached&index=7").await, Some(1)).unwrap().key);
        assert!(key != plan(&get_web("stale").await, Some(1)).unwrap().key);
        assert!(key != plan(&read, Some(2)).unwrap().key);
    }

    #[tokio::test]
    async fn stale_limits_come_from_the_header_the_query_or_the_origin() {
        let hour = Duration::from_secs(3600);
        let settings = EntrySettings { discovery_max_stale: Some(hour), ..EntrySettings::default() };
        let configured = client_agent().stale_max;
        for (query, stale_if_error, stale_max) in [
            ("cached&max_stale=5s", Some(Duration::from_secs(30)), configured),
            ("max_stale=5s", Some(Duration::from_secs(5)), configured),
            ("stale", None, hour),
        ] {
            let mut forwarded = with_settings(get_web(query).await, settings);
            forwarded.headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("stale-if-error=30"));
            let request = plan(&forwarded, Some(1)).unwrap();
            assert_eq!(request.stale_limits.stale_if_error, stale_if_error, "{query}");
            assert_eq!(request.stale_max, stale_max, "{query}");
        }
    }

    #[tokio::test]
    async fn only_a_cached_read_rejects_an_invalid_header() {
        for (query, is_rejected) in [("cached", true), ("cached&index=7", false), ("stale", false)] {
            let mut forwarded = get_web(query).await;
            forwarded.headers.insert(header::CACHE_CONTROL, HeaderValue::from_bytes(&[0xff]).unwrap());
            assert_eq!(plan(&forwarded, None).is_err(), is_rejected, "{query}");
        }
    }
}
