//! Collects a body into contiguous memory, with a size limit, for as long as it makes progress.

use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::{Instant, timeout_at};

use crate::progress::transfer_time_max;
use crate::request_body::UPLOAD_BYTES_MIN;

/// An error collecting a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CollectError<E> {
    /// The body exceeds the limit. Holds a lower bound of its size in bytes.
    #[error("the body is too long: {0} bytes")]
    TooLong(u64),
    /// The body stopped making progress.
    #[error("the body did not arrive in time")]
    TimedOut,
    /// The body stream failed.
    #[error("{0}")]
    Broken(E),
}

impl<E> CollectError<E> {
    /// Returns the HTTP status to respond with.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TimedOut => StatusCode::REQUEST_TIMEOUT,
            Self::Broken(_) => StatusCode::BAD_REQUEST,
        }
    }
}

/// Collects a body of at most `bytes_max` bytes. It must end or grow by [`UPLOAD_BYTES_MIN`] within each `stall_max`.
/// It gets no more time in total than a request of the size received so far.
pub async fn collect_body<B>(body: B, bytes_max: usize, stall_max: Duration) -> Result<Bytes, CollectError<B::Error>>
where
    B: Body<Data = Bytes>,
{
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let within = |bytes: u64| if bytes > bytes_max as u64 { Err(CollectError::TooLong(bytes)) } else { Ok(()) };
    within(body.size_hint().lower())?;

    let mut body = pin!(body);
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    let started = Instant::now();
    let mut deadline = started + stall_max;
    let mut progress = 0;
    while !body.is_end_stream()
        && let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(|_| CollectError::TimedOut)?
    {
        let Ok(data) = frame.map_err(CollectError::Broken)?.into_data() else { continue };
        let received = first.len() + all.len() + data.len();
        within(received as u64)?;
        progress += data.len();
        if progress >= UPLOAD_BYTES_MIN {
            progress = 0;
            deadline = (Instant::now() + stall_max).min(started + transfer_time_max(received));
        }

        // Most bodies arrive in a single frame, which needs no copy.
        if first.is_empty() && all.is_empty() {
            first = data;
        } else {
            all.extend_from_slice(&std::mem::take(&mut first));
            all.extend_from_slice(&data);
        }
    }
    Ok(if all.is_empty() { first } else { all.freeze() })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use futures::StreamExt;
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;

    use super::*;

    const TIME_MAX: Duration = Duration::from_secs(30);

    /// A body of unknown length. A silent one never ends.
    struct ChunkedTestBody {
        left: &'static [&'static str],
        is_silent: bool,
    }

    impl Body for ChunkedTestBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some((chunk, left)) = self.left.split_first() else {
                return if self.is_silent { Poll::Pending } else { Poll::Ready(None) };
            };
            self.left = left;
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(chunk.as_bytes())))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_is_collected_unless_it_trickles() {
        for (chunk, expected) in [(UPLOAD_BYTES_MIN, Ok(10 * UPLOAD_BYTES_MIN)), (1, Err(CollectError::TimedOut))] {
            let frames = futures::stream::iter(0..10).then(|_| async move {
                tokio::time::sleep(TIME_MAX / 2).await;
                Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; chunk])))
            });
            let collected = collect_body(StreamBody::new(frames), usize::MAX, TIME_MAX).await;
            assert_eq!(collected.map(|body| body.len()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn minimal_progress_does_not_extend_a_body_past_its_deadline() {
        for (pause, is_collected) in [(Duration::from_secs(1), true), (TIME_MAX / 2, false)] {
            let frames = futures::stream::iter(0..700).then(|_| async move {
                tokio::time::sleep(pause).await;
                Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; UPLOAD_BYTES_MIN])))
            });
            assert_eq!(collect_body(StreamBody::new(frames), usize::MAX, TIME_MAX).await.is_ok(), is_collected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_is_collected_within_its_limits() {
        type Case = (ChunkedTestBody, Result<&'static str, CollectError<Infallible>>);
        let cases: [Case; 5] = [
            (ChunkedTestBody { left: &[], is_silent: false }, Ok("")),
            (ChunkedTestBody { left: &["abcd"], is_silent: false }, Ok("abcd")),
            (ChunkedTestBody { left: &["a", "", "bc", "d"], is_silent: false }, Ok("abcd")),
            (ChunkedTestBody { left: &["ab", "cde"], is_silent: false }, Err(CollectError::TooLong(5))),
            (ChunkedTestBody { left: &["ab"], is_silent: true }, Err(CollectError::TimedOut)),
        ];

        for (body, expected) in cases {
            let left = body.left;
            let collected = collect_body(body, 4, TIME_MAX).await;
            assert_eq!(collected, expected.map(Bytes::from), "{left:?}");
        }

        let announced = collect_body(Full::new(Bytes::from("abcdef")), 4, TIME_MAX).await;
        assert_eq!(announced, Err(CollectError::TooLong(6)));
        assert_eq!(announced.unwrap_err().status(), StatusCode::PAYLOAD_TOO_LARGE);
    }
}
