//! Handlers for `/v1/status/…`: the leader and the voters.

use axum::Router;
use tribune_api::json;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/status/leader", get(get_leader)).route("/v1/status/peers", get(list_peers))
}

async fn get_leader(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let address = context.dc.replica.cluster().leader.map(|leader| leader.address.to_string());
    Ok(json::to_vec(&address.unwrap_or_default(), query.layout)?.into())
}

async fn list_peers(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let servers = context.dc.replica.cluster().servers;
    let voters = servers.iter().filter(|server| server.voter);
    Ok(json::list_to_vec(voters.map(|server| server.server.address.to_string()), query.layout)?.into())
}
