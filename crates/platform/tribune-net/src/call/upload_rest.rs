//! Request bodies of any size, which a node passes on while they arrive.
//!
//! A request to another node has its body in memory, so that it can be sent again. An upload has only its start there.
//! The rest is read once a node has taken that start, and from then on the request cannot move to another node.

use std::fmt;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Request;
use http_body_util::{BodyStream, Full, StreamBody};
use hyper::body::Body;
use parking_lot::Mutex;

use super::remote_body::{RemoteBody, remote_body};
use crate::body_collector::{CollectError, collect_body};

/// A request extension with the part of the body that has not arrived yet. Clones share it.
#[derive(Clone)]
pub struct UploadRest(Arc<Mutex<Option<RemoteBody>>>);

impl UploadRest {
    /// Collects a body like [`collect_body`] until it has `start_bytes`. Also returns the rest, if there may be one.
    pub async fn split<B>(
        body: B,
        start_bytes: usize,
        stall_max: Duration,
    ) -> Result<(Bytes, Option<Self>), CollectError<B::Error>>
    where
        B: Body<Data = Bytes, Error: fmt::Display> + Send + 'static,
    {
        let mut body = Box::pin(body);
        let mut received = 0;
        let frames = stream::poll_fn(|cx| {
            if received >= start_bytes {
                return Poll::Ready(None);
            }
            let frame = ready!(body.as_mut().poll_frame(cx));
            if let Some(Ok(frame)) = &frame {
                received += frame.data_ref().map_or(0, Bytes::len);
            }
            Poll::Ready(frame)
        });
        let start = collect_body(StreamBody::new(frames), usize::MAX, stall_max).await?;
        if start.len() < start_bytes || body.is_end_stream() {
            return Ok((start, None));
        }
        Ok((start, Some(Self(Arc::new(Mutex::new(Some(remote_body(body))))))))
    }

    /// Returns a request with its whole body, for a handler on this node.
    pub fn rejoin(mut request: Request<Bytes>) -> Request<RemoteBody> {
        let rest = request.extensions_mut().remove::<Self>().and_then(|rest| rest.take());
        request.map(|start| match rest {
            Some(rest) => {
                let start = BodyStream::new(remote_body(Full::new(start)));
                remote_body(StreamBody::new(start.chain(BodyStream::new(rest))))
            }
            None => remote_body(Full::new(start)),
        })
    }

    /// Returns the rest, unless an earlier attempt has begun to send it.
    pub fn take(&self) -> Option<RemoteBody> {
        self.0.lock().take()
    }
}

impl fmt::Debug for UploadRest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UploadRest")
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt;
    use hyper::body::Frame;

    use super::*;

    #[tokio::test]
    async fn only_the_start_of_an_upload_is_collected() {
        for (start_bytes, expected_start, has_rest) in [(3, "abcd", true), (6, "abcdef", true), (7, "abcdef", false)] {
            let frames = ["ab", "cd", "ef"].map(|text| Ok::<_, Infallible>(Frame::data(Bytes::from(text))));
            let body = StreamBody::new(stream::iter(frames));
            let (start, rest) = UploadRest::split(body, start_bytes, Duration::from_secs(30)).await.unwrap();
            assert_eq!((&start[..], rest.is_some()), (expected_start.as_bytes(), has_rest));

            let mut request = Request::new(start);
            if let Some(rest) = rest {
                request.extensions_mut().insert(rest);
            }
            let whole = UploadRest::rejoin(request).into_body().collect().await.unwrap();
            assert_eq!(whole.to_bytes(), "abcdef");
        }
    }
}
