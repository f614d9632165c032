//! Handlers for `/v1/tribune/acl/explain`, which explains why a token is allowed or denied a permission, and
//! `/v1/tribune/acl/holders`, which lists everything that has one.

use axum::Router;
use bytes::Bytes;
use tribune_api::acl::{ACL_NOT_FOUND, AclExplanation, ExplainRequest, HoldersBody};
use tribune_api::{ApiError, json};
use tribune_core::acl::{ANONYMOUS_TOKEN, Access, Resource};

use super::token::{find_token, own_accessor};
use super::{access_scope, now};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::post;
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/acl/explain", post(explain)).route("/v1/tribune/acl/holders", post(list_holders))
}

/// Explains a decision. Any caller may do this for its own token.
async fn explain(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let request = ExplainRequest::decode(&body)?;
    let own = own_accessor(&context.authority).unwrap_or(ANONYMOUS_TOKEN);
    let accessor = request.accessor.unwrap_or_else(|| own.clone());
    let state = context.dc.replica.confirmed_state().await?;
    if accessor != own {
        context.dc.current_authority(&state, &context.authority).await?.require(Resource::Acl, "", Access::Read)?;
    }

    let token = find_token(state.acl(), &accessor, now());
    // The anonymous token might not exist.
    if token.is_none() && accessor != ANONYMOUS_TOKEN {
        return Err(ApiError::new(403, format!("token does not exist: {ACL_NOT_FOUND}")).into());
    }
    let scope = access_scope(&context);
    let explained = state.acl().explain(token, &scope, &request.permission);
    Ok(json::to_vec(&AclExplanation::new(&explained, scope.default), query.layout)?.into())
}

async fn list_holders(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let ExplainRequest { accessor: None, permission } = ExplainRequest::decode(&body)? else {
        return Err(
            ApiError::bad_request("Cannot specify AccessorID: use /v1/tribune/acl/explain for one token").into()
        );
    };
    let tokens_max = query.get_non_empty("limit").map_or(Ok(usize::MAX), str::parse);
    let tokens_max = tokens_max.map_err(|_| ApiError::bad_request("Invalid limit: must be a number of tokens"))?;
    let state = context.dc.replica.confirmed_state().await?;
    context.dc.current_authority(&state, &context.authority).await?.require(Resource::Acl, "", Access::Read)?;

    let scope = access_scope(&context);
    let layout = query.layout;
    let now = now();
    let render = move || {
        let others = state.federation().datacenters().filter(|entry| entry.exists() && entry.name != scope.datacenter);
        let body = HoldersBody {
            datacenter: scope.datacenter.to_string(),
            unseen_datacenters: others.map(|entry| entry.name.to_string()).collect(),
            ..HoldersBody::new(&state.acl().holders_of(&permission, &scope, now), scope.default, tokens_max)
        };
        json::to_vec(&body, layout)
    };
    Ok(context.client.run_in_pool(render).await??.into())
}
