//! Drains a stopping node while Raft still runs: writes in flight complete, and other nodes take everything else to
//! another server. Closing the RPC port would not do, because those writes need the Raft calls that arrive on it.

use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::warn;
use tribune_api::routes::{ApiRoute, OUTSIDE_API, RouteKind};
use tribune_net::STOPPING_HEADER;
use tribune_rpc::{NodeCall, RetryClass, is_api_path};

/// How long a stop waits for writes in flight.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The writes in flight on all listeners of a node. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct RequestDrain {
    writes: TaskTracker,
    started: CancellationToken,
}

impl RequestDrain {
    /// Returns a guard that delays the stop.
    pub(crate) fn start_write(&self) -> TaskTrackerToken {
        self.writes.token()
    }

    /// Returns a guard that delays the stop, if a request at the HTTP front end is a write to the API.
    pub(crate) fn track_route(&self, method: &Method, route: &ApiRoute) -> Option<TaskTrackerToken> {
        if method.is_safe() || route.kind == RouteKind::Leave || *route == OUTSIDE_API {
            return None;
        }
        Some(self.start_write())
    }

    /// Returns a guard that delays the stop, if another node's request must not be interrupted and repeated.
    pub(crate) fn track(&self, request: &Request) -> Option<TaskTrackerToken> {
        if request.method().is_safe() {
            return None;
        }
        let path = request.uri().path();
        let is_write = match NodeCall::from_path(path) {
            Some(call) => call.spec().retry == RetryClass::Write,
            None => is_api_path(path),
        };
        is_write.then(|| self.start_write())
    }

    /// Serves another node's request, or tells that node to send it elsewhere. `write` is from [`Self::track`].
    pub(crate) async fn serve_node(
        &self,
        write: Option<TaskTrackerToken>,
        response: impl Future<Output = Response> + Unpin,
    ) -> Response {
        if write.is_some() && !self.started.is_cancelled() {
            return response.await;
        }
        tokio::select! {
            biased;
            () = self.started.cancelled() => turn_away("this server is stopping"),
            response = response => response,
        }
    }

    /// Starts turning other nodes away, and waits for the writes in flight.
    pub(crate) async fn run(&self) {
        self.started.cancel();
        self.writes.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.writes.wait()).await.is_err() {
            warn!(writes = self.writes.len(), "timed out waiting for writes in flight; their outcome is unknown");
        }
    }
}

/// Returns the response that another node treats like a refused connection.
pub(crate) fn turn_away(reason: &'static str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(STOPPING_HEADER, "1")], reason).into_response()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use axum::body::Body;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stop_completes_writes_and_interrupts_long_polls() {
        let writes = [NodeCall::Propose, NodeCall::Keyring, NodeCall::TakeoverCommand, NodeCall::ReportClients];
        let polls = [NodeCall::Takeover, NodeCall::Slice, NodeCall::Link, NodeCall::Feed, NodeCall::AclCopy];
        for call in writes.into_iter().chain(polls) {
            let drain = RequestDrain::default();
            let write = drain.track(&Request::post(call.path()).body(Body::empty()).unwrap());
            let handler = pin!(async {
                sleep(Duration::from_secs(2)).await;
                StatusCode::OK.into_response()
            });
            let stop = async {
                sleep(Duration::from_secs(1)).await;
                drain.run().await;
            };
            let (response, ()) = tokio::join!(drain.serve_node(write, handler), stop);
            assert_eq!(response.headers().contains_key(STOPPING_HEADER), polls.contains(&call), "{call:?}");
        }
    }
}
