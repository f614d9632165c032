//! `/v1/tribune/live` and `/v1/tribune/ready`, for orchestrators and load balancers. The agent that receives a probe
//! always answers it, and requires no token.
//!
//! ```text
//!   starting ── has caught up, or has reached a server ──▶ ready ── shutdown begins ──▶ stopping
//! ```
//!
//! A node stays ready when it loses its leader. Stale reads and DNS still work then, and a Service must not lose all of
//! its endpoints at once.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header::ALLOW;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tribune_api::routes::{ApiRoute, RouteKind};

const STOPPING: &str = "shutting down";

/// Whether this node should receive requests. Clones share the state.
#[derive(Clone)]
pub(crate) struct NodeReadiness {
    /// The reason if it should not.
    state: Arc<Mutex<Result<(), &'static str>>>,
}

impl Default for NodeReadiness {
    fn default() -> Self {
        Self { state: Arc::new(Mutex::new(Err("starting"))) }
    }
}

impl NodeReadiness {
    /// Returns the response if the request is a probe.
    pub(crate) fn handle_probe(&self, route: &ApiRoute, request: &Request) -> Option<Response> {
        let outcome = match route.kind {
            RouteKind::Liveness => Ok(""),
            RouteKind::Readiness => self.state.lock().map(|()| "ready"),
            _ => return None,
        };
        if request.method() == Method::OPTIONS {
            return Some([(ALLOW, "OPTIONS,GET")].into_response());
        }
        if ![Method::GET, Method::HEAD].contains(request.method()) {
            return Some((StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "OPTIONS,GET")]).into_response());
        }
        Some(match outcome {
            Ok(text) => text.into_response(),
            Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
        })
    }

    /// Makes the node unready for good.
    pub(crate) fn begin_shutdown(&self) {
        self.update(Err(STOPPING));
    }

    pub(crate) fn update(&self, readiness: Result<(), &'static str>) {
        let mut current = self.state.lock();
        if *current != Err(STOPPING) {
            *current = readiness;
        }
    }
}
