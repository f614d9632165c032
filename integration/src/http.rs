//! A raw HTTP/1.1 client that sends one request exactly as written.
//!
//! A client library would normalize what the tests send on purpose: paths with `//` and `..`, unusual methods, bodies
//! that are not UTF-8, and partial requests.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// Default timeout, longer than any wait time that a test requests.
const EXCHANGE_LIMIT: Duration = Duration::from_secs(60);
/// Read buffer size.
const READ_BYTES: usize = 16 << 10;

/// A raw request. `Connection`, `Content-Length` and, unless already set, `Host` are added when it is sent.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The method, which may be invalid.
    pub method: String,
    /// Path and query, sent verbatim.
    pub target: String,
    /// Additional headers.
    pub headers: Vec<(String, String)>,
    /// The body, as arbitrary bytes.
    pub body: Vec<u8>,
}

/// A response with its complete, de-chunked body.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// Headers in the order received, names as sent.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Request {
    /// A request without headers and body.
    pub fn new(method: &str, target: &str) -> Self {
        Self { method: method.to_owned(), target: target.to_owned(), ..Self::default() }
    }

    /// Sets the body.
    #[must_use]
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sends the request on a new connection and reads the whole response.
    pub fn send(&self, address: SocketAddr) -> Result<Response> {
        self.send_within(address, EXCHANGE_LIMIT)
    }

    /// Like `send`, but times out after `limit`. After a timeout the outcome is unknown.
    pub fn send_within(&self, address: SocketAddr, limit: Duration) -> Result<Response> {
        let deadline = Instant::now() + limit;
        let mut stream =
            TcpStream::connect_timeout(&address, limit).with_context(|| format!("failed to connect to {address}"))?;
        stream.set_write_timeout(Some(limit))?;

        // A server may respond and close the connection without reading a body that it rejects.
        let written = stream.write_all(&self.bytes());
        let mut received = Vec::new();
        let read = read_to_end(&mut stream, &mut received, deadline);
        if received.is_empty() {
            written.context("the server closed the connection before reading the request")?;
            read.context("the server did not respond")?;
            bail!("the server closed the connection without a response");
        }

        let response = Response::parse(&received)?;
        let promised = response.header("content-length").and_then(|length| length.parse::<usize>().ok());
        // A response to HEAD has a `Content-Length` but no body.
        if self.method != "HEAD" && promised.is_some_and(|promised| response.body.len() < promised) {
            bail!("response body truncated after {} bytes", response.body.len());
        }
        Ok(response)
    }

    /// Sends a write and returns whether the server acknowledged it within `limit`. An unacknowledged write may still
    /// have been applied.
    pub fn acknowledged(&self, to: SocketAddr, limit: Duration) -> bool {
        self.send_within(to, limit).is_ok_and(|response| response.status == 200 && response.text() == "true")
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let Self { method, target, headers, body } = self;
        let mut bytes = format!("{method} {target} HTTP/1.1\r\nConnection: close\r\n");
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            bytes.push_str("Host: localhost\r\n");
        }
        for (name, value) in headers {
            bytes.push_str(&format!("{name}: {value}\r\n"));
        }
        if !body.is_empty() || method != "GET" {
            bytes.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }

        bytes.push_str("\r\n");
        let mut bytes = bytes.into_bytes();
        bytes.extend_from_slice(body);
        bytes
    }
}

impl Response {
    /// Returns the first header with this name, ignoring case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(given, _)| given.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The body as text; bytes that are not UTF-8 are replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    pub fn json(&self) -> Result<serde_json::Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("not JSON: {} {}", self.status, self.text()))
    }

    /// Parses a complete response.
    pub fn parse(received: &[u8]) -> Result<Self> {
        let end = received
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
            .context("response truncated in the headers")?;
        let head = String::from_utf8_lossy(&received[..end]).into_owned();
        let mut lines = head.split("\r\n");
        let first = lines.next().unwrap_or_default();
        let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.with_context(|| format!("not a status line: {first}"))?;
        let headers: Vec<_> = lines
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
            .collect();
        let mut response = Self { status, headers, body: Vec::new() };
        let rest = &received[end + 4..];
        let chunked = response.header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case("chunked"));
        response.body = if chunked { dechunk(rest)? } else { rest.to_vec() };
        Ok(response)
    }
}

/// Returns whether the response has a `Content-Length` and its whole body has arrived. Not every server honors
/// `Connection: close`.
fn is_whole(received: &[u8]) -> bool {
    let Some(end) = received.windows(4).position(|window| window == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&received[..end]).to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse::<usize>().ok());
    length.is_some_and(|length| received.len() >= end + 4 + length)
}

/// Reads until the server closes the connection or the response is complete. Fails on a broken connection or timeout.
fn read_to_end(stream: &mut TcpStream, received: &mut Vec<u8>, deadline: Instant) -> Result<()> {
    let mut part = vec![0; READ_BYTES];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            bail!("timed out reading the response");
        }
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut part) {
            Ok(0) => return Ok(()),
            Ok(length) => {
                received.extend_from_slice(&part[..length]);
                if is_whole(received) {
                    return Ok(());
                }
            }
            // The test process was suspended and resumed.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn dechunk(mut rest: &[u8]) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line = rest.windows(2).position(|window| window == b"\r\n").context("response truncated inside a chunk")?;
        let size = usize::from_str_radix(std::str::from_utf8(&rest[..line])?.trim(), 16)?;
        let from = line + 2;
        let to = line + 2 + size;
        if size == 0 {
            return Ok(body);
        }
        body.extend_from_slice(rest.get(from..to).context("response truncated inside a chunk")?);
        rest = rest.get(to + 2..).context("response truncated after a chunk")?;
    }
}
