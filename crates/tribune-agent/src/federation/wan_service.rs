//! The service on the port between datacenters: the gateway, and gossip with servers of older versions.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use http::StatusCode;
use tokio::runtime::Handle;
use tower::ServiceExt;
use tribune_core::check::PROBE_HEADER;
use tribune_gossip::{EXCHANGE_BYTES_MAX, GossipPool};
use tribune_net::PeerIdentity;
use tribune_remote::{Gateway, RpcService};

use super::{Federation, GOSSIP_EXCHANGE_PATH, GOSSIP_PACKET_PATH, GossipBridge};
use crate::listeners::http_frontend::HttpFrontend;
use crate::runtimes::run_on;
use crate::server::rpc_server::{RpcRefusal, read_body};

/// Timeout for receiving a gossip message body.
const GOSSIP_BODY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct WanService {
    gossip: Arc<GossipBridge>,
    gateway: Router,
    /// The runtime that serves everything except gossip.
    request_runtime: Handle,
}

/// Builds the WAN port's router.
pub(crate) fn wan_router(frontend: HttpFrontend, rpc_service: RpcService, federation: &Federation) -> Router {
    let own = federation.own_datacenter.clone();
    let forwarder = federation.forwarder.clone();
    let service = WanService {
        gossip: federation.gossip.clone(),
        gateway: Gateway::router(own, frontend.for_datacenters().into_router(), rpc_service, forwarder),
        request_runtime: federation.request_runtime.clone(),
    };
    Router::new()
        .route(GOSSIP_PACKET_PATH, any(receive_packet))
        .route(GOSSIP_EXCHANGE_PATH, any(answer_exchange))
        .fallback(answer_on_request_runtime)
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

/// Returns the pool and the body of a gossip request, if its sender may gossip.
async fn read_gossip(service: &WanService, request: Request) -> Result<(GossipPool, Bytes), RpcRefusal> {
    let caller = request.extensions().get::<PeerIdentity>().map(|peer| peer.datacenter.clone());
    let caller = caller.ok_or_else(|| (StatusCode::FORBIDDEN, "gossip requires a server certificate".to_owned()))?;
    let pool = service.gossip.pool_for(&caller).await.map_err(|why| (StatusCode::FORBIDDEN, why))?;
    Ok((pool, read_body(request, EXCHANGE_BYTES_MAX, GOSSIP_BODY_TIMEOUT).await?))
}

async fn receive_packet(State(service): State<WanService>, request: Request) -> Result<(), RpcRefusal> {
    let (pool, packet) = read_gossip(&service, request).await?;
    pool.receive_packet(&packet);
    Ok(())
}

async fn answer_exchange(State(service): State<WanService>, request: Request) -> Result<Bytes, RpcRefusal> {
    let (pool, body) = read_gossip(&service, request).await?;
    Ok(pool.receive_request(body).await)
}

async fn answer_on_request_runtime(State(service): State<WanService>, request: Request) -> Response {
    let Ok(response) = run_on(&service.request_runtime, service.gateway.oneshot(request)).await;
    response
}
