//! Escapes request-line bytes that Go's servers accept but `http::Uri` rejects, as in `curl '…?filter=Node=="a"'`,
//! before hyper sees them.
//!
//! ```text
//!   request line ─▶ header lines ─▶ body of the declared length ─▶ request line …
//! ```
//!
//! Only bytes that are certainly in a request line are changed. Body lengths are tracked as hyper tracks them, and
//! after a body of unknown length nothing more is changed on that connection.

use std::io::BufRead as _;

/// Number of bytes inspected per line, enough for a `Content-Length` header.
const LINE_START_MAX: usize = 64;

/// The part of a request that the next byte belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ConnectionPart {
    #[default]
    RequestLine,
    /// A header line, with the body length declared so far.
    Header(u64),
    /// A body, with the number of remaining bytes.
    Body(u64),
    /// The rest of the connection is not tracked: HTTP/2, chunked encoding, or input that hyper rejects.
    Untracked,
}

/// Escapes the request lines of one connection.
#[derive(Debug, Default)]
pub(crate) struct RequestLineEscaper {
    part: ConnectionPart,
    /// The start of a line that spans several reads.
    line: Vec<u8>,
}

impl RequestLineEscaper {
    /// Returns the bytes with request lines escaped, or `None` in the common case that nothing needs escaping.
    pub(crate) fn escape(&mut self, read: &[u8]) -> Option<Vec<u8>> {
        let mut escaped = Vec::new();
        let mut copied = 0;
        let mut at = 0;
        while at < read.len() {
            let is_request_line = self.part == ConnectionPart::RequestLine;
            let end = at + self.advance(&read[at..]);
            // Scanning all bytes is faster than stopping at the first match.
            if is_request_line && read[at..end].iter().fold(false, |found, &byte| found | must_be_escaped(byte)) {
                for position in (at..end).filter(|&position| must_be_escaped(read[position])) {
                    escaped.extend_from_slice(&read[copied..position]);
                    escaped.extend_from_slice(percent_encoding::percent_encode_byte(read[position]).as_bytes());
                    copied = position + 1;
                }
            }
            at = end;
        }

        if copied > 0 {
            escaped.extend_from_slice(&read[copied..]);
        }
        (copied > 0).then_some(escaped)
    }

    /// Advances over the available part of the next line or body, and returns its length.
    fn advance(&mut self, rest: &[u8]) -> usize {
        match &mut self.part {
            ConnectionPart::Untracked => return rest.len(),
            ConnectionPart::Body(left) => {
                let length = rest.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= length as u64;
                if *left == 0 {
                    self.part = ConnectionPart::RequestLine;
                }
                return length;
            }
            ConnectionPart::RequestLine | ConnectionPart::Header(_) => {}
        }

        // Reading from memory does not fail.
        let length = (&mut &*rest).skip_until(b'\n').unwrap_or(rest.len());
        let is_end = rest[..length].ends_with(b"\n");
        if is_end && self.line.is_empty() {
            self.part = self.part.after_line(&rest[..length.min(LINE_START_MAX)]);
            return length;
        }

        self.line.extend_from_slice(&rest[..length.min(LINE_START_MAX - self.line.len())]);
        if is_end {
            self.part = self.part.after_line(&self.line);
            self.line.clear();
        }
        length
    }
}

impl ConnectionPart {
    /// Returns the state that follows a line with this prefix.
    fn after_line(self, line: &[u8]) -> Self {
        let is_empty = matches!(line, b"\r\n" | b"\n");
        match self {
            // hyper skips empty lines before a request.
            Self::RequestLine if is_empty => Self::RequestLine,
            Self::RequestLine if line.starts_with(b"PRI ") => Self::Untracked,
            Self::RequestLine => Self::Header(0),
            Self::Header(0) if is_empty => Self::RequestLine,
            Self::Header(length) if is_empty => Self::Body(length),
            Self::Header(length) => match declared_length(line) {
                None => Self::Header(length),
                Some(declared) => declared.map_or(Self::Untracked, Self::Header),
            },
            part @ (Self::Body(_) | Self::Untracked) => part,
        }
    }
}

/// Parses the body length from a header line. Returns `None` if it declares none, and `Some(None)` if the length is
/// unknown.
fn declared_length(line: &[u8]) -> Option<Option<u64>> {
    let value_of = |name: &[u8]| {
        let (start, value) = line.split_at_checked(name.len())?;
        start.eq_ignore_ascii_case(name).then_some(value)
    };
    if value_of(b"transfer-encoding:").is_some() {
        return Some(None);
    }
    // No real client sends a value longer than the inspected prefix.
    let value = value_of(b"content-length:")?.strip_suffix(b"\n");
    Some(value.and_then(|value| std::str::from_utf8(value).ok()?.trim().parse().ok()))
}

/// Returns whether Go's servers accept a byte that `http::Uri` rejects or truncates at (`#`). No HTTP method in use
/// contains one.
fn must_be_escaped(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes that hyper receives when the input arrives in chunks of `length`.
    fn escape_chunks(sent: &[u8], length: usize) -> Vec<u8> {
        let mut escaper = RequestLineEscaper::default();
        sent.chunks(length).flat_map(|chunk| escaper.escape(chunk).unwrap_or_else(|| chunk.to_vec())).collect()
    }

    #[test]
    fn only_request_lines_are_escaped() {
        const RAW: &str = "GET /a`<?b=={\"1\"}#\u{e9} HTTP/1.1\r\n";
        const ESCAPED: &str = "GET /a%60%3C?b=={%221%22}%23%C3%A9 HTTP/1.1\r\n";
        for (sent, expected) in [
            ("RAW\r\nRAWX: \"\r\n\r\n\r\nRAW\r\n", "ESC\r\nESCX: \"\r\n\r\n\r\nESC\r\n"),
            ("RAWcontent-Length:  LENGTH \r\n\r\nRAWRAW\r\n", "ESCcontent-Length:  LENGTH \r\n\r\nRAWESC\r\n"),
            ("RAWContent-Length: 0\r\n\r\nRAW\r\n", "ESCContent-Length: 0\r\n\r\nESC\r\n"),
            ("RAW\nContent-Length: LENGTH\n\nRAW\r\n", "ESC\nContent-Length: LENGTH\n\nESC\r\n"),
            ("RAWTransfer-Encoding: chunked\r\n\r\nRAW\r\nRAW", "ESCTransfer-Encoding: chunked\r\n\r\nRAW\r\nRAW"),
            ("RAWContent-Length: x\r\n\r\nRAW", "ESCContent-Length: x\r\n\r\nRAW"),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nRAW", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nRAW"),
        ] {
            let fill = |text: &str| text.replace("RAW", RAW).replace("LENGTH", &RAW.len().to_string());
            let sent = fill(sent);
            let expected = fill(expected).replace("ESC", ESCAPED);
            for length in 1..=sent.len() {
                let escaped = escape_chunks(sent.as_bytes(), length);
                assert_eq!(String::from_utf8_lossy(&escaped), expected, "in pieces of {length}");
            }
        }
    }

    #[test]
    fn escaped_bytes_match_uri_parser() {
        for byte in 0x21..=0x7e_u8 {
            let target = format!("/a{0}?b{0}", char::from(byte));
            let is_kept = target.parse::<http::Uri>().is_ok_and(|uri| uri.to_string() == target);
            assert_eq!(must_be_escaped(byte), !is_kept, "{}", char::from(byte));
        }
    }
}

#[cfg(test)]
mod fuzz;
