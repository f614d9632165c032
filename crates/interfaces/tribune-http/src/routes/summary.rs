//! Handlers for `/v1/tribune/services`, `/v1/tribune/nodes`, `/v1/tribune/instances` and `/v1/tribune/search`:
//! one-line summaries for overviews.

mod search_term;

use std::collections::BTreeSet;

use axum::Router;
use axum::response::Response;
use tribune_api::error::REMOTE_DC_UNREACHABLE;
use tribune_api::query_parameters::QueryParameters;
use tribune_api::summary::{
    BriefService, DIGEST_PARAMETER, InstanceSummary, MAINTENANCE, NodeSummary, SearchBody, ServiceDigest,
    ServiceSummary,
};
use tribune_api::timestamp::format_rfc3339;
use tribune_api::{ApiError, Layout, headers, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::locality::node_zone;
use tribune_core::state::{InstanceView, LIVENESS_CHECK, NodeView, View};
use tribune_core::{Check, DatacenterName, HealthStatus, InstanceId, ReadConsistency, Topic, Versioned};
use tribune_history::History;

use self::search_term::{SearchMatch, SearchTerm, best_matches};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::blocking::{AGE, CACHE, CACHE_HIT, mark_provisional};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{FederatedScope, remote_read_error};
use crate::read::list_filter::ListFilter;
use crate::read::service_summary::{
    failing_since, is_maintenance, summarize_named_service, summarize_service, summarize_services,
};
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

/// The body with which the services are listed.
#[derive(Debug, Clone, Copy)]
enum ServiceListForm {
    Full,
    Brief,
    Digest { healthy_limit: usize },
}

impl ServiceListForm {
    fn parse(query: &QueryParameters) -> Result<Self, ApiError> {
        let Some(limit) = query.get(DIGEST_PARAMETER) else {
            return Ok(if query.has_flag("brief") { Self::Brief } else { Self::Full });
        };
        if query.get_non_empty("service").is_some() || query.has_flag("indexes") {
            return Err(ApiError::bad_request("Cannot specify ?healthy-limit with ?service or ?indexes"));
        }
        let invalid = |_| ApiError::bad_request("Invalid healthy-limit: must be zero or a positive integer");
        Ok(Self::Digest { healthy_limit: limit.parse().map_err(invalid)? })
    }

    fn healthy_limit(self) -> usize {
        match self {
            Self::Full | Self::Brief => usize::MAX,
            Self::Digest { healthy_limit } => healthy_limit,
        }
    }

    fn render(self, digest: &ServiceDigest, layout: Layout) -> Result<Vec<u8>, ApiError> {
        match self {
            Self::Full => json::list_to_vec(&digest.services, layout),
            Self::Brief => json::list_to_vec(digest.services.iter().map(BriefService::from), layout),
            Self::Digest { .. } => json::to_vec(digest, layout),
        }
    }
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/services", get(list_services))
        .route("/v1/tribune/nodes", get(list_nodes))
        .route("/v1/tribune/instances", get(find_instances))
        .route("/v1/tribune/search", get(search))
}

async fn list_services(read: DatacenterRead) -> Result<Response, Error> {
    let form = ServiceListForm::parse(&read.query)?;
    if let Some(name) = read.query.get_non_empty("service") {
        return Box::pin(list_named_service(&read, name.to_owned())).await;
    }

    if read.query.has_flag("indexes") {
        return Box::pin(list_service_indexes(read)).await;
    }

    if let Some(FederatedScope::Cached(datacenter)) = FederatedScope::of(&read)? {
        return Box::pin(count_remote_services(&read, &datacenter, form)).await;
    }

    let dc = read.context.dc.clone();
    let is_brief = read.query.has_flag("brief");
    let mut query = CacheableQuery::new("/v1/tribune/services", if is_brief { "brief" } else { "" }, Topic::Catalog);
    if let ServiceListForm::Digest { healthy_limit } = form {
        query.add_parameter(DIGEST_PARAMETER, &healthy_limit.to_string());
    }

    let render = move |view: View<'_>, layout| {
        form.render(&summarize_services(view, form.healthy_limit(), dc.replica.history()), layout)
    };
    let mut response = read.respond(query, render).await?;
    // The brief form is polled. With an index, caches would fetch it after every change.
    if is_brief {
        response.headers_mut().remove(headers::INDEX);
    }
    Ok(response)
}

/// Lists only the service `name`, even if its last instance has been deregistered.
async fn list_named_service(read: &DatacenterRead, name: String) -> Result<Response, Error> {
    if read.query.has_flag("brief") || read.query.has_flag("indexes") {
        return Err(ApiError::bad_request("Cannot specify ?service with ?brief or ?indexes").into());
    }
    let history = read.context.dc.replica.history().clone();
    let mut query = CacheableQuery::new("/v1/tribune/services", "", Topic::Catalog);
    query.add_parameter("service", &name);
    read.respond(query, move |view, layout| json::list_to_vec(summarize_named_service(view, &name, &history), layout))
        .await
}

/// Lists the services of another datacenter from the cache of remote services, with only their names and counts.
async fn count_remote_services(
    read: &DatacenterRead,
    datacenter: &DatacenterName,
    form: ServiceListForm,
) -> Result<Response, Error> {
    let remote = read.require_remote_catalogs()?;
    let list = remote.count_services(datacenter, &read.context.authority).await.map_err(remote_read_error)?;
    if list.age.is_some_and(|age| !read.accepts_stale(age)) {
        return Err(ApiError::server_error(REMOTE_DC_UNREACHABLE).into());
    }

    let services = list.services.iter().map(|(name, counts)| {
        let [passing, warning, critical, maintenance] = <[u32; 4]>::from(*counts).map(|count| count as usize);
        ServiceSummary { name: name.to_string(), passing, warning, critical, maintenance, ..ServiceSummary::default() }
    });
    let digest = ServiceDigest::new(services, form.healthy_limit());
    let acls = ListFilter::new(&read.context.authority);
    acls.shows(!list.is_filtered);
    let mut response = acls.respond(JsonBody::from(form.render(&digest, read.query.layout)?));
    if let Some(age) = list.age {
        response.headers_mut().insert(AGE, age.as_secs().max(1).into());
        response.headers_mut().insert(CACHE, CACHE_HIT);
    }
    Ok(response)
}

/// Lists the index of each service, so that one blocking query tells a client which services to read again.
async fn list_service_indexes(read: DatacenterRead) -> Result<Response, Error> {
    let render = |view: View<'_>, layout| {
        let index = |name: &tribune_core::ServiceName| view.state().index_of(&Topic::Service(name.folded())).0;
        let indexes = view.services().map(|service| (service.name().as_str(), index(service.name())));
        json::to_vec(&indexes.collect::<std::collections::BTreeMap<_, _>>(), layout)
    };
    read.respond(CacheableQuery::new("/v1/tribune/services", "indexes", Topic::Catalog), render).await
}

async fn list_nodes(read: DatacenterRead) -> Result<Response, Error> {
    let history = read.context.dc.replica.history().clone();
    read.respond(CacheableQuery::new("/v1/tribune/nodes", "", Topic::Catalog), move |view, layout| {
        json::list_to_vec(view.nodes().map(|node| summarize_node(&node, &history)), layout)
    })
    .await
}

/// Finds instances by a substring of their ID, a prefix of their address with or without the port, or their port.
async fn find_instances(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    respond_with_matches(&context, &query, |view, search_term, limit, layout| {
        let found = best_matches(all_instances(view), limit, |it| search_term.match_instance(it));
        json::list_to_vec(found.map(|it| summarize_instance(&it)), layout)
    })
    .await
}

/// Finds services, nodes, instances and keys, ignoring case.
async fn search(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    let history = context.dc.replica.history().clone();
    let lists_keys = !context.dc.config.requires_key_list || context.authority.allows(Resource::Key, "", Access::List);
    respond_with_matches(&context, &query, move |view, search_term, limit, layout| {
        let is_match = |name: &str| search_term.match_name(name) != SearchMatch::None;
        let services = best_matches(view.services(), limit, |it| search_term.match_service(it));
        let nodes = best_matches(view.nodes(), limit, |it| search_term.match_node(it));
        // A service or node that is found stands for the instances that share its name or address.
        let is_covered = |it: &InstanceView<'_>| {
            let has_node_address = it.address() == it.node.value.address.as_str();
            is_match(it.service.value.name.as_str())
                || (has_node_address && search_term.match_address(it.address()) != SearchMatch::None)
        };
        let instances = all_instances(view).filter(|it| !is_covered(it));
        let instances = best_matches(instances, limit, |it| search_term.match_instance(it));
        let keys = view.keys_under("").map(|entry| entry.value.key.as_str()).filter(|key| is_match(key));
        let body = SearchBody {
            services: services.map(|service| summarize_service(view, &service, &history)).collect(),
            nodes: nodes.map(|node| summarize_node(&node, &history)).collect(),
            instances: instances.map(|instance| summarize_instance(&instance)).collect(),
            keys: keys.take(if lists_keys { limit } else { 0 }).map(str::to_owned).collect(),
        };
        json::to_vec(&body, layout)
    })
    .await
}

/// Calls `find` in the rendering pool with a stale state, `?matching` and `?limit`.
async fn respond_with_matches(
    context: &Authorized<ServerContext>,
    query: &Query,
    find: impl FnOnce(View<'_>, &SearchTerm, usize, Layout) -> Result<Vec<u8>, ApiError> + Send + 'static,
) -> Result<Response, Error> {
    let search_term = SearchTerm::new(query.get("matching").unwrap_or_default());
    let limit = query.parse_change_limit()?;
    let layout = query.layout;
    let state = context.dc.discovery.read_state(ReadConsistency::Stale).await?;
    let authority = context.authority.clone();
    let is_provisional = state.is_provisional();
    // The mark follows the rules alone. A search ends at its limit, so its omissions would tell how hidden names sort.
    let acls = ListFilter::new(&authority);
    acls.shows(authority.may_read_whole_catalog());
    let found = context.client.run_in_pool(move || find(state.view(&authority), &search_term, limit, layout));
    let mut response = acls.respond(JsonBody::from(found.await??));
    mark_provisional(response.headers_mut(), is_provisional);
    Ok(response)
}

fn all_instances(view: View<'_>) -> impl Iterator<Item = InstanceView<'_>> {
    view.nodes().flat_map(|node| node.instances())
}

fn summarize_instance(instance: &InstanceView<'_>) -> InstanceSummary {
    let service = &instance.service.value;
    let is_planned = instance.node_checks().chain(instance.own_checks()).any(is_maintenance);
    InstanceSummary {
        service: service.name.to_string(),
        service_id: service.id.to_string(),
        node: instance.node.value.name.to_string(),
        address: instance.address().to_owned(),
        port: service.port,
        status: if is_planned { MAINTENANCE } else { instance.status().as_str() }.to_owned(),
    }
}

fn summarize_node(node: &NodeView<'_>, history: &History) -> NodeSummary {
    let not_passing: Vec<_> =
        node.checks().map(|it| it.check).filter(|check| check.value.status != HealthStatus::Passing).collect();
    let checks = || not_passing.iter().copied();
    let owner = |check: &Versioned<Check>| check.value.service_id.as_ref().map(InstanceId::folded);
    let in_maintenance: BTreeSet<_> = checks().filter(|check| is_maintenance(check)).map(owner).collect();
    let is_expected = |check| in_maintenance.contains(&None) || in_maintenance.contains(&owner(check));
    let failing: Vec<_> = checks().filter(|check| !is_expected(*check)).collect();
    let (status, since) = match failing.iter().map(|check| check.value.status).max() {
        Some(worst) => (worst.as_str(), failing_since(failing.iter().copied(), node.name(), history)),
        None if in_maintenance.is_empty() => (HealthStatus::Passing.as_str(), None),
        None => (MAINTENANCE, failing_since(checks().filter(|check| is_maintenance(check)), node.name(), history)),
    };

    let record = &node.node().value;
    let zone = node_zone(record.locality.as_deref(), |key| record.meta.get(key).map(|zone| zone.as_str()));
    NodeSummary {
        node: node.name().to_string(),
        address: record.address.to_string(),
        zone: zone.map(str::to_owned),
        external: node.check(LIVENESS_CHECK).is_none(),
        status: status.to_owned(),
        instances: node.instances().count(),
        critical: failing.iter().filter(|check| check.value.status == HealthStatus::Critical).count(),
        since: since.map(format_rfc3339),
    }
}
