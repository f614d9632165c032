//! Opens connections to other nodes: TCP, optional TLS, then HTTP.

use std::net::SocketAddr;
use std::sync::Arc;

use http::uri::{Authority, Scheme};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tribune_core::CallError;

use super::client::NodeClientConfig;
use super::connect_error::ConnectError;
use super::discovery::NodeEndpoint;
use super::http_connection::{self, ConnectionDriver, HttpConnection, KeepAlive, RequestOrigin};
use super::read_clock::{ClockedStream, ReadClock};
use super::sibling_proxy::SiblingProxies;
use crate::peer_refusals::PeerRefusals;
use crate::runtime_handoff::CONSENSUS_PREFIX;
use crate::socket;
use crate::tls::certificates::{CertificateMaterial, TlsCredentials};
use crate::tls::handshake::{self, ALPN_H2, ALPN_HTTP1, ALPN_PROXY, ALPN_REVERSE, DialedPeer};
use crate::tls::identity::{self, PeerRole};

/// Maximum time that sent data may remain unacknowledged before the connection is considered dead.
const UNACKNOWLEDGED_MAX: std::time::Duration = std::time::Duration::from_secs(8);

/// Opens connections. Clones are cheap.
#[derive(Clone)]
pub(crate) struct NodeConnector {
    /// `None` for connections without encryption.
    pub(crate) tls: Option<NodeTls>,
    pub(crate) config: NodeClientConfig,
    /// Records rejections by peers.
    pub(crate) refusals: PeerRefusals,
    /// Whether connections start with [`CONSENSUS_PREFIX`].
    pub(crate) is_consensus: bool,
    /// The fallback for HTTP/2 connections that cannot be opened directly.
    pub(crate) proxies: Option<Arc<SiblingProxies>>,
}

/// TLS settings for connections to other nodes.
#[derive(Clone)]
pub(crate) struct NodeTls {
    pub(crate) credentials: TlsCredentials,
    /// Whether the peer must be a server of the target datacenter.
    pub(crate) verify_server_name: bool,
    /// Whether the peer's certificate is not verified at all.
    pub(crate) is_unverified: bool,
    /// Whether to omit the client certificate.
    pub(crate) is_anonymous: bool,
    /// What is presented in place of that certificate.
    pub(crate) host_key: Option<crate::HostKey>,
    /// Whether the peer's certificate is accepted whatever this node's clock shows.
    pub(crate) ignores_clock: bool,
    /// Whether to fall back to plaintext for nodes without TLS.
    pub(crate) is_optional: bool,
}

/// The HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

/// A byte stream, with or without TLS.
pub(crate) trait IoStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> IoStream for T {}

pub(super) type OpenedStream = (Box<dyn IoStream>, DialedPeer, RequestOrigin);

impl NodeConnector {
    /// Returns the current certificates for new connections.
    pub(crate) fn material(&self) -> Option<Arc<CertificateMaterial>> {
        self.tls.as_ref().map(|tls| tls.credentials.material())
    }

    pub(crate) fn keep_alive(&self) -> KeepAlive {
        KeepAlive {
            interval: self.config.keep_alive_interval,
            timeout: self.config.keep_alive_timeout,
            while_idle: self.config.keep_alive_while_idle,
        }
    }

    /// Opens a connection with the given HTTP version. Also returns the peer's identity. `clock` records all reads,
    /// including those of the handshake.
    pub(crate) async fn connect(
        &self,
        to: &NodeEndpoint,
        version: HttpVersion,
        clock: &ReadClock,
    ) -> Result<(Arc<HttpConnection>, ConnectionDriver, DialedPeer), ConnectError> {
        match version {
            HttpVersion::Http1 => {
                let (stream, peer, origin) = self.open_stream(to, ALPN_HTTP1, clock).await?;
                let (connection, driver) = http_connection::open_http1(stream, origin).await?;
                Ok((connection, driver, peer))
            }
            HttpVersion::Http2 => {
                let ((stream, mut peer, origin), permit) = match &self.proxies {
                    Some(proxies) => Box::pin(proxies.open_stream(self, to, clock)).await?,
                    None => (self.open_stream(to, ALPN_H2, clock).await?, None),
                };
                peer.proxy_permit = permit;
                let (connection, mut driver, protocol) =
                    http_connection::open_http2(stream, origin, self.keep_alive()).await?;
                driver.wait_for_preface(protocol).await?;
                Ok((connection, driver, peer))
            }
        }
    }

    /// Opens a stream for this ALPN protocol, using TLS if configured.
    pub(crate) async fn open_stream(
        &self,
        to: &NodeEndpoint,
        alpn: &[u8],
        clock: &ReadClock,
    ) -> Result<OpenedStream, ConnectError> {
        let Some(tls) = &self.tls else { return self.open_plain(to, alpn, clock).await };
        match self.secure(tls, self.open_tcp(to, clock).await?, to, alpn).await {
            Err(ConnectError::WithoutTls) if tls.is_optional => self.open_plain(to, alpn, clock).await,
            opened => opened,
        }
    }

    async fn open_plain(
        &self,
        to: &NodeEndpoint,
        alpn: &[u8],
        clock: &ReadClock,
    ) -> Result<OpenedStream, ConnectError> {
        if alpn == ALPN_REVERSE || alpn == ALPN_PROXY {
            let reason = "a tunnel needs TLS: set cert_file, key_file and ca_file";
            return Err(CallError::Refused(reason.to_owned()).into());
        }
        let authority = request_authority(&to.address.to_string(), to);
        let stream = Box::new(self.open_tcp(to, clock).await?);
        Ok((stream, DialedPeer::default(), RequestOrigin { scheme: Scheme::HTTP, authority }))
    }

    /// Performs the TLS handshake on a stream to `to`.
    pub(super) async fn secure(
        &self,
        tls: &NodeTls,
        stream: impl IoStream + 'static,
        to: &NodeEndpoint,
        alpn: &[u8],
    ) -> Result<OpenedStream, ConnectError> {
        let name = identity::certificate_name(PeerRole::Server, &to.datacenter, tls.credentials.domain());
        let expected = tls.verify_server_name.then(|| to.datacenter.clone());
        let origin = RequestOrigin { scheme: Scheme::HTTPS, authority: request_authority(&name, to) };
        let (stream, peer) = handshake::connect_tls(tls, stream, to.address.ip(), &name, expected, alpn).await?;
        Ok((Box::new(stream), peer, origin))
    }

    async fn open_tcp(&self, to: &NodeEndpoint, clock: &ReadClock) -> Result<ClockedStream<TcpStream>, CallError> {
        let unreachable = |error: std::io::Error| CallError::NotSent(error.to_string());
        let mut stream = open_socket(to.address, &self.config).await.map_err(unreachable)?;
        if self.is_consensus {
            stream.write_u8(CONSENSUS_PREFIX).await.map_err(unreachable)?;
        }
        Ok(clock.track(stream))
    }
}

/// Opens a TCP connection with the source address and the socket options of a client.
pub(super) async fn open_socket(to: SocketAddr, config: &NodeClientConfig) -> std::io::Result<TcpStream> {
    let stream = socket::connect(to, config.source_address).await?;
    socket::tune(&stream, config.tcp_keep_alive, UNACKNOWLEDGED_MAX)?;
    Ok(stream)
}

/// Returns the request authority: `name`, or the address if the datacenter's name is not a valid host name.
fn request_authority(name: &str, to: &NodeEndpoint) -> Authority {
    let parsed = name.parse().or_else(|_| to.address.to_string().parse());
    parsed.unwrap_or_else(|_| Authority::from_static("peer"))
}
