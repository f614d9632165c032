//! Service mesh endpoints, which respond like a Consul without a mesh: only the default ACL policy decides intention
//! checks, and there are no service certificates. A CA root exists because some clients wait for one.

use axum::Router;
use axum::response::Response;
use serde_json::{Value, json};
use tribune_api::{ApiError, json};
use tribune_core::Topic;
use tribune_core::acl::{Access, DefaultPolicy, Resource};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routes::agent::AgentContext;
use crate::routes::ca_roots::{get_agent_roots, get_roots};
use crate::routing::get;
use crate::server_context::ServerContext;

/// Returns the routes under `/v1/agent/`.
pub(crate) fn agent_routes() -> Router<Guarded<AgentContext>> {
    Router::new().route("/v1/agent/connect/ca/roots", get(get_agent_roots))
}

/// Returns the datacenter routes.
pub(crate) fn datacenter_routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/connect/ca/roots", get(get_roots))
        .route("/v1/connect/intentions", get(list_nothing))
        .route("/v1/connect/intentions/match", get(match_intentions))
        .route("/v1/connect/intentions/check", get(check_intention))
        .route("/v1/connect/intentions/{*rest}", get(refuse_intention))
        .route("/v1/health/ingress/{*name}", get(list_nothing))
        .route("/v1/catalog/gateway-services/{*name}", get(list_nothing))
}

pub(super) async fn list_nothing(read: DatacenterRead) -> Result<Response, Error> {
    respond_constant(&read, json!([])).await
}

/// Responds with a constant. A blocking query returns when it times out.
async fn respond_constant(read: &DatacenterRead, body: Value) -> Result<Response, Error> {
    let query = CacheableQuery::new(&body.to_string(), "", Topic::Autopilot);
    read.respond(query, move |_, layout| json::to_vec(&body, layout)).await
}

async fn refuse_intention() -> Error {
    ApiError::not_found("Intention not found").into()
}

async fn match_intentions(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    match query.get("by") {
        Some("source" | "destination") => {}
        Some(_) => return Err(ApiError::bad_request("'by' parameter must be one of 'source' or 'destination'").into()),
        None => return Err(ApiError::bad_request("required query parameter 'by' not set").into()),
    }
    let names: Vec<_> = query.get_all("name").collect();
    if names.is_empty() {
        return Err(ApiError::bad_request("required query parameter 'name' not set").into());
    }
    for name in &names {
        context.authority.require(Resource::Intention, name, Access::Read)?;
    }
    Ok(json::object_to_vec(names.into_iter().map(|name| (name, ())), query.layout)?.into())
}

/// With no intentions, the default ACL policy decides whether a connection is allowed. Without ACLs, all are.
async fn check_intention(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let require = |name: &str| {
        let missing = || ApiError::bad_request(format!("required query parameter '{name}' not set"));
        query.get_non_empty(name).ok_or_else(missing)
    };
    require("source")?;
    context.authority.require(Resource::Service, require("destination")?, Access::Read)?;
    let is_allowed = context.dc.authorizer.default_policy() != Some(DefaultPolicy::Deny);
    Ok(json::to_vec(&json!({"Allowed": is_allowed}), query.layout)?.into())
}
