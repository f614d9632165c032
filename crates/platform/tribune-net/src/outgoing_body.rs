//! Response bodies: sent in chunks and charged to the client's memory budget. A response is aborted if the client does
//! not read the next chunk in time; the total duration is unlimited.
//!
//! hyper polls for a chunk as soon as it has passed on the previous one, then waits for the client without polling
//! again. The time of the last chunk is therefore stored in a task-local and watched by the sending task.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::memory::MemoryShare;
use crate::request_counter::CountedRequest;
use crate::response_charge::{ResponseCharge, ResponseChunk};

/// Maximum chunk size in bytes. Two chunks fill HTTP/2's default window, and the slowest modem can read one per
/// [`AcceptorLimits::response_stall_max`](crate::AcceptorLimits).
const CHUNK_BYTES_MAX: usize = 32 * 1024;

tokio::task_local! {
    /// The time at which the sending task got its last chunk, or `None` if no chunk is outstanding.
    static CHUNK_SENT_AT: Cell<Option<Instant>>;
}

fn note_chunk(sent_at: Option<Instant>) {
    // Responses over reverse tunnels are not monitored, because the peer is a node.
    let _unwatched = CHUNK_SENT_AT.try_with(|it| it.set(sent_at));
}

/// Runs `sending` with the task-local that detects stalled responses.
pub(crate) fn with_stall_detection<F: Future>(sending: F) -> impl Future<Output = F::Output> {
    CHUNK_SENT_AT.scope(Cell::new(None), sending)
}

/// Resolves when a chunk has been outstanding for `stall_max`. Poll it inside [`with_stall_detection`], after the
/// sending future.
pub(crate) async fn wait_for_stall(stall_max: Duration) {
    // Most responses are taken at once, and need no timer.
    let mut timer: Option<Pin<Box<Sleep>>> = None;
    std::future::poll_fn(|cx| {
        let Ok(Some(sent_at)) = CHUNK_SENT_AT.try_with(Cell::get) else { return Poll::Pending };
        let due = sent_at + stall_max;
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(cx)
    })
    .await;
}

/// An executor that runs each HTTP/2 stream until its response completes or stalls.
#[derive(Clone)]
pub(crate) struct StreamExecutor {
    pub(crate) stall_max: Duration,
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        // Box the future, or the task would store it twice.
        let stream = Box::pin(stream);
        let stall_max = self.stall_max;
        // hyper ends the task when its connection closes.
        tokio::spawn(with_stall_detection(async move {
            tokio::select! {
                biased;
                _ = stream => {}
                () = wait_for_stall(stall_max) => metrics::counter!("tribune.http.answers_not_taken").increment(1),
            }
        }));
    }
}

/// A response body that keeps its request in flight until the last chunk has been yielded.
pub(crate) struct OutgoingBody<B> {
    /// `None` if a fixed text replaces the service's response.
    body: Option<B>,
    /// Data read from the body but not yet yielded.
    unsent: Bytes,
    memory: Arc<MemoryShare>,
    /// Set for HTTP/2. An HTTP/1 connection has only one response at a time.
    charge: Option<Arc<ResponseCharge>>,
    _request: CountedRequest,
}

impl<B> OutgoingBody<B> {
    pub(crate) fn new(body: B, memory: Arc<MemoryShare>, request: CountedRequest) -> Self {
        Self { body: Some(body), unsent: Bytes::new(), memory, charge: None, _request: request }
    }

    /// Creates a body from a fixed text.
    pub(crate) fn from_text(text: &'static str, memory: Arc<MemoryShare>, request: CountedRequest) -> Self {
        Self { body: None, unsent: Bytes::from_static(text.as_bytes()), memory, charge: None, _request: request }
    }

    /// Discards the content, for `HEAD` requests.
    pub(crate) fn emptied(mut self) -> Self {
        self.body = None;
        self.unsent = Bytes::new();
        self
    }

    /// Holds `charge` until the body and all of its chunks have been dropped.
    pub(crate) fn hold(&mut self, charge: ResponseCharge) {
        self.charge = Some(Arc::new(charge));
    }

    fn next_chunk(&mut self) -> Frame<ResponseChunk> {
        note_chunk(Some(Instant::now()));
        let data = self.unsent.split_to(self.unsent.len().min(CHUNK_BYTES_MAX));
        Frame::data(ResponseChunk::new(data, self.charge.as_ref()))
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for OutgoingBody<B> {
    type Data = ResponseChunk;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, B::Error>>> {
        if !self.unsent.is_empty() {
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }
        // Time spent waiting for the service does not count as a client stall.
        note_chunk(None);

        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        match ready!(Pin::new(body).poll_frame(cx)).transpose()? {
            Some(frame) => Poll::Ready(Some(Ok(match frame.into_data() {
                Ok(data) => {
                    self.unsent = self.memory.reserve_response(data);
                    self.next_chunk()
                }
                Err(trailers) => trailers.map_data(|data| ResponseChunk::new(data, None)),
            }))),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.unsent.len() as u64;
        let to_come = self.body.as_ref().map(Body::size_hint);
        let to_come = to_come.unwrap_or_else(|| SizeHint::with_exact(0));
        let mut hint = SizeHint::new();
        hint.set_lower(to_come.lower() + held);
        if let Some(upper) = to_come.upper() {
            hint.set_upper(upper + held);
        }
        hint
    }
}

impl<B> Drop for OutgoingBody<B> {
    fn drop(&mut self) {
        note_chunk(None);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Buf;
    use http_body_util::{BodyExt, Full};
    use tokio::time::sleep;

    use super::*;

    const STALL_MAX: Duration = Duration::from_secs(30);

    fn body_of_length(bytes: usize) -> OutgoingBody<Full<Bytes>> {
        let activity = crate::connection_activity::ConnectionActivity::new();
        let request = activity.start_request();
        OutgoingBody::new(Full::new(Bytes::from(vec![7; bytes])), MemoryShare::new(0).part(0), request)
    }

    /// Reads a response, pausing before each chunk, and returns the number of bytes received.
    async fn taken(mut response: OutgoingBody<Full<Bytes>>, rest: Duration) -> Option<usize> {
        let taking = async {
            let mut taken = 0;
            while let Some(frame) = response.frame().await {
                taken += frame.unwrap_or_else(|never: Infallible| match never {}).data_ref().unwrap().remaining();
                sleep(rest).await;
            }
            drop(response);
            // Any further delay is not caused by the client.
            sleep(STALL_MAX * 2).await;
            taken
        };

        with_stall_detection(async {
            tokio::select! {
                biased;
                taken = taking => Some(taken),
                () = wait_for_stall(STALL_MAX) => None,
            }
        })
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn stall_timeout_applies_per_chunk() {
        let long = 20 * CHUNK_BYTES_MAX + 1;
        assert_eq!(taken(body_of_length(long), STALL_MAX * 9 / 10).await, Some(long));
        assert_eq!(taken(body_of_length(long), STALL_MAX * 11 / 10).await, None);
        assert_eq!(taken(body_of_length(0), STALL_MAX * 11 / 10).await, Some(0));
    }

    #[test]
    fn size_hint_is_exact_after_each_chunk() {
        let mut response = body_of_length(CHUNK_BYTES_MAX + 1);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        for left in [CHUNK_BYTES_MAX + 1, 1] {
            assert!(!response.is_end_stream());
            assert_eq!(response.size_hint().exact(), Some(left as u64));
            assert!(Pin::new(&mut response).poll_frame(&mut cx).is_ready());
        }
        assert!(response.is_end_stream());
    }
}
