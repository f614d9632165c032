//! Connections to other datacenters through another server of this one, for a server that a firewall keeps from the WAN.
//!
//! ```text
//!   this server ── TLS to the RPC port ──▶ sibling ── TCP ──▶ remote server
//!        ╰──────────────────── TLS, end to end ────────────────────╯
//! ```
//!
//! The sibling only copies bytes. Links, forwarding, the mirror and ACL replication therefore work as they do over a
//! direct connection, and the sibling needs no trust.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};
use tribune_core::{Backoff, CallError, DatacenterName};

use super::client::{NodeClient, NodeClientConfig};
use super::connect_error::ConnectError;
use super::connector::{IoStream, NodeConnector, OpenedStream, open_socket};
use super::discovery::NodeEndpoint;
use super::read_clock::ReadClock;
use crate::tls::handshake::{ALPN_H2, ALPN_PROXY};
use crate::tls::identity::{PeerIdentity, PeerRole};

/// The head start of a direct connection. It allows for one lost SYN, and leaves a sibling the time to connect before
/// [`WAN_SILENCE_MAX`](crate::WAN_SILENCE_MAX).
const DIRECT_HEAD_START: Duration = Duration::from_millis(1200);

/// The delays between attempts to replace a proxied connection with a direct one.
const DIRECT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));

/// Maximum number of proxied connections and attempts. Raft needs the rest of what a sibling allows this server.
const PROXIED_MAX: usize = 64;

/// The other servers of this datacenter, as the way to addresses that this server cannot reach.
pub struct SiblingProxies {
    rpc_client: NodeClient,
    siblings: Box<dyn Fn() -> Vec<NodeEndpoint> + Send + Sync>,
    permits: Arc<Semaphore>,
    /// The destinations of the open connections for which a direct attempt has failed again.
    blocked: Mutex<Vec<Weak<DatacenterName>>>,
}

/// What a server connects to for its siblings.
pub struct ProxyPolicy {
    /// The local datacenter. Only its servers are served.
    pub datacenter: DatacenterName,
    /// Returns whether an endpoint is a known server of another datacenter.
    pub is_allowed: Box<dyn Fn(&NodeEndpoint) -> bool + Send + Sync>,
    /// The source address of the connections. `None` lets the OS choose.
    pub source_address: Option<IpAddr>,
}

impl SiblingProxies {
    /// Creates proxies for the RPC endpoints that `siblings` returns, which `rpc_client` connects to.
    pub fn new(rpc_client: NodeClient, siblings: impl Fn() -> Vec<NodeEndpoint> + Send + Sync + 'static) -> Self {
        let permits = Arc::new(Semaphore::new(PROXIED_MAX));
        Self { rpc_client, siblings: Box::new(siblings), permits, blocked: Mutex::default() }
    }

    /// Returns the datacenters with a server that a sibling reaches, and this server does not.
    pub fn blocked_datacenters(&self) -> BTreeSet<DatacenterName> {
        let mut blocked = self.blocked.lock();
        blocked.retain(|datacenter| datacenter.strong_count() > 0);
        blocked.iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect()
    }

    /// Opens an HTTP/2 stream directly, or else through the first sibling that can. A proxied one comes with its permit.
    /// If all attempts fail, the error is that of the direct one.
    pub(super) async fn open_stream(
        &self,
        connector: &NodeConnector,
        to: &NodeEndpoint,
        clock: &ReadClock,
    ) -> Result<(OpenedStream, Option<OwnedSemaphorePermit>), ConnectError> {
        let mut direct = pin!(connector.open_stream(to, ALPN_H2, clock));
        let failure = match timeout(DIRECT_HEAD_START, &mut direct).await {
            Ok(Err(error @ ConnectError::Other(CallError::NotSent(_)))) => Some(error),
            // A server that rejects this one would do so through a sibling too.
            Ok(opened) => return Ok((opened?, None)),
            Err(_) => None,
        };

        let mut proxied = pin!(self.open_through_any(connector, to, clock));
        let failure = match failure {
            Some(failure) => failure,
            None => tokio::select! {
                biased;
                opened = &mut direct => match opened {
                    Ok(opened) => return Ok((opened, None)),
                    Err(failure) => failure,
                },
                opened = &mut proxied => match opened {
                    Some(opened) => return Ok(opened),
                    None => return Ok((direct.await?, None)),
                },
            },
        };
        proxied.await.ok_or(failure)
    }

    async fn open_through_any(
        &self,
        connector: &NodeConnector,
        to: &NodeEndpoint,
        clock: &ReadClock,
    ) -> Option<(OpenedStream, Option<OwnedSemaphorePermit>)> {
        let tls = connector.tls.as_ref()?;
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let attempt = async |sibling: NodeEndpoint| {
            let stream = self.request_connection(&sibling, to).await?;
            connector.secure(tls, clock.track(stream), to, ALPN_H2).await
        };
        let mut attempts: FuturesUnordered<_> = (self.siblings)().into_iter().map(&attempt).collect();
        while let Some(result) = attempts.next().await {
            if let Ok(opened) = result {
                debug!(%to, "connected through another server because the direct attempt has not succeeded");
                metrics::counter!("tribune.wan.proxied_connections").increment(1);
                return Some((opened, Some(permit)));
            }
        }
        None
    }

    /// Returns a stream that a sibling connects to `to`, or closes if it cannot.
    async fn request_connection(
        &self,
        sibling: &NodeEndpoint,
        to: &NodeEndpoint,
    ) -> Result<Box<dyn IoStream>, ConnectError> {
        // The bytes of this handshake say nothing about the remote server, so they have a clock of their own.
        let (mut stream, ..) =
            self.rpc_client.connector().open_stream(sibling, ALPN_PROXY, &ReadClock::default()).await?;
        let sent = write_target(&mut stream, to).await;
        sent.map_err(|error| CallError::NotSent(error.to_string()))?;
        Ok(stream)
    }

    /// Returns once a direct connection works. The server counts as blocked only after another attempt has failed,
    /// because a sibling can also be the first to connect after packet loss, or when a partition ends.
    pub(super) async fn wait_for_direct_route(&self, connector: &NodeConnector, to: &NodeEndpoint) {
        let mut backoff = DIRECT_BACKOFF;
        let mut blocked = None;
        loop {
            sleep(backoff.next_delay()).await;
            let clock = ReadClock::default();
            let opened = timeout(connector.config.connect_timeout, connector.open_stream(to, ALPN_H2, &clock)).await;
            if matches!(opened, Ok(Ok(_))) {
                return debug!(%to, "leaving the connection through another server because a direct one works");
            }
            if blocked.is_none() {
                info!(%to, "cannot connect to a server of another datacenter; using another server as a proxy");
                self.blocked.lock().push(Arc::downgrade(blocked.insert(Arc::new(to.datacenter.clone()))));
            }
        }
    }
}

impl ProxyPolicy {
    /// Connects a sibling to the endpoint that it names, and copies bytes until either side closes.
    pub(crate) async fn serve(&self, mut stream: impl IoStream, peer: Option<&PeerIdentity>) -> io::Result<()> {
        if !peer.is_some_and(|peer| peer.role == PeerRole::Server && peer.datacenter == self.datacenter) {
            return Err(io::Error::other("the caller is not a server of this datacenter"));
        }
        let config = NodeClientConfig { source_address: self.source_address, ..NodeClientConfig::for_wan() };
        let connecting = async {
            let target = read_target(&mut stream).await?;
            if !(self.is_allowed)(&target) {
                return Err(io::Error::other(format!("{target} is not a known server")));
            }
            open_socket(target.address, &config).await
        };
        let mut remote = timeout(config.connect_timeout, connecting).await??;
        tokio::io::copy_bidirectional(&mut stream, &mut remote).await.map(drop)
    }
}

/// Sends the length of the target in one byte, and then the target as text: its datacenter, a space and its address.
async fn write_target(stream: &mut impl IoStream, target: &NodeEndpoint) -> io::Result<()> {
    let text = format!("{} {}", target.datacenter, target.address);
    stream.write_u8(u8::try_from(text.len()).map_err(io::Error::other)?).await?;
    stream.write_all(text.as_bytes()).await
}

async fn read_target(stream: &mut impl IoStream) -> io::Result<NodeEndpoint> {
    let mut bytes = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut bytes).await?;
    let text = String::from_utf8_lossy(&bytes);
    let (datacenter, address) = text.split_once(' ').unwrap_or_default();
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    Ok(NodeEndpoint { address, datacenter: DatacenterName::new(datacenter).map_err(io::Error::other)? })
}
