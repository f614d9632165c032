//! Handlers for `/v1/coordinate/…`: the network coordinates of nodes.

use std::collections::BTreeMap;

use axum::Router;
use axum::response::Response;
use tribune_api::coordinate::{CoordinateEntry, CoordinateUpdate, DatacenterCoordinates};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::coordinate::NodeCoordinate;
use tribune_core::state::{NodeView, View};
use tribune_core::{Command, FoldedName, NodeName, Topic};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::selection::ListSelection;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/coordinate/datacenters", get(list_datacenter_coordinates))
        .route("/v1/coordinate/nodes", get(list_node_coordinates))
        .route("/v1/coordinate/node/{*name}", get(get_node_coordinate))
        .route("/v1/coordinate/update", put(update_coordinate))
}

async fn list_datacenter_coordinates(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let mut maps: BTreeMap<String, Vec<CoordinateEntry>> = BTreeMap::new();
    for (datacenter, server) in context.server.server_coordinates() {
        maps.entry(datacenter.to_string()).or_default().push(server);
    }
    let maps = maps.into_iter().map(|(datacenter, mut coordinates)| {
        coordinates.sort_by(|a, b| a.node.cmp(&b.node));
        DatacenterCoordinates { datacenter, area_id: "wan".to_owned(), coordinates }
    });
    Ok(json::list_to_vec(maps, query.layout)?.into())
}

async fn list_node_coordinates(read: DatacenterRead) -> Result<Response, Error> {
    let selection = ListSelection::new(&read);
    let segment = read.query.get_non_empty("segment").is_some();
    let mut query = selection.to_query("/v1/coordinate/nodes", "", Topic::Coordinates);
    if !selection.node_meta.is_empty() {
        query.topics.add_topic(Topic::Nodes);
    }
    if segment {
        query.add_parameter("segment", "");
    }

    read.respond(query, move |view, layout| {
        let selected = view.nodes_in(&selection.node_classes());
        // No node is in a segment.
        let selected = if segment { Vec::new() } else { selected };
        json::list_to_vec(selected.iter().filter_map(|node| coordinate_entry(view, node)), layout)
    })
    .await
}

async fn get_node_coordinate(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = name.require("")?;
    read.context.authority.require(Resource::Node, name, Access::Read)?;
    if read.query.get_non_empty("segment").is_some() {
        return Err(ApiError::not_found("").into());
    }

    let name = FoldedName::new(name);
    let mut query = CacheableQuery::new("/v1/coordinate/node/", name.as_str(), Topic::Coordinates);
    query.covered_by = Some(Topic::Node(name.clone()));
    let render = move |view: View<'_>, layout| {
        let entry = view.node(name.as_str()).and_then(|node| coordinate_entry(view, &node));
        json::found_to_vec(entry.map(|entry| [entry]), layout)
    };
    read.respond_or_missing(query, render, ApiError::not_found("").into()).await
}

fn coordinate_entry(view: View<'_>, node: &NodeView<'_>) -> Option<CoordinateEntry> {
    let coordinate = view.state().coordinate(node.name().folded().as_str())?;
    Some(CoordinateEntry { node: node.name().to_string(), segment: String::new(), coord: coordinate.into() })
}

async fn update_coordinate(context: Authorized<ServerContext>, call: ForwardedCall) -> Result<(), Error> {
    let body = CoordinateUpdate::from_body(&call.body)?;
    context.forward_unless_local(&body.datacenter, call).await?;
    let node = NodeName::new(body.node).map_err(|_| ApiError::bad_request("Must specify the node"))?;
    let Some(coord) = body.coord else {
        return Err(ApiError::bad_request("Must specify the coordinate of the node").into());
    };
    let placed = NodeCoordinate { node, coordinate: (&coord).try_into()? };
    context.apply(Command::PutCoordinates(vec![placed])).await
}
