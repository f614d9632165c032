//! Long polls over HTTP/1: a connection is parked while its request waits for a change.
//!
//! hyper holds three 8 kB buffers for a pending request, several times the rest of a watcher's memory. Its connection
//! state is therefore dropped during the wait and recreated when the response is ready. hyper responds only to requests
//! that it has read, so it is fed a stand-in request.
//!
//! ```text
//!   served by hyper ──────── a long poll ──▶ parked ─── response ───▶ hyper responds to the stand-in
//!             ▲                                                                       │ flushed
//!             ╰──────────────── the client sends again ─── parked ◀───────────────────╯
//! ```

use std::future::{pending, poll_fn, ready};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Version};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::client_stream::ClientStream;
use crate::connection_service::{ConnectionService, OutgoingResponse, ResponseFuture, copy_uri};

/// Number of woken tasks from which they go before a new long poll. Fewer take less than a tick of the timer.
const BACKLOG_TASKS_MIN: usize = 100;
/// The time in which a server sends one response that is ready.
const RESPONSE_TIME: Duration = Duration::from_micros(10);
/// Maximum delay of a long poll behind woken tasks.
const BACKLOG_DELAY_MAX: Duration = Duration::from_millis(100);

/// Predicts whether a `GET` with this query string will block for long. A wrong guess costs time or memory but does not
/// affect the response.
pub type LongPollPredicate = fn(&str) -> bool;

/// Serves an HTTP/1 connection, and parks it during long polls.
pub(crate) struct LongPollService<'a> {
    service: &'a ConnectionService,
    is_long_poll: LongPollPredicate,
    phase: Mutex<LongPollPhase>,
    /// A pipelining client is not parked again, because all its pending input would be copied each time.
    is_pipelining: AtomicBool,
}

/// The progress of a connection's last request, if it is a long poll.
#[derive(Default)]
enum LongPollPhase {
    #[default]
    None,
    /// hyper has read the request and may still be sending the previous response.
    Received(LongPoll),
    /// hyper is about to read the stand-in request.
    Responded(Box<OutgoingResponse>),
    /// hyper has the response.
    Sending,
}

struct LongPoll {
    response: ResponseFuture,
    version: Version,
    keeps_alive: bool,
}

type LibraryConnection<'a> = http1::Connection<TokioIo<&'a mut ClientStream>, &'a LongPollService<'a>>;

impl<'a> LongPollService<'a> {
    pub(crate) fn new(service: &'a ConnectionService, is_long_poll: LongPollPredicate) -> Self {
        Self { service, is_long_poll, phase: Mutex::default(), is_pipelining: AtomicBool::new(false) }
    }

    /// Serves until the client disconnects, or until `closing` is cancelled and the in-flight request has completed.
    pub(crate) async fn serve(
        &self,
        library: &http1::Builder,
        stream: &mut ClientStream,
        closing: &CancellationToken,
    ) -> hyper::Result<()> {
        // Box this future to keep a parked connection small.
        while Box::pin(self.serve_until_parked(library, stream, closing)).await? {
            let phase = std::mem::take(&mut *self.phase.lock());
            let goes_on = match phase {
                LongPollPhase::Received(long_poll) => self.wait_for_response(long_poll, stream, closing).await,
                _ => self.wait_for_request(stream, closing).await,
            };
            if !goes_on {
                // Best effort: the client may have disconnected.
                let _ = stream.shutdown().now_or_never();
                break;
            }
        }
        Ok(())
    }

    /// Serves until the connection can be parked. Returns `false` if it closed instead.
    async fn serve_until_parked(
        &self,
        library: &http1::Builder,
        stream: &mut ClientStream,
        closing: &CancellationToken,
    ) -> hyper::Result<bool> {
        let mut connection = library.serve_connection(TokioIo::new(stream), self);
        let is_parked = tokio::select! {
            biased;
            is_parked = self.run_library(&mut connection) => is_parked,
            () = closing.cancelled() => {
                std::pin::Pin::new(&mut connection).graceful_shutdown();
                self.run_library(&mut connection).await
            }
        };
        let http1::Parts { io, read_buf, .. } = connection.into_parts();
        // hyper may have read the start of the next request.
        io.into_inner().put_back(&read_buf);
        is_parked
    }

    async fn run_library(&self, connection: &mut LibraryConnection<'_>) -> hyper::Result<bool> {
        poll_fn(|cx| match connection.poll_unpin(cx) {
            Poll::Pending if self.can_park() => Poll::Ready(Ok(true)),
            polled => polled.map_ok(|()| false),
        })
        .await
    }

    /// Returns whether the connection can be parked. It cannot while hyper has unsent bytes, which would be lost.
    fn can_park(&self) -> bool {
        match *self.phase.lock() {
            LongPollPhase::None | LongPollPhase::Responded(_) => false,
            LongPollPhase::Received(_) => self.service.activity.is_flushed(),
            LongPollPhase::Sending => {
                !self.is_pipelining.load(Relaxed) && self.service.activity.has_sent_all_responses()
            }
        }
    }

    /// Waits for the response, then queues it and the stand-in for hyper. Returns `false` if the client disconnected
    /// first.
    async fn wait_for_response(
        &self,
        LongPoll { response, version, keeps_alive }: LongPoll,
        stream: &mut ClientStream,
        closing: &CancellationToken,
    ) -> bool {
        if let Some(delay) = backlog_delay(Handle::current().metrics().global_queue_depth()) {
            debug!(?delay, "delaying a long poll because the responses to many others are ready");
            Box::pin(sleep(delay)).await;
        }
        let Ok(response) = tokio::select! {
            biased;
            response = response => response,
            // If the client pipelines its next request, stop reading until that request's turn.
            false = stream.has_more() => return false,
        };
        self.is_pipelining.store(stream.has_unread(), Relaxed);
        stream.put_back(stand_in(version, keeps_alive && !closing.is_cancelled()));
        *self.phase.lock() = LongPollPhase::Responded(Box::new(response));
        true
    }

    /// Waits for the next request. Returns `false` if none will arrive.
    async fn wait_for_request(&self, stream: &mut ClientStream, closing: &CancellationToken) -> bool {
        if stream.has_unread() {
            // The request began during the response, so its header timeout starts now.
            self.service.activity.note_read();
        }
        tokio::select! {
            biased;
            has_more = stream.has_more() => has_more,
            () = closing.cancelled() => false,
        }
    }
}

impl Service<Request<Incoming>> for LongPollService<'_> {
    type Response = OutgoingResponse;
    type Error = std::convert::Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: Request<Incoming>) -> ResponseFuture {
        let mut phase = self.phase.lock();
        // This is the stand-in, so the response of the parked request is ready.
        if let LongPollPhase::Responded(response) = std::mem::take(&mut *phase) {
            *phase = LongPollPhase::Sending;
            return Box::pin(ready(Ok(*response)));
        }

        let is_plain_read = request.method() == Method::GET && request.body().is_end_stream();
        let is_long_poll = is_plain_read && request.uri().query().is_some_and(self.is_long_poll);
        if !is_long_poll || self.is_pipelining.load(Relaxed) {
            return self.service.call(request);
        }

        copy_out_of_buffer(&mut request);
        let version = request.version();
        let keeps_alive = keeps_alive(&request);
        *phase = LongPollPhase::Received(LongPoll { response: self.service.call(request), version, keeps_alive });
        // hyper gets a future that never completes. `serve` drops it with hyper's state, and awaits the real one.
        Box::pin(pending())
    }
}

/// Returns for how long a new long poll stands back while `woken` tasks wait in the runtime's global queue.
///
/// A change wakes its watchers from another thread, which puts them there. tokio prefers the tasks that a socket has
/// woken, so the last watcher would get the change only after all others have sent their next request.
fn backlog_delay(woken: usize) -> Option<Duration> {
    if woken < BACKLOG_TASKS_MIN {
        return None;
    }
    Some(RESPONSE_TIME.saturating_mul(u32::try_from(woken).unwrap_or(u32::MAX)).min(BACKLOG_DELAY_MAX))
}

/// Copies the URI and headers out of hyper's read buffer, which they would otherwise keep alive.
fn copy_out_of_buffer(request: &mut Request<Incoming>) {
    copy_uri(request.uri_mut());
    for value in request.headers_mut().values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// Returns whether the connection stays open after the response (RFC 9112, section 9.3).
fn keeps_alive(request: &Request<Incoming>) -> bool {
    let has_option = |name: &str| {
        let values = request.headers().get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|option| option.trim().eq_ignore_ascii_case(name))
    };
    !has_option("close") && (request.version() != Version::HTTP_10 || has_option("keep-alive"))
}

/// Returns a request for which hyper frames the response in the same way.
fn stand_in(version: Version, keeps_alive: bool) -> &'static [u8] {
    match (version, keeps_alive) {
        (Version::HTTP_10, true) => b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        (Version::HTTP_10, false) => b"GET / HTTP/1.0\r\n\r\n",
        (_, true) => b"GET / HTTP/1.1\r\n\r\n",
        (_, false) => b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n",
    }
}

#[cfg(test)]
mod fuzz;
