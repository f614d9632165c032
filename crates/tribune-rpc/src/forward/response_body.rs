//! Streaming of response bodies from other nodes, with size and stall limits.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Full};
use tribune_net::{BODY_STALL_MAX, BodyError};
pub use tribune_net::{RemoteBody, remote_body};

/// Maximum size of a streamed response, in bytes: several times the largest list of a large datacenter.
pub const STREAMED_BYTES_MAX: u64 = 1 << 30;

/// Creates a body from bytes in memory.
pub fn full_body(bytes: Bytes) -> RemoteBody {
    remote_body(Full::new(bytes))
}

/// Wraps a streamed body so that it fails if it stalls or exceeds the size limit.
pub fn limited_body(body: RemoteBody) -> RemoteBody {
    LimitedBody { body, bytes_left: STREAMED_BYTES_MAX, stall: stall_timer() }.boxed_unsync()
}

struct LimitedBody {
    body: RemoteBody,
    bytes_left: u64,
    stall: BoxFuture<'static, ()>,
}

fn stall_timer() -> BoxFuture<'static, ()> {
    Box::pin(tokio::time::sleep(BODY_STALL_MAX))
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                this.stall = stall_timer();
                let length = frame.data_ref().map_or(0, |data| data.len() as u64);
                match this.bytes_left.checked_sub(length) {
                    Some(left) => this.bytes_left = left,
                    None => return Poll::Ready(Some(Err(BodyError::new("the response is too large")))),
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(other) => Poll::Ready(other),
            Poll::Pending => match this.stall.as_mut().poll(cx) {
                Poll::Ready(()) => Poll::Ready(Some(Err(BodyError::new("the response stalled")))),
                Poll::Pending => Poll::Pending,
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
