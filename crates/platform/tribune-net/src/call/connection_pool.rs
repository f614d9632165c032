//! The pool of connections to other nodes: one per endpoint, opened on demand.
//!
//! ```text
//!   Connecting ──▶ Connected ──▶ Closed  (idle, new certificates, peer gone, disconnected)
//!        └───────▶ Failed  (all waiters get the error; the next caller reconnects)
//! ```
//!
//! Each connection is opened by its own task, so that a caller's timeout does not cancel the attempt. Concurrent
//! callers share that attempt (single-flight). An HTTP/2 connection counts as established only after the peer's first
//! frame, because until then the peer may still reject the client certificate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tribune_core::{CallError, DatacenterName};

use super::connector::{HttpVersion, NodeConnector};
use super::discovery::NodeEndpoint;
use super::http_connection::{HttpConnection, RequestPermit, SendError};
use super::read_clock::ReadClock;
use super::remote_body::RemoteBody;
use super::silence::WAN_SILENCE_MAX;
use crate::tls::certificates::CertificateMaterial;
use crate::tls::peer_credential::{CredentialEnd, PeerCredential};

/// Time for which a failed attempt's error is reused, so that a burst of callers causes only one attempt.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Time for the responses that a peer owes when its CA is withdrawn, so that writes have a known outcome. The peer gets
/// no new request, and could have sent the same responses just before.
const LAST_RESPONSES_WAIT: Duration = Duration::from_secs(2);

/// A pool of connections for one HTTP version. Dropping it closes them.
pub(crate) struct ConnectionPool {
    connector: NodeConnector,
    version: HttpVersion,
    connections: Mutex<HashMap<NodeEndpoint, Arc<PooledConnection>>>,
    tasks: Mutex<JoinSet<()>>,
    /// The runtime for connection tasks. `None` uses the runtime of the first caller.
    runtime: Option<Handle>,
}

impl ConnectionPool {
    pub(crate) fn new(connector: NodeConnector, version: HttpVersion, runtime: Option<Handle>) -> Self {
        Self { connector, version, connections: Mutex::default(), tasks: Mutex::default(), runtime }
    }

    /// Returns the number of connections that are open or connecting.
    pub(crate) fn open_count(&self) -> usize {
        self.connections.lock().values().filter(|pooled| pooled.is_open()).count()
    }

    /// Returns whether a request to this endpoint is in flight.
    pub(crate) fn is_busy(&self, to: &NodeEndpoint) -> bool {
        self.connections.lock().get(to).is_some_and(|pooled| pooled.is_busy())
    }

    /// Returns when a byte last arrived from this endpoint.
    pub(crate) fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        self.connections.lock().get(to)?.last_received()
    }

    /// Aborts the connection to an endpoint and its requests. A recent connection attempt continues, because it is not
    /// the one that the caller found silent.
    pub(crate) fn disconnect(&self, to: &NodeEndpoint) {
        let mut connections = self.connections.lock();
        if connections.get(to).is_some_and(|pooled| !pooled.is_recent_attempt())
            && let Some(pooled) = connections.remove(to)
        {
            pooled.abort();
        }
    }

    /// Aborts the connections to a datacenter that are not established yet.
    pub(crate) fn cancel_attempts(&self, datacenter: &DatacenterName) {
        let connections = self.connections.lock();
        for (_, pooled) in connections.iter().filter(|(to, _)| to.datacenter == *datacenter) {
            pooled.cancel_attempt();
        }
    }

    /// Returns the pooled connection to an endpoint, opening one if necessary.
    pub(crate) fn connection(&self, to: &NodeEndpoint) -> Result<Arc<PooledConnection>, CallError> {
        let material = self.connector.material();
        let mut connections = self.connections.lock();
        if let Some(pooled) = connections.get(to) {
            if pooled.is_usable(material.as_ref()) {
                return Ok(Arc::clone(pooled));
            }
            pooled.close();
        }

        let max = self.connector.config.connections_max;
        if connections.len() >= max && !connections.contains_key(to) {
            connections.retain(|_, pooled| pooled.is_open());
            if connections.len() >= max {
                evict_idle(&mut connections)?;
            }
        }

        // Replacing a connection must not look like silence.
        let clock = connections.get(to).map(|previous| previous.clock.clone()).unwrap_or_default();
        let pooled = Arc::new(PooledConnection::new(ConnectionState::Connecting, material, clock));
        connections.insert(to.clone(), Arc::clone(&pooled));
        drop(connections);

        let running = Box::pin(run_connection(self.connector.clone(), self.version, Arc::clone(&pooled), to.clone()));
        self.spawn(pooled.until_aborted(running));
        Ok(pooled)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        match &self.runtime {
            Some(runtime) => tasks.spawn_on(task, runtime),
            None => tasks.spawn(task),
        };
    }
}

/// Closes the connection that has been idle longest.
fn evict_idle(connections: &mut HashMap<NodeEndpoint, Arc<PooledConnection>>) -> Result<(), CallError> {
    let quiet = connections.iter().filter_map(|(to, pooled)| Some((pooled.idle_since()?, to)));
    let idle = quiet.min_by_key(|(since, _)| *since).map(|(_, to)| to.clone());
    let Some(pooled) = idle.and_then(|to| connections.remove(&to)) else {
        let error = "outgoing connection limit reached and all connections are in use; retry shortly";
        return Err(CallError::Refused(error.to_owned()));
    };
    pooled.close();
    Ok(())
}

/// Opens a connection and drives it until it closes.
async fn run_connection(
    connector: NodeConnector,
    version: HttpVersion,
    pooled: Arc<PooledConnection>,
    to: NodeEndpoint,
) {
    let _closing = CloseGuard(Arc::clone(&pooled));
    let connected = timeout(connector.config.connect_timeout, connector.connect(&to, version, &pooled.clock)).await;
    match connected.unwrap_or_else(|_| Err(connect_timed_out().into())) {
        Err(error) => {
            connector.refusals.note(to.address, Err(&error));
            let cause = CallError::from(error);
            metrics::counter!("tribune.net.dials_failed").increment(1);
            tracing::debug!(%to, error = %cause, "failed to connect to node");
            pooled.state.send_replace(ConnectionState::Failed { error: cause, since: Instant::now() });
        }
        Ok((connection, driver, peer)) => {
            metrics::counter!("tribune.net.dials").increment(1);
            connector.refusals.note(to.address, Ok(()));
            pooled.mark_connected(connection);
            let running = driver.run(connector.config.idle_timeout, pooled.wait_until_closed(), || pooled.close());
            let leave_proxy = async {
                if let (Some(proxies), Some(_)) = (&connector.proxies, &peer.proxy_permit) {
                    Box::pin(proxies.wait_for_direct_route(&connector, &to)).await;
                    // Its requests complete, and the next one connects directly.
                    pooled.close();
                }
                std::future::pending().await
            };
            match &peer.credential {
                Some(credential) => tokio::select! {
                    () = running => {}
                    () = follow_credential(&pooled, credential) => {}
                    () = leave_proxy => {}
                },
                None => running.await,
            }
        }
    }
}

/// Closes a connection before its peer's certificate ends, and resolves when it must be aborted.
async fn follow_credential(pooled: &PooledConnection, credential: &PeerCredential) {
    let mut ended = Box::pin(credential.wait_until_ended());
    let end = tokio::select! {
        end = &mut ended => end,
        () = credential.wait_until_expiring() => {
            pooled.retire();
            ended.await
        }
    };
    pooled.retire();
    if end == CredentialEnd::Untrusted {
        tokio::time::sleep(LAST_RESPONSES_WAIT).await;
    }
}

/// A connection to one endpoint, in any state of its lifecycle.
pub(crate) struct PooledConnection {
    state: watch::Sender<ConnectionState>,
    /// The certificates that it was opened with.
    material: Option<Arc<CertificateMaterial>>,
    clock: ReadClock,
    pub(super) created_at: Instant,
    /// Whether it was closed because of the peer's certificate.
    is_retired: AtomicBool,
    aborted: CancellationToken,
}

#[derive(Clone)]
pub(crate) enum ConnectionState {
    Connecting,
    Connected(Arc<HttpConnection>),
    Failed { error: CallError, since: Instant },
    Closed,
}

impl PooledConnection {
    pub(crate) fn new(state: ConnectionState, material: Option<Arc<CertificateMaterial>>, clock: ReadClock) -> Self {
        let created_at = Instant::now();
        let aborted = CancellationToken::new();
        Self {
            state: watch::Sender::new(state),
            material,
            clock,
            created_at,
            is_retired: AtomicBool::new(false),
            aborted,
        }
    }

    /// Returns when a byte last arrived.
    pub(crate) fn last_received(&self) -> Option<Instant> {
        self.clock.last_read()
    }

    /// Returns a future that runs the connection's `driver`, and drops it when the connection is aborted.
    pub(crate) fn until_aborted<F: Future<Output = ()>>(&self, driver: F) -> impl Future<Output = ()> + use<F> {
        let aborted = self.aborted.clone();
        async move {
            aborted.run_until_cancelled(driver).await;
        }
    }

    /// Resolves when the connection accepts no more requests.
    pub(crate) async fn wait_until_closed(&self) {
        let mut state = self.state.subscribe();
        let _closed = state.wait_for(|state| matches!(state, ConnectionState::Closed)).await;
    }

    /// Sends a request once the connection is established.
    pub(crate) async fn send(
        &self,
        request: &Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, SendError> {
        if self.is_connecting() {
            let settled = Box::pin(timeout_at(deadline, self.wait_while_connecting()));
            settled.await.map_err(|_| SendError::Failed(connect_timed_out()))?;
        }
        let permit = self.request_permit()?;
        let sent = permit.send(request, deadline).await;
        // `NotSent` comes from a stopping node. Behind a load balancer, a new connection reaches another one.
        if matches!(sent, Err(SendError::Closed | SendError::Failed(CallError::NotSent(_)))) {
            self.close();
        }
        sent
    }

    async fn wait_while_connecting(&self) {
        let mut state = self.state.subscribe();
        let _settled = state.wait_for(|state| !matches!(state, ConnectionState::Connecting)).await;
    }

    fn request_permit(&self) -> Result<RequestPermit, SendError> {
        match &*self.state.borrow() {
            ConnectionState::Connected(connection) => Ok(connection.request_permit()),
            ConnectionState::Failed { error, .. } => Err(SendError::Failed(error.clone())),
            ConnectionState::Connecting | ConnectionState::Closed => Err(SendError::Closed),
        }
    }

    fn is_usable(&self, material: Option<&Arc<CertificateMaterial>>) -> bool {
        let has_just_failed = match &*self.state.borrow() {
            ConnectionState::Failed { since, .. } => since.elapsed() < RECONNECT_PAUSE,
            _ => false,
        };
        (has_just_failed || self.is_open()) && self.has_material(material)
    }

    fn has_material(&self, material: Option<&Arc<CertificateMaterial>>) -> bool {
        self.material.as_ref().map(Arc::as_ptr) == material.map(Arc::as_ptr)
    }

    /// Returns whether the certificates of either side explain the loss of this connection. `material` is current.
    pub(crate) fn is_superseded(&self, material: Option<&Arc<CertificateMaterial>>) -> bool {
        !self.aborted.is_cancelled() && (self.is_retired.load(Ordering::Acquire) || !self.has_material(material))
    }

    fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
        self.close();
    }

    pub(crate) fn is_open(&self) -> bool {
        match &*self.state.borrow() {
            ConnectionState::Connecting => true,
            ConnectionState::Connected(connection) => !connection.is_closed(),
            ConnectionState::Failed { .. } | ConnectionState::Closed => false,
        }
    }

    fn is_connecting(&self) -> bool {
        matches!(&*self.state.borrow(), ConnectionState::Connecting)
    }

    fn is_recent_attempt(&self) -> bool {
        self.is_connecting() && self.created_at.elapsed() < WAN_SILENCE_MAX
    }

    fn is_busy(&self) -> bool {
        matches!(&*self.state.borrow(), ConnectionState::Connected(connection) if connection.idle_since().is_none())
    }

    fn idle_since(&self) -> Option<Instant> {
        match &*self.state.borrow() {
            ConnectionState::Connected(connection) => connection.idle_since(),
            _ => None,
        }
    }

    /// Marks the connection as established, unless it was closed while connecting.
    fn mark_connected(&self, connection: Arc<HttpConnection>) {
        self.state.send_if_modified(|state| {
            let is_awaited = matches!(state, ConnectionState::Connecting);
            if is_awaited {
                *state = ConnectionState::Connected(connection);
            }
            is_awaited
        });
    }

    /// Closes the connection immediately. In-flight requests fail, and so do those that wait for it to be established.
    pub(crate) fn abort(&self) {
        if !self.cancel_attempt() {
            self.state.send_replace(ConnectionState::Closed);
            self.aborted.cancel();
        }
    }

    /// Fails the connection if it is not established yet, and returns whether it did.
    fn cancel_attempt(&self) -> bool {
        let was_connecting = self.state.send_if_modified(|state| {
            let is_connecting = matches!(state, ConnectionState::Connecting);
            if is_connecting {
                *state = ConnectionState::Failed { error: connect_timed_out(), since: Instant::now() };
            }
            is_connecting
        });
        if was_connecting {
            self.aborted.cancel();
        }
        was_connecting
    }

    /// Stops accepting requests. In-flight requests complete.
    pub(crate) fn close(&self) {
        self.state.send_if_modified(|state| {
            let is_open = matches!(state, ConnectionState::Connecting | ConnectionState::Connected(_));
            if is_open {
                *state = ConnectionState::Closed;
            }
            is_open
        });
    }
}

/// Marks a connection as closed when its task exits for any reason.
struct CloseGuard(Arc<PooledConnection>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

pub(crate) fn connect_timed_out() -> CallError {
    CallError::NotSent("timed out while connecting".to_owned())
}
