//! The task that keeps the cache of one datacenter current, by calling its feed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};
use tribune_core::federation::ClusterId;
use tribune_core::{Authority, DatacenterName, Topic};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{FollowedSlice, VERIFY_INTERVAL, calls};

use super::CatalogMirror;
use super::datacenter::{DatacenterMirror, FollowerSignals};
use super::failure::FeedLoss;
use super::siblings::PageTransfer;
use super::slice::{CachedSlice, apply_page};
use crate::feed::{FEED_WAIT_MAX, FeedChanges, FeedRequest, FeedResponse, PAGE_BYTES_MAX};

/// Minimum interval between calls unless a reader waits. It batches the changes of a busy datacenter, and limits the
/// work that a hostile one can cause.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Delay after a failed call. A call to a datacenter that is known to be unreachable fails without any traffic.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Interval at which a waiting call takes over the heartbeats of its link, and checks the local ACL origin.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for which changes wait for ACL replication before they are discarded.
const ACL_WAIT_MAX: Duration = Duration::from_secs(2);

/// The summaries of one datacenter may take this fraction of the cache.
const SUMMARY_SHARE_DIVISOR: usize = 4;

/// The size of the first page, and the smallest one, which takes a second at 256 kbit/s without compression.
const PAGE_BYTES_FIRST: usize = 128 << 10;
pub(super) const PAGE_BYTES_MIN: usize = 32 << 10;

/// Pages grow while they take less than the first time, and shrink while they take more than the second. Other
/// changes and confirmations wait for one page.
const PAGE_TIME_MIN: Duration = Duration::from_millis(500);
const PAGE_TIME_MAX: Duration = Duration::from_millis(1500);

/// A call names one slice per this many bytes of its page, because no more would fit.
const SLICE_BYTES_MIN: usize = 1024;

/// The requested slices, each with the version that its page applies to.
type SliceBases = Vec<(Topic, FollowedSlice)>;

/// A slice after a page, or `None` if it is too large or invalid.
struct AppliedPage {
    topic: Topic,
    next: Option<FollowedSlice>,
    bytes: usize,
}

/// The cache of a datacenter after a response has been stored.
struct StoredChanges {
    /// Whether readers may see a difference.
    has_changed: bool,
    /// Whether the response failed to confirm the cache.
    is_lost: bool,
    summary_bytes: usize,
}

/// What the follower does after a call.
enum NextCall {
    /// Waits for changes, unless slices are wanted.
    Poll,
    /// Fetches the next page.
    Continue,
    /// Calls without blocking after this time.
    After(Duration),
}

impl CatalogMirror {
    /// Follows a datacenter until the task is dropped.
    pub(super) async fn follow(self, datacenter: DatacenterName, signals: Arc<FollowerSignals>) {
        tokio::select! {
            biased;
            () = self.follow_feed(&datacenter, &signals) => {}
            () = self.copy_bulk(&datacenter, &signals) => {}
        }
    }

    async fn follow_feed(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        let mut may_block = false;
        let mut page_bytes = PAGE_BYTES_FIRST;
        let mut verified_at: Option<Instant> = None;
        loop {
            let wants_checksum = verified_at.is_none_or(|at| at.elapsed() >= VERIFY_INTERVAL);
            let Some((request, bases)) = self.next_request(datacenter, may_block, page_bytes, wants_checksum) else {
                return;
            };
            let started = Instant::now();
            let blocks = request.wait_ms > 0;
            let response = tokio::select! {
                biased;
                response = self.call_feed(datacenter, &request) => response,
                () = self.while_waiting(datacenter, &request, signals), if blocks => {
                    may_block = false;
                    continue;
                }
            };

            let took = started.elapsed();
            let received_before = self.received_bytes(datacenter);
            let next = self.apply_response(datacenter, &request, response, bases, started).await;
            self.edit(datacenter, DatacenterMirror::finish_call);
            if matches!(next, NextCall::After(_)) {
                // The source may return from a failure with other data.
                verified_at = None;
            } else if wants_checksum {
                verified_at = Some(Instant::now());
            }

            // A slow page with more to come suggests a thin line, which only one server should use.
            let is_unfinished = matches!(next, NextCall::Continue);
            let bytes = self.received_bytes(datacenter).saturating_sub(received_before);
            let is_slow = is_unfinished && bytes > 0 && took >= PAGE_TIME_MIN;
            let slow_page = if is_slow { Some(PageTransfer { bytes, took }) } else { None };
            self.choose_bulk_source(datacenter, slow_page);

            let defers_bulk = self.holds_for(datacenter, DatacenterMirror::defers_bulk);
            // Every call wakes the readers, but they give up only after calls that have left nothing to fetch.
            signals.rounds.send_modify(|rounds| {
                if !is_unfinished && !defers_bulk {
                    *rounds += 1;
                }
            });
            if !request.wanted.is_empty() {
                page_bytes = next_page_bytes(page_bytes, took, is_unfinished);
            }
            may_block = !matches!(next, NextCall::After(_));
            let pause = BATCH_INTERVAL.saturating_sub(started.elapsed());
            match next {
                NextCall::After(pause) => sleep(pause).await,
                // A blocking call reports only which services have changed, so fetch them without a pause.
                NextCall::Poll if blocks && self.is_behind(datacenter) => {}
                // The readers of a slice that a sibling is fetching would otherwise cause calls without a pause.
                NextCall::Poll if defers_bulk => sleep(pause).await,
                NextCall::Poll | NextCall::Continue => {
                    let _ = timeout(pause, signals.wake.notified()).await;
                }
            }
        }
    }

    fn received_bytes(&self, datacenter: &DatacenterName) -> u64 {
        self.edit(datacenter, |mirror| mirror.received_bytes).unwrap_or_default()
    }

    fn is_behind(&self, datacenter: &DatacenterName) -> bool {
        let share = self.share_of(datacenter);
        self.holds_for(datacenter, |mirror| !mirror.is_per_token && mirror.wanted(share).next().is_some())
    }

    fn acl_origin(&self) -> Option<ClusterId> {
        let has_acls = self.0.config.authorizer.default_policy().is_some();
        if !has_acls {
            return None;
        }
        self.local_state()?.federation().acl_origin().cloned()
    }

    fn next_request(
        &self,
        datacenter: &DatacenterName,
        may_block: bool,
        page_bytes: usize,
        wants_checksum: bool,
    ) -> Option<(FeedRequest, SliceBases)> {
        let topology = self.0.forwarder.topology();
        // The heartbeats of a relay say nothing about the datacenter behind it.
        let is_direct = topology.route(datacenter).is_ok_and(|route| route.is_direct);
        let wait = if is_direct { FEED_WAIT_MAX } else { topology.heartbeat_interval() };
        let acl_origin = self.acl_origin();
        let share = self.share_of(datacenter);
        let is_compressed = self.is_trusted(datacenter);
        self.edit(datacenter, |mirror| {
            // In these states, pages would be denied or discarded.
            let is_paused = mirror.is_per_token || mirror.is_held || mirror.has_diverged;
            let count = if is_paused { 0 } else { page_bytes / SLICE_BYTES_MIN };
            let mut bases = SliceBases::new();
            for topic in mirror.wanted(share).take(count) {
                let base = mirror.slices.get(&topic).map(CachedSlice::base).unwrap_or_default();
                bases.push((topic, base));
            }
            let blocks = may_block && bases.is_empty() && mirror.refresh_requested_at.is_none();
            let request = FeedRequest {
                cursor: mirror.cursor.clone(),
                starts_over: mirror.has_diverged,
                wants_checksum,
                wanted: bases.iter().map(|(topic, base)| (topic.clone(), base.cursor())).collect(),
                page_bytes,
                is_compressed: is_compressed && !bases.is_empty(),
                read: mirror.take_read_services(Instant::now()),
                acl_origin,
                was_denied: mirror.is_per_token,
                wait_ms: if blocks { calls::wait_ms(wait) } else { 0 },
            };
            (request, bases)
        })
    }

    async fn call_feed(&self, to: &DatacenterName, request: &FeedRequest) -> Result<FeedResponse, ForwardError> {
        if self.0.config.authorizer.default_policy().is_some() && self.local_state().is_none() {
            // The call would be denied for lack of an ACL origin, and that would discard the cache.
            return Err(ForwardError::Unreachable);
        }
        let transport = self.0.forwarder.datacenter_transport();
        let authority = Authority::Unrestricted;
        Ok(calls::call_server(&*transport, to, request, &authority).await?.0)
    }

    /// Runs while a call blocks, and returns when another call has to replace it.
    async fn while_waiting(&self, datacenter: &DatacenterName, request: &FeedRequest, signals: &FollowerSignals) {
        loop {
            let _ = timeout(WAITING_INTERVAL, signals.wake.notified()).await;
            let heartbeat = self.0.forwarder.topology().route(datacenter).ok().and_then(|route| route.heartbeat);
            let may_wait = self.edit(datacenter, |mirror| {
                if let Some(heartbeat) = heartbeat {
                    let is_call_due = !mirror.confirm(heartbeat);
                    if is_call_due {
                        return false;
                    }
                }
                mirror.refresh_requested_at.is_none()
            });
            // The source grants or denies its feed by the ACL origin in the request.
            if !may_wait.unwrap_or(false) || self.acl_origin() != request.acl_origin {
                return;
            }
        }
    }

    async fn apply_response(
        &self,
        datacenter: &DatacenterName,
        request: &FeedRequest,
        response: Result<FeedResponse, ForwardError>,
        bases: SliceBases,
        sent: Instant,
    ) -> NextCall {
        match response {
            Ok(FeedResponse::Changes(changes)) if !changes.is_valid() => {
                debug!(%datacenter, "discarding invalid changes to the services of a remote datacenter");
                self.mark_lost(datacenter, FeedLoss::InvalidData);
            }
            Ok(FeedResponse::Changes(changes)) => {
                if self.wait_for_acls(datacenter, &changes).await {
                    return self.apply_changes(datacenter, request, *changes, bases, sent).await;
                }
                self.hold_back(datacenter);
            }
            Ok(FeedResponse::Denied) => {
                self.switch_to_per_token(datacenter);
                return NextCall::Poll;
            }
            // A relay may not know a datacenter that this server knows.
            Err(ForwardError::UnknownDatacenter) if self.is_unknown(datacenter) => self.forget(datacenter),
            // The call may have ended because the link moved to another server.
            Ok(FeedResponse::Behind) | Err(_) if request.wait_ms > 0 => return NextCall::After(Duration::ZERO),
            Ok(FeedResponse::Behind) => self.mark_lost(datacenter, FeedLoss::SourceBehind),
            Err(error) => {
                debug!(%datacenter, %error, "failed to update the cached services of a remote datacenter");
                self.mark_lost(datacenter, FeedLoss::of_call(&error));
            }
        }
        NextCall::After(RETRY_PAUSE)
    }

    /// Returns whether changes may be applied, because every revocation that their source knew of has arrived here.
    async fn wait_for_acls(&self, datacenter: &DatacenterName, changes: &FeedChanges) -> bool {
        let Some(required) = &changes.acls else { return true };
        let Some(configured) = self.0.forwarder.topology().acl_primary() else { return true };
        // A mere confirmation shows a revoked token nothing new.
        if changes.is_empty() && self.holds_for(datacenter, |mirror| !mirror.is_held) {
            return true;
        }

        let deadline = Instant::now() + ACL_WAIT_MAX;
        let everything = Authority::Unrestricted;
        let Some(mut state) = self.local_state() else { return false };
        loop {
            let seen = state.index_of(&Topic::Federation);
            let is_primary = *state.federation().primary(&configured) == self.0.config.datacenter;
            if is_primary || state.acl_stamp_as_secondary().covers(required) {
                return true;
            }
            let wait = deadline.saturating_duration_since(Instant::now());
            let changed = self.0.catalog.wait_for_change(&Topic::Federation, seen, wait, &everything).await;
            state = match changed {
                Ok(state) if state.index_of(&Topic::Federation) > seen => state,
                // Replication has made no progress before the deadline.
                _ => return false,
            };
        }
    }

    fn hold_back(&self, datacenter: &DatacenterName) {
        self.mark_lost(datacenter, FeedLoss::AclsBehind);
        let has_started = self.edit(datacenter, DatacenterMirror::start_holding_back).unwrap_or(false);
        if has_started {
            warn!(%datacenter, "not updating the cached services of a remote datacenter until ACL replication catches up");
        }
    }

    async fn apply_changes(
        &self,
        datacenter: &DatacenterName,
        request: &FeedRequest,
        mut changes: FeedChanges,
        bases: SliceBases,
        sent: Instant,
    ) -> NextCall {
        let responded_at = calls::responded_at(sent, changes.held_ms);
        let pages = std::mem::take(&mut changes.pages);
        let is_compressed = request.is_compressed;
        let apply_pages = move || {
            let pages = pages.unpack(is_compressed, bases.len())?;
            let mut applied = Vec::new();
            for ((topic, base), page) in bases.into_iter().zip(pages) {
                let bytes = page.as_ref().map_or(0, Bytes::len);
                let next = apply_page(&topic, &base, page);
                applied.push(AppliedPage { topic, next, bytes });
            }
            Some(applied)
        };
        let slices = if request.wanted.is_empty() {
            Vec::new()
        } else {
            // Decompressing and decoding a page would block the runtime.
            match tokio::task::spawn_blocking(apply_pages).await {
                // A response without any of the wanted slices makes no progress.
                Ok(Some(slices)) if !slices.is_empty() => slices,
                _ => {
                    debug!(%datacenter, "discarding invalid instances of a remote datacenter");
                    self.mark_lost(datacenter, FeedLoss::InvalidData);
                    return NextCall::After(RETRY_PAUSE);
                }
            }
        };

        let has_omitted_slices = slices.len() < request.wanted.len();
        let was_request_full = slices.len() == request.page_bytes / SLICE_BYTES_MIN;
        let has_partial_slice = slices.iter().any(|page| matches!(&page.next, Some(next) if !next.is_complete()));
        // After a full list of services, all their slices remain to be fetched.
        let is_unfinished = changes.is_full || has_omitted_slices || was_request_full || has_partial_slice;
        match self.store_changes(datacenter, changes, slices, responded_at) {
            NextCall::Poll if is_unfinished => NextCall::Continue,
            next => next,
        }
    }

    /// Stores summaries and slices that were current at `as_of`.
    fn store_changes(
        &self,
        datacenter: &DatacenterName,
        changes: FeedChanges,
        slices: Vec<AppliedPage>,
        as_of: Instant,
    ) -> NextCall {
        let has_slices = !slices.is_empty();
        let summary_bytes_max = self.0.config.bytes_max / SUMMARY_SHARE_DIVISOR;
        let stored = self.edit(datacenter, |mirror| {
            let mut has_changed = mirror.apply_summaries(changes, as_of);
            for AppliedPage { topic, next, bytes } in slices {
                has_changed |= mirror.store(topic.clone(), next, Instant::now());
                mirror.count_page(&topic, bytes, Instant::now());
            }
            if mirror.has_diverged {
                warn!(%datacenter, "the cached services of a remote datacenter differ from their source; starting over");
                metrics::counter!("tribune.stream.mismatches").increment(1);
            }
            StoredChanges { has_changed, is_lost: mirror.is_lost(), summary_bytes: mirror.summary_bytes }
        });
        let Some(StoredChanges { has_changed, is_lost, summary_bytes }) = stored else {
            // The datacenter was forgotten during the call, so this task is about to be stopped.
            return NextCall::After(FEED_WAIT_MAX);
        };
        if summary_bytes > summary_bytes_max {
            warn!(%datacenter, "the service list of a remote datacenter is too large to cache");
            self.switch_to_per_token(datacenter);
            self.edit(datacenter, |mirror| mirror.is_list_too_large = true);
            return NextCall::After(FEED_WAIT_MAX);
        }

        if has_changed || has_slices {
            self.make_room();
        }
        if has_changed {
            self.note_change();
        }
        if is_lost { NextCall::After(RETRY_PAUSE) } else { NextCall::Poll }
    }

    fn mark_lost(&self, datacenter: &DatacenterName, loss: FeedLoss) {
        let has_route = self.0.forwarder.topology().route(datacenter).is_ok_and(|route| route.exists());
        let has_become_stale = self.edit(datacenter, |mirror| mirror.mark_lost(loss, has_route, Instant::now()));
        if has_become_stale.unwrap_or(false) {
            self.note_change();
        }
    }

    fn switch_to_per_token(&self, datacenter: &DatacenterName) {
        if self.holds_for(datacenter, |mirror| !mirror.is_per_token) {
            debug!(%datacenter, "remote datacenter has no feed for this one; reading it with each caller's token");
            self.edit(datacenter, DatacenterMirror::switch_to_per_token);
            self.note_change();
        }
    }
}

/// Returns the size of the next page, given how long the last call took and whether it left anything to fetch.
fn next_page_bytes(last: usize, took: Duration, is_unfinished: bool) -> usize {
    let next = if took > PAGE_TIME_MAX {
        last / 2
    } else if !is_unfinished {
        // The line may be slower by the time of the next transfer.
        last.min(PAGE_BYTES_FIRST)
    } else if took < PAGE_TIME_MIN {
        last * 2
    } else {
        last
    };
    next.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX)
}
