//! Handlers for `/v1/tribune/lease/…` and `/v1/tribune/leases`: leases of nodes without an agent.

use std::time::Duration;

use axum::Router;
use axum::response::Response;
use tribune_api::node_lease::{NodeLeaseBody, NodeLeaseRequest};
use tribune_api::{ApiError, GoDuration, Layout, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::node_lease::{LEASE_TTLS, lease_ttl, leased_nodes, set_lease_command};
use tribune_core::state::LIVENESS_CHECK;
use tribune_core::{Authority, NodeName};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/lease/{*node}", put(renew_lease).merge(delete(release_lease)))
        .route("/v1/tribune/leases", get(list_leases))
}

/// Grants or renews a lease. Only a new TTL is written to the log.
async fn renew_lease(context: Authorized<ServerContext>, node: PathTail, query: Query) -> Result<JsonBody, Error> {
    let ttl = query.get("ttl").and_then(|ttl| ttl.parse::<GoDuration>().ok()?.to_positive_duration());
    let ttl = ttl.filter(|ttl| LEASE_TTLS.contains(ttl));
    let ttl = ttl.ok_or_else(|| ApiError::bad_request("ttl must be a duration between 10s and 720h"))?;
    let node = set_ttl(&context, &node, Some(ttl)).await?;
    let renewed = ask_leader(&context, &NodeLeaseRequest::RenewNodeLease(node.to_string())).await?;
    let expired = || ApiError::not_found(format!("The lease of node {:?} has expired", node.as_str()));
    Ok(json::to_vec(renewed.first().ok_or_else(expired)?, query.layout)?.into())
}

async fn release_lease(context: Authorized<ServerContext>, node: PathTail, query: Query) -> Result<JsonBody, Error> {
    set_ttl(&context, &node, None).await?;
    Ok(json::to_vec(&true, query.layout)?.into())
}

async fn list_leases(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    let has_leases = leased_nodes(state.view(&Authority::Unrestricted)).next().is_some();
    let mut leases =
        if has_leases { ask_leader(&context, &NodeLeaseRequest::ListNodeLeases).await? } else { Vec::new() };
    let caller = context.dc.current_authority(&context.dc.replica.state(), &context.authority).await?;
    let acls = ListFilter::new(&caller);
    leases.retain(|lease| acls.may_read(Resource::Node, &lease.node));
    Ok(acls.respond(JsonBody::from(json::list_to_vec(leases, query.layout)?)))
}

/// Stores the TTL of a node's lease if it differs, and returns the node's name.
async fn set_ttl(
    context: &Authorized<ServerContext>,
    name: &PathTail,
    ttl: Option<Duration>,
) -> Result<NodeName, Error> {
    let name = name.require("Missing node name")?;
    let state = context.dc.replica.confirmed_state().await?;
    let node = state.view(&Authority::Unrestricted).node(name);
    let caller = context.dc.current_authority(&state, &context.authority).await?;
    caller.require(Resource::Node, name, Access::Write)?;

    let node = node.ok_or_else(|| ApiError::not_found(format!("Node {name:?} not found: register it first")))?;
    caller.require(Resource::Node, node.name().as_str(), Access::Write)?;
    if ttl.is_some() && node.check(LIVENESS_CHECK).is_some() {
        return Err(ApiError::bad_request(format!("Node {name:?} has an agent, so it cannot have a lease")).into());
    }
    if lease_ttl(node) != ttl {
        context.apply(set_lease_command(node.node(), ttl)).await?;
    }
    Ok(node.name().clone())
}

async fn ask_leader(context: &ServerContext, request: &NodeLeaseRequest) -> Result<Vec<NodeLeaseBody>, Error> {
    let response = context.dc.replica.call_leader(json::to_vec(request, Layout::Compact)?.into()).await?;
    let invalid = |_| ApiError::server_error("the leader returned an invalid list of leases: try again").into();
    serde_json::from_slice(&response).map_err(invalid)
}
