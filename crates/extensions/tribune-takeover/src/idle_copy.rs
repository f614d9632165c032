//! Keeps a server's HTTP API from serving while its log says that Consul is in charge, whatever its configuration.
//!
//! The idle copy would accept tokens that Consul has revoked, and writes that the next switch discards. Root may
//! still manage the hosts: see `IdleHandling`.

use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http::StatusCode;
use tribune_api::ApiRoute;
use tribune_core::ReadConsistency;
use tribune_core::takeover::TRIBUNE_IS_IDLE;
use tribune_raft::Replica;

/// The check that a server applies before and after it serves a request.
pub struct IdleCopyGuard(pub Replica);

impl IdleCopyGuard {
    /// Returns whether Consul is in charge, as far as this server has applied the log.
    pub fn suspects_idle(&self) -> bool {
        self.0.takeover().is_consul_in_charge()
    }

    /// Returns the refusal of a request for `route`, unless this server was merely behind the leader.
    pub fn refusal(&self, route: &ApiRoute) -> BoxFuture<'_, Option<Response>> {
        let refusal = idle_refusal(route);
        Box::pin(async move {
            if refusal.is_some() && self.0.leader_status().known_leader {
                let _ = self.0.read(ReadConsistency::Default).await;
            }
            match refusal {
                Some(refusal) if self.suspects_idle() => Some(refusal),
                _ => None,
            }
        })
    }

    /// Returns the refusal for a request during which the copy has become idle.
    pub fn late_refusal(&self) -> Option<Response> {
        self.0.takeover().is_idle.then(idle_response)
    }
}

/// Returns the response of an idle copy, or `None` if it may serve `route`.
pub(crate) fn idle_refusal(route: &ApiRoute) -> Option<Response> {
    if route.describes_process() { None } else { Some(idle_response()) }
}

fn idle_response() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, TRIBUNE_IS_IDLE).into_response()
}
