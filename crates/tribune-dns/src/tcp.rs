//! DNS over TCP: a bounded number of connections shared among clients, each handling one query at a time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::cache::CONNECTION_BYTES_MAX;
use crate::handler::DnsHandler;
use crate::permits::DnsPermit;
use crate::query_metrics::QueryMetrics;
use crate::resolver::DnsResolver;

/// Backoff after a failed accept, for example when out of file descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until `shutdown`, then closes them all.
pub(crate) async fn serve_tcp(listener: TcpListener, resolver: Arc<DnsResolver>, shutdown: CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = shutdown.cancelled() => break,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "failed to accept DNS connection");
                tokio::time::sleep(FAILURE_PAUSE).await;
                continue;
            }
        };

        let permit = resolver.connections.acquire(peer.ip());
        let resolver = resolver.clone();
        connections.spawn(async move {
            // A failure only adds latency.
            let _ = stream.set_nodelay(true);
            serve_connection(stream, peer, "tcp", &resolver, permit).await;
        });
    }
    connections.shutdown().await;
}

/// Serves a connection until it closes or its permit is revoked. `transport` is the metric label.
pub(crate) async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    transport: &'static str,
    resolver: &Arc<DnsResolver>,
    permit: DnsPermit,
) {
    let ended = tokio::select! {
        ended = answer_questions(stream, peer, transport, resolver, &permit) => ended,
        () = permit.revoked() => Ok(()),
    };
    if let Err(error) = ended {
        debug!(%peer, %error, "failed to serve DNS connection");
    }
}

/// Answers one question after the other until the client closes the connection or is idle for too long.
async fn answer_questions(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    transport: &'static str,
    resolver: &Arc<DnsResolver>,
    permit: &DnsPermit,
) -> io::Result<()> {
    let handler = DnsHandler::new(resolver.clone(), CONNECTION_BYTES_MAX);
    let metrics = QueryMetrics::new(transport);
    loop {
        let idle = resolver.config.load().tcp_idle;
        let Some(packet) = tokio::time::timeout(idle, read_message(&mut stream)).await?? else {
            return Ok(());
        };
        permit.mark_used();
        let started = Instant::now();
        let answer = handler.answer_packet(packet, peer, Protocol::Tcp).await;
        metrics.record_questions(1, started);
        let Some(answer) = answer else { return Ok(()) };
        tokio::time::timeout(idle, write_message(&mut stream, &answer)).await??;
    }
}

/// The next message, or `None` when the client has closed the connection between two messages.
pub(crate) async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let length = match stream.read_u16().await {
        Ok(length) => length,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(Some(message))
}

pub(crate) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), answer: &[u8]) -> io::Result<()> {
    let Ok(length) = u16::try_from(answer.len()) else { return Err(io::ErrorKind::InvalidData.into()) };
    let mut message = Vec::with_capacity(2 + answer.len());
    message.extend_from_slice(&length.to_be_bytes());
    message.extend_from_slice(answer);
    stream.write_all(&message).await?;
    stream.flush().await
}
