//! Serves `/rpc/slice`: the part of the catalog that one topic needs, now or once it has changed for the caller.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tribune_core::state::{SnapshotRecord, View};
use tribune_core::{Authority, AuthorizeError, Index, ReadConsistency, Topic, Watch, WatchOutcome, WatchedTopics};
use tribune_net::mark_behind;
use tribune_rpc::calls::{CallErrorMessage, SliceRequest, SliceResponse, WAIT_MAX, encode_message, leaderless_error};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::{RpcService, bounded_response, refuse_caller, result_response};

/// Minimum size at which a slice is encoded once and shared between callers.
const SHARED_SLICE_BYTES_MIN: usize = 64 << 10;
/// Maximum number of shared slices retained.
const SHARED_SLICES_MAX: usize = 4;

/// The most recent large slices, so that one with many waiters is encoded once.
#[derive(Default)]
pub(crate) struct SharedSlices(Mutex<VecDeque<(SharedSliceKey, Arc<OnceCell<Bytes>>)>>);

/// Everything that an encoded slice depends on.
#[derive(PartialEq)]
struct SharedSliceKey {
    authority: Authority,
    topic: Topic,
    with_failover_group: bool,
    state_version: u64,
    rights_index: Index,
    staleness_secs: u64,
}

impl RpcService {
    pub(super) async fn handle_slice(
        &self,
        request: SliceRequest,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        if !request.topic.is_of_catalog() {
            let text = "a slice contains only nodes, services and checks: use the HTTP API";
            return Err(ForwardError::refused(StatusCode::BAD_REQUEST, text));
        }

        let read = match self.read_slice(&request, caller).await {
            Ok(read) => read,
            Err(error) => return refuse_caller(error),
        };
        match request.address {
            Some(address) => {
                let records = read.state.view(&read.authority).address_slice(address);
                result_response(Ok(SliceResponse {
                    index: Index(0),
                    records,
                    provisional: read.state.provisional_origin(),
                    staleness_secs: self.staleness_secs(),
                }))
            }
            None => {
                let view = read.state.view(&read.authority);
                let known = request.index;
                let is_behind = !request.fresh
                    && !read.state.has_reached(known)
                    && slice_topics(&request, view).visible_index(view) < known;
                let mut response = Box::pin(self.encode_slice(request, read)).await?;
                if is_behind {
                    mark_behind(&mut response);
                }
                Ok(response)
            }
        }
    }

    /// Returns the state to take a slice from, and the caller's rights as of that state.
    async fn read_slice(&self, request: &SliceRequest, caller: Authority) -> Result<WatchOutcome, AuthorizeError> {
        let catalog = &*self.discovery;
        let authorizer = &*self.authorizer;
        let (state, consistency) = match request.fresh {
            true => (catalog.read(&request.topic, ReadConsistency::Default, &caller).await?, ReadConsistency::Default),
            false => (catalog.cached(&request.topic, &caller).ok_or_else(leaderless_error)?, ReadConsistency::Stale),
        };
        let authority = if caller.predates(&state) { authorizer.renew(&caller).await? } else { caller };
        let topics = &slice_topics(request, state.view(&authority));
        if request.index == Index(0) || topics.visible_index(state.view(&authority)) > request.index {
            return Ok(WatchOutcome { state, authority });
        }
        drop(state);
        let wait = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
        Watch { catalog, authorizer, topics, consistency }.wait(&authority, request.index, wait).await
    }

    /// Rounded, so that callers can still share an encoded slice.
    fn staleness_secs(&self) -> u64 {
        self.discovery.staleness(&Topic::Catalog, &Authority::Unrestricted).as_secs_f64().ceil() as u64
    }

    async fn encode_slice(
        &self,
        request: SliceRequest,
        read: WatchOutcome,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let WatchOutcome { state, authority } = read;
        let staleness_secs = self.staleness_secs();
        let is_long = state.estimated_bytes(&request.topic, SHARED_SLICE_BYTES_MIN) >= SHARED_SLICE_BYTES_MIN;
        let shared = is_long.then(|| {
            let state_version = state.cache_version(state.index());
            let rights_index = authority.rights_index(&state);
            let authority = authority.clone();
            let topic = request.topic.clone();
            let with_failover_group = request.with_failover_group;
            self.shared_slices.cell(SharedSliceKey {
                authority,
                topic,
                with_failover_group,
                state_version,
                rights_index,
                staleness_secs,
            })
        });

        let response = move || {
            let view = state.view(&authority);
            let mut records = view.slice(&request.topic);
            let group = state.default_failover_group().filter(|_| includes_group(&request));
            records.extend(group.map(|group| SnapshotRecord::ConfigEntry(Box::new(group.clone()))));
            SliceResponse {
                index: slice_topics(&request, view).visible_index(view),
                records,
                provisional: state.provisional_origin(),
                staleness_secs,
            }
        };

        let Some(shared) = shared else { return result_response(Ok(response())) };
        let encode = async || {
            let encoding = tokio::task::spawn_blocking(move || encode_message(&Ok::<_, CallErrorMessage>(response())));
            encoding.await.unwrap_or(Err(ForwardError::Unreachable))
        };
        bounded_response(shared.get_or_try_init(encode).await?.clone())
    }
}

impl SharedSlices {
    /// Returns the cell that holds the encoded slice.
    fn cell(&self, key: SharedSliceKey) -> Arc<OnceCell<Bytes>> {
        let mut slices = self.0.lock();
        if let Some((_, cell)) = slices.iter().find(|(known, _)| *known == key) {
            return Arc::clone(cell);
        }
        if slices.len() == SHARED_SLICES_MAX {
            slices.pop_front();
        }
        let cell = Arc::<OnceCell<Bytes>>::default();
        slices.push_back((key, Arc::clone(&cell)));
        cell
    }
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
