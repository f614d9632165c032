//! The front end of the HTTP API, which applies the configured access rules and passes requests to the backend. Rules
//! and backend are swapped atomically on reload.
//!
//! Every request passes the same steps, whether it comes from a client, a node, another datacenter or this process:
//!
//! ```text
//!   handle               1 classify ─▶ 2 access rules ─▶ 3 probes ─▶ 4 drain ─▶ 5 takeover gate (or to Consul)
//!   serve_from_tribune   6 idle copy ─▶ 7 origin or token (or to the web UI)
//!   send_within_limits   8 destination ─▶ 9 rate limits, fair share ─▶ 10 local handlers, uplink or WAN
//! ```
//!
//! ACLs are checked later, on the node that runs the handler.

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::ready;
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use tower::Service;
use tracing::debug;
use tribune_api::clients::WATCH_PROGRAM;
use tribune_api::error::MISPLACED_INVITATION;
use tribune_api::in_process::InProcessAgent;
use tribune_api::query_parameters::routed_path;
use tribune_api::request_token::{find_host_tokens, token_or_anonymous};
use tribune_api::routes::{IdleHandling, ServedBy};
use tribune_api::{ApiRoute, QueryParameters, headers};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Authorizer, contains_invitation};
use tribune_http::{BehindResponse, LeaderlessResponse, move_token_to_header, restore_in_redirect};
use tribune_net::{ClientAddress, FairShare, RequestBody, StrangerLimiter, mark_behind, mark_leaderless};
use tribune_rpc::accept_origin;
use tribune_takeover::{IdleCopyGuard, OperatorCredential, TakeoverParticipant, is_forwarded_for_operator};
use tribune_ui::ReaderAddress;

use super::access_rules::HttpAccessRules;
use super::http_backend::{Backend, RequestDestination};
use super::probes::NodeReadiness;
use super::rate_limits::RateLimits;
use super::request_admission::RequestAdmission;
use super::request_drain::RequestDrain;
use super::token_check::PortTokenCheck;
use super::web_ui::WebInterface;
use crate::acl::agent_tokens::AgentTokenStore;
use crate::callers::CallerLog;
use crate::config::settings::{AgentTokenPurpose, Settings};

const NOT_FOR_NODES: &str = "agent endpoints are not served to other nodes: use the agent's HTTP port";
const UI_DISABLED: &str = "The web UI is disabled on this agent. To enable it, add `ui_config { enabled = true }` to its configuration and \
     restart it.\n";
const ONLY_FOR_HOST: &str = "Permission denied: the token of a host works only for its own agent and operator socket";
const AGENT_STARTING: &str = "the agent is starting; try again";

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
    /// The connections and requests without a valid token, on all ports for clients.
    pub(crate) strangers: StrangerLimiter,
    admission: Arc<RequestAdmission>,
    callers: Arc<CallerLog>,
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
    /// Root and the agent's user, who need no token.
    OperatorSocket,
    /// Other nodes, which may not use the agent endpoints.
    Nodes,
    /// The servers of other datacenters, which are treated like nodes.
    Datacenters,
}

/// The access rules and the handlers for requests that pass them.
struct ActiveBackend {
    rules: HttpAccessRules,
    rates: RateLimits,
    /// The value of `operator_socket.token`.
    operator_token: Option<TokenSecret>,
    backend: Backend,
    ui: Option<WebInterface>,
    /// Routes requests during a migration from Consul.
    takeover: Option<Arc<TakeoverParticipant>>,
    /// Only on servers.
    idle_guard: Option<IdleCopyGuard>,
}

impl HttpFrontend {
    /// Creates a front end that rejects every request until [`HttpFrontend::set_backend`] is called.
    pub(crate) fn new(
        tokens: Arc<AgentTokenStore>,
        authorizer: Arc<dyn Authorizer>,
        callers: Arc<CallerLog>,
        settings: &Settings,
    ) -> Self {
        let admission = Arc::new(RequestAdmission::new(settings.cluster.is_server(), authorizer, tokens.clone()));
        Self {
            active: Arc::new(ArcSwapOption::empty()),
            tokens,
            readiness: NodeReadiness::default(),
            drain: RequestDrain::default(),
            share: admission.requests.clone(),
            strangers: StrangerLimiter::default(),
            admission,
            callers,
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

    /// Adapts the front end for the operator socket.
    pub(crate) fn for_operator(self) -> Self {
        Self { listener: ListenerKind::OperatorSocket, ..self }
    }

    /// Adapts the front end for requests from other nodes.
    pub(crate) fn for_nodes(self) -> Self {
        Self { listener: ListenerKind::Nodes, ..self }
    }

    /// Adapts the front end for requests from other datacenters.
    pub(crate) fn for_datacenters(self) -> Self {
        Self { listener: ListenerKind::Datacenters, ..self }
    }

    /// Returns the check of tokens for a port that lends the agent's token for `lent_token` to callers without one.
    pub(crate) fn token_check(
        &self,
        lent_token: AgentTokenPurpose,
        takeover: Option<Arc<TakeoverParticipant>>,
    ) -> Arc<PortTokenCheck> {
        Arc::new(PortTokenCheck {
            authorizer: Arc::clone(&self.admission.authorizer),
            failed_lookups: Arc::clone(&self.admission.failed_lookups),
            tokens: Arc::clone(&self.tokens),
            lent_token,
            takeover,
            is_nacos: false,
        })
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
    pub(crate) fn into_agent(
        self,
        prepare: impl Fn(&mut http::Request<Bytes>) + Send + Sync + 'static,
    ) -> InProcessAgent {
        InProcessAgent::new(move |mut request| {
            prepare(&mut request);
            Box::pin(self.clone().handle_in_process(request))
        })
    }

    /// Converts the front end into an agent for the configured watches, which count as clients of their services.
    pub(crate) fn into_watch_agent(self) -> InProcessAgent {
        self.into_agent(|request| {
            request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(WATCH_PROGRAM));
        })
    }

    /// Converts the front end into the API for the web UI, which makes requests on behalf of its users.
    pub(crate) fn into_page_api(self) -> InProcessAgent {
        let strangers = self.strangers.clone();
        let authorizer = Arc::clone(&self.admission.authorizer);
        self.into_agent(move |request| {
            let Some(ReaderAddress(address)) = request.extensions().get().copied() else { return };
            request.extensions_mut().insert(ClientAddress(address));
            // A browser sends only a cookie, so the listener has not seen the token.
            let token = token_or_anonymous(&QueryParameters::default(), request.headers());
            if authorizer.last_known(&token).is_some_and(|authority| authority.secret().is_some()) {
                strangers.recognize(address);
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
        // The router clones its handler for each request.
        let frontend = Arc::new(self);
        Router::new().fallback(async move |mut request| frontend.handle(&mut request).await)
    }

    /// Returns why this listener must reject a request, whatever its token, if it must.
    fn refusal_reason(
        &self,
        rules: &HttpAccessRules,
        route: &ApiRoute,
        request: &Request,
    ) -> Option<Cow<'static, str>> {
        if self.is_for_nodes() {
            // The agent at which the request entered has applied its own rules.
            return if route.served_by == ServedBy::OwnAgent { Some(NOT_FOR_NODES.into()) } else { None };
        }

        let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
        // Only plaintext TCP is open to DNS rebinding.
        let plaintext_client = if matches!(self.listener, ListenerKind::Http) { client } else { None };
        if let Some(reason) = rules.cross_site_guard.refusal_reason(request, plaintext_client) {
            return Some(reason.into());
        }
        rules.refusal_reason(request.method(), request.uri().path(), client).map(Cow::Borrowed)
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
        let operator_token = settings.network.operator_socket.as_ref().and_then(|socket| socket.token.clone());
        let active = ActiveBackend { rules, rates, operator_token, backend, ui, takeover, idle_guard };
        self.active.store(Some(Arc::new(active)));
    }

    /// Runs the pipeline in this file's header.
    ///
    /// The request is passed down by reference. Each future that owned it would reserve space for it twice, for the
    /// whole duration of a blocking query.
    pub(crate) async fn handle(&self, request: &mut Request) -> Response {
        // 1. Attach the route's row, which all later decisions on this node read.
        let route = ApiRoute::classify(request);
        debug!(method = %request.method(), route = route.pattern, "received HTTP request");

        // 2. Apply the access rules. The request keeps this configuration even if the agent reloads.
        let Some(active) = self.active.load_full() else {
            debug!("rejecting the request because the agent is starting");
            return refusal_response(StatusCode::SERVICE_UNAVAILABLE, AGENT_STARTING.into());
        };
        if !self.is_for_nodes() && has_invitation_in_head(request) {
            debug!("rejecting the request because its URL or a header contains an invitation");
            return refusal_response(StatusCode::BAD_REQUEST, MISPLACED_INVITATION.into());
        }
        if let Some(reason) = self.refusal_reason(&active.rules, route, request) {
            debug!(listener = ?self.listener, %reason, "rejecting the request because of the listener's access rules");
            return refusal_response(StatusCode::FORBIDDEN, reason);
        }

        // 3. Answer probes before anything that can hold or limit them.
        if let Some(response) = self.readiness.handle_probe(route, request) {
            return response;
        }

        // 4. Make a stop wait for a write, count a lookup, and name the client before the request can leave this node.
        let _write = self.drain.track_route(request.method(), route);
        let _lookup = if self.is_for_nodes() { None } else { self.callers.count_request(route, request) };
        if route.depends_on_client_address() {
            record_client_address(request);
        }

        // 5. During a migration, a gate chooses between Tribune and Consul. A node has passed its own gate.
        if let Some(takeover) = &active.takeover
            && !self.manages_hosts(&active, route, request)
        {
            if !matches!(self.listener, ListenerKind::Nodes) {
                return self.pass_takeover_gate(takeover, &active, route, take(request)).await;
            }
            if let Some(refusal) = takeover.refusal_for_node(route) {
                debug!("rejecting a node's request because this server proxies to Consul");
                return refusal;
            }
        }
        self.serve_from_tribune(&active, route, request).await
    }

    /// The rest of the pipeline, which the takeover gate may skip, delay or repeat.
    async fn serve_from_tribune(&self, active: &ActiveBackend, route: &ApiRoute, request: &mut Request) -> Response {
        // 6. A server must not serve its copy of the data while its log says that Consul is in charge.
        let mut late_guard = None;
        if let Some(guard) = &active.idle_guard
            && !self.manages_hosts(active, route, request)
        {
            if !guard.suspects_idle() {
                late_guard = Some(guard);
            } else if let Some(refusal) = guard.refusal(route).await {
                debug!("rejecting the request because Consul is in charge");
                return refusal;
            }
        }

        // 7. Establish on whose behalf the request is served.
        let response = if self.is_for_nodes() {
            // A node forwards its client's token and origin, so this agent's default token does not apply.
            accept_origin(request);
            let _lookup = self.callers.count_forwarded(route, request);
            mark_for_balancer(self.send_within_limits(active, request).await)
        } else if let Some(page) = serve_page(active.ui.as_ref(), request) {
            // The web UI has its own sessions. Its API requests run through this pipeline from the start.
            page.await
        } else {
            let parameter = self.settle_token(active, request);
            let mut response = self.send_within_limits(active, request).await;
            restore_in_redirect(&mut response, parameter);
            response
        };

        // Step 6 again, because the request may have waited.
        if let Some(guard) = late_guard
            && let Some(refusal) = guard.late_refusal()
        {
            debug!("discarding the response because Consul has taken charge meanwhile");
            return refusal;
        }
        response
    }

    /// Returns whether a request is about Tribune's own hosts and from the operator of one, so that Tribune serves it
    /// whichever registry is in charge.
    fn manages_hosts(&self, active: &ActiveBackend, route: &ApiRoute, request: &Request) -> bool {
        if route.idle == IdleHandling::Proxy {
            return false;
        }
        match self.listener {
            ListenerKind::Nodes => is_forwarded_for_operator(request),
            _ => self.enrolled_operator(active, request).is_some(),
        }
    }

    /// Returns the credential of this host's operator, if the host is enrolled and the request relies on that.
    fn enrolled_operator(&self, active: &ActiveBackend, request: &Request) -> Option<OperatorCredential> {
        let is_operator = matches!(self.listener, ListenerKind::OperatorSocket) && active.operator_token.is_none();
        if is_operator { OperatorCredential::lend(request, self.tokens.host_secret()?) } else { None }
    }

    /// Gives a request without a token that of this listener. Returns the `token` parameter, if it had one.
    fn settle_token(&self, active: &ActiveBackend, request: &mut Request) -> Option<String> {
        if matches!(self.listener, ListenerKind::OperatorSocket)
            && let Some(secret) = active.operator_token.clone().or_else(|| self.tokens.operator_secret())
        {
            return move_token_to_header(request, Some(&secret));
        }
        move_token_to_header(request, self.tokens.load().get(AgentTokenPurpose::Default))
    }

    /// The end of the pipeline, for API requests of clients and nodes alike.
    async fn send_within_limits(&self, active: &ActiveBackend, request: &mut Request) -> Response {
        // A node forwards its own requests and those of its operator. The RPC port has checked that they are its own.
        if !matches!(self.listener, ListenerKind::OperatorSocket | ListenerKind::Nodes) && claims_host(request) {
            debug!("rejecting the request because it has a host's token, but is not from the operator socket");
            return refusal_response(StatusCode::FORBIDDEN, ONLY_FOR_HOST.into());
        }

        // 8. Choose the destination, on which the limits depend.
        let destination = active.backend.choose_destination(request);
        let is_forwarded = !matches!(destination, RequestDestination::Local);

        // 9. Apply the rate limits and take a permit of the fair share. A plain local read usually needs neither.
        let demand = self.admission.classify(request, &active.rates, is_forwarded, self.is_for_nodes());
        self.admission.update_default_mark(request, is_forwarded);
        let Some(demand) = demand else {
            return active.backend.send_to(&destination, request).await;
        };
        let mut admitted = self.admission.admit(demand, &active.rates).await;
        if let Ok(admitted) = &mut admitted {
            admitted.meter_body(request);
        }

        // 10. Send the request, and give up on it if a client with a smaller share takes its permit.
        let refusal = match admitted {
            Ok(ref admitted) => tokio::select! {
                biased;
                response = active.backend.send_to(&destination, request) => {
                    match self.admission.charge_response(admitted, response).await {
                        Ok(response) => return response,
                        Err(refusal) => refusal,
                    }
                }
                refusal = self.admission.evicted(admitted) => refusal,
            },
            Err(refusal) => refusal,
        };
        debug!(?refusal, is_forwarded, "rejecting the request because it exceeds a rate limit or its fair share");
        Box::pin(refusal.respond(active.backend.service(), request)).await
    }

    /// Sends a request to the registry in charge. Boxed to keep the future of all other requests small.
    fn pass_takeover_gate<'a>(
        &'a self,
        takeover: &'a TakeoverParticipant,
        active: &'a ActiveBackend,
        route: &'a ApiRoute,
        mut request: Request,
    ) -> BoxFuture<'a, Response> {
        let serve = move |mut request| async move { self.serve_from_tribune(active, route, &mut request).await };
        if matches!(self.listener, ListenerKind::Datacenters) {
            return Box::pin(takeover.handle_datacenter_request(request, serve));
        }
        // A page skips the gate. Its own requests pass it, and would wait for a pause that waits for the page.
        if let Some(ui) = &active.ui
            && request.uri().path().starts_with(&ui.path)
            && takeover.route().registry == ActiveRegistry::Tribune
        {
            return Box::pin(serve(request));
        }
        if let Some(refusal) = takeover.refusal_for_client(route) {
            debug!("rejecting the request because only root may manage hosts while Consul is in charge");
            return Box::pin(ready(refusal));
        }
        if let Some(operator) = self.enrolled_operator(active, &request) {
            request.extensions_mut().insert(operator);
        }
        // Consul would give such a request its agent's default token instead.
        if matches!(self.listener, ListenerKind::OperatorSocket)
            && let Some(secret) = &active.operator_token
        {
            move_token_to_header(&mut request, Some(secret));
        }
        Box::pin(takeover.handle_client_request(request, serve))
    }
}

/// Returns the response if a request is for the web UI, whose path is configurable and so not in the table of routes.
/// Boxed to keep the future of all other requests small.
fn serve_page<'a>(ui: Option<&'a WebInterface>, request: &mut Request) -> Option<BoxFuture<'a, Response>> {
    let path = request.uri().path();
    match ui {
        Some(ui) if path == "/" || path == ui.path.trim_end_matches('/') => {
            Some(Box::pin(ready(Redirect::temporary(&ui.path).into_response())))
        }
        Some(ui) if path.starts_with(&ui.path) => Some(Box::pin(ui.handle(take(request)))),
        None if path == "/ui" || path.starts_with("/ui/") => {
            Some(Box::pin(ready(refusal_response(StatusCode::NOT_FOUND, UI_DISABLED.into()))))
        }
        _ => None,
    }
}

/// Returns whether the URL or a header has an invitation, which errors would quote and other datacenters could see.
fn has_invitation_in_head(request: &Request) -> bool {
    let uri = request.uri();
    contains_invitation(&*routed_path(uri.path()))
        || uri.query().is_some_and(contains_invitation)
        || request.headers().values().any(contains_invitation)
}

/// The `token` parameter has been moved to a header by now.
fn claims_host(request: &Request) -> bool {
    !find_host_tokens(None, request.headers()).is_empty()
}

/// Turns a handler's markers into the headers that make the calling node try another server.
fn mark_for_balancer(mut response: Response) -> Response {
    if response.extensions().get::<BehindResponse>().is_some() {
        mark_behind(&mut response);
    }
    if response.extensions().get::<LeaderlessResponse>().is_some() {
        response = mark_leaderless(response);
    }
    response
}

/// Puts the address of the connection into `X-Forwarded-For`, unless a proxy has named the client.
fn record_client_address(request: &mut Request) {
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
