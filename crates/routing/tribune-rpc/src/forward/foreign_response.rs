//! Makes a response of another datacenter safe to serve from this agent's origin, which also serves the web UI.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_SECURITY_POLICY, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tribune_api::headers;
use tribune_core::Index;
use tribune_core::federation::DatacenterTrust;
use tribune_net::{BodyError, FAILURE_HEADER, NOT_FEDERATED, RemoteBody};

use crate::forward::error::{DENIAL_HEADER, MISSING_PERMISSION, UNREACHABLE, text_response};
use crate::forward::request::FROM_HEADER;

/// Maximum size of a response from a datacenter that is not trusted, in bytes. The transport limits its duration.
const UNTRUSTED_BYTES_MAX: u64 = 32 << 20;
/// Maximum size of a body that is inflated for a client: several times the largest list of a large datacenter. Keys and
/// snapshots are never inflated.
const INFLATED_BYTES_MAX: u64 = 1 << 30;
/// The content types of the API. They are compared exactly, because browsers read `text/plain, text/html` as markup.
const CONTENT_TYPES: [&str; 6] = [
    "application/json",
    "text/plain; charset=utf-8",
    "text/plain",
    "text/event-stream",
    "application/x-gzip",
    "application/pem-certificate-chain",
];

/// Rebuilds the response to a request for `uri` from the parts that a datacenter with this trust may choose.
pub fn sanitize_response(response: Response<RemoteBody>, uri: &Uri, trust: DatacenterTrust) -> Response<RemoteBody> {
    let is_trusted = trust == DatacenterTrust::Trusted;
    let bytes_left = if is_trusted { u64::MAX } else { UNTRUSTED_BYTES_MAX };
    let (head, body) = response.into_parts();
    let inflated_length = headers::read_inflated_length(&head.headers);
    let mut response = if head.status.is_redirection() || head.status.is_informational() {
        redirect_to_slash(uri, head.status, &head.headers).unwrap_or_else(|| bad_gateway("a redirect"))
    } else if body.size_hint().lower() > bytes_left {
        bad_gateway(&format!("more than {bytes_left} bytes"))
    } else if inflated_length.is_some_and(|length| length > bytes_left.min(INFLATED_BYTES_MAX)) {
        bad_gateway("a body that is too large to inflate")
    } else if !is_trusted && head.headers.contains_key(CONTENT_ENCODING) {
        // It never gets `Accept-Encoding`, because clients would inflate the body far beyond the size limit.
        bad_gateway("a compressed body")
    } else {
        // A body is compressed only if that makes it shorter.
        let bytes_left = inflated_length.unwrap_or(bytes_left);
        let mut response = Response::new(ForeignBody { body, bytes_left }.boxed_unsync());
        *response.status_mut() = head.status;
        response.headers_mut().reserve(head.headers.len() + 2);
        for (name, value) in &head.headers {
            if let Some(value) = allowed_value(name, value, is_trusted) {
                response.headers_mut().append(name, value);
            }
        }
        response
    };
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response
}

/// Returns the value with which a header is passed on, if it is.
fn allowed_value(name: &HeaderName, value: &HeaderValue, is_trusted: bool) -> Option<HeaderValue> {
    let is_kept = match name.as_str() {
        "content-type" if !CONTENT_TYPES.iter().any(|known| value == *known) => {
            return Some(HeaderValue::from_static("application/octet-stream"));
        }
        headers::INDEX if !is_valid_index(value) => return Some(HeaderValue::from(Index::MAX.0)),
        "content-encoding" => value == "gzip",
        "cache-control" => value == "no-store",
        "allow"
        | "content-type"
        | "retry-after"
        | headers::AGE
        | headers::CACHE
        | headers::CONTENT_HASH
        | headers::DEFAULT_ACL_POLICY
        | headers::EFFECTIVE_CONSISTENCY
        | headers::INDEX
        | headers::INFLATED_LENGTH
        | headers::KNOWN_LEADER
        | headers::LAST_CONTACT
        | headers::POLICY_WARNINGS
        | headers::PROVISIONAL
        | headers::REASON
        | headers::RESULTS_FILTERED => true,
        // Without these, a delta would pass for the whole body. No client receives them.
        headers::DELTA | headers::DIGEST => true,
        // Only a trusted datacenter can speak about other datacenters, or about the caller's token.
        headers::SKIPPED_DATACENTERS | headers::UNREACHABLE => is_trusted,
        _ if !is_trusted && *name == FAILURE_HEADER && value != NOT_FEDERATED => {
            return Some(HeaderValue::from_static(UNREACHABLE));
        }
        _ if !is_trusted && *name == DENIAL_HEADER => return Some(HeaderValue::from_static(MISSING_PERMISSION)),
        _ => *name == FAILURE_HEADER || *name == DENIAL_HEADER || *name == FROM_HEADER,
    };
    is_kept.then(|| value.clone())
}

/// Returns whether clients can store this index.
fn is_valid_index(value: &HeaderValue) -> bool {
    value.to_str().ok().and_then(|text| text.parse().ok()).is_some_and(|index| Index(index) <= Index::MAX)
}

/// Rebuilds the redirect to a route that ends with a slash from the request. No other redirect is legitimate, because
/// paths are normalized before they are forwarded.
fn redirect_to_slash(uri: &Uri, status: StatusCode, headers: &HeaderMap) -> Option<Response<RemoteBody>> {
    let path = format!("{}/", uri.path());
    let proposed = headers.get(LOCATION)?.to_str().ok()?.split('?').next()?;
    if status != StatusCode::MOVED_PERMANENTLY || proposed != path {
        return None;
    }
    let location = HeaderValue::from_str(&format!("{path}?{}", uri.query()?)).ok()?;
    let mut response = text_response(status, String::new());
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}

fn bad_gateway(content: &str) -> Response<RemoteBody> {
    text_response(StatusCode::BAD_GATEWAY, format!("the remote datacenter responded with {content}"))
}

/// A body with a size limit and without trailers.
struct ForeignBody {
    body: RemoteBody,
    bytes_left: u64,
}

impl Body for ForeignBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        let Some(Ok(data)) = frame.map(Frame::into_data) else { return Poll::Ready(None) };
        let left = self.bytes_left.checked_sub(data.len() as u64);
        self.bytes_left = left.ok_or_else(|| BodyError::new("the response is too large"))?;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
