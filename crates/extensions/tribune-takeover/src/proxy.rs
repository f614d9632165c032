//! Routes client requests to the registry in charge, and serves `/v1/tribune/takeover`.

mod operator_request;
mod proxied_request;
mod reload_request;

use std::pin::{Pin, pin};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use http::request::Parts;
use http::{Extensions, Method, StatusCode, Uri};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;
use tribune_api::query_parameters::{remove_false_flags, routed_path};
use tribune_api::routes::{ApiRoute, RouteKind};
use tribune_api::takeover::TakeoverRoute;
use tribune_core::Authority;
use tribune_core::takeover::ActiveRegistry;
use tribune_net::collect_body;

use self::operator_request::parse_operator_request;
use self::proxied_request::ProxiedRequest;
use crate::consul_api::{request_token, set_token};
use crate::idle_copy::idle_refusal;
use crate::messages::{LeaderCall, LeaderReply, OperatorCall};
use crate::participant::TakeoverParticipant;
use crate::remote_guard::{HOLD_TIMEOUT, MARKER_POLL_INTERVAL, key_read_destination};

const API_PATH: &str = "/v1/tribune/takeover";

/// Consul's leader exits if it is given one of Tribune's archives, and the proxy cannot tell without reading it all.
const NO_RESTORE: &str = "Consul is in charge, and a snapshot in Tribune's format would crash it. Restore one in \
    Consul's format through Consul's own HTTP port. If both have lost their data, remove the takeover block";

const NEEDS_TOKEN: &str = "Consul is in charge of the other datacenter again, and needs the token, which was not sent; \
    retry";

/// Timeout for receiving a body. Except for a snapshot, that happens before the write is admitted, so that a slow
/// sender does not prevent a pause.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for an operator's call to the leader.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a read in a pause, after which it is held like a write.
const PAUSED_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The body of `GET /v1/tribune/takeover`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TakeoverRouteBody {
    #[serde(flatten)]
    route: TakeoverRoute,
    /// The number of writes that must end before the agent confirms its pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    draining: Option<usize>,
}

impl TakeoverParticipant {
    /// Handles a request of a client of this agent. `serve` is Tribune's API.
    pub async fn handle_client_request<F>(&self, request: Request, serve: impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        if ApiRoute::of(&request).kind != RouteKind::Takeover {
            return self.route_request(request, serve).await;
        }
        let path = routed_path(request.uri().path()).into_owned();
        self.handle_operator_request(path.strip_prefix(API_PATH).unwrap_or(&path), request).await
    }

    /// Handles a request from another datacenter, which must not get the default token of Consul's agent.
    pub async fn handle_datacenter_request<F>(&self, mut request: Request, serve: impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let token = request_token(&request);
        set_token(request.headers_mut(), &token);
        self.route_request(request, serve).await
    }

    /// Returns the refusal of a request that another node has forwarded, if this server proxies to Consul. The log
    /// does not say so before the first survey.
    pub fn refusal_for_node(&self, route: &ApiRoute) -> Option<Response> {
        if self.route() == TakeoverRoute::open(ActiveRegistry::Consul) { idle_refusal(route) } else { None }
    }

    async fn route_request<F>(&self, mut request: Request, serve: impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        if self.route().finished {
            return serve(request).await;
        }
        // Consul would take `?recurse=false` for `?recurse`.
        if let Err(error) = remove_false_flags(&mut request) {
            return (StatusCode::BAD_REQUEST, error.message).into_response();
        }

        let (head, body) = request.into_parts();
        match ProxiedRequest::of(&head) {
            ProxiedRequest::Read => self.route_read(head, &serve).await,
            ProxiedRequest::EventList => self.route_event_list(head, &serve).await,
            ProxiedRequest::Write => self.route_write(head, body, &serve).await,
            ProxiedRequest::Restore => self.route_restore(head, body, &serve).await,
        }
    }

    async fn route_read<F>(&self, mut head: Parts, serve: &impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let remote = key_read_destination(&head).filter(|name| name != self.config.datacenter.as_str());
        let mut hold_end = None;
        loop {
            let route = self.route();
            let is_consul_paused = route.paused && route.registry == ActiveRegistry::Consul;
            if is_consul_paused
                && remote.is_none()
                && let Some(response) = Box::pin(self.read_in_pause(&head)).await
            {
                return response;
            }
            let Ok((registry, mut routes)) = timeout(HOLD_TIMEOUT, self.gate.wait_for(|route| !route.paused)).await
            else {
                return held_too_long();
            };
            let read = pin!(self.send_to_registry(registry, Request::from_parts(head.clone(), Body::empty()), serve));
            let response = unless_rerouted(&mut routes, read).await;
            head.uri = without_wait(&head.uri);
            let Some(response) = response else { continue };
            let (Some(remote), ActiveRegistry::Consul) = (&remote, registry) else { return response };

            let may_hold = Instant::now() < *hold_end.get_or_insert(Instant::now() + HOLD_TIMEOUT);
            if !may_hold || !Box::pin(self.config.consul.should_hold_key_read(remote, None)).await {
                return response;
            }
            debug!(dc = remote, "holding a read of keys because its datacenter is switching");
            sleep(MARKER_POLL_INTERVAL).await;
        }
    }

    async fn route_event_list<F>(&self, mut head: Parts, serve: &impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        // Consul's list is parsed here, so it must not be compressed.
        head.headers.remove(ACCEPT_ENCODING);
        loop {
            let Ok((registry, mut routes)) = timeout(HOLD_TIMEOUT, self.gate.wait_for(|route| !route.paused)).await
            else {
                return held_too_long();
            };
            if registry == ActiveRegistry::Tribune {
                let mut listing = Request::from_parts(head.clone(), Body::empty());
                *listing.uri_mut() = without_wait(&head.uri);
                self.old_events.spawn_read(self.config.consul.clone(), listing, routes.clone());
            }
            let sent = head.clone();
            let read = pin!(async {
                let response = self.send_to_registry(registry, Request::from_parts(sent, Body::empty()), serve).await;
                match registry {
                    ActiveRegistry::Tribune => response,
                    ActiveRegistry::Consul => Box::pin(self.old_events.hide(response)).await,
                }
            });
            if let Some(response) = unless_rerouted(&mut routes, read).await {
                return response;
            }
            head.uri = without_wait(&head.uri);
        }
    }

    async fn route_write<F>(&self, head: Parts, body: Body, serve: &impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let body = match collect_body(body, self.config.body_bytes_max, BODY_TIMEOUT).await {
            Ok(bytes) => bytes,
            Err(error) => return (error.status(), error.to_string()).into_response(),
        };
        let deadline = Instant::now() + HOLD_TIMEOUT;
        let consul = &self.config.consul;
        loop {
            let Ok((registry, mut routes)) = timeout_at(deadline, self.gate.wait_for(|route| !route.paused)).await
            else {
                return held_too_long();
            };
            // A pause does not wait for the markers of other datacenters, because those may wait for its end.
            let mut remote = Vec::new();
            if registry == ActiveRegistry::Consul {
                remote = Box::pin(self.remote_destinations(&head, &body)).await;
                let refusal = tokio::select! {
                    biased;
                    _ = routes.changed() => continue,
                    refusal = Box::pin(consul.wait_until_writable(&remote, deadline)) => refusal,
                };
                if let Some(refusal) = refusal {
                    return refusal;
                }
            }
            let Some(admission) = self.gate.try_admit_write().filter(|(current, _)| *current == registry) else {
                continue;
            };
            let response = self.send_to_registry(registry, Request::from_parts(head, body.into()), serve).await;
            drop(admission);
            return Box::pin(consul.confirm_write(&remote, response)).await;
        }
    }

    /// Returns the other datacenters whose data a write to Consul may change.
    async fn remote_destinations(&self, head: &Parts, body: &[u8]) -> Vec<String> {
        let own = self.config.datacenter.as_str();
        let primary = Some(self.config.primary.as_str()).filter(|primary| *primary != own);
        let mut destinations = self.config.consul.write_destinations(head, body, primary).await;
        destinations.retain(|name| name != own);
        destinations
    }

    async fn route_restore<F>(&self, head: Parts, body: Body, serve: &impl Fn(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let (registry, _admitted) = tokio::select! {
            biased;
            admitted = timeout(HOLD_TIMEOUT, self.gate.admit_write()) => match admitted {
                Ok((registry, admitted)) => (registry, Some(admitted)),
                Err(_) => return held_too_long(),
            },
            // Only a backup records which registry is in charge, so holding its restore would never end.
            () = self.until_backup_is_awaited() => (ActiveRegistry::Tribune, None),
        };
        match registry {
            ActiveRegistry::Tribune => serve(Request::from_parts(head, body)).await,
            ActiveRegistry::Consul => {
                debug!("refusing to restore a snapshot because Consul is in charge");
                (StatusCode::CONFLICT, NO_RESTORE).into_response()
            }
        }
    }

    async fn send_to_registry<F>(
        &self,
        registry: ActiveRegistry,
        request: Request,
        serve: &impl Fn(Request) -> F,
    ) -> Response
    where
        F: Future<Output = Response>,
    {
        match registry {
            ActiveRegistry::Tribune => serve(request).await,
            ActiveRegistry::Consul => self.proxy(request).await,
        }
    }

    /// Reads from Consul while it is being copied, which takes seconds. Returns `None` if the request must be held.
    ///
    /// Another agent may learn of the switch first and acknowledge a write in Tribune. The response is therefore used
    /// only if the leader confirms afterward that the pause still lasts. A blocking query is held, because it waits for
    /// a write anyway.
    async fn read_in_pause(&self, head: &Parts) -> Option<Response> {
        if is_blocking(&head.uri) || is_delegated(&head.extensions) {
            return None;
        }
        let read = async {
            let response = self.config.consul.forward(Request::from_parts(head.clone(), Body::empty())).await.ok()?;
            let poll = LeaderCall::Poll { node: self.config.node.clone(), followed: None, report: None };
            let Ok(LeaderReply::Instruction(current)) = self.call_leader(poll, PAUSED_READ_TIMEOUT).await else {
                return None;
            };
            (current.state.is_paused && current.state.is_consul_in_charge()).then_some(response)
        };
        tokio::select! {
            response = timeout(PAUSED_READ_TIMEOUT, read) => response.ok()?,
            _ = self.gate.wait_for(|route| !route.paused) => None,
        }
    }

    async fn until_backup_is_awaited(&self) {
        let _ = self.awaits_backup.subscribe().wait_for(|awaits| *awaits).await;
    }

    async fn proxy(&self, request: Request) -> Response {
        if is_delegated(request.extensions()) {
            debug!("refusing a read of another datacenter because Consul cannot apply the rules of its token");
            return (StatusCode::SERVICE_UNAVAILABLE, NEEDS_TOKEN).into_response();
        }
        metrics::counter!("tribune.takeover.proxied").increment(1);
        let _admitted =
            if is_about_registrations(request.uri()) { Some(self.consul_reload.admit_request().await) } else { None };
        self.config.consul.forward(request).await.unwrap_or_else(|failure| {
            let outcome = if failure.is_unsent { "" } else { "; the request may still take effect" };
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{}{outcome}", failure.text)).into_response()
        })
    }

    async fn handle_operator_request(&self, path: &str, request: Request) -> Response {
        if request.method() == Method::GET && path.is_empty() {
            let route = self.route();
            let draining = Some(self.gate.writes_in_flight()).filter(|writes| route.paused && *writes > 0);
            return json_response(&TakeoverRouteBody { route, draining });
        }
        if request.method() == Method::PUT && path == "/consul-reload" {
            return Box::pin(self.handle_reload_request(request)).await;
        }
        let (datacenter, call) = match parse_operator_request(path, &request) {
            Ok(parsed) => parsed,
            Err(refusal) => return refusal.into_response(),
        };
        // The leader of a site with hand-written files may be of a release that does not know this call.
        if matches!(call, OperatorCall::Describe) && !self.config.has_enrollment {
            return (StatusCode::NOT_FOUND, "this host was not set up by tribune init or join").into_response();
        }
        match self.call_leader(call.into_leader_call(datacenter), OPERATOR_TIMEOUT).await {
            Ok(LeaderReply::Job(job)) => json_response(&job),
            Ok(LeaderReply::Site(site)) => json_response(&site),
            Ok(LeaderReply::Refused(status, text)) => {
                (StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), text).into_response()
            }
            Ok(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response(),
        }
    }
}

/// Awaits `read`, or returns `None` if the route changes first. A response that arrives during a pause could show a
/// change that the copy does not have.
async fn unless_rerouted<F>(routes: &mut watch::Receiver<TakeoverRoute>, read: Pin<&mut F>) -> Option<Response>
where
    F: Future<Output = Response>,
{
    tokio::select! {
        biased;
        _ = routes.changed() => {
            debug!("repeating a read because the route of the takeover has changed");
            None
        }
        response = read => Some(response),
    }
}

/// Returns whether another datacenter has sent rules in place of a token. Such a request would be anonymous in Consul.
fn is_delegated(extensions: &Extensions) -> bool {
    extensions.get::<Authority>().is_some_and(Authority::is_delegated)
}

/// Turns a blocking query into an ordinary read. It has used up part of its wait, and its client would time out.
pub fn without_wait(uri: &Uri) -> Uri {
    let is_kept = |pair: &&str| !is_wait_parameter(pair);
    let kept: Vec<&str> = uri.query().unwrap_or_default().split('&').filter(is_kept).collect();
    format!("{}?{}", uri.path(), kept.join("&")).trim_end_matches('?').parse().unwrap_or_else(|_| uri.clone())
}

/// Returns whether a request may use the registrations of Consul's agent. A blocking query would prevent a reload.
fn is_about_registrations(uri: &Uri) -> bool {
    let path = routed_path(uri.path());
    let is_below = |prefix| path.strip_prefix("/v1/agent/").is_some_and(|rest| rest.starts_with(prefix));
    ["service", "check", "health", "maintenance"].into_iter().any(is_below) && !is_blocking(uri)
}

fn is_blocking(uri: &Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(is_wait_parameter)
}

fn is_wait_parameter(pair: &str) -> bool {
    matches!(pair.split('=').next(), Some("index" | "hash" | "wait"))
}

fn held_too_long() -> Response {
    debug!(timeout = ?HOLD_TIMEOUT, "refusing a held request because the pause of the takeover has not ended");
    let text = "the request was not sent: a takeover is in progress, and this agent has not learned its outcome. \
                Look at its log, and check the quorum of Tribune's servers and its connection to them";
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

fn json_response(body: &impl Serialize) -> Response {
    ([(CONTENT_TYPE, "application/json")], serde_json::to_vec(body).unwrap_or_default()).into_response()
}
