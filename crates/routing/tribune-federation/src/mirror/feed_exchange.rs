//! One feed call at its caller: sends the request, and reads the messages of the response one at a time.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http::StatusCode;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use tribune_core::state::AclLag;
use tribune_core::{Authority, DatacenterName};
use tribune_net::{BODY_STALL_MAX, RemoteBody, remote_body};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{CallRequest, calls};

use crate::feed::{FeedBodyPart, FeedRequest, FeedResponse, PushDecoder, PushTerms};
use crate::forwarder::Forwarder;

/// A call that has yet to return its last message. Dropping it cancels the call.
pub(super) struct FeedExchange {
    request: Arc<SentFeedRequest>,
    messages: BoxStream<'static, Result<ReceivedFeedMessage, ForwardError>>,
}

/// The parts of a request that its messages refer to.
pub(super) struct SentFeedRequest {
    pub(super) at: Instant,
    pub(super) is_compressed: bool,
    pub(super) lag: Option<Arc<AclLag>>,
    pub(super) push: Option<PushTerms>,
}

/// A message of the source, or the failure of its call.
pub(super) struct FeedReply {
    pub(super) request: Arc<SentFeedRequest>,
    pub(super) response: Result<FeedResponse, ForwardError>,
    pub(super) is_last: bool,
}

struct ReceivedFeedMessage {
    response: FeedResponse,
    is_last: bool,
}

/// The rest of a response.
struct FeedBody {
    body: RemoteBody,
    decoder: PushDecoder,
    /// When the wait of the call ends, if its response may stay open.
    open_until: Option<Instant>,
}

impl FeedExchange {
    /// Prepares a call, which the first [`Self::next`] sends. `lag` is the one that the caller has.
    pub(super) fn new(
        forwarder: Forwarder,
        to: DatacenterName,
        request: FeedRequest,
        lag: Option<Arc<AclLag>>,
    ) -> Self {
        let sent = SentFeedRequest::new(&request, lag);
        Self { request: sent, messages: stream::once(send(forwarder, to, request)).try_flatten().boxed() }
    }

    /// Returns a call that fails without being sent.
    pub(super) fn unsent(request: &FeedRequest) -> Self {
        Self { request: SentFeedRequest::new(request, None), messages: stream::empty().boxed() }
    }

    /// Returns the next message. Canceling this loses none.
    pub(super) async fn next(&mut self) -> FeedReply {
        let request = self.request.clone();
        match self.messages.next().await.unwrap_or(Err(ForwardError::Unreachable)) {
            Ok(ReceivedFeedMessage { response, is_last }) => FeedReply { request, response: Ok(response), is_last },
            Err(error) => FeedReply { request, response: Err(error), is_last: true },
        }
    }
}

impl SentFeedRequest {
    fn new(request: &FeedRequest, lag: Option<Arc<AclLag>>) -> Arc<Self> {
        Arc::new(Self { at: Instant::now(), is_compressed: request.is_compressed, lag, push: request.push.clone() })
    }
}

impl FeedReply {
    /// Returns whether it says nothing about the copy, so that another call may still succeed.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self.response, Err(_) | Ok(FeedResponse::Behind))
    }

    /// Returns whether it reports that the catalog has not changed.
    pub(super) fn is_unchanged(&self) -> bool {
        let Ok(FeedResponse::Changes(changes)) = &self.response else { return false };
        !changes.is_full && changes.changed.is_empty() && changes.removed.is_empty() && changes.nodes_index.is_none()
    }
}

/// Sends a call, and returns its messages.
async fn send(
    forwarder: Forwarder,
    to: DatacenterName,
    request: FeedRequest,
) -> Result<BoxStream<'static, Result<ReceivedFeedMessage, ForwardError>>, ForwardError> {
    let stays_open = request.push.as_ref().is_some_and(|terms| terms.stays_open);
    let topology = forwarder.topology().clone();
    let endpoint = if stays_open { Some(topology.stream_endpoint(&to, true).await?) } else { None };
    let open_until = stays_open.then(|| Instant::now() + request.wait().unwrap_or_default());
    let body = calls::start_read(&*forwarder.datacenter_transport(), &to, &request, &Authority::Unrestricted).await?;

    let body = FeedBody { body, decoder: PushDecoder::default(), open_until };
    let messages = stream::try_unfold(Some(body), |body| async move {
        let Some(body) = body else { return Ok(None) };
        body.read_message().await.map(Some)
    });
    let Some(endpoint) = endpoint else { return Ok(messages.boxed()) };
    // Only the heartbeats of the link show that the connection is alive. The forwarder stops watching it at the head.
    let moved = async move {
        topology.wait_for_move(&to, &endpoint).await;
        debug!(dc = %to, %endpoint, "abandoning a response of the feed because the link has left its server");
    };
    Ok(messages.take_until(moved).boxed())
}

impl FeedBody {
    /// Returns the next message, and what follows it.
    async fn read_message(mut self) -> Result<(ReceivedFeedMessage, Option<Self>), ForwardError> {
        let due = match self.open_until {
            Some(until) if self.decoder.has_pushes() => until.max(Instant::now()),
            _ => Instant::now(),
        };
        loop {
            match self.decoder.next_part() {
                FeedBodyPart::Incomplete => self.receive(due + BODY_STALL_MAX).await?,
                FeedBodyPart::Push(message) if self.open_until.is_some() => {
                    let response = calls::decode_message(&message)?;
                    return Ok((ReceivedFeedMessage { response, is_last: false }, Some(self)));
                }
                FeedBodyPart::Push(_) | FeedBodyPart::Invalid => return Err(broken("it has an invalid push")),
                FeedBodyPart::Last(start) => {
                    let whole = stream::iter([Ok(Frame::data(start))]).chain(BodyStream::new(self.body));
                    let response = calls::finish_read(remote_body(StreamBody::new(whole))).await?;
                    return Ok((ReceivedFeedMessage { response, is_last: true }, None));
                }
            }
        }
    }

    async fn receive(&mut self, deadline: Instant) -> Result<(), ForwardError> {
        let frame = timeout_at(deadline, self.body.frame()).await.map_err(|_| broken("it has stalled"))?;
        let frame = frame.ok_or_else(|| broken("it ends before its last message"))?.map_err(broken)?;
        self.decoder.extend(&frame.into_data().unwrap_or_default());
        Ok(())
    }
}

fn broken(reason: impl std::fmt::Display) -> ForwardError {
    ForwardError::refused(StatusCode::BAD_GATEWAY, format!("invalid response from the feed: {reason}"))
}
