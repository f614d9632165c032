//! Handler for `/v1/tribune/clients`: the clients that query each service.

use axum::Router;
use axum::response::Response;
use tribune_api::clients::ClientsBody;
use tribune_api::json;
use tribune_core::FoldedName;
use tribune_core::acl::Resource;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::forwarding::INTERACTIVE_QUERY_TIMEOUT;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/clients", get(list_clients))
}

/// Queries all servers, because each knows the rates of only a part of the clients.
async fn list_clients(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let named = query.get_non_empty("service").map(FoldedName::new);
    let acls = ListFilter::new(&context.authority);
    let mut own = context.server.recent_clients(named.as_ref());
    own.retain(|it| acls.may_read(Resource::Service, &it.service));
    let mut body = ClientsBody::default();
    body.add(own);

    for (server, report) in context.query_other_servers::<ClientsBody>(&query, call, INTERACTIVE_QUERY_TIMEOUT).await {
        match report {
            Ok(report) => body.add(report.services),
            Err(reason) => body.unanswered.push(format!("{server}: {reason}")),
        }
    }
    Ok(acls.respond(JsonBody::from(json::to_vec(&body, query.layout)?)))
}
