//! Adds `PeerName` to the response to a `?peer` read, at the agent where the request entered. Everywhere else it is a
//! `?dc` read, so both share their caches, and the other datacenter needs no knowledge of peers.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH};
use tribune_api::peering::set_peer_name;
use tribune_api::query_parameters::may_name;
use tribune_api::{ApiError, QueryParameters};
use tribune_core::DatacenterName;

use crate::error::error_response;
use crate::limits::GZIP_INLINE_BYTES_MAX;
use crate::read::rendering_pool::RenderingClient;
use crate::response::{GZIP, compress_gzip, takes_gzip};
use crate::service_context::ServiceContext;

/// The step that completes the response to a `?peer` read.
pub struct PeerNaming {
    peer: DatacenterName,
    client: RenderingClient,
    takes_gzip: bool,
}

impl PeerNaming {
    /// Returns `None` unless the request names a peer. Otherwise makes it ask for an uncompressed body.
    pub(crate) fn prepare(service: &ServiceContext, request: &mut Request) -> Option<Self> {
        let query = request.uri().query().filter(|query| may_name(query, "peer"))?;
        let query = QueryParameters::parse(query).ok()?;
        let peer = DatacenterName::new(query.get_non_empty("peer")?.to_lowercase()).ok()?;
        let takes_gzip = takes_gzip(request.headers());
        request.headers_mut().remove(ACCEPT_ENCODING);
        Some(Self { peer, client: service.rendering_client(request.extensions()), takes_gzip })
    }

    /// Names the peer in each record of the response.
    pub async fn apply(self, response: Response) -> Response {
        if response.status() != StatusCode::OK {
            return response;
        }
        self.rewrite(response).await.unwrap_or_else(error_response)
    }

    async fn rewrite(self, response: Response) -> Result<Response, ApiError> {
        let Self { peer, client, takes_gzip } = self;
        let (mut head, body) = response.into_parts();
        // Rendering or forwarding has already limited the size.
        let json = to_bytes(body, usize::MAX).await;
        let json =
            json.map_err(|error| ApiError::server_error("the response is incomplete: try again").with_detail(error))?;
        let is_large = json.len() > GZIP_INLINE_BYTES_MAX;
        let rewrite = move || {
            let plain = Bytes::from(set_peer_name(&String::from_utf8_lossy(&json), &peer));
            let compressed = if takes_gzip { compress_gzip(&plain) } else { None };
            (plain, compressed)
        };
        let (plain, compressed) = if is_large { client.run_in_pool(rewrite).await? } else { rewrite() };

        head.headers.remove(CONTENT_LENGTH);
        if compressed.is_some() {
            head.headers.insert(CONTENT_ENCODING, GZIP);
        }
        Ok(Response::from_parts(head, Body::from(compressed.unwrap_or(plain))))
    }
}
