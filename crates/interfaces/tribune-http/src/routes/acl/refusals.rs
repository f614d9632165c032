//! Handler for `/v1/tribune/acl/refusals`: the last hour's ACL denials, including those that `default_policy = "deny"`
//! would have caused.

use std::time::Duration;

use axum::Router;
use tribune_api::acl::{RefusalBody, RefusalsBody};
use tribune_api::json;

use super::access_scope;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

/// Timeout for each of the other servers. A complete list matters more here than a prompt one.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/acl/refusals", get(list_refusals))
}

/// Queries all servers, because each counts only its own decisions.
async fn list_refusals(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let state = context.dc.replica.state();
    let own = context.dc.authorizer.refusals();
    let default_policy = access_scope(&context).default.as_str().to_owned();
    let mut body = RefusalsBody { default_policy, ..RefusalsBody::default() };
    body.add(own.into_iter().map(|refusal| RefusalBody::new(refusal, state.acl())).collect());
    for (server, report) in context.query_other_servers::<RefusalsBody>(&query, call, SERVER_TIMEOUT).await {
        match report {
            Ok(report) => body.add(report.refusals),
            Err(reason) => body.unanswered.push(format!("{server}: {reason}")),
        }
    }
    Ok(json::to_vec(&body, query.layout)?.into())
}
