//! `?stale` and `?cached` reads of one other datacenter, served from this server's copy. The local state is not read,
//! so they need no leader. A stale read that the copy cannot answer is handed back to the front end, which forwards it.
//!
//! The index is one that a forwarded read accepts ([`IndexOffset`]). Only a `?cached` read with ACLs, which is never
//! forwarded, has a [content index](crate::read::content_index).

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode};
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use tribune_api::error::REMOTE_DC_UNREACHABLE;
use tribune_api::{ApiError, headers};
use tribune_core::federation::{CopyPosition, IndexOffset, RemoteCatalogs, RemoteWatch};
use tribune_core::{Authority, Index, reauthorize_after};

use crate::error::Error;
use crate::read::content_index::describes_content;
use crate::read::copy_wait::{CopyAgeVerdict, CopyObservation, CopyRequest, CopyStep, CopyWait};
use crate::read::federated::FederatedResponse;
use crate::read::federated_wait::issue_content_index;
use crate::read::mirror_base::respond_with_base;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_cache::RenderedJson;

/// A response extension for a stale read of another datacenter that has to be forwarded after all.
#[derive(Debug, Clone, Copy)]
pub struct UnansweredStaleRead {
    /// The rest of its wait, if it has already spent a part of it.
    pub wait_left: Option<Duration>,
    copy_gap: Duration,
}

impl UnansweredStaleRead {
    /// Completes the response to the forwarded read.
    pub fn finish(self, response: Response) -> Response {
        mark_gap(response, self.copy_gap)
    }
}

/// The parts of a response whose change ends a blocking query.
struct CopyContent {
    signal: u64,
    json: Arc<RenderedJson>,
}

impl PartialEq for CopyContent {
    fn eq(&self, other: &Self) -> bool {
        self.signal == other.signal && self.json.same_as(&other.json)
    }
}

/// Responds to a read of one other datacenter. `evaluate` renders the copy for a caller, or returns `None` if the read
/// has to be forwarded.
pub(crate) async fn respond_from_copy<F>(
    read: &ParsedRead,
    remote: &dyn RemoteCatalogs,
    mut watch: RemoteWatch,
    evaluate: impl Fn(Authority) -> F,
) -> Result<Response, Error>
where
    F: Future<Output = Result<Option<(FederatedResponse, CopyPosition)>, Error>>,
{
    if read.wants_base {
        return Box::pin(render_base(read, evaluate(watch.caller))).await;
    }
    if read.is_for_web_ui() && !read.wants_cached {
        return Ok(hand_back("the web UI shows a response as live", None));
    }
    let started = Instant::now();
    let wait = read.dc.jitter.add_to(read.options.wait);
    let mut copy_wait: CopyWait<CopyContent> = CopyWait::new(CopyRequest {
        known: read.options.index,
        wants_cached: read.wants_cached,
        requested_wait: read.options.wait,
        wait,
        first_offset: IndexOffset::of(&watch.caller),
        started,
    });
    let mut waiting = None;
    let mut _kept;
    loop {
        let generation = remote.generation();
        let evaluated = match Box::pin(evaluate(watch.caller.clone())).await {
            Ok(evaluated) => evaluated,
            Err(error) => return Ok(mark_gap(error.into_response(), copy_gap(read, remote, &watch))),
        };
        if read.have_rights_changed(&watch.caller).await? {
            watch.caller = read.dc.authorizer.renew(&watch.caller).await?;
            continue;
        }

        let offset = IndexOffset::of(&watch.caller);
        let wait_left = copy_wait.wait_left(offset, Instant::now());
        let Some((federated, position)) = evaluated else {
            let unanswered = UnansweredStaleRead { wait_left, copy_gap: copy_gap(read, remote, &watch) };
            return Ok(hand_back_as("the copy cannot answer", unanswered));
        };
        let copy = CopyObservation {
            content: CopyContent { signal: federated.signal, json: Arc::clone(&federated.shared.rendered.json) },
            age: classify_age(read, position.age, federated.age.is_none(), wait),
            is_absent: position.is_absent,
            offset,
        };
        let step = copy_wait.next(copy, || index_of(read, &federated, position, &watch.caller), Instant::now());
        let until = match step {
            CopyStep::Respond(index) => return Ok(federated.into_copy_response(read, index, position.age).await),
            CopyStep::Forward(reason) => return Ok(hand_back(reason, wait_left)),
            CopyStep::Fail => {
                debug!(age = ?position.age, "failing a cached read because the copy is older than it accepts");
                return Err(ApiError::server_error(REMOTE_DC_UNREACHABLE).into());
            }
            CopyStep::WaitUntil(until) => until,
        };

        _kept = federated.shared.source.keep_for(&read.options.client)?;
        drop(federated);
        waiting.get_or_insert_with(|| read.dc.count_waiting());
        let change = timeout_at(until, remote.wait_for_change(&watch, generation));
        let (_, renewed) = Box::pin(reauthorize_after(&*read.dc.authorizer, &watch.caller, change)).await?;
        watch.caller = renewed;
    }
}

async fn render_base(
    read: &ParsedRead,
    evaluating: impl Future<Output = Result<Option<(FederatedResponse, CopyPosition)>, Error>>,
) -> Result<Response, Error> {
    match evaluating.await? {
        Some((rendering, _)) => Ok(respond_with_base(read, &rendering).await),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Compares the age of the copy with the limit of a request that may last for `wait`.
fn classify_age(read: &ParsedRead, age: Duration, is_current: bool, wait: Duration) -> CopyAgeVerdict {
    if !accepts_age(read, age, is_current) {
        CopyAgeVerdict::TooOld
    } else if is_current {
        CopyAgeVerdict::Current
    } else if accepts_age(read, age.saturating_add(wait), false) {
        CopyAgeVerdict::Stale
    } else {
        CopyAgeVerdict::Expiring
    }
}

/// Applies `Cache-Control` to a `?cached` read, and `max_stale` to a stale one.
fn accepts_age(read: &ParsedRead, age: Duration, is_current: bool) -> bool {
    if read.wants_cached {
        return is_current || read.accepts_stale(age);
    }
    read.options.max_stale.is_none_or(|max_stale| age <= max_stale)
}

fn index_of(read: &ParsedRead, federated: &FederatedResponse, position: CopyPosition, caller: &Authority) -> Index {
    if !read.wants_cached || read.dc.authorizer.default_policy().is_none() {
        return IndexOffset::of(caller).mirror_index(position);
    }
    let hash = federated.content_hash();
    if describes_content(read.options.index, hash) {
        read.options.index
    } else {
        issue_content_index(read, &federated.shared.entry, hash)
    }
}

/// Returns the [gap](RemoteCatalogs::gap) in the copy, if the read is from a client agent that caches its response.
fn copy_gap(read: &ParsedRead, remote: &dyn RemoteCatalogs, watch: &RemoteWatch) -> Duration {
    match (read.options.delta_base, watch.datacenters.first()) {
        (Some(_), Some(datacenter)) => remote.gap(datacenter, &watch.topic, &watch.caller),
        _ => Duration::ZERO,
    }
}

fn mark_gap(mut response: Response, gap: Duration) -> Response {
    if response.status().is_server_error() && !gap.is_zero() {
        response.headers_mut().insert(headers::COPY_GAP, HeaderValue::from(gap.as_secs()));
    }
    response
}

fn hand_back(reason: &'static str, wait_left: Option<Duration>) -> Response {
    hand_back_as(reason, UnansweredStaleRead { wait_left, copy_gap: Duration::ZERO })
}

fn hand_back_as(reason: &'static str, unanswered: UnansweredStaleRead) -> Response {
    debug!(reason, "forwarding a stale read instead of serving it from the mirror");
    let mut response = StatusCode::MISDIRECTED_REQUEST.into_response();
    response.extensions_mut().insert(unanswered);
    response
}
