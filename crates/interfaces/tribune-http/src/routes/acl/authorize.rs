//! Handler for `/v1/internal/acl/authorize`, which other programs call to check the permissions of their users' tokens.

use axum::Router;
use bytes::Bytes;
use tribune_api::acl::{AuthorizedJson, decode_authorizations};
use tribune_api::json;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::post;
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/internal/acl/authorize", post(authorize))
}

async fn authorize(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let requested = decode_authorizations(&body)?;
    let results = requested.iter().map(|requested| AuthorizedJson::new(requested, &context.authority));
    Ok(json::list_to_vec(results, query.layout)?.into())
}
