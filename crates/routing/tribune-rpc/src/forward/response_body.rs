//! Streaming of response bodies from other nodes, with a stall limit and eviction.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tribune_net::{BODY_STALL_MAX, BodyError, SharePermit};
pub use tribune_net::{RemoteBody, remote_body};

/// Budget for streamed responses. It is far below a connection's flow-control window, which they therefore cannot fill.
pub const UNREAD_BYTES_MAX: usize = 192 << 20;
/// The highest cost of a streamed response, so that one of any length fits the budget.
const STREAM_COST_MAX: u64 = 32 << 20;
/// The cost of a response of unknown length: the flow-control window of its stream.
const STREAM_COST_DEFAULT: u64 = 1 << 20;

/// Marks a response whose body occupies a connection to another node until it is read or dropped.
#[derive(Debug, Clone, Copy)]
pub struct StreamedResponse;

/// Creates a body from bytes in memory.
pub fn full_body(bytes: Bytes) -> RemoteBody {
    remote_body(Full::new(bytes))
}

/// Wraps a streamed body so that it fails if it stalls. It may be as large as the state, and its deadline ends it.
pub fn limited_body(body: RemoteBody) -> RemoteBody {
    LimitedBody { body, stall: stall_timer() }.boxed_unsync()
}

struct LimitedBody {
    body: RemoteBody,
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

/// Returns the part of [`UNREAD_BYTES_MAX`] that a streamed body takes: its length, which the sender holds.
pub fn unread_cost(body: &impl Body) -> usize {
    body.size_hint().exact().unwrap_or(STREAM_COST_DEFAULT).min(STREAM_COST_MAX) as usize
}

/// Ties a body to a permit. Eviction drops the inner body at once, and fails the next read.
pub fn evictable_body(body: RemoteBody, permit: SharePermit) -> RemoteBody {
    let slot = Arc::new(Mutex::new(Some((body, Waker::noop().clone()))));
    let evicted = permit.evicted();
    let shared = Arc::downgrade(&slot);
    // This needs a task, because the body of a stalled client is never polled.
    let task = tokio::spawn(async move {
        evicted.await;
        let taken = shared.upgrade().and_then(|slot| slot.lock().take());
        if let Some((_, reader)) = taken {
            reader.wake();
        }
    });
    EvictableBody { slot, permit, _task: AbortOnDropHandle::new(task) }.boxed_unsync()
}

struct EvictableBody {
    /// The body and its last reader, until the eviction.
    slot: Arc<Mutex<Option<(RemoteBody, Waker)>>>,
    permit: SharePermit,
    _task: AbortOnDropHandle<()>,
}

impl Body for EvictableBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.permit.mark_used();
        let mut slot = self.slot.lock();
        let Some((body, reader)) = &mut *slot else {
            return Poll::Ready(Some(Err(BodyError::new("the client has too many unread responses"))));
        };
        reader.clone_from(cx.waker());
        Pin::new(body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.slot.lock().as_ref().is_some_and(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.slot.lock().as_ref().map(|(body, _)| body.size_hint()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::fair_share::ShareHolder;
    use tribune_net::FairShare;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn eviction_frees_a_body_that_is_never_polled() {
        let share = FairShare::new(4);
        let acquire = |host: u8, cost| share.acquire(ShareHolder::anonymous([10, 0, 0, host].into()), cost).unwrap();
        let (sender, dropped) = tokio::sync::oneshot::channel::<()>();
        let inner = full_body(Bytes::from_static(b"unread")).map_frame(move |frame| {
            let _held = &sender;
            frame
        });
        let body = evictable_body(inner.boxed_unsync(), acquire(1, 4));

        let _newcomer = acquire(2, 1);
        assert!(tokio::time::timeout(BODY_STALL_MAX, dropped).await.is_ok());
        assert!(body.collect().await.is_err());
    }
}
