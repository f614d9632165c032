//! The receiving side of delta encoding: names the body that this node has, and rebuilds the server's response from a
//! delta. Omits where bases come from: a client agent's from its cache, and a server's from its mirror.
//!
//! This never serves a base on its own account. The status and the headers are the server's, and the body is the one
//! that the server would have sent, so neither the age of a base nor its token's permissions matter.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::debug;
use tribune_api::delta::{DELTA_BODY_BYTES_MAX, DeltaBase, apply_delta, rebuilt_bytes};
use tribune_api::headers;
use tribune_core::DatacenterName;
use tribune_net::{BODY_STALL_MAX, RemoteBody, collect_body};

use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, MEMORY_UNIT_BYTES, RESPONSE_BYTES_MAX};
use crate::forward::request::{DELTA_BASE_HEADER, ForwardedRequest, RequestKind};
use crate::forward::response_body::full_body;

pub(super) const DIGEST: HeaderName = HeaderName::from_static(headers::DIGEST);
const DELTA: HeaderName = HeaderName::from_static(headers::DELTA);
const GZIP: HeaderValue = HeaderValue::from_static("gzip");
/// Asks for the digest of a whole response.
const NO_BASE: HeaderValue = HeaderValue::from_static("0");

/// Rebuilding that takes more memory than this, in bytes, runs off the runtime threads, which it would block.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Sends requests that may be answered with a delta. Clones share their budgets, which count [`MEMORY_UNIT_BYTES`].
#[derive(Clone)]
pub(crate) struct DeltaReceiver {
    /// The budget for the bases of open calls, which may outlast their cache entries.
    held: Arc<Semaphore>,
    /// The budget for responses being buffered.
    room: Arc<Semaphore>,
}

/// Marks a response whose body shares no memory with a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct RebuiltResponse;

/// The reason why a delta produced no response.
enum DeltaFailure {
    /// The delta was interrupted, or there is no memory for it.
    Unavailable,
    /// The delta does not fit the base.
    Mismatch,
}

impl DeltaReceiver {
    /// Creates a receiver that holds at most `held_bytes_max` of bases, and rebuilds bodies within `room`.
    pub(crate) fn new(held_bytes_max: usize, room: Arc<Semaphore>) -> Self {
        Self { held: Arc::new(Semaphore::new(held_bytes_max / MEMORY_UNIT_BYTES)), room }
    }

    /// Sends a request, and asks for a delta if it carries a base of its own.
    pub(super) async fn send_with_own_base(
        &self,
        transport: &dyn DatacenterTransport,
        datacenter: &DatacenterName,
        mut forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        match forwarded.delta_base.take() {
            // Boxed, so that other requests hold no memory for it.
            Some(base) => Box::pin(self.send(transport, datacenter, forwarded, Some(base), &ignore_head)).await,
            None => transport.send(datacenter, forwarded).await,
        }
    }

    /// Sends a read and returns the whole response, with its digest if it can be a base. Calls `on_head` as soon as
    /// headers arrive.
    pub(crate) async fn send(
        &self,
        transport: &dyn DatacenterTransport,
        datacenter: &DatacenterName,
        mut forwarded: ForwardedRequest,
        base: Option<Arc<DeltaBase>>,
        on_head: &(dyn Fn(&HeaderMap) + Sync),
    ) -> Result<Response<RemoteBody>, ForwardError> {
        // The call keeps its base in memory even if the cache evicts it, so it asks for a delta only within a budget.
        if let Some(base) = base
            && let Some(_permit) = reserve(&self.held, base.body.len())
        {
            forwarded.headers.insert(DELTA_BASE_HEADER, base.digest.clone());
            let response = transport.send(datacenter, forwarded.clone()).await?;
            on_head(response.headers());
            if !response.headers().contains_key(DELTA) {
                return Ok(response);
            }
            // Boxed, so that waiting blocking queries hold no memory for it.
            match Box::pin(self.rebuild(response, base)).await {
                Ok(response) => {
                    metrics::counter!("tribune.stream.deltas").increment(1);
                    return Ok(response);
                }
                Err(DeltaFailure::Mismatch) => {
                    metrics::counter!("tribune.stream.mismatches").increment(1);
                    debug!(%datacenter, "fetching the whole response because the delta does not fit its base");
                }
                Err(DeltaFailure::Unavailable) => {
                    debug!(%datacenter, "fetching the whole response because the delta was interrupted or too large");
                }
            }
            if matches!(forwarded.kind, RequestKind::Wait(_) | RequestKind::Watch(_)) {
                // The query has already waited. Zero would select the default wait.
                forwarded.query.set("wait", "1ms");
            }
        }

        forwarded.headers.insert(DELTA_BASE_HEADER, NO_BASE);
        let response = transport.send(datacenter, forwarded).await?;
        on_head(response.headers());
        Ok(response)
    }

    /// Replaces the delta in a response with the body that it stands for.
    async fn rebuild(
        &self,
        response: Response<RemoteBody>,
        base: Arc<DeltaBase>,
    ) -> Result<Response<RemoteBody>, DeltaFailure> {
        let (mut head, body) = response.into_parts();
        let delta = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await;
        let delta = delta.map_err(|_| DeltaFailure::Unavailable)?;
        let (body, is_gzip) = if !delta.is_empty() {
            let wants_gzip = head.headers.get(DELTA) == Some(&GZIP);
            (self.apply(base, delta, wants_gzip).await?, wants_gzip)
        } else if head.headers.get(DIGEST) == Some(&base.digest) {
            // An empty delta stands for the base itself.
            (base.body.clone(), base.is_gzip)
        } else {
            return Err(DeltaFailure::Mismatch);
        };

        if is_gzip {
            head.headers.insert(CONTENT_ENCODING, GZIP);
        }
        head.extensions.insert(RebuiltResponse);
        Ok(Response::from_parts(head, full_body(body)))
    }

    /// Applies a delta within the memory budget.
    async fn apply(&self, base: Arc<DeltaBase>, delta: Bytes, wants_gzip: bool) -> Result<Bytes, DeltaFailure> {
        let inflated = if base.is_gzip { inflated_bytes(&base.body) } else { 0 };
        let bytes = inflated + rebuilt_bytes(&delta).ok_or(DeltaFailure::Mismatch)?;
        let permit = reserve(&self.room, bytes).ok_or(DeltaFailure::Unavailable)?;
        let work = move || {
            // A blocking task outlasts a canceled request, so it must own the permit.
            let _permit = permit;
            rebuild_body(&base, &delta, wants_gzip).ok_or(DeltaFailure::Mismatch)
        };
        if bytes <= INLINE_BYTES_MAX {
            return work();
        }
        tokio::task::spawn_blocking(work).await.map_err(|_| DeltaFailure::Unavailable)?
    }
}

pub(super) fn ignore_head(_: &HeaderMap) {}

fn reserve(budget: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let units = u32::try_from(bytes.div_ceil(MEMORY_UNIT_BYTES)).ok()?;
    Arc::clone(budget).try_acquire_many_owned(units).ok()
}

fn rebuild_body(base: &DeltaBase, delta: &[u8], wants_gzip: bool) -> Option<Bytes> {
    let plain = if base.is_gzip { Bytes::from(inflate(&base.body)?) } else { base.body.clone() };
    let body = apply_delta(&plain, delta)?;
    drop(plain);
    if wants_gzip { deflate(&body).map(Bytes::from) } else { Some(body.into()) }
}

/// Returns the size that the trailer of a gzip stream states, within the limit for bases.
fn inflated_bytes(gzip: &[u8]) -> usize {
    gzip.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize).min(DELTA_BODY_BYTES_MAX)
}

fn inflate(gzip: &[u8]) -> Option<Vec<u8>> {
    let mut plain = vec![0; inflated_bytes(gzip)];
    GzDecoder::new(gzip).read_exact(&mut plain).ok()?;
    Some(plain)
}

/// Compresses at the same level as the servers.
fn deflate(plain: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).ok()?;
    let mut gzip = encoder.finish().ok()?;
    gzip.shrink_to_fit();
    Some(gzip)
}
