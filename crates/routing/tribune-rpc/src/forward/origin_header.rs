//! Carries the [`OriginAgent`] of a request between nodes: as a header on the wire, as an extension inside a node.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use tribune_api::{EntrySettings, OriginAgent, WriterAddress};
use tribune_core::{DatacenterName, NodeName};
use tribune_net::ClientAddress;

use crate::is_api_path;

const ORIGIN_HEADER: HeaderName = HeaderName::from_static("x-tribune-origin");

/// Adds the origin to the headers of a request for another node.
pub fn write_origin(headers: &mut HeaderMap, origin: &OriginAgent) {
    // Names have no control characters, so the value is always valid.
    if let Ok(value) = HeaderValue::from_bytes(&origin.to_header()) {
        headers.insert(ORIGIN_HEADER, value);
    }
}

/// Turns the origin header of a request into an `Arc<OriginAgent>` extension, and believes it.
///
/// Call this only for the servers of this datacenter, or after [`accept_reported_origin`].
pub fn accept_origin<B>(request: &mut Request<B>) {
    if let Some(origin) = take_origin(request) {
        request.extensions_mut().insert(Arc::new(origin));
    }
}

/// Like [`accept_origin`], for a client agent or another datacenter. The origin gets the `datacenter` that the sender's
/// certificate proves, and a write the address of the connection. The rest is marked as the sender's report.
///
/// The name is not compared with the address, because an agent behind NAT connects from one that it does not advertise.
pub fn accept_reported_origin<B>(request: &mut Request<B>, datacenter: &DatacenterName) {
    let is_write = request.method() != Method::GET && is_api_path(request.uri().path());
    // Without an origin, the write would be recorded as one that entered at this server.
    let unnamed = || {
        if !is_write {
            return None;
        }
        let node = NodeName::new("unknown").ok()?;
        Some(OriginAgent { node, datacenter: datacenter.clone(), settings: EntrySettings::default(), writer: None })
    };
    let Some(claimed) = take_origin(request).or_else(unnamed) else { return };
    let writer = is_write.then(|| WriterAddress::Reported {
        peer: request.extensions().get::<ClientAddress>().map(|peer| peer.0.to_canonical()),
        client: claimed.writer.and_then(WriterAddress::client),
    });
    request.extensions_mut().insert(Arc::new(OriginAgent { datacenter: datacenter.clone(), writer, ..claimed }));
}

fn take_origin<B>(request: &mut Request<B>) -> Option<OriginAgent> {
    OriginAgent::from_header(request.headers_mut().remove(ORIGIN_HEADER)?.as_bytes())
}
