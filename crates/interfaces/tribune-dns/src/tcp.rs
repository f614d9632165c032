//! DNS over TCP: a bounded number of connections shared among clients, each answering its queries concurrently.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::SinkExt;
use futures::stream::{FuturesUnordered, StreamExt};
use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::codec::{Framed, FramedRead, FramedWrite, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::handler::DnsHandler;
use crate::handler_pool::DnsHandlerPool;
use crate::permits::DnsPermit;
use crate::query_metrics::QueryMetrics;

/// Backoff after a failed accept, for example when out of file descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of unanswered questions of one connection. Further ones wait unread. It is a quarter of the lookups
/// that may wait for recursors.
const QUESTIONS_MAX: usize = 64;

/// The size of one read, which holds about 50 questions.
const READ_BYTES: usize = 4 << 10;

/// Size of the unsent answers from which no further question is read. Up to it, the answers to questions that arrived
/// together share one write. Beyond it, they would pile up for a client that does not read them.
const BATCH_BYTES: usize = 32 << 10;

/// Accepts connections until `shutdown`, then closes them all.
pub(crate) async fn serve_tcp(listener: TcpListener, handlers: Arc<DnsHandlerPool>, shutdown: CancellationToken) {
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

        let handler = handlers.next_handler();
        let permit = handler.resolver().connections.acquire(peer.ip());
        connections.spawn(async move {
            // A failure only adds latency.
            let _ = stream.set_nodelay(true);
            serve_connection(stream, peer, "tcp", &handler, permit).await;
        });
    }
    connections.shutdown().await;
}

/// Serves a connection until it closes or its permit is revoked. `transport` is the metric label.
pub(crate) async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    transport: &'static str,
    handler: &DnsHandler,
    permit: DnsPermit,
) {
    let ended = tokio::select! {
        ended = answer_questions(stream, peer, transport, handler, &permit) => ended,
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
    handler: &DnsHandler,
    permit: &DnsPermit,
) -> io::Result<()> {
    let metrics = &QueryMetrics::new(transport);
    let answer = |packet: BytesMut| async move {
        let started = std::time::Instant::now();
        let answer = handler.answer_packet(packet.to_vec(), peer, Protocol::Tcp).await;
        metrics.record_questions(1, started);
        answer
    };
    let (reader, writer) = tokio::io::split(stream);
    let mut questions = FramedRead::with_capacity(reader, message_codec(), READ_BYTES);
    let mut answers = FramedWrite::new(writer, message_codec());
    let mut answering = FuturesUnordered::new();
    let mut is_reading = true;
    // Since when answers have been waiting to be sent.
    let mut unsent_since = None;
    // A client that has closed only its sending side still gets its answers.
    while is_reading || !answering.is_empty() || unsent_since.is_some() {
        let has_room = answering.len() < QUESTIONS_MAX && answers.write_buffer().len() < BATCH_BYTES;
        let is_up_to_client = answering.is_empty() || unsent_since.is_some();
        let timeout = async move {
            let idle = handler.resolver().config.load().tcp_idle;
            sleep_until(unsent_since.unwrap_or_else(Instant::now) + idle).await;
        };
        tokio::select! {
            biased;
            Some(answered) = answering.next() => match answered {
                Some(message) => {
                    answers.start_send_unpin(Vec::<u8>::as_slice(&message))?;
                    unsent_since.get_or_insert_with(Instant::now);
                }
                // After something that is not a query, the connection is of no use.
                None => is_reading = false,
            },
            read = questions.next(), if is_reading && has_room => match read {
                Some(Ok(packet)) => {
                    permit.mark_used();
                    answering.push(answer(packet));
                }
                // The questions before an incomplete one still get their answers.
                Some(Err(error)) => {
                    debug!(%peer, %error, "failed to read from DNS connection");
                    is_reading = false;
                }
                None => is_reading = false,
            },
            sent = SinkExt::<&[u8]>::flush(&mut answers), if unsent_since.is_some() => {
                sent?;
                unsent_since = None;
            }
            () = timeout, if is_up_to_client => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    Ok(())
}

/// Sends a query to another server, and returns its response.
pub(crate) async fn exchange_messages(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    query: &[u8],
) -> io::Result<Vec<u8>> {
    let mut messages = Framed::new(stream, message_codec());
    messages.send(query).await?;
    let response = messages.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
    Ok(response.to_vec())
}

/// Each message follows its length in two bytes (RFC 1035, section 4.2.2).
fn message_codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().length_field_type::<u16>().new_codec()
}
