//! Handlers for `/v1/catalog/…`: registered nodes and services, regardless of health.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::response::{IntoResponse, Response};
use tribune_api::catalog::{DeregistrationBody, RegistrationBody};
use tribune_api::convert::require_single_target;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_api::render::{self, CatalogServiceJson, NodeJson, NodeServiceListJson, NodeServicesJson, ServiceJson};
use tribune_api::{AddressTranslation, ApiError, Layout, json};
use tribune_core::state::{NodeClass, NodeView, View};
use tribune_core::{Command, FoldedName, Topic};

use super::federated_instances::{InstanceForm, list_federated_instances};
use super::federated_nodes::list_stale_nodes;
use super::federated_services::list_federated_services;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::blocking::{CACHE, CACHE_MISS};
use crate::read::cacheable_query::{CacheableQuery, NeededAccess};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::FederatedScope;
use crate::read::selection::{CompiledFilter, ListSelection};
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

/// Minimum length of a node ID prefix that identifies a node.
const ID_PREFIX_MIN: usize = 2;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/catalog/register", put(register_entity))
        .route("/v1/catalog/deregister", put(deregister_entity))
        .route("/v1/catalog/datacenters", get(list_datacenters))
        .route("/v1/catalog/nodes", get(list_nodes))
        .route("/v1/catalog/services", get(list_services))
        .route("/v1/catalog/service/{*name}", get(|name, read| list_instances(name, read, false)))
        .route("/v1/catalog/connect/{*name}", get(|name, read| list_instances(name, read, true)))
        .route("/v1/catalog/node/{*name}", get(get_node))
        .route("/v1/catalog/node-services/{*name}", get(list_node_services))
}

async fn register_entity(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = RegistrationBody::from_body(&call.body)?;
    for check in &body.checks {
        require_single_target(&check.definition)?;
    }
    context.forward_unless_local(&body.datacenter, call).await?;
    let command = Command::try_from(body)?;
    context.apply_and_confirm(command, query.layout).await
}

async fn deregister_entity(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = DeregistrationBody::from_body(&call.body)?;
    context.forward_unless_local(&body.datacenter, call).await?;
    context.apply_and_confirm(Command::try_from(body)?, query.layout).await
}

/// Lists this datacenter and then the others, nearest first.
async fn list_datacenters(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    let lacks_state = context.dc.replica.stale_state().is_none();
    let others = context.other_datacenters();
    // The known datacenters are in the log, so a server without state cannot tell that there are none.
    if others.is_empty() && context.server.remote_catalogs().is_some() && lacks_state {
        return Err(ApiError::server_error(NO_CLUSTER_LEADER).into());
    }
    let on_consul = context.server.consul_datacenters();
    let on_consul = on_consul.iter().filter(|name| !others.contains(name));
    let names = std::iter::once(context.dc.name()).chain(others.iter().chain(on_consul).map(|name| name.as_str()));
    let cache = (query.has_flag("cached") && context.origin.settings.use_cache).then_some([(CACHE, CACHE_MISS)]);
    Ok((cache, JsonBody::from(json::list_to_vec(names, query.layout)?)).into_response())
}

async fn list_nodes(read: DatacenterRead) -> Result<Response, Error> {
    let selection = ListSelection::new(&read).with_near(&read);
    let addresses = read.query.addresses();
    let mut query = selection.to_query("/v1/catalog/nodes", "", Topic::Nodes);
    if let Ok(Some(FederatedScope::Cached(datacenter))) = FederatedScope::of(&read) {
        return list_stale_nodes(&read, datacenter, query).await;
    }

    let unmonitored = read.query.has_flag("unmonitored").then_some(NodeClass::Unmonitored);
    if unmonitored.is_some() {
        query.add_parameter("unmonitored", "");
        query.topics.add_topic(Topic::Checks);
    }
    let datacenter = read.dc.config.name.clone();
    read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<NodeJson<'_>>()?;
        let mut classes = [selection.node_classes(), filter.node_classes("Meta")].concat();
        classes.extend(unmonitored);
        let nodes = view.nodes_in(&classes).into_iter();
        let nodes = nodes.map(|node| NodeJson::new(&node, datacenter.as_str(), addresses));
        let kept = nodes.filter(|node| filter.matches(node));
        json::list_to_vec(selection.sort_nearest_first(view, kept, |it| it.node.value.name.folded()), layout)
    })
    .await
}

async fn list_services(read: DatacenterRead) -> Result<Response, Error> {
    let selection = ListSelection::new(&read);
    let mut query = selection.to_query("/v1/catalog/services", "", Topic::Services);
    if let Some(scope) = FederatedScope::of(&read)? {
        if selection.selects_instances() {
            let text = "Cannot specify ?filter or ?node-meta with ?dc=_all on /v1/catalog/services.";
            return Err(ApiError::bad_request(text).into());
        }
        return list_federated_services(&read, scope, query).await;
    }

    if selection.selects_instances() {
        query.topics.add_topic(Topic::Nodes);
    }
    // In both cases, rendering visits the instances.
    if selection.selects_instances() || !read.context.authority.may_read_whole_catalog() {
        query.covered_by = Some(Topic::Catalog);
    }

    let datacenter = read.dc.config.name.clone();
    read.respond_with_plan(query, move |view, layout| {
        if selection.selects_instances() {
            return selected_services(view, &selection, datacenter.as_str(), layout);
        }
        render::render_services(view.services_with_instances(), layout)
    })
    .await
}

/// Renders the names and tags of the services with at least one selected instance.
fn selected_services(
    view: View<'_>,
    selection: &ListSelection,
    datacenter: &str,
    layout: Layout,
) -> Result<Vec<u8>, ApiError> {
    let filter = selection.compile_filter::<CatalogServiceJson<'_>>()?;
    let classes = [selection.node_classes(), filter.node_classes("NodeMeta")].concat();
    let mut tags: BTreeMap<FoldedName, BTreeSet<&str>> = BTreeMap::new();
    for instance in view.instances_on(&classes) {
        if filter.matches(&CatalogServiceJson { instance, datacenter, addresses: AddressTranslation::Off }) {
            let service = &instance.service.value;
            tags.entry(service.name.folded()).or_default().extend(service.tags.iter().map(|tag| tag.as_str()));
        }
    }
    // A service has the same spelling in every list, whichever instances are selected.
    let named = tags.into_iter().filter_map(|(key, tags)| Some((view.service(key.as_str())?.name().as_str(), tags)));
    let services: BTreeMap<_, _> = named.collect();
    json::object_to_vec(services, layout)
}

async fn list_instances(name: PathTail, read: DatacenterRead, in_mesh: bool) -> Result<Response, Error> {
    let name = FoldedName::new(name.require("Missing service name")?);
    let selection = ListSelection::new(&read).with_tags(&read).with_near(&read).with_mesh(in_mesh);
    let addresses = read.query.addresses();
    let route = if in_mesh { "/v1/catalog/connect/" } else { "/v1/catalog/service/" };
    let mut query = selection.to_service_query(&read, route, &name);
    query.wakes_on = selection.wake_condition_without_checks();
    if !in_mesh && let Some(scope) = FederatedScope::of(&read)? {
        return list_federated_instances(&read, scope, InstanceForm::Catalog, name, selection, query).await;
    }

    query.counters = (!in_mesh).then(|| read.dc.lookup_labels.catalog_counters(&name));
    let datacenter = read.dc.config.name.clone();
    read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<CatalogServiceJson<'_>>()?;
        let datacenter = datacenter.as_str();
        let entries =
            selection.instances_of(view, &name).map(|instance| CatalogServiceJson { instance, datacenter, addresses });
        let kept = entries.filter(|entry| filter.matches(entry));
        json::list_to_vec(selection.sort_nearest_first(view, kept, |it| it.instance.node.value.name.folded()), layout)
    })
    .await
}

async fn get_node(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    node_with_services(name, read, "/v1/catalog/node/", |found, layout| json::to_vec(&found, layout)).await
}

async fn list_node_services(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let list = |found: Option<NodeServicesJson<'_>>, layout| json::to_vec(&NodeServiceListJson(found), layout);
    node_with_services(name, read, "/v1/catalog/node-services/", list).await
}

async fn node_with_services(
    name: PathTail,
    read: DatacenterRead,
    route: &str,
    write: impl Fn(Option<NodeServicesJson<'_>>, Layout) -> Result<Vec<u8>, ApiError> + Send + Sync + 'static,
) -> Result<Response, Error> {
    let name_or_id = FoldedName::new(name.require("Missing node name")?);
    let selection = ListSelection::new(&read);
    let state = read.read_state().await?;
    let view = state.view(&read.context.authority);
    let by_id = view.node(name_or_id.as_str()).is_none() && may_be_id_prefix(view, name_or_id.as_str());
    let addresses = read.query.addresses();
    let query = if by_id {
        node_id_query(view, &selection, route, &name_or_id)
    } else {
        CacheableQuery {
            wakes_on: selection.wake_condition_without_checks(),
            ..selection.to_node_query(route, &name_or_id)
        }
    };
    let datacenter = read.dc.config.name.clone();
    read.respond_from(state, query, move |view, layout| {
        let filter = selection.compile_filter::<ServiceJson<'_>>()?;
        let with_id = || if by_id { view.node_by_id_prefix(name_or_id.as_str()) } else { None };
        match view.node(name_or_id.as_str()).or_else(with_id) {
            Some(node) => {
                let services = services_on(&node, &filter, addresses);
                let node = NodeJson::new(&node, datacenter.as_str(), addresses);
                write(Some(NodeServicesJson { node, services: &services }), layout)
            }
            None => write(None, layout),
        }
    })
    .await
}

fn services_on<'a>(
    node: &NodeView<'a>,
    filter: &CompiledFilter,
    addresses: AddressTranslation,
) -> Vec<ServiceJson<'a>> {
    let services = node.instances().map(|instance| ServiceJson(instance.service, addresses));
    services.filter(|service| filter.matches(service)).collect()
}

fn may_be_id_prefix(view: View<'_>, text: &str) -> bool {
    let fits_uuid = text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    text.len() >= ID_PREFIX_MIN && (fits_uuid || view.node_by_id_prefix(text).is_some())
}

/// Builds the query for the node with an ID prefix. It watches the whole catalog, because any node can get that ID.
fn node_id_query(view: View<'_>, selection: &ListSelection, route: &str, prefix: &FoldedName) -> CacheableQuery {
    let mut query = selection.to_query(route, prefix.as_str(), Topic::Catalog);
    query.add_parameter("id", "");
    query.needed = Some(NeededAccess::AnyNode);
    query.covered_by = view.node_by_id_prefix(prefix.as_str()).map(|node| Topic::Node(node.name().folded()));
    query
}
