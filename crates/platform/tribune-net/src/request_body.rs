//! Incoming request bodies: charged to the client's memory budget and aborted if they arrive too slowly. Code that
//! collects one therefore needs only a size limit.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use crate::client_connection::ClientConnection;
use crate::client_write::ClientWrite;
use crate::memory::MemoryReservation;
use crate::stranger::{LARGE_BODY_BYTES_MAX, STRANGER_BODY_BYTES_MAX, StrangerConnection, StrangerTurn};

/// Minimum number of bytes that a body must deliver per [`AcceptorLimits::upload_interval`](crate::AcceptorLimits),
/// sized for the slowest links. A body that completes within the interval may be shorter.
pub const UPLOAD_BYTES_MIN: usize = 64 * 1024;

/// The most that one body is charged. It exceeds every limit on a collected body, so a longer one is an upload, which is
/// passed on or decoded while it arrives.
const CHARGED_BYTES_MAX: usize = 32 << 20;

/// Shorter frames are copied, because they would keep a read buffer alive that is many times their charge.
const COPIED_BYTES_MAX: usize = 4096;

/// A request body. Its errors distinguish a client that is too slow ([`ErrorKind::TimedOut`]), one over its memory
/// budget ([`ErrorKind::QuotaExceeded`]), one that sends too much without a token ([`ErrorKind::PermissionDenied`]), and
/// one that disconnected.
pub struct RequestBody {
    frames: Incoming,
    /// Held until the response is ready.
    memory: Arc<MemoryReservation>,
    interval: Duration,
    /// Set while waiting for data.
    timer: Option<Pin<Box<Sleep>>>,
    /// Bytes received in the current interval.
    bytes: usize,
    /// Set if the client had shown no valid token when the request began.
    stranger: Option<Arc<StrangerConnection>>,
    /// Set for a write, which a limit may end while it waits for this body.
    write: Option<ClientWrite>,
    total_bytes: usize,
    /// Whether the rest of a stranger's body is being discarded.
    is_refused: bool,
    may_contain_token: bool,
    large_body_turn: Option<StrangerTurn>,
}

impl RequestBody {
    pub(crate) fn new(
        frames: Incoming,
        memory: Arc<MemoryReservation>,
        interval: Duration,
        stranger: Option<Arc<StrangerConnection>>,
        write: Option<ClientWrite>,
    ) -> Self {
        Self {
            frames,
            memory,
            interval,
            timer: None,
            bytes: 0,
            stranger,
            write,
            total_bytes: 0,
            is_refused: false,
            may_contain_token: false,
            large_body_turn: None,
        }
    }

    /// Lets a stranger send a large body, for a protocol that has its token inside. Keep the result until that token has
    /// been checked, and call [`Self::require_token`] before acting on the request.
    #[must_use]
    pub fn with_token_inside(self) -> Self {
        Self { may_contain_token: true, ..self }
    }

    /// Fails if more has been read than a stranger may send, and the client has still shown no valid token.
    pub fn require_token(&self) -> io::Result<()> {
        if self.total_bytes > STRANGER_BODY_BYTES_MAX && self.stranger.as_ref().is_some_and(|it| it.is_limited()) {
            return Err(too_large_for_stranger());
        }
        Ok(())
    }

    /// Returns the connection on which this body arrives.
    pub fn connection(&self) -> ClientConnection {
        ClientConnection { memory: Arc::clone(self.memory.share()) }
    }

    /// Converts the body into a stream that may be idle and is not charged to the memory budget. The caller must limit
    /// both how much of it is buffered and how long it is idle.
    pub fn into_stream(self) -> Incoming {
        self.frames
    }

    fn receive(&mut self, frame: hyper::Result<Frame<Bytes>>) -> io::Result<Frame<Bytes>> {
        let frame =
            frame.map_err(|_| io::Error::new(ErrorKind::UnexpectedEof, "Request body ended before it was complete"))?;
        let length = frame.data_ref().map_or(0, Bytes::len);
        self.bytes += length;
        self.total_bytes += length;
        if !self.admit_from_stranger(length) {
            self.is_refused = true;
            return Err(too_large_for_stranger());
        }
        if self.total_bytes <= CHARGED_BYTES_MAX && !self.memory.try_grow(length) {
            metrics::counter!("tribune.http.memory_refused").increment(1);
            let text = "Your address has exceeded this server's per-client memory limit; retry after some of your requests \
                 complete";
            return Err(io::Error::new(ErrorKind::QuotaExceeded, text));
        }
        if length < COPIED_BYTES_MAX {
            return Ok(frame.map_data(|data| Bytes::copy_from_slice(&data)));
        }
        Ok(frame)
    }

    /// Returns whether the body is within the limits for strangers with its last `length` bytes, or they do not apply.
    fn admit_from_stranger(&mut self, length: usize) -> bool {
        let Some(stranger) = self.stranger.as_ref().filter(|it| it.is_limited()) else { return true };
        // The turn is taken early, because an HTTP/2 connection may have few bytes left.
        if self.may_contain_token && self.large_body_turn.is_none() && self.total_bytes > STRANGER_BODY_BYTES_MAX / 2 {
            self.large_body_turn = stranger.take_large_body_turn();
        }
        if self.large_body_turn.is_none() {
            return self.total_bytes <= STRANGER_BODY_BYTES_MAX;
        }
        stranger.note_consumed(length);
        self.total_bytes <= LARGE_BODY_BYTES_MAX
    }

    /// Resolves when too few bytes arrived in an interval.
    fn poll_too_slow(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.interval)));
        while timer.as_mut().poll(cx).is_ready() {
            if self.bytes < UPLOAD_BYTES_MIN {
                let text = format!(
                    "Request body arrives too slowly: send at least {} kB in {} seconds",
                    UPLOAD_BYTES_MIN / 1024,
                    self.interval.as_secs_f32()
                );
                return Poll::Ready(io::Error::new(ErrorKind::TimedOut, text));
            }
            self.bytes = 0;
            timer.as_mut().reset(Instant::now() + self.interval);
        }
        Poll::Pending
    }

    fn poll_within_limits(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if !self.is_refused {
            let frame = match Pin::new(&mut self.frames).poll_frame(cx) {
                Poll::Ready(frame) => frame.map(|frame| self.receive(frame)),
                Poll::Pending => return self.poll_too_slow(cx).map(|error| Some(Err(error))),
            };
            // HTTP/2 can end a request early, and a stranger's connection is not read for long.
            if !self.is_refused || self.stranger.as_ref().is_some_and(|it| it.speaks_http2()) {
                return Poll::Ready(frame);
            }
        }
        // Many HTTP/1 clients do not read the response until they have sent the whole request.
        while let Some(Ok(_)) = ready!(Pin::new(&mut self.frames).poll_frame(cx)) {}
        Poll::Ready(Some(Err(too_large_for_stranger())))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.write.as_ref().is_some_and(|write| !write.resume()) {
            return Poll::Pending;
        }
        let frame = self.poll_within_limits(cx);
        if let Some(write) = &self.write
            && frame.is_pending()
        {
            write.pause();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        !self.is_refused && self.frames.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.frames.size_hint()
    }
}

fn too_large_for_stranger() -> io::Error {
    let kilobytes = STRANGER_BODY_BYTES_MAX / 1024;
    let text = format!("Permission denied: a request body of more than {kilobytes} kB needs a valid token");
    io::Error::new(ErrorKind::PermissionDenied, text)
}
