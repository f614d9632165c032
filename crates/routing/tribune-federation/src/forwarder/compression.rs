//! Compresses reads on the WAN for clients that do not get gzip from the destination itself. Omits the compressing
//! side, which is the HTTP service there, and the size limits, which `sanitize_response` applies.
//!
//! The offer is an internal header rather than `Accept-Encoding`, because the response must state its plain length: the
//! client gets it as `Content-Length`, and the memory budgets count it before a byte is inflated. An older relay or
//! destination strips the offer, and the response is then not compressed.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use flate2::write::GzDecoder;
use http::{HeaderValue, Method, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tribune_api::headers;
use tribune_net::{BodyError, RemoteBody};
use tribune_rpc::forward::request::{ForwardedRequest, INFLATES_HEADER};

/// Maximum input that is inflated before other tasks get to run, in bytes. A stream of empty blocks costs time without
/// yielding anything. The decoder's own buffer limits the output of a step to some tens of kilobytes.
const STEP_BYTES_MAX: usize = 2 << 10;

/// Offers to inflate the response to a read of the catalog, and returns whether it has. Other routes list values, tokens
/// and session IDs beside text that others choose, so their compressed size could reveal them.
pub(super) fn offer_compression(forwarded: &mut ForwardedRequest) -> bool {
    let is_offered = forwarded.method == Method::GET && forwarded.is_discovery_read();
    if is_offered {
        forwarded.headers.insert(INFLATES_HEADER, HeaderValue::from_static("1"));
    }
    is_offered
}

/// Returns the response that the destination would have sent without the offer.
pub(super) fn inflate_response(mut response: Response<RemoteBody>) -> Response<RemoteBody> {
    let Some(bytes_left) = headers::read_inflated_length(response.headers()) else { return response };
    response.headers_mut().remove(headers::INFLATED_LENGTH);
    let decoder = GzDecoder::new(Vec::new());
    response
        .map(|body| InflatedBody { body, input: Bytes::new(), decoder, bytes_left, must_yield: false }.boxed_unsync())
}

/// A body that is inflated as it is read, so that its memory does not depend on its length.
struct InflatedBody {
    body: RemoteBody,
    /// The rest of the last frame of `body`.
    input: Bytes,
    decoder: GzDecoder<Vec<u8>>,
    /// The part of the stated length that has not been returned yet.
    bytes_left: u64,
    must_yield: bool,
}

impl InflatedBody {
    /// Inflates some of the input, or completes the stream if `is_last`. Fails if it departs from the stated length.
    fn step(&mut self, is_last: bool) -> io::Result<Bytes> {
        if is_last {
            self.decoder.try_finish()?;
        } else if !self.input.is_empty() {
            match self.decoder.write(&self.input[..self.input.len().min(STEP_BYTES_MAX)])? {
                0 => return Err(io::Error::other("data follows the compressed response")),
                consumed => self.input.advance(consumed),
            }
        }
        let inflated = self.decoder.get_ref().len() as u64;
        if inflated > self.bytes_left || (is_last && inflated < self.bytes_left) {
            return Err(io::Error::other("the compressed response does not have its stated length"));
        }
        if inflated == self.bytes_left && !is_last {
            // The client takes the last byte for success, so that waits for the checksum.
            return Ok(Bytes::new());
        }
        self.bytes_left -= inflated;
        Ok(std::mem::take(self.decoder.get_mut()).into())
    }
}

impl Body for InflatedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        while self.bytes_left > 0 {
            if std::mem::take(&mut self.must_yield) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let mut is_last = false;
            if self.input.is_empty() {
                match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                    Some(frame) => self.input = frame?.into_data().unwrap_or_default(),
                    None => is_last = true,
                }
            }
            self.must_yield = true;
            let plain = self.step(is_last).map_err(BodyError::new)?;
            if !plain.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(plain))));
            }
        }
        Poll::Ready(None)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left)
    }
}
