//! A hand-written HTTP client that does what no library would: leaves requests unfinished, and responses unread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::http::Request;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
pub(crate) const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
pub(crate) const ACKNOWLEDGED: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The largest frame size that every server accepts.
const FRAME_BYTES_MAX: usize = 16_384;
/// Time after which a server that does not read is taken to have stopped.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);

/// The protocol of a [`RawConnection`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 without TLS.
    Http2,
}

/// The progress of the responses on a [`RawConnection`].
#[derive(Debug, Clone, Copy)]
pub struct PolledResponses {
    /// The number of responses that have begun to arrive.
    pub count: usize,
    /// Whether the server has closed the connection.
    pub is_closed: bool,
}

impl PolledResponses {
    /// Returns whether the server has neither responded nor closed the connection.
    pub fn is_pending(self) -> bool {
        self.count == 0 && !self.is_closed
    }
}

/// A connection whose writes never fail, because a server may stop reading or close it at any time.
pub struct RawConnection {
    stream: TcpStream,
    version: HttpVersion,
    next_stream: u32,
    is_stalled: bool,
    received: Vec<u8>,
}

impl RawConnection {
    /// Connects from a loopback address.
    pub fn open(from: Ipv4Addr, to: SocketAddr, version: HttpVersion) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((from, 0)).into())?;
        socket.connect(&to.into())?;
        socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
        socket.set_tcp_nodelay(true)?;
        let stream = socket.into();
        let mut connection = Self { stream, version, next_stream: 1, is_stalled: false, received: Vec::new() };
        if version == HttpVersion::Http2 {
            // The server's larger window applies once its settings are acknowledged, which needs no reading.
            connection.write(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, ACKNOWLEDGED, 0, &[])].concat());
        }
        Ok(connection)
    }

    /// Sends a request. Over HTTP/2, the bodies of one connection must fit the server's window of 1 MiB.
    pub fn send(&mut self, request: &Request) {
        let bytes = self.encode(request);
        self.write(&bytes);
    }

    /// Sends a request without its last byte, which belongs to the body if there is one.
    pub fn send_unfinished(&mut self, request: &Request) {
        let bytes = self.encode(request);
        self.write(&bytes[..bytes.len() - 1]);
    }

    /// Sends the header of an HTTP/2 request, and then a body of single bytes, each between frames that have no meaning.
    /// A server that does not copy such a byte keeps its whole read buffer.
    pub fn send_scattered(&mut self, request: &Request, bytes: usize) {
        const UNKNOWN_KIND: u8 = 0x7f;
        let stream = self.next_stream;
        self.next_stream += 2;
        self.write(&header_frames(stream, request, false));
        let piece = [frame(DATA, 0, stream, b" "), frame(UNKNOWN_KIND, 0, 0, &[0; FRAME_BYTES_MAX])].concat();
        for _ in 0..bytes {
            self.write(&piece);
        }
    }

    /// Sends many copies of an HTTP/2 request whose header fits one frame. Unless it is a `GET`, its body never arrives.
    pub fn open_streams(&mut self, request: &Request, count: u32) {
        const STREAM_ID: std::ops::Range<usize> = 5..9;
        let mut header = header_frames(0, request, request.method == "GET");
        let mut bytes = Vec::new();
        for _ in 0..count {
            header[STREAM_ID].copy_from_slice(&self.next_stream.to_be_bytes());
            self.next_stream += 2;
            bytes.extend_from_slice(&header);
        }
        self.write(&bytes);
    }

    /// Returns how many responses have begun to arrive, and whether the server has closed the connection. Does not wait.
    pub fn poll_responses(&mut self) -> PolledResponses {
        let read = self.stream.set_nonblocking(true).and_then(|()| self.stream.read_to_end(&mut self.received));
        let is_closed = !read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        let _blocking = self.stream.set_nonblocking(false);
        if self.version == HttpVersion::Http1 {
            return PolledResponses { count: usize::from(!self.received.is_empty()), is_closed };
        }
        let mut responses = 0;
        let mut rest = &self.received[..];
        while let [high, middle, low, kind, ..] = *rest {
            responses += usize::from(kind == HEADERS);
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            rest = rest.get(9 + length..).unwrap_or_default();
        }
        PolledResponses { count: responses, is_closed }
    }

    /// Returns what [`Self::poll_responses`] has read. HTTP/2 compresses the headers, but not the bodies.
    pub fn received_text(&self) -> String {
        String::from_utf8_lossy(&self.received).into_owned()
    }

    fn encode(&mut self, request: &Request) -> Vec<u8> {
        if self.version == HttpVersion::Http1 {
            return request.bytes();
        }
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut bytes = header_frames(stream, request, request.body.is_empty());
        let mut parts = request.body.chunks(FRAME_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            bytes.extend(frame(DATA, if parts.peek().is_none() { END_STREAM } else { 0 }, stream, part));
        }
        bytes
    }

    fn write(&mut self, bytes: &[u8]) {
        // After a partial write, anything else would be garbage.
        self.is_stalled = self.is_stalled || self.stream.write_all(bytes).is_err();
    }
}

/// Encodes the header of a request without compression.
pub(crate) fn header_frames(stream: u32, request: &Request, ends_stream: bool) -> Vec<u8> {
    let pseudo =
        [(":method", &*request.method), (":scheme", "http"), (":path", &request.target), (":authority", "localhost")];
    let fields = request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut block = Vec::new();
    for (name, value) in pseudo.into_iter().chain(fields) {
        block.push(0);
        push_text(&mut block, name.to_lowercase().as_bytes());
        push_text(&mut block, value.as_bytes());
    }

    let mut frames = Vec::new();
    let parts: Vec<_> = block.chunks(FRAME_BYTES_MAX).collect();
    for (number, part) in parts.iter().enumerate() {
        let kind = if number == 0 { HEADERS } else { CONTINUATION };
        let first = if number == 0 && ends_stream { END_STREAM } else { 0 };
        let last = if number + 1 == parts.len() { END_HEADERS } else { 0 };
        frames.extend(frame(kind, first | last, stream, part));
    }
    frames
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    let mut frame = vec![length[1], length[2], length[3], kind, flags];
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// Appends an HPACK string: the length in 7-bit groups, then the raw bytes.
fn push_text(block: &mut Vec<u8>, text: &[u8]) {
    const PREFIX_MAX: usize = 127;
    match text.len().checked_sub(PREFIX_MAX) {
        None => block.push(text.len() as u8),
        Some(mut rest) => {
            block.push(PREFIX_MAX as u8);
            while rest >= 128 {
                block.push((rest % 128) as u8 | 128);
                rest /= 128;
            }
            block.push(rest as u8);
        }
    }
    block.extend_from_slice(text);
}
