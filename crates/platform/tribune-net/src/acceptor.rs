//! Serves the connections of a listener: TLS handshakes, per-connection limits, and graceful shutdown.

mod accept_loop;
mod tunnels;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use metrics::Counter;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_core::acl::HostPublicKey;

use crate::call::{IoStream, ProxyPolicy, TwoWayTransport};
use crate::client_stream::ClientStream;
use crate::connection_activity::ConnectionActivity;
use crate::connection_end::ConnectionEnd;
use crate::connection_limiter::{ConnectionLimiter, ConnectionPermit};
use crate::connection_service::{ClearText, ClientAddress, ConnectionService, RequestHandler, SharedHandler};
use crate::http_server::HttpServer;
use crate::limits::{AcceptorLimits, UNCERTIFIED_GRACE, UNCERTIFIED_TIME_MAX};
use crate::listener::{AcceptedStream, Listener};
use crate::long_poll::LongPollPredicate;
use crate::outgoing_body::{wait_for_stall, with_stall_detection};
use crate::refusal_log::RefusalLog;
use crate::request_body::RequestBody;
use crate::request_id_header::RequestIdPolicy;
use crate::runtime_handoff::{serve_on, take_consensus_prefix};
use crate::stranger::{StrangerLimiter, TokenCheck};
use crate::tls::certificates::{TlsCredentials, TlsError};
use crate::tls::handshake::{self, ALPN_PROXY, ALPN_REVERSE, AcceptorTls, HandshakeError};
use crate::tls::host_records::HostRecords;
use crate::tls::identity::PeerIdentity;
use crate::tls::peer_credential::PeerCredential;
use crate::tls::verifier::ClientAuth;
use accept_loop::AcceptLoop;

/// A connection that has completed its TLS handshake.
pub type SecuredStream = TlsStream<AcceptedStream>;

/// Serves a non-HTTP connection until it closes. Receives the stream and the client's address.
pub type StreamHandler = Arc<dyn Fn(SecuredStream, IpAddr) -> BoxFuture<'static, ()> + Send + Sync>;

/// Accepts connections on one bound socket and serves their requests.
pub struct Acceptor {
    listener: Listener,
    limiter: ConnectionLimiter,
    limits: AcceptorLimits,
    tls: Option<AcceptorTls>,
    is_tls_optional: bool,
    reverse_transport: Option<TwoWayTransport>,
    proxy: Option<ProxyPolicy>,
    accepted: Counter,
    is_long_poll: LongPollPredicate,
    stream_handler: Option<StreamHandler>,
    request_runtime: Option<Handle>,
    admits_client: Box<dyn Fn(IpAddr) -> bool + Send + Sync>,
    strangers: Option<(StrangerLimiter, Arc<dyn TokenCheck>)>,
    grace_ended: Option<CancellationToken>,
    request_ids: RequestIdPolicy,
}

impl Acceptor {
    /// Creates an acceptor for a socket that is already listening.
    pub fn new(listener: impl Into<Listener>, limits: AcceptorLimits) -> Self {
        let admission = ConnectionLimiter::new(&limits);
        Self {
            listener: listener.into(),
            limiter: admission,
            limits,
            tls: None,
            is_tls_optional: false,
            reverse_transport: None,
            proxy: None,
            accepted: Counter::noop(),
            is_long_poll: |_| false,
            stream_handler: None,
            request_runtime: None,
            admits_client: Box::new(|_| true),
            strangers: None,
            grace_ended: None,
            request_ids: RequestIdPolicy::Inherit,
        }
    }

    /// Shares a connection limiter with other acceptors.
    #[must_use]
    pub fn with_limiter(self, admission: &ConnectionLimiter) -> Self {
        Self { limiter: admission.clone(), ..self }
    }

    /// Applies the limits for strangers to the clients that `tokens` does not accept.
    #[must_use]
    pub fn with_stranger_limits(self, limiter: &StrangerLimiter, tokens: Arc<dyn TokenCheck>) -> Self {
        Self { strangers: Some((limiter.clone(), tokens)), ..self }
    }

    /// Closes connections from addresses that `admits` rejects, before reading from them.
    #[must_use]
    pub fn with_client_filter(self, admits: impl Fn(IpAddr) -> bool + Send + Sync + 'static) -> Self {
        Self { admits_client: Box::new(admits), ..self }
    }

    /// Ends the grace period of a stop when `grace_ended` is cancelled, instead of after a fixed time.
    #[must_use]
    pub fn with_grace_end(self, grace_ended: CancellationToken) -> Self {
        Self { grace_ended: Some(grace_ended), ..self }
    }

    /// Gives every request an ID, from its `traceparent` header if it has one, and returns it in the response. This is
    /// for ports that clients call. Otherwise a request has only the ID that the calling node passes on.
    #[must_use]
    pub fn with_request_ids(self) -> Self {
        Self { request_ids: RequestIdPolicy::Assign, ..self }
    }

    /// Counts accepted connections.
    #[must_use]
    pub fn with_counter(self, accepted: Counter) -> Self {
        Self { accepted, ..self }
    }

    /// Releases the buffers of an HTTP/1 connection while a request that matches `is_long_poll` is pending.
    #[must_use]
    pub fn with_long_polls(self, is_long_poll: LongPollPredicate) -> Self {
        Self { is_long_poll, ..self }
    }

    /// Enables TLS. Handshakes run outside the accept loop, with a timeout. Requests from a peer that presented a valid
    /// node certificate carry a [`PeerIdentity`]. Fails if there is no certificate to present, or if client
    /// certificates are requested and there is no CA to verify them.
    pub fn with_tls(self, tls: TlsCredentials, auth: ClientAuth) -> Result<Self, TlsError> {
        let tls = AcceptorTls::new(tls, auth, self.limits.handshake_timeout)?;
        Ok(Self { tls: Some(tls), ..self })
    }

    /// Serves a client host only while it has a record. Has no effect before [`Acceptor::with_tls`].
    #[must_use]
    pub fn with_host_records(mut self, hosts: Arc<dyn HostRecords>) -> Self {
        if let Some(tls) = &mut self.tls {
            tls.set_host_records(hosts);
        }
        self
    }

    /// Also serves plaintext clients. Their requests carry [`ClearText`].
    #[must_use]
    pub fn with_optional_tls(self) -> Self {
        Self { is_tls_optional: true, ..self }
    }

    /// Also accepts reverse tunnels and registers them with this transport. They require TLS and a certificate that
    /// identifies the node.
    #[must_use]
    pub fn with_reverse(self, transport: TwoWayTransport) -> Self {
        Self { reverse_transport: Some(transport), ..self }
    }

    /// Also acts as a proxy for other servers, if there is a policy. That requires TLS.
    #[must_use]
    pub fn with_proxy(self, proxy: Option<ProxyPolicy>) -> Self {
        Self { proxy, ..self }
    }

    /// Runs TCP connections and their handshakes on `runtime`, except those of
    /// [`NodeClient::for_consensus`](crate::NodeClient::for_consensus).
    #[must_use]
    pub fn with_request_runtime(self, runtime: Handle) -> Self {
        Self { request_runtime: Some(runtime), ..self }
    }

    /// Returns the socket's local address. Fails for a Unix socket.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves a non-HTTP protocol over TLS, negotiated with the ALPN name `protocol`. Connections have the same limits
    /// and are closed when `stop` resolves.
    pub async fn serve_streams(
        mut self,
        protocol: &'static [u8],
        handler: StreamHandler,
        stop: impl Future<Output = ()> + Send,
    ) {
        if let Some(tls) = &mut self.tls {
            tls.offer_only(protocol);
        }
        self.stream_handler = Some(handler);
        // This service is never called.
        let no_requests = tower::service_fn(|_: http::Request<RequestBody>| async {
            Ok::<_, Infallible>(http::Response::new(http_body_util::Empty::<Bytes>::new()))
        });
        self.serve(no_requests, stop).await;
    }

    /// Serves until `stop` resolves. Then stops accepting, gives in-flight requests the grace period to finish, and
    /// returns once all connections are closed.
    pub async fn serve(self, handler: impl RequestHandler, stop: impl Future<Output = ()> + Send) {
        self.serve_shared(SharedHandler::new(handler), Box::pin(stop)).await;
    }

    /// Boxes the future here rather than at the call site, so that it is compiled in this crate.
    fn serve_shared(self, handler: SharedHandler, stop: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
        Box::pin(self.accept_until(handler, stop))
    }

    async fn accept_until(mut self, handler: SharedHandler, mut stop: BoxFuture<'_, ()>) {
        if let (Some(tls), Some(_)) = (&mut self.tls, &self.reverse_transport) {
            tls.offer(ALPN_REVERSE);
        }
        if let (Some(tls), Some(_)) = (&mut self.tls, &self.proxy) {
            tls.offer(ALPN_PROXY);
        }
        let (stopping, stopped) = watch::channel(false);
        let server = Arc::new(ConnectionServer {
            http: HttpServer::new(&self.limits, self.is_long_poll),
            uncertified_http: HttpServer::new(&self.limits.for_uncertified(), |_| false),
            limits: self.limits.clone(),
            tls: self.tls.map(Arc::new),
            is_tls_optional: self.is_tls_optional,
            reverse_transport: self.reverse_transport,
            proxy: self.proxy,
            stream_handler: self.stream_handler,
            request_runtime: self.request_runtime,
            request_ids: self.request_ids,
            strangers: self.strangers,
            stopped,
            handshake_log: RefusalLog::default(),
        });

        let arrivals = AcceptLoop::new(self.listener, self.limits.tcp_keep_alive, self.limiter);
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                () = &mut stop => break,
                Some(_) = tasks.join_next(), if !tasks.is_empty() => {}
                // Never await a client between accepts: one that could stall this loop would block all others.
                (stream, client) = arrivals.accept_next() => {
                    self.accepted.increment(1);
                    if (self.admits_client)(client) {
                        arrivals.serve_or_refuse(stream, client, &server, &handler, &mut tasks);
                    }
                }
            }
        }

        drop(arrivals);
        stopping.send_replace(true);
        let all_done = async { while tasks.join_next().await.is_some() {} };
        match &self.grace_ended {
            Some(ended) => ended.run_until_cancelled(all_done).await,
            None => tokio::time::timeout(self.limits.stop_grace, all_done).await.ok(),
        };
        tasks.shutdown().await;
    }
}

/// State shared by all connections of one acceptor.
struct ConnectionServer {
    http: HttpServer,
    /// Serves the callers that lack the certificate that the port requires.
    uncertified_http: HttpServer,
    limits: AcceptorLimits,
    tls: Option<Arc<AcceptorTls>>,
    /// Whether plaintext clients are also served.
    is_tls_optional: bool,
    reverse_transport: Option<TwoWayTransport>,
    proxy: Option<ProxyPolicy>,
    stream_handler: Option<StreamHandler>,
    request_runtime: Option<Handle>,
    request_ids: RequestIdPolicy,
    strangers: Option<(StrangerLimiter, Arc<dyn TokenCheck>)>,
    stopped: watch::Receiver<bool>,
    /// Log of rejected handshakes.
    handshake_log: RefusalLog,
}

/// A connection's peer, and the signals that close the connection early.
struct ConnectedClient {
    address: IpAddr,
    identity: Option<PeerIdentity>,
    host_key: Option<HostPublicKey>,
    /// Set if the client uses plaintext on a TLS listener.
    clear_text: Option<ClearText>,
    /// Signals that the certificates used for this connection have been replaced.
    certificate_changes: Option<watch::Receiver<u64>>,
    credential: Option<Arc<PeerCredential>>,
}

impl ConnectedClient {
    fn unknown(address: IpAddr, clear_text: Option<ClearText>) -> Self {
        Self { address, identity: None, host_key: None, clear_text, certificate_changes: None, credential: None }
    }

    /// Resolves when the connection must be reestablished, because certificates were replaced or the peer's expires
    /// soon. Without TLS, it never resolves and allocates nothing.
    fn wait_until_outdated(
        changes: Option<watch::Receiver<u64>>,
        credential: Option<Arc<PeerCredential>>,
    ) -> BoxFuture<'static, ()> {
        let Some(mut changes) = changes else { return Box::pin(std::future::pending()) };
        Box::pin(async move {
            match &credential {
                Some(credential) => tokio::select! {
                    _ = changes.changed() => {}
                    () = credential.wait_until_expiring() => {}
                },
                None => drop(changes.changed().await),
            }
        })
    }
}

impl ConnectionServer {
    /// Serves an accepted connection on the runtime that it belongs to.
    fn dispatch_client(
        self: Arc<Self>,
        stream: AcceptedStream,
        client: IpAddr,
        handler: SharedHandler,
        permit: ConnectionPermit,
    ) -> BoxFuture<'static, ()> {
        let (runtime, mut stream) = match (self.request_runtime.clone(), stream) {
            (Some(runtime), AcceptedStream::Left(stream)) => (runtime, stream),
            (_, stream) => return self.serve_client(stream, client, handler, permit),
        };
        Box::pin(async move {
            let is_consensus = tokio::select! {
                is_consensus = take_consensus_prefix(&mut stream) => is_consensus,
                () = tokio::time::sleep(self.limits.handshake_timeout) => return,
                () = self.wait_until_over(None, None, &permit) => return,
            };
            let serve = move |stream| self.serve_client(AcceptedStream::Left(stream), client, handler, permit);
            if is_consensus {
                serve(stream).await;
            } else if let Err(error) = serve_on(&runtime, stream, serve).await {
                debug!(%client, %error, "failed to serve connection on the request runtime");
            }
        })
    }

    /// Serves an accepted connection. Plaintext and TLS use separate futures, so that neither pays for the other's
    /// size.
    fn serve_client(
        self: Arc<Self>,
        stream: AcceptedStream,
        client: IpAddr,
        handler: SharedHandler,
        permit: ConnectionPermit,
    ) -> BoxFuture<'static, ()> {
        match self.tls.clone() {
            None => {
                Box::pin(self.serve_requests(Box::new(stream), ConnectedClient::unknown(client, None), handler, permit))
            }
            Some(tls) => Box::pin(self.serve_over_tls(tls, stream, client, handler, permit)),
        }
    }

    /// Performs the TLS handshake, unless the client uses plaintext and that is allowed, then serves requests.
    async fn serve_over_tls(
        self: Arc<Self>,
        tls: Arc<AcceptorTls>,
        stream: AcceptedStream,
        client: IpAddr,
        handler: SharedHandler,
        permit: ConnectionPermit,
    ) {
        let mut stopped = self.stopped.clone();
        if self.is_tls_optional {
            let speaks_tls = tokio::select! {
                speaks_tls = handshake::speaks_tls(&stream, self.limits.handshake_timeout) => speaks_tls,
                _ = stopped.wait_for(|stopped| *stopped) => return,
                () = permit.activity.wait_for_close() => return,
            };
            if !speaks_tls {
                let caller = ConnectedClient::unknown(client, Some(ClearText));
                return Box::pin(self.serve_requests(Box::new(stream), caller, handler, permit)).await;
            }
        }

        let passed = tokio::select! {
            passed = Box::pin(tls.accept_tls(stream)) => passed,
            _ = stopped.wait_for(|stopped| *stopped) => return,
            () = permit.activity.wait_for_close() => return,
        };
        let secured = match passed {
            Ok(secured) => secured,
            Err(error) => return self.log_failed_handshake(&error, client),
        };

        let caller = ConnectedClient {
            address: client,
            identity: secured.identity,
            host_key: secured.host_key,
            clear_text: None,
            certificate_changes: Some(secured.certificate_changes),
            credential: secured.credential.clone(),
        };

        if let Some(handler) = &self.stream_handler {
            let over = self.wait_until_over(caller.certificate_changes, caller.credential, &permit);
            return tokio::select! {
                () = handler(*secured.stream, client) => {}
                () = over => {}
            };
        }
        let serving: BoxFuture<'_, ()> = match secured.stream.get_ref().1.alpn_protocol() {
            Some(ALPN_REVERSE) => Box::pin(self.serve_reverse(*secured.stream, caller, permit)),
            Some(ALPN_PROXY) => Box::pin(self.serve_proxy(*secured.stream, caller, permit)),
            _ => Box::pin(Arc::clone(&self).serve_requests(secured.stream, caller, handler, permit)),
        };
        match &secured.credential {
            Some(credential) => credential.run_until_ended(serving).await,
            None => serving.await,
        }
    }

    /// Moves a connection to the budget of its caller. Returns `false` if that has no room for it.
    fn identify(&self, permit: &mut ConnectionPermit, client: IpAddr, identity: Option<&PeerIdentity>) -> bool {
        let Err(exceeded) = permit.identify(client, identity) else { return true };
        metrics::counter!("tribune.http.connections_refused").increment(1);
        self.handshake_log.log_refusal(client, exceeded);
        false
    }

    /// Resolves when a raw stream must close.
    async fn wait_until_over(
        &self,
        certificate_changes: Option<watch::Receiver<u64>>,
        credential: Option<Arc<PeerCredential>>,
        permit: &ConnectionPermit,
    ) {
        let mut stopped = self.stopped.clone();
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            () = ConnectedClient::wait_until_outdated(certificate_changes, credential) => {}
            () = permit.activity.wait_for_close() => {}
        }
    }

    async fn serve_requests(
        self: Arc<Self>,
        stream: Box<dyn IoStream>,
        caller: ConnectedClient,
        handler: SharedHandler,
        mut permit: ConnectionPermit,
    ) {
        let ConnectedClient {
            address: client,
            identity,
            host_key,
            clear_text,
            certificate_changes: changes,
            credential,
        } = caller;
        if !self.identify(&mut permit, client, identity.as_ref()) {
            return;
        }
        let http = if permit.is_uncertified() { &self.uncertified_http } else { &self.http };
        let limits = &self.limits;
        let activity = &permit.activity;
        let outdated = ConnectedClient::wait_until_outdated(changes, credential);
        let mut stream = ClientStream::new(stream, Arc::clone(activity));
        let service = ConnectionService {
            handler,
            client: ClientAddress(client),
            identity,
            host_key,
            clear_text,
            activity: Arc::clone(activity),
            memory: Arc::clone(&permit.memory),
            stranger: permit.stranger.clone(),
            tokens: self.strangers.as_ref().map(|(_, tokens)| Arc::clone(tokens)),
            upload_interval: limits.upload_interval,
            request_ids: self.request_ids,
        };

        let closing = CancellationToken::new();
        // `FuturesUnordered` polls this only when a signal wakes it, not on every connection event. It is boxed because
        // the set allocates room for one extra future.
        let mut signals = FuturesUnordered::new();
        // A client that never stops sending uses up the task's budget in every poll. That must not hide its eviction,
        // for which the accept loop waits, or its timeouts.
        signals.push(Box::pin(unconstrained(self.watch_signals(&permit, outdated, &closing))));

        let serving = with_stall_detection(async {
            tokio::select! {
                // Poll the connection first, so that the stall detector sees its writes.
                biased;
                ended = http.serve(&mut stream, &service, &closing) => ConnectionEnd::Finished(ended),
                Some(end) = signals.next() => end,
                () = wait_for_stall(limits.response_stall_max) => ConnectionEnd::Stalled,
            }
        });
        serving.await.log(client);
    }

    /// Resolves when the connection must close immediately. If the server stops or the connection is `outdated`,
    /// cancels `closing`, so that it closes after its in-flight requests.
    async fn watch_signals(
        &self,
        permit: &ConnectionPermit,
        outdated: BoxFuture<'static, ()>,
        closing: &CancellationToken,
    ) -> ConnectionEnd {
        let mut stopped = self.stopped.clone();
        let activity = &permit.activity;
        // Boxed, so that other connections do not pay for its timers.
        let overstayed: BoxFuture<'_, ()> = if permit.is_uncertified() {
            Box::pin(dismiss_uncertified(activity, closing))
        } else if let Some(stranger) = &permit.stranger {
            Box::pin(async {
                stranger.wait_until_bytes_used().await;
                closing.cancel();
                stranger.wait_until_stuck().await;
            })
        } else {
            Box::pin(std::future::pending())
        };
        let close_when_over = async {
            tokio::select! {
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = outdated => {}
            }
            closing.cancel();
            std::future::pending().await
        };

        tokio::select! {
            timeout = activity.wait_for_timeout(self.limits.header_timeout, self.limits.idle_timeout) => {
                ConnectionEnd::TimedOut(timeout)
            }
            () = activity.wait_for_close() => ConnectionEnd::Evicted,
            () = overstayed => ConnectionEnd::Overstayed,
            never = close_when_over => never,
        }
    }

    /// Logs a failed handshake. Rejections are warnings, so that operators can see why a node cannot join.
    fn log_failed_handshake(&self, error: &HandshakeError, client: IpAddr) {
        metrics::counter!("tribune.net.handshakes_failed").increment(1);
        match error {
            HandshakeError::TimedOut | HandshakeError::Failed(_) => {
                debug!(%client, %error, "closed connection: TLS handshake failed")
            }
            _ => self.handshake_log.log_refusal(client, error),
        }
    }
}

/// Cancels `closing` once a caller without a certificate has had its requests or its time. Resolves if it then stays.
async fn dismiss_uncertified(activity: &ConnectionActivity, closing: &CancellationToken) {
    let _elapsed = tokio::time::timeout(UNCERTIFIED_TIME_MAX, activity.wait_until_allowance_used()).await;
    closing.cancel();
    tokio::time::sleep(UNCERTIFIED_GRACE).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_bytes<A, B, C, D, E, F>(_: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    /// Each client that waits for a change holds one of these.
    #[test]
    fn connection_future_is_small() {
        let bytes = future_bytes(ConnectionServer::serve_requests);
        assert!(bytes <= 1536, "{bytes}");
    }
}
