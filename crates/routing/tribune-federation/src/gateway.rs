//! Serves requests from other datacenters, as permitted by their certificates.
//!
//! ```text
//!  peer cert ─▶ a server ─▶ of a member cluster ─▶ matches via header ─▶ not in a loop ─▶ local: serve
//!                                                                                      └─▶ remote: relay once
//! ```
//!
//! Link calls are how a datacenter becomes a member, so they need only the certificate. A restricted datacenter is
//! served through `restriction`. If the token has stayed in the calling datacenter, discovery runs with its rules
//! (`standing`), and anything else with the anonymous token (`anonymous_fallback`).

mod anonymous_fallback;
mod request_limits;
mod restriction;
mod standing;

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tower::ServiceExt;
use tracing::debug;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_api::request_token::find_host_tokens;
use tribune_api::routes::WanExposure;
use tribune_core::acl::{Access, Resource};
use tribune_core::fair_share::ShareHolder;
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_core::{Authority, AuthorizeError, DatacenterName, Topic};
use tribune_net::{ClientAddress, PeerIdentity, PeerRole, UploadRest, mark_leaderless};
use tribune_rpc::calls::{CallRequest, decode_message, leaderless_error};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::origin_header::accept_reported_origin;
use tribune_rpc::forward::request::{
    self, CLUSTER_HEADER, DEFAULT_TOKEN_HEADER, DELTA_BASE_HEADER, FROM_HEADER, ForwardedRequest, INFLATES_HEADER,
    RequestKind, TO_CLUSTER_HEADER,
};
use tribune_rpc::forward::target::RequestTarget;
use tribune_rpc::{NodeCall, NodeCaller};
use tribune_rpc_server::{RpcService, call_kind, relay_refusal, result_response};

use crate::acl_replication::{AclSource, AdmissionWriter};
use crate::exit::copy_headers;
use crate::feed::{FeedRequest, FeedSource};
use crate::forwarder::Forwarder;
use crate::gateway::request_limits::GatewayLimits;
use crate::gateway::restriction::{ExportFilter, RestrictedAccess};
use crate::gateway::standing::RequestSender;
use crate::kv_replication::KvCopyRequest;
use crate::remote_caller::{RESTRICTED_HEADER, RemoteCaller};
use crate::withheld_token::{WITHHELD_HEADER, WithheldToken};

/// The entry point for requests from other datacenters, in front of the local HTTP service.
pub struct Gateway {
    api: Router,
    own: DatacenterName,
    forwarder: Forwarder,
    rpc: RpcService,
    acls: AclSource,
    limits: GatewayLimits,
    exports: ExportFilter,
}

/// The internal headers of a request, which are stripped when it is collected.
struct PeerClaims {
    via: Vec<String>,
    to_cluster: Option<ClusterId>,
    is_marked_restricted: bool,
}

impl Gateway {
    /// Creates the gateway of datacenter `own`. `api` serves `/v1/…` locally, `rpc` serves node calls, and
    /// `forwarder` relays requests for other datacenters.
    pub fn new(own: DatacenterName, api: Router, rpc: RpcService, forwarder: Forwarder) -> Self {
        let acls = AclSource::new(own.clone(), rpc.authorizer().clone(), rpc.catalog().clone());
        let exports = ExportFilter::new(forwarder.catalog().clone());
        Self { api, own, forwarder, rpc, acls, limits: GatewayLimits::default(), exports }
    }

    /// Sets the configured primary datacenter. The gateway rejects replication requests while the local datacenter is
    /// not the primary.
    #[must_use]
    pub fn with_primary(mut self, primary: DatacenterName) -> Self {
        self.acls.configured_primary = primary;
        self
    }

    /// Records the admission of datacenters that present a replication token, so that the other datacenters trust them
    /// too.
    #[must_use]
    pub fn with_admission_writer(mut self, writer: Arc<dyn AdmissionWriter>) -> Self {
        self.acls.admission_writer = Some(writer);
        self
    }

    /// Returns the router that serves all paths.
    pub fn into_router(self) -> Router {
        Router::new().fallback(handle_request).with_state(Arc::new(self))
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

        // The token of a host counts only with the certificate of that host. Any server may have seen it.
        if !find_host_tokens(request.uri().query(), request.headers()).is_empty() {
            return Err(ForwardError::UnknownToken(AuthorizeError::UnknownToken.to_string()));
        }

        let target = RequestTarget::from_path(request.uri().path());
        let call = target.as_ref().and_then(RequestTarget::node_call);
        let outsider = if *from == self.own { NodeCaller::OwnGateway } else { NodeCaller::Stranger };
        // A link call is how a datacenter becomes a member, so it comes before the check of membership.
        if let Some(call) = call
            && call.allows(outsider)
        {
            return Box::pin(self.handle_unrouted(from, call, request)).await;
        }

        self.require_member(from, call, request.headers())?;
        let claims = PeerClaims::read(request.headers());
        self.check_via(from, &claims.via)?;
        let caller = RemoteCaller::new(&claims.via, self.forwarder.topology().clone())?;
        if let Some(response) = self.divert(from, &caller, &claims, call)? {
            return Ok(response);
        }

        let is_allowed = |target: &RequestTarget| match target {
            RequestTarget::Api(path) => path.route().wan != WanExposure::Closed,
            RequestTarget::Call(call) => call.allows(NodeCaller::Datacenter(caller.trust())),
        };
        if let Some(target) = target
            && is_allowed(&target)
        {
            return self.handle_member(from, &caller, &claims, target, request).await;
        }

        // The request is refused. Tell the caller whether more trust would change that.
        if caller.is_restricted() {
            return Err(RestrictedAccess::denial(caller.origin()));
        }
        if let Some(call) = call
            && call.allows(NodeCaller::Datacenter(DatacenterTrust::Trusted))
        {
            return Err(forbidden(format!("datacenter {} has not been added", caller.origin())));
        }
        // An error would be logged with its text, and a path can hold a secret.
        debug!(%from, ?call, "refusing a request because its route is not available to other datacenters");
        let refusal = forbidden(format!("{} is not available to other datacenters", request.uri().path()));
        Ok(refusal.to_peer().into_response())
    }

    /// Responds with "no leader" while this server has no state. Everyone counts as restricted then, and must not take
    /// a denial for the answer of this datacenter.
    fn refuse_without_state(&self, call: Option<NodeCall>) -> Result<Option<Response>, ForwardError> {
        if self.forwarder.catalog().cached(&Topic::Federation, &Authority::Unrestricted).is_some() {
            return Ok(None);
        }
        let response = match call {
            // These report the missing state themselves.
            Some(NodeCall::Ping | NodeCall::Feed | NodeCall::AclCopy | NodeCall::KvCopy) => return Ok(None),
            Some(NodeCall::Lookup) => result_response(Err::<(), _>(leaderless_error()))?,
            _ => mark_leaderless(ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER).to_peer()),
        };
        Ok(Some(response.into_response()))
    }

    /// Serves a link call, which is never relayed, and which strangers and servers of this datacenter may make.
    async fn handle_unrouted(
        &self,
        from: &DatacenterName,
        call: NodeCall,
        request: Request,
    ) -> Result<Response, ForwardError> {
        let _permit = self.limits.acquire_internal(from)?;
        let is_relayed = request::read_via(request.headers()).len() > 1;
        let forwarded = request::collect_request(RequestTarget::Call(call), request).await?;
        if is_relayed || forwarded.query.datacenter().is_some_and(|name| name != self.own.as_str()) {
            return Err(relay_refusal(call));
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

    /// Checks that the via path ends with the peer, and has no loop.
    fn check_via(&self, from: &DatacenterName, via: &[String]) -> Result<(), ForwardError> {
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
        Ok(())
    }

    /// Returns the datacenter to relay to, or `None` if the request is for this one.
    fn choose_route(
        &self,
        caller: &RemoteCaller,
        forwarded: &ForwardedRequest,
    ) -> Result<Option<DatacenterName>, ForwardError> {
        let Some(named) = forwarded.query.datacenter().map(str::to_lowercase) else {
            return Ok(None);
        };
        match DatacenterName::new(named) {
            Ok(datacenter) if datacenter == self.own => Ok(None),
            // Relay only once: a second relay would know less than the calling datacenter.
            Ok(datacenter) if caller.via.len() > 1 => {
                debug!(dc = %datacenter, "refusing to relay a request that has already been relayed");
                Err(ForwardError::Unreachable)
            }
            Ok(datacenter) => Ok(Some(datacenter)),
            Err(_) if caller.is_restricted() => Err(RestrictedAccess::denial(caller.origin())),
            Err(_) => Err(ForwardError::UnknownDatacenter),
        }
    }

    /// Returns the datacenter whose limits a request counts against: its origin, so that it cannot exhaust its relay's.
    /// Only a trusted relay is believed.
    fn payer(&self, from: &DatacenterName, caller: &RemoteCaller) -> DatacenterName {
        let is_believed = caller.via.len() > 1 && self.forwarder.topology().trust(from) == DatacenterTrust::Trusted;
        if is_believed { caller.origin().clone() } else { from.clone() }
    }

    /// Returns whose share of its datacenter's budget a request takes. An unknown or default token counts as none.
    fn holder(&self, caller: &RemoteCaller, headers: &HeaderMap, client: Option<ClientAddress>) -> ShareHolder {
        let address = client.map_or(Ipv4Addr::UNSPECIFIED.into(), |client| client.0);
        if headers.contains_key(DEFAULT_TOKEN_HEADER) {
            return ShareHolder::anonymous(address);
        }
        if let Some(accessor_hash) = WithheldToken::trusted_accessor_hash(headers, caller.trust()) {
            return ShareHolder::delegated(address, accessor_hash);
        }
        match self.rpc.authorizer().cached(&request::read_token(headers)) {
            Some(authority) => ShareHolder::new(address, &authority),
            None => ShareHolder::anonymous(address),
        }
    }

    /// Checks the permission to restore a snapshot, before the archive is read.
    async fn authorize_restore(&self, headers: &HeaderMap) -> Result<(), ForwardError> {
        let authority =
            self.rpc.authorizer().authorize(&request::read_token(headers)).await.map_err(|error| match error {
                AuthorizeError::UnknownToken => ForwardError::UnknownToken(error.to_string()),
                AuthorizeError::Call(_) => ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
            })?;
        authority.require(Resource::Acl, "", Access::Write).map_err(|denied| ForwardError::Denied(denied.to_string()))
    }

    /// Reads and serves a request within the limits of its datacenter.
    async fn handle_member(
        &self,
        from: &DatacenterName,
        caller: &RemoteCaller,
        claims: &PeerClaims,
        target: RequestTarget,
        mut request: Request,
    ) -> Result<Response, ForwardError> {
        let call = target.node_call();
        let is_internal = call.is_some_and(|call| call.spec().is_internal);
        let client: Option<ClientAddress> = request.extensions().get().copied();
        let payer = self.payer(from, caller);
        let holder = self.holder(caller, request.headers(), client);
        // The permit comes before the body is read, so that the budget also bounds the memory for bodies.
        let mut permit = if is_internal {
            self.limits.acquire_internal(&payer)?
        } else {
            self.limits.acquire_ordinary(&payer, holder, request::announced_bytes(&request))?
        };
        metrics::counter!("tribune.wan.answered", "datacenter" => from.to_string()).increment(1);
        accept_reported_origin(&mut request, &payer);

        // A restricted datacenter may only read, so the body of its API request is never buffered.
        if call.is_none() && caller.is_restricted() {
            if !request.method().is_safe() {
                return Err(RestrictedAccess::denial(caller.origin()));
            }
            *request.body_mut() = Body::empty();
        }
        if target.is_snapshot_restore(request.method()) {
            self.authorize_restore(request.headers()).await?;
        }

        let kept = copy_headers(request.headers(), &[WITHHELD_HEADER, INFLATES_HEADER, DELTA_BASE_HEADER]);
        let mut forwarded = tokio::select! {
            biased;
            collected = request::collect_request(target, request) => collected?.restore_via(&claims.via),
            refusal = permit.evicted(&payer) => return Err(refusal),
        };
        // Collecting strips the internal headers, but a relay passes these on, and they count against the budget.
        forwarded.headers.extend(kept);
        if let Some(call) = call {
            forwarded.kind = wan_call_kind(call, &forwarded.body);
        }
        // A blocking query moves to its own budget, so that its long wait does not hold up ordinary requests.
        if !is_internal && let Some(bytes) = forwarded.blocking_bytes() {
            permit = self.limits.acquire_blocking(&payer, holder, bytes)?;
        }

        // A write that has begun ends by itself. Cutting it short would only hide its outcome from the client.
        let is_write = forwarded.kind == RequestKind::Write;
        let response = tokio::select! {
            biased;
            result = self.relay_or_serve(RequestSender { from, caller, claims, client }, forwarded) => result?,
            refusal = permit.evicted(&payer), if !is_write => return Err(refusal),
        };
        // The feed goes on in the body of its response.
        Ok(if call == Some(NodeCall::Feed) { response.map(|body| permit.hold_during(body)) } else { response })
    }

    /// Returns the response that sends a request to another server or over another route, if it must take one.
    fn divert(
        &self,
        from: &DatacenterName,
        caller: &RemoteCaller,
        claims: &PeerClaims,
        call: Option<NodeCall>,
    ) -> Result<Option<Response>, ForwardError> {
        if caller.is_restricted()
            && let Some(response) = self.refuse_without_state(call)?
        {
            debug!(%from, "refusing a request because this server has no state to decide the trust with");
            return Ok(Some(response));
        }
        let Some(failure) = self.reject_relayed(from, caller, claims) else { return Ok(None) };
        debug!(relay = %from, error = %failure, "telling a relayed request to take another route");
        // The request was not processed, and the relay's own requests are unaffected.
        Ok(Some(failure.to_peer_as_unreachable().into_response()))
    }

    /// Returns why a relayed request must take another route. If only the relay restricts the origin, a narrower
    /// response would replace what the origin has cached, and look as if the rest did not exist.
    fn reject_relayed(
        &self,
        from: &DatacenterName,
        caller: &RemoteCaller,
        claims: &PeerClaims,
    ) -> Option<ForwardError> {
        if caller.via.len() == 1 {
            return None;
        }
        let topology = self.forwarder.topology();
        let origin = caller.origin();
        if topology.trust(from) == DatacenterTrust::Restricted {
            return Some(forbidden(format!("datacenter {from} is restricted, and cannot relay")));
        }
        if topology.route(origin).is_err() {
            return Some(self.not_federated(origin));
        }
        if claims.is_marked_restricted && !caller.is_restricted() {
            return Some(forbidden(format!(
                "datacenter {origin} is restricted in {from}, but not yet in {}",
                self.own
            )));
        }
        None
    }

    /// Passes a request on to the third datacenter that it names.
    async fn relay(
        &self,
        datacenter: &DatacenterName,
        mut forwarded: ForwardedRequest,
        caller: &RemoteCaller,
        claims: &PeerClaims,
        client: Option<ClientAddress>,
    ) -> Result<Response, ForwardError> {
        let call = forwarded.target.node_call();
        let kind = forwarded.kind;
        let holder = self.holder(caller, &forwarded.headers, client);
        let was_restricted = caller.is_restricted();
        if was_restricted && RestrictedAccess::of(&forwarded, datacenter) == RestrictedAccess::Denied {
            return Err(RestrictedAccess::denial(caller.origin()));
        }
        if let Some(call) = call
            && !call.spec().is_relayed
        {
            return Err(relay_refusal(call));
        }

        let route = self.forwarder.topology().route(datacenter)?;
        if let Some(wanted) = &claims.to_cluster {
            if let Some(known) = &route.cluster
                && !known.stands_for(wanted)
            {
                debug!(dc = %datacenter, "refusing to relay because the caller means another cluster of that name");
                return Err(ForwardError::Unreachable);
            }
            // Internal headers were stripped on arrival, and the destination checks this one too.
            if let Ok(wanted) = HeaderValue::from_str(&wanted.0) {
                forwarded.headers.insert(TO_CLUSTER_HEADER, wanted);
            }
        }

        if was_restricted {
            forwarded.headers.insert(RESTRICTED_HEADER, HeaderValue::from_static("1"));
        }
        debug!(from = %caller.origin(), dc = %datacenter, "relaying a request because it names a third datacenter");
        let response = self.forwarder.relay(datacenter, forwarded).await?;
        let charged = self.limits.charge_relayed(caller.origin(), holder, call, response);
        Ok(charged.map_err(|refusal| interruption(kind, refusal))?.into_response())
    }

    /// Passes a request to its handler. `delegated` replaces a token that was withheld.
    async fn serve(
        &self,
        forwarded: ForwardedRequest,
        caller: &RemoteCaller,
        client: Option<ClientAddress>,
        delegated: Option<Authority>,
    ) -> Result<Response, ForwardError> {
        if let Some(call) = forwarded.target.node_call() {
            return Box::pin(self.serve_call(call, &forwarded, caller, client, delegated)).await;
        }
        let route = forwarded.target.route();
        // The query keeps `dc`, which names this datacenter: a redirect must lead here again.
        let mut request = UploadRest::rejoin(forwarded.into_request()?).map(Body::new);
        request.extensions_mut().insert(route);
        // Keep the address, so that each datacenter counts as a separate client.
        if let Some(client) = client {
            request.extensions_mut().insert(client);
        }
        if let Some(delegated) = delegated {
            request.extensions_mut().insert(delegated);
        }
        let Ok(response) = self.api.clone().oneshot(request).await;
        Ok(response)
    }

    /// Serves the calls that only datacenters make, and leaves the others to the service that agents call too.
    async fn serve_call(
        &self,
        call: NodeCall,
        forwarded: &ForwardedRequest,
        caller: &RemoteCaller,
        client: Option<ClientAddress>,
        delegated: Option<Authority>,
    ) -> Result<Response, ForwardError> {
        let response = match call {
            NodeCall::AclCopy => self.acls.handle_acl_copy(forwarded, &caller.via).await?,
            NodeCall::AclVersion => self.acls.handle_acl_version().await?,
            NodeCall::RootReport => self.acls.handle_root_report(caller.origin(), &forwarded.body).await?,
            NodeCall::KvCopy => self.forwarder.handle_kv_copy(&forwarded.body, caller).await?,
            NodeCall::Feed => {
                let feed = FeedSource {
                    rpc: self.rpc.clone(),
                    own: self.own.clone(),
                    configured_primary: self.acls.configured_primary.clone(),
                    topology: self.forwarder.topology().clone(),
                };
                feed.handle_feed(&forwarded.body, caller, client).await?
            }
            call => self.rpc.handle_datacenter(call, forwarded, delegated).await?,
        };
        Ok(response.into_response())
    }
}

impl PeerClaims {
    fn read(headers: &HeaderMap) -> Self {
        Self {
            via: request::read_via(headers),
            to_cluster: header_text(headers, &TO_CLUSTER_HEADER).map(|id| ClusterId(id.into())),
            is_marked_restricted: headers.contains_key(RESTRICTED_HEADER),
        }
    }
}

async fn handle_request(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let peer = request.extensions().get::<PeerIdentity>().cloned();
    let result = gateway.handle(peer.as_ref(), request).await;
    let mut response = match result {
        Ok(response) => response,
        Err(failure) => {
            debug!(
                from = peer.as_ref().map(|peer| peer.datacenter.as_str()),
                error = %failure,
                "failed to serve request from another datacenter"
            );
            match failure {
                ForwardError::NotFederated { .. } => failure.to_unfederated_peer().into_response(),
                _ => failure.to_peer().into_response(),
            }
        }
    };

    // With these, the caller prefers a server that has a leader, and learns which relay has responded.
    gateway.rpc.add_leader_hint(&mut response);
    if let Ok(own) = HeaderValue::from_str(gateway.own.as_str()) {
        response.headers_mut().insert(FROM_HEADER, own);
    }
    response
}

/// Returns the kind of a call from another datacenter, including its maximum wait.
fn wan_call_kind(call: NodeCall, body: &[u8]) -> RequestKind {
    match call {
        NodeCall::Feed => call.kind(decode_message::<FeedRequest>(body).ok().and_then(|request| request.wait())),
        NodeCall::KvCopy => call.kind(decode_message::<KvCopyRequest>(body).ok().and_then(|request| request.wait())),
        _ => call_kind(call, body),
    }
}

/// Returns the error for a request that exceeds a limit after it may have been processed.
fn interruption(kind: RequestKind, refusal: ForwardError) -> ForwardError {
    if kind == RequestKind::Write { ForwardError::OutcomeUnknown(refusal.to_string()) } else { refusal }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn forbidden(text: String) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, text)
}
