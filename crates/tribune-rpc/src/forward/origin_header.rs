//! Carries the [`OriginAgent`] of a request between nodes: as a header on the wire, as an extension inside a node.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Request};
use tribune_api::OriginAgent;

const ORIGIN_HEADER: HeaderName = HeaderName::from_static("x-tribune-origin");

/// Adds the origin to the headers of a request for another node.
pub fn write_origin(headers: &mut HeaderMap, origin: &OriginAgent) {
    // Names have no control characters, so the value is always valid.
    if let Ok(value) = HeaderValue::from_bytes(&origin.to_header()) {
        headers.insert(ORIGIN_HEADER, value);
    }
}

/// Turns the origin header of a request into an `Arc<OriginAgent>` extension.
///
/// Call this only for requests of other nodes: a client could name any origin.
pub fn accept_origin<B>(request: &mut Request<B>) {
    let header = request.headers_mut().remove(ORIGIN_HEADER);
    if let Some(origin) = header.and_then(|value| OriginAgent::from_header(value.as_bytes())) {
        request.extensions_mut().insert(Arc::new(origin));
    }
}
