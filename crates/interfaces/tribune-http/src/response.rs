//! JSON response bodies and gzip compression.

use std::io::Write;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue};

use crate::limits::GZIP_BYTES_MIN;

pub(crate) const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// The content type of snapshots, which are already compressed.
pub(crate) const ARCHIVE: HeaderValue = HeaderValue::from_static("application/x-gzip");

/// Approximate number of headers in a read response.
const HEADERS: usize = 8;

/// A JSON response body.
#[derive(Debug, Clone)]
pub(crate) struct JsonBody {
    pub(crate) bytes: Bytes,
    /// Whether the bytes are already compressed, for a client that accepts gzip.
    pub(crate) is_gzip: bool,
}

impl From<Bytes> for JsonBody {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, is_gzip: false }
    }
}

impl From<Vec<u8>> for JsonBody {
    fn from(json: Vec<u8>) -> Self {
        Bytes::from(json).into()
    }
}

impl IntoResponse for JsonBody {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::from(self.bytes));
        // Reserve room for the read headers and the common headers.
        response.headers_mut().reserve(HEADERS);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if self.is_gzip {
            response.headers_mut().insert(CONTENT_ENCODING, GZIP);
        }
        response
    }
}

/// Compresses with gzip at a level that suits a response rendered once and sent often. Returns `None` if compression is
/// not worthwhile.
pub(crate) fn compress_gzip(bytes: &[u8]) -> Option<Bytes> {
    if bytes.len() < GZIP_BYTES_MIN {
        return None;
    }
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    // Writing to a `Vec` cannot fail.
    let mut packed = encoder.write_all(bytes).and_then(|()| encoder.finish()).ok()?;
    packed.shrink_to_fit();
    Some(packed.into())
}

/// Returns whether a client accepts gzip. A quality of zero rejects it.
pub(crate) fn takes_gzip(headers: &HeaderMap) -> bool {
    let refused = |parameters: &str| {
        let quality = parameters.split(';').find_map(|part| part.trim().strip_prefix("q="));
        quality.is_some_and(|quality| quality.trim().parse() == Ok(0.0_f32))
    };
    headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok()).any(|value| {
        value.split(',').any(|coding| {
            let (name, parameters) = coding.split_once(';').unwrap_or((coding, ""));
            name.trim().eq_ignore_ascii_case("gzip") && !refused(parameters)
        })
    })
}

/// Response headers that describe one connection or the responding server, and are not forwarded.
const OMITTED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "date",
    "keep-alive",
    "transfer-encoding",
    "vary",
    "x-tribune-behind",
    "x-tribune-leaderless",
    "x-tribune-no-leader-hint",
];

/// Converts another server's response into the response for the client.
pub(crate) fn forwarded_response(mut response: Response<Bytes>) -> Response<Body> {
    for name in OMITTED_HEADERS {
        response.headers_mut().remove(name);
    }
    response.map(Body::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_must_be_accepted_explicitly() {
        let takes = |value: &'static str| {
            takes_gzip(&HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(value))]))
        };
        assert!(takes("gzip"));
        assert!(takes("deflate, GZIP;q=0.5, br"));
        assert!(!takes("gzip;q=0"));
        assert!(!takes("identity"));
        assert!(!takes("*"));
        assert!(!takes_gzip(&HeaderMap::new()));
    }
}
