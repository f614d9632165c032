//! `?stale` and `?cached` reads of one other datacenter, served from this server's copy. The local state is not read, so
//! they need no leader. A stale read that the copy cannot answer is handed back to the front end, which forwards it.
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
use crate::read::federated::FederatedResponse;
use crate::read::federated_wait::issue_content_index;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_cache::RenderedJson;

/// Maximum wait of a client whose index is ahead of the copy. The copy lags by a second at most, so after this time the
/// index must be from before a rebuild or a loss of rights, and the client needs the current response.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Interval at which a query checks stale data that will become too old for it during its wait.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    if read.is_for_web_ui() && !read.wants_cached {
        return Ok(hand_back("the web UI shows a response as live", None));
    }
    let known = read.options.index;
    let started = Instant::now();
    let wait = read.dc.jitter.add_to(read.options.wait);
    let first_offset = IndexOffset::of(&watch.caller);
    let mut waiting = None;
    // The body and the signal that the client has, once the copy has been at its index.
    let mut seen: Option<(Arc<RenderedJson>, u64)> = None;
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
        // New rights end the wait of a stale read even with the same body, as they end that of a forwarded one.
        let has_new_rights = !read.wants_cached && IndexOffset::of(&watch.caller) != first_offset;
        let wait_left = if has_new_rights {
            Some(Duration::ZERO)
        } else {
            waiting.as_ref().map(|_| read.options.wait.saturating_sub(started.elapsed()))
        };
        let Some((federated, position)) = evaluated else {
            let unanswered = UnansweredStaleRead { wait_left, copy_gap: copy_gap(read, remote, &watch) };
            return Ok(hand_back_as("the copy cannot answer", unanswered));
        };
        let is_current = federated.age.is_none();
        if !accepts_age(read, position.age, is_current) {
            if read.wants_cached {
                return Err(ApiError::server_error(REMOTE_DC_UNREACHABLE).into());
            }
            return Ok(hand_back("the copy is older than the request accepts", wait_left));
        }

        let index = index_of(read, &federated, position, &watch.caller);
        if position.is_absent && !is_current && index < known {
            return Ok(hand_back("the client may have seen a service that the stale copy lacks", wait_left));
        }
        let json = &federated.shared.rendered.json;
        // The index can advance without a change to the response.
        let is_new = match &seen {
            Some((body, signal)) => *signal != federated.signal || !body.same_as(json),
            None => index > known,
        };
        let mut until = started + if index < known { wait.min(CATCH_UP_MAX) } else { wait };
        if is_new || has_new_rights || Instant::now() >= until {
            return Ok(federated.into_copy_response(read, index, position.age).await);
        }

        if index == known {
            seen = Some((Arc::clone(json), federated.signal));
        }
        if !is_current && !accepts_age(read, position.age + wait, false) {
            // The mirror does not know the request's limit.
            until = until.min(Instant::now() + EXPIRY_CHECK_INTERVAL);
        }
        _kept = federated.shared.source.keep_for(&read.options.client)?;
        drop(federated);
        waiting.get_or_insert_with(|| read.dc.count_waiting());
        let change = timeout_at(until, remote.wait_for_change(&watch, generation));
        let (_, renewed) = Box::pin(reauthorize_after(&*read.dc.authorizer, &watch.caller, change)).await?;
        watch.caller = renewed;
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
    match describes_content(read.options.index, hash) {
        true => read.options.index,
        false => issue_content_index(read, &federated.shared.entry, hash),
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
