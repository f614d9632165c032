//! Records when a connection last received bytes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The time of the last read from the streams that it tracks. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadClock(Arc<Mutex<Option<Instant>>>);

impl ReadClock {
    /// Returns when a byte last arrived, or `None` if none has.
    pub(crate) fn last_read(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Wraps a stream so that its reads are recorded.
    pub(crate) fn track<T>(&self, stream: T) -> ClockedStream<T> {
        ClockedStream { stream, clock: self.clone() }
    }
}

/// A stream that records its reads in a [`ReadClock`].
pub(crate) struct ClockedStream<T> {
    stream: T,
    clock: ReadClock,
}

impl<T: AsyncRead + Unpin> AsyncRead for ClockedStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            *self.clock.0.lock() = Some(Instant::now());
        }
        polled
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ClockedStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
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
