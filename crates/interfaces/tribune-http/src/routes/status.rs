//! Handlers for `/v1/status/…`: the leader and the voters.

use axum::Router;
use tribune_api::timestamp::format_rfc3339_millis;
use tribune_api::{ApiError, json};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/status/leader", get(get_leader)).route("/v1/status/peers", get(list_peers))
}

/// With `?time`, the response is an object that also has the time on which the servers agree.
async fn get_leader(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let address = context.dc.replica.cluster().leader.map(|leader| leader.address.to_string());
    if query.has_flag("time") {
        let time = tribune_clock::wait_for_agreed_time().await;
        let time = time.map_err(|error| ApiError::server_error(error.to_string()))?;
        let body = serde_json::json!({"Leader": address.unwrap_or_default(), "Time": format_rfc3339_millis(time)});
        return Ok(json::to_vec(&body, query.layout)?.into());
    }
    Ok(json::to_vec(&address.unwrap_or_default(), query.layout)?.into())
}

async fn list_peers(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let servers = context.dc.replica.cluster().servers;
    let voters = servers.iter().filter(|server| server.voter);
    Ok(json::list_to_vec(voters.map(|server| server.server.address.to_string()), query.layout)?.into())
}
