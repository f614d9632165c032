//! The client byte stream passed to hyper. It records activity and escapes request lines. Bytes can be read ahead and
//! put back, so that a waiting connection needs no buffer.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

use crate::call::IoStream;
use crate::connection_activity::ConnectionActivity;
use crate::request_line::RequestLineEscaper;

/// The HTTP/2 client connection preface.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Longer than the headers of most requests.
const READ_AHEAD_BYTES: usize = 4096;

/// Bytes read per unit of Tokio's 128-unit task budget, which is therefore exhausted after 32 kB.
const BUDGET_UNIT_BYTES: usize = 256;

/// The stream of a client, with or without TLS.
pub(crate) struct ClientStream {
    stream: Box<dyn IoStream>,
    activity: Arc<ConnectionActivity>,
    escaper: RequestLineEscaper,
    /// Bytes that are already escaped but not yet consumed.
    unread: Bytes,
}

impl ClientStream {
    pub(crate) fn new(stream: Box<dyn IoStream>, activity: Arc<ConnectionActivity>) -> Self {
        Self { stream, activity, escaper: RequestLineEscaper::default(), unread: Bytes::new() }
    }

    /// Returns whether the client sent the HTTP/2 preface. The inspected bytes remain readable.
    pub(crate) async fn speaks_http2(&mut self) -> io::Result<bool> {
        while self.unread.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&self.unread) {
            if poll_fn(|cx| self.poll_read_ahead(cx)).await? == 0 {
                break;
            }
        }
        Ok(self.unread.starts_with(HTTP2_PREFACE))
    }

    /// Whether something was read ahead or put back.
    pub(crate) fn has_unread(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Waits until data is available. Returns `false` if the client disconnected.
    pub(crate) async fn has_more(&mut self) -> bool {
        self.has_unread() || matches!(poll_fn(|cx| self.poll_read_ahead(cx)).await, Ok(1..))
    }

    /// Prepends bytes to the stream without escaping them.
    pub(crate) fn put_back(&mut self, bytes: &[u8]) {
        self.unread = [bytes, &self.unread].concat().into();
    }

    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut room = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut room);
        let escaped = ready!(self.poll_receive(cx, &mut buffer))?;
        self.unread = [&self.unread, escaped.as_deref().unwrap_or(buffer.filled())].concat().into();
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Reads from the client. Returns replacement bytes if the data needs escaping.
    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let received = &buffer.filled()[before..];
        if !received.is_empty() {
            self.activity.note_read();
            spend_task_budget(received.len());
        }
        Poll::Ready(Ok(self.escaper.escape(received)))
    }

    fn writer(&mut self) -> Pin<&mut dyn IoStream> {
        self.activity.note_write();
        Pin::new(&mut *self.stream)
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let before = buffer.filled().len();
            let Some(escaped) = ready!(self.poll_receive(cx, buffer))? else { return Poll::Ready(Ok(())) };
            buffer.set_filled(before);
            self.unread = escaped.into();
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        chunks: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, chunks)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx).map_ok(|()| self.activity.note_flush())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

/// Charges the task's budget by bytes read, so that it yields early. Tokio counts only read calls, so a task that reads
/// megabytes at a time would block others for milliseconds.
fn spend_task_budget(bytes: usize) {
    // If the budget is exhausted, the next read notices and wakes the task.
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..bytes / BUDGET_UNIT_BYTES {
        match coop::poll_proceed(&mut cx) {
            Poll::Ready(unit) => unit.made_progress(),
            Poll::Pending => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    const RAW_REQUEST: &str = "GET /a?b=\"1\" HTTP/1.1\r\nContent-Length: 0\r\n\r\n";

    #[tokio::test]
    async fn protocol_detection_replays_consumed_bytes() {
        const HTTP2: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nmore";
        for (sent, is_http2) in [(RAW_REQUEST, false), (HTTP2, true), ("PRI * HTTP/1.1\r\n\r\n", false), ("PRI", false)]
        {
            for length in 0..=sent.len() {
                let (first, rest) = sent.as_bytes().split_at(length);
                let chunks = tokio::io::join(first.chain(rest), tokio::io::sink());
                let mut stream = ClientStream::new(Box::new(chunks), ConnectionActivity::new());
                assert_eq!(stream.speaks_http2().await.unwrap(), is_http2, "{sent:?} after {length}");
                let mut read = Vec::new();
                stream.read_to_end(&mut read).await.unwrap();
                assert_eq!(String::from_utf8_lossy(&read), sent.replace('"', "%22"), "after {length}");
            }
        }
    }
}
