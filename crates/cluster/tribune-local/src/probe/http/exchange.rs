//! One request and its response, on a connection that is used for nothing else.
//!
//! HTTP/1 does not use hyper, whose most lenient settings still reject servers that pass in Consul: for example, a
//! script that responds before it has read the request, or that calls its protocol `HTTP/2.0`. Leniency is safe here,
//! because the response is not forwarded and no other response follows it.

use std::io::{Error, ErrorKind, Result};

use http::header::LOCATION;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{CONTROLS, percent_encode};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tribune_core::check::PROBE_HEADER;

use super::url::ProbeUrl;
use crate::probe::dial::ProbeStream;

/// Maximum size of a response's headers and framing, which bounds the memory that a server can make a probe use.
const HEAD_BYTES_MAX: u32 = 1 << 20;

pub(super) struct ProbeRequest<'a> {
    pub(super) method: Method,
    pub(super) url: ProbeUrl,
    /// Validated headers, without `Host` and those that frame the body. Some servers depend on the case of the names.
    pub(super) headers: Vec<(&'a str, &'a str)>,
    pub(super) body: &'a str,
    /// How much of the response's body to read.
    pub(super) output_bytes_max: usize,
}

/// A response, filled in as it arrives so that it outlasts an error or a timeout in the body.
#[derive(Default)]
pub(super) struct ProbeResponse {
    /// Set once all headers have arrived.
    pub(super) status: Option<StatusCode>,
    location: Vec<u8>,
    pub(super) body: Vec<u8>,
}

/// The headers that say where an HTTP/1 body ends.
#[derive(Default)]
struct BodyFraming {
    is_chunked: bool,
    length: Option<u64>,
}

impl ProbeRequest<'_> {
    /// Returns the check's headers, and defaults for those that it does not set.
    fn headers_with_defaults(&self) -> Vec<(&str, &str)> {
        let mut headers: Vec<(&str, &str)> = self.headers.clone();
        for (name, value) in [
            ("User-Agent", "Consul Health Check"),
            ("Accept", "text/plain, text/*, */*"),
            ("Authorization", self.url.authorization.as_deref().unwrap_or_default()),
        ] {
            let is_set = headers.iter().any(|(other, value)| other.eq_ignore_ascii_case(name) && !value.is_empty());
            if !is_set && !value.is_empty() {
                headers.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
                headers.push((name, value));
            }
        }
        headers.push((PROBE_HEADER, "1"));
        headers
    }

    fn to_http1(&self) -> String {
        let url = &self.url;
        let mut text = format!("{} {} HTTP/1.1\r\nHost: {}\r\n", self.method, url.path_and_query, url.authority);
        for (name, value) in self.headers_with_defaults() {
            text.extend([name, ": ", value, "\r\n"]);
        }
        if !self.body.is_empty() || matches!(self.method.as_str(), "POST" | "PUT" | "PATCH") {
            text.push_str(&format!("Content-Length: {}\r\n", self.body.len()));
        }
        text.extend(["Connection: close\r\n\r\n", self.body]);
        text
    }
}

impl ProbeResponse {
    /// Returns the location, if this is a redirect. The body of a redirect is not read.
    pub(super) fn redirect(&self) -> Option<String> {
        let location = &self.location;
        let is_redirect = matches!(self.status?.as_u16(), 301..=303 | 307 | 308) && !location.is_empty();
        is_redirect.then(|| percent_encode(location, CONTROLS).to_string())
    }
}

pub(super) async fn exchange_http2(
    stream: Box<dyn ProbeStream>,
    request: &ProbeRequest<'_>,
    response: &mut ProbeResponse,
) -> Result<()> {
    let uri = format!("https://{}{}", request.url.authority, request.url.path_and_query);
    let mut message = Request::builder().method(request.method.clone()).uri(uri);
    for (name, value) in request.headers_with_defaults() {
        message = message.header(name, value);
    }
    let message = message.body(request.body.to_owned()).map_err(Error::other)?;

    // hyper's tasks end when the sender and the response are dropped.
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_header_list_size(HEAD_BYTES_MAX);
    let (mut sender, connection) = builder.handshake::<_, String>(TokioIo::new(stream)).await.map_err(Error::other)?;
    let receiving = async move {
        let (head, mut body) = sender.send_request(message).await.map_err(Error::other)?.into_parts();
        response.status = Some(head.status);
        response.location = head.headers.get(LOCATION).map(|value| value.as_bytes().to_vec()).unwrap_or_default();
        while response.redirect().is_none() && response.body.len() < request.output_bytes_max {
            let Some(Ok(frame)) = body.frame().await else { break };
            response.body.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        response.body.truncate(request.output_bytes_max);
        Ok::<(), Error>(())
    };
    // A failed connection fails the request too, unless the response has already arrived.
    let driving = async move {
        let _ = connection.await;
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        received = receiving => received,
        never = driving => never,
    }
}

pub(super) async fn exchange_http1(
    mut stream: Box<dyn ProbeStream>,
    request: &ProbeRequest<'_>,
    response: &mut ProbeResponse,
) -> Result<()> {
    // A server may respond and close without reading the request. If it has not responded, reading fails as well.
    let _ = stream.write_all(request.to_http1().as_bytes()).await;
    let _ = stream.flush().await;

    let bytes_max = request.output_bytes_max as u64;
    let mut reader = BufReader::new(&mut stream).take(u64::from(HEAD_BYTES_MAX).saturating_add(bytes_max));
    let framing = read_head(&mut reader, response).await?;
    let is_empty = request.method == Method::HEAD
        || response.status.is_some_and(|status| matches!(status.as_u16(), 101 | 204 | 304));
    if !is_empty && response.redirect().is_none() {
        read_body(&mut reader, &framing, bytes_max, &mut response.body).await?;
    }
    stream.shutdown().await
}

/// Reads up to the body of the final response, skipping interim ones such as `100 Continue`.
async fn read_head(reader: &mut (impl AsyncBufRead + Unpin), response: &mut ProbeResponse) -> Result<BodyFraming> {
    loop {
        let line = read_line(reader).await?;
        let status = parse_status(&line).ok_or_else(|| Error::other("the response is not HTTP"))?;
        let mut location = Vec::new();
        let mut framing = BodyFraming::default();
        while let Some(line) = read_header(reader).await? {
            let colon = line.iter().position(|byte| *byte == b':');
            let colon = colon.ok_or_else(|| Error::other("a response header has no colon"))?;
            let value = line[colon + 1..].trim_ascii();
            match line[..colon].trim_ascii().to_ascii_lowercase().as_slice() {
                b"location" if location.is_empty() => location = value.to_vec(),
                b"content-length" => framing.length = String::from_utf8_lossy(value).parse().ok(),
                b"transfer-encoding" => framing.is_chunked = value.eq_ignore_ascii_case(b"chunked"),
                _ => {}
            }
        }
        if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
            response.status = Some(status);
            response.location = location;
            return Ok(framing);
        }
    }
}

fn parse_status(line: &[u8]) -> Option<StatusCode> {
    let mut words = line.strip_prefix(b"HTTP/")?.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    StatusCode::from_bytes(words.nth(1)?).ok()
}

/// Reads one header with its continuation lines. Returns `None` after the last header.
async fn read_header(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Vec<u8>>> {
    let mut header = read_line(reader).await?;
    if header.is_empty() {
        return Ok(None);
    }
    loop {
        let next = reader.fill_buf().await?.first().copied();
        if !matches!(next, Some(b' ' | b'\t')) {
            return Ok(Some(header));
        }
        header.extend(read_line(reader).await?);
    }
}

/// Reads a line, and returns it without trailing whitespace.
async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line).await?;
    if !line.ends_with(b"\n") {
        let reason = "connection closed before the end of the response headers, or they exceed 1 MiB";
        return Err(Error::new(ErrorKind::UnexpectedEof, reason));
    }
    line.truncate(line.trim_ascii_end().len());
    Ok(line)
}

async fn read_body(
    reader: &mut (impl AsyncBufRead + Unpin),
    framing: &BodyFraming,
    bytes_max: u64,
    body: &mut Vec<u8>,
) -> Result<()> {
    if !framing.is_chunked {
        return append_bytes(reader, framing.length.unwrap_or(bytes_max).min(bytes_max), body).await;
    }
    loop {
        let line = read_line(reader).await?;
        let digits: String = line.into_iter().take_while(u8::is_ascii_hexdigit).map(char::from).collect();
        let size = u64::from_str_radix(&digits, 16).map_err(Error::other)?;
        let room = bytes_max - body.len() as u64;
        append_bytes(reader, size.min(room), body).await?;
        if size == 0 || size >= room {
            return Ok(());
        }
        read_line(reader).await?;
    }
}

/// Appends up to `count` bytes. Those that have arrived stay in `body` if the future is dropped.
async fn append_bytes(reader: &mut (impl AsyncBufRead + Unpin), count: u64, body: &mut Vec<u8>) -> Result<()> {
    let mut limited = AsyncReadExt::take(reader, count);
    while limited.read_buf(&mut *body).await? > 0 {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> ProbeRequest<'static> {
        let url = ProbeUrl::parse("https://web/up").unwrap();
        ProbeRequest { method: Method::POST, url, headers: vec![("X-KEY", "k")], body: "", output_bytes_max: 5 }
    }

    /// Probes a server that has sent `text` and closed the connection without reading.
    async fn check(text: &str, status: Option<u16>, body: &str) {
        let (client, mut server) = tokio::io::duplex(text.len() + 1);
        server.write_all(text.as_bytes()).await.unwrap();
        drop(server);
        let mut response = ProbeResponse::default();
        let result = exchange_http1(Box::new(client), &request(), &mut response).await;
        assert_eq!(response.status.map(u16::from), status, "{text:.80}: {result:?}");
        assert_eq!(response.body, body.as_bytes(), "{text:.80}");
    }

    #[tokio::test]
    async fn irregular_responses_are_accepted() {
        let many = ["A: b"; 3000].join("\r\n");
        for header in ["Content-Length : 3", "Content-Length : x", "A: b\r\n c\r\n\td", "A b: é", many.as_str()] {
            check(&format!("HTTP/1.1 200 OK\r\n{header}\r\n\r\nabc"), Some(200), "abc").await;
        }
        for line in ["HTTP/1.1 200", "HTTP/1.0  200  OK\r", "HTTP/2.0 200 OK", "HTTP/1.1 103 Hints\n\nHTTP/1.1 200"] {
            check(&format!("{line}\n\nabc"), Some(200), "abc").await;
        }
    }

    #[tokio::test]
    async fn incomplete_or_oversized_headers_have_no_status() {
        let huge = format!("HTTP/1.1 200 OK\nA: {}\n\n", "x".repeat(HEAD_BYTES_MAX as usize));
        for text in ["", "SSH-2.0 200\n\n", "HTTP/1.1 200 OK\nA: b\n", "HTTP/1.1 200 OK\njunk\n\n", huge.as_str()] {
            check(text, None, "").await;
        }
    }

    #[tokio::test]
    async fn the_body_ends_with_its_framing_or_at_the_limit() {
        for (rest, body) in [
            ("\nabcdefg", "abcde"),
            ("Content-Length:\n 2\n\nabc", "ab"),
            ("Transfer-Encoding: chunked\n\n1;x\r\na\r\n2\r\nbc\r\n0\r\n\r\n", "abc"),
            ("Transfer-Encoding: chunked\n\n1\r\na\r\nffffffffffffffff\r\nbcdefg", "abcde"),
            ("Transfer-Encoding: chunked\n\nnone\n", ""),
        ] {
            check(&format!("HTTP/1.1 503 Busy\n{rest}"), Some(503), body).await;
        }
    }

    #[test]
    fn a_request_keeps_header_case_and_states_an_empty_body() {
        let text = request().to_http1();
        assert!(text.starts_with("POST /up HTTP/1.1\r\nHost: web\r\nX-KEY: k\r\n"), "{text}");
        assert!(text.ends_with("Content-Length: 0\r\nConnection: close\r\n\r\n"), "{text}");
    }

    #[tokio::test]
    async fn an_http2_request_is_marked_as_a_probe() {
        let (client, server) = tokio::io::duplex(4096);
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            let mut connection = h2::server::handshake(server).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert_eq!(request.uri(), "https://web/up");
                assert!(request.headers().contains_key(PROBE_HEADER));
                let mut body = respond.send_response(http::Response::new(()), false).unwrap();
                body.send_data("abcdefg".into(), true).unwrap();
            }
        });
        let mut response = ProbeResponse::default();
        exchange_http2(Box::new(client), &request(), &mut response).await.unwrap();
        assert_eq!(response.status, Some(StatusCode::OK));
        assert_eq!(response.body, b"abcde");
    }
}
