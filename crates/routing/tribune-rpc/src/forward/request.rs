//! Forwarded requests: their retry semantics, header filtering, and query rewriting.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header, request};
use http_body::Body;
use tokio::time::Instant;
use tribune_api::address_translation::{ADDRESSES_PARAMETER, WAN_ADDRESSES};
use tribune_api::delta::DeltaBase;
use tribune_api::query_parameters::WaitLimits;
use tribune_api::request_token::{
    TOKEN_PARAMETER, WITHHOLD_TOKEN_PARAMETER, bearer_token, find_token, token_header_value,
};
use tribune_api::routes::{ApiRoute, ResponseFilter, RouteKind};
use tribune_api::session::{DEFAULT_NODE_PARAMETER, SessionCreateRequest};
use tribune_api::{ApiError, EntrySettings, OriginAgent, QueryParameters, headers};
use tribune_core::acl::{Resource, TokenSecret};
use tribune_core::prepared_query::NEAR_AGENT;
use tribune_core::{Authority, DatacenterName, Topic};
pub use tribune_net::RequestKind;
use tribune_net::{
    BODY_STALL_MAX, BalancedRequest, CollectError, RepeatableWait, UploadRest, collect_body, header_bytes,
};

use crate::calls::{NodeCall, SliceRequest, body_with_wait, decode_message};
use crate::forward::error::ForwardError;
use crate::forward::origin_header::write_origin;
use crate::forward::query::ForwardedQuery;
use crate::forward::target::{ApiPath, RequestTarget};

/// The datacenters that a request has passed through, comma-separated and in order.
pub const VIA_HEADER: HeaderName = HeaderName::from_static("x-tribune-via");
/// The datacenter whose gateway responded.
pub const FROM_HEADER: HeaderName = HeaderName::from_static("x-tribune-from");
/// The cluster ID of the server that sent a request. A relay states its own.
pub const CLUSTER_HEADER: HeaderName = HeaderName::from_static("x-tribune-cluster");
/// The cluster ID of the only datacenter that may process a request.
pub const TO_CLUSTER_HEADER: HeaderName = HeaderName::from_static("x-tribune-to-cluster");
/// Offers another datacenter to inflate a compressed response.
pub const INFLATES_HEADER: HeaderName = HeaderName::from_static(headers::INFLATES);
/// Names the body that the sender has, so that it receives a delta.
pub const DELTA_BASE_HEADER: HeaderName = HeaderName::from_static(headers::DELTA_BASE);
/// The caller's token.
pub const TOKEN_HEADER: HeaderName = HeaderName::from_static(headers::TOKEN);
/// Marks a request whose token is an agent's `default` token, so that limits treat it as anonymous. It is accepted
/// from anyone, because it only lowers the sender's priority.
pub const DEFAULT_TOKEN_HEADER: HeaderName = HeaderName::from_static("x-tribune-default-token");
/// The media type of a response that never ends.
const EVENT_STREAM: &str = "text/event-stream";
/// Prefix of the headers reserved for node-to-node requests.
const INTERNAL_PREFIX: &str = "x-tribune-";
/// The headers with that prefix that clients receive.
const PUBLIC_HEADERS: [&str; 4] =
    [headers::POLICY_WARNINGS, headers::PROVISIONAL, headers::SKIPPED_DATACENTERS, headers::UNREACHABLE];

/// Maximum size of a forwarded request body, in bytes. The destination enforces per-endpoint limits. A snapshot has no
/// limit, and is passed on while it arrives once it has this size.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Time that a server may take to create and send a snapshot: enough for 4 GiB at 2 Mbit/s. A stall ends it sooner.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
/// Time that a read may spend at servers without a leader: a little more than one of them holds it by default.
const LEADER_SEARCH_MAX: Duration = Duration::from_secs(10);
/// The same for resolving a token, which a server without a leader gives up after 1.5 seconds.
const AUTHORIZE_LEADER_SEARCH_MAX: Duration = Duration::from_millis(1800);
/// Maximum number of header fields in a forwarded request.
pub const HEADER_FIELDS_MAX: usize = 100;

/// The error for a request path outside the API.
const NOT_API: &str = "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'";

/// Hop-by-hop headers (RFC 9110, 7.6.1), and headers that are regenerated for the next hop.
static HOP_BY_HOP_HEADERS: [HeaderName; 10] = [
    header::CONNECTION,
    header::HOST,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
    header::EXPECT,
    header::PROXY_AUTHORIZATION,
    HeaderName::from_static("keep-alive"),
];

/// A buffered request that can be sent more than once.
#[derive(Debug, Clone)]
pub struct ForwardedRequest {
    /// The HTTP method.
    pub method: Method,
    /// The handler at the destination.
    pub target: RequestTarget,
    /// The query string.
    pub query: ForwardedQuery,
    /// The headers to send.
    pub headers: HeaderMap,
    /// The body, or the start of a large snapshot.
    pub body: Bytes,
    /// The rest of that snapshot, which can be sent only once.
    pub upload_rest: Option<UploadRest>,
    /// Decides whether the request is retried and how long it may take.
    pub kind: RequestKind,
    /// The agent that received the client's request. `None` for node-to-node calls.
    pub origin: Option<Arc<OriginAgent>>,
    /// Whether the request waits for a server to become available.
    pub hold: HoldPolicy,
    /// The response as this server's mirror has it, if the client's request has that as an extension.
    pub delta_base: Option<Arc<DeltaBase>>,
}

/// Whether a client agent holds and retries a request while none of its servers responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HoldPolicy {
    /// For the hold timeout. For API requests, whose failure the application would have to handle.
    Always,
    /// Until the outage has lasted for the hold timeout. For reads whose fallback may be outdated: they get current
    /// data after a short outage, and are not all delayed during a long one. Also for the requests of lock holders.
    AtStartOfOutage,
    /// Only while the servers may be paused: not if they refuse connections, have been declared failed, or have been
    /// silent for the hold timeout. For the agent's own calls, which must not slow down DNS and the agent API during a
    /// long outage.
    WhilePaused,
    /// Never, because the caller has a current fallback or must detect every gap.
    Never,
}

impl ForwardedRequest {
    /// Creates a request for `target` from a collected body.
    fn new(target: RequestTarget, head: request::Parts, body: Bytes) -> Result<Self, ForwardError> {
        if head.headers.len() > HEADER_FIELDS_MAX {
            let text = format!("cannot forward a request with more than {HEADER_FIELDS_MAX} header fields");
            return Err(ForwardError::refused(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text));
        }
        let mut query = ForwardedQuery::parse(head.uri.query().unwrap_or_default())?;
        let kind = request_kind(target.route(), &head.method, &query)?;
        let origin = head.extensions.get().cloned();
        let delta_base = head.extensions.get().cloned();
        let has_default_token = head.headers.contains_key(DEFAULT_TOKEN_HEADER);
        let mut headers = move_token(&query, strip_hop_headers(head.headers));
        if has_default_token {
            mark_default_token(&mut headers);
        }
        // The agent has already checked the origin, and node-to-node ports reject requests that have one.
        headers.remove(header::ORIGIN);
        query.remove(TOKEN_PARAMETER);
        query.shorten_datacenter();
        let hold = hold_policy(target.route(), &head.method);
        Ok(Self {
            method: head.method,
            target,
            query,
            headers,
            body,
            upload_rest: None,
            kind,
            origin,
            hold,
            delta_base,
        })
    }

    /// Creates an internal call to another node.
    pub fn node_call(call: NodeCall, body: Bytes, kind: RequestKind) -> Self {
        let target = RequestTarget::Call(call);
        let query = ForwardedQuery::default();
        Self {
            method: Method::POST,
            target,
            query,
            headers: HeaderMap::new(),
            body,
            upload_rest: None,
            kind,
            origin: None,
            hold: HoldPolicy::WhilePaused,
            delta_base: None,
        }
    }

    /// Replaces the request's token with the caller's.
    #[must_use]
    pub fn on_authority_of(mut self, authority: &Authority) -> Self {
        self.headers.remove(TOKEN_HEADER);
        let secret = authority.secret().and_then(|secret| HeaderValue::from_str(secret.expose_secret()).ok());
        if let Some(mut secret) = secret {
            secret.set_sensitive(true);
            self.headers.insert(TOKEN_HEADER, secret);
        }
        self
    }

    /// Returns the settings of the agent at which the request entered.
    pub fn entry_settings(&self) -> EntrySettings {
        self.origin.as_ref().map(|origin| origin.settings).unwrap_or_default()
    }

    /// Returns the request's token, or the anonymous token if it has none.
    pub fn token(&self) -> TokenSecret {
        read_token(&self.headers)
    }

    /// Returns whether the query names another datacenter than the one in which the request entered.
    pub(super) fn names_other_datacenter(&self) -> bool {
        let Some(name) = self.query.datacenter() else { return false };
        self.origin.as_ref().is_none_or(|origin| !name.eq_ignore_ascii_case(origin.datacenter.as_str()))
    }

    /// Returns whether the client has asked that its token stay in its datacenter.
    pub fn withholds_token(&self) -> bool {
        self.query.has_flag(WITHHOLD_TOKEN_PARAMETER)
    }

    /// Returns whether the client asks for a response that never ends.
    pub fn is_endless(&self) -> bool {
        let accepted = self.headers.get(header::ACCEPT);
        accepted.is_some_and(|accepted| accepted.as_bytes().starts_with(EVENT_STREAM.as_bytes()))
    }

    /// Returns whether this reads nodes and services, or executes a prepared query. Another datacenter serves such a
    /// read with the rules of its token.
    pub fn is_discovery_read(&self) -> bool {
        let RequestTarget::Api(path) = &self.target else { return self.target.node_call() == Some(NodeCall::Lookup) };
        if !self.method.is_safe() {
            return false;
        }
        match path.route().filter {
            ResponseFilter::Discovery => true,
            // Rules are checked only until the response starts, so a stream would outlast a revocation.
            ResponseFilter::ByResource(Resource::Node | Resource::Service) => {
                self.withholds_token() && !self.is_endless()
            }
            _ => path.executed_query().is_some(),
        }
    }

    /// Returns whether this is a blocking query. A snapshot is only slow.
    pub fn is_blocking(&self) -> bool {
        matches!(self.kind, RequestKind::Wait(_) | RequestKind::Watch(_))
            && self.target.route().kind != RouteKind::Snapshot
    }

    /// Turns a blocking query into a read that returns at once. The calls that maintain the federation keep their wait.
    pub fn stop_blocking(&mut self) {
        if !self.is_blocking() {
            return;
        }
        if let Some(call) = self.target.node_call() {
            let Some(body) = body_with_wait(call, &self.body, Duration::ZERO) else { return };
            self.body = body;
        }
        for name in ["index", "hash", "wait"] {
            self.query.remove(name);
        }
        self.kind = RequestKind::Read;
    }

    /// Returns the size of the URL, headers and body if this is a blocking query, which holds them while it waits.
    pub fn blocking_bytes(&self) -> Option<usize> {
        self.is_blocking().then(|| {
            self.target.path().len() + self.query.as_str().len() + header_bytes(&self.headers) + self.body.len()
        })
    }

    /// Appends `datacenter` to the via header.
    #[must_use]
    pub fn via(mut self, datacenter: &DatacenterName) -> Self {
        let before = self.headers.get(VIA_HEADER).and_then(|value| value.to_str().ok());
        let all = match before {
            Some(before) => format!("{before},{datacenter}"),
            None => datacenter.to_string(),
        };
        if let Ok(value) = HeaderValue::from_str(&all) {
            self.headers.insert(VIA_HEADER, value);
        }
        self
    }

    /// Restores the via header, which was stripped with the other internal headers.
    #[must_use]
    pub fn restore_via(mut self, via: &[String]) -> Self {
        if let Ok(value) = HeaderValue::from_str(&via.join(",")) {
            self.headers.insert(VIA_HEADER, value);
        }
        self
    }

    /// Adds `dc=<datacenter>` to the query, unless it already names a datacenter.
    #[must_use]
    pub fn with_datacenter(mut self, datacenter: &DatacenterName) -> Self {
        if self.query.datacenter().is_none() {
            self.query.set("dc", datacenter.as_str());
        }
        self
    }

    /// Replaces `near=_agent`, which only the client's agent can resolve, with the agent's name. Removes it if `agent`
    /// is `None`.
    #[must_use]
    pub fn resolve_near_agent(mut self, agent: Option<&str>) -> Self {
        if self.query.get_non_empty("near") == Some(NEAR_AGENT) {
            match agent {
                Some(name) => self.query.set("near", name),
                None => self.query.remove("near"),
            }
        }
        self
    }

    /// Names the origin in the body of a new session that has no node, because a server may pass the request on to a
    /// datacenter that runs Consul, which ignores the origin. Another datacenter is told that the client named none.
    #[must_use]
    fn with_session_node(mut self) -> Self {
        if self.method == Method::PUT
            && self.target.route().kind == RouteKind::SessionCreate
            && let Some(origin) = &self.origin
            && let Some(body) = SessionCreateRequest::with_default_node(&self.body, &origin.node)
        {
            self.body = body.into();
            if self.names_other_datacenter() {
                self.query.set(DEFAULT_NODE_PARAMETER, "true");
            }
        }
        self
    }

    /// Requests WAN addresses from `datacenter` if the response contains addresses and the request entered in another
    /// datacenter, at an agent that translates addresses.
    #[must_use]
    pub fn with_wan_addresses(mut self, datacenter: &DatacenterName) -> Self {
        let translates =
            |origin: &OriginAgent| origin.settings.translates_addresses && origin.datacenter != *datacenter;
        if !self.origin.as_deref().is_some_and(translates) {
            return self;
        }
        if self.method == Method::GET && self.target.route().is_discovery() {
            self.query.set(ADDRESSES_PARAMETER, WAN_ADDRESSES);
        }
        self
    }

    /// Builds the HTTP request, with a path as its URI.
    pub fn into_request(self) -> Result<Request<Bytes>, ForwardError> {
        let target = match self.query.as_str() {
            "" => self.target.path().to_owned(),
            query => [self.target.path(), "?", query].concat(),
        };
        let unusable = || ForwardError::refused(StatusCode::BAD_REQUEST, "the request path is invalid");
        let mut request = Request::new(self.body);
        *request.method_mut() = self.method;
        *request.uri_mut() = Uri::try_from(target).map_err(|_| unusable())?;
        *request.headers_mut() = self.headers;
        if let Some(origin) = &self.origin {
            write_origin(request.headers_mut(), origin);
        }
        if let Some(rest) = self.upload_rest {
            request.extensions_mut().insert(rest);
        }
        Ok(request)
    }

    /// Builds the request for a balancer.
    pub fn into_balanced(self) -> Result<BalancedRequest, ForwardError> {
        let started = Instant::now();
        let kind = self.kind;
        let is_blocking = self.is_blocking();
        let is_stale_discovery = self.is_stale_discovery();
        let leader_search_max = match self.target.node_call() {
            Some(NodeCall::Authorize) => AUTHORIZE_LEADER_SEARCH_MAX,
            _ => LEADER_SEARCH_MAX,
        };

        let mut request = self.into_request()?;
        if let RequestKind::Wait(wait) | RequestKind::Watch(wait) = kind
            && is_blocking
        {
            request.extensions_mut().insert(RepeatableWait { until: started + wait, with_wait });
        }
        Ok(BalancedRequest { request, kind, is_stale_discovery, leader_search_max, started, with_wait })
    }

    /// Returns whether this reads nodes or services for an application, in any consistency mode.
    pub(crate) fn discovers_addresses(&self) -> bool {
        match &self.target {
            RequestTarget::Api(path) => self.kind != RequestKind::Write && path.route().is_discovery(),
            // An agent reads its own node from the leader in order to sync.
            RequestTarget::Call(NodeCall::Slice) => decode_message::<SliceRequest>(&self.body)
                .is_ok_and(|slice| !slice.fresh || !matches!(slice.topic, Topic::Node(_))),
            RequestTarget::Call(call) => *call == NodeCall::Lookup,
        }
    }

    /// Returns whether this is a read that a provisional catalog can serve.
    pub(super) fn is_stale_discovery(&self) -> bool {
        if self.kind == RequestKind::Write {
            return false;
        }
        if let RequestTarget::Call(call) = &self.target {
            return matches!(call, NodeCall::Slice | NodeCall::Lookup);
        }
        let has_any = |names: &[&str]| names.iter().any(|name| self.query.has_flag(name));
        let is_stale_by_default = self.origin.as_ref().is_some_and(|it| it.settings.discovery_max_stale.is_some());
        let is_stale = has_any(&["stale", "cached"])
            || self.query.get("max_stale").is_some()
            || (is_stale_by_default && !has_any(&["consistent", "leader"]));
        is_stale && self.target.route().is_discovery()
    }
}

/// Returns a copy of a blocking query with a new wait. An API request without `wait` gets it only to end now.
fn with_wait(request: &Request<Bytes>, wait: Duration) -> Request<Bytes> {
    let mut request = request.clone();
    if let Some(call) = NodeCall::from_path(request.uri().path()) {
        return request.map(|body| body_with_wait(call, &body, wait).unwrap_or(body));
    }
    let mut query = ForwardedQuery::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
    if query.get_non_empty("wait").is_none() && !wait.is_zero() {
        return request;
    }
    // Zero would select the default wait.
    query.set("wait", &format!("{}ms", wait.as_millis().max(1)));
    if let Ok(uri) = format!("{}?{}", request.uri().path(), query.as_str()).parse() {
        *request.uri_mut() = uri;
    }
    request
}

/// Builds the ping request of a node in datacenter `own`.
pub fn ping_request(own: &DatacenterName) -> Request<Bytes> {
    let ping = ForwardedRequest::node_call(NodeCall::Ping, Bytes::new(), RequestKind::Read).via(own);
    // Cannot fail, because the path is valid.
    ping.into_request().unwrap_or_default()
}

/// Buffers a client's request, within size and time limits. Fails unless it targets the HTTP API.
pub async fn from_client_request(
    request: Request<impl Body<Data = Bytes, Error: Error + 'static> + Send + 'static>,
) -> Result<ForwardedRequest, ForwardError> {
    match ApiPath::of(&request) {
        Some(path) => Ok(collect_request(RequestTarget::Api(path), request).await?.with_session_node()),
        None => Err(ForwardError::refused(StatusCode::NOT_FOUND, NOT_API)),
    }
}

/// Buffers a request for `target`, within size and time limits.
pub async fn collect_request(
    target: RequestTarget,
    request: Request<impl Body<Data = Bytes, Error: Error + 'static> + Send + 'static>,
) -> Result<ForwardedRequest, ForwardError> {
    let (head, body) = request.into_parts();
    let bytes_max = match &target {
        RequestTarget::Call(call) => call.spec().request_bytes_max,
        RequestTarget::Api(_) => REQUEST_BYTES_MAX,
    };
    let collected = if target.is_snapshot_restore(&head.method) {
        Box::pin(UploadRest::split(body, bytes_max, BODY_STALL_MAX)).await
    } else {
        collect_body(body, bytes_max, BODY_STALL_MAX).await.map(|body| (body, None))
    };
    let (body, upload_rest) = collected.map_err(|error| match error {
        CollectError::TooLong(_) => {
            let text = format!("Request body too large, max size: {bytes_max} bytes");
            ForwardError::refused(StatusCode::PAYLOAD_TOO_LARGE, text)
        }
        CollectError::TimedOut => ForwardError::refused(StatusCode::REQUEST_TIMEOUT, error.to_string()),
        CollectError::Broken(reason) => ApiError::body_not_received(&reason).into(),
    })?;
    Ok(ForwardedRequest { upload_rest, ..ForwardedRequest::new(target, head, body)? })
}

/// Returns the size of a request's URL, headers and announced body. A body counts with at most [`REQUEST_BYTES_MAX`]:
/// a larger one is either refused, or a snapshot, of which no more is held.
pub fn announced_bytes(request: &Request<impl Body>) -> usize {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let headers = header_bytes(request.headers());
    let body = request.body().size_hint().lower().min(REQUEST_BYTES_MAX as u64);
    target + headers + body as usize
}

/// A lock holder stops after a few failed reads of its key or renewals. If each were held for the whole hold timeout,
/// the holder would outlast its session.
fn hold_policy(route: &ApiRoute, method: &Method) -> HoldPolicy {
    let reads_keys = method == Method::GET && route.filter == ResponseFilter::KeyPrefix;
    if reads_keys || route.kind == RouteKind::SessionRenew { HoldPolicy::AtStartOfOutage } else { HoldPolicy::Always }
}

fn request_kind(route: &ApiRoute, method: &Method, query: &QueryParameters) -> Result<RequestKind, ForwardError> {
    if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method) {
        return Ok(RequestKind::Write);
    }
    if route.kind == RouteKind::Snapshot {
        // A snapshot is slow and created per request, so do not hedge it.
        return Ok(RequestKind::Wait(SNAPSHOT_TIME_MAX));
    }

    let follows_history = route.kind == RouteKind::History && query.get_non_empty("wait").is_some();
    let waits = follows_history
        || query.get_non_empty("index").is_some_and(|index| index != "0")
        || query.get_non_empty("hash").is_some();
    if !waits {
        return Ok(RequestKind::Read);
    }

    // Only the destination knows its default wait, so assume the maximum.
    let limits = WaitLimits::default();
    Ok(RequestKind::Wait(query.parse_wait(WaitLimits { default: limits.max, ..limits })?))
}

/// Removes hop-by-hop headers and those reserved for nodes.
pub fn strip_hop_headers(mut headers: HeaderMap) -> HeaderMap {
    let lists = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named = lists.flat_map(|list| list.split(',')).filter_map(|name| name.trim().parse().ok());
    let is_internal = |name: &str| name.starts_with(INTERNAL_PREFIX) && !PUBLIC_HEADERS.contains(&name);
    let stays_local = |name: &&HeaderName| HOP_BY_HOP_HEADERS.contains(name) || is_internal(name.as_str());
    let removed: Vec<HeaderName> = named.chain(headers.keys().filter(stays_local).cloned()).collect();
    for name in removed {
        headers.remove(name);
    }
    headers
}

/// Returns the token that another node has sent, or the anonymous token. The port has checked that of a host.
pub fn read_token(headers: &HeaderMap) -> TokenSecret {
    let shown = headers.get(TOKEN_HEADER).and_then(|value| value.to_str().ok());
    shown.map_or(TokenSecret::ANONYMOUS, TokenSecret::vouched)
}

/// Sets [`DEFAULT_TOKEN_HEADER`].
pub fn mark_default_token(headers: &mut HeaderMap) {
    headers.insert(DEFAULT_TOKEN_HEADER, HeaderValue::from_static("1"));
}

/// Returns the datacenters that a request has passed through.
pub fn read_via(headers: &HeaderMap) -> Vec<String> {
    let all = headers.get_all(VIA_HEADER).iter().filter_map(|value| value.to_str().ok());
    all.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect()
}

/// Moves a request's token from any location into a single header that is never logged.
fn move_token(query: &QueryParameters, mut headers: HeaderMap) -> HeaderMap {
    let value = find_token(query, &headers).map(token_header_value);

    if bearer_token(&headers).is_some() {
        headers.remove(header::AUTHORIZATION);
    }
    match value {
        Some(value) => headers.insert(TOKEN_HEADER, value),
        None => headers.remove(TOKEN_HEADER),
    };
    headers
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind};

    use futures::stream;
    use http_body::Frame;
    use http_body_util::{Full, StreamBody};
    use tribune_core::NodeName;

    use super::*;

    fn forwarded_request(request: Request<()>) -> Result<ForwardedRequest, ForwardError> {
        let target = RequestTarget::from_path(request.uri().path()).unwrap();
        ForwardedRequest::new(target, request.into_parts().0, Bytes::new())
    }

    fn origin(settings: EntrySettings) -> Arc<OriginAgent> {
        let node = NodeName::new("agent").unwrap();
        let datacenter = DatacenterName::new("dc1").unwrap();
        Arc::new(OriginAgent { node, datacenter, settings, writer: None })
    }

    #[tokio::test]
    async fn forwarded_session_defaults_to_the_origin_node() {
        let request = Request::put("/v1/session/create").extension(origin(EntrySettings::default()));
        let forwarded = from_client_request(request.body(Full::new(Bytes::new())).unwrap()).await.unwrap();
        assert_eq!(forwarded.body, r#"{"Node":"agent"}"#);
    }

    #[test]
    fn request_kind_follows_from_method_and_uri() {
        let kind = |method: &str, uri: &str| {
            forwarded_request(Request::builder().method(method).uri(uri).body(()).unwrap())
                .map(|forwarded| forwarded.kind)
        };
        assert_eq!(kind("GET", "/v1/kv/a"), Ok(RequestKind::Read));
        assert_eq!(kind("GET", "/v1/kv/a?index=0"), Ok(RequestKind::Read));
        assert_eq!(kind("GET", "/v1/kv/a?index=7&wait=10s"), Ok(RequestKind::Wait(Duration::from_secs(10))));

        // How long the other side waits then is its own affair: at most ten minutes.
        assert_eq!(kind("GET", "/v1/event/list?index=7"), Ok(RequestKind::Wait(Duration::from_secs(600))));
        assert_eq!(
            kind("GET", "/v1/tribune/history?after=7.0&wait=10s"),
            Ok(RequestKind::Wait(Duration::from_secs(10)))
        );
        assert_eq!(kind("GET", "/v1/tribune/history?after=7.0"), Ok(RequestKind::Read));
        assert_eq!(kind("PUT", "/v1/kv/a?index=7"), Ok(RequestKind::Write));
        assert_eq!(kind("DELETE", "/v1/kv/a"), Ok(RequestKind::Write));
        assert_eq!(kind("GET", "/v1/snapshot?stale"), Ok(RequestKind::Wait(SNAPSHOT_TIME_MAX)));
        assert_eq!(kind("GET", "/v1/%73napshot"), Ok(RequestKind::Wait(SNAPSHOT_TIME_MAX)));
        let refused = kind("GET", "/v1/kv/a?index=7&wait=x").unwrap_err();
        assert_eq!(refused, ForwardError::refused(StatusCode::BAD_REQUEST, "Invalid wait time"));
    }

    #[test]
    fn hop_by_hop_and_internal_headers_are_stripped() {
        let request = Request::get("/v1/kv/a")
            .header("host", "h")
            .header("connection", "close, x-mine")
            .header("x-mine", "1")
            .header("x-tribune-via", "dc9")
            .header("x-tribune-failure", "unknown")
            .header("x-consul-token", "secret")
            .header("accept-encoding", "gzip")
            .body(())
            .unwrap();
        let forwarded = forwarded_request(request).unwrap();
        let mut names: Vec<&str> = forwarded.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["accept-encoding", "x-consul-token"]);
    }

    #[test]
    fn via_header_lists_datacenters_in_order() {
        let dc = |name: &str| DatacenterName::new(name).unwrap();
        let forwarded = forwarded_request(Request::get("/v1/kv/a").body(()).unwrap()).unwrap();
        let forwarded = forwarded.via(&dc("dc1")).via(&dc("dc2"));
        assert_eq!(read_via(&forwarded.headers), ["dc1", "dc2"]);
    }

    #[test]
    fn query_is_rewritten_only_when_needed() {
        let to = DatacenterName::new("dc2").unwrap();
        let addressed = |uri: &str| {
            let forwarded = forwarded_request(Request::get(uri).body(()).unwrap()).unwrap();
            forwarded.with_datacenter(&to).into_request().unwrap().uri().to_string()
        };
        assert_eq!(addressed("/v1/kv/a%2fb?x"), "/v1/kv/a%2fb?x&dc=dc2");
        assert_eq!(addressed("/v1/kv/a?dc=DC2"), "/v1/kv/a?dc=DC2");
        assert_eq!(addressed("/v1/kv/a"), "/v1/kv/a?dc=dc2");

        let local = |uri: &str, agent: Option<&str>| {
            forwarded_request(Request::get(uri).body(()).unwrap())
                .unwrap()
                .resolve_near_agent(agent)
                .query
                .as_str()
                .to_owned()
        };
        assert_eq!(local("/v1/catalog/nodes?near=_agent&stale", Some("n 1")), "stale&near=n%201");
        assert_eq!(local("/v1/catalog/nodes?near=_agent&stale", None), "stale");
        assert_eq!(local("/v1/catalog/nodes?near=n2", Some("n1")), "near=n2");
    }

    #[test]
    fn wan_addresses_are_requested_only_for_catalog_reads() {
        let rewritten = |method: Method, uri: &str| {
            let settings = EntrySettings { translates_addresses: true, ..EntrySettings::default() };
            let request = Request::builder().method(method).uri(uri).extension(origin(settings)).body(()).unwrap();
            forwarded_request(request)
                .unwrap()
                .with_wan_addresses(&DatacenterName::new("dc2").unwrap())
                .query
                .as_str()
                .to_owned()
        };
        assert_eq!(rewritten(Method::GET, "/v1/catalog/nodes?dc=dc2"), "dc=dc2&addresses=wan");
        assert_eq!(rewritten(Method::GET, "/v1/health/service/web?addresses=x&a"), "a&addresses=wan");
        assert_eq!(rewritten(Method::GET, "/v1/kv/a?dc=dc2"), "dc=dc2");
        assert_eq!(rewritten(Method::PUT, "/v1/catalog/register?dc=dc2"), "dc=dc2");
    }

    #[test]
    fn too_many_headers_are_refused() {
        let mut request = Request::get("/v1/kv/a");
        for at in 0..=HEADER_FIELDS_MAX {
            request = request.header(format!("x-{at}"), "v");
        }
        let refused = forwarded_request(request.body(()).unwrap()).unwrap_err();
        assert!(matches!(refused, ForwardError::Refused(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, _)));
    }

    #[tokio::test]
    async fn body_errors_map_to_status_codes() {
        for (kind, status) in [
            (ErrorKind::TimedOut, StatusCode::REQUEST_TIMEOUT),
            (ErrorKind::QuotaExceeded, StatusCode::TOO_MANY_REQUESTS),
            (ErrorKind::ConnectionReset, StatusCode::BAD_REQUEST),
        ] {
            let body = StreamBody::new(stream::iter([Err::<Frame<Bytes>, _>(io::Error::from(kind))]));
            let refused = from_client_request(Request::put("/v1/kv/a").body(body).unwrap()).await.unwrap_err();
            assert!(matches!(refused, ForwardError::Refused(actual, _) if actual == status), "{refused:?}");
        }
    }

    #[test]
    fn malformed_token_header_is_not_replaced_by_the_bearer() {
        let mut headers = HeaderMap::new();
        headers.insert(TOKEN_HEADER, HeaderValue::from_bytes(b"\xff").unwrap());
        headers.insert(header::AUTHORIZATION, HeaderValue::from_static("Bearer b"));

        let moved = move_token(&QueryParameters::default(), headers);
        assert_eq!(moved[TOKEN_HEADER], "invalid");
        assert!(!moved.contains_key(header::AUTHORIZATION));
    }
}
