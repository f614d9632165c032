//! The transport for requests to other nodes: direct, or through a reverse tunnel opened by a peer that can only dial
//! out. It is a trait, so that higher layers can be tested without a network.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};

use super::client::NodeClient;
use super::discovery::NodeEndpoint;
use super::remote_body::RemoteBody;
use super::repeatable_wait::RepeatableWait;
use super::reverse_tunnel::ReverseConnection;
use crate::body_collector::collect_body;
use crate::tls::identity::PeerRole;

/// Maximum size of the response to a posted message, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of reverse tunnels retained per datacenter.
const REVERSE_CONNECTIONS_MAX: usize = 64;

/// Sends one request to one node.
pub trait NodeTransport: Send + Sync + 'static {
    /// Sends `request`, whose URI is a path and query, and returns the response with a streaming body. `deadline`
    /// applies to both headers and body.
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>>;

    /// Returns when a byte last arrived on the connection or reverse tunnel that [`send`](Self::send) uses for `to`, if
    /// known. Bytes of a handshake count, even if it failed.
    fn last_received(&self, _to: &NodeEndpoint) -> Option<Instant> {
        None
    }

    /// Aborts that connection and its requests immediately. The next request reconnects. A connection attempt is
    /// cancelled only once it is older than [`WAN_SILENCE_MAX`](crate::WAN_SILENCE_MAX).
    fn disconnect(&self, _to: &NodeEndpoint) {}

    /// Posts a message and returns the whole response body, if the status is 200.
    fn post<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        path: &'a str,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move { self.fetch(to, post_request(path, body)?, deadline).await })
    }

    /// Sends `request` and returns the whole body of the response, if its status is 200.
    fn fetch<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move { read_response(self.send(to, request, deadline).await?, deadline).await })
    }
}

pub(crate) fn post_request(path: &str, body: Bytes) -> Result<Request<Bytes>, CallError> {
    Request::post(path).body(body).map_err(|error| CallError::Refused(format!("{path}: {error}")))
}

/// Reads a response body. For a status other than 200, returns the body as the rejection reason.
pub(crate) async fn read_response(response: Response<RemoteBody>, deadline: Instant) -> Result<Bytes, CallError> {
    let status = response.status();
    let time_left = deadline.saturating_duration_since(Instant::now());
    let body = collect_body(response.into_body(), RESPONSE_BYTES_MAX, time_left).await;
    let body = body.map_err(|error| CallError::Unknown(error.to_string()))?;
    match status {
        StatusCode::OK => Ok(body),
        _ => Err(CallError::Refused(String::from_utf8_lossy(&body).into_owned())),
    }
}

/// A transport that prefers a reverse tunnel and otherwise connects directly. Clones share state; the acceptor holds
/// one to register tunnels.
#[derive(Clone)]
pub struct TwoWayTransport {
    client: NodeClient,
    reverse_connections: Arc<Mutex<HashMap<DatacenterName, Vec<ReverseConnection>>>>,
}

impl TwoWayTransport {
    /// Creates a transport that uses `client` when there is no reverse tunnel.
    pub fn new(client: NodeClient) -> Self {
        Self { client, reverse_connections: Arc::default() }
    }

    /// Returns the datacenters that have an open tunnel to this node.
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

    /// Returns whether a datacenter has an open tunnel to this node.
    pub fn has_tunnel(&self, datacenter: &DatacenterName) -> bool {
        let opened = self.reverse_connections.lock();
        opened.get(datacenter).is_some_and(|connections| connections.iter().any(ReverseConnection::is_open))
    }

    /// Closes a datacenter's tunnels to this node. In-flight requests complete, and new ones connect directly.
    pub fn close_tunnels(&self, datacenter: &DatacenterName) {
        let tunnels = self.reverse_connections.lock().remove(datacenter);
        tunnels.into_iter().flatten().for_each(|tunnel| tunnel.connection.close());
    }

    /// Returns a tunnel opened by the target node, or else by any node of its datacenter. Nodes behind a shared address
    /// are indistinguishable, and each serves requests for its whole datacenter.
    fn reverse_connection(&self, to: &NodeEndpoint) -> Option<ReverseConnection> {
        let mut opened = self.reverse_connections.lock();
        let connections = opened.get_mut(&to.datacenter)?;
        connections.retain(ReverseConnection::is_open);
        let same = connections.iter().rev().find(|connection| connection.address == to.address.ip());
        same.or(connections.last()).cloned()
    }

    /// Registers an incoming tunnel, and moves the requests that wait for a direct connection to it.
    pub(crate) fn register_connection(&self, connection: ReverseConnection) {
        let identity = &connection.identity;
        if identity.role != PeerRole::Server {
            tracing::warn!(datacenter = %identity.datacenter, "rejected reverse tunnel from a client agent");
            return;
        }

        let datacenter = identity.datacenter.clone();
        let mut opened = self.reverse_connections.lock();
        let connections = opened.entry(datacenter.clone()).or_default();
        connections.retain(ReverseConnection::is_open);
        if connections.len() == REVERSE_CONNECTIONS_MAX {
            connections.remove(0);
        }

        connections.push(connection);
        drop(opened);
        self.client.cancel_attempts(&datacenter);
    }
}

impl NodeTransport for TwoWayTransport {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        mut request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            while let Some(tunnel) = self.reverse_connection(to) {
                let error = match tunnel.send(&request, deadline).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                let current = self.reverse_connection(to);
                let has_successor =
                    current.is_some_and(|next| next.connection.created_at > tunnel.connection.created_at);
                if error.is_unprocessed() {
                    if has_successor {
                        continue;
                    }
                    break;
                }
                request = match RepeatableWait::remainder(&request) {
                    Some(remainder) if has_successor => remainder,
                    _ => return Err(error),
                };
                tracing::debug!(%to, "repeating a blocking query because its reverse tunnel was replaced");
            }
            match self.client.send_over(false, to, &request, deadline).await {
                Err(error) if error.is_unprocessed() => match self.reverse_connection(to) {
                    Some(connection) => connection.send(&request, deadline).await,
                    None => Err(error),
                },
                result => result,
            }
        })
    }

    fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        match self.reverse_connection(to) {
            Some(tunnel) => tunnel.connection.last_received(),
            None => self.client.last_received(to),
        }
    }

    fn disconnect(&self, to: &NodeEndpoint) {
        match self.reverse_connection(to) {
            Some(tunnel) => tunnel.connection.abort(),
            None => self.client.disconnect(to),
        }
    }
}
