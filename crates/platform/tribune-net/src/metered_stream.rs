//! Charges a caller for the stream table of its HTTP/2 connection, which no request or response accounts for.
//!
//! h2 keeps reading while it cannot write, and responds to some requests by itself. A stream that the peer has reset no
//! longer counts as concurrent, but stays in the queue for the socket or for the flow-control window until that queue
//! moves. The table never shrinks either. h2 reports none of this, so it is derived from the frames: both queues are
//! served in order, so a frame that is written for one stream shows that the streams before it have had their turn.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::client_stream::HTTP2_PREFACE;
use crate::connection_service::ConnectionService;
use crate::limits::AcceptorLimits;
use crate::memory::MemoryReservation;
use crate::refusal_log::report_excess;

/// Approximate size of an entry in the stream table.
const SLOT_BYTES: usize = 512;
/// Maximum number of entries by which the table may grow beyond the budget, for a burst of requests that get a 429.
const OVERDRAFT_SLOTS_MAX: usize = 2048;

/// What each frame costs a stranger besides its length: about its entry in a queue of h2.
const FRAME_BYTES: usize = 256;
/// Maximum size of one read from a stranger, which bounds the frames by which it can overshoot its limit.
const STRANGER_READ_BYTES_MAX: usize = 2048;

/// The layout of a frame (RFC 9113, 4.1).
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// The stream under the server side of an HTTP/2 connection. It fails if the peer ignores its limits.
pub(crate) struct MeteredStream<'a, T> {
    stream: T,
    service: &'a ConnectionService,
    incoming: FrameScanner,
    outgoing: FrameScanner,
    /// The streams that may be queued for the socket.
    awaiting_headers: VecDeque<u32>,
    /// The streams that may be queued for the flow-control window.
    awaiting_data: VecDeque<u32>,
    /// The largest size that the table has had.
    slots: usize,
    memory: MemoryReservation,
    overdraft_slots: usize,
    overdraft_slots_max: usize,
    requests: u64,
    requests_max: u64,
    received_bytes: u64,
    received_bytes_max: u64,
}

/// Finds the frame headers in one direction of a connection.
#[derive(Default)]
struct FrameScanner {
    head: [u8; HEAD_BYTES],
    filled: usize,
    /// Bytes before the next header.
    skipped: usize,
}

struct FrameHead {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl<'a, T> MeteredStream<'a, T> {
    pub(crate) fn new(stream: T, service: &'a ConnectionService, limits: &AcceptorLimits) -> Self {
        Self {
            stream,
            service,
            incoming: FrameScanner { skipped: HTTP2_PREFACE.len(), ..FrameScanner::default() },
            outgoing: FrameScanner::default(),
            awaiting_headers: VecDeque::new(),
            awaiting_data: VecDeque::new(),
            slots: 0,
            memory: service.memory.reserve(0),
            overdraft_slots: 0,
            overdraft_slots_max: OVERDRAFT_SLOTS_MAX.min(2 * limits.http2_streams_max as usize),
            requests: 0,
            requests_max: limits.http2_requests_max,
            received_bytes: 0,
            received_bytes_max: limits.http2_received_bytes_max,
        }
    }

    /// Accounts for received bytes before h2 sees them. Returns the reason if the connection must close.
    fn note_received(&mut self, mut bytes: &[u8]) -> Result<(), &'static str> {
        self.received_bytes += bytes.len() as u64;
        let mut cost = bytes.len();
        while let Some(frame) = self.incoming.next_frame(&mut bytes) {
            cost += FRAME_BYTES;
            if frame.kind == HEADERS {
                self.requests += 1;
                self.awaiting_headers.push_back(frame.stream);
            }
        }
        if let Some(stranger) = &self.service.stranger {
            stranger.note_received(cost);
        }
        if self.requests > self.requests_max || self.received_bytes > self.received_bytes_max {
            return Err("closed its connection, which sent too much without a certificate");
        }

        let queued = self.awaiting_headers.len() + self.awaiting_data.len();
        let added = queued.max(self.service.activity.open_streams()).saturating_sub(self.slots);
        if added == 0 {
            return Ok(());
        }
        if self.service.memory.has_room(added * SLOT_BYTES) {
            self.overdraft_slots = 0;
        } else {
            self.overdraft_slots += added;
        }
        if self.overdraft_slots > self.overdraft_slots_max {
            return Err("closed its connection, which kept opening streams at the memory limit");
        }
        self.slots += added;
        self.memory.grow(added * SLOT_BYTES);
        Ok(())
    }

    fn note_sent(&mut self, mut bytes: &[u8]) {
        while let Some(frame) = self.outgoing.next_frame(&mut bytes) {
            if frame.kind == HEADERS {
                remove_up_to(&mut self.awaiting_headers, frame.stream);
                if frame.flags & END_STREAM == 0 {
                    self.awaiting_data.push_back(frame.stream);
                }
            } else if frame.kind == DATA && frame.length > 0 {
                remove_up_to(&mut self.awaiting_data, frame.stream);
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for MeteredStream<'_, T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Some(stranger) = self.service.stranger.as_ref().filter(|stranger| stranger.is_limited()) {
            ready!(stranger.poll_readable(cx));
            let length = buffer.remaining().min(STRANGER_READ_BYTES_MAX);
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(length));
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
            let received = part.filled().len();
            buffer.advance(received);
        } else {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        }
        if let Err(reason) = self.note_received(&buffer.filled()[before..]) {
            report_excess(self.service.client.0, self.service.identity.as_ref(), reason);
            buffer.set_filled(before);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::QuotaExceeded, reason)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for MeteredStream<'_, T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.note_sent(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        chunks: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, chunks))?;
        let mut left = written;
        for chunk in chunks {
            let length = chunk.len().min(left);
            self.note_sent(&chunk[..length]);
            left -= length;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl FrameScanner {
    /// Consumes `bytes` up to the end of the next header. Returns `None` once they are used up.
    fn next_frame(&mut self, bytes: &mut &[u8]) -> Option<FrameHead> {
        let skipped = self.skipped.min(bytes.len());
        let taken = (HEAD_BYTES - self.filled).min(bytes.len() - skipped);
        self.head[self.filled..self.filled + taken].copy_from_slice(&bytes[skipped..skipped + taken]);
        self.skipped -= skipped;
        self.filled += taken;
        *bytes = &bytes[skipped + taken..];
        if self.filled < HEAD_BYTES {
            return None;
        }

        let [high, middle, low, kind, flags, stream @ ..] = self.head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        self.filled = 0;
        self.skipped = length;
        Some(FrameHead { length, kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) })
    }
}

fn remove_up_to(queue: &mut VecDeque<u32>, stream: u32) {
    while queue.front().is_some_and(|first| *first <= stream) {
        queue.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use super::*;
    use crate::connection_activity::ConnectionActivity;
    use crate::connection_service::{ClientAddress, SharedHandler};
    use crate::memory::MemoryShare;
    use crate::request_body::RequestBody;
    use crate::request_id_header::RequestIdPolicy;

    const REQUESTS: u32 = 2000;

    fn frame(kind: u8, flags: u8, stream: u32) -> Vec<u8> {
        let mut frame = vec![0, 0, 2, kind, flags];
        frame.extend(stream.to_be_bytes());
        frame.extend([HEADERS; 2]);
        frame
    }

    fn service() -> ConnectionService {
        let respond = |_: http::Request<RequestBody>| async { Ok::<_, Infallible>(http::Response::new(String::new())) };
        ConnectionService {
            handler: SharedHandler::new(tower::service_fn(respond)),
            client: ClientAddress([127, 0, 0, 1].into()),
            identity: None,
            host_key: None,
            clear_text: None,
            activity: ConnectionActivity::new(),
            memory: MemoryShare::new(100 * SLOT_BYTES).part(0),
            stranger: None,
            tokens: None,
            upload_interval: Duration::ZERO,
            request_ids: RequestIdPolicy::Inherit,
        }
    }

    /// Returns how many requests fit a budget of 100 slots if frames of these kinds and flags are written for each.
    fn accepted_requests(written: &[(u8, u8)]) -> u32 {
        let service = service();
        let mut metered = MeteredStream::new((), &service, &AcceptorLimits::new(""));
        metered.note_received(HTTP2_PREFACE).unwrap();
        for number in 0..REQUESTS {
            let stream = 2 * number + 1;
            let request = frame(HEADERS, END_STREAM, stream);
            if request.chunks(1 + number as usize % 11).any(|piece| metered.note_received(piece).is_err()) {
                return number;
            }
            for (kind, flags) in written {
                metered.note_sent(&frame(*kind, *flags, stream));
            }
        }
        REQUESTS
    }

    #[test]
    fn control_frames_use_up_the_allowance_of_a_caller_without_a_certificate() {
        const PING: u8 = 6;
        let service = service();
        let accepts = |limits: &AcceptorLimits, pings: usize| {
            let mut metered = MeteredStream::new((), &service, limits);
            metered.note_received(HTTP2_PREFACE).unwrap();
            (0..pings).all(|_| metered.note_received(&frame(PING, 0, 0)).is_ok())
        };
        let limits = AcceptorLimits::for_nodes();
        assert!(accepts(&limits, 20_000));
        assert!(accepts(&limits.for_uncertified(), 100));
        assert!(!accepts(&limits.for_uncertified(), 20_000));
    }

    #[test]
    fn streams_count_until_their_queue_has_moved() {
        assert_eq!(accepted_requests(&[]), 600, "the socket is blocked");
        assert_eq!(accepted_requests(&[(HEADERS, 0)]), 600, "the window is closed");
        assert_eq!(accepted_requests(&[(HEADERS, END_STREAM)]), REQUESTS);
        assert_eq!(accepted_requests(&[(HEADERS, 0), (DATA, END_STREAM)]), REQUESTS);
    }
}
