//! DNS over TCP: a bounded number of connections shared among clients, each answering its queries concurrently.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, FuturesUnordered, StreamExt};
use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::cache::CONNECTION_BYTES_MAX;
use crate::handler::DnsHandler;
use crate::permits::DnsPermit;
use crate::query_metrics::QueryMetrics;
use crate::resolver::DnsResolver;

/// Backoff after a failed accept, for example when out of file descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of unanswered questions of one connection. Further ones wait unread. It is a quarter of the lookups
/// that may wait for recursors.
const QUESTIONS_MAX: usize = 64;

/// What the questions of one connection share.
struct ConnectionResponder<W> {
    handler: DnsHandler,
    metrics: QueryMetrics,
    peer: SocketAddr,
    /// Held while one answer is written, so that answers do not interleave.
    writer: Mutex<W>,
}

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
                sleep(FAILURE_PAUSE).await;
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

/// Answers questions until the client closes the connection or is idle for too long. Each answer is sent when it is
/// ready, so that a slow name does not delay those behind it (RFC 7766, section 6.2.1.1).
async fn answer_questions(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    transport: &'static str,
    resolver: &Arc<DnsResolver>,
    permit: &DnsPermit,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let responder = ConnectionResponder {
        handler: DnsHandler::new(resolver.clone(), CONNECTION_BYTES_MAX),
        metrics: QueryMetrics::new(transport),
        peer,
        writer: Mutex::new(writer),
    };
    // Unlike a future, a stream keeps a partly read message when another branch of `select!` wins.
    let mut questions = pin!(stream::unfold(reader, |mut reader| async move {
        let read = read_message(&mut reader).await;
        Some((read, reader))
    }));
    let mut answering = FuturesUnordered::new();
    let mut is_reading = true;
    // A client that has closed only its sending side still gets its answers.
    while is_reading || !answering.is_empty() {
        let idle = resolver.config.load().tcp_idle;
        // Answers must not pile up for a client that does not read them.
        let has_room = answering.len() < QUESTIONS_MAX && responder.writer.try_lock().is_ok();
        tokio::select! {
            biased;
            Some(answered) = answering.next() => is_reading &= answered?,
            Some(read) = questions.next(), if is_reading && has_room => match read? {
                Some(packet) => {
                    permit.mark_used();
                    answering.push(responder.answer(packet, idle));
                }
                None => is_reading = false,
            },
            () = sleep(idle), if answering.is_empty() => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    Ok(())
}

impl<W: AsyncWrite + Unpin> ConnectionResponder<W> {
    /// Answers one packet. Returns `false` if it is not a query, after which the connection is of no use.
    async fn answer(&self, packet: Vec<u8>, write_timeout: Duration) -> io::Result<bool> {
        let started = Instant::now();
        let answer = self.handler.answer_packet(packet, self.peer, Protocol::Tcp).await;
        self.metrics.record_questions(1, started);
        let Some(answer) = answer else { return Ok(false) };
        let mut writer = self.writer.lock().await;
        timeout(write_timeout, write_message(&mut *writer, &answer)).await??;
        Ok(true)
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
