//! Repeats a blocking query elsewhere if its server has not reached its index, so that the caller does not get older
//! data than it has.

use http::{Response, StatusCode};
use tribune_core::CallError;

use super::{ATTEMPTS_MAX, Balancer, RequestKind, RoutedRequest};
use crate::call::discovery::NodeEndpoint;
use crate::call::remote_body::RemoteBody;
use crate::call::response_markers::{has_no_leader_hint, is_behind, is_leaderless};

impl Balancer {
    /// Returns the response of another server that has reached the query's index, or `older` if none has.
    pub(super) async fn send_to_reached(
        &self,
        others: Vec<NodeEndpoint>,
        routed: &RoutedRequest<'_>,
        older: Response<RemoteBody>,
    ) -> Result<Response<RemoteBody>, CallError> {
        let was_leaderless = |it: &NodeEndpoint| self.transport.health.lock().is_leaderless(it);
        let (leaderless, led): (Vec<_>, Vec<_>) = others.into_iter().partition(was_leaderless);
        // Each provisional catalog has its own indexes, whereas the servers with a leader share theirs.
        let leaderless = leaderless.into_iter();
        let led = led.into_iter().take(1);
        let order: Vec<NodeEndpoint> = if has_no_leader_hint(&older) {
            led.chain(leaderless).collect()
        } else {
            // A provisional catalog may respond with a higher index, but without the majority's changes.
            led.collect()
        };

        let request = routed.request;
        let is_over = || matches!(request.kind, RequestKind::Wait(wait) if request.started.elapsed() >= wait);
        for endpoint in order.into_iter().take(ATTEMPTS_MAX) {
            match self.send_one_by_one(&[endpoint], routed).await {
                Ok((_, response)) if is_behind(&response) || is_unavailable(&response) => {}
                Err(CallError::NotSent(_)) => {}
                Err(_) if is_over() => break,
                sent => return sent.map(|(_, response)| response),
            }
        }
        Ok(older)
    }
}

fn is_unavailable(response: &Response<RemoteBody>) -> bool {
    is_leaderless(response) || response.status().is_server_error() || response.status() == StatusCode::TOO_MANY_REQUESTS
}
