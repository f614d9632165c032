//! Detects the peer's protocol from the first bytes of a new connection. These bytes are also the only proof that it
//! accepted the client certificate.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tribune_core::CallError;

use super::connect_error::ConnectError;
use crate::tls;

/// The peer's protocol, as detected from its first frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerProtocol {
    Undetermined,
    Http2,
    Other,
    Refused(ConnectError),
}

/// Bytes needed to identify the first frame: three for its length and one for its type.
const PREFACE_BYTES: usize = 4;
/// The frame that every HTTP/2 connection begins with.
const SETTINGS_FRAME: u8 = 4;
/// The first byte that a TLS node sends to a plaintext client. The next is the major version, always 3.
const TLS_ALERT: u8 = 21;
const TLS_WANTED: &str = "the peer uses TLS but this node does not: set ca_file to the CA of the peer's certificate, \
                          or, if that is meant only for HTTPS, move the peer's TLS keys to the block tls.https";

/// A stream whose first bytes are inspected.
pub(crate) struct ProtocolSniffer<T> {
    stream: T,
    head: Vec<u8>,
    protocol: watch::Sender<PeerProtocol>,
}

impl<T> ProtocolSniffer<T> {
    /// Wraps a stream and returns a channel that reports the detected protocol.
    pub(crate) fn new(stream: T) -> (Self, watch::Receiver<PeerProtocol>) {
        let (protocol, found) = watch::channel(PeerProtocol::Undetermined);
        (Self { stream, head: Vec::with_capacity(PREFACE_BYTES), protocol }, found)
    }

    fn sniff(&mut self, bytes: &[u8]) {
        if self.head.len() >= PREFACE_BYTES || bytes.is_empty() {
            return;
        }
        let missing = PREFACE_BYTES - self.head.len();
        self.head.extend_from_slice(&bytes[..bytes.len().min(missing)]);
        if self.head.len() == PREFACE_BYTES {
            let protocol = match self.head[..] {
                [TLS_ALERT, 3, ..] => PeerProtocol::Refused(CallError::Refused(TLS_WANTED.to_owned()).into()),
                [.., SETTINGS_FRAME] => PeerProtocol::Http2,
                _ => PeerProtocol::Other,
            };
            self.protocol.send_replace(protocol);
        }
    }

    fn note_error(&mut self, error: &io::Error) {
        if self.head.len() < PREFACE_BYTES && tls::error::tls_error(error).is_some() {
            self.protocol.send_replace(PeerProtocol::Refused(tls::error::handshake_error(error)));
        }
    }
}

impl<T: AsyncRead + Unpin> ProtocolSniffer<T> {
    /// Reads the peer's alert after a failed write. A peer that rejects the connection sends the reason and closes, so
    /// a write can fail while the reason is still unread.
    fn read_after_failed_write<R>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<R>>) -> Poll<io::Result<R>> {
        if matches!(polled, Poll::Ready(Err(_))) && self.head.len() < PREFACE_BYTES {
            let mut words = [0; PREFACE_BYTES];
            let _result = Pin::new(self).poll_read(cx, &mut ReadBuf::new(&mut words));
        }
        polled
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ProtocolSniffer<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        match &polled {
            Poll::Ready(Ok(())) => self.sniff(&buf.filled()[before..]),
            Poll::Ready(Err(error)) => self.note_error(error),
            Poll::Pending => {}
        }
        polled
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ProtocolSniffer<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.read_after_failed_write(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.read_after_failed_write(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.read_after_failed_write(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
