//! Long polls over HTTP/1: a connection is parked while its request waits for a change.
//!
//! The HTTP library keeps three buffers of 8 kB for a request that it has not answered, several times what all else of a
//! watcher takes. So its part of the connection is dropped for that time, and made anew when there is an answer. It writes
//! answers only to requests that it has read, and is given a stand-in to read.
//!
//! ```text
//!   served by the library ── a long poll ──▶ parked ── its answer ──▶ the library answers the stand-in
//!             ▲                                                                       │ all is sent
//!             ╰──────────────── the client sends again ─── parked ◀───────────────────╯
//! ```

use std::future::{pending, poll_fn, ready};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;

use futures::FutureExt;
use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Uri, Version};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

use crate::client_stream::ClientStream;
use crate::connection_service::{ConnectionService, OutgoingResponse, ResponseFuture};

/// Whether a `GET` with this query string is likely to wait long. A wrong guess costs time or memory and changes no answer.
pub type LongPollPredicate = fn(&str) -> bool;

/// Serves an HTTP/1 connection, and parks it during long polls.
pub(crate) struct LongPollService<'a> {
    service: &'a ConnectionService,
    is_long_poll: LongPollPredicate,
    phase: Mutex<LongPollPhase>,
    /// A client that has sent requests ahead of answers is not parked again: all that it has sent would be copied each time.
    is_pipelining: AtomicBool,
}

/// How far the last request of a connection is, if it is a long poll.
#[derive(Default)]
enum LongPollPhase {
    #[default]
    None,
    /// The library has read it, and may still be sending the answer before.
    Received(LongPoll),
    /// The library is about to read its stand-in.
    Answered(Box<OutgoingResponse>),
    /// The library has its answer.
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

    /// Serves until the client goes, or until the request is answered that is under way when the connection is `closing`.
    pub(crate) async fn serve(
        &self,
        library: &http1::Builder,
        stream: &mut ClientStream,
        closing: &CancellationToken,
    ) -> hyper::Result<()> {
        // In a box, so that a parked connection has no room for it.
        while Box::pin(self.serve_until_parked(library, stream, closing)).await? {
            let phase = std::mem::take(&mut *self.phase.lock());
            let goes_on = match phase {
                LongPollPhase::Received(long_poll) => self.wait_for_answer(long_poll, stream, closing).await,
                _ => self.wait_for_request(stream, closing).await,
            };
            if !goes_on {
                // A client that has gone needs no farewell.
                let _ = stream.shutdown().now_or_never();
                break;
            }
        }
        Ok(())
    }

    /// `false` when the connection has ended instead.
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

    /// Never while the library holds bytes that it has not sent: they would go with it.
    fn can_park(&self) -> bool {
        match *self.phase.lock() {
            LongPollPhase::None | LongPollPhase::Answered(_) => false,
            LongPollPhase::Received(_) => self.service.activity.is_flushed(),
            LongPollPhase::Sending => !self.is_pipelining.load(Relaxed) && self.service.activity.has_sent_all_answers(),
        }
    }

    /// Leaves the answer and the stand-in for the library; `false` when the client has gone before.
    async fn wait_for_answer(
        &self,
        LongPoll { response, version, keeps_alive }: LongPoll,
        stream: &mut ClientStream,
        closing: &CancellationToken,
    ) -> bool {
        let Ok(response) = tokio::select! {
            biased;
            response = response => response,
            // Of a client that sends its next request already, no more is read until it is the turn of that.
            false = stream.has_more() => return false,
        };
        self.is_pipelining.store(stream.has_unread(), Relaxed);
        stream.put_back(stand_in(version, keeps_alive && !closing.is_cancelled()));
        *self.phase.lock() = LongPollPhase::Answered(Box::new(response));
        true
    }

    /// `false` when none will come.
    async fn wait_for_request(&self, stream: &mut ClientStream, closing: &CancellationToken) -> bool {
        if stream.has_unread() {
            // It began during the answer, and the time for its header begins now.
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
        if let LongPollPhase::Answered(response) = std::mem::take(&mut *phase) {
            *phase = LongPollPhase::Sending;
            return Box::pin(ready(Ok(*response)));
        }
        let is_plain_read = request.method() == Method::GET && request.body().is_end_stream();
        let is_long_poll = is_plain_read && request.uri().query().is_some_and(self.is_long_poll);
        if !is_long_poll || self.is_pipelining.load(Relaxed) {
            return self.service.call(request);
        }
        copy_out_of_buffer(&mut request);
        let (version, keeps_alive) = (request.version(), keeps_alive(&request));
        *phase = LongPollPhase::Received(LongPoll { response: self.service.call(request), version, keeps_alive });
        Box::pin(pending())
    }
}

/// The parts of a request point into the library's buffer, and whoever keeps one of them would keep all of it.
fn copy_out_of_buffer(request: &mut Request<Incoming>) {
    if let Ok(uri) = Uri::try_from(request.uri().to_string().as_str()) {
        *request.uri_mut() = uri;
    }
    for value in request.headers_mut().values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// Whether the connection stays open behind the answer (RFC 9112, section 9.3).
fn keeps_alive(request: &Request<Incoming>) -> bool {
    let has_option = |name: &str| {
        let values = request.headers().get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|option| option.trim().eq_ignore_ascii_case(name))
    };
    !has_option("close") && (request.version() != Version::HTTP_10 || has_option("keep-alive"))
}

/// A request whose answer the library frames in the same way.
fn stand_in(version: Version, keeps_alive: bool) -> &'static [u8] {
    match (version, keeps_alive) {
        (Version::HTTP_10, true) => b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        (Version::HTTP_10, false) => b"GET / HTTP/1.0\r\n\r\n",
        (_, true) => b"GET / HTTP/1.1\r\n\r\n",
        (_, false) => b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n",
    }
}
