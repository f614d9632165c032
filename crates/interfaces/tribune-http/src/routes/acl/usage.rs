//! Handlers that tell where credentials come from, when tokens were last used, and what depends on them.

use axum::Router;
use axum::response::Response;
use tribune_api::acl::{CredentialsBody, TokenUsageBody, UsageQuery, parse_acl_id};
use tribune_api::json;
use tribune_core::acl::{Access, Resource};

use super::now;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/acl/usage", get(list_usage))
        .route("/v1/tribune/acl/credentials", get(list_credentials))
}

/// The route that `tribune status` reads, also without ACLs.
pub(super) fn status_routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/stranded", get(list_stranded))
}

async fn list_usage(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let accessor = query.get("accessor").map(parse_acl_id).transpose()?;
    // Dependents have the names of services, nodes and queries, which `acl:read` does not reveal.
    let access = if accessor.is_some() { Access::Write } else { Access::Read };
    context.authority.require(Resource::Acl, "", access)?;
    let state = context.dc.replica.state();
    let is_local = accessor.as_ref().and_then(|accessor| state.acl().token(accessor)).is_some_and(|it| it.is_local);
    let wanted = accessor.map_or(UsageQuery::Times, UsageQuery::Token);
    let of_others = async { if is_local { Vec::new() } else { context.server.remote_token_usage(&wanted).await } };
    let (own, others) = tokio::join!(context.server.token_usage(&wanted), of_others);

    // The token may have changed during the wait.
    context.dc.authorizer.renew(&context.authority).await?.require(Resource::Acl, "", access)?;
    let state = context.dc.replica.state();
    let tokens = state.acl().valid_tokens(now()).filter(|token| wanted.wants_time(&token.accessor));
    Ok(json::to_vec(&TokenUsageBody::new(tokens, own, others), query.layout)?.into())
}

/// Needs a leader, because offboarding concludes from this list that nothing is left.
async fn list_credentials(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let usage = context.server.token_usage(&UsageQuery::Everything).await;
    let state = context.dc.replica.confirmed_state().await?;
    context.dc.authorizer.renew(&context.authority).await?.require(Resource::Acl, "", Access::Write)?;
    Ok(json::to_vec(&CredentialsBody::new(state.acl(), usage, now()), query.layout)?.into())
}

async fn list_stranded(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    let mut stranded = context.server.stranded_instances().await;
    let acls = ListFilter::new(&context.dc.authorizer.renew(&context.authority).await?);
    stranded.retain(|it| acls.may_read(Resource::Service, &it.service) && acls.may_read(Resource::Node, &it.node));
    Ok(acls.respond(JsonBody::from(json::to_vec(&stranded, query.layout)?)))
}
