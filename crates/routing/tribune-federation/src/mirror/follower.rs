//! The task that makes the feed calls of one mirror. It encodes and decodes them; the state machine decides the rest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use tribune_core::state::SliceChanges;
use tribune_core::{DatacenterName, Topic, UpdatePacer};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{FollowedSlice, calls};

use super::CatalogMirror;
use super::catalog_copy::{CopyHeader, ListedService, ServiceListUpdate};
use super::datacenter::{
    AppliedPage, DatacenterMirror, FeedCall, FeedCallOutcome, FeedCallPause, MirrorEvent, PushedSlices, ReceivedChanges,
};
use super::failure::FeedLoss;
use super::feed_exchange::{FeedExchange, FeedReply, SentFeedRequest};
use super::slice::{apply_changes, apply_page};
use crate::feed::{FEED_WAIT_MAX, FeedChanges, FeedLag, FeedRequest, FeedResponse, PushTerms, PushedPages, SlicePages};

/// The pace at which pushes are applied, which is twice that of an honest source. Each takes the lock of all mirrors.
const PUSH_PACE: UpdatePacer<Instant> = UpdatePacer::new(Duration::from_millis(20), 64);

/// Carries the actions of a mirror to its task and its readers.
#[derive(Debug, Default)]
pub(super) struct FollowerSignals {
    pub(super) call: Notify,
    pub(super) bulk: Notify,
    pub(super) search: Notify,
    /// Notified when readers should look again. Counts the calls that did not leave further pages to fetch.
    pub(super) rounds: watch::Sender<usize>,
}

impl CatalogMirror {
    /// Follows a datacenter until it is forgotten or the task is dropped.
    pub(super) async fn follow(self, datacenter: DatacenterName, signals: Arc<FollowerSignals>) {
        tokio::select! {
            biased;
            () = Box::pin(self.follow_feed(&datacenter, &signals)) => {}
            () = Box::pin(self.copy_bulk(&datacenter, &signals)) => {}
            () = Box::pin(self.search_siblings(&datacenter, &signals)) => {}
        }
    }

    async fn follow_feed(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        // The call that waits for changes, until it ends or is replaced.
        let mut waiting: Option<FeedExchange> = None;
        let mut pause = FeedCallPause::Skipped;
        let mut push_pace = PUSH_PACE;
        loop {
            let mut call =
                if waiting.is_some() { self.next_call(datacenter, DatacenterMirror::resume_wait) } else { None };
            if call.is_none() {
                waiting = None;
                wait_out(pause, signals).await;
                call = self.next_call(datacenter, |mirror, now| Some(mirror.start_call(now)));
            }
            let Some(call) = call else { return };
            let Some(reply) = self.next_reply(datacenter, &call, &mut waiting, signals).await else {
                pause = FeedCallPause::Skipped;
                continue;
            };

            let outcome = match reply.response {
                Ok(FeedResponse::Changes(changes)) => {
                    match self.decode_changes(datacenter, *changes, call, &reply.request).await {
                        Some(changes) => FeedCallOutcome::Changes(Box::new(changes)),
                        None => self.failure(datacenter, FeedLoss::InvalidData),
                    }
                }
                Ok(FeedResponse::Denied { may_keep_copy }) => {
                    debug!(%datacenter, may_keep_copy, "a remote datacenter denies its feed to this one");
                    FeedCallOutcome::Denied { may_keep_copy }
                }
                Ok(FeedResponse::Behind) => self.failure(datacenter, FeedLoss::SourceBehind),
                // A relay may not know a datacenter that this server knows.
                Err(ForwardError::UnknownDatacenter) if self.is_unknown(datacenter) => {
                    self.forget(datacenter);
                    return;
                }
                Err(error) => self.failure(datacenter, FeedLoss::of_call(&error)),
            };
            if !matches!(outcome, FeedCallOutcome::Changes(_)) {
                waiting = None;
            }
            self.deliver(datacenter, MirrorEvent::CallEnded(outcome));
            pause = self.inspect(datacenter, DatacenterMirror::pause).unwrap_or(FeedCallPause::Skipped);
            if !reply.is_last
                && let Some(pause) = push_pace.pause_after_update(Instant::now())
            {
                tokio::time::sleep(pause).await;
            }
        }
    }

    fn next_call(
        &self,
        datacenter: &DatacenterName,
        decide: impl FnOnce(&mut DatacenterMirror, Instant) -> Option<FeedCall>,
    ) -> Option<FeedCall> {
        self.send_local_acls(datacenter);
        decide(&mut self.0.datacenters.lock().get_mut(datacenter)?.mirror, Instant::now())
    }

    /// Returns the next message for a call, or `None` if another call is needed while it waits. Afterwards, `waiting`
    /// has a call only if its next message follows from that one.
    async fn next_reply(
        &self,
        datacenter: &DatacenterName,
        call: &FeedCall,
        waiting: &mut Option<FeedExchange>,
        signals: &FollowerSignals,
    ) -> Option<FeedReply> {
        if call.blocks {
            let exchange = waiting.get_or_insert_with(|| self.exchange(datacenter, call));
            let reply = tokio::select! {
                biased;
                reply = exchange.next() => reply,
                () = self.wait_for_request(datacenter, signals) => return None,
            };
            if reply.is_last {
                *waiting = None;
            }
            return Some(reply);
        }

        let mut exchange = self.exchange(datacenter, call);
        let Some(open) = waiting else { return Some(exchange.next().await) };
        // A change that is on its way confirms the copy sooner than this call can.
        tokio::select! {
            biased;
            reply = open.next() => {
                if reply.is_last {
                    *waiting = None;
                }
                Some(if reply.is_failure() { exchange.next().await } else { reply })
            }
            reply = exchange.next() => {
                if !reply.is_unchanged() {
                    debug!(%datacenter, "replacing the waiting call because a confirmation has not found it current");
                    *waiting = None;
                }
                Some(reply)
            }
        }
    }

    fn exchange(&self, datacenter: &DatacenterName, call: &FeedCall) -> FeedExchange {
        let request = self.feed_request(datacenter, call);
        if self.local_acls().is_none() {
            // The call would be denied for lack of an ACL origin.
            return FeedExchange::unsent(&request);
        }
        let lag = call.header.as_ref().and_then(|header| header.lag.clone());
        FeedExchange::new(self.0.forwarder.clone(), datacenter.clone(), request, lag)
    }

    fn feed_request(&self, datacenter: &DatacenterName, call: &FeedCall) -> FeedRequest {
        let topology = self.0.forwarder.topology();
        // The heartbeats of a relay say nothing about the datacenter behind it.
        let is_direct = topology.route(datacenter).is_ok_and(|route| route.is_direct);
        let wait = if is_direct { FEED_WAIT_MAX } else { topology.heartbeat_interval() };
        let lag = call.header.as_ref().and_then(|header| header.lag.as_ref());
        let push = match &call.pushed {
            Some(PushedSlices::All) => Some(PushTerms::new(is_direct, call.checksum_after, None)),
            Some(PushedSlices::Only(topics)) if is_direct => {
                Some(PushTerms::new(true, call.checksum_after, Some(topics)))
            }
            // A call through a relay is repeated at each heartbeat, which is too often for a list of names.
            Some(PushedSlices::Only(_)) | None => None,
        };
        FeedRequest {
            cursor: call.header.as_ref().map(|header| header.cursor.clone()),
            starts_over: call.starts_over,
            wants_checksum: call.checksum_after.is_zero(),
            wanted: call.bases.iter().map(|(topic, base)| (topic.clone(), base.cursor())).collect(),
            page_bytes: call.page_bytes,
            is_compressed: !call.bases.is_empty() && self.is_trusted(datacenter),
            read: call.read.clone(),
            acl_origin: call.acls.origin.clone(),
            acl_stamp: call.acls.stamp.clone(),
            known_lag: lag.filter(|lag| lag.is_known()).map(|lag| lag.stamp().clone()),
            was_denied: call.was_denied,
            wait_ms: if call.blocks { calls::wait_ms(wait) } else { 0 },
            push,
            has_rules: true,
        }
    }

    /// Returns when a call is needed that does not block. The signal alone may be left over from an earlier one.
    async fn wait_for_request(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        while !self.inspect(datacenter, DatacenterMirror::is_call_requested).unwrap_or(true) {
            signals.call.notified().await;
        }
    }

    fn failure(&self, datacenter: &DatacenterName, loss: FeedLoss) -> FeedCallOutcome {
        debug!(%datacenter, error = %loss, "failed to update the cached services of a remote datacenter");
        let has_route = self.0.forwarder.topology().route(datacenter).is_ok_and(|route| route.exists());
        FeedCallOutcome::Failed { loss, has_route }
    }

    /// Returns `None` if no honest source can have sent the response.
    async fn decode_changes(
        &self,
        datacenter: &DatacenterName,
        changes: FeedChanges,
        call: FeedCall,
        request: &SentFeedRequest,
    ) -> Option<ReceivedChanges> {
        if !changes.is_valid() {
            return None;
        }
        let as_of = calls::responded_at(request.at, changes.held_ms);
        let pages = match &request.push {
            // A full list is of another history than any slice.
            Some(terms) if !changes.is_full => self.apply_pushed(datacenter, changes.pushed, terms).await?,
            _ => apply_pages(changes.pages, call.bases, request.is_compressed).await?,
        };
        let lag = match changes.lag {
            None => None,
            Some(FeedLag::Unchanged) => Some(request.lag.clone()?),
            Some(FeedLag::Changed(lag)) => Some(lag),
        };
        let header = CopyHeader {
            cursor: changes.cursor,
            default_policy: changes.default_policy,
            acl_origin: call.acls.origin,
            // Replication has usually overtaken the stamp of a call that has waited.
            lag: lag.filter(|lag| !self.local_state().is_some_and(|state| self.has_caught_up(&state, lag))),
            services_index: changes.services_index,
            nodes_index: changes.nodes_index.or(call.header.map(|known| known.nodes_index))?,
            absent_index: changes.absent_index,
            acl_index: changes.acl_index.unwrap_or_default(),
        };
        let removed = changes.removed.into_iter().map(|(name, index)| (name, ListedService::Removed(index)));
        let changed =
            changes.changed.into_iter().map(|outline| (outline.name.folded(), ListedService::Present(outline)));
        let list = ServiceListUpdate { header, is_full: changes.is_full, entries: removed.chain(changed).collect() };
        Some(ReceivedChanges { list, pages, checksum: changes.checksum, is_leaderless: changes.is_leaderless, as_of })
    }

    /// Applies the pages that came without being requested. The slice of any that does not apply is fetched.
    async fn apply_pushed(
        &self,
        datacenter: &DatacenterName,
        pages: PushedPages,
        terms: &PushTerms,
    ) -> Option<Vec<AppliedPage>> {
        let mut based = Vec::new();
        for (topic, page) in pages {
            if let Some(base) = self.inspect(datacenter, |mirror| mirror.push_base(&topic, terms.names(&topic)))? {
                based.push((topic, base, page));
            }
        }
        if based.is_empty() {
            return Some(Vec::new());
        }
        let apply = move || {
            let mut applied = Vec::new();
            for (topic, base, page) in based {
                if let Ok(changes) = calls::decode_message::<SliceChanges>(&page)
                    && changes.applies_to(base.position())
                {
                    applied.push(AppliedPage { next: apply_changes(&topic, &base, changes), topic, bytes: page.len() });
                }
            }
            applied
        };
        // A checksum takes time in proportion to its slice.
        tokio::task::spawn_blocking(apply).await.ok()
    }
}

async fn wait_out(pause: FeedCallPause, signals: &FollowerSignals) {
    match pause {
        FeedCallPause::Exactly(pause) => sleep(pause).await,
        FeedCallPause::AtMost(pause) if !pause.is_zero() => {
            let _ = timeout(pause, signals.call.notified()).await;
        }
        FeedCallPause::AtMost(_) | FeedCallPause::Skipped => {}
    }
}

/// Returns `None` if the pages are invalid, or make no progress because they have none of the wanted slices.
async fn apply_pages(
    pages: SlicePages,
    bases: Vec<(Topic, FollowedSlice)>,
    is_compressed: bool,
) -> Option<Vec<AppliedPage>> {
    if bases.is_empty() {
        return Some(Vec::new());
    }
    let apply = move || {
        let pages = pages.unpack(is_compressed, bases.len())?;
        let mut applied = Vec::new();
        for ((topic, base), page) in bases.into_iter().zip(pages) {
            let bytes = page.as_ref().map_or(0, Bytes::len);
            let next = apply_page(&topic, &base, page);
            applied.push(AppliedPage { topic, next, bytes });
        }
        if applied.is_empty() { None } else { Some(applied) }
    };
    // Decompressing and decoding a page would block the runtime.
    tokio::task::spawn_blocking(apply).await.ok()?
}
