//! The service on the port between datacenters, which runs the gateway on the request runtime.

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use http::{Method, StatusCode};
use tokio::runtime::Handle;
use tower::ServiceExt;
use tracing::debug;
use tribune_federation::Gateway;
use tribune_net::{PeerIdentity, PeerRole};
use tribune_rpc::NodeCall;
use tribune_takeover::{TakeoverCoordinator, WanGate};

use crate::identity::hosts::enrollment_service::{EnrollmentPort, EnrollmentService};
use crate::listeners::request_drain::{RequestDrain, turn_away};
use crate::rpc_message::{RpcRefusal, encode_message, read_message};
use crate::runtimes::run_on;
use crate::server::rpc_server::PROBE;

struct WanService {
    drain: RequestDrain,
    gateway: Router,
    gate: WanGate,
    enrollment: Arc<EnrollmentService>,
    takeover: Arc<TakeoverCoordinator>,
    request_runtime: Handle,
}

/// Builds the WAN port's router.
pub(crate) fn wan_router(
    gateway: Gateway,
    gate: WanGate,
    drain: RequestDrain,
    enrollment: Arc<EnrollmentService>,
    takeover: Arc<TakeoverCoordinator>,
    request_runtime: Handle,
) -> Router {
    let service = WanService { drain, gateway: gateway.into_router(), gate, enrollment, takeover, request_runtime };
    Router::new().fallback(pass_gate).with_state(Arc::new(service))
}

async fn pass_gate(State(service): State<Arc<WanService>>, request: Request) -> Response {
    // Health checks present this host's certificate, and their targets are user-defined.
    if request.headers().contains_key(PROBE) {
        return (StatusCode::FORBIDDEN, "health checks are not served on ports between nodes").into_response();
    }
    if !service.gate.is_migrating() {
        return handle_on_request_runtime(service, request).await;
    }
    let gate = service.gate.clone();
    let call = NodeCall::from_path(request.uri().path());
    gate.serve(call, Box::pin(handle_on_request_runtime(service, request))).await
}

async fn handle_on_request_runtime(service: Arc<WanService>, request: Request) -> Response {
    let call = NodeCall::from_path(request.uri().path());
    let is_anonymous = request.extensions().get::<PeerIdentity>().is_none();
    if let Some(call @ (NodeCall::Authorities | NodeCall::Enroll | NodeCall::ConfirmEnrollment)) = call
        && is_anonymous
    {
        let enrollment = Arc::clone(&service.enrollment);
        let enrolling = async move { enrollment.respond(call, EnrollmentPort::Wan, request).await };
        return run_on(&service.request_runtime, Box::pin(enrolling)).await.into_response();
    }

    if call == Some(NodeCall::TakeoverSite) {
        let serving = Box::pin(serve_takeover(Arc::clone(&service.takeover), request));
        return run_on(&service.request_runtime, serving).await.into_response();
    }

    // The caller stops trusting an expelled server at any moment, which would leave the outcome of a write unknown.
    if call.is_none() && service.enrollment.replica.is_dismissed() {
        debug!("turning a request from another datacenter away because this server is no longer enrolled");
        return turn_away("this server is no longer enrolled");
    }

    let write = service.drain.track(&request);
    let response = run_on(&service.request_runtime, Box::pin(service.gateway.clone().oneshot(request)));
    service.drain.serve_node(write, pin!(response.map(IntoResponse::into_response))).await
}

/// Serves a call that coordinates a migration, for which the datacenters need not have linked.
async fn serve_takeover(takeover: Arc<TakeoverCoordinator>, request: Request) -> Result<Vec<u8>, RpcRefusal> {
    let peer = request.extensions().get::<PeerIdentity>().filter(|peer| peer.role == PeerRole::Server);
    let Some(from) = peer.map(|peer| peer.datacenter.clone()) else {
        return Err((StatusCode::FORBIDDEN, "this call requires the client certificate of a server".to_owned()));
    };
    if request.method() != Method::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "calls between nodes must use POST".to_owned()));
    }
    let message = read_message(NodeCall::TakeoverSite, request).await?;
    encode_message(&takeover.handle_site_call(from, message).await)
}
