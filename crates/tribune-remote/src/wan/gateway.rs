//! Serves requests from other datacenters, as permitted by their certificates.
//!
//! ```text
//!  peer cert ─▶ a server ─▶ of a known datacenter ─▶ matches via header ─▶ not in a loop ─▶ local: serve
//!                                                                                        └─▶ remote: relay once
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tower::ServiceExt;
use tribune_core::DatacenterName;
use tribune_net::{ClientAddress, PeerIdentity, PeerRole};

use crate::forward::error::ForwardError;
use crate::forward::origin_header::accept_origin;
use crate::forward::request::{self, FROM_HEADER, ForwardedRequest};
use crate::forward::target::RequestTarget;
use crate::rpc::{RpcService, call_kind};
use crate::wan::forwarder::Forwarder;

/// Maximum number of concurrent requests per remote datacenter, including blocking queries.
const REQUESTS_MAX: usize = 4096;
/// Prefix of agent-local endpoints.
const AGENT_PREFIX: &str = "/v1/agent/";

/// The entry point for requests from other datacenters, in front of the local HTTP service.
pub struct Gateway {
    api: Router,
    own: DatacenterName,
    forwarder: Forwarder,
    rpc: RpcService,
    request_permits: Mutex<HashMap<DatacenterName, Arc<Semaphore>>>,
}

impl Gateway {
    /// Builds the gateway router of datacenter `own`. `api` serves `/v1/…` locally, `rpc` serves node calls, and
    /// `forwarder` relays requests for other datacenters.
    pub fn router(own: DatacenterName, api: Router, rpc: RpcService, forwarder: Forwarder) -> Router {
        let gateway = Self { api, own, forwarder, rpc, request_permits: Mutex::default() };
        Router::new().fallback(answer_request).with_state(Arc::new(gateway))
    }

    /// Checks that the peer is a server of a known remote datacenter, and returns that datacenter.
    fn authorize_peer(&self, peer: Option<&PeerIdentity>) -> Result<DatacenterName, ForwardError> {
        let forbidden = |text: String| ForwardError::refused(StatusCode::FORBIDDEN, text);
        let Some(peer) = peer else {
            return Err(forbidden("requests from other datacenters require TLS with a client certificate".to_owned()));
        };
        let from = &peer.datacenter;
        if peer.role != PeerRole::Server {
            return Err(forbidden(format!(
                "a client certificate cannot act for datacenter {from}: send the request through one of its servers"
            )));
        }
        if *from == self.own {
            return Err(forbidden(format!(
                "the caller is also in {from}; if two datacenters have the same name, give one of them a new \
                 name (`datacenter`) and new certificates"
            )));
        }
        if !self.forwarder.datacenters().contains(from) {
            return Err(ForwardError::NotFederated { from: from.clone(), there: self.own.clone() });
        }
        Ok(from.clone())
    }

    /// Acquires a permit for one request from that datacenter.
    fn request_permit(&self, from: &DatacenterName) -> Result<OwnedSemaphorePermit, ForwardError> {
        let places = {
            let mut places = self.request_permits.lock();
            places.entry(from.clone()).or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX))).clone()
        };
        places.try_acquire_owned().map_err(|_| {
            metrics::counter!("tribune.wan.refused", "datacenter" => from.to_string()).increment(1);
            let text = format!(
                "datacenter {from} has more than {REQUESTS_MAX} requests in flight here; retry shortly, or use \
                 ?cached"
            );
            ForwardError::refused(StatusCode::TOO_MANY_REQUESTS, text)
        })
    }

    /// Validates the via path. Returns the datacenter to relay to, or `None` if the request is for this one.
    fn choose_route(
        &self,
        from: &DatacenterName,
        via: &[String],
        forwarded: &ForwardedRequest,
    ) -> Result<Option<DatacenterName>, ForwardError> {
        let forbidden = |text: String| ForwardError::refused(StatusCode::FORBIDDEN, text);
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

    async fn answer_peer(&self, from: &DatacenterName, mut request: Request) -> Result<Response, ForwardError> {
        let _permit = self.request_permit(from)?;
        metrics::counter!("tribune.wan.answered", "datacenter" => from.to_string()).increment(1);
        let via = request::read_via(request.headers());
        let target = parse_open_target(request.uri().path())?;
        let call = target.node_call();
        accept_origin(&mut request);
        let client: Option<ClientAddress> = request.extensions().get().copied();
        let mut forwarded = request::collect_request(target, request).await?;
        let relayed_to = self.choose_route(from, &via, &forwarded)?;
        if let Some(call) = call {
            forwarded.kind = call_kind(call, &forwarded.body);
        }
        match (relayed_to, call) {
            (Some(datacenter), _) => {
                let forwarded = forwarded.restore_via(&via);
                Ok(self.forwarder.relay(&datacenter, forwarded).await?.into_response())
            }
            (None, Some(call)) => Ok(self.rpc.answer_datacenter(call, &forwarded, &via).await?.into_response()),
            (None, None) => {
                // The query keeps `dc`, which names this datacenter: a redirect must lead here again.
                let mut request = forwarded.restore_via(&via).to_request()?.map(Body::from);
                // Keep the address, so that each datacenter counts as a separate client.
                if let Some(client) = client {
                    request.extensions_mut().insert(client);
                }
                let Ok(response) = self.api.clone().oneshot(request).await;
                Ok(response)
            }
        }
    }
}

async fn answer_request(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let peer = request.extensions().get::<PeerIdentity>().cloned();
    let answered = match gateway.authorize_peer(peer.as_ref()) {
        Ok(from) => gateway.answer_peer(&from, request).await,
        Err(failure) => Err(failure),
    };
    let mut response = answered.unwrap_or_else(|failure| {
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

/// Parses a target that other datacenters may call: the API except agent endpoints, and read-only node calls.
fn parse_open_target(path: &str) -> Result<RequestTarget, ForwardError> {
    let is_open = |target: &RequestTarget| match target {
        RequestTarget::Api(path) => !path.routed().starts_with(AGENT_PREFIX),
        RequestTarget::Call(call) => call.local_reason().is_none(),
    };
    RequestTarget::from_path(path).filter(is_open).ok_or_else(|| {
        ForwardError::refused(StatusCode::FORBIDDEN, format!("{path} is not available to other datacenters"))
    })
}
