//! The task that makes the feed calls of one mirror. It encodes and decodes them; the state machine decides the rest.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use tribune_core::{Authority, DatacenterName, Topic};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{FollowedSlice, calls};

use super::CatalogMirror;
use super::catalog_copy::{CopyHeader, ListedService, ServiceListUpdate};
use super::datacenter::{
    AppliedPage, DatacenterMirror, FeedCall, FeedCallOutcome, FeedCallPause, MirrorEvent, ReceivedChanges,
};
use super::failure::FeedLoss;
use super::slice::apply_page;
use crate::feed::{FEED_WAIT_MAX, FeedChanges, FeedLag, FeedRequest, FeedResponse, SlicePages};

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
        while let Some(call) = self.start_call(datacenter) {
            let request = self.feed_request(datacenter, &call);
            let sent = Instant::now();
            let response = tokio::select! {
                biased;
                response = self.call_feed(datacenter, &request) => response,
                () = self.wait_for_request(datacenter, signals), if call.blocks => continue,
            };
            let outcome = match response {
                Ok(FeedResponse::Changes(changes)) => {
                    match self.decode_changes(*changes, call, request.is_compressed, sent).await {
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
            self.deliver(datacenter, MirrorEvent::CallEnded(outcome));

            match self.inspect(datacenter, DatacenterMirror::pause) {
                Some(FeedCallPause::Exactly(pause)) => sleep(pause).await,
                Some(FeedCallPause::AtMost(pause)) => {
                    let _ = timeout(pause, signals.call.notified()).await;
                }
                Some(FeedCallPause::Skipped) | None => {}
            }
        }
    }

    fn start_call(&self, datacenter: &DatacenterName) -> Option<FeedCall> {
        self.send_local_acls(datacenter);
        self.0.datacenters.lock().get_mut(datacenter).map(|followed| followed.mirror.start_call(Instant::now()))
    }

    fn feed_request(&self, datacenter: &DatacenterName, call: &FeedCall) -> FeedRequest {
        let topology = self.0.forwarder.topology();
        // The heartbeats of a relay say nothing about the datacenter behind it.
        let is_direct = topology.route(datacenter).is_ok_and(|route| route.is_direct);
        let wait = if is_direct { FEED_WAIT_MAX } else { topology.heartbeat_interval() };
        let lag = call.header.as_ref().and_then(|header| header.lag.as_ref());
        FeedRequest {
            cursor: call.header.as_ref().map(|header| header.cursor.clone()),
            starts_over: call.starts_over,
            wants_checksum: call.wants_checksum,
            wanted: call.bases.iter().map(|(topic, base)| (topic.clone(), base.cursor())).collect(),
            page_bytes: call.page_bytes,
            is_compressed: !call.bases.is_empty() && self.is_trusted(datacenter),
            read: call.read.clone(),
            acl_origin: call.acls.origin.clone(),
            acl_stamp: call.acls.stamp.clone(),
            known_lag: lag.filter(|lag| lag.is_known()).map(|lag| lag.stamp().clone()),
            was_denied: call.was_denied,
            wait_ms: if call.blocks { calls::wait_ms(wait) } else { 0 },
        }
    }

    async fn call_feed(&self, to: &DatacenterName, request: &FeedRequest) -> Result<FeedResponse, ForwardError> {
        if self.local_acls().is_none() {
            // The call would be denied for lack of an ACL origin.
            return Err(ForwardError::Unreachable);
        }
        let transport = self.0.forwarder.datacenter_transport();
        let authority = Authority::Unrestricted;
        Ok(calls::call_server(&*transport, to, request, &authority).await?.0)
    }

    /// Returns when another call has to replace the waiting one. The signal alone may be left over from an earlier one.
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
        changes: FeedChanges,
        call: FeedCall,
        is_compressed: bool,
        sent: Instant,
    ) -> Option<ReceivedChanges> {
        if !changes.is_valid() {
            return None;
        }
        let as_of = calls::responded_at(sent, changes.held_ms);
        let pages = apply_pages(changes.pages, call.bases, is_compressed).await?;
        let lag = match changes.lag {
            None => None,
            Some(FeedLag::Unchanged) => Some(call.header.as_ref()?.lag.clone()?),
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
