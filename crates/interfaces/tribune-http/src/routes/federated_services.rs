//! `/v1/catalog/services` beyond the local datacenter: from the cache of another datacenter, or merged from all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::response::Response;
use futures::future::{BoxFuture, join_all};
use tribune_api::{ApiError, Layout, json};
use tribune_core::federation::{CopyPosition, RemoteCatalogs, RemoteServiceList, RemoteWatch};
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, State, Topic};

use crate::error::Error;
use crate::limits::RENDERED_INLINE_BYTES_MAX;
use crate::read::blocking::PreparedRendering;
use crate::read::cacheable_query::{CacheableQuery, is_large};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{FederatedResponse, FederatedScope, remote_read_error, stable_hash};
use crate::read::federated_wait::{FederatedEvaluation, LocalDependency, wait_for_content};
use crate::read::parsed_read::ParsedRead;
use crate::read::plan::MirrorListing;
use crate::read::remote_copy::respond_from_copy;

/// A request for the names and tags of services.
struct ServiceListing {
    query: CacheableQuery,
    layout: Layout,
}

/// The lists of services that a response merges.
#[derive(Default)]
struct ServiceLists {
    own: Option<FoundRecords>,
    remote: Vec<RemoteServiceList>,
    unreachable: Vec<DatacenterName>,
}

/// Responds with the names and tags of the services in `scope`. `query` describes the same request to the local
/// datacenter.
pub(super) fn list_federated_services(
    read: &DatacenterRead,
    scope: FederatedScope,
    mut query: CacheableQuery,
) -> BoxFuture<'_, Result<Response, Error>> {
    scope.complete_query(read, &mut query);
    let listing = ServiceListing { query, layout: read.query.layout };
    if let FederatedScope::Cached(datacenter) = scope {
        return read.respond_from_mirror(datacenter, Arc::new(listing));
    }
    Box::pin(async move {
        let evaluate = |state, caller| read_all(read, &listing, state, caller);
        let (response, index) = wait_for_content(read, read.read_state().await?, evaluate).await?;
        Ok(response.into_response_at(read, index).await)
    })
}

impl MirrorListing for ServiceListing {
    fn respond<'a>(
        self: Arc<Self>,
        read: &'a ParsedRead,
        datacenter: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            let remote = read.remote_lists()?;
            let watch = read.remote_watch(datacenter, Topic::Services);
            let evaluate = |caller| read_copy(read, &self, &*remote, datacenter, caller);
            respond_from_copy(read, &*remote, watch, evaluate).await
        })
    }
}

async fn read_copy(
    read: &ParsedRead,
    listing: &ServiceListing,
    remote: &dyn RemoteCatalogs,
    datacenter: &DatacenterName,
    caller: Authority,
) -> Result<Option<(FederatedResponse, CopyPosition)>, Error> {
    let (list, position) = if read.wants_cached {
        let list = remote.list_services(datacenter, &caller).await.map_err(remote_read_error)?;
        let position = CopyPosition::of_cached(list.index, list.age);
        (list, position)
    } else {
        let Ok(list) = remote.list_stale_services(datacenter, &caller).await else { return Ok(None) };
        (list.value, list.position)
    };
    let mut lists = ServiceLists::default();
    lists.add(datacenter, Ok(list));
    Ok(Some((lists.into_rendered(read, listing, caller).await?, position)))
}

async fn read_all(
    read: &DatacenterRead,
    listing: &ServiceListing,
    state: Arc<State>,
    caller: Authority,
) -> Result<FederatedEvaluation<FederatedResponse>, Error> {
    listing.query.note_cached_access(&caller);
    let (own, local) = LocalDependency::on_records(read, listing.query.topics.clone(), state, caller.clone());
    let mut lists = ServiceLists { own: Some(own), ..ServiceLists::default() };
    let mut watch =
        RemoteWatch { datacenters: Vec::new(), topic: Topic::Services, caller: caller.clone(), is_prompt: false };
    if let Some(remote) = read.server.remote_catalogs() {
        watch.datacenters = remote.nearest();
        let others = &watch.datacenters;
        let calls: Vec<_> = others.iter().map(|datacenter| remote.list_services(datacenter, &caller)).collect();
        let results = join_all(calls).await;
        others.iter().zip(results).for_each(|(datacenter, result)| lists.add(datacenter, result));
    }
    let output = lists.into_rendered(read, listing, caller).await?;
    Ok(FederatedEvaluation {
        hash: output.content_hash(),
        entry: Arc::clone(&output.shared.entry),
        output,
        local,
        watch,
    })
}

impl ServiceLists {
    fn add(&mut self, datacenter: &DatacenterName, result: Result<RemoteServiceList, CallError>) {
        let is_unconfirmed = match &result {
            Ok(list) => list.age.is_some(),
            // The datacenter has just been removed.
            Err(CallError::Refused(_)) => false,
            Err(CallError::NotSent(_) | CallError::Unknown(_) | CallError::Denied(_)) => true,
        };
        if is_unconfirmed {
            self.unreachable.push(datacenter.clone());
        }
        self.remote.extend(result.ok());
    }

    /// Renders the lists, unless the same ones have been rendered before.
    async fn into_rendered(
        mut self,
        read: &ParsedRead,
        listing: &ServiceListing,
        authority: Authority,
    ) -> Result<FederatedResponse, Error> {
        let age = self.remote.iter().filter_map(|list| list.age).max();
        let unreachable = std::mem::take(&mut self.unreachable);
        // The index of a remote list does not cover the caller's permissions there, so its content is the version.
        let own_version = self.own.as_ref().and_then(|own| own.version).unwrap_or_default();
        let version = self
            .remote
            .iter()
            .fold(own_version, |before, list| stable_hash((before, &list.services, list.is_filtered)));
        // A sum, because servers order the datacenters differently.
        let signal = self.remote.iter().fold(own_version, |sum, list| sum.wrapping_add(list.index.0));
        let is_provisional = self.own.as_ref().is_some_and(|own| own.state.is_provisional());
        let entry = read.cache_entry(&authority, &listing.query.key, is_provisional).await;
        let layout = listing.layout;
        let prepare = move || PreparedRendering {
            is_large: self.is_large(),
            render: move |omission: &AtomicBool| self.render(omission, layout),
        };
        let shared = read.dc.render_version(entry, version, false, &read.options.client, prepare).await?;
        Ok(FederatedResponse { shared, unreachable, age, signal, position: None, sources: Default::default() })
    }

    fn is_large(&self) -> bool {
        let services = self.remote.iter().flat_map(|list| &list.services);
        let bytes = services.map(|(name, tags)| name.as_str().len() + tags.iter().map(|tag| tag.len()).sum::<usize>());
        bytes.sum::<usize>() >= RENDERED_INLINE_BYTES_MAX
            || self.own.as_ref().is_some_and(|own| {
                let visited = if own.authority.may_read_whole_catalog() { Topic::Services } else { Topic::Catalog };
                is_large(&own.state, &visited)
            })
    }

    /// Renders each service once, with the tags from all lists and the name as the first list spells it.
    fn render(&self, omission: &AtomicBool, layout: Layout) -> Result<Vec<u8>, ApiError> {
        let mut merged: BTreeMap<FoldedName, (&str, BTreeSet<&str>)> = BTreeMap::new();
        let own = self
            .own
            .iter()
            .flat_map(|own| own.state.view(&own.authority).tracking_omissions(omission).services_with_instances());
        for service in own {
            let tags = service.tags().map(|tag| tag.as_str()).collect();
            merged.insert(service.name().folded(), (service.name().as_str(), tags));
        }
        for (name, tags) in self.remote.iter().flat_map(|list| &list.services) {
            let (_, all_tags) = merged.entry(name.folded()).or_insert_with(|| (name.as_str(), BTreeSet::new()));
            all_tags.extend(tags.iter().map(|tag| tag.as_str()));
        }
        if self.remote.iter().any(|list| list.is_filtered) {
            omission.store(true, Ordering::Relaxed);
        }
        json::object_to_vec(merged.into_values(), layout)
    }
}
