//! Handlers for `/v1/tribune/ca`, which start and describe the rotation of the built-in CA on the leader.

use axum::Router;
use tribune_api::json;

use crate::agent_operations::OperationError;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::{get, post};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/ca", get(get_status)).route("/v1/tribune/ca/rotate", post(rotate))
}

async fn get_status(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    context.forward_unless_leader(&query, call).await?;
    status_body(&context, &query)
}

async fn rotate(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    context.forward_unless_leader(&query, call).await?;
    context.server.rotate_ca().await?;
    status_body(&context, &query)
}

fn status_body(context: &ServerContext, query: &Query) -> Result<JsonBody, Error> {
    let status = context.server.ca_status().ok_or_else(OperationError::no_builtin_ca)?;
    Ok(json::to_vec(&status, query.layout)?.into())
}
