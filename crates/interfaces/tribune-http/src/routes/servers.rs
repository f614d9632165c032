//! Handler for `/v1/tribune/servers`: the servers of the datacenter as this one knows them, without a leader.

use axum::Router;
use axum::response::Response;
use tribune_api::json;
use tribune_api::servers::ServersBody;
use tribune_core::Authority;
use tribune_core::acl::{Access, Resource};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::forwarding::INTERACTIVE_QUERY_TIMEOUT;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/servers", get(list_servers))
}

/// Queries all servers for their disk usage, because each knows only its own.
async fn list_servers(
    mut context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let mut disks = Vec::new();
    if context.authority.allows(Resource::Operator, "", Access::Read) {
        let others = context.query_other_servers::<ServersBody>(&query, call, INTERACTIVE_QUERY_TIMEOUT);
        let (own, others) = tokio::join!(context.server.disk_usage(), others);
        let reported = others.into_iter().flat_map(|(_, body)| body.unwrap_or_default().servers);
        disks.extend(reported.filter_map(|server| Some((server.name, server.disk?))).chain(own));
        context.authority = context.dc.current_authority(&context.dc.replica.state(), &context.authority).await?;
        disks.retain(|_| context.authority.allows(Resource::Operator, "", Access::Read));
    }

    let mut body = context.server.list_servers(&context.authority);
    for server in &mut body.servers {
        server.disk = disks.iter().find(|(name, _)| *name == server.name).map(|(_, disk)| *disk);
    }
    let acls = ListFilter::new(&context.authority);
    if !context.authority.may_read_whole_catalog() {
        // Every member is counted under its version.
        acls.shows(body.versions == context.server.list_servers(&Authority::Unrestricted).versions);
    }
    Ok(acls.respond(JsonBody::from(json::to_vec(&body, query.layout)?)))
}
