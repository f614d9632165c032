//! The bodies of the calls that a server receives from other nodes, and its refusals. Who may call is decided in
//! `server/rpc_server.rs`.

use std::time::Duration;

use axum::extract::Request;
use bytes::Bytes;
use http::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tribune_net::collect_body;
use tribune_rpc::NodeCall;

/// Time within which a request body must end or make progress.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A rejected call's status and error message.
pub(crate) type RpcRefusal = (StatusCode, String);

/// Reads a request body, subject to a size limit and a timeout.
pub(crate) async fn read_body(request: Request, bytes_max: usize) -> Result<Bytes, RpcRefusal> {
    let collected = collect_body(request.into_body(), bytes_max, BODY_TIMEOUT).await;
    collected.map_err(|error| (error.status(), error.to_string()))
}

pub(crate) async fn read_message<T: DeserializeOwned>(call: NodeCall, request: Request) -> Result<T, RpcRefusal> {
    let message = rmp_serde::from_slice(&read_body(request, call.spec().request_bytes_max).await?);
    message.map_err(|error| (StatusCode::BAD_REQUEST, format!("failed to decode the request body: {error}")))
}

pub(crate) fn encode_message<T: Serialize>(message: &T) -> Result<Vec<u8>, RpcRefusal> {
    rmp_serde::to_vec_named(message).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}
