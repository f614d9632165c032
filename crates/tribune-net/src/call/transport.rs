//! The transport of requests to other nodes: directly, or through a reverse tunnel that the other side has opened because
//! it can only dial out. A trait, so that everything above it is tested without a network.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};

use super::client::NodeClient;
use super::discovery::NodeEndpoint;
use super::remote_body::RemoteBody;
use super::reverse_tunnel::ReverseConnection;
use crate::collector::collect_body;
use crate::tls::identity::PeerRole;

/// Longest answer to a posted message, in bytes.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Most connections kept that one datacenter has opened to us.
const REVERSE_CONNECTIONS_MAX: usize = 64;

/// Sends one request to one node.
#[async_trait]
pub trait NodeTransport: Send + Sync + 'static {
    /// Sends `request`, whose URI is a path with a query, and gives the head of the answer with its body still to
    /// come. Gives up at `deadline`, by which the body must have arrived too.
    async fn send(
        &self,
        to: &NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError>;

    /// Posts a message and gives the whole answer, if its status is good.
    async fn post(&self, to: &NodeEndpoint, path: &str, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        self.fetch(to, post_request(path, body)?, deadline).await
    }

    /// Sends `request` and returns the whole body of the response, if its status is 200.
    async fn fetch(&self, to: &NodeEndpoint, request: Request<Bytes>, deadline: Instant) -> Result<Bytes, CallError> {
        read_answer(self.send(to, request, deadline).await?, deadline).await
    }
}

pub(crate) fn post_request(path: &str, body: Bytes) -> Result<Request<Bytes>, CallError> {
    Request::post(path).body(body).map_err(|error| CallError::Refused(format!("{path}: {error}")))
}

/// The answer to a message; one without a good status says why it is refused.
pub(crate) async fn read_answer(response: Response<RemoteBody>, deadline: Instant) -> Result<Bytes, CallError> {
    let status = response.status();
    let time_left = deadline.saturating_duration_since(Instant::now());
    let body = collect_body(response.into_body(), ANSWER_BYTES_MAX, time_left).await;
    let body = body.map_err(|error| CallError::Unknown(error.to_string()))?;
    match status {
        StatusCode::OK => Ok(body),
        _ => Err(CallError::Refused(String::from_utf8_lossy(&body).into_owned())),
    }
}

/// Uses a reverse tunnel where there is one, and connects otherwise. Clones share everything; one is given to the
/// acceptor, which takes the tunnels.
#[derive(Clone)]
pub struct TwoWayTransport {
    client: NodeClient,
    reverse_connections: Arc<Mutex<HashMap<DatacenterName, Vec<ReverseConnection>>>>,
}

impl TwoWayTransport {
    /// A transport that uses `client` where there is no reverse tunnel.
    pub fn new(client: NodeClient) -> Self {
        Self { client, reverse_connections: Arc::default() }
    }

    /// The datacenters that have opened tunnels to us.
    pub fn connected_datacenters(&self) -> Vec<DatacenterName> {
        let mut opened = self.reverse_connections.lock();
        opened.retain(|_, connections| {
            connections.retain(ReverseConnection::is_open);
            !connections.is_empty()
        });
        let mut datacenters: Vec<DatacenterName> = opened.keys().cloned().collect();
        datacenters.sort();
        datacenters
    }

    /// A connection that this node has opened, or else any of its datacenter: behind a shared address one cannot
    /// tell them apart, and each takes requests for its whole datacenter.
    fn reverse_connection(&self, to: &NodeEndpoint) -> Option<ReverseConnection> {
        let mut opened = self.reverse_connections.lock();
        let connections = opened.get_mut(&to.datacenter)?;
        connections.retain(ReverseConnection::is_open);
        let same = connections.iter().rev().find(|connection| connection.address == to.address.ip());
        same.or(connections.last()).cloned()
    }

    /// Takes a tunnel that was opened to us.
    pub(crate) fn register_connection(&self, connection: ReverseConnection) {
        let identity = &connection.identity;
        if identity.role != PeerRole::Server {
            tracing::warn!(datacenter = %identity.datacenter, "a client agent may not open a reverse tunnel");
            return;
        }
        let mut opened = self.reverse_connections.lock();
        let connections = opened.entry(identity.datacenter.clone()).or_default();
        connections.retain(ReverseConnection::is_open);
        if connections.len() == REVERSE_CONNECTIONS_MAX {
            connections.remove(0);
        }
        connections.push(connection);
    }
}

#[async_trait]
impl NodeTransport for TwoWayTransport {
    async fn send(
        &self,
        to: &NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        if let Some(connection) = self.reverse_connection(to) {
            match connection.send(request.clone(), deadline).await {
                Err(error) if error.is_unprocessed() => {}
                answered => return answered,
            }
        }
        self.client.send(to, request, deadline).await
    }
}
