//! Handlers for `/v1/tribune/services`, `/v1/tribune/nodes` and `/v1/tribune/instances`: one-line summaries for
//! overviews.

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tribune_api::json;
use tribune_api::summary::{InstanceSummary, NodeSummary};
use tribune_api::timestamp::format_rfc3339;
use tribune_core::state::{InstanceView, NodeView};
use tribune_core::{HealthStatus, ReadConsistency, Topic};
use tribune_history::History;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::blocking::mark_provisional;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::summary_cache::failing_since;
use crate::response::JsonBody;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/services", get(list_services))
        .route("/v1/tribune/nodes", get(list_nodes))
        .route("/v1/tribune/instances", get(find_instances))
}

async fn list_services(read: DatacenterRead) -> Result<Response, Error> {
    let dc = read.context.dc.clone();
    read.respond(CacheableQuery::new("/v1/tribune/services", "", Topic::Catalog), move |view, layout| {
        let summaries = dc.summary_cache.summarize(view, dc.replica.history());
        json::list_to_vec(summaries.iter().map(|(_, summary)| &**summary), layout)
    })
    .await
}

async fn list_nodes(read: DatacenterRead) -> Result<Response, Error> {
    let history = read.context.dc.replica.history().clone();
    read.respond(CacheableQuery::new("/v1/tribune/nodes", "", Topic::Catalog), move |view, layout| {
        json::list_to_vec(view.nodes().map(|node| summarize_node(&node, &history)), layout)
    })
    .await
}

/// Finds instances by a substring of their ID or a prefix of their address, with or without the port.
async fn find_instances(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    query.refuse_unsupported()?;
    let wanted = query.get_non_empty("matching").unwrap_or_default().to_lowercase();
    let (limit, layout) = (query.parse_change_limit()?, query.layout);
    let state = context.dc.discovery.read_state(ReadConsistency::Stale).await?;
    let (authority, is_provisional) = (context.authority.clone(), state.is_provisional());
    let find = move || {
        let view = state.view(&authority);
        let found =
            view.nodes().flat_map(|node| node.instances().map(|it| summarize_instance(&it)).collect::<Vec<_>>());
        let found = found.filter(|it| {
            let address = || format!("{}:{}", it.address, it.port).to_lowercase();
            it.service_id.to_lowercase().contains(&wanted) || address().starts_with(&wanted)
        });
        json::list_to_vec(found.take(limit), layout)
    };
    let mut response = JsonBody::from(context.client.run_in_pool(find).await??).into_response();
    mark_provisional(response.headers_mut(), is_provisional);
    Ok(response)
}

fn summarize_instance(instance: &InstanceView<'_>) -> InstanceSummary {
    let service = &instance.service.value;
    InstanceSummary {
        service: service.name.to_string(),
        service_id: service.id.to_string(),
        node: instance.node.value.name.to_string(),
        address: instance.address().to_owned(),
        port: service.port,
        status: instance.status().as_str().to_owned(),
    }
}

fn summarize_node(node: &NodeView<'_>, history: &History) -> NodeSummary {
    let checks = || node.checks().map(|it| it.check);
    NodeSummary {
        node: node.name().to_string(),
        address: node.node().value.address.to_string(),
        status: checks().map(|check| check.value.status).max().unwrap_or(HealthStatus::Passing).as_str().to_owned(),
        instances: node.instances().count(),
        critical: checks().filter(|check| check.value.status == HealthStatus::Critical).count(),
        since: failing_since(checks(), node.name(), history).map(format_rfc3339),
    }
}
