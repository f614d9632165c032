//! One feed call at its source: waits for changes, and responds once or pushes each as it happens.
//!
//! Every message is computed as if the caller had called again with the cursor of the one before, and so under the
//! permissions of that moment. Anything but a small change is the last message, after which the caller decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Response;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::federation::ClusterId;
use tribune_core::state::SliceCursor;
use tribune_core::{Authority, Index, Topic, UpdatePacer};
use tribune_net::{ClientAddress, RemoteBody, remote_body};
use tribune_rpc::calls::{decode_message, encode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{CallRequest, VERIFY_INTERVAL};
use tribune_rpc_server::bounded_response;

use super::push_frames::PushEncoder;
use super::{FeedLag, FeedRefusal, FeedRequest, FeedResponse, FeedSource, FeedView};
use crate::recheck::RECHECK_INTERVAL;
use crate::remote_caller::RemoteCaller;

/// After this many pushes in quick succession, a response batches the changes of each interval.
const PUSH_BURST: u32 = 32;
const PUSH_INTERVAL: Duration = Duration::from_millis(40);

/// Maximum size of a request whose response stays open, and keeps it outside the memory budget of its connection.
const OPEN_REQUEST_BYTES_MAX: usize = 16 << 10;

/// A call that has yet to get its last message.
struct ServedFeedCall {
    source: FeedSource,
    caller: RemoteCaller,
    /// What the caller would request after the messages so far.
    request: Arc<FeedRequest>,
    received: Instant,
    /// The cluster that had the caller's name in the directory then, or `None` if the name was not in it.
    member: Option<Option<ClusterId>>,
    /// `None` if the call gets only one message.
    encoder: Option<PushEncoder>,
    pace: UpdatePacer<Instant>,
    /// When the list is due for a checksum, if the caller has left that to this server.
    verify_at: Option<Instant>,
    /// The slices that have had one since the list has.
    verified: BTreeSet<Topic>,
}

/// An encoded part of a response.
enum EncodedFeedMessage {
    Push(Bytes),
    Last(Bytes),
}

impl FeedSource {
    pub(crate) async fn handle_feed(
        self,
        body: &[u8],
        caller: &RemoteCaller,
        peer: Option<ClientAddress>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let request: FeedRequest = decode_message(body)?;
        if let Some(peer) = peer {
            self.report_reads(&request, caller, peer);
        }

        // A relay checks the trust in both ends only until it has passed on the head of a response.
        let may_stay_open = caller.via.len() == 1 && request.wanted.is_empty() && body.len() <= OPEN_REQUEST_BYTES_MAX;
        let stays_open = may_stay_open && request.push.as_ref().is_some_and(|terms| terms.stays_open);
        let received = Instant::now();
        let checksum_after = request.push.as_ref().map(|terms| Duration::from_millis(terms.checksum_after_ms));
        let mut call = ServedFeedCall {
            member: self.member_cluster(caller),
            source: self,
            caller: caller.clone(),
            request: Arc::new(request),
            received,
            encoder: stays_open.then(PushEncoder::default),
            pace: UpdatePacer::new(PUSH_INTERVAL, PUSH_BURST),
            verify_at: checksum_after.map(|after| received + after.min(VERIFY_INTERVAL)),
            verified: BTreeSet::new(),
        };
        match call.next_message().await? {
            EncodedFeedMessage::Last(message) => bounded_response(message),
            EncodedFeedMessage::Push(first) => Ok(Response::new(call.into_body(first))),
        }
    }

    fn member_cluster(&self, caller: &RemoteCaller) -> Option<Option<ClusterId>> {
        self.topology.route(caller.origin()).ok().map(|route| route.cluster)
    }
}

impl ServedFeedCall {
    /// Returns a body that computes each message when the connection has taken the one before.
    fn into_body(self, first: Bytes) -> RemoteBody {
        let rest = stream::try_unfold(Some(self), |call| async move {
            let Some(mut call) = call else { return Ok::<_, ForwardError>(None) };
            if let Some(pause) = call.pace.pause_after_update(Instant::now()) {
                tokio::time::sleep(pause).await;
            }
            match call.next_message().await? {
                EncodedFeedMessage::Push(push) => Ok(Some((push, Some(call)))),
                EncodedFeedMessage::Last(message) => Ok(Some((message, None))),
            }
        });
        remote_body(StreamBody::new(stream::iter([Ok(first)]).chain(rest).map_ok(Frame::data)))
    }

    async fn next_message(&mut self) -> Result<EncodedFeedMessage, ForwardError> {
        // The wait is cut into short rounds, because a loss of access or of the leader does not change the catalog.
        loop {
            let held = self.received.elapsed();
            let wait = self.request.wait().unwrap_or_default().saturating_sub(held).min(RECHECK_INTERVAL);
            let seen = match self.view() {
                Ok(view) if wait.is_zero() || view.has_updates(self.request.cursor.as_ref()) => {
                    if wait.is_zero() {
                        self.encoder = None;
                    }
                    return self.encode_changes(view, held).await;
                }
                Ok(view) => {
                    // The caller lacks nothing of this state, so the next round examines only later changes.
                    Arc::make_mut(&mut self.request).cursor = Some(view.cursor);
                    view.state.index()
                }
                // The caller knows that it is denied, and waits for access. No change of the catalog ends this round.
                Err(FeedRefusal::Denied { may_keep_copy: true, .. }) if self.request.was_denied && !wait.is_zero() => {
                    Index(u64::MAX)
                }
                Err(refusal) => return self.refuse(refusal),
            };

            let due = Instant::now() + wait;
            let catalog = self.source.rpc.discovery();
            match catalog.wait_for_change(&Topic::Catalog, seen, wait, &Authority::Unrestricted).await {
                // A catalog that is shutting down returns at once.
                Ok(state) if state.index() <= seen => {
                    drop(state);
                    tokio::time::sleep_until(due.min(Instant::now() + Duration::from_millis(50))).await;
                }
                Ok(_) => {}
                Err(_) => return self.refuse(FeedRefusal::Behind("the catalog is unavailable")),
            }
        }
    }

    fn view(&self) -> Result<FeedView, FeedRefusal> {
        // The gateway has checked the membership only when the call arrived.
        if self.encoder.is_some() && self.source.member_cluster(&self.caller) != self.member {
            return Err(FeedRefusal::Behind("the membership of the caller has changed"));
        }
        self.source.feed_view(&self.request, &self.caller)
    }

    fn refuse(&self, refusal: FeedRefusal) -> Result<EncodedFeedMessage, ForwardError> {
        let (response, reason) = match refusal {
            FeedRefusal::Denied { reason, may_keep_copy } => (FeedResponse::Denied { may_keep_copy }, reason),
            FeedRefusal::Behind(reason) => (FeedResponse::Behind, reason),
        };
        debug!(from = %self.caller.origin(), reason, "refusing a feed call");
        encode_message(&response).map(EncodedFeedMessage::Last)
    }

    async fn encode_changes(&mut self, view: FeedView, held: Duration) -> Result<EncodedFeedMessage, ForwardError> {
        let pushed = self.plan_checksums(view.pushed_topics(&self.request));
        let lag = self.source.lag_of(&self.request, &view);
        // ACL objects are not compressed together with text that others choose, and need the caller's new stamp.
        let has_new_lag = matches!(lag, Some(FeedLag::Changed(_)));
        let is_leaderless = view.is_leaderless;
        let cursor = view.cursor.clone();

        let request = self.request.clone();
        let is_small =
            request.wanted.is_empty() && pushed.is_empty() && request.cursor.is_some() && !request.starts_over;
        let encode = move || {
            let changes = view.into_changes(&request, &pushed, held, lag)?;
            let is_full = changes.is_full;
            let message = encode_message(&FeedResponse::Changes(Box::new(changes)))?;
            let is_last = is_full || is_leaderless || has_new_lag;
            Ok(if is_last { EncodedFeedMessage::Last(message) } else { EncodedFeedMessage::Push(message) })
        };
        let encoded = if is_small {
            encode()
        } else {
            // Encoding slices or all summaries would delay the other requests on this thread.
            tokio::task::spawn_blocking(encode).await.unwrap_or(Err(ForwardError::Unreachable))
        };
        let message = match encoded? {
            EncodedFeedMessage::Push(message) => message,
            last @ EncodedFeedMessage::Last(_) => return Ok(last),
        };
        let Some(push) = self.encoder.as_mut().and_then(|encoder| encoder.encode(&message)) else {
            return Ok(EncodedFeedMessage::Last(message));
        };

        let request = Arc::make_mut(&mut self.request);
        request.cursor = Some(cursor);
        request.wants_checksum = false;
        request.was_denied = false;
        Ok(EncodedFeedMessage::Push(push))
    }

    /// Verifies the list and each slice that changes once per interval, as a caller does that fetches them.
    fn plan_checksums(&mut self, topics: Vec<Topic>) -> Vec<(Topic, SliceCursor)> {
        let now = Instant::now();
        if self.verify_at.is_some_and(|at| now >= at) {
            self.verify_at = Some(now + VERIFY_INTERVAL);
            self.verified.clear();
            Arc::make_mut(&mut self.request).wants_checksum = true;
        }
        let mut slices = Vec::new();
        for topic in topics {
            let wants_checksum = self.verified.insert(topic.clone());
            slices.push((topic, SliceCursor { position: None, wants_checksum }));
        }
        slices
    }
}
