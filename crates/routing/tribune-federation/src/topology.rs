//! What the forwarder and the gateway need to know about the federation. [`Links`](crate::Links) implements it.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_core::{DatacenterName, Index};
use tribune_net::{EndpointDiscovery, NodeEndpoint};
use tribune_rpc::forward::error::ForwardError;

/// The members of the federation and the routes to them. Only the `async` methods block.
pub trait WanTopology: EndpointDiscovery {
    /// Returns the cluster ID of this datacenter, or `None` while this server has no state.
    fn identity(&self) -> Option<ClusterId>;

    /// Returns the ID of this datacenter's Raft cluster. Unlike the identity, it changes when the log starts over.
    fn log_id(&self) -> Option<ClusterId>;

    /// Returns the configured primary datacenter, or `None` if ACLs are disabled.
    fn acl_primary(&self) -> Option<DatacenterName>;

    /// Returns the ways to reach another datacenter.
    ///
    /// # Errors
    ///
    /// [`ForwardError::UnknownDatacenter`] if it is not a member, and [`ForwardError::Unreachable`] while this server
    /// has not loaded the directory.
    fn route(&self, datacenter: &DatacenterName) -> Result<WanRoute, ForwardError>;

    /// Returns the other datacenters, nearest first.
    fn nearest(&self) -> Vec<DatacenterName>;

    /// Returns whether requests are accepted from a server of `datacenter` that states this cluster ID.
    fn accepts(&self, datacenter: &DatacenterName, cluster: Option<&str>) -> bool;

    /// Returns the trust level of a datacenter. The local one is trusted. All others count as restricted while this
    /// server has no state.
    fn trust(&self, name: &DatacenterName) -> DatacenterTrust;

    /// Returns a future that completes once the trust in some datacenter, the global ACLs or their origin may have
    /// changed since this call. It may complete earlier.
    fn next_trust_change(&self) -> BoxFuture<'_, ()>;

    /// Returns whether the link to a datacenter is down because another cluster responds under its name.
    fn is_name_contested(&self, datacenter: &DatacenterName) -> bool;

    /// Checks the link to a datacenter soon, because a request has failed.
    fn suspect(&self, datacenter: &DatacenterName);

    /// Returns the interval between heartbeats on an idle link.
    fn heartbeat_interval(&self) -> Duration;

    /// Returns the server that carries long-lived internal calls for a datacenter: the one that its link, or that of a
    /// relay, is connected to. The link's heartbeats then cover those calls too.
    fn stream_endpoint<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        may_relay: bool,
    ) -> BoxFuture<'a, Result<NodeEndpoint, ForwardError>>;

    /// Returns once `endpoint` no longer carries the calls for a datacenter.
    fn wait_for_move<'a>(&'a self, datacenter: &'a DatacenterName, endpoint: &'a NodeEndpoint) -> BoxFuture<'a, ()>;

    /// Serves a link call from a server whose certificate names `from`, and returns the encoded response.
    fn handle_link<'a>(
        &'a self,
        from: &'a DatacenterName,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, ForwardError>>;
}

/// The ways to reach a datacenter. It is unreachable if there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WanRoute {
    /// Whether to try its own servers.
    pub is_direct: bool,
    /// The datacenters that may be able to relay to it.
    pub relays: Vec<DatacenterName>,
    /// The cluster that must receive the requests.
    pub cluster: Option<ClusterId>,
    /// When its direct link last showed that it has a leader.
    pub confirmed_at: Option<Instant>,
    /// The last heartbeat of its direct link.
    pub heartbeat: Option<FeedHeartbeat>,
    /// Whether it has gone back to Consul, so that nothing that was cached from it may be served.
    pub is_withdrawn: bool,
}

/// A statement by a datacenter with a leader about its latest change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedHeartbeat {
    /// A time at or before the statement.
    pub at: Instant,
    /// The index of the last change that its feed reports.
    pub index: Index,
}

impl WanRoute {
    /// Returns whether there is any way to the datacenter.
    pub fn exists(&self) -> bool {
        self.is_direct || !self.relays.is_empty()
    }
}
