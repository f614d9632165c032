//! Handlers for `/v1/operator/raft/…`: Raft membership and leadership transfer.

use axum::Router;
use tribune_api::operator::{RaftServerBody, TransferLeaderResponse};
use tribune_api::{ApiError, json};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::{delete, get, post, put};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/operator/raft/configuration", get(get_configuration))
        .route("/v1/operator/raft/peer", delete(remove_peer))
        .route("/v1/operator/raft/transfer-leader", post(transfer_leader).merge(put(transfer_leader)))
}

async fn get_configuration(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    if !query.has_flag("stale") {
        context.forward_unless_leader(&query, call).await?;
    }
    Ok(json::to_vec(&context.server.raft_membership(), query.layout)?.into())
}

async fn remove_peer(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<(), Error> {
    let id = query.get_non_empty("id");
    let address = query.get_non_empty("address");
    let (parameter, name) = match (id, address) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        (None, None) => {
            let text = "Must specify either ?id with the server's ID or ?address with IP:port of \
                        peer to remove";
            return Err(ApiError::bad_request(text).into());
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("Must specify only one of ?id or ?address").into());
        }
    };
    context.forward_unless_leader(&query, call).await?;

    let servers = context.server.raft_membership().servers;
    let is_target =
        |server: &&RaftServerBody| if parameter == "id" { server.id == name } else { server.address == name };
    let Some(server) = servers.iter().find(is_target) else {
        let text = format!("{parameter} \"{name}\" was not found in the Raft configuration");
        return Err(ApiError::server_error(text).into());
    };
    Ok(context.server.remove_peer(&server.id).await?)
}

async fn transfer_leader(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    context.forward_unless_leader(&query, call).await?;
    let to = query.get_non_empty("id");
    if let Some(id) = to
        && !context.server.raft_membership().servers.iter().any(|server| server.id == id)
    {
        let text = format!("id \"{id}\" was not found in the Raft configuration");
        return Err(ApiError::server_error(text).into());
    }
    context.server.transfer_leader(to).await?;
    Ok(json::to_vec(&TransferLeaderResponse { success: true }, query.layout)?.into())
}
