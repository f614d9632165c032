//! The part of the exit that links use. Trust is derived from links, so they reach any datacenter, but can send only
//! pings and link calls. No client sees the responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};
use tribune_net::{NodeEndpoint, NodeTransport, RemoteBody, RequestKind, TwoWayTransport, wait_for_silence};
use tribune_rpc::NodeCall;
use tribune_rpc::forward::request::{ForwardedRequest, ping_request};

/// The connections of a server to other datacenters.
#[derive(Clone)]
pub struct LinkTransports {
    /// Prefers a reverse tunnel, and otherwise connects directly. Shared with forwarded requests.
    pub requests: Arc<dyn NodeTransport>,
    /// Always connects directly.
    pub direct: Arc<dyn NodeTransport>,
    /// Accepts a server of any datacenter. Used only to learn the datacenter at a join address.
    pub unverified: Arc<dyn NodeTransport>,
    /// The reverse tunnels that `requests` uses.
    pub tunnels: Arc<dyn InboundTunnels>,
}

/// The reverse tunnels that other datacenters have opened to this server.
pub trait InboundTunnels: Send + Sync + 'static {
    /// Returns whether the datacenter has an open tunnel.
    fn is_open(&self, datacenter: &DatacenterName) -> bool;
    /// Closes the datacenter's tunnels after their requests have finished.
    fn close(&self, datacenter: &DatacenterName);
}

impl InboundTunnels for TwoWayTransport {
    fn is_open(&self, datacenter: &DatacenterName) -> bool {
        self.has_tunnel(datacenter)
    }

    fn close(&self, datacenter: &DatacenterName) {
        self.close_tunnels(datacenter);
    }
}

/// The [`LinkTransports`] of a server, each confined to a [`LinkChannel`].
pub(crate) struct LinkChannels {
    pub(crate) requests: LinkChannel,
    pub(crate) direct: LinkChannel,
    pub(crate) unverified: LinkChannel,
    pub(crate) tunnels: Arc<dyn InboundTunnels>,
}

/// A transport for pings and link calls only.
pub(crate) struct LinkChannel {
    own: DatacenterName,
    transport: Arc<dyn NodeTransport>,
}

impl LinkChannels {
    pub(crate) fn new(own: &DatacenterName, transports: LinkTransports) -> Self {
        let LinkTransports { requests, direct, unverified, tunnels } = transports;
        let channel = |transport| LinkChannel { own: own.clone(), transport };
        Self { requests: channel(requests), direct: channel(direct), unverified: channel(unverified), tunnels }
    }
}

impl LinkChannel {
    pub(crate) async fn ping(&self, to: &NodeEndpoint, deadline: Instant) -> Result<Response<RemoteBody>, CallError> {
        self.transport.send(to, ping_request(&self.own), deadline).await
    }

    /// Sends an encoded link request.
    pub(crate) async fn send(
        &self,
        to: &NodeEndpoint,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        let request =
            ForwardedRequest::node_call(NodeCall::Link, body, RequestKind::Read).via(&self.own).into_request()?;
        self.transport.send(to, request, deadline).await
    }

    /// Waits until a server has sent nothing for `silence` after `due`, and aborts the connection to it.
    pub(crate) async fn disconnect_when_silent(&self, to: &NodeEndpoint, due: Instant, silence: Duration) {
        wait_for_silence(&*self.transport, to, due, silence).await;
        self.transport.disconnect(to);
    }
}
