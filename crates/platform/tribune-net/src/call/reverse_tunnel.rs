//! Reverse tunnels: a node that can only dial out (behind NAT) opens a connection and serves the requests that the peer
//! sends on it.
//!
//! The dialing side serves on a [`ReverseTunnel`]. The accepting side gets a [`ReverseConnection`] from its acceptor,
//! and its [`TwoWayTransport`] sends requests on it. Only the dialing side can replace a tunnel whose certificates are
//! outdated, so the accepting side asks it to, and uses the old one until the successor has arrived.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tribune_core::CallError;

use super::connection_pool::{ConnectionState, PooledConnection};
use super::connection_tasks::ConnectionTasks;
use super::connector::IoStream;
use super::http_connection::{self, KeepAlive, RequestOrigin, SendError, describe_error};
use super::read_clock::ReadClock;
use super::remote_body::RemoteBody;
use super::transport::TwoWayTransport;
use crate::connection_limiter::ConnectionLimiter;
use crate::connection_service::{ClientAddress, ConnectionService, RequestHandler, SharedHandler};
use crate::http_server::http2_builder;
use crate::limits::AcceptorLimits;
use crate::metered_stream::MeteredStream;
use crate::monitored_stream::{MonitoredStream, NO_PING_TIMEOUT};
use crate::progress::REQUEST_TIME_MAX;
use crate::request_id_header::RequestIdPolicy;
use crate::tls::identity::{self, PeerIdentity};
use crate::tls::peer_credential::PeerCredential;

/// A reverse tunnel has no idle timeout here: the side that opened it decides.
const NEVER_IDLE: Duration = Duration::from_secs(365 * 24 * 3600);

/// Time to wait for in-flight responses when this node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which an outdated tunnel still accepts requests, while its successor is opened.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);

/// The request with which the accepting side asks for a successor.
const SUCCESSOR_PATH: &str = "/tunnel/successor";

/// Maximum idle time before the side that opened a tunnel pings. Only that side can replace a broken tunnel, and some
/// NATs drop their state after a minute.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The client side of a reverse tunnel, which the other side opened. Clones share it.
#[derive(Clone)]
pub(crate) struct ReverseConnection {
    /// The identity of the node that opened it.
    pub(crate) identity: PeerIdentity,
    /// The peer's address.
    pub(crate) address: IpAddr,
    pub(super) connection: Arc<PooledConnection>,
}

impl ReverseConnection {
    /// Returns whether it accepts requests.
    pub(crate) fn is_open(&self) -> bool {
        self.connection.is_open()
    }

    /// Sends a request to the side that opened the connection.
    pub(crate) async fn send(
        &self,
        request: &Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        let error = match self.connection.send(request, deadline).await {
            Ok(response) => return Ok(response),
            Err(SendError::Failed(error) | SendError::Lost(error)) => error,
            Err(SendError::Busy | SendError::Closed) => {
                CallError::NotSent("the request was returned unprocessed".to_owned())
            }
        };
        Err(error.with_peer(format_args!("{} in {} (reverse tunnel)", self.address, self.identity.datacenter)))
    }
}

/// Registers a reverse tunnel with the transport and runs it until it closes or `enough` resolves. The peer is
/// pinged after `keep_alive_interval` without a response.
pub(crate) async fn run_reverse_connection(
    stream: impl IoStream + 'static,
    identity: PeerIdentity,
    credential: &PeerCredential,
    address: IpAddr,
    transport: &TwoWayTransport,
    keep_alive_interval: Duration,
    enough: impl Future<Output = ()>,
) -> Result<(), CallError> {
    let name = identity::certificate_name(identity.role, &identity.datacenter, "peer");
    let authority = name.parse().unwrap_or_else(|_| Authority::from_static("peer"));
    let origin = RequestOrigin { scheme: Scheme::HTTPS, authority };
    let clock = ReadClock::default();
    let keep_alive = KeepAlive { interval: keep_alive_interval, ..KeepAlive::DATACENTERS };
    let (connection, driver, _) = http_connection::open_http2(clock.track(stream), origin, keep_alive).await?;
    let connection = Arc::new(PooledConnection::new(ConnectionState::Connected(connection), None, clock));
    transport.register_connection(ReverseConnection { identity, address, connection: connection.clone() });

    let enough = async {
        tokio::select! {
            () = enough => {}
            () = Box::pin(request_successor(&connection, credential)) => {}
            () = connection.wait_until_closed() => {}
        }
    };
    connection.until_aborted(Box::pin(driver.run(NEVER_IDLE, enough, || connection.close()))).await;
    Ok(())
}

/// The server side of a reverse tunnel: a connection that this node opened so that the other side can send requests on
/// it. It must be served.
pub struct ReverseTunnel {
    pub(crate) stream: Box<dyn IoStream>,
    pub(crate) identity: Option<PeerIdentity>,
    pub(crate) credential: Arc<PeerCredential>,
    /// `None` gives the tunnel a budget of its own.
    pub(crate) limiter: Option<ConnectionLimiter>,
    /// Signals that the tunnel needs a successor.
    pub(crate) outdated: CancellationToken,
    pub(crate) address: IpAddr,
    pub(crate) keep_alive: KeepAlive,
}

impl ReverseTunnel {
    /// Charges the tunnel to the budget that its peer has in `limiter`, like a connection that the peer has opened.
    #[must_use]
    pub fn with_limiter(self, limiter: &ConnectionLimiter) -> Self {
        Self { limiter: Some(limiter.clone()), ..self }
    }

    /// Returns the peer's identity.
    pub fn identity(&self) -> Option<&PeerIdentity> {
        self.identity.as_ref()
    }

    /// Returns a future that resolves when the caller must open a successor, because the certificate of either side has
    /// been replaced or expires soon.
    pub fn successor_due(&self) -> impl Future<Output = ()> + use<> {
        self.outdated.clone().cancelled_owned()
    }

    /// Serves the peer's requests until the connection closes, its successor has taken over or `stop` resolves.
    /// In-flight requests complete next to a successor, get a few seconds after `stop`, and are aborted when the peer's
    /// certificate ends.
    ///
    /// As with an acceptor, requests carry the peer's identity and address as extensions.
    pub async fn serve(self, service: impl RequestHandler, stop: impl Future<Output = ()>) -> Result<(), CallError> {
        let tasks = ConnectionTasks::default();
        let limits = AcceptorLimits::for_nodes().for_datacenters();
        let limiter = self.limiter.unwrap_or_else(|| ConnectionLimiter::new(&limits));
        let permit = limiter.try_acquire_as(self.address, self.identity.as_ref());
        let permit = permit.map_err(|exceeded| CallError::Refused(exceeded.to_string()))?;
        let mut builder = http2_builder(tasks.executor(), &limits);
        let ping_interval = self.keep_alive.interval.min(PING_INTERVAL_MAX);
        builder.keep_alive_interval(ping_interval).keep_alive_timeout(NO_PING_TIMEOUT);
        let stream = MonitoredStream::new(self.stream, KeepAlive { interval: ping_interval, ..self.keep_alive });

        let outdated = self.outdated.clone();
        let service = ConnectionService {
            handler: SharedHandler::new(service).intercepting(SUCCESSOR_PATH, move || outdated.cancel()),
            client: ClientAddress(self.address),
            identity: self.identity.clone(),
            host_key: None,
            clear_text: None,
            activity: Arc::clone(&permit.activity),
            memory: Arc::clone(&permit.memory),
            stranger: None,
            tokens: None,
            upload_interval: limits.upload_interval,
            request_ids: RequestIdPolicy::Inherit,
        };

        let stream = MeteredStream::new(stream, &service, &limits);
        let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), &service));
        let mut credential_ended = Box::pin(self.credential.wait_until_ended());
        let replaced = wait_for_successor(&self.credential, &self.outdated);
        let drain_max = tokio::select! {
            ended = connection.as_mut() => {
                return ended.map_err(|error| CallError::Unknown(describe_error(&error)).with_peer(self.address));
            }
            () = stop => DRAIN_TIMEOUT,
            () = replaced => REQUEST_TIME_MAX,
            () = permit.activity.wait_for_close() => return Ok(()),
            _ = &mut credential_ended => return Ok(()),
        };
        connection.as_mut().graceful_shutdown();

        // Ignore errors from a connection that is no longer needed.
        tokio::select! {
            _ = tokio::time::timeout(drain_max, connection) => {}
            () = permit.activity.wait_for_close() => {}
            _ = credential_ended => {}
        }
        Ok(())
    }
}

/// Resolves when either side has found a tunnel outdated, and its successor has had the time to take over.
async fn wait_for_successor(credential: &PeerCredential, outdated: &CancellationToken) {
    outdated.run_until_cancelled(credential.wait_until_outdated()).await;
    outdated.cancel();
    tokio::time::sleep(SUCCESSOR_WAIT).await;
}

/// Asks the side that opened a tunnel for a successor, once it is outdated. Never returns.
async fn request_successor(connection: &PooledConnection, credential: &PeerCredential) {
    credential.wait_until_outdated().await;
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = Uri::from_static(SUCCESSOR_PATH);
    // A peer that does not comply loses the tunnel when a certificate ends.
    let is_delivered = connection.send(&request, Instant::now() + REQUEST_TIME_MAX).await.is_ok();
    tracing::debug!(is_delivered, "requested the successor of a reverse tunnel whose certificates are outdated");
    std::future::pending::<()>().await;
}
