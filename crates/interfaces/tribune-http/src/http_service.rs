//! The HTTP service around the routes: applies Consul's path and method rules before routing, and the response format
//! after it.
//!
//! ```text
//!   request ─▶ clean path? ─▶ axum's router ─▶ handler ─▶ 405 with all methods ─▶ gzip, common headers ─▶ response
//!      │          └─ no: 301                └─ no route: 301 to the path with a slash, or 404      │
//!      ╰─ a repeated read: its cached plan ────────────────────────────────────────────────────────╯
//! ```

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, VARY};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use tower::Service;
use tracing::{debug, warn};
use tribune_api::delta::DeltaBase;
use tribune_api::query_parameters::{remove_false_flags, routed_path};
use tribune_api::routes::ResponseFilter;
use tribune_api::{ApiError, ApiRoute, EntrySettings, OriginAgent, headers};
use tribune_core::Authorizer;
use tribune_core::acl::TokenSecret;

use crate::error::{Error, error_response};
use crate::limits::{GZIP_BYTES_MIN, GZIP_INLINE_BYTES_MAX, WAN_GZIP_BYTES_MIN};
use crate::middleware::authorize::{authorize_forwarded_restore, request_token};
use crate::middleware::body_limit::{BodyLimit, drain_refused_body};
use crate::middleware::path::{NormalizedPath, encode_path, normalize_path};
use crate::middleware::peer_naming::PeerNaming;
use crate::middleware::request_scope::check_request_scope;
use crate::read::body_history::DELTA;
use crate::read::mirror_base::MirrorBaseRequest;
use crate::read::plan_cache::{PlanCache, allows_plan};
use crate::read::rendering_pool::RenderingClient;
use crate::response::{ARCHIVE, GZIP, compress_gzip, takes_gzip};
use crate::service_context::ServiceContext;

/// Length of a UUID without its hyphens, which is the shortest secret that Tribune generates.
const SECRET_BYTES_MIN: usize = 32;

/// Response header with the default ACL policy.
const DEFAULT_ACL_POLICY: HeaderName = HeaderName::from_static(headers::DEFAULT_ACL_POLICY);

/// Set on all responses of an agent that translates addresses.
const TRANSLATE_ADDRESSES: HeaderName = HeaderName::from_static(headers::TRANSLATE_ADDRESSES);

/// The routes together with the rules that apply to every request.
///
/// A request forwarded by another node has its origin as an `Arc<OriginAgent>` extension. Any other request entered at
/// this agent.
pub struct HttpService {
    routes: Router,
    context: Arc<ServiceContext>,
    /// Added to the responses to requests that enter here (`http_config.response_headers`).
    response_headers: Vec<(HeaderName, HeaderValue)>,
    plans: PlanCache,
}

impl HttpService {
    /// Creates the service for these routes on the agent `own`.
    pub fn new(routes: Router, own: Arc<OriginAgent>, response_headers: Vec<(HeaderName, HeaderValue)>) -> Self {
        let known = routes.clone();
        let routes = routes.fallback(move |request| handle_unknown_path(known, request));
        Self { routes, context: ServiceContext::without_acls(own), response_headers, plans: PlanCache::default() }
    }

    /// Enables ACLs. The agent's own endpoints use `agent_authorizer`, and all others use `authorizer`.
    #[must_use]
    pub fn with_access_control(self, authorizer: Arc<dyn Authorizer>, agent_authorizer: Arc<dyn Authorizer>) -> Self {
        Self { context: ServiceContext::new(Arc::clone(&self.context.own), authorizer, agent_authorizer), ..self }
    }

    /// Returns the settings of the agent at which a request entered.
    pub fn entry_settings(&self, request: &Request) -> EntrySettings {
        self.context.origin_of(request.extensions()).settings
    }

    /// Prepares a `?peer` read, wherever it is served, and returns the step that completes its response. Boxed because
    /// every blocking query holds the result.
    pub fn prepare_peer_read(&self, request: &mut Request) -> Option<Box<PeerNaming>> {
        PeerNaming::prepare(&self.context, request).map(Box::new)
    }

    /// Handles a request. May take it and leave an empty one in its place.
    pub async fn handle(&self, request: &mut Request) -> Response {
        let route = ApiRoute::classify(request);
        let entered_here = has_entered_here(request);
        // The router consumes the request, so whatever is needed afterwards is read first.
        let takes_gzip = takes_gzip(request.headers());
        // The offer is removed, because a plan is kept only for requests with known headers.
        let is_offered = !entered_here && request.headers_mut().remove(headers::INFLATES).is_some();
        // The compressed size of keys could reveal a value, so only their client may ask for that.
        let is_inflated = is_offered && !takes_gzip && route.filter != ResponseFilter::KeyPrefix;
        let gzip_for =
            if takes_gzip || is_inflated { Some(self.context.rendering_client(request.extensions())) } else { None };

        let mut response = match self.plans.handle(&self.context, request) {
            Some(planned) => {
                debug!("skipping the router because this caller's plan for the URL is cached");
                let response = planned.await;
                log_error(&response, request.method(), request.uri(), route);
                response
            }
            None => {
                let method = request.method().clone();
                let uri = request.uri().clone();
                let settings = self.context.origin_of(request.extensions()).settings;
                let keeps_plan = allows_plan(request.headers());
                // Boxed to keep the future of a planned read small.
                let mut response = Box::pin(self.call_router(route, &method, request)).await;
                log_error(&response, &method, &uri, route);
                if keeps_plan {
                    self.plans.take_from(&mut response, &uri, settings);
                }
                response
            }
        };

        if let Some(client) = &gzip_for
            && (is_worth_compressing(&response) || (is_inflated && response.headers().contains_key(DELTA)))
            && (takes_gzip || saves_round_trip(&response))
        {
            response = Box::pin(compress_response(response, client, is_inflated)).await;
        }
        self.insert_common_headers(response.headers_mut(), entered_here);
        response
    }

    /// Handles a request by passing it to `forward` with its origin attached. Body limits and response headers apply as
    /// in [`HttpService::handle`].
    pub async fn handle_by_forwarding<F>(&self, mut request: Request, forward: impl FnOnce(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let route = ApiRoute::classify(&mut request);
        let entered_here = has_entered_here(&request);
        let origin = self.context.origin_with_writer(request.method(), request.extensions());
        let limit = BodyLimit::of(route, &origin.settings);
        request.extensions_mut().insert(origin);

        let mut local = match check_before_forwarding(route, limit, &mut request) {
            Ok(redirect) => redirect,
            Err(error) => Some(reject_early(error)),
        };
        // An archive has no size limit, so not everyone may make this node pass one on.
        if local.is_none() && route.takes_archive(request.method()) && !request.body().is_end_stream() {
            let token = request_token(request.uri(), request.headers()).unwrap_or(TokenSecret::ANONYMOUS);
            if let Err(error) = authorize_forwarded_restore(&*self.context.authorizer, &token).await {
                debug!(%error, "not forwarding a snapshot because its sender is not authorized");
                local = Some(error.into_response());
            }
        }
        let mut response = match local {
            None => forward(request).await,
            Some(response) => {
                drain_refused_body(request.body_mut()).await;
                response
            }
        };

        // A datacenter that runs Consul adds this header according to its own configuration.
        response.headers_mut().remove(TRANSLATE_ADDRESSES);
        self.insert_common_headers(response.headers_mut(), entered_here);
        response
    }

    /// Gives a read of another datacenter its response from this server's copy as an extension, if the copy has one.
    /// That datacenter then sends only what differs.
    pub async fn attach_mirror_base(&self, request: Request) -> Request {
        let (mut head, body) = request.into_parts();
        let mut local = Request::from_parts(head.clone(), Body::empty());
        local.extensions_mut().insert(MirrorBaseRequest);
        let route = ApiRoute::classify(&mut local);
        let mut response = self.call_router(route, &head.method, &mut local).await;
        if let Some(base) = response.extensions_mut().remove::<Arc<DeltaBase>>() {
            debug!(bytes = base.body.len(), "asking for a delta because the mirror has the response");
            head.extensions.insert(base);
        }
        Request::from_parts(head, body)
    }

    /// Responds to a request with an error, and discards its body.
    pub async fn refuse(&self, request: &mut Request, error: ApiError) -> Response {
        drain_refused_body(request.body_mut()).await;
        let mut response = error_response(error);
        self.insert_common_headers(response.headers_mut(), has_entered_here(request));
        response
    }

    /// Inserts the headers common to all responses. Only the agent at which the request entered adds the configured
    /// ones.
    fn insert_common_headers(&self, headers: &mut HeaderMap, entered_here: bool) {
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
        let policy = self.context.authorizer.default_policy().map_or("allow", |policy| policy.as_str());
        // The policy of the server that decided takes precedence.
        headers.entry(DEFAULT_ACL_POLICY).or_insert(HeaderValue::from_static(policy));

        if !entered_here {
            return;
        }
        if self.context.own.settings.translates_addresses {
            headers.insert(TRANSLATE_ADDRESSES, HeaderValue::from_static("true"));
        }
        for (name, value) in &self.response_headers {
            headers.insert(name.clone(), value.clone());
        }
    }

    /// Passes a request to its handler. `method` is the one that the client sent.
    async fn call_router(&self, route: &ApiRoute, method: &Method, request: &mut Request) -> Response {
        let early = match self.prepare_request(route, request) {
            Ok(redirect) => redirect,
            Err(error) => Some(reject_early(error)),
        };
        if let Some(response) = early {
            drain_refused_body(request.body_mut()).await;
            return response;
        }
        let Ok(response) = self.routes.clone().call(std::mem::take(request)).await;
        // axum sets this header only if the route has no handler for the method.
        match response.headers().get(ALLOW) {
            Some(handled) => method_response(method, handled),
            None => response,
        }
    }

    /// Rewrites the path and method for axum's router, or returns a redirect to the normalized path.
    fn prepare_request(&self, route: &ApiRoute, request: &mut Request) -> Result<Option<Response>, ApiError> {
        let uri = request.uri();
        match normalize_path(uri.path())? {
            NormalizedPath::Redirect(path) => {
                return redirect_response(request.method(), &path, uri.query()).map(Some);
            }
            // Almost every path can be routed as it is.
            NormalizedPath::Clean(path) if path == uri.path() && !path.ends_with('/') => {}
            NormalizedPath::Clean(path) => *request.uri_mut() = routed_uri(&path, uri.query())?,
        }

        check_request_scope(route, request)?;
        remove_false_flags(request)?;
        if request.method() == Method::HEAD {
            // axum routes HEAD to the GET handlers, but Consul rejects HEAD. No route handles TRACE.
            *request.method_mut() = Method::TRACE;
        }
        request.extensions_mut().insert(Arc::clone(&self.context));
        Ok(None)
    }
}

/// Applies the checks that need no other node. Returns a redirect if the path is not normalized, because one from
/// another datacenter would not be passed on.
fn check_before_forwarding(
    route: &ApiRoute,
    limit: BodyLimit,
    request: &mut Request,
) -> Result<Option<Response>, ApiError> {
    if let NormalizedPath::Redirect(path) = normalize_path(request.uri().path())? {
        return redirect_response(request.method(), &path, request.uri().query()).map(Some);
    }
    check_request_scope(route, request)?;
    remove_false_flags(request)?;
    if !route.takes_archive(request.method()) {
        limit.check_announced_length(request.body())?;
    }
    Ok(None)
}

/// Builds the response to a request that is neither routed nor forwarded. The message is not logged, because it may
/// quote the URL.
fn reject_early(error: ApiError) -> Response {
    debug!(status = error.status, "rejecting the request because its URL, scope or size is invalid");
    error_response(error)
}

fn has_entered_here(request: &Request) -> bool {
    request.extensions().get::<Arc<OriginAgent>>().is_none()
}

/// Returns the URI that axum routes for a path. Its `{*rest}` does not match an empty tail, so a trailing slash is
/// doubled. This is unambiguous because no normalized path contains a double slash.
fn routed_uri(path: &str, query: Option<&str>) -> Result<Uri, ApiError> {
    let slash = if path.len() > 1 && path.ends_with('/') { "/" } else { "" };
    let (mark, query) = query.map_or(("", ""), |query| ("?", query));
    let uri = format!("{}{slash}{mark}{query}", encode_path(path));
    uri.parse().map_err(|_| ApiError::bad_request(""))
}

/// Builds the response to a method without a handler from axum's list of handled methods. `OPTIONS` gets just that
/// list.
fn method_response(method: &Method, handled: &HeaderValue) -> Response {
    let mut response = match *method {
        Method::OPTIONS => ().into_response(),
        _ => error_response(ApiError::method_not_allowed(method.as_str())),
    };
    let allowed = format!("OPTIONS,{}", handled.to_str().unwrap_or_default().replace("GET,HEAD", "GET"));
    if let Ok(allowed) = HeaderValue::from_str(&allowed) {
        response.headers_mut().insert(ALLOW, allowed);
    }
    response
}

/// Redirects to the path with a trailing slash if that is a route, and otherwise responds with 404.
async fn handle_unknown_path(mut routes: Router, mut request: Request) -> Result<Response, Error> {
    drain_refused_body(request.body_mut()).await;
    let path = request.uri().path();
    let with_slash = format!("{path}/");
    if !path.ends_with('/') {
        let mut probe = Request::new(Body::empty());
        *probe.method_mut() = Method::OPTIONS;
        *probe.uri_mut() = routed_uri(&with_slash, None)?;
        // Use a service without ACLs, because the probe has no token.
        probe
            .extensions_mut()
            .insert(ServiceContext::without_acls(Arc::clone(&ServiceContext::of(request.extensions()).own)));
        let Ok(response) = routes.call(probe).await;
        if response.headers().contains_key(ALLOW) {
            return Ok(redirect_response(request.method(), &with_slash, request.uri().query())?);
        }
    }

    debug!("rejecting the request because no route matches its path");
    Ok(error_response(ApiError::not_found(if path.starts_with("/v1/") {
        "Invalid URL path: not a recognized HTTP API endpoint"
    } else {
        "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'"
    })))
}

/// Builds a 301 response with the same body as Go's router.
fn redirect_response(method: &Method, path: &str, query: Option<&str>) -> Result<Response, ApiError> {
    debug!("redirecting the request because its path is not in canonical form");
    let target = match query {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let location = HeaderValue::from_str(&target).map_err(|_| ApiError::bad_request(""))?;
    let shown = target.replace('&', "&amp;").replace('\'', "&#39;");
    let body = match *method {
        Method::GET => format!("<a href=\"{shown}\">Moved Permanently</a>.\n\n"),
        _ => String::new(),
    };
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    Ok((StatusCode::MOVED_PERMANENTLY, [(CONTENT_TYPE, html), (LOCATION, location)], body).into_response())
}

/// Logs the error attached to a response, if any.
fn log_error(response: &Response, method: &Method, uri: &Uri, route: &ApiRoute) {
    let Some(error) = response.extensions().get::<ApiError>() else { return };
    let route = route.pattern;
    let status = error.status;
    let reason = || hide_path_secrets(&error.message, uri);
    let detail = || error.detail.as_deref().map(|detail| hide_path_secrets(detail, uri));
    match status {
        500.. => warn!(%method, route, status, reason = reason(), detail = detail(), "HTTP request failed"),
        _ => debug!(%method, route, status, reason = reason(), detail = detail(), "HTTP request rejected"),
    }
}

/// Hides the long segments of a request's path where an error quotes them. A prepared query's ID is a secret, and
/// users send a token's secret where its accessor ID belongs.
fn hide_path_secrets(text: &str, uri: &Uri) -> String {
    let mut text = text.to_owned();
    for segment in routed_path(uri.path()).split('/') {
        if segment.len() >= SECRET_BYTES_MIN {
            text = text.replace(segment, "<hidden>");
        }
    }
    text
}

/// Returns whether a response is long enough for gzip, and is not a stream, a delta or already compressed.
fn is_worth_compressing(response: &Response) -> bool {
    let headers = response.headers();
    let is_compressed = headers.contains_key(CONTENT_ENCODING)
        || headers.get(CONTENT_TYPE).is_some_and(|media_type| *media_type == ARCHIVE);
    let is_long = response.body().size_hint().exact().unwrap_or_default() >= GZIP_BYTES_MIN as u64;
    is_long && !is_compressed && !headers.contains_key(DELTA)
}

/// Returns whether a response to another datacenter gains from compression that its client has not asked for.
fn saves_round_trip(response: &Response) -> bool {
    response.status() == StatusCode::OK && response.body().size_hint().lower() >= WAN_GZIP_BYTES_MIN
}

/// Compresses a response for its client, or for the server that forwards it if it `is_inflated` there.
async fn compress_response(response: Response, client: &RenderingClient, is_inflated: bool) -> Response {
    let (mut head, body) = response.into_parts();
    // A body of known length is already in memory, so this cannot block or fail.
    let plain = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let compressed = if plain.len() > GZIP_INLINE_BYTES_MAX {
        let plain = plain.clone();
        // A client with too many large responses in progress gets this one uncompressed.
        client.run_in_pool(move || compress_gzip(&plain)).await.ok().flatten()
    } else {
        compress_gzip(&plain)
    };
    let compressed = compressed.filter(|gzip| !is_inflated || gzip.len() < plain.len());
    if compressed.is_some() {
        if is_inflated {
            debug!(bytes = plain.len(), "compressing a response for the way to another datacenter");
            head.headers.insert(headers::INFLATED_LENGTH, HeaderValue::from(plain.len()));
        } else {
            head.headers.insert(CONTENT_ENCODING, GZIP);
        }
        head.headers.remove(CONTENT_LENGTH);
    }
    Response::from_parts(head, Body::from(compressed.unwrap_or(plain)))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use bytes::Bytes;
    use tribune_api::routes::ROUTES;
    use tribune_core::{DatacenterName, NodeName};

    use super::*;
    use crate::extract::PathTail;
    use crate::middleware::route_layer::guard_routes;

    fn service() -> Arc<HttpService> {
        let named = |name| move |PathTail(tail): PathTail| async move { format!("{name}({tail})") };
        let routes = Router::new()
            .route("/v1/node", get("node()"))
            .route("/v1/kv/{*key}", get(named("kv")).put(named("put")))
            .route("/v1/kv/a/b/{*key}", get(named("deep")));
        let node = NodeName::new("n1").unwrap();
        let datacenter = DatacenterName::new("dc1").unwrap();
        let own = OriginAgent { node, datacenter, settings: Default::default(), writer: None };
        Arc::new(HttpService::new(routes, Arc::new(own), Vec::new()))
    }

    async fn send(method: &str, uri: &str) -> (u16, HeaderMap, String) {
        let mut request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
        let (head, body) = service().handle(&mut request).await.into_parts();
        let body: Bytes = to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
    }

    /// Each blocking query holds this for as long as it waits.
    #[test]
    fn request_future_is_small() {
        let mut request = Request::new(Body::empty());
        assert!(size_of_val(&service().handle(&mut request)) <= 1024);
    }

    #[test]
    fn a_delta_is_not_compressed() {
        let mut response = vec![0_u8; GZIP_BYTES_MIN].into_response();
        assert!(is_worth_compressing(&response));
        response.headers_mut().insert(DELTA, GZIP);
        assert!(!is_worth_compressing(&response));
    }

    #[tokio::test]
    async fn longest_matching_route_wins() {
        for (uri, response) in [
            ("/v1/node", "node()"),
            ("/v1/kv/", "kv()"),
            ("/v1/kv/x", "kv(x)"),
            ("/v1/kv/x/", "kv(x/)"),
            ("/v1/kv/x%2fy%20z", "kv(x/y z)"),
            ("/v1/%6bv/%25%2f?a=b", "kv(%/)"),
            ("/v1/kv/a/b", "kv(a/b)"),
            ("/v1/kv/a/b/c", "deep(c)"),
        ] {
            let (status, _, body) = send("GET", uri).await;
            assert_eq!((status, body.as_str()), (200, response), "{uri}");
        }
    }

    #[tokio::test]
    async fn a_handler_runs_only_under_its_own_row() {
        let mut routes = Router::new().route("/v1/kv/unlisted", get(""));
        for route in ROUTES {
            routes = routes.route(route.pattern, get(""));
        }
        let service = HttpService::new(guard_routes(routes), Arc::clone(&service().context.own), Vec::new());
        let status = async |path: &str| {
            let mut request = Request::get(path).body(Body::empty()).unwrap();
            service.handle(&mut request).await.status().as_u16()
        };
        assert_eq!(status("/v1/kv/unlisted").await, 500);

        for route in ROUTES {
            let path = route.pattern.replace(['{', '*', '}'], "");
            assert_eq!(status(&path.replace('a', "%61")).await, 200, "{path}");
            for suffix in ["", "/", "//", "%2f", "x", "/x", "/..", "%2561"] {
                for odd in [format!("{path}{suffix}"), format!("{}{suffix}", route.prefix())] {
                    assert_ne!(status(&odd).await, 500, "the router and the table disagree about {odd}");
                }
            }
        }
    }

    #[tokio::test]
    async fn unknown_paths_and_methods_are_rejected() {
        for uri in ["/v1/none", "/v1/node/", "/v1/node/x"] {
            let (status, _, body) = send("GET", uri).await;
            assert_eq!((status, body.as_str()), (404, "Invalid URL path: not a recognized HTTP API endpoint"));
        }
        assert!(send("GET", "/kv").await.2.ends_with("ensure the path starts with '/v1/'"));
        let (status, headers, body) = send("POST", "/v1/kv/x").await;
        assert_eq!((status, body.as_str()), (405, "method POST not allowed"));
        assert_eq!(headers[ALLOW], "OPTIONS,GET,PUT");
        let (status, headers, body) = send("OPTIONS", "/v1/node").await;
        assert_eq!((status, body.as_str()), (200, ""));
        assert_eq!(headers[ALLOW], "OPTIONS,GET");
        assert_eq!(send("HEAD", "/v1/node").await.0, 405);
    }

    #[tokio::test]
    async fn unclean_paths_are_redirected() {
        for (uri, location) in
            [("/v1//node?a=b", "/v1/node?a=b"), ("/v1/kv", "/v1/kv/"), ("/v1/kv/a%2f%2fb", "/v1/kv/a/b")]
        {
            let (status, headers, body) = send("GET", uri).await;
            assert_eq!(status, 301, "{uri}");
            assert_eq!(headers[LOCATION], location);
            assert_eq!(body, format!("<a href=\"{location}\">Moved Permanently</a>.\n\n"));
        }
    }
}
