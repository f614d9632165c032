//! Adds `PeerName` to the response to a `?peer` read, at the agent where the request entered. Everywhere else it is a
//! `?dc` read, so both share their caches, and the other datacenter needs no knowledge of peers.

use axum::BoxError;
use axum::body::{Body, BodyDataStream, HttpBody, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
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

/// The most of a streamed response that is held at once. Its sender may be hostile, and decides its length.
const BUFFERED_BYTES_MAX: usize = 4 << 20;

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

    /// Names the peer in each record of the response. `is_streamed` says that its body is still at another node.
    pub async fn apply(self, mut response: Response, is_streamed: bool) -> Response {
        if response.status() != StatusCode::OK {
            return response;
        }
        let length = HttpBody::size_hint(response.body()).upper();
        if is_streamed && length.is_none_or(|length| length > BUFFERED_BYTES_MAX as u64) {
            response.headers_mut().remove(CONTENT_LENGTH);
            return response.map(|body| StreamNaming::wrap(body, self.peer));
        }
        self.rewrite(response).await.unwrap_or_else(error_response)
    }

    async fn rewrite(self, response: Response) -> Result<Response, ApiError> {
        let Self { peer, client, takes_gzip } = self;
        let (mut head, body) = response.into_parts();
        // The body is short, or already in memory.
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

/// Names the peer in a body as it arrives.
struct StreamNaming {
    peer: DatacenterName,
    /// `None` after the last chunk.
    chunks: Option<BodyDataStream>,
    /// What has arrived since the last closing brace.
    pending: Vec<u8>,
}

impl StreamNaming {
    fn wrap(body: Body, peer: DatacenterName) -> Body {
        let naming = Self { peer, chunks: Some(body.into_data_stream()), pending: Vec::new() };
        Body::from_stream(stream::try_unfold(naming, Self::next_part))
    }

    /// Returns the text up to a closing brace, which splits neither a character nor the fields around `PeerName`.
    async fn next_part(mut self) -> Result<Option<(String, Self)>, BoxError> {
        let Some(mut chunks) = self.chunks.take() else { return Ok(None) };
        let mut part = std::mem::take(&mut self.pending);
        while let Some(chunk) = chunks.try_next().await? {
            let after_brace = chunk.iter().rev().position(|byte| *byte == b'}');
            part.extend_from_slice(&chunk);
            if let Some(after_brace) = after_brace {
                self.pending = part.split_off(part.len() - after_brace);
                self.chunks = Some(chunks);
                break;
            }
            if part.len() > BUFFERED_BYTES_MAX {
                return Err("a record of the peer is too large".into());
            }
        }
        let named = set_peer_name(std::str::from_utf8(&part)?, &self.peer);
        Ok(Some((named, self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn name_in_chunks(json: &str, size: usize) -> Result<Bytes, axum::Error> {
        let chunks: Vec<Result<_, BoxError>> = json.as_bytes().chunks(size).map(|chunk| Ok(chunk.to_vec())).collect();
        let body = StreamNaming::wrap(Body::from_stream(stream::iter(chunks)), DatacenterName::new("hq").unwrap());
        to_bytes(body, usize::MAX).await
    }

    #[tokio::test]
    async fn a_stream_is_named_wherever_its_chunks_end() {
        let json = r#"[{"A":{},"CreateIndex":1},{"A":"}ä","PeerName":"","CreateIndex":2}]"#;
        let named = r#"[{"A":{},"PeerName":"hq","CreateIndex":1},{"A":"}ä","PeerName":"hq","CreateIndex":2}]"#;
        for size in 1..=json.len() {
            assert_eq!(name_in_chunks(json, size).await.unwrap(), named, "{size}");
        }
    }

    #[tokio::test]
    async fn an_oversized_record_fails_the_stream() {
        assert!(name_in_chunks(&" ".repeat(BUFFERED_BYTES_MAX + 1), 1 << 16).await.is_err());
    }
}
