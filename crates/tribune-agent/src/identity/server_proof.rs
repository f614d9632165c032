//! Verifies a member's claim to be a server. Over TLS, the call succeeds only if it presents a server certificate.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use tokio::time::Instant;
use tribune_core::NAME_BYTES_MAX;
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport as _, collect_body};
use tribune_rpc::NodeCall;

/// Timeout for the identity request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the server with `id` responds at `to`.
pub(crate) async fn confirms_identity(rpc_client: &NodeClient, to: &NodeEndpoint, id: &str) -> bool {
    let request = Request::post(NodeCall::Identity.path()).body(Bytes::new()).unwrap_or_default();
    match rpc_client.send(to, request, Instant::now() + RESPONSE_TIMEOUT).await {
        Ok(response) if response.status() == StatusCode::OK => {
            let reply = collect_body(response.into_body(), NAME_BYTES_MAX, RESPONSE_TIMEOUT).await;
            reply.is_ok_and(|reply| rmp_serde::from_slice(&reply).is_ok_and(|reported_id: String| reported_id == id))
        }
        _ => false,
    }
}
