//! Serves `/rpc/slice`: what the caller lacks of the records that one topic needs, now or after a change.

use std::time::Duration;

use http::{Response, StatusCode};
use tracing::debug;
use tribune_core::state::{SliceChanges, SliceQuery, View};
use tribune_core::{Authority, AuthorizeError, Index, ReadConsistency, Topic, Watch, WatchOutcome, WatchedTopics};
use tribune_net::mark_behind;
use tribune_rpc::calls::{CallErrorMessage, SliceRequest, SliceResponse, WAIT_MAX, encode_message, leaderless_error};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_trace::log_hidden_instances;

use super::RpcService;
use crate::response::{bounded_response, refuse_caller, result_response};

/// Estimated size from which a whole slice is encoded where it does not delay other requests.
pub(super) const LARGE_SLICE_BYTES_MIN: usize = 64 << 10;

impl RpcService {
    pub(super) async fn handle_slice(
        &self,
        request: SliceRequest,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        if let Some(known) = request.changed_since {
            return Box::pin(self.handle_changed_names(known, Duration::from_millis(request.wait_ms), caller)).await;
        }
        if !request.topic.is_of_catalog() {
            let text = "a slice contains only nodes, services and checks: use the HTTP API";
            return Err(ForwardError::refused(StatusCode::BAD_REQUEST, text));
        }

        let read = match self.read_slice(&request, caller).await {
            Ok(read) => read,
            Err(error) => return refuse_caller(error),
        };
        if let Some(address) = request.address {
            // A reverse lookup is not followed, so it has neither an index nor a cursor.
            let records = read.state.view(&read.authority).address_slice(address);
            return result_response(Ok(SliceResponse {
                index: Index(0),
                changes: SliceChanges::whole(records),
                provisional: read.state.provisional_origin(),
                staleness_secs: self.staleness_secs(),
                position: None,
            }));
        }

        if let Topic::Service(service) = &request.topic {
            log_hidden_instances(read.state.view(&read.authority), service);
        }
        let is_behind = is_behind_caller(&request, &read);
        if is_behind {
            debug!(topic = ?request.topic, "marking a slice as behind because its caller is ahead");
        }
        let mut response = Box::pin(self.encode_slice(request, read)).await?;
        if is_behind {
            mark_behind(&mut response);
        }
        Ok(response)
    }

    /// Returns the state to take a slice from, and the caller's rights as of that state.
    async fn read_slice(&self, request: &SliceRequest, caller: Authority) -> Result<WatchOutcome, AuthorizeError> {
        let catalog = &*self.discovery;
        let authorizer = &*self.authorizer;
        let consistency = if request.fresh { ReadConsistency::Default } else { ReadConsistency::Stale };
        let WatchOutcome { state, authority } = self.read_now(&request.topic, consistency, caller).await?;
        let topics = &slice_topics(request, state.view(&authority));
        if request.index == Index(0) || topics.visible_index(state.view(&authority)) > request.index {
            return Ok(WatchOutcome { state, authority });
        }
        // The caller is up to date. Its wait must not keep an old state alive.
        drop(state);
        let wait = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
        Watch { catalog, authorizer, topics, consistency }.wait(&authority, request.index, wait).await
    }

    /// Returns a state without waiting for a change, and the caller's rights as of that state.
    pub(super) async fn read_now(
        &self,
        topic: &Topic,
        consistency: ReadConsistency,
        caller: Authority,
    ) -> Result<WatchOutcome, AuthorizeError> {
        let state = if consistency == ReadConsistency::Stale {
            self.discovery.cached(topic, &caller).ok_or_else(leaderless_error)?
        } else {
            self.discovery.read(topic, consistency, &caller).await?
        };
        // The state may have a revocation that was applied after the caller was authorized.
        let authority = if caller.predates(&state) { self.authorizer.renew(&caller).await? } else { caller };
        Ok(WatchOutcome { state, authority })
    }

    pub(super) fn staleness_secs(&self) -> u64 {
        self.discovery.staleness(&Topic::Catalog, &Authority::Unrestricted).as_secs_f64().ceil() as u64
    }

    async fn encode_slice(
        &self,
        request: SliceRequest,
        read: WatchOutcome,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let WatchOutcome { state, authority } = read;
        let staleness_secs = self.staleness_secs();
        let is_large = !state.view(&authority).reads_only_changes(SliceQuery::new(&request.topic, &request.cursor))
            && state.estimated_bytes(&request.topic, LARGE_SLICE_BYTES_MIN) >= LARGE_SLICE_BYTES_MIN;

        let own = self.own.clone();
        let response = move || {
            let view = state.view(&authority);
            let mut changes = view.slice_changes(SliceQuery::new(&request.topic, &request.cursor));
            if request.is_for_dns {
                changes.retain_routing_data(&request.topic);
            }
            if includes_group(&request) {
                changes.records.extend(state.failover_records(&own));
            }
            SliceResponse {
                index: slice_topics(&request, view).visible_index(view),
                changes,
                provisional: state.provisional_origin(),
                staleness_secs,
                position: request.is_for_dns.then(|| view.catalog_position(&own)),
            }
        };

        if !is_large {
            return result_response(Ok(response()));
        }
        let encoding = tokio::task::spawn_blocking(move || encode_message(&Ok::<_, CallErrorMessage>(response())));
        bounded_response(encoding.await.unwrap_or(Err(ForwardError::Unreachable))?)
    }
}

/// Returns whether the caller has seen a newer slice than this server can give it.
fn is_behind_caller(request: &SliceRequest, read: &WatchOutcome) -> bool {
    if request.fresh || read.state.has_reached(request.index) {
        return false;
    }
    let view = read.state.view(&read.authority);
    slice_topics(request, view).visible_index(view) < request.index
}

/// Returns the topics that a slice depends on. An unknown node name may be a node ID, which any node change can affect.
fn slice_topics(request: &SliceRequest, view: View<'_>) -> WatchedTopics {
    let mut topics = WatchedTopics::new(match &request.topic {
        Topic::Node(key) if view.node(key.as_str()).is_none() => Topic::Nodes,
        topic => topic.clone(),
    });
    if includes_group(request) {
        topics.add_topic(Topic::Config);
    }
    topics
}

fn includes_group(request: &SliceRequest) -> bool {
    request.with_failover_group && matches!(request.topic, Topic::Service(_))
}
