//! The front end of the HTTP API, which applies the configured access rules and passes requests to the backend. Rules
//! and backend are swapped atomically on reload.

use std::borrow::Cow;
use std::convert::Infallible;
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use ipnet::IpNet;
use tower::Service;
use tracing::debug;
use tribune_api::in_process::InProcessAgent;
use tribune_api::query_parameters::routed_path;
use tribune_api::routes::{RouteKind, ServedBy};
use tribune_api::{ApiRoute, headers};
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Authorizer, Catalog, DatacenterName, ForeignCatalogs as _};
use tribune_federation::{DcLayer, forward_to_consul};
use tribune_http::{
    BehindResponse, CrossSiteGuard, ForwardedRequestMetrics, HttpService, LeaderlessResponse, move_token_to_header,
    restore_in_redirect,
};
use tribune_net::{ClientAddress, FairShare, RequestBody, mark_behind, mark_leaderless};
use tribune_rpc::{Uplink, accept_origin, remote_datacenter};
use tribune_takeover::{ConsulDatacenters, IdleCopyGuard, TakeoverParticipant};
use tribune_ui::ReaderAddress;

use super::probes::NodeReadiness;
use super::rate_limits::RateLimits;
use super::request_admission::RequestAdmission;
use super::request_drain::RequestDrain;
use super::web_ui::WebInterface;
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, Settings};

/// The servers' route for the CA roots.
const SERVER_CA_ROOTS_PATH: &str = "/v1/connect/ca/roots";

const ENDPOINT_BLOCKED: &str = "Endpoint is blocked by agent configuration";
const ACCESS_RESTRICTED: &str = "Access is restricted";
const NOT_FOR_NODES: &str = "agent endpoints are not served to other nodes: use the agent's HTTP port";
const UI_DISABLED: &str = "The web UI is disabled on this agent. To enable it, add `ui_config { enabled = true }` to its configuration and \
     restart it.\n";
const AGENT_STARTING: &str = "the agent is starting; try again";

/// Rules for rejecting requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct HttpAccessRules {
    /// Blocked path prefixes (`http_config.block_endpoints`).
    blocked_prefixes: Vec<String>,
    /// Networks from which writes are accepted; empty means all
    /// (`http_config.allow_write_http_from`).
    write_networks: Vec<IpNet>,
    /// Rejects cross-site requests from browsers.
    cross_site_guard: CrossSiteGuard,
}

/// The front end of one listener. Clones share rules and backend.
#[derive(Clone)]
pub(crate) struct HttpFrontend {
    active: Arc<ArcSwapOption<ActiveBackend>>,
    /// Provides the default token for requests without one.
    tokens: Arc<AgentTokenStore>,
    pub(crate) readiness: NodeReadiness,
    pub(crate) drain: RequestDrain,
    /// The watches and forwarded requests of all protocols.
    pub(crate) share: FairShare,
    admission: Arc<RequestAdmission>,
    listener: ListenerKind,
}

/// The kind of listener that received a request.
#[derive(Debug, Clone, Copy)]
enum ListenerKind {
    /// Plaintext clients, to which all rules apply.
    Http,
    /// TLS clients, where DNS rebinding is not possible.
    Https,
    /// Local processes with access to the socket file. Web pages cannot connect.
    UnixSocket,
    /// Other nodes, which may not use the agent endpoints.
    Nodes,
    /// The servers of other datacenters, which are treated like nodes.
    Datacenters,
}

/// The access rules and the handlers for requests that pass them.
struct ActiveBackend {
    rules: HttpAccessRules,
    rates: RateLimits,
    backend: Backend,
    ui: Option<WebInterface>,
    /// Routes requests during a migration from Consul.
    takeover: Option<Arc<TakeoverParticipant>>,
    /// Only on servers.
    idle_guard: Option<IdleCopyGuard>,
}

/// The handler for a node's requests.
pub(crate) enum Backend {
    /// A server handles its own datacenter and forwards requests for others.
    Server(DcLayer, Arc<HttpService>, Option<ConsulForwarding>),
    /// A client agent handles its own endpoints and forwards everything else to the servers.
    Client(Uplink, Arc<HttpService>, ForwardedRequestMetrics),
}

/// What a server needs to forward requests to the datacenters that still run Consul.
#[derive(Clone)]
pub(crate) struct ConsulForwarding {
    pub(crate) own: DatacenterName,
    pub(crate) catalog: Arc<dyn Catalog>,
    pub(crate) on_consul: Arc<ConsulDatacenters>,
}

/// Where a request is served.
enum RequestRoute<'a> {
    Local,
    Datacenter(&'a DcLayer),
    Consul(&'a ConsulForwarding, DatacenterName),
    Servers(&'a Uplink, &'a ForwardedRequestMetrics),
}

impl HttpFrontend {
    /// Creates a front end that rejects every request until [`HttpFrontend::set_backend`] is called.
    pub(crate) fn new(tokens: Arc<AgentTokenStore>, authorizer: Arc<dyn Authorizer>, settings: &Settings) -> Self {
        let admission = Arc::new(RequestAdmission::new(settings.cluster.is_server(), authorizer, tokens.clone()));
        Self {
            active: Arc::new(ArcSwapOption::empty()),
            tokens,
            readiness: NodeReadiness::default(),
            drain: RequestDrain::default(),
            share: admission.requests.clone(),
            admission,
            listener: ListenerKind::Http,
        }
    }

    /// Adapts the front end for a TLS listener.
    pub(crate) fn over_tls(self) -> Self {
        Self { listener: ListenerKind::Https, ..self }
    }

    /// Adapts the front end for a Unix socket listener.
    pub(crate) fn over_unix_socket(self) -> Self {
        Self { listener: ListenerKind::UnixSocket, ..self }
    }

    /// Adapts the front end for requests from other nodes.
    pub(crate) fn for_nodes(self) -> Self {
        Self { listener: ListenerKind::Nodes, ..self }
    }

    /// Adapts the front end for requests from other datacenters.
    pub(crate) fn for_datacenters(self) -> Self {
        Self { listener: ListenerKind::Datacenters, ..self }
    }

    fn is_for_nodes(&self) -> bool {
        matches!(self.listener, ListenerKind::Nodes | ListenerKind::Datacenters)
    }

    /// Converts the front end into a tower service for a listener.
    pub(crate) fn into_service(
        self,
    ) -> impl Service<Request<RequestBody>, Response = Response, Error = Infallible, Future: Send> + Clone + Send {
        let frontend = Arc::new(self);
        tower::service_fn(move |request: Request<RequestBody>| {
            let frontend = Arc::clone(&frontend);
            // Avoid allocating for an empty body.
            let mut request = request.map(|body| if body.is_end_stream() { Body::empty() } else { Body::new(body) });
            async move { Ok(frontend.handle(&mut request).await) }
        })
    }

    /// Converts the front end into an agent for callers in this process. `prepare` is applied to each request.
    pub(crate) fn into_agent(self, prepare: fn(&mut http::Request<Bytes>)) -> InProcessAgent {
        InProcessAgent::new(move |mut request| {
            prepare(&mut request);
            Box::pin(self.clone().handle_in_process(request))
        })
    }

    /// Converts the front end into an agent for the configured watches, which count as clients of their services.
    pub(crate) fn into_watch_agent(self) -> InProcessAgent {
        self.into_agent(|request| {
            request.headers_mut().insert(USER_AGENT, HeaderValue::from_static("tribune-watch"));
        })
    }

    /// Converts the front end into the API for the web UI, which makes requests on behalf of its users.
    pub(crate) fn into_page_api(self) -> InProcessAgent {
        self.into_agent(|request| {
            if let Some(ReaderAddress(address)) = request.extensions().get().copied() {
                request.extensions_mut().insert(ClientAddress(address));
            }
        })
    }

    /// Handles an in-process request and buffers the whole response body.
    async fn handle_in_process(self, request: http::Request<Bytes>) -> http::Response<Bytes> {
        let (head, body) = self.handle(&mut request.map(Body::from)).await.into_parts();
        match axum::body::to_bytes(body, tribune_client::Config::RESPONSE_BYTES_MAX).await {
            Ok(body) => Response::from_parts(head, body),
            Err(error) => {
                let mut response = Response::new(Bytes::from(error.to_string()));
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
                response
            }
        }
    }

    /// Converts the front end into a router, for use as the fallback of other routes.
    pub(crate) fn into_router(self) -> Router {
        Router::new().fallback(async move |mut request| self.handle(&mut request).await)
    }

    fn refusal_reason(&self, rules: &HttpAccessRules, request: &Request) -> Option<Cow<'static, str>> {
        let path = request.uri().path();
        if self.is_for_nodes() {
            return (ApiRoute::of(request).served_by == ServedBy::OwnAgent).then_some(NOT_FOR_NODES.into());
        }
        let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let unproven = client.filter(|_| matches!(self.listener, ListenerKind::Http));
        let foreign = rules.cross_site_guard.refusal_reason(request, unproven).map(Cow::Owned);
        foreign.or_else(|| rules.refusal_reason(request.method(), path, client).map(Cow::Borrowed))
    }

    /// Returns why a browser's request to another plaintext port of this agent must be rejected, if it must.
    pub(crate) fn cross_site_refusal<B>(&self, request: &http::Request<B>) -> Option<String> {
        let Some(active) = &*self.active.load() else { return Some(AGENT_STARTING.to_owned()) };
        let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
        active.rules.cross_site_guard.refusal_reason(request, client)
    }

    /// Returns why a `PUT` of `path` from `client` would be rejected, if it would.
    pub(crate) fn write_refusal(&self, path: &str, client: IpAddr) -> Option<&'static str> {
        let Some(active) = &*self.active.load() else { return Some(AGENT_STARTING) };
        active.rules.refusal_reason(&Method::PUT, path, Some(client))
    }

    /// Replaces the rules, the rate limits, the backend and the web UI.
    pub(crate) fn set_backend(
        &self,
        settings: &Settings,
        backend: Backend,
        ui: Option<WebInterface>,
        takeover: Option<Arc<TakeoverParticipant>>,
        idle_guard: Option<IdleCopyGuard>,
    ) {
        let rules = HttpAccessRules::new(settings);
        let rates = RateLimits::new(settings);
        self.active.store(Some(Arc::new(ActiveBackend { rules, rates, backend, ui, takeover, idle_guard })));
    }

    /// The request is passed down by reference. Each future that owned it would reserve space for it twice, for the
    /// whole duration of a blocking query.
    async fn handle(&self, request: &mut Request) -> Response {
        let route = ApiRoute::classify(request);
        let Some(active) = self.active.load_full() else {
            return refusal_response(StatusCode::SERVICE_UNAVAILABLE, AGENT_STARTING.into());
        };
        if let Some(text) = self.refusal_reason(&active.rules, request) {
            debug!(method = %request.method(), route = route.pattern, %text, "rejected HTTP request");
            return refusal_response(StatusCode::FORBIDDEN, text);
        }
        if let Some(response) = self.readiness.handle_probe(route, request) {
            return response;
        }

        let _write = self.drain.track_route(request.method(), route);
        record_client_address(request);
        if let Some(takeover) = &active.takeover {
            // A node has passed its own gate.
            if !matches!(self.listener, ListenerKind::Nodes) {
                return self.handle_in_takeover(takeover, &active, take(request)).await;
            }
            if let Some(refusal) = takeover.refusal_for_node(route) {
                return refusal;
            }
        }
        self.serve(&active, request).await
    }

    /// Boxed to keep the future of all other requests small.
    fn handle_in_takeover<'a>(
        &'a self,
        takeover: &'a TakeoverParticipant,
        active: &'a ActiveBackend,
        request: Request,
    ) -> BoxFuture<'a, Response> {
        let serve = move |mut request| async move { self.serve(active, &mut request).await };
        let is_page = active.ui.as_ref().is_some_and(|ui| request.uri().path().starts_with(&ui.path));
        match self.listener {
            ListenerKind::Datacenters => Box::pin(takeover.handle_datacenter_request(request, serve)),
            // The web UI's own requests pass the gate, and would wait for a pause that waits for the page.
            _ if is_page && takeover.route().registry == ActiveRegistry::Tribune => Box::pin(serve(request)),
            _ => Box::pin(takeover.handle_client_request(request, serve)),
        }
    }

    async fn serve(&self, active: &ActiveBackend, request: &mut Request) -> Response {
        let mut guard = active.idle_guard.as_ref();
        if let Some(guard) = guard.take_if(|guard| guard.suspects_idle()) {
            let refusal = guard.refusal(ApiRoute::of(request));
            if let Some(refusal) = refusal.await {
                return refusal;
            }
        }
        let response = self.dispatch(active, request).await;
        guard.and_then(IdleCopyGuard::late_refusal).unwrap_or(response)
    }

    async fn dispatch(&self, active: &ActiveBackend, request: &mut Request) -> Response {
        if self.is_for_nodes() {
            // Nodes forward their clients' tokens.
            accept_origin(request);
            let mut response = self.handle_within_limits(active, request).await;
            if response.extensions().get::<BehindResponse>().is_some() {
                mark_behind(&mut response);
            }
            let is_leaderless = response.extensions().get::<LeaderlessResponse>().is_some();
            return if is_leaderless { mark_leaderless(response) } else { response };
        }

        if let Some(ui) = &active.ui {
            let path = request.uri().path();
            if ["/", ui.path.trim_end_matches('/')].contains(&path) {
                return Redirect::temporary(&ui.path).into_response();
            }
            if path.starts_with(&ui.path) {
                // Boxed to keep the future of all other requests small.
                return Box::pin(ui.handle(take(request))).await;
            }
        } else if request.uri().path() == "/ui" || request.uri().path().starts_with("/ui/") {
            return refusal_response(StatusCode::NOT_FOUND, UI_DISABLED.into());
        }

        let parameter = move_token_to_header(request, self.tokens.load().get(AgentTokenPurpose::Default));
        let mut response = self.handle_within_limits(active, request).await;
        restore_in_redirect(&mut response, parameter);
        response
    }

    async fn handle_within_limits(&self, active: &ActiveBackend, request: &mut Request) -> Response {
        let route = active.backend.route(request);
        let is_forwarded = !matches!(route, RequestRoute::Local);
        let demand = self.admission.classify(request, &active.rates, is_forwarded, self.is_for_nodes());
        self.admission.update_default_mark(request, is_forwarded);
        let Some(demand) = demand else {
            return active.backend.handle(&route, request).await;
        };
        let mut admitted = self.admission.admit(demand, &active.rates).await;
        if let Ok(admitted) = &mut admitted {
            admitted.meter_body(request);
        }
        let refusal = match admitted {
            Ok(ref admitted) => tokio::select! {
                biased;
                response = active.backend.handle(&route, request) => {
                    match self.admission.charge_response(admitted, response).await {
                        Ok(response) => return response,
                        Err(refusal) => refusal,
                    }
                }
                refusal = self.admission.evicted(admitted) => refusal,
            },
            Err(refusal) => refusal,
        };
        Box::pin(refusal.respond(active.backend.service(), request)).await
    }
}

impl Backend {
    fn service(&self) -> &HttpService {
        let (Self::Server(_, service, _) | Self::Client(_, service, _)) = self;
        service
    }

    fn route(&self, request: &mut Request) -> RequestRoute<'_> {
        if matches!(self, Self::Client(..)) && ApiRoute::of(request).kind == RouteKind::AgentCaRoots {
            let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
            if let Ok(uri) = format!("{SERVER_CA_ROOTS_PATH}{query}").parse() {
                *request.uri_mut() = uri;
                request.extensions_mut().insert(ApiRoute::of_path(SERVER_CA_ROOTS_PATH));
            }
        }
        if let Self::Server(_, _, Some(forwarding @ ConsulForwarding { own, on_consul, .. })) = self
            && let Some(name) = remote_datacenter(own, request.uri())
            && let Some(name) = DatacenterName::new(name.to_lowercase()).ok().filter(|name| on_consul.contains(name))
        {
            return RequestRoute::Consul(forwarding, name);
        }
        match self {
            Self::Server(datacenters, ..) if datacenters.is_remote(request) => RequestRoute::Datacenter(datacenters),
            Self::Client(uplink, _, metrics)
                if ApiRoute::of(request).needs_server() || uplink.is_for_remote(request.uri()) =>
            {
                RequestRoute::Servers(uplink, metrics)
            }
            Self::Server(..) | Self::Client(..) => RequestRoute::Local,
        }
    }

    async fn handle(&self, route: &RequestRoute<'_>, request: &mut Request) -> Response {
        let service = self.service();
        // Forwarding is boxed to keep the future of a local request small.
        match *route {
            RequestRoute::Consul(ConsulForwarding { catalog, on_consul, .. }, ref name) => {
                let forward =
                    |request| forward_to_consul(&**catalog, request, |request| on_consul.forward(name, request));
                Box::pin(service.handle_by_forwarding(take(request), forward)).await
            }
            RequestRoute::Datacenter(datacenters) => {
                let forward = async |request| datacenters.handle(request).await;
                Box::pin(service.handle_by_forwarding(take(request), forward)).await
            }
            RequestRoute::Servers(uplink, metrics) => {
                let method = request.method().clone();
                let route = ApiRoute::of(request);
                let started = Instant::now();
                let forward = async |request| uplink.handle(request).await.into_response();
                let response = Box::pin(service.handle_by_forwarding(take(request), forward)).await;
                metrics.record_response(&method, route, response.status(), started.elapsed());
                response
            }
            RequestRoute::Local => service.handle(request).await,
        }
    }
}

/// Puts the address of the connection into `X-Forwarded-For` where the response may depend on it, unless a proxy has
/// named the client.
fn record_client_address(request: &mut Request) {
    if !ApiRoute::of(request).depends_on_client_address() {
        return;
    }
    let named = request.headers().get(headers::FORWARDED_FOR);
    if named.and_then(|value| headers::parse_forwarded_for(value.as_bytes())).is_none()
        && let Some(ClientAddress(address)) = request.extensions().get()
        && let Ok(value) = HeaderValue::from_str(&address.to_canonical().to_string())
    {
        request.headers_mut().insert(headers::FORWARDED_FOR, value);
    }
}

fn refusal_response(status: StatusCode, text: Cow<'static, str>) -> Response {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

impl HttpAccessRules {
    pub(crate) fn new(settings: &Settings) -> Self {
        let http = &settings.http;
        let zone = &settings.dns.zone;
        let own_names = [settings.identity.name.as_str(), settings.identity.host_name.as_str()];
        let domains = [Some(&zone.domain), zone.alt_domain.as_ref()];
        let domains: Vec<String> = domains.into_iter().flatten().map(ToString::to_string).collect();

        Self {
            blocked_prefixes: http.block_endpoints.clone(),
            write_networks: http.allow_write_from.clone(),
            cross_site_guard: CrossSiteGuard::new(&own_names, &domains, &http.allowed_hosts, &http.response_headers),
        }
    }

    fn refusal_reason(&self, method: &Method, path: &str, client: Option<IpAddr>) -> Option<&'static str> {
        if self.blocked_prefixes.is_empty() && self.write_networks.is_empty() {
            return None;
        }
        // The router reads `%61` as `a` too, so it must not bypass the rules.
        let path = routed_path(path);
        if self.blocked_prefixes.iter().any(|prefix| path.starts_with(prefix.as_str())) {
            return Some(ENDPOINT_BLOCKED);
        }

        let only_reads = [Method::GET, Method::HEAD, Method::OPTIONS].contains(method);
        if self.write_networks.is_empty() || only_reads {
            return None;
        }

        let client = client.map(|client| client.to_canonical());
        let is_allowed = client.is_some_and(|client| self.write_networks.iter().any(|net| net.contains(&client)));
        (!is_allowed).then_some(ACCESS_RESTRICTED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, path: &str, client: &str, expected: Option<&str>) {
        let rules = HttpAccessRules {
            blocked_prefixes: vec!["/v1/agent/self".to_owned()],
            write_networks: vec!["10.0.0.0/8".parse().unwrap()],
            ..HttpAccessRules::default()
        };
        assert_eq!(rules.refusal_reason(&method, path, Some(client.parse().unwrap())), expected, "{method} {path}");
    }

    #[test]
    fn blocked_endpoints_are_rejected_in_any_encoding() {
        check(Method::GET, "/v1/agent/self", "10.0.0.1", Some(ENDPOINT_BLOCKED));
        check(Method::GET, "/v1/%61gent/s%65lf", "10.0.0.1", Some(ENDPOINT_BLOCKED));
        check(Method::GET, "/v1/agent/services", "10.0.0.1", None);
    }

    #[test]
    fn agent_local_paths_are_recognized_in_any_encoding() {
        let is_served_by_agent = |path| !ApiRoute::of_path(path).needs_server();
        assert!(
            is_served_by_agent("/v1/agent/self")
                && is_served_by_agent("/v1/%61gent/self")
                && is_served_by_agent("/v1/even%74/list")
        );
        assert!(!is_served_by_agent("/v1/kv/v1/agent/") && !is_served_by_agent("/v1/%zzgent/self"));
        assert!(is_served_by_agent("/rpc/propose") && is_served_by_agent("/") && !is_served_by_agent("/%761/kv/a"));
    }

    #[test]
    fn writes_are_accepted_only_from_allowed_networks() {
        check(Method::PUT, "/v1/agent/service/register", "10.0.0.1", None);
        check(Method::PUT, "/v1/agent/service/register", "::ffff:10.0.0.1", None);
        check(Method::PUT, "/v1/agent/service/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
        check(Method::PUT, "/v1/%61gent/service/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
        check(Method::GET, "/v1/agent/services", "192.0.2.1", None);
        check(Method::PUT, "/v1/catalog/register", "192.0.2.1", Some(ACCESS_RESTRICTED));
    }
}
