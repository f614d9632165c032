//! A minimal HTTP/1.1 keep-alive client.
//!
//! A general-purpose client would use more CPU time per request than the servers under test, so on two cores the load
//! generator would be the bottleneck. Supports only what the two servers send: `Content-Length` and chunked bodies.

use std::net::SocketAddr;
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use memchr::memmem::find;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum response size. No benchmark needs more, so a larger response means that the server is broken.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The secret of the token that requests carry.
pub(crate) const TOKEN: &str = "62656e63-6862-4e63-8862-000000000002";

/// A response with its complete, de-chunked body.
#[derive(Debug, Clone)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The `X-Consul-Index` header, if present.
    pub(crate) index: Option<u64>,
    pub(crate) body: Vec<u8>,
}

/// An open connection to one server.
pub(crate) struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

struct Head {
    length: usize,
    status: u16,
    index: Option<u64>,
    content_length: Option<usize>,
    chunked: bool,
}

/// Encodes a request so that it can be sent many times. Servers without ACLs ignore its token.
pub(crate) fn request(method: &str, path: &str, body: &str) -> Bytes {
    with_token(TOKEN, method, path, body)
}

/// Encodes a request with the given token.
pub(crate) fn with_token(token: &str, method: &str, path: &str, body: &str) -> Bytes {
    with_header(("X-Consul-Token", token), method, path, body)
}

/// Encodes a request with one header of the caller's choice, and so without a token unless it is that header.
pub(crate) fn with_header((name, value): (&str, &str), method: &str, path: &str, body: &str) -> Bytes {
    let length = body.len();
    let headers = format!("Host: localhost\r\n{name}: {value}\r\nContent-Length: {length}");
    Bytes::from(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}"))
}

impl Response {
    /// Fails unless the status is 200.
    pub(crate) fn successful(self) -> Result<Self> {
        ensure!(self.status == 200, "status {}: {:.200}", self.status, String::from_utf8_lossy(&self.body));
        Ok(self)
    }
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("failed to connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, buffer: Vec::with_capacity(1024) })
    }

    /// Sends one request and reads its response.
    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<Response> {
        self.stream.write_all(request).await?;
        let head = self.head().await?;
        Ok(Response { status: head.status, index: head.index, body: self.body(&head).await? })
    }

    /// Like `send`, but keeps all response headers so that the response can be replayed.
    pub(crate) async fn record(&mut self, request: &[u8]) -> Result<hyper::Response<Bytes>> {
        self.stream.write_all(request).await?;
        let head = self.head().await?;
        let fields = std::str::from_utf8(&self.buffer[..head.length])?.lines().filter_map(|line| line.split_once(": "));
        let response = fields.fold(hyper::Response::builder(), |response, (name, value)| response.header(name, value));
        Ok(response.status(head.status).body(self.body(&head).await?.into())?)
    }

    /// Sends a request whose response does not end. Its body is then read with [`Connection::next_chunk`].
    pub(crate) async fn open_stream(&mut self, request: &[u8]) -> Result<()> {
        self.stream.write_all(request).await?;
        let head = self.head().await?;
        ensure!(head.status == 200 && head.chunked, "status {} instead of a stream", head.status);
        self.buffer.drain(..head.length);
        Ok(())
    }

    /// Waits for the next part of a stream. Fails at its end.
    pub(crate) async fn next_chunk(&mut self) -> Result<Vec<u8>> {
        let data = self.chunk_at(0).await?;
        ensure!(!data.is_empty(), "the stream has ended");
        let chunk = self.buffer[data.clone()].to_vec();
        self.buffer.drain(..data.end + 2);
        Ok(chunk)
    }

    async fn body(&mut self, head: &Head) -> Result<Vec<u8>> {
        if head.chunked { self.chunks(head.length).await } else { self.sized(head).await }
    }

    async fn head(&mut self) -> Result<Head> {
        loop {
            if let Some(length) = find(&self.buffer, b"\r\n\r\n") {
                return parse_head(&self.buffer[..length], length + 4);
            }
            self.more().await?;
        }
    }

    async fn sized(&mut self, head: &Head) -> Result<Vec<u8>> {
        let end = head.length + head.content_length.unwrap_or(0);
        while self.buffer.len() < end {
            self.more().await?;
        }
        let body = self.buffer[head.length..end].to_vec();
        self.buffer.drain(..end);
        Ok(body)
    }

    async fn chunks(&mut self, start: usize) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        let mut at = start;
        loop {
            let data = self.chunk_at(at).await?;
            at = data.end + 2;
            if data.is_empty() {
                self.buffer.drain(..at);
                return Ok(body);
            }
            body.extend_from_slice(&self.buffer[data]);
        }
    }

    /// Buffers the chunk that starts at `at` with the line break after it, and returns the position of its data.
    async fn chunk_at(&mut self, at: usize) -> Result<Range<usize>> {
        let line = loop {
            match find(&self.buffer[at..], b"\r\n") {
                Some(line) => break line,
                None => self.more().await?,
            }
        };
        let size = std::str::from_utf8(&self.buffer[at..at + line])?;
        let size = usize::from_str_radix(size.trim(), 16).context("invalid chunk size")?;
        let from = at + line + 2;
        while self.buffer.len() < from + size + 2 {
            self.more().await?;
        }
        Ok(from..from + size)
    }

    async fn more(&mut self) -> Result<()> {
        if self.buffer.len() > RESPONSE_BYTES_MAX {
            bail!("response larger than {RESPONSE_BYTES_MAX} bytes");
        }
        self.buffer.reserve(4096);
        if self.stream.read_buf(&mut self.buffer).await? == 0 {
            bail!("the server closed the connection");
        }
        Ok(())
    }
}

fn parse_head(head: &[u8], length: usize) -> Result<Head> {
    let text = std::str::from_utf8(head).context("response head is not valid UTF-8")?;
    let mut lines = text.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).context("no status line")?.parse()?;
    let mut parsed = Head { length, status, index: None, content_length: None, chunked: false };
    for line in lines {
        let Some((name, value)) = line.split_once(':') else { continue };
        let value = value.trim();
        if name.eq_ignore_ascii_case("content-length") {
            parsed.content_length = Some(value.parse()?);
        } else if name.eq_ignore_ascii_case("transfer-encoding") {
            parsed.chunked = value.eq_ignore_ascii_case("chunked");
        } else if name.eq_ignore_ascii_case("x-consul-index") {
            parsed.index = value.parse().ok();
        }
    }
    Ok(parsed)
}
