//! Keeps an HTTP/2 response charged to its caller until its last frame has been written.
//!
//! hyper drops a body as soon as h2 has queued its last chunk, and a peer that does not read leaves it in that queue.
//! The charge therefore travels with what is queued: with each chunk, or with a header if there is no body.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::header::{AGE, CONTENT_LENGTH};
use http::{HeaderMap, HeaderValue};

use crate::connection_activity::OpenStream;
use crate::memory::{COUNTED_BYTES_MIN, MemoryReservation};
use crate::stranger::StrangerRequest;

/// Approximate size of an entry in h2's queue of frames.
const FRAME_BYTES: usize = 256;

/// What a stream holds besides the data of its response.
pub(crate) struct ResponseCharge {
    pub(crate) memory: MemoryReservation,
    pub(crate) _stream: OpenStream,
    pub(crate) _turn: Option<Arc<StrangerRequest>>,
}

/// A part of a response body.
pub(crate) struct ResponseChunk {
    data: Bytes,
    _charges: Option<(Arc<ResponseCharge>, MemoryReservation)>,
}

struct ChargedValue {
    value: HeaderValue,
    _charge: ResponseCharge,
}

impl ResponseCharge {
    /// Holds the charge until the headers of a response without a body have been encoded.
    pub(crate) fn attach_to(self, headers: &mut HeaderMap, is_head: bool) {
        // h2 keeps neither field in its compression table. A response to `HEAD` must not claim a length of zero.
        let name = if is_head && !headers.contains_key(CONTENT_LENGTH) { AGE } else { CONTENT_LENGTH };
        let value = headers.entry(name).or_insert(HeaderValue::from_static("0"));
        let owner = ChargedValue { value: value.clone(), _charge: self };
        if let Ok(charged) = HeaderValue::from_maybe_shared(Bytes::from_owner(owner)) {
            *value = charged;
        }
    }
}

impl ResponseChunk {
    pub(crate) fn new(data: Bytes, charge: Option<&Arc<ResponseCharge>>) -> Self {
        // Larger data carries its own reservation.
        let bytes = if data.len() < COUNTED_BYTES_MIN { FRAME_BYTES + data.len() } else { FRAME_BYTES };
        Self { data, _charges: charge.map(|charge| (Arc::clone(charge), charge.memory.share().reserve(bytes))) }
    }
}

impl Buf for ResponseChunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, bytes: usize) {
        self.data.advance(bytes);
    }
}

impl AsRef<[u8]> for ChargedValue {
    fn as_ref(&self) -> &[u8] {
        self.value.as_bytes()
    }
}
