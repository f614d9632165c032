//! The client for requests to a single node, over pooled connections.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_core::{CallError, DatacenterName};

use super::connection_pool::{ConnectionPool, connect_timed_out};
use super::connector::{HttpVersion, NodeConnector, NodeTls};
use super::discovery::NodeEndpoint;
use super::http_connection::{KeepAlive, SendError};
use super::read_clock::ReadClock;
use super::remote_body::RemoteBody;
use super::repeatable_wait::RepeatableWait;
use super::reverse_tunnel::ReverseTunnel;
use super::sibling_proxy::SiblingProxies;
use super::transport::{NodeTransport, post_request, read_response};
use crate::limits::{DATACENTER_TCP_KEEPALIVE, TCP_KEEPALIVE};
use crate::peer_refusals::PeerRefusals;
use crate::tls::certificates::TlsCredentials;
use crate::tls::handshake::ALPN_REVERSE;

/// Maximum number of attempts for a request that is known not to have been processed. Retries use fresh connections.
const SEND_ATTEMPTS_MAX: usize = 3;

/// A connection that lasted this long uses up no attempt, so a blocking query can outlive any number of certificates,
/// but a peer cannot make it spin.
const LASTING_CONNECTION_MIN: Duration = Duration::from_secs(1);

/// Maximum message size for the dedicated HTTP/1.1 connection. A larger message could time out, which closes that
/// connection.
const SEQUENTIAL_BYTES_MAX: usize = 64 * 1024;

/// Timeouts, limits and the source address of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClientConfig {
    /// Timeout for one connection attempt, up to the peer's first frame.
    pub connect_timeout: Duration,
    /// Idle time before a keep-alive ping is sent.
    pub keep_alive_interval: Duration,
    /// Time after a keep-alive ping within which any byte must arrive.
    pub keep_alive_timeout: Duration,
    /// Whether a connection without a request in flight is pinged too.
    pub keep_alive_while_idle: bool,
    /// Idle time before the kernel sends a TCP keep-alive probe.
    pub tcp_keep_alive: Duration,
    /// Time after which an unused connection is closed.
    pub idle_timeout: Duration,
    /// Maximum number of open connections. [`NodeClient::post_sequential`] has a separate pool with the same limit.
    pub connections_max: usize,
    /// Source address for outgoing connections. `None` lets the OS choose.
    pub source_address: Option<IpAddr>,
}

impl NodeClientConfig {
    /// Returns the settings for a client agent, of which a datacenter has thousands. An idle connection carries only
    /// the pings of its server, so callers must ping before a request that cannot be repeated, as the
    /// [`Balancer`](crate::Balancer) does.
    pub fn for_client_agent() -> Self {
        Self { keep_alive_while_idle: false, tcp_keep_alive: TCP_KEEPALIVE, ..Self::default() }
    }

    /// Returns the settings for other datacenters, whose idle connections carry almost no traffic. Callers must detect
    /// dead connections themselves, with [`wait_for_silence`](crate::wait_for_silence).
    pub fn for_wan() -> Self {
        Self {
            keep_alive_interval: KeepAlive::DATACENTERS.interval,
            keep_alive_timeout: KeepAlive::DATACENTERS.timeout,
            tcp_keep_alive: DATACENTER_TCP_KEEPALIVE,
            ..Self::default()
        }
    }
}

impl Default for NodeClientConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            keep_alive_interval: KeepAlive::NODES.interval,
            keep_alive_timeout: KeepAlive::NODES.timeout,
            keep_alive_while_idle: true,
            tcp_keep_alive: KeepAlive::NODES.interval,
            idle_timeout: Duration::from_secs(90),
            connections_max: 1024,
            source_address: None,
        }
    }
}

/// Sends requests to other nodes. Clones share its connections; dropping the last one closes them.
#[derive(Clone)]
pub struct NodeClient(Arc<NodeClientInner>);

struct NodeClientInner {
    connector: NodeConnector,
    runtime: Option<Handle>,
    http2: ConnectionPool,
    http1: ConnectionPool,
}

impl NodeClient {
    /// Creates a plaintext client.
    pub fn plain() -> Self {
        Self::with_tls(None)
    }

    /// Creates a TLS client. With `verify_server_name`, the peer's certificate must contain `server.<dc>.<domain>` for
    /// the endpoint's datacenter. Otherwise any certificate from a trusted CA is accepted.
    pub fn tls(credentials: TlsCredentials, verify_server_name: bool) -> Self {
        let tls = NodeTls {
            credentials,
            verify_server_name,
            is_unverified: false,
            is_anonymous: false,
            host_key: None,
            ignores_clock: false,
            is_optional: false,
        };
        Self::with_tls(Some(tls))
    }

    /// Returns a client with a new pool that neither verifies its peers nor presents a certificate. It must send no
    /// secret, and only fetch data that its caller verifies.
    #[must_use]
    pub fn unverified(self) -> Self {
        let mut connector = self.0.connector.clone();
        connector.tls = connector.tls.map(|tls| NodeTls { is_unverified: true, is_anonymous: true, ..tls });
        Self::new(connector, self.0.runtime.clone())
    }

    fn with_tls(tls: Option<NodeTls>) -> Self {
        let connector = NodeConnector {
            tls,
            config: NodeClientConfig::default(),
            refusals: PeerRefusals::default(),
            is_consensus: false,
            proxies: None,
        };
        Self::new(connector, None)
    }

    /// Returns a client with a new pool that presents no certificate.
    #[must_use]
    pub fn without_certificate(self) -> Self {
        let mut connector = self.0.connector.clone();
        connector.tls = connector.tls.map(|tls| NodeTls { is_anonymous: true, ..tls });
        Self::new(connector, self.0.runtime.clone())
    }

    /// Returns a client with a new pool that presents a host's key instead of a certificate.
    #[must_use]
    pub fn with_host_key(self, key: &crate::HostKey) -> Self {
        let mut connector = self.0.connector.clone();
        connector.tls = connector.tls.map(|tls| NodeTls { is_anonymous: true, host_key: Some(key.clone()), ..tls });
        Self::new(connector, self.0.runtime.clone())
    }

    /// Returns a client with a new pool that accepts a server's certificate whatever this node's clock shows. That is
    /// safe only with the built-in CA, where whoever has a server's key can also sign it a new certificate.
    #[must_use]
    pub fn ignoring_clock(self) -> Self {
        let mut connector = self.0.connector.clone();
        connector.tls = connector.tls.map(|tls| NodeTls { ignores_clock: true, ..tls });
        Self::new(connector, self.0.runtime.clone())
    }

    /// Returns a client with a new pool that falls back to plaintext for nodes without TLS. An on-path attacker can
    /// force this downgrade.
    #[must_use]
    pub fn with_optional_tls(self) -> Self {
        let mut connector = self.0.connector.clone();
        connector.tls = connector.tls.map(|tls| NodeTls { is_optional: true, ..tls });
        Self::new(connector, self.0.runtime.clone())
    }

    /// Returns a client with a new pool that records rejections by peers in `refusals`.
    #[must_use]
    pub fn with_refusals(self, refusals: PeerRefusals) -> Self {
        Self::new(NodeConnector { refusals, ..self.0.connector.clone() }, self.0.runtime.clone())
    }

    /// Returns a client with a new pool that connects through `proxies` where it cannot do so directly.
    #[must_use]
    pub fn with_proxies(self, proxies: Arc<SiblingProxies>) -> Self {
        Self::new(NodeConnector { proxies: Some(proxies), ..self.0.connector.clone() }, self.0.runtime.clone())
    }

    pub(super) fn connector(&self) -> &NodeConnector {
        &self.0.connector
    }

    /// Returns a client with a new pool and this configuration.
    #[must_use]
    pub fn with_config(self, config: NodeClientConfig) -> Self {
        Self::new(NodeConnector { config, ..self.0.connector.clone() }, self.0.runtime.clone())
    }

    /// Returns a client with a new pool whose connections run on `runtime`, regardless of the caller's runtime.
    #[must_use]
    pub fn with_runtime(self, runtime: Handle) -> Self {
        Self::new(self.0.connector.clone(), Some(runtime))
    }

    /// Returns a client with a new pool whose connections stay on the peer's consensus runtime. The peer must use
    /// [`Acceptor::with_request_runtime`](crate::Acceptor::with_request_runtime).
    #[must_use]
    pub fn for_consensus(self) -> Self {
        Self::new(NodeConnector { is_consensus: true, ..self.0.connector.clone() }, self.0.runtime.clone())
    }

    fn new(connector: NodeConnector, runtime: Option<Handle>) -> Self {
        let pool = |version| ConnectionPool::new(connector.clone(), version, runtime.clone());
        let http1 = pool(HttpVersion::Http1);
        let http2 = pool(HttpVersion::Http2);
        Self(Arc::new(NodeClientInner { connector, runtime, http2, http1 }))
    }

    /// Like [`NodeTransport::post`], for callers that send one request at a time. A short message uses a dedicated
    /// HTTP/1.1 connection, which costs less. While that is busy, it uses the shared HTTP/2 connection.
    pub async fn post_sequential(
        &self,
        to: &NodeEndpoint,
        path: &str,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let is_short = body.len() <= SEQUENTIAL_BYTES_MAX;
        let response = self.send_over(is_short, to, &post_request(path, body)?, deadline).await?;
        read_response(response, deadline).await
    }

    /// Posts a MessagePack request and decodes the response.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: &NodeEndpoint,
        path: &str,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let body = rmp_serde::to_vec_named(request).map_err(|error| CallError::Refused(error.to_string()))?;
        let response = self.post(to, path, body.into(), deadline).await?;
        rmp_serde::from_slice(&response)
            .map_err(|error| CallError::Unknown(format!("failed to decode response: {error}")))
    }

    /// Sends a request. Retries on a new connection if the previous one closed without processing it.
    pub(super) async fn send_over(
        &self,
        is_sequential: bool,
        to: &NodeEndpoint,
        request: &Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        let NodeClientInner { connector, http1, http2, .. } = &*self.0;
        // After a loss, no error may claim that the request was not sent.
        let mut lost = None;
        let mut repeated: Option<Box<Request<Bytes>>> = None;
        let mut attempts = 0;
        while attempts < SEND_ATTEMPTS_MAX {
            attempts += 1;
            let pool = if is_sequential && !http1.is_busy(to) { http1 } else { http2 };
            let connection = pool.connection(to).map_err(|error| lost.take().unwrap_or(error))?;
            match connection.send(repeated.as_deref().unwrap_or(request), deadline).await {
                Ok(response) => return Ok(response),
                Err(SendError::Failed(error)) => return Err(lost.unwrap_or_else(|| error.with_peer(to))),
                Err(SendError::Busy | SendError::Closed) => {}
                Err(SendError::Lost(error)) => {
                    let error = error.with_peer(to);
                    repeated = match RepeatableWait::remainder(request) {
                        Some(remainder) if connection.is_superseded(connector.material().as_ref()) => {
                            Some(Box::new(remainder))
                        }
                        _ => return Err(error),
                    };
                    debug!(%to, "repeating a blocking query because the certificates of its connection have ended");
                    lost = Some(error);
                    if connection.created_at.elapsed() >= LASTING_CONNECTION_MIN {
                        attempts = 0;
                    }
                }
            }
        }
        let reason = format!("{to}: the request was returned unprocessed {SEND_ATTEMPTS_MAX} times");
        Err(lost.unwrap_or(CallError::Refused(reason)))
    }

    /// Opens a reverse tunnel: a connection on which the peer sends requests and this node responds.
    pub async fn open_reverse(&self, to: &NodeEndpoint) -> Result<ReverseTunnel, CallError> {
        let connector = &self.0.connector;
        let clock = ReadClock::default();
        let opened = timeout(connector.config.connect_timeout, connector.open_stream(to, ALPN_REVERSE, &clock)).await;
        let (stream, peer, _) = opened
            .unwrap_or_else(|_| Err(connect_timed_out().into()))
            .map_err(|error| CallError::from(error).with_peer(to))?;
        let Some(credential) = peer.credential else {
            return Err(CallError::Refused("a reverse tunnel needs a verified peer".to_owned()));
        };
        Ok(ReverseTunnel {
            stream,
            identity: peer.identity,
            credential,
            limiter: None,
            outdated: CancellationToken::new(),
            address: to.address.ip(),
            keep_alive: connector.keep_alive(),
        })
    }

    /// Fails the requests that wait for a connection to a datacenter, as not sent.
    pub(crate) fn cancel_attempts(&self, datacenter: &DatacenterName) {
        self.0.http2.cancel_attempts(datacenter);
    }

    /// Returns whether the client uses TLS.
    pub fn uses_tls(&self) -> bool {
        self.0.connector.tls.is_some()
    }

    /// Returns the number of shared HTTP/2 connections that are open or connecting.
    pub fn connection_count(&self) -> usize {
        self.0.http2.open_count()
    }
}

impl NodeTransport for NodeClient {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move { self.send_over(false, to, &request, deadline).await })
    }

    fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        self.0.http2.last_received(to)
    }

    fn disconnect(&self, to: &NodeEndpoint) {
        self.0.http2.disconnect(to);
    }
}
