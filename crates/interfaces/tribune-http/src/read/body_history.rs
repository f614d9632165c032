//! How a rendered body relates to its earlier versions, so that a node that has one of them receives a delta.
//!
//! The earlier bodies are not kept, only positions. A version of a shared rendering may contain what a caller may not
//! see, so every byte of content in a delta comes from the current body.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use tribune_api::delta::{DELTA_BODY_BYTES_MAX, MatchList, body_checksum};
use tribune_api::{OriginAgent, headers};

use crate::response::{GZIP, JsonBody};

pub(crate) const DELTA: HeaderName = HeaderName::from_static(headers::DELTA);
pub(crate) const DIGEST: HeaderName = HeaderName::from_static(headers::DIGEST);
const DELTA_BASE: HeaderName = HeaderName::from_static(headers::DELTA_BASE);

/// Smaller bodies are always sent whole, because a delta would save at most a packet or two.
const BODY_BYTES_MIN: usize = 2048;

/// Number of earlier versions that can be a base. An agent that follows a query is at most a few versions behind.
const VERSIONS_MAX: usize = 16;

/// A delta is sent only if the body is at least this many times as large.
const SAVING_MIN: usize = 2;

/// The same for a client that accepts gzip, which shrinks a list of instances about twelvefold.
const SAVING_WITH_GZIP_MIN: usize = 16;

/// The identity of a body, and its matches with earlier versions.
pub(crate) struct BodyHistory {
    /// The name of the body between servers and agents.
    pub(crate) digest: u64,
    checksum: u32,
    /// By digest, newest first.
    earlier: Vec<(u64, MatchList)>,
}

impl BodyHistory {
    /// Creates the history of a body with this `hash`. Returns `None` if deltas do not apply to a body of its size.
    pub(crate) fn new(body: &[u8], hash: u64, previous: Option<(&[u8], &Self)>) -> Option<Self> {
        if !(BODY_BYTES_MIN..=DELTA_BODY_BYTES_MAX).contains(&body.len()) {
            return None;
        }
        let checksum = body_checksum(body);
        // An empty delta has no checksum of its own.
        let digest = hash ^ u64::from(checksum);
        let Some((base, history)) = previous else { return Some(Self { digest, checksum, earlier: Vec::new() }) };

        let step = MatchList::find(base, body);
        let older = history.earlier.iter().filter(|(version, _)| *version != digest).take(VERSIONS_MAX - 1);
        let mut earlier: Vec<_> = older.map(|(version, matches)| (*version, matches.compose(&step))).collect();
        earlier.insert(0, (history.digest, step));
        earlier.retain(|(_, matches)| matches.delta_bytes(body.len()) * SAVING_MIN <= body.len());
        Some(Self { digest, checksum, earlier })
    }

    /// Returns the response for an agent that has the version `base`, unless it should receive the whole `body`.
    pub(crate) fn delta_response(&self, body: &[u8], base: u64, takes_gzip: bool) -> Option<Response> {
        let delta = if base == self.digest { Vec::new() } else { self.encode_delta(body, base, takes_gzip)? };
        let mut response = JsonBody::from(delta).into_response();
        response.headers_mut().insert(DELTA, if takes_gzip { GZIP } else { HeaderValue::from_static("identity") });
        Some(response)
    }

    fn encode_delta(&self, body: &[u8], base: u64, takes_gzip: bool) -> Option<Vec<u8>> {
        let (_, matches) = self.earlier.iter().find(|(version, _)| *version == base)?;
        let is_small = !takes_gzip || matches.delta_bytes(body.len()) * SAVING_WITH_GZIP_MIN <= body.len();
        is_small.then(|| matches.encode(body, self.checksum))
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.earlier.iter().map(|(_, matches)| size_of::<u64>() + matches.size_bytes()).sum()
    }
}

/// Returns the digest of the body that the sender has. Only other nodes may name one.
pub(crate) fn requested_base(extensions: &Extensions, headers: &HeaderMap) -> Option<u64> {
    let digest = headers.get(DELTA_BASE)?;
    extensions.get::<Arc<OriginAgent>>()?;
    digest.to_str().ok()?.parse().ok()
}
