//! Serves requests from other datacenters, as permitted by their certificates.
//!
//! ```text
//!  peer cert ─▶ a server ─▶ of a member cluster ─▶ matches via header ─▶ not in a loop ─▶ local: serve
//!                                                                                      └─▶ remote: relay once
//! ```
//!
//! Link calls are how a datacenter becomes a member, so they need only the certificate. A restricted datacenter is
//! served through `restriction`.

mod request_limits;
pub(crate) mod restriction;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tower::ServiceExt;
use tribune_core::DatacenterName;
use tribune_net::{ClientAddress, PeerIdentity, PeerRole};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::origin_header::accept_reported_origin;
use tribune_rpc::forward::request::{self, CLUSTER_HEADER, FROM_HEADER, ForwardedRequest, TO_CLUSTER_HEADER};
use tribune_rpc::forward::target::{NodeCall, RequestTarget};

use crate::forwarder::Forwarder;
use crate::gateway::request_limits::{GatewayLimits, GatewayRequestClass};
use crate::gateway::restriction::{ExportFilter, RESTRICTED_HEADER, RemoteCaller, RestrictedAccess};
use crate::service::{RpcService, call_kind};

/// Prefix of agent-local endpoints.
const AGENT_PREFIX: &str = "/v1/agent/";

/// The entry point for requests from other datacenters, in front of the local HTTP service.
pub struct Gateway {
    api: Router,
    own: DatacenterName,
    forwarder: Forwarder,
    rpc: RpcService,
    limits: GatewayLimits,
    exports: ExportFilter,
}

/// The internal headers of a request, which are stripped when it is collected.
struct PeerClaims {
    via: Vec<String>,
    to_cluster: Option<String>,
    is_marked_restricted: bool,
}

impl Gateway {
    /// Builds the gateway router of datacenter `own`. `api` serves `/v1/…` locally, `rpc` serves node calls, and
    /// `forwarder` relays requests for other datacenters.
    pub fn router(own: DatacenterName, api: Router, rpc: RpcService, forwarder: Forwarder) -> Router {
        let exports = ExportFilter::new(forwarder.catalog().clone());
        let gateway = Self { api, own, forwarder, rpc, limits: GatewayLimits::default(), exports };
        Router::new().fallback(handle_request).with_state(Arc::new(gateway))
    }

    /// Checks the peer's certificate and dispatches its request.
    async fn handle(&self, peer: Option<&PeerIdentity>, request: Request) -> Result<Response, ForwardError> {
        let Some(peer) = peer else {
            return Err(forbidden("requests from other datacenters require TLS with a client certificate".to_owned()));
        };
        let from = &peer.datacenter;
        if peer.role != PeerRole::Server {
            return Err(forbidden(format!(
                "a client certificate cannot act for datacenter {from}: send the request through one of its servers"
            )));
        }

        let target = RequestTarget::from_path(request.uri().path());
        let call = target.as_ref().and_then(RequestTarget::node_call);
        match call {
            Some(call @ NodeCall::Link) => return Box::pin(self.handle_unrouted(from, call, request)).await,
            Some(call @ NodeCall::Prefetch) if *from == self.own => {
                return Box::pin(self.handle_unrouted(from, call, request)).await;
            }
            _ => self.require_member(from, call, request.headers())?,
        }

        match target.filter(is_open) {
            Some(target) => self.handle_member(from, target, request).await,
            None if self.forwarder.topology().is_restricted(from) => Err(RestrictedAccess::denial(from)),
            None => Err(forbidden(format!("{} is not available to other datacenters", request.uri().path()))),
        }
    }

    /// Serves a call that is never relayed, and that servers of this datacenter may make.
    async fn handle_unrouted(
        &self,
        from: &DatacenterName,
        call: NodeCall,
        request: Request,
    ) -> Result<Response, ForwardError> {
        let _permit = self.limits.acquire(from, GatewayRequestClass::Internal)?;
        let is_relayed = request::read_via(request.headers()).len() > 1;
        let forwarded = request::collect_request(RequestTarget::Call(call), request).await?;
        if is_relayed || forwarded.query.datacenter().is_some_and(|name| name != self.own.as_str()) {
            return Err(forbidden(format!("{} is never relayed", call.path())));
        }
        if call == NodeCall::Prefetch {
            return Ok(self.rpc.handle_prefetch(&forwarded.body)?.into_response());
        }
        Ok(Response::new(Body::from(self.forwarder.topology().handle_link(from, &forwarded.body).await?)))
    }

    /// Checks that the peer belongs to the cluster that owns the name of another datacenter.
    fn require_member(
        &self,
        from: &DatacenterName,
        call: Option<NodeCall>,
        headers: &HeaderMap,
    ) -> Result<(), ForwardError> {
        if *from == self.own {
            return Err(forbidden(format!(
                "the caller is also in {from}; if two datacenters have the same name, give one of them a new \
                 name (`datacenter`) and new certificates"
            )));
        }
        let topology = self.forwarder.topology();
        let is_member = match (header_text(headers, &CLUSTER_HEADER), call) {
            // The pings of a balancer are built before the cluster ID is known.
            (None, Some(NodeCall::Ping)) => topology.route(from).is_ok(),
            (cluster, _) => topology.accepts(from, cluster),
        };
        if is_member { Ok(()) } else { Err(self.not_federated(from)) }
    }

    fn not_federated(&self, from: &DatacenterName) -> ForwardError {
        ForwardError::NotFederated { from: from.clone(), to: self.own.clone() }
    }

    /// Validates the via path. Returns the datacenter to relay to, or `None` if the request is for this one.
    fn choose_route(
        &self,
        from: &DatacenterName,
        via: &[String],
        forwarded: &ForwardedRequest,
    ) -> Result<Option<DatacenterName>, ForwardError> {
        match via.last() {
            Some(last) if last == from.as_str() => {}
            Some(last) => {
                return Err(forbidden(format!("a server of datacenter {from} cannot act for datacenter {last}")));
            }
            None => {
                return Err(forbidden("the request does not specify its source datacenter".to_owned()));
            }
        }

        if via.iter().any(|name| name == self.own.as_str()) {
            let text = format!("forwarding loop detected: {} and back to {}", via.join(", "), self.own);
            return Err(ForwardError::refused(StatusCode::LOOP_DETECTED, text));
        }

        let Some(named) = forwarded.query.datacenter().map(str::to_lowercase) else {
            return Ok(None);
        };
        match DatacenterName::new(named) {
            Ok(datacenter) if datacenter == self.own => Ok(None),
            // Relay only once: a second relay would know less than the calling datacenter.
            Ok(_) if via.len() > 1 => Err(ForwardError::Unreachable),
            Ok(datacenter) => Ok(Some(datacenter)),
            Err(_) => Err(ForwardError::UnknownDatacenter),
        }
    }

    /// Returns the datacenter whose limits a request counts against: its origin, so that it cannot exhaust its relay's.
    fn payer(&self, from: &DatacenterName, claims: &PeerClaims) -> DatacenterName {
        let topology = self.forwarder.topology();
        let origin = claims.via.first().filter(|_| claims.via.len() > 1 && !topology.is_restricted(from));
        let origin = origin.and_then(|name| DatacenterName::new(name.as_str()).ok());
        origin.filter(|origin| topology.route(origin).is_ok()).unwrap_or_else(|| from.clone())
    }

    async fn handle_member(
        &self,
        from: &DatacenterName,
        target: RequestTarget,
        mut request: Request,
    ) -> Result<Response, ForwardError> {
        let call = target.node_call();
        let is_internal = matches!(call, Some(NodeCall::Ping | NodeCall::Feed | NodeCall::AclCopy));
        let class = if is_internal { GatewayRequestClass::Internal } else { GatewayRequestClass::Ordinary };
        let claims = PeerClaims::read(request.headers());
        let payer = self.payer(from, &claims);
        let mut permit = self.limits.acquire(&payer, class)?;
        metrics::counter!("tribune.wan.answered", "datacenter" => from.to_string()).increment(1);
        accept_reported_origin(&mut request, &payer);

        let client: Option<ClientAddress> = request.extensions().get().copied();
        if call.is_none() && self.forwarder.topology().is_restricted(from) {
            // It may only read, so it must not make this server buffer a body.
            *request.body_mut() = Body::empty();
        }

        let mut forwarded = request::collect_request(target, request).await?;
        if let Some(call) = call {
            forwarded.kind = call_kind(call, &forwarded.body);
        }
        if !is_internal && let Some(bytes) = forwarded.blocking_bytes() {
            permit = self.limits.acquire(&payer, GatewayRequestClass::Blocking { bytes })?;
        }

        let topology = self.forwarder.topology();
        let relayed_to = self.choose_route(from, &claims.via, &forwarded);
        let caller = RemoteCaller::new(&claims.via, claims.is_marked_restricted, topology.clone());
        let (relayed_to, caller) = match (relayed_to, caller) {
            (Err(ForwardError::UnknownDatacenter), Ok(caller)) if caller.is_restricted() => {
                return Err(RestrictedAccess::denial(caller.origin()));
            }
            (relayed_to, caller) => (relayed_to?, caller?),
        };

        if let Some(rejection) = self.reject_relayed(from, &caller) {
            return Ok(rejection);
        }
        let forwarded = forwarded.restore_via(&claims.via);
        let result = match relayed_to {
            Some(datacenter) => Box::pin(self.relay(&datacenter, forwarded, &caller, &claims)).await,
            None if claims.to_cluster.is_some_and(|to| topology.identity().is_none_or(|own| own.0 != to)) => {
                Err(self.not_federated(from))
            }
            None if caller.is_restricted() => {
                let serve = |forwarded| self.serve(forwarded, &caller, client);
                return Box::pin(self.exports.handle(caller.origin(), &self.own, forwarded, serve)).await;
            }
            None => match self.serve(forwarded, &caller, client).await {
                // A reload has restricted the caller during its wait.
                _ if !is_internal && caller.is_restricted() => Err(RestrictedAccess::denial(caller.origin())),
                result => result,
            },
        };
        drop(permit);
        result
    }

    /// Returns the rejection of a request whose relay is restricted or whose origin is not a member. It reports the
    /// request as not processed, and leaves the relay's own requests unaffected.
    fn reject_relayed(&self, from: &DatacenterName, caller: &RemoteCaller) -> Option<Response> {
        if caller.via.len() == 1 {
            return None;
        }
        let topology = self.forwarder.topology();
        let failure = if topology.is_restricted(from) {
            forbidden(format!("datacenter {from} matches `federation.restricted` in {}, and cannot relay", self.own))
        } else {
            topology.route(caller.origin()).err().map(|_| self.not_federated(caller.origin()))?
        };
        Some(failure.to_peer_as_unreachable().into_response())
    }

    async fn relay(
        &self,
        datacenter: &DatacenterName,
        mut forwarded: ForwardedRequest,
        caller: &RemoteCaller,
        claims: &PeerClaims,
    ) -> Result<Response, ForwardError> {
        let call = forwarded.target.node_call();
        let was_restricted = caller.is_restricted();
        if was_restricted && RestrictedAccess::of(&forwarded, datacenter) == RestrictedAccess::Denied {
            return Err(RestrictedAccess::denial(caller.origin()));
        }
        if call == Some(NodeCall::AclCopy) {
            return Err(forbidden(format!("{} is never relayed", forwarded.target.path())));
        }

        let route = self.forwarder.topology().route(datacenter)?;
        if let (Some(wanted), Some(known)) = (&claims.to_cluster, &route.cluster)
            && known.0 != *wanted
        {
            return Err(ForwardError::Unreachable);
        }
        if let Some(wanted) = claims.to_cluster.as_deref().and_then(|wanted| HeaderValue::from_str(wanted).ok()) {
            forwarded.headers.insert(TO_CLUSTER_HEADER, wanted);
        }

        if was_restricted {
            forwarded.headers.insert(RESTRICTED_HEADER, HeaderValue::from_static("1"));
        }
        let response = self.forwarder.relay(datacenter, forwarded).await?;
        if !was_restricted && caller.is_restricted() {
            return Err(RestrictedAccess::denial(caller.origin()));
        }
        Ok(response.into_response())
    }

    /// Serves a request for this datacenter.
    async fn serve(
        &self,
        forwarded: ForwardedRequest,
        caller: &RemoteCaller,
        client: Option<ClientAddress>,
    ) -> Result<Response, ForwardError> {
        if let Some(call) = forwarded.target.node_call() {
            return Ok(Box::pin(self.rpc.handle_datacenter(call, &forwarded, caller, client)).await?.into_response());
        }
        // The query keeps `dc`, which names this datacenter: a redirect must lead here again.
        let mut request = forwarded.to_request()?.map(Body::from);
        drop(forwarded);
        // Keep the address, so that each datacenter counts as a separate client.
        if let Some(client) = client {
            request.extensions_mut().insert(client);
        }
        let Ok(response) = self.api.clone().oneshot(request).await;
        Ok(response)
    }
}

impl PeerClaims {
    fn read(headers: &HeaderMap) -> Self {
        Self {
            via: request::read_via(headers),
            to_cluster: header_text(headers, &TO_CLUSTER_HEADER).map(str::to_owned),
            is_marked_restricted: headers.contains_key(RESTRICTED_HEADER),
        }
    }
}

async fn handle_request(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let peer = request.extensions().get::<PeerIdentity>().cloned();
    let result = gateway.handle(peer.as_ref(), request).await;
    let mut response = result.unwrap_or_else(|failure| {
        let from = peer.map(|peer| peer.datacenter.to_string());
        tracing::debug!(?from, error = %failure, "failed to serve request from another datacenter");
        let response = match failure {
            ForwardError::NotFederated { .. } => failure.to_unfederated_peer(),
            _ => failure.to_peer(),
        };
        response.into_response()
    });

    gateway.rpc.add_leader_hint(&mut response);
    if let Ok(own) = HeaderValue::from_str(gateway.own.as_str()) {
        response.headers_mut().insert(FROM_HEADER, own);
    }
    response
}

/// Returns whether other datacenters may call a target: the API except agent endpoints, and read-only node calls.
fn is_open(target: &RequestTarget) -> bool {
    match target {
        RequestTarget::Api(path) => !path.routed().starts_with(AGENT_PREFIX),
        RequestTarget::Call(call) => call.local_reason().is_none(),
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn forbidden(text: String) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, text)
}
