//! Serves HTTP on an admitted connection: version detection, and hyper's settings for each version.

use std::io;
use std::pin::pin;
use std::task::Poll;

use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;

use crate::call::{IoStream, KeepAlive};
use crate::client_stream::ClientStream;
use crate::connection_activity::ConnectionActivity;
use crate::connection_service::ConnectionService;
use crate::limits::AcceptorLimits;
use crate::long_poll::{LongPollPredicate, LongPollService};
use crate::metered_stream::MeteredStream;
use crate::monitored_stream::{MonitoredStream, NO_PING_TIMEOUT};
use crate::outgoing_body::StreamExecutor;

/// Minimum number of open streams for batching writes. With fewer there is little to share, and a connection that
/// carries Raft's heartbeats should not wait for other tasks.
const BATCHED_STREAMS_MIN: usize = 6;

/// Serves HTTP/1 and HTTP/2 on the connections of one acceptor.
pub(crate) struct HttpServer {
    http1: http1::Builder,
    http2: http2::Builder<StreamExecutor>,
    is_long_poll: LongPollPredicate,
    limits: AcceptorLimits,
    /// Set if the clients are nodes.
    keep_alive: Option<KeepAlive>,
}

impl HttpServer {
    pub(crate) fn new(limits: &AcceptorLimits, is_long_poll: LongPollPredicate) -> Self {
        let mut http1 = http1::Builder::new();
        http1
            .header_read_timeout(None)
            .title_case_headers(true)
            .max_headers(limits.header_fields_max)
            .max_buf_size(limits.header_bytes_max)
            .half_close(false);
        let mut http2 = http2_builder(StreamExecutor { stall_max: limits.response_stall_max }, limits);
        let keep_alive = limits.node_silence_max.map(|timeout| KeepAlive {
            interval: limits.keep_alive_interval,
            timeout,
            while_idle: true,
        });
        if keep_alive.is_some() {
            http2.keep_alive_timeout(NO_PING_TIMEOUT);
        }
        Self { http1, http2, is_long_poll, limits: limits.clone(), keep_alive }
    }

    /// Serves until the client disconnects, or until `closing` is cancelled and in-flight requests have completed.
    pub(crate) async fn serve(
        &self,
        stream: &mut ClientStream,
        service: &ConnectionService,
        closing: &CancellationToken,
    ) -> io::Result<()> {
        let speaks_http2 = tokio::select! {
            // Poll this first, so that a request that has already arrived is served during shutdown.
            biased;
            speaks_http2 = stream.speaks_http2() => speaks_http2?,
            () = closing.cancelled() => return Ok(()),
        };
        let served = if speaks_http2 {
            // Box this future to keep HTTP/1 connections, one per watcher, small.
            Box::pin(self.serve_http2(stream, service, closing)).await
        } else {
            LongPollService::new(service, self.is_long_poll).serve(&self.http1, stream, closing).await
        };
        served.map_err(io::Error::other)
    }

    async fn serve_http2(
        &self,
        stream: &mut ClientStream,
        service: &ConnectionService,
        closing: &CancellationToken,
    ) -> hyper::Result<()> {
        service.activity.note_http2();
        let stream: Box<dyn IoStream + '_> = match self.keep_alive {
            Some(keep_alive) => Box::new(MonitoredStream::new(stream, keep_alive)),
            None => Box::new(stream),
        };
        let stream = MeteredStream::new(stream, service, &self.limits);
        let mut connection = pin!(self.http2.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            ended = run_in_batches(connection.as_mut(), &service.activity) => return ended,
            () = closing.cancelled() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    }
}

/// Returns the settings for the server side of an HTTP/2 connection, whichever side opened it.
pub(crate) fn http2_builder<E>(executor: E, limits: &AcceptorLimits) -> http2::Builder<E> {
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.http2_streams_max)
        // A server that resumes after a pause reads many requests together with their cancellations. With the default
        // of 20, h2 treats that as a rapid reset attack and closes the connection, which fails the writes on it.
        .max_pending_accept_reset_streams(usize::try_from(limits.http2_streams_max).unwrap_or(usize::MAX))
        .initial_connection_window_size(limits.http2_window)
        .max_header_list_size(u32::try_from(limits.http2_header_bytes_max).unwrap_or(u32::MAX))
        .keep_alive_interval(limits.keep_alive_interval);
    builder
}

/// Runs an HTTP/2 connection so that responses which are ready together share one TLS record and one write.
///
/// Each response wakes the connection, and tokio runs a task right after the one that woke it. The connection therefore
/// lets the other ready tasks go first. It never waits for a response that is not ready.
async fn run_in_batches<F: Future + Unpin>(mut connection: F, activity: &ConnectionActivity) -> F::Output {
    loop {
        if let Poll::Ready(ended) = futures::poll!(&mut connection) {
            return ended;
        }
        // Resumes when the task is woken.
        futures::pending!();
        if activity.open_streams() >= BATCHED_STREAMS_MIN {
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn responses_that_are_ready_together_share_a_write() {
        const STREAMS: usize = 16;
        let serving = tokio::spawn(async {
            let activity = ConnectionActivity::new();
            let (sender, mut queue) = mpsc::unbounded_channel();
            for sender in vec![sender; STREAMS] {
                let stream = activity.open_stream();
                tokio::spawn(async move { sender.send(stream).is_ok() });
            }
            let connection = Box::pin(async move {
                let mut writes = 0;
                while queue.recv_many(&mut Vec::new(), STREAMS).await > 0 {
                    writes += 1;
                }
                writes
            });
            run_in_batches(connection, &activity).await
        });
        let writes: usize = serving.await.unwrap();
        assert!(writes <= 2, "{writes} writes for {STREAMS} responses");
    }
}
