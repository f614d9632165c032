//! The service on the port between datacenters, which runs the gateway on the request runtime.

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use http::StatusCode;
use tokio::runtime::Handle;
use tower::ServiceExt;
use tracing::debug;
use tribune_federation::Gateway;
use tribune_net::PeerIdentity;
use tribune_rpc::NodeCall;
use tribune_takeover::WanGate;

use crate::identity::hosts::enrollment_service::{EnrollmentPort, EnrollmentService};
use crate::listeners::request_drain::{RequestDrain, turn_away};
use crate::runtimes::run_on;
use crate::server::rpc_server::PROBE;

struct WanService {
    drain: RequestDrain,
    gateway: Router,
    gate: WanGate,
    enrollment: Arc<EnrollmentService>,
    request_runtime: Handle,
}

/// Builds the WAN port's router.
pub(crate) fn wan_router(
    gateway: Gateway,
    gate: WanGate,
    drain: RequestDrain,
    enrollment: Arc<EnrollmentService>,
    request_runtime: Handle,
) -> Router {
    let service = WanService { drain, gateway: gateway.into_router(), gate, enrollment, request_runtime };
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

    // The caller stops trusting an expelled server at any moment, which would leave the outcome of a write unknown.
    if call.is_none() && service.enrollment.replica.is_dismissed() {
        debug!("turning a request from another datacenter away because this server is no longer enrolled");
        return turn_away("this server is no longer enrolled");
    }

    let write = service.drain.track(&request);
    let response = run_on(&service.request_runtime, Box::pin(service.gateway.clone().oneshot(request)));
    service.drain.serve_node(write, pin!(response.map(IntoResponse::into_response))).await
}
