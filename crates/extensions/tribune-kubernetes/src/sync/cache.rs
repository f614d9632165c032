//! The cluster's Services, EndpointSlices and nodes, kept current by watches.
//!
//! A list replaces the previous one only when it is complete, and nothing is dropped while the API server is
//! unreachable.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{Store, store};
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;
use tribune_core::Backoff;

use super::status::SyncStatus;

/// The label that names the Service of an EndpointSlice.
pub(super) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Objects per page of a list. A slice can have a thousand endpoints.
const PAGE_OBJECTS: u32 = 100;
/// Initial and maximum backoff after a watch has failed.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// The namespace and name of a Service.
pub(super) type ServiceKey = (String, String);
/// The addresses of each node.
pub(super) type NodeAddresses = BTreeMap<String, Vec<NodeAddress>>;

pub(super) struct ClusterCache {
    services: Store<Service>,
    slices: Store<EndpointSlice>,
    nodes: Store<Node>,
    changes: watch::Sender<()>,
}

/// A Service with its slices, which are sorted by name.
#[derive(Clone)]
pub(super) struct ServiceObjects {
    pub(super) service: Arc<Service>,
    pub(super) slices: Vec<Arc<EndpointSlice>>,
}

impl ClusterCache {
    /// Returns the cache and the future that fills it.
    pub(super) fn start(client: &kube::Client, status: &Arc<SyncStatus>) -> (Self, impl Future<Output = ()> + use<>) {
        let (services, service_writer) = store();
        let (slices, slice_writer) = store();
        let (nodes, node_writer) = store();
        let cache = Self { services, slices, nodes, changes: watch::Sender::new(()) };
        let follower =
            ObjectFollower { client: client.clone(), changes: cache.changes.clone(), status: status.clone() };

        let keep_addresses = |node: &mut Node| {
            let addresses = node.status.take().and_then(|status| status.addresses);
            node.spec = None;
            node.metadata.labels = None;
            node.metadata.annotations = None;
            node.status = Some(NodeStatus { addresses, ..NodeStatus::default() });
        };

        let watches = async move {
            tokio::join!(
                Box::pin(follower.follow(service_writer, |_| {})),
                Box::pin(follower.follow(slice_writer, |_| {})),
                Box::pin(follower.follow(node_writer, keep_addresses)),
            );
        };
        (cache, watches)
    }

    pub(super) async fn wait_until_listed(&self) {
        let listed = tokio::try_join!(
            self.services.wait_until_ready(),
            self.slices.wait_until_ready(),
            self.nodes.wait_until_ready()
        );
        if listed.is_err() {
            // The watches have ended, which ends the sync.
            std::future::pending().await
        }
    }

    /// Returns a receiver that is notified of every change.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn services(&self) -> BTreeMap<ServiceKey, ServiceObjects> {
        let entry = |service: Arc<Service>| {
            let key = (service.namespace().unwrap_or_default(), service.name_any());
            (key, ServiceObjects { service, slices: Vec::new() })
        };
        let mut all: BTreeMap<_, _> = self.services.state().into_iter().map(entry).collect();
        let mut slices = self.slices.state();
        slices.sort_by(|one, other| one.metadata.name.cmp(&other.metadata.name));

        for slice in slices {
            let key = slice.namespace().zip(slice.labels().get(SERVICE_NAME_LABEL).cloned());
            if let Some(objects) = key.and_then(|key| all.get_mut(&key)) {
                objects.slices.push(slice);
            }
        }
        all
    }

    pub(super) fn node_addresses(&self) -> NodeAddresses {
        let addresses = |node: &Node| node.status.as_ref().and_then(|status| status.addresses.clone());
        self.nodes.state().iter().map(|node| (node.name_any(), addresses(node).unwrap_or_default())).collect()
    }
}

impl ServiceObjects {
    /// Returns whether both hold the same versions of all objects.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.service, &other.service)
            && self.slices.iter().map(Arc::as_ptr).eq(other.slices.iter().map(Arc::as_ptr))
    }
}

struct ObjectFollower {
    client: kube::Client,
    changes: watch::Sender<()>,
    status: Arc<SyncStatus>,
}

impl ObjectFollower {
    /// Watches all objects of one kind. `trim` removes what is not needed, to save memory.
    async fn follow<K>(&self, mut writer: Writer<K>, trim: fn(&mut K))
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let config = watcher::Config::default().page_size(PAGE_OBJECTS);
        let mut events = watcher(Api::<K>::all(self.client.clone()), config).boxed();
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        while let Some(event) = events.next().await {
            match event {
                Ok(mut event) => {
                    if let watcher::Event::Apply(object) | watcher::Event::InitApply(object) = &mut event {
                        object.meta_mut().managed_fields = None;
                        trim(object);
                    }
                    writer.apply_watcher_event(&event);
                    if !matches!(event, watcher::Event::Init | watcher::Event::InitApply(_)) {
                        backoff.reset();
                        self.changes.send_replace(());
                    }
                }
                Err(error) => {
                    warn!(kind = %K::kind(&()), %error, "failed to watch the Kubernetes API; keeping its last state");
                    self.status.errors.fetch_add(1, Relaxed);
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }
}
