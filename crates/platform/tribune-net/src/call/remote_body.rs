//! Response bodies received from other nodes.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep};

use super::http_connection::describe_error;
use crate::request_counter::CountedRequest;

/// A streaming response body from another node. The request's deadline also applies to the body.
pub type RemoteBody = UnsyncBoxBody<Bytes, BodyError>;

/// An error that truncated a body. The downstream client sees a broken connection, never a complete response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BodyError(String);

impl BodyError {
    /// Creates an error with a reason for the log.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self(reason.to_string())
    }
}

/// Converts any body into a [`RemoteBody`].
pub fn remote_body(body: impl Body<Data = Bytes, Error: fmt::Display> + Send + 'static) -> RemoteBody {
    body.map_err(BodyError::new).boxed_unsync()
}

/// Wraps an incoming body with a deadline. Its request counts as in flight until the body is dropped.
pub(crate) fn received_body<B>(frames: B, deadline: Instant, request: CountedRequest) -> RemoteBody
where
    B: Body<Data = Bytes, Error: Error + 'static> + Unpin + Send + 'static,
{
    ReceivedBody { frames, deadline, timer: None, _request: request }.boxed_unsync()
}

struct ReceivedBody<B> {
    frames: B,
    deadline: Instant,
    /// Set at the first wait. Most bodies arrive with their headers.
    timer: Option<Pin<Box<Sleep>>>,
    _request: CountedRequest,
}

impl<B: Body<Data = Bytes, Error: Error + 'static> + Unpin> Body for ReceivedBody<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match Pin::new(&mut self.frames).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame.map(|frame| {
                frame.map_err(|error| {
                    BodyError(format!("the response body was interrupted: {}", describe_error(&error)))
                })
            })),
            Poll::Pending => {
                let deadline = self.deadline;
                let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
                timer.as_mut().poll(cx).map(|()| Some(Err(BodyError::new("timed out reading the response body"))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.frames.size_hint()
    }
}
