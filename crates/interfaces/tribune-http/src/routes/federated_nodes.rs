//! `/v1/catalog/nodes` for a stale read of another datacenter, from this server's copy of it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::response::Response;
use futures::future::BoxFuture;
use tribune_api::render::NodeJson;
use tribune_api::{AddressTranslation, ApiError, Layout, json};
use tribune_core::federation::{CopyPosition, FederatedRecords, RemoteCatalogs};
use tribune_core::{Authority, DatacenterName, FoundRecords, Topic};

use crate::error::Error;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{AddressPolicy, FederatedResponse, FederatedScope};
use crate::read::parsed_read::ParsedRead;
use crate::read::plan::MirrorListing;
use crate::read::remote_copy::respond_from_copy;
use crate::read::selection::ListSelection;

/// A request for the nodes of another datacenter.
struct NodeListing {
    selection: ListSelection,
    query: CacheableQuery,
    addresses: AddressTranslation,
    layout: Layout,
}

/// Responds with the selected nodes of `datacenter`. `query` describes the same request to the local datacenter.
pub(super) fn list_stale_nodes(
    read: &DatacenterRead,
    datacenter: DatacenterName,
    mut query: CacheableQuery,
) -> BoxFuture<'_, Result<Response, Error>> {
    FederatedScope::Cached(datacenter.clone()).complete_query(read, &mut query);
    let selection = ListSelection::new(read);
    let addresses = AddressPolicy::of(read).translation_for(&datacenter);
    let listing = NodeListing { selection, query, addresses, layout: read.query.layout };
    read.respond_from_mirror(datacenter, Arc::new(listing))
}

impl MirrorListing for NodeListing {
    fn respond<'a>(
        self: Arc<Self>,
        read: &'a ParsedRead,
        datacenter: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            let remote = read.remote_lists()?;
            let watch = read.remote_watch(datacenter, Topic::Nodes);
            let evaluate = |caller| read_stale(read, &self, &*remote, datacenter, caller);
            respond_from_copy(read, &*remote, watch, evaluate).await
        })
    }
}

async fn read_stale(
    read: &ParsedRead,
    listing: &NodeListing,
    remote: &dyn RemoteCatalogs,
    datacenter: &DatacenterName,
    caller: Authority,
) -> Result<Option<(FederatedResponse, CopyPosition)>, Error> {
    let Ok(found) = remote.read_stale_nodes(datacenter, &caller).await else { return Ok(None) };
    let selection = listing.selection.clone();
    let addresses = listing.addresses;
    let layout = listing.layout;
    let render = move |parts: &[FoundRecords], omission: &AtomicBool| -> Result<Vec<u8>, ApiError> {
        let filter = selection.compile_filter::<NodeJson<'_>>()?;
        let mut entries = Vec::new();
        for part in parts {
            let view = part.state.view(&part.authority).tracking_omissions(omission);
            for node in view.nodes() {
                let entry = NodeJson::new(&node, part.datacenter.as_str(), addresses);
                if selection.matches_node(&node.node().value) && filter.matches(&entry) {
                    entries.push(entry);
                }
            }
        }
        json::list_to_vec(entries, layout)
    };
    let response = FederatedResponse::render(read, &listing.query, FederatedRecords::of(found.value), render).await?;
    Ok(Some((response, found.position)))
}
