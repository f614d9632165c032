//! Handlers for `/v1/peerings` and `/v1/peering/…`: the other datacenters, described as peers. Nothing is stored.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::Router;
use axum::response::Response;
use futures::future::join_all;
use tribune_api::peering::{PEERING_IS_READ_ONLY, PeeringBody, PeeringRemote, PeeringStreamStatus};
use tribune_api::{ApiError, Layout, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::federation::{DatacenterStatus, DatacenterTrust, LinkState, RemoteWatch};
use tribune_core::state::View;
use tribune_core::{Authority, DatacenterName, ServiceName, State, Topic};

use crate::error::Error;
use crate::extract::{Guarded, PathTail};
use crate::read::blocking::{EFFECTIVE_CONSISTENCY, PreparedRendering};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{FederatedResponse, stable_hash};
use crate::read::federated_wait::{FederatedEvaluation, LocalDependency, wait_for_content};
use crate::routing::{delete, get, post, put};
use crate::server_context::ServerContext;

/// What the description of a peer takes from outside the local state.
#[derive(Hash)]
struct PeerObservation {
    name: DatacenterName,
    cluster: Option<String>,
    is_reachable: bool,
    is_restricted: bool,
    services: Vec<ServiceName>,
    /// Whether the peer has confirmed `services`.
    is_confirmed: bool,
    is_filtered: bool,
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/peerings", get(list_peerings)).route(
        "/v1/peering/{*rest}",
        get(get_peering).merge(put(refuse_change)).merge(post(refuse_change)).merge(delete(refuse_change)),
    )
}

async fn list_peerings(read: DatacenterRead) -> Result<Response, Error> {
    Box::pin(respond_with_peers(&read, None)).await
}

async fn get_peering(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = name.require("Must specify a name to fetch.")?.to_lowercase();
    Box::pin(respond_with_peers(&read, Some(name.as_str()))).await
}

async fn refuse_change() -> Error {
    ApiError::new(501, PEERING_IS_READ_ONLY).into()
}

/// Responds with the peer of this name, or with all. With an index it blocks until the response changes.
async fn respond_with_peers(read: &DatacenterRead, name: Option<&str>) -> Result<Response, Error> {
    let evaluate = |state, caller| describe_peers(read, name, state, caller);
    let (federated, index) = wait_for_content(read, read.read_state().await?, evaluate).await?;
    let mut response = federated.into_response_at(read, index).await;
    response.headers_mut().remove(EFFECTIVE_CONSISTENCY);
    Ok(response)
}

async fn describe_peers(
    read: &DatacenterRead,
    name: Option<&str>,
    state: Arc<State>,
    caller: Authority,
) -> Result<FederatedEvaluation<FederatedResponse>, Error> {
    // The permission may have been lost during a wait.
    caller.require(Resource::Peering, "", Access::Read)?;
    let mut others = read.server.federation_status(false).await.datacenters;
    others.retain(|other| other.state != LinkState::Local && !other.entry.is_removed);
    if let Some(name) = name {
        others.retain(|other| other.entry.name.as_str() == name);
        if others.is_empty() {
            return Err(ApiError::not_found(format!("Peering not found for {name:?}")).into());
        }
    }
    let observations: Vec<_> = others.iter().map(|other| PeerObservation::take(read, other, &caller)).collect();
    let peers = join_all(observations).await;
    let unreachable = peers.iter().filter(|peer| !peer.is_confirmed).map(|peer| peer.name.clone()).collect();
    let datacenters = peers.iter().map(|peer| peer.name.clone()).collect();
    let watch = RemoteWatch { datacenters, topic: Topic::Services, caller: caller.clone(), is_prompt: false };

    let layout = read.query.layout;
    let mut query = CacheableQuery::new("/v1/peering/", name.unwrap_or_default(), Topic::Federation);
    query.topics.add_topic(Topic::Services);
    query.topics.add_topic(Topic::Config);
    if layout == Layout::Pretty {
        query.add_parameter("pretty", "");
    }
    let entry = read.cache_entry(&caller, &query.key, state.is_provisional()).await;
    let (own, local) = LocalDependency::on_records(read, query.topics, state, caller);
    let version = stable_hash((own.version, &peers));

    // The local services are listed once for each peer.
    let is_large = !peers.is_empty();
    let is_list = name.is_none();
    let render = move |omission: &AtomicBool| {
        let view = own.state.view(&own.authority).tracking_omissions(omission);
        let mut bodies = peers.iter().map(|peer| peer.to_body(view));
        if is_list { json::list_to_vec(bodies, layout) } else { json::found_to_vec(bodies.next(), layout) }
    };
    let prepare = move || PreparedRendering { is_large, render };
    let shared = read.dc.render_version(entry, version, false, &read.options.client, prepare).await?;
    let entry = Arc::clone(&shared.entry);
    let output =
        FederatedResponse { shared, unreachable, age: None, signal: 0, position: None, sources: Default::default() };
    Ok(FederatedEvaluation { hash: output.content_hash(), output, entry, local, watch })
}

impl PeerObservation {
    async fn take(read: &DatacenterRead, status: &DatacenterStatus, caller: &Authority) -> Self {
        let mut peer = Self {
            name: status.entry.name.clone(),
            cluster: status.entry.cluster.as_ref().map(|cluster| cluster.base().to_owned()),
            is_reachable: status.state.is_reachable(),
            is_restricted: status.trust == DatacenterTrust::Restricted,
            services: Vec::new(),
            is_confirmed: false,
            is_filtered: false,
        };
        let Some(remote) = read.server.remote_catalogs() else { return peer };
        let Ok(list) = remote.list_services(&status.entry.name, caller).await else { return peer };
        peer.is_confirmed = list.age.is_none();
        // The copy takes precedence over the link, because its changes are what wakes a blocking query.
        peer.is_reachable = peer.is_confirmed;
        peer.is_filtered = list.is_filtered;
        peer.services = list.services.into_iter().map(|(name, _)| name).collect();
        peer
    }

    fn to_body(&self, view: View<'_>) -> PeeringBody {
        view.shows(!self.is_filtered);
        let exports = view.state().exported_services();
        let exported = view.services().map(|service| service.name()).filter(|service| {
            !self.is_restricted || exports.is_some_and(|exports| exports.allows(&self.name, service.as_str()))
        });
        let state = if self.is_reachable {
            "ACTIVE"
        } else if self.cluster.is_some() {
            "FAILING"
        } else {
            "PENDING"
        };
        let index = view.state().index_of(&Topic::Federation).0;
        PeeringBody {
            id: self.cluster.as_deref().map(peering_id).unwrap_or_default(),
            name: self.name.to_string(),
            state: state.to_owned(),
            stream_status: PeeringStreamStatus {
                imported_services: list_without_servers(self.services.iter()),
                exported_services: list_without_servers(exported),
            },
            create_index: index,
            modify_index: index,
            remote: PeeringRemote { partition: String::new(), datacenter: self.name.to_string() },
        }
    }
}

/// Formats a cluster ID as a UUID, which is what Consul's peering IDs are.
fn peering_id(cluster: &str) -> String {
    uuid::Uuid::try_parse(cluster).map_or_else(|_| cluster.to_owned(), |id| id.to_string())
}

fn list_without_servers<'a>(services: impl Iterator<Item = &'a ServiceName>) -> Option<Vec<String>> {
    let names: Vec<_> = services.filter(|name| name.as_str() != SERVER_SERVICE).map(ToString::to_string).collect();
    if names.is_empty() { None } else { Some(names) }
}
