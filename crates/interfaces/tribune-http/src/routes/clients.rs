//! Handler for `/v1/tribune/clients`: the clients that query each service.

use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::response::Response;
use tribune_api::clients::{ClientsBody, RequestedServiceBody, ServiceClientBody};
use tribune_api::json;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::acl::Resource;
use tribune_core::{FoldedName, Timestamp};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::forwarding::INTERACTIVE_QUERY_TIMEOUT;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;
use crate::service_clients::ServiceClient;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/clients", get(list_clients))
}

/// Queries all servers, because each knows only its own clients.
async fn list_clients(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let now = SystemTime::now().into();
    let named = query.get_non_empty("service").map(FoldedName::new);
    let clients = &context.dc.service_clients;
    let names = match &named {
        Some(name) => vec![name.clone()],
        None => clients.services(),
    };
    let acls = ListFilter::new(&context.authority);
    let readable = names.into_iter().filter(|name| acls.may_read(Resource::Service, name.as_str()));
    let own = readable.map(|name| describe(&name, &clients.of(&name), named.is_some(), now)).collect();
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

fn describe(
    name: &FoldedName,
    clients: &[Arc<ServiceClient>],
    with_clients: bool,
    now: Timestamp,
) -> RequestedServiceBody {
    let listed = if with_clients { clients } else { &[] };
    RequestedServiceBody {
        service: name.to_string(),
        per_second: clients.iter().map(|client| client.requests_per_second(now)).sum(),
        waiting: clients.iter().map(|client| client.waiting()).sum(),
        clients: listed.iter().map(|client| to_body(client, now)).collect(),
    }
}

fn to_body(client: &ServiceClient, now: Timestamp) -> ServiceClientBody {
    ServiceClientBody {
        address: client.address.to_string(),
        program: client.program.to_string(),
        per_second: client.requests_per_second(now),
        waiting: client.waiting(),
        last_asked: format_rfc3339(client.last_request()),
    }
}
