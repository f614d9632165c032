//! A topology in which every discovered datacenter is a member with a direct link, unless a test says otherwise.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tribune_core::DatacenterName;
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_federation::{WanRoute, WanTopology};
use tribune_net::{DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint};
use tribune_rpc::ForwardError;

use crate::world::dc;

pub(crate) struct StaticTopology {
    own: DatacenterName,
    discovery: Arc<dyn EndpointDiscovery>,
    routes: watch::Sender<HashMap<DatacenterName, WanRoute>>,
    trust: Mutex<HashMap<DatacenterName, DatacenterTrust>>,
    pub(crate) acl_primary: Mutex<Option<DatacenterName>>,
    pub(crate) suspected: Mutex<HashSet<DatacenterName>>,
    /// Whether the last name is the nearest datacenter, instead of the first.
    pub(crate) is_reversed: AtomicBool,
}

/// Returns the ID of the cluster that owns a name.
pub(crate) fn cluster_of(datacenter: &str) -> ClusterId {
    ClusterId(format!("cluster-{datacenter}").into())
}

/// Returns the route to a datacenter that has a direct link.
pub(crate) fn direct_route(datacenter: &str) -> WanRoute {
    WanRoute { is_direct: true, cluster: Some(cluster_of(datacenter)), ..WanRoute::default() }
}

impl StaticTopology {
    pub(crate) fn new(own: &str, discovery: Arc<dyn EndpointDiscovery>) -> Arc<Self> {
        let (routes, trust, suspected, is_reversed) = Default::default();
        Arc::new(Self { own: dc(own), discovery, routes, trust, acl_primary: Mutex::default(), suspected, is_reversed })
    }

    pub(crate) fn set_route(&self, datacenter: &str, route: WanRoute) {
        self.routes.send_modify(|routes| drop(routes.insert(dc(datacenter), route)));
    }

    /// Takes the direct link to a datacenter down, which leaves these relays.
    pub(crate) fn set_relays(&self, datacenter: &str, relays: &[&str]) {
        let relays = relays.iter().copied().map(dc).collect();
        self.set_route(datacenter, WanRoute { is_direct: false, relays, ..direct_route(datacenter) });
    }

    pub(crate) fn restrict(&self, datacenter: &str) {
        self.set_trust(datacenter, DatacenterTrust::Restricted);
    }

    pub(crate) fn set_trust(&self, datacenter: &str, trust: DatacenterTrust) {
        self.trust.lock().unwrap().insert(dc(datacenter), trust);
    }

    fn endpoint(&self, datacenter: &DatacenterName, may_relay: bool) -> Result<NodeEndpoint, ForwardError> {
        let route = self.route(datacenter)?;
        let next = if route.is_direct {
            Some(datacenter)
        } else if may_relay {
            route.relays.first()
        } else {
            None
        };
        let endpoints = next.into_iter().flat_map(|next| self.gateways(next)).map(|gateway| gateway.endpoint);
        endpoints.min_by_key(|endpoint| endpoint.address).ok_or(ForwardError::Unreachable)
    }
}

impl EndpointDiscovery for StaticTopology {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        self.discovery.gateways(datacenter)
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        self.discovery.datacenters()
    }
}

impl WanTopology for StaticTopology {
    fn identity(&self) -> Option<ClusterId> {
        Some(cluster_of(self.own.as_str()))
    }

    fn acl_primary(&self) -> Option<DatacenterName> {
        self.acl_primary.lock().unwrap().clone()
    }

    fn log_id(&self) -> Option<ClusterId> {
        self.identity()
    }

    fn route(&self, datacenter: &DatacenterName) -> Result<WanRoute, ForwardError> {
        if !self.nearest().contains(datacenter) {
            return Err(ForwardError::UnknownDatacenter);
        }
        Ok(self.routes.borrow().get(datacenter).cloned().unwrap_or_else(|| direct_route(datacenter.as_str())))
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        let mut others: Vec<_> = self.datacenters().into_iter().filter(|name| *name != self.own).collect();
        if self.is_reversed.load(Ordering::Relaxed) {
            others.reverse();
        }
        others
    }

    fn accepts(&self, datacenter: &DatacenterName, cluster: Option<&str>) -> bool {
        let is_owner = |route: WanRoute| cluster.is_none() || route.cluster.as_ref().map(|it| it.0.as_str()) == cluster;
        self.route(datacenter).is_ok_and(is_owner)
    }

    fn trust(&self, name: &DatacenterName) -> DatacenterTrust {
        self.trust.lock().unwrap().get(name).copied().unwrap_or(DatacenterTrust::Trusted)
    }

    fn is_name_contested(&self, _: &DatacenterName) -> bool {
        false
    }

    fn next_trust_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn suspect(&self, datacenter: &DatacenterName) {
        self.suspected.lock().unwrap().insert(datacenter.clone());
    }

    fn heartbeat_interval(&self) -> Duration {
        Duration::from_secs(15)
    }

    fn stream_endpoint<'a>(
        &'a self,
        to: &'a DatacenterName,
        may_relay: bool,
    ) -> BoxFuture<'a, Result<NodeEndpoint, ForwardError>> {
        Box::pin(async move { self.endpoint(to, may_relay) })
    }

    fn wait_for_move<'a>(&'a self, datacenter: &'a DatacenterName, endpoint: &'a NodeEndpoint) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut changes = self.routes.subscribe();
            while self.endpoint(datacenter, true).as_ref() == Ok(endpoint) {
                changes.changed().await.unwrap();
            }
        })
    }

    fn handle_link<'a>(&'a self, from: &'a DatacenterName, _: &'a [u8]) -> BoxFuture<'a, Result<Bytes, ForwardError>> {
        Box::pin(async move { Ok(format!("link from {from}").into()) })
    }
}
