//! Stale reads of another datacenter, served from this server's copy with indexes that a forwarded read accepts. A read
//! that the copy cannot answer is handed back to the front end, which forwards it.

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use tribune_core::federation::{CopyPosition, IndexOffset, RemoteCatalogs, RemoteWatch};
use tribune_core::{Authority, Index, reauthorize_after};

use crate::error::Error;
use crate::read::federated::FederatedResponse;
use crate::read::federated_wait::CACHE_CATCH_UP_MAX;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_cache::RenderedJson;

/// A response extension for a stale read of another datacenter that has to be forwarded after all.
#[derive(Debug, Clone, Copy)]
pub struct UnansweredStaleRead {
    /// The rest of its wait, if it has already spent a part of it.
    pub wait_left: Option<Duration>,
}

/// The indexes of one read, as its client sees them.
#[derive(Debug, Clone, Copy)]
struct StaleIndexes {
    known: Index,
    copy: Index,
    /// The highest index that the source may report for the same data, because of the caller's rights.
    rights_max: Index,
    offset: IndexOffset,
}

impl StaleIndexes {
    fn new(known: Index, position: CopyPosition, caller: &Authority) -> Self {
        let offset = IndexOffset::of(caller);
        // Never 0, which clients interpret as a non-blocking query.
        let copy = offset.mirror_index(position.index.max(Index(1)));
        Self { known, copy, rights_max: offset.mirror_index(position.rights_index_max), offset }
    }

    /// Returns whether the client has seen data that the copy lacks, or that a rebuilt source has lost.
    fn is_client_ahead(self) -> bool {
        self.known > self.copy.max(self.rights_max)
    }

    /// Returns whether the client may lack the response, judging by its index alone.
    fn is_client_behind(self) -> bool {
        // New rights that hide a service also lower its index, so an index in this range can be from before them.
        let is_ambiguous = self.copy < self.known && self.known < self.rights_max;
        self.known < self.copy || (is_ambiguous && self.offset != IndexOffset::default())
    }

    /// Returns the index for a response that is new to the client.
    fn after_change(self) -> Index {
        // If the data has not advanced, the rights have.
        if self.copy <= self.known && self.known < self.rights_max { self.rights_max } else { self.copy }
    }

    /// Returns the index at the end of a wait. Only a current copy can show that the client's is from another history.
    fn after_timeout(self, is_current: bool) -> Index {
        if is_current && self.is_client_ahead() { self.copy } else { self.copy.max(self.known).min(Index::MAX) }
    }
}

/// Responds to a stale read of one other datacenter. `evaluate` renders the copy for a caller, if it can answer.
pub(crate) async fn respond_from_stale_copy<F>(
    read: &ParsedRead,
    remote: &dyn RemoteCatalogs,
    mut watch: RemoteWatch,
    evaluate: impl Fn(Authority) -> F,
) -> Result<Response, Error>
where
    F: Future<Output = Result<Option<(FederatedResponse, CopyPosition)>, Error>>,
{
    if read.is_for_web_ui() {
        return Ok(hand_back("the web UI shows a response as live", None));
    }
    let started = Instant::now();
    let wait = read.dc.jitter.add_to(read.options.wait);
    let max_stale = read.options.max_stale.unwrap_or(Duration::MAX);
    let first_offset = IndexOffset::of(&watch.caller);
    let mut waiting = None;
    // The body and the signal that the client has, once the copy has reached its index.
    let mut seen: Option<(Arc<RenderedJson>, u64)> = None;
    let mut _kept;
    loop {
        let generation = remote.generation();
        let evaluated = Box::pin(evaluate(watch.caller.clone())).await?;
        if read.have_rights_changed(&watch.caller).await? {
            watch.caller = read.dc.authorizer.renew(&watch.caller).await?;
            continue;
        }
        // New rights end the wait even with the same body. An ACL lag may have applied them between two requests,
        // without raising the index, so that the client has never had that body.
        let has_new_rights = IndexOffset::of(&watch.caller) != first_offset;
        let wait_left = if has_new_rights {
            Some(Duration::ZERO)
        } else {
            waiting.as_ref().map(|_| read.options.wait.saturating_sub(started.elapsed()))
        };
        let Some((federated, position)) = evaluated else { return Ok(hand_back("the copy cannot answer", wait_left)) };
        if position.age > max_stale {
            return Ok(hand_back("the copy is older than the request accepts", wait_left));
        }

        let indexes = StaleIndexes::new(read.options.index, position, &watch.caller);
        let is_current = federated.age.is_none();
        let json = Arc::clone(&federated.shared.rendered.json);
        let is_new = match &seen {
            Some((body, signal)) => *signal != federated.signal || !body.same_as(&json),
            None => indexes.is_client_behind(),
        };
        if position.is_absent && !is_current && indexes.is_client_ahead() {
            return Ok(hand_back("the client may have seen a service that the stale copy lacks", wait_left));
        }
        if is_new || has_new_rights {
            return Ok(federated.into_copy_response(read, indexes.after_change(), position.age).await);
        }
        let is_from_elsewhere = is_current && indexes.is_client_ahead();
        let mut until = started + if is_from_elsewhere { wait.min(CACHE_CATCH_UP_MAX) } else { wait };
        if Instant::now() >= until {
            return Ok(federated.into_copy_response(read, indexes.after_timeout(is_current), position.age).await);
        }

        if !indexes.is_client_ahead() {
            seen = Some((json, federated.signal));
        }
        if !is_current {
            // The mirror does not know the request's limit.
            until = until.min(Instant::now() + (max_stale - position.age).min(wait));
        }
        _kept = federated.shared.source.keep_for(&read.options.client)?;
        drop(federated);
        waiting.get_or_insert_with(|| read.dc.count_waiting());
        let change = timeout_at(until, remote.wait_for_change(&watch, generation));
        let (_, renewed) = Box::pin(reauthorize_after(&*read.dc.authorizer, &watch.caller, change)).await?;
        watch.caller = renewed;
    }
}

fn hand_back(reason: &'static str, wait_left: Option<Duration>) -> Response {
    debug!(reason, "forwarding a stale read instead of serving it from the mirror");
    let mut response = StatusCode::MISDIRECTED_REQUEST.into_response();
    response.extensions_mut().insert(UnansweredStaleRead { wait_left });
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_that_may_predate_the_rights_does_not_wait() {
        for (case, known, offset, is_behind) in [
            ("older data", 9, 0, true),
            ("the index of the data", 10, 5, false),
            ("a service that is now hidden", 15, 5, true),
            ("rights that have never changed", 15, 0, false),
            ("the index of the rights", 20, 5, false),
        ] {
            let offset = IndexOffset(Index(offset));
            let indexes = StaleIndexes { known: Index(known), copy: Index(10), rights_max: Index(20), offset };
            assert_eq!(indexes.is_client_behind(), is_behind, "{case}");
        }
    }

    #[test]
    fn the_index_falls_only_for_another_history() {
        // The expected indexes are after a change, after a timeout, and after a timeout during a partition.
        for (case, known, copy, rights_max, expected) in [
            ("newer data", 10, 12, 20, [12, 12, 12]),
            ("newer rights", 10, 10, 20, [20, 10, 10]),
            ("an index from a forwarded read", 15, 10, 20, [20, 15, 15]),
            ("a rebuilt source", 90, 10, 5, [10, 10, 90]),
        ] {
            let offset = IndexOffset::default();
            let indexes =
                StaleIndexes { known: Index(known), copy: Index(copy), rights_max: Index(rights_max), offset };
            let found = [indexes.after_change(), indexes.after_timeout(true), indexes.after_timeout(false)];
            assert_eq!(found, expected.map(Index), "{case}");
        }
    }
}
