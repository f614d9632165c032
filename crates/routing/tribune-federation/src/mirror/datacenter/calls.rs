//! The feed calls of a mirror: what the next one asks for, when it is made, and the state that its outcome leads to.
//!
//! A waiting call stays open for as long as it delivers all that the mirror needs. Each of its messages ends one call
//! of the state machine, and so does the response to a confirmation, which is sent beside it.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{FoldedName, Topic, UpdatePacer};
use tribune_rpc::{FollowedSlice, VERIFY_INTERVAL};

use super::bulk::{BulkSource, PageTransfer};
use super::silence::SourceSilence;
use super::{DatacenterMirror, FeedState, LocalAclTerms, MirrorAction, PushedSlices};
use crate::feed::{FEED_WAIT_MAX, FeedCursor, PAGE_BYTES_MAX};
use crate::mirror::catalog_copy::{CopyHeader, ServiceListUpdate};
use crate::mirror::failure::FeedLoss;
use crate::mirror::slice::CachedSlice;

/// The pace of calls unless a reader waits. It batches the changes of a busy datacenter that responds once per call,
/// and limits the work that a hostile one can cause.
const CALL_PACE: UpdatePacer<Instant> = UpdatePacer::new(Duration::from_millis(200), 8);

/// Delay after a failed call. A call to a datacenter that is known to be unreachable fails without any traffic.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The size of the first page, and the smallest one, which takes a second at 256 kbit/s without compression.
const PAGE_BYTES_FIRST: usize = 128 << 10;
pub(in crate::mirror) const PAGE_BYTES_MIN: usize = 32 << 10;

/// Pages grow while they take less than the first time, and shrink while they take more than the second. Other
/// changes and confirmations wait for one page. A push that takes longer ends its call, because more are queuing.
const PAGE_TIME_MIN: Duration = Duration::from_millis(500);
const PAGE_TIME_MAX: Duration = Duration::from_millis(1500);

/// A call names one slice per this many bytes of its page, because no more would fit.
const SLICE_BYTES_MIN: usize = 1024;

/// A call for the follower to make.
pub(in crate::mirror) struct FeedCall {
    pub(in crate::mirror) header: Option<CopyHeader>,
    pub(in crate::mirror) acls: LocalAclTerms,
    /// The wanted slices, each with the version that its page applies to.
    pub(in crate::mirror) bases: Vec<(Topic, FollowedSlice)>,
    pub(in crate::mirror) page_bytes: usize,
    pub(in crate::mirror) read: Vec<FoldedName>,
    pub(in crate::mirror) starts_over: bool,
    /// The time until the list is due for a verification.
    pub(in crate::mirror) checksum_after: Duration,
    pub(in crate::mirror) was_denied: bool,
    pub(in crate::mirror) blocks: bool,
    /// Set for a new call that waits.
    pub(in crate::mirror) pushed: Option<PushedSlices>,
}

/// How a call has ended.
pub(in crate::mirror) enum FeedCallOutcome {
    Changes(Box<ReceivedChanges>),
    Denied { may_keep_copy: bool },
    Failed { loss: FeedLoss, has_route: bool },
}

/// A valid response, decoded.
pub(in crate::mirror) struct ReceivedChanges {
    pub(in crate::mirror) list: ServiceListUpdate,
    pub(in crate::mirror) pages: Vec<AppliedPage>,
    pub(in crate::mirror) checksum: Option<u64>,
    pub(in crate::mirror) is_leaderless: bool,
    /// A time at or before which the source had this state.
    pub(in crate::mirror) as_of: Instant,
}

/// A slice after a page, or `None` if it is too large or invalid.
pub(in crate::mirror) struct AppliedPage {
    pub(in crate::mirror) topic: Topic,
    pub(in crate::mirror) next: Option<FollowedSlice>,
    pub(in crate::mirror) bytes: usize,
}

/// The time between two calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mirror) enum FeedCallPause {
    Skipped,
    /// [`MirrorAction::CallSource`] ends it.
    AtMost(Duration),
    Exactly(Duration),
}

/// The pace of the calls.
#[derive(Debug)]
pub(super) struct CallSchedule {
    in_flight: Option<CallInFlight>,
    /// The ACLs in the latest call that was not sent beside another, and when it started.
    sent_acls: Option<(LocalAclTerms, Instant)>,
    /// Whether services were cached without being read when it started.
    took_unread: bool,
    /// Whether the last changes have arrived later than a page may.
    is_congested: bool,
    pace: UpdatePacer<Instant>,
    /// When the pace allows the next call.
    allowed_at: Option<Instant>,
    /// When a call was first requested that has yet to end.
    requested_at: Option<Instant>,
    next: NextCall,
    pause: FeedCallPause,
    page_bytes: usize,
    verified_at: Option<Instant>,
    /// The size of all pages so far, before compression. It shows siblings that this server makes progress.
    received_bytes: u64,
}

#[derive(Debug)]
struct CallInFlight {
    started: Instant,
    cursor: Option<FeedCursor>,
    wanted: usize,
    blocks: bool,
}

/// What follows a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextCall {
    /// A wait for changes, unless slices are wanted.
    Poll,
    /// The next page.
    Continue,
    /// A call that does not block, after this time.
    Retry(Duration),
}

impl CallSchedule {
    pub(super) fn new() -> Self {
        Self {
            in_flight: None,
            sent_acls: None,
            took_unread: false,
            is_congested: false,
            pace: CALL_PACE,
            allowed_at: None,
            requested_at: None,
            next: NextCall::Retry(Duration::ZERO),
            pause: FeedCallPause::Skipped,
            page_bytes: PAGE_BYTES_FIRST,
            verified_at: None,
            received_bytes: 0,
        }
    }

    pub(super) fn requested_at(&self) -> Option<Instant> {
        self.requested_at
    }

    /// Returns whether a call is waiting for changes.
    pub(super) fn is_waiting(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|call| call.blocks)
    }

    pub(super) fn sent_acls(&self) -> Option<(&LocalAclTerms, Instant)> {
        self.sent_acls.as_ref().map(|(acls, started)| (acls, *started))
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }
}

impl DatacenterMirror {
    /// Returns the next call, which replaces any that is in flight.
    pub(in crate::mirror) fn start_call(&mut self, now: Instant) -> FeedCall {
        let page_bytes = self.calls.page_bytes;
        let mut bases = Vec::new();
        for topic in self.wanted(page_bytes / SLICE_BYTES_MIN) {
            bases.push((topic.clone(), self.copy.slice(topic).map(CachedSlice::base).unwrap_or_default()));
        }
        let is_retry = matches!(self.calls.next, NextCall::Retry(_));
        let blocks = !is_retry && bases.is_empty() && !self.is_call_requested();
        self.calls.sent_acls = Some((self.acls.clone(), now));
        self.calls.took_unread = self.takes_unread();
        self.calls.allowed_at = Some(now + self.calls.pace.pause_after_update(now).unwrap_or_default());
        let read = self.take_read_services(now);
        let pushed = blocks.then(|| self.pushed_slices());
        FeedCall { pushed, ..self.begin_call(bases, read, blocks, now) }
    }

    /// Returns the next call while a waiting one is open, or `None` if that has to be replaced. One that blocks stands
    /// for the next message of the open call. Any other is sent beside it.
    pub(in crate::mirror) fn resume_wait(&mut self, now: Instant) -> Option<FeedCall> {
        let has_same_acls = self.calls.sent_acls().is_some_and(|(sent, _)| *sent == self.acls);
        let has_same_terms = has_same_acls && self.calls.took_unread == self.takes_unread();
        // A confirmation alone shows that a name is absent.
        let lacks_slices = self.unread().next().is_some() || self.due().iter().any(|topic| !self.is_absent(topic));
        let keeps_up = self.is_live() && !self.calls.is_congested;
        if !has_same_terms || lacks_slices || !keeps_up {
            return None;
        }
        let read = self.take_read_services(now);
        let blocks = read.is_empty() && !self.is_call_requested();
        Some(self.begin_call(Vec::new(), read, blocks, now))
    }

    fn begin_call(
        &mut self,
        bases: Vec<(Topic, FollowedSlice)>,
        read: Vec<FoldedName>,
        blocks: bool,
        now: Instant,
    ) -> FeedCall {
        if !blocks {
            self.silence.begin(now);
        }
        let cursor = self.copy.cursor().cloned();
        self.calls.in_flight = Some(CallInFlight { started: now, cursor, wanted: bases.len(), blocks });
        FeedCall {
            header: self.copy.header().cloned(),
            acls: self.acls.clone(),
            bases,
            page_bytes: self.calls.page_bytes,
            read,
            starts_over: self.copy.has_diverged(),
            checksum_after: self
                .calls
                .verified_at
                .map_or(Duration::ZERO, |at| VERIFY_INTERVAL.saturating_sub(now - at)),
            was_denied: self.is_denied(),
            blocks,
            pushed: None,
        }
    }

    /// Returns whether a call that does not block is needed.
    pub(in crate::mirror) fn is_call_requested(&self) -> bool {
        self.calls.requested_at.is_some()
    }

    /// Returns the pause after the call that has ended last.
    pub(in crate::mirror) fn pause(&self) -> FeedCallPause {
        self.calls.pause
    }

    /// Asks for a call that does not block. After a denial, the waiting call already reports any change.
    pub(super) fn request_call(&mut self, now: Instant) {
        if !self.is_call_requested() && !self.is_denied() {
            self.calls.requested_at = Some(now);
            self.actions.push(MirrorAction::CallSource);
        }
    }

    pub(super) fn end_call(&mut self, outcome: FeedCallOutcome, now: Instant) {
        let Some(call) = self.calls.in_flight.take() else { return };
        self.calls.requested_at = None;
        let was_live = self.is_live();
        let was_denied = self.is_denied();
        let received_before = self.calls.received_bytes;
        // Only changes that are accepted end it again.
        self.silence.begin(now);
        self.calls.next = match outcome {
            FeedCallOutcome::Changes(changes) => self.apply_changes(&call, *changes, now),
            FeedCallOutcome::Denied { may_keep_copy } => self.deny(may_keep_copy, now),
            // The wait may have ended because the link moved to another server.
            FeedCallOutcome::Failed { loss: FeedLoss::CallFailed(_) | FeedLoss::SourceBehind, .. } if call.blocks => {
                NextCall::Retry(Duration::ZERO)
            }
            FeedCallOutcome::Failed { loss, has_route } => self.fail(loss, has_route, now),
        };
        if was_live != self.is_live() {
            // A restart during a partition needs the time of the last confirmation.
            self.saved.note_change(None);
        }
        if was_denied != self.is_denied() {
            self.wake_all();
        }
        let page = PageTransfer { bytes: self.calls.received_bytes - received_before, took: now - call.started };
        self.schedule_after(&call, page, now);
        self.search_if_due(now);
    }

    /// Returns at most `count` topics to fetch from the source.
    fn wanted(&self, count: usize) -> Vec<&Topic> {
        // Pages would be denied or discarded.
        if matches!(self.state, FeedState::Denied { .. } | FeedState::Oversized) || self.copy.has_diverged() {
            return Vec::new();
        }
        let mut wanted = self.due();
        if self.defers_bulk() {
            wanted.retain(|topic| !self.copy.slice(topic).is_some_and(CachedSlice::is_unfinished));
        } else {
            wanted.extend(self.unread().take(count));
        }
        wanted.truncate(count);
        wanted
    }

    fn schedule_after(&mut self, call: &CallInFlight, page: PageTransfer, now: Instant) {
        let next = self.calls.next;
        if matches!(next, NextCall::Retry(_)) {
            // The source may return from a failure with other data.
            self.calls.verified_at = None;
        }

        // A slow page with more to come suggests a thin line, which only one server should use.
        let is_unfinished = next == NextCall::Continue;
        let is_slow = is_unfinished && page.bytes > 0 && page.took >= PAGE_TIME_MIN;
        self.choose_bulk_source(is_slow.then_some(page));
        if call.wanted > 0 {
            self.calls.page_bytes = next_page_bytes(self.calls.page_bytes, page.took, is_unfinished);
        }
        let ends_round = !is_unfinished && !self.defers_bulk();
        self.actions.push(MirrorAction::WakeReaders { ends_round });

        let batching = self.calls.allowed_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        self.calls.pause = match next {
            NextCall::Retry(pause) => FeedCallPause::Exactly(pause),
            // A blocking call has reported a change without its page.
            NextCall::Poll if call.blocks && !self.wanted(1).is_empty() => FeedCallPause::Skipped,
            // The readers of a slice that a sibling is fetching would otherwise cause calls without a pause.
            NextCall::Poll if self.defers_bulk() => FeedCallPause::Exactly(batching),
            NextCall::Poll | NextCall::Continue => FeedCallPause::AtMost(batching),
        };
    }

    fn fail(&mut self, loss: FeedLoss, has_route: bool, now: Instant) -> NextCall {
        let since = if !has_route {
            // Failures during a partition are expected, and do not count as a stall.
            None
        } else if let FeedState::Failing { since: Some(since), .. } = self.state {
            Some(since)
        } else {
            Some(now)
        };
        self.state = FeedState::Failing { loss, since };
        NextCall::Retry(RETRY_PAUSE)
    }

    fn deny(&mut self, may_keep_copy: bool, now: Instant) -> NextCall {
        if !self.is_denied() {
            self.state = FeedState::Denied { since: now };
        }
        if !may_keep_copy {
            self.discard_copy(now);
        }
        NextCall::Poll
    }

    fn apply_changes(&mut self, call: &CallInFlight, changes: ReceivedChanges, now: Instant) -> NextCall {
        let ReceivedChanges { list, pages, checksum, is_leaderless, as_of } = changes;
        let is_full = list.is_full;
        if !is_full && call.cursor.is_none() {
            return self.fail(FeedLoss::InvalidData, true, now);
        }
        self.silence = SourceSilence::Ended;
        if self.is_superseded(call, &list) {
            self.state = FeedState::Unconfirmed(FeedLoss::Superseded);
            return NextCall::Retry(Duration::ZERO);
        }

        if self.copy.header().is_none() {
            // The age of a first copy counts from its arrival, even if its source has no leader.
            self.confirmed_at = as_of;
        }
        self.decided_at = Some(as_of);
        self.apply_list(list, now);
        if self.copy.list_bytes() > self.limits.list_bytes_max {
            self.discard_copy(now);
            self.state = FeedState::Oversized;
            self.actions.push(MirrorAction::ReportOversized);
            return NextCall::Retry(FEED_WAIT_MAX);
        }
        self.verify_list(is_full, checksum, now);

        let has_omitted_slices = pages.len() < call.wanted;
        let was_request_full = call.wanted == self.calls.page_bytes / SLICE_BYTES_MIN;
        let has_partial_slice = pages.iter().any(|page| matches!(&page.next, Some(next) if !next.is_complete()));
        for page in pages {
            self.store_page(page, now);
        }

        if self.copy.has_diverged() {
            self.state = FeedState::Unconfirmed(FeedLoss::Diverged);
            self.actions.push(MirrorAction::ReportMismatch);
            return NextCall::Retry(RETRY_PAUSE);
        }
        if is_leaderless {
            self.state = FeedState::Unconfirmed(FeedLoss::SourceLeaderless);
            return NextCall::Retry(RETRY_PAUSE);
        }
        self.state = FeedState::Live;
        self.confirmed_at = as_of;
        self.calls.is_congested = now - as_of > PAGE_TIME_MAX;
        self.note_absences(now);
        // After a full list of services, all their slices remain to be fetched.
        let is_unfinished = is_full || has_omitted_slices || was_request_full || has_partial_slice;
        if is_unfinished { NextCall::Continue } else { NextCall::Poll }
    }

    /// Compares the list with a checksum of the source. One that has just arrived whole needs none.
    fn verify_list(&mut self, is_full: bool, checksum: Option<u64>, now: Instant) {
        if !is_full {
            let Some(expected) = checksum else { return };
            self.copy.verify(expected);
        }
        self.calls.verified_at = Some(now);
    }

    /// Returns whether the copy has moved during a call, so that the list in its response no longer applies.
    fn is_superseded(&self, call: &CallInFlight, list: &ServiceListUpdate) -> bool {
        let Some(held) = self.copy.cursor() else { return false };
        // A full list does not build on the cursor of the call, so it applies unless it is older than the copy.
        held.is_ahead_of(&list.header.cursor) || (call.cursor.as_ref() != Some(held) && !list.is_full)
    }

    fn store_page(&mut self, AppliedPage { topic, next, bytes }: AppliedPage, now: Instant) {
        self.calls.received_bytes += bytes as u64;
        let is_complete = next.as_ref().is_some_and(FollowedSlice::is_complete);
        let is_lost = next.is_none() && self.copy.content(&topic).is_some();
        let pending = self.copy.slice(&topic).and_then(|slice| slice.pending.as_ref());
        let was_copied = pending.is_some_and(FollowedSlice::is_complete);
        if was_copied && next.as_ref().is_some_and(FollowedSlice::is_starting_over) {
            // The source has rejected a sibling's copy, and would reject the next one too.
            self.bulk_source = BulkSource::Datacenter;
        }

        let was_behind_list = self.copy.is_behind_list(&topic);
        self.copy.store_page(&topic, next, bytes, now);
        self.note_delivery(&topic, now);
        if (is_complete || is_lost) && self.copy.index_of(&topic).is_some() {
            self.note_new_slice(topic, was_behind_list);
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
