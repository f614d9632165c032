//! Accepts connections, and admits or rejects each one before anything is read from it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::ConnectionServer;
use crate::connection_limiter::{ConnectionLimiter, ConnectionPermit};
use crate::connection_service::SharedHandler;
use crate::listener::{AcceptedStream, Listener};
use crate::refusal;
use crate::refusal_log::{RefusalLog, report_excess};

/// Backoff after a failed accept, typically because file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Placeholder client address for a failed accept.
const UNKNOWN_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The accept loop's state. Each connection is served or rejected in a task that is awaited at shutdown.
pub(super) struct AcceptLoop {
    listener: Listener,
    tcp_keep_alive: Duration,
    limiter: ConnectionLimiter,
    refusal_permits: Arc<Semaphore>,
    failure_log: RefusalLog,
    refusal_log: RefusalLog,
}

impl AcceptLoop {
    pub(super) fn new(listener: Listener, tcp_keep_alive: Duration, limiter: ConnectionLimiter) -> Self {
        Self {
            listener,
            tcp_keep_alive,
            limiter,
            refusal_permits: Arc::new(Semaphore::new(refusal::REFUSALS_MAX)),
            failure_log: RefusalLog::default(),
            refusal_log: RefusalLog::default(),
        }
    }

    /// Accepts the next connection. If file descriptors are exhausted, evicts an idle connection to free one.
    pub(super) async fn accept_next(&self) -> (AcceptedStream, IpAddr) {
        use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
        self.limiter.wait_for_evictions().await;
        loop {
            let error = match self.listener.accept(self.tcp_keep_alive).await {
                Ok(accepted) => return accepted,
                Err(error) => error,
            };
            // A client that disconnected before the accept needs no backoff.
            if matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted) {
                continue;
            }
            self.failure_log.log_refusal(
                UNKNOWN_CLIENT,
                format!("{error}; if file descriptors are exhausted, raise the open file limit"),
            );
            self.limiter.evict_idle();
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    pub(super) fn serve_or_refuse(
        &self,
        stream: AcceptedStream,
        client: IpAddr,
        server: &Arc<ConnectionServer>,
        handler: &SharedHandler,
        tasks: &mut JoinSet<()>,
    ) {
        let exceeded = match self.limiter.try_acquire(client) {
            Ok(permit) => {
                tasks.spawn(serve_in_turn(Arc::clone(server), stream, client, handler.clone(), permit));
                return;
            }
            Err(exceeded) => exceeded,
        };

        metrics::counter!("tribune.http.connections_refused").increment(1);
        self.refusal_log.log_refusal(client, exceeded);
        // An HTTP rejection needs a permit, and cannot be sent before a TLS handshake.
        if server.tls.is_none()
            && let Ok(refusal_permit) = Arc::clone(&self.refusal_permits).try_acquire_owned()
        {
            let text = server.limits.limit_exceeded_text;
            tasks.spawn(async move {
                refusal::send_refusal(stream, exceeded, text).await;
                drop(refusal_permit);
            });
        }
    }
}

/// Serves a connection. That of a stranger first waits for its turn, unread, and so holds no buffer meanwhile.
fn serve_in_turn(
    server: Arc<ConnectionServer>,
    stream: AcceptedStream,
    client: IpAddr,
    handler: SharedHandler,
    mut permit: ConnectionPermit,
) -> BoxFuture<'static, ()> {
    let applying = server.strangers.as_ref().filter(|(limiter, tokens)| limiter.applies_to(client, &**tokens));
    let Some((limiter, tokens)) = applying.cloned() else {
        return server.dispatch_client(stream, client, handler, permit);
    };
    Box::pin(async move {
        let stranger = tokio::select! {
            stranger = limiter.wait_for_turn(client, &tokens, &permit.activity) => stranger,
            () = tokio::time::sleep(server.limits.header_timeout) => {
                return report_excess(client, None, "closed a connection without a valid token that got no turn");
            }
            () = server.wait_until_over(None, None, &permit) => return,
        };
        permit.stranger = stranger;
        server.dispatch_client(stream, client, handler, permit).await;
    })
}
