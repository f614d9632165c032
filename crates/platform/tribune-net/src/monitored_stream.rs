//! Failure detection for both ends of an HTTP/2 connection between nodes.
//!
//! The connection sends the pings, but they have no timeout: on a slow link, they or their responses wait behind data.
//! Instead, the stream fails when no byte arrives. A node that sends a large body would receive nothing for seconds, so
//! the receiver acknowledges bulk data with an empty frame.
//!
//! A client agent does not ping while it has no request in flight. It then only listens for the pings of its peer.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

use crate::call::{IoStream, KeepAlive, grace_after};
use crate::limits::NODE_PING_INTERVAL;
use crate::request_counter::RequestCounter;

/// The ping timeout for hyper, which cannot be disabled.
pub(crate) const NO_PING_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Time for which a connection that sends no pings waits for one from its peer. Closing it loses no request.
const IDLE_SILENCE_MAX: Duration = NODE_PING_INTERVAL.saturating_add(Duration::from_secs(5));

/// An empty frame of an unassigned type, which the peer discards (RFC 9113, 5.5).
const ACK_FRAME: &[u8] = &[0, 0, 0, 0xf0, 0, 0, 0, 0, 0];
/// Bytes that may arrive without any being sent. Ordinary requests and responses are smaller.
const ACK_AFTER_BYTES: usize = 4096;
/// Minimum time between two acknowledgments, well below the shortest silence limit.
const ACK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of bytes that are read while a write is blocked.
const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;

/// The stream under an HTTP/2 connection. It fails with [`io::ErrorKind::TimedOut`] once the peer is silent.
pub(crate) struct MonitoredStream<T> {
    stream: T,
    keep_alive: KeepAlive,
    /// The requests of a connection that is pinged only while it has some.
    requests: Option<Arc<RequestCounter>>,
    /// `None` at the serving end, where hyper times the pings.
    ping_due: Option<Arc<Notify>>,
    last_read: Instant,
    timer: Pin<Box<Sleep>>,
    stage: SilenceStage,
    unread: BytesMut,
    /// Bytes received since the last write.
    unacknowledged: usize,
    next_ack: Instant,
    /// The rest of an acknowledgment, which must be written before anything else.
    unsent: &'static [u8],
}

/// What the timer is waiting for.
enum SilenceStage {
    Ping,
    /// A ping from the peer, or a new request.
    Idle,
    /// The first ping after an idle period. It is sent even if the request is cancelled right away.
    FirstPing,
    Response,
    Grace,
}

impl<T: IoStream> MonitoredStream<T> {
    /// Wraps the stream of a connection that pings after `keep_alive.interval`.
    pub(crate) fn new(stream: T, keep_alive: KeepAlive) -> Self {
        Self {
            stream,
            keep_alive,
            requests: None,
            ping_due: None,
            last_read: Instant::now(),
            timer: Box::pin(sleep(keep_alive.interval)),
            stage: SilenceStage::Ping,
            unread: BytesMut::new(),
            unacknowledged: 0,
            next_ack: Instant::now(),
            unsent: &[],
        }
    }

    /// Expects no response to a ping while `requests`, if given, has none in flight.
    pub(crate) fn pinging_only_during(self, requests: Option<Arc<RequestCounter>>) -> Self {
        Self { requests, ..self }
    }

    /// Returns a signal that is notified whenever the connection must send a ping.
    pub(crate) fn watch_pings(&mut self) -> Arc<Notify> {
        Arc::clone(self.ping_due.get_or_insert_default())
    }

    fn is_pinging(&self) -> bool {
        self.requests.as_ref().is_none_or(|requests| requests.is_busy())
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, buffer)?.is_pending() {
            return self.poll_silence(cx).map(Err);
        }
        if buffer.filled().len() > before {
            self.unacknowledged += buffer.filled().len() - before;
            self.last_read = Instant::now();
            if !matches!(std::mem::replace(&mut self.stage, SilenceStage::Ping), SilenceStage::Ping) {
                self.timer.as_mut().reset(self.last_read + self.keep_alive.interval);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Each stage starts when the previous one is noticed, so that a pause of this node is not held against the peer.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if matches!(self.stage, SilenceStage::Idle) && self.is_pinging() {
            self.stage = SilenceStage::FirstPing;
            self.timer.as_mut().reset(Instant::now() + self.keep_alive.interval);
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let now = Instant::now();
            let ping_at = self.last_read + self.keep_alive.interval;
            let (stage, until) = match self.stage {
                SilenceStage::Ping if now < ping_at => (SilenceStage::Ping, ping_at),
                SilenceStage::Ping if !self.is_pinging() => (SilenceStage::Idle, now + IDLE_SILENCE_MAX),
                SilenceStage::Ping | SilenceStage::FirstPing => {
                    if let Some(ping_due) = &self.ping_due {
                        ping_due.notify_one();
                    }
                    (SilenceStage::Response, now + self.keep_alive.timeout)
                }
                SilenceStage::Response => {
                    (SilenceStage::Grace, now + grace_after(self.timer.deadline()).unwrap_or_default())
                }
                SilenceStage::Grace | SilenceStage::Idle => {
                    return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the peer stopped responding"));
                }
            };
            self.stage = stage;
            self.timer.as_mut().reset(until);
        }
    }

    /// Keeps reading while a write is blocked. h2 does not if it has a ping to send, which would look like silence.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let mut room = [0; 4096];
        while self.unread.len() < READ_AHEAD_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut room);
            match ready!(self.poll_receive(cx, &mut buffer)) {
                Err(error) => return Poll::Ready(error),
                Ok(()) if buffer.filled().is_empty() => break,
                Ok(()) => self.unread.extend_from_slice(buffer.filled()),
            }
            // h2 may be waiting for these bytes.
            cx.waker().wake_by_ref();
        }
        self.poll_silence(cx)
    }

    fn poll_ack(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = &self.unsent[written..],
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Runs an operation on the writing half, after any acknowledgment.
    fn poll_send<R>(
        &mut self,
        cx: &mut Context<'_>,
        send: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if self.poll_ack(cx)?.is_ready()
            && let Poll::Ready(sent) = send(Pin::new(&mut self.stream), cx)
        {
            return Poll::Ready(sent);
        }
        self.poll_read_ahead(cx).map(Err)
    }
}

impl<T: IoStream> AsyncRead for MonitoredStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return self.poll_receive(cx, buffer);
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..length]);
        self.unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<T: IoStream> AsyncWrite for MonitoredStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.unacknowledged = 0;
        self.poll_send(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        chunks: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.unacknowledged = 0;
        self.poll_send(cx, |stream, cx| stream.poll_write_vectored(cx, chunks))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// h2 flushes after each round of reads, and only when it has written whole frames, so a frame can be added here.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unacknowledged >= ACK_AFTER_BYTES && self.last_read >= self.next_ack && self.unsent.is_empty() {
            self.unacknowledged = 0;
            self.next_ack = self.last_read + ACK_INTERVAL;
            self.unsent = ACK_FRAME;
        }
        self.poll_send(cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx, |stream, cx| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_fails_only_once_the_peer_is_silent() {
        let (near, mut far) = duplex(16);
        let mut stream = MonitoredStream::new(near, KeepAlive::NODES);
        let started = Instant::now();
        let write = async { (stream.write_all(&[0; 32]).await.unwrap_err().kind(), started.elapsed().as_secs()) };
        let respond = async {
            for byte in 0..4 {
                sleep(Duration::from_secs(5)).await;
                far.write_u8(byte).await.unwrap();
            }
        };
        assert_eq!(tokio::join!(write, respond).0, (io::ErrorKind::TimedOut, 26));
        assert_eq!(stream.read_u32().await.unwrap().to_be_bytes(), [0, 1, 2, 3]);
    }

    /// Returns the second in which a silent peer is detected if a request is in flight during these seconds.
    async fn detection_time(request: Option<std::ops::Range<u64>>) -> u64 {
        let (near, _far) = duplex(16);
        let requests = Arc::new(RequestCounter::new());
        let mut stream = MonitoredStream::new(near, KeepAlive::NODES).pinging_only_during(Some(Arc::clone(&requests)));
        let started = Instant::now();
        for second in 0..60 {
            let is_in_flight = request.as_ref().is_some_and(|seconds| seconds.contains(&second));
            let _request = is_in_flight.then(|| requests.start_request());
            if tokio::time::timeout(Duration::from_secs(1), stream.read_u8()).await.is_ok() {
                break;
            }
        }
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_on_a_quiet_connection_detects_silence_within_six_seconds() {
        assert_eq!(detection_time(Some(0..60)).await, 6);
        assert_eq!(detection_time(Some(5..60)).await, 11);
        assert_eq!(detection_time(Some(5..6)).await, 11, "a cancelled request");
        assert_eq!(detection_time(Some(16..60)).await, 22, "the limit for idle connections no longer applies");
        assert_eq!(detection_time(None).await, 17);
    }
}
