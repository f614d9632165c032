//! The service on the port between datacenters, which runs the gateway on the request runtime.

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use http::StatusCode;
use tokio::runtime::Handle;
use tower::ServiceExt;
use tribune_core::check::PROBE_HEADER;
use tribune_federation::Gateway;
use tribune_net::PeerIdentity;
use tribune_rpc::NodeCall;
use tribune_takeover::WanGate;

use crate::listeners::request_drain::RequestDrain;
use crate::runtimes::run_on;
use crate::server::enrollment_service::{EnrollmentPort, EnrollmentService};
use crate::server::rpc_server::RpcRefusal;

#[derive(Clone)]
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
    Router::new().fallback(pass_gate).layer(from_fn(refuse_health_checks)).with_state(service)
}

/// Rejects health checks, because they present this host's certificate and their targets are user-defined.
async fn refuse_health_checks(request: Request, next: Next) -> Result<Response, RpcRefusal> {
    match request.headers().contains_key(PROBE_HEADER) {
        true => Err((StatusCode::FORBIDDEN, "health checks are not served on ports between nodes".to_owned())),
        false => Ok(next.run(request).await),
    }
}

async fn pass_gate(State(service): State<WanService>, request: Request) -> Response {
    if !service.gate.is_migrating() {
        return handle_on_request_runtime(service, request).await;
    }
    let gate = service.gate.clone();
    let call = NodeCall::from_path(request.uri().path());
    gate.serve(call, Box::pin(handle_on_request_runtime(service, request))).await
}

async fn handle_on_request_runtime(service: WanService, request: Request) -> Response {
    let call =
        NodeCall::from_path(request.uri().path()).filter(|_| request.extensions().get::<PeerIdentity>().is_none());
    if let Some(call @ (NodeCall::Authorities | NodeCall::Enroll)) = call {
        let enrollment = service.enrollment;
        let enrolling = async move { enrollment.respond(call, EnrollmentPort::Wan, request).await };
        return run_on(&service.request_runtime, Box::pin(enrolling)).await.into_response();
    }

    let write = service.drain.track(&request);
    let response = run_on(&service.request_runtime, service.gateway.oneshot(request));
    service.drain.serve_node(write, pin!(response.map(IntoResponse::into_response))).await
}
