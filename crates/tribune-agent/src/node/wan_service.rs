//! The service on the port between datacenters: gossip goes to the pool, everything else through the gateway.

use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use http::StatusCode;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tower::ServiceExt;
use tribune_core::DatacenterName;
use tribune_core::check::PROBE_HEADER;
use tribune_gossip::{EXCHANGE_BYTES_MAX, GossipPool};
use tribune_net::PeerIdentity;
use tribune_remote::{Gateway, RpcService};

use super::federation::{Federation, GOSSIP_EXCHANGE_PATH, GOSSIP_PACKET_PATH};
use super::http_frontend::HttpFrontend;
use super::reverse_tunnels::LastContacts;
use super::rpc_server::{RpcRefusal, read_body};
use crate::runtimes::run_on;

/// Timeout for receiving a gossip message body.
const GOSSIP_BODY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct WanService {
    pool: GossipPool,
    gateway: Router,
    /// The runtime that serves everything except gossip.
    request_runtime: Handle,
}

/// Builds the WAN port's router, which records the last contact from each datacenter.
pub(crate) fn wan_router(
    own: DatacenterName,
    frontend: HttpFrontend,
    rpc_service: RpcService,
    federation: &Federation,
    last_contacts: LastContacts,
) -> Router {
    let forwarder = federation.forwarder.clone();
    let service = WanService {
        pool: federation.pool.clone(),
        gateway: Gateway::router(own, frontend.for_nodes().into_router(), rpc_service, forwarder),
        request_runtime: federation.request_runtime.clone(),
    };
    Router::new()
        .route(GOSSIP_PACKET_PATH, any(receive_packet))
        .route(GOSSIP_EXCHANGE_PATH, any(answer_exchange))
        .fallback(answer_on_request_runtime)
        .layer(from_fn_with_state(last_contacts, record_contact))
        .layer(from_fn(refuse_health_checks))
        .with_state(service)
}

/// Rejects health checks, because they present this host's certificate and their targets are user-defined.
async fn refuse_health_checks(request: Request, next: Next) -> Result<Response, RpcRefusal> {
    match request.headers().contains_key(PROBE_HEADER) {
        true => Err((StatusCode::FORBIDDEN, "health checks are not served on ports between nodes".to_owned())),
        false => Ok(next.run(request).await),
    }
}

async fn record_contact(State(last_contacts): State<LastContacts>, request: Request, next: Next) -> Response {
    if let Some(peer) = request.extensions().get::<PeerIdentity>() {
        last_contacts.lock().insert(peer.datacenter.clone(), Instant::now());
    }
    next.run(request).await
}

async fn receive_packet(State(service): State<WanService>, request: Request) -> Result<(), RpcRefusal> {
    let packet = read_body(request, EXCHANGE_BYTES_MAX, GOSSIP_BODY_TIMEOUT).await?;
    service.pool.receive_packet(&packet);
    Ok(())
}

async fn answer_exchange(State(service): State<WanService>, request: Request) -> Result<Bytes, RpcRefusal> {
    let body = read_body(request, EXCHANGE_BYTES_MAX, GOSSIP_BODY_TIMEOUT).await?;
    Ok(service.pool.receive_request(body).await)
}

async fn answer_on_request_runtime(State(service): State<WanService>, request: Request) -> Response {
    let Ok(response) = run_on(&service.request_runtime, service.gateway.oneshot(request)).await;
    response
}
