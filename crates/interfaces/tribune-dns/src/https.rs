//! Request and response encoding for DNS over HTTPS (RFC 8484). The caller handles connections, TLS and HTTP.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hickory_proto::op::Message;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};

/// The conventional endpoint path.
const PATH: &str = "/dns-query";
const MESSAGE_TYPE: &str = "application/dns-message";

/// The status and message of a rejected request.
pub(crate) type RefusedRequest = (StatusCode, &'static str);

/// The DNS message that a request carries.
pub(crate) fn read_request(request: &Request<Bytes>) -> Result<Bytes, RefusedRequest> {
    if request.uri().path() != PATH {
        return Err((StatusCode::NOT_FOUND, "DNS over HTTPS is served at /dns-query"));
    }
    match *request.method() {
        Method::POST if has_message_type(request) => Ok(request.body().clone()),
        Method::POST => Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, "Content-Type must be application/dns-message")),
        Method::GET => {
            let mut parameters = request.uri().query().unwrap_or_default().split('&');
            let encoded = parameters.find_map(|parameter| parameter.strip_prefix("dns="));
            let decoded = encoded.and_then(|text| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok());
            let reason = "the dns parameter must be a base64url-encoded DNS message";
            decoded.map(Bytes::from).ok_or((StatusCode::BAD_REQUEST, reason))
        }
        _ => Err((StatusCode::METHOD_NOT_ALLOWED, "use GET or POST")),
    }
}

fn has_message_type(request: &Request<Bytes>) -> bool {
    let written = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = written.and_then(|value| value.split(';').next());
    kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(MESSAGE_TYPE))
}

/// Builds the response for an answer. HTTP caches may store it for the shortest TTL of its records.
pub(crate) fn answer_response(answer: Vec<u8>) -> Response<Bytes> {
    let lifetime = format!("max-age={}", shortest_ttl(&answer));
    let mut response = Response::new(Bytes::from(answer));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(MESSAGE_TYPE));
    headers.extend(HeaderValue::try_from(lifetime).map(|lifetime| (CACHE_CONTROL, lifetime)));
    response
}

/// Returns the shortest TTL in the answer section, or in the authority section for a negative answer, or 0 if both are
/// empty.
fn shortest_ttl(answer: &[u8]) -> u32 {
    let Ok(message) = Message::from_vec(answer) else { return 0 };
    let records = if message.answers.is_empty() { &message.authorities } else { &message.answers };
    records.iter().map(|record| record.ttl).min().unwrap_or(0)
}

pub(crate) fn refusal_response((status, reason): RefusedRequest) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(reason.as_bytes()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, POST"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(method: &str, uri: &str, kind: &str) -> Result<Bytes, u16> {
        let request = Request::builder().method(method).uri(uri).header(CONTENT_TYPE, kind);
        read_request(&request.body(Bytes::from_static(b"asked")).unwrap()).map_err(|(status, _)| status.as_u16())
    }

    #[test]
    fn query_is_read_from_get_parameter_or_post_body() {
        let decoded = Ok(Bytes::from_static(b"asked"));
        for (method, uri, kind, expected) in [
            ("POST", "/dns-query", MESSAGE_TYPE, decoded.clone()),
            ("POST", "/dns-query?x=1", "Application/DNS-message; x=y", decoded.clone()),
            ("POST", "/dns-query", "application/json", Err(415)),
            ("GET", "/dns-query?ct&dns=YXNrZWQ", "", decoded.clone()),
            ("GET", "/dns-query?dns=YXNrZWQ=", "", decoded),
            ("GET", "/dns-query?dns=YXNr+2Q", "", Err(400)),
            ("GET", "/dns-query", "", Err(400)),
            ("PUT", "/dns-query", MESSAGE_TYPE, Err(405)),
            ("POST", "/v1/kv/x", MESSAGE_TYPE, Err(404)),
        ] {
            assert_eq!(read(method, uri, kind), expected, "{method} {uri} {kind}");
        }
    }
}
