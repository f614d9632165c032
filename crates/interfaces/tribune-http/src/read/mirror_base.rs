//! Renders a read that is about to be forwarded from this server's copy of its datacenter, as the base of a delta.
//!
//! The other datacenter still serves the read, with its own data, permissions and consistency. If it gets the same
//! bytes, it sends none of them. A large response would need further round trips after a pause, because TCP starts
//! slowly again. No client receives a base that was not confirmed, so a wrong or old one costs only time.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode};
use tribune_api::delta::DeltaBase;

use crate::read::federated::FederatedResponse;
use crate::read::parsed_read::ParsedRead;
use crate::response::JsonBody;

/// A request extension that asks a handler for a base instead of a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MirrorBaseRequest;

/// Returns an empty response. It has an `Arc<DeltaBase>` as an extension if deltas apply to the size of `rendering`.
pub(super) async fn respond_with_base(read: &ParsedRead, rendering: &FederatedResponse) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    let json = &rendering.shared.rendered.json;
    let Some(history) = &json.history else { return response };

    let cache = &read.dc.response_cache;
    let JsonBody { bytes, is_gzip } =
        cache.to_body(&rendering.shared.source, json, &read.options.client, read.takes_gzip).await;
    let base = DeltaBase { digest: HeaderValue::from(history.digest), body: bytes, is_gzip };
    response.extensions_mut().insert(Arc::new(base));
    response
}
