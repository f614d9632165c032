//! The state machine that mirrors one other datacenter: [events](MirrorEvent) in, [actions](MirrorAction) out. It makes
//! no calls and reads no clock.
//!
//! ```text
//!                                    ╭─ confirms the copy ──────────▶ Live
//!                                    ├─ responds without confirming ▶ Unconfirmed
//!  Starting*, or any ─▶ a feed call ─┼─ fails ──────────────────────▶ Failing*
//!  ▲    other state                  ├─ has too long a list ────────▶ Oversized
//!  │                                 ╰─ is denied ──────────────────▶ Denied* ─╮
//!  ╰──────────────────────── the local ACL origin changes ─────────────────────╯
//! ```
//!
//! Only in `Live` is the copy current. In the other states it is served with its age, up to `max_stale`. In those with
//! an asterisk, the server takes a newer copy from a sibling.

mod bulk;
mod calls;
mod pushes;
mod reads;
mod saving;
mod sibling_copy;
mod silence;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::Topic;
use tribune_core::federation::{CacheProblem, ClusterId};
use tribune_core::state::{AclLag, AclStamp};
use tribune_rpc::FollowedSlice;

use self::bulk::BulkSource;
use self::calls::CallSchedule;
pub(super) use self::calls::{AppliedPage, FeedCall, FeedCallOutcome, FeedCallPause, PAGE_BYTES_MIN, ReceivedChanges};
pub(super) use self::pushes::PushedSlices;
use self::reads::ReaderDemand;
pub(super) use self::reads::{CopyAge, MirrorLookup, MirrorReadMode, MirrorReadPurpose};
use self::saving::SaveProgress;
pub(super) use self::saving::{MirrorTimes, UnsavedChanges};
use self::sibling_copy::SiblingSearch;
pub(super) use self::sibling_copy::{HeldCopy, SiblingCopy};
use self::silence::SourceSilence;
use super::catalog_copy::{CatalogCopy, ServiceListUpdate};
use super::failure::FeedLoss;
use crate::topology::FeedHeartbeat;

/// Age at which a reader requests a confirmation, so that a steady one never has to wait for it.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// Maximum wait for a confirmation of cached data, shared by all its readers.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

/// Age up to which data counts as current. A link is unreachable after the same time.
pub(super) const CURRENT_MAX: Duration = Duration::from_secs(3);

/// Age at which a tick requests a confirmation. It lies between two ticks, so that every second one does.
const TICK_CONFIRM_AFTER: Duration = Duration::from_millis(750);

/// Time after which an idle feed is called again if heartbeats show changes that it has not delivered, or if its ACL
/// stamp is outdated. Neither usually affects the copy.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(30);

/// Time for which a reachable feed may fail, or a transfer go in circles, before that is reported.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Time for which a denial or an ACL lag is not reported. Both are normal until replication delivers a change.
const REPLICATION_GRACE: Duration = Duration::from_secs(5);

/// The mirror of one datacenter.
#[derive(Debug)]
pub(super) struct DatacenterMirror {
    limits: MirrorLimits,
    /// The memory in bytes up to which services are fetched without being read.
    share: usize,
    state: FeedState,
    copy: CatalogCopy,
    /// When the source last showed that the list is current.
    confirmed_at: Instant,
    /// When the source last decided what the copy holds, even without a leader or by having it discarded.
    decided_at: Option<Instant>,
    silence: SourceSilence,
    /// When the rank of the datacenter last mattered.
    ranked_at: Option<Instant>,
    acls: LocalAclTerms,
    /// Since when the copy has had a lag of its present kind, known or unknown.
    lag_since: Instant,
    /// What the watchers were last told.
    announced: CopyFreshness,
    demand: ReaderDemand,
    calls: CallSchedule,
    bulk_source: BulkSource,
    search: SiblingSearch,
    saved: SaveProgress,
    /// The actions of the event that is being handled.
    actions: Vec<MirrorAction>,
}

/// The configured limits of one mirror.
#[derive(Debug, Clone, Copy)]
pub(super) struct MirrorLimits {
    pub(super) max_stale: Duration,
    pub(super) list_bytes_max: usize,
    pub(super) caches_only_used: bool,
}

/// What the last call says about the feed.
#[derive(Debug)]
enum FeedState {
    /// No call has ended since the start, or since the reason for a denial may have gone.
    Starting,
    /// The source has confirmed the copy, and reports its changes.
    Live,
    /// The source responds, but does not vouch for the copy.
    Unconfirmed(FeedLoss),
    /// Calls fail. `since` is when they began to do so although there is a route.
    Failing { loss: FeedLoss, since: Option<Instant> },
    /// The source does not let this datacenter follow it. A call waits for that to change.
    Denied { since: Instant },
    /// The list of services exceeds its limit, so nothing is kept.
    Oversized,
}

/// How the age of the copy affects all its readers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyFreshness {
    Current,
    Stale,
    /// Stale, and silent for long enough to lose its rank in a failover.
    Unreachable,
    Expired,
}

/// The ACLs that this server enforces. Both fields are `None` if they are disabled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LocalAclTerms {
    pub(super) origin: Option<ClusterId>,
    pub(super) stamp: Option<AclStamp>,
}

/// What happens to a mirror.
pub(super) enum MirrorEvent<'a> {
    /// A client reads a topic. One that may not see it counts as a reader of [`Topic::Services`].
    Read(&'a Topic, MirrorReadPurpose),
    /// A client is still waiting for changes of a topic.
    Watched(&'a Topic, MirrorReadPurpose),
    /// A sibling has readers of a topic.
    UsedBySibling(&'a Topic),
    /// The configuration or a failover needs the whole datacenter.
    Needed,
    /// A lookup has ranked the datacenter, or a failover prefers it to the local one.
    Ranked,
    /// Time has passed.
    Tick { share: usize, heartbeat: Option<FeedHeartbeat>, has_prompt_watcher: bool },
    /// The local ACLs are these now.
    LocalAcls(&'a LocalAclTerms),
    /// The local ACLs have all changes in the copy's lag.
    AclsCaughtUp,
    /// The call from [`DatacenterMirror::start_call`] or [`DatacenterMirror::resume_wait`] has a message or an error.
    CallEnded(FeedCallOutcome),
    /// A sibling has responded to a request that was sent at this time.
    SiblingResponded(Box<SiblingCopy<FollowedSlice>>, Instant),
    /// No sibling has anything more.
    SiblingSearchEnded,
    /// A sibling has sent bulk data.
    BulkCopied(Vec<(Topic, FollowedSlice)>),
    /// No sibling will deliver more bulk data in time.
    BulkEnded,
    /// A slice has to make room.
    Evicted(&'a Topic),
    /// A frame of this size was written, or with `None` could not be.
    Saved { is_first: bool, bytes: Option<usize> },
}

/// What a mirror asks of its tasks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MirrorAction {
    /// Calls the feed now, beside or in place of a call that is waiting.
    CallSource,
    /// Asks the siblings for a newer copy.
    SearchSiblings,
    /// Takes bulk data from the siblings.
    CopyBulk,
    /// Tells the siblings that a topic is in use.
    Share(Topic),
    /// Makes waiting reads look again. They give up after a few rounds: calls that have left nothing to fetch.
    WakeReaders { ends_round: bool },
    /// Wakes the watchers of one topic.
    WakeTopic(Topic),
    /// Wakes all watchers of the datacenter.
    WakeAll,
    /// Reports that the list differs from the source's.
    ReportMismatch,
    /// Reports that the list is too large.
    ReportOversized,
}

impl DatacenterMirror {
    /// Creates a mirror without data. `seed` is a random number.
    pub(super) fn new(limits: MirrorLimits, seed: u64, now: Instant) -> Self {
        Self {
            limits,
            share: 0,
            state: FeedState::Starting,
            copy: CatalogCopy::new(seed),
            confirmed_at: now,
            decided_at: None,
            silence: SourceSilence::SinceStart(now),
            ranked_at: None,
            acls: LocalAclTerms::default(),
            lag_since: now,
            announced: CopyFreshness::Unreachable,
            demand: ReaderDemand::new(now),
            calls: CallSchedule::new(),
            bulk_source: BulkSource::Undecided,
            search: SiblingSearch::NotStarted { since: now },
            saved: SaveProgress::default(),
            actions: Vec::new(),
        }
    }

    /// Applies an event, and returns what has to be done.
    pub(super) fn handle(&mut self, event: MirrorEvent<'_>, now: Instant) -> Vec<MirrorAction> {
        match event {
            MirrorEvent::Read(topic, purpose) => self.note_read(topic, purpose, now),
            MirrorEvent::Watched(topic, purpose) => self.note_watcher(topic, purpose, now),
            MirrorEvent::UsedBySibling(topic) => self.note_sibling_use(topic, now),
            MirrorEvent::Needed => self.follow_whole(now),
            MirrorEvent::Ranked => self.ranked_at = Some(now),
            MirrorEvent::Tick { share, heartbeat, has_prompt_watcher } => {
                self.share = share;
                self.tick(heartbeat, has_prompt_watcher, now);
            }
            MirrorEvent::LocalAcls(acls) => self.set_acls(acls, now),
            MirrorEvent::AclsCaughtUp => self.drop_lag(),
            MirrorEvent::CallEnded(outcome) => self.end_call(outcome, now),
            MirrorEvent::SiblingResponded(copy, sent) => self.adopt(*copy, sent, now),
            MirrorEvent::SiblingSearchEnded => self.end_search(now),
            MirrorEvent::BulkCopied(slices) => self.store_bulk(slices, now),
            MirrorEvent::BulkEnded => self.end_bulk(now),
            MirrorEvent::Evicted(topic) => {
                self.copy.evict(topic);
                self.saved.note_change(Some(topic));
            }
            MirrorEvent::Saved { is_first, bytes } => self.saved.note_write(is_first, bytes),
        }

        let freshness = self.freshness(now);
        if freshness != self.announced {
            if [freshness, self.announced].contains(&CopyFreshness::Unreachable) {
                // A restart must not change the rank.
                self.saved.note_change(None);
            }
            self.announced = freshness;
            self.wake_all();
        }
        std::mem::take(&mut self.actions)
    }

    pub(super) fn copy(&self) -> &CatalogCopy {
        &self.copy
    }

    /// Returns the time since the copy was last confirmed, if there is one.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        self.copy.header().map(|_| now - self.confirmed_at)
    }

    pub(super) fn is_denied(&self) -> bool {
        matches!(self.state, FeedState::Denied { .. })
    }

    pub(super) fn lag_since(&self) -> Instant {
        self.lag_since
    }

    /// Returns why the feed does not confirm the copy.
    pub(super) fn loss(&self) -> Option<FeedLoss> {
        match &self.state {
            FeedState::Starting => Some(FeedLoss::NoResponseYet),
            FeedState::Live => None,
            FeedState::Unconfirmed(loss) | FeedState::Failing { loss, .. } => Some(loss.clone()),
            FeedState::Denied { .. } => Some(FeedLoss::Denied),
            FeedState::Oversized => Some(FeedLoss::Oversized),
        }
    }

    /// Returns what an operator should know about this mirror.
    pub(super) fn problem(&self, now: Instant) -> Option<CacheProblem> {
        match self.state {
            FeedState::Denied { since } if now - since > REPLICATION_GRACE => return Some(CacheProblem::Denied),
            FeedState::Oversized => return Some(CacheProblem::ListTooLarge),
            // Nothing is kept for a partition.
            _ if self.limits.max_stale.is_zero() => return None,
            FeedState::Failing { since: Some(since), .. } if now - since > STALL_MAX => {
                return Some(CacheProblem::Stalled);
            }
            _ => {}
        }

        let mut loops = self.copy.due().filter_map(|(_, slice)| slice.looping_since());
        let is_full = self.copy.bytes() >= self.share && self.copy.missing().next().is_some();
        if loops.any(|since| now - since > STALL_MAX) {
            Some(CacheProblem::Stalled)
        } else if self.saved.has_failed() {
            Some(CacheProblem::Unsaved)
        } else if let Some(lag) = self.copy.lag()
            && now - self.lag_since > REPLICATION_GRACE
        {
            Some(if lag.is_known() { CacheProblem::AclsBehind } else { CacheProblem::AclsUnknown })
        } else if self.is_followed_whole() && (is_full || self.copy.has_dropped_slices()) {
            Some(CacheProblem::TooLarge)
        } else {
            None
        }
    }

    fn is_live(&self) -> bool {
        matches!(self.state, FeedState::Live)
    }

    /// An idle copy is old without being stale. It turns stale once a confirmation is overdue.
    fn freshness(&self, now: Instant) -> CopyFreshness {
        let age = now - self.confirmed_at;
        let is_overdue = self.calls.requested_at().is_some_and(|since| now - since >= CONFIRMATION_WAIT);
        let is_idle = !is_overdue && self.announced == CopyFreshness::Current;
        if self.is_live() && (age <= CURRENT_MAX || is_idle) {
            CopyFreshness::Current
        } else if age >= self.limits.max_stale {
            CopyFreshness::Expired
        } else if self.contact(now).is_lost() {
            CopyFreshness::Unreachable
        } else {
            CopyFreshness::Stale
        }
    }

    fn tick(&mut self, heartbeat: Option<FeedHeartbeat>, has_prompt_watcher: bool, now: Instant) {
        // Only slices that fit well return, or they would soon be evicted again.
        self.copy.readmit((self.share / 4 * 3).saturating_sub(self.copy.bytes()));
        if self.is_live() && self.calls.is_waiting() {
            if let Some(heartbeat) = heartbeat {
                self.apply_heartbeat(heartbeat, now);
            }
            if !self.defers_bulk() && self.unread().next().is_some() {
                self.request_call(now);
            }
        }
        if self.is_live()
            && let Some(heartbeat) = heartbeat
        {
            self.note_link_response(heartbeat.at);
        }
        // One confirmation shows all readers that there is no silent partition.
        if (has_prompt_watcher || self.is_ranked(now)) && now - self.confirmed_at > TICK_CONFIRM_AFTER {
            self.request_call(now);
        }
        self.search_if_due(now);
    }

    /// A heartbeat of the link confirms the copy if the feed has delivered the source's last change.
    fn apply_heartbeat(&mut self, heartbeat: FeedHeartbeat, now: Instant) {
        if self.copy.cursor().is_some_and(|cursor| cursor.index >= heartbeat.index) {
            self.confirmed_at = self.confirmed_at.max(heartbeat.at);
        }
        if heartbeat.at >= self.confirmed_at + UNCONFIRMED_MAX {
            self.request_call(now);
        }
    }

    fn set_acls(&mut self, acls: &LocalAclTerms, now: Instant) {
        if acls.origin != self.acls.origin {
            self.wake_all();
        }
        self.acls.clone_from(acls);

        let Some((sent, started)) = self.calls.sent_acls() else { return };
        // The source grants its feed by the origin, and computes the lag from the stamp.
        if sent.origin != acls.origin {
            if self.is_denied() {
                self.state = FeedState::Starting;
            }
            self.request_call(now);
        } else if sent.stamp != acls.stamp && (self.copy.lag().is_some() || now - started >= UNCONFIRMED_MAX) {
            self.request_call(now);
        }
    }

    fn drop_lag(&mut self) {
        if !AclLag::have_same_effect(self.copy.lag().map(|lag| &**lag), None) {
            self.wake_all();
        }
        self.copy.drop_lag();
    }

    /// Applies a change to the list, and wakes those whom it concerns.
    fn apply_list(&mut self, update: ServiceListUpdate, now: Instant) {
        let new = &update.header;
        let is_known = |lag: &Arc<AclLag>| lag.is_known();
        if self.copy.lag().map(is_known) != new.lag.as_ref().map(is_known) {
            self.lag_since = now;
            if new.lag.as_ref().is_some_and(|lag| !lag.is_known()) {
                // The stamp of a call that has waited is old. The source may be able to tell from the current one.
                self.request_call(now);
            }
        }

        let old = self.copy.header();
        let has_same_list = old.is_some_and(|old| old.services_index == new.services_index);
        let has_same_terms = old.is_some_and(|old| {
            old.default_policy == new.default_policy
                && old.acl_origin == new.acl_origin
                && AclLag::have_same_effect(old.lag.as_deref(), new.lag.as_deref())
        });
        let is_full = update.is_full;
        let changed = self.copy.apply_list(update, self.confirmed_at);
        if is_full {
            self.saved.start_over();
            self.wake_all();
            return;
        }
        if !has_same_terms {
            self.saved.note_change(None);
            self.wake_all();
        }
        if !has_same_list {
            self.wake_list();
        }
        for topic in changed {
            self.note_change(topic);
        }
    }

    fn note_change(&mut self, topic: Topic) {
        self.saved.note_change(Some(&topic));
        self.actions.push(MirrorAction::WakeTopic(topic));
    }

    /// Notes that a slice was replaced. The list depends on it too, for a caller that may read only some nodes.
    fn note_new_slice(&mut self, topic: Topic, was_behind_list: bool) {
        if was_behind_list {
            self.wake_list();
        }
        self.note_change(topic);
    }

    fn discard_copy(&mut self, now: Instant) {
        self.copy = CatalogCopy::new(self.copy.revision());
        // No sibling may bring it back.
        self.decided_at = Some(now);
        self.saved = SaveProgress::default();
        self.wake_all();
    }

    fn wake_list(&mut self) {
        let wake = MirrorAction::WakeTopic(Topic::Services);
        if !self.actions.contains(&wake) {
            self.actions.push(wake);
        }
    }

    fn wake_all(&mut self) {
        if !self.actions.contains(&MirrorAction::WakeAll) {
            self.actions.push(MirrorAction::WakeAll);
        }
    }

    /// Returns the topics that readers wait for, then other changes, and then those that take several pages.
    fn due(&self) -> Vec<&Topic> {
        let requested = self.demand.requested();
        let mut due: Vec<&Topic> = requested.iter().collect();
        due.extend(self.copy.due().map(|(topic, _)| topic).filter(|topic| !requested.contains(*topic)));
        due.sort_by_cached_key(|topic| {
            let slice = self.copy.slice(topic);
            let is_long = slice.is_some_and(|slice| slice.pending.is_some());
            (is_long, !requested.contains(*topic), slice.and_then(|slice| slice.outdated_at))
        });
        due
    }

    fn has_room(&self) -> bool {
        self.copy.bytes() < self.share
    }

    /// Returns whether services are cached without being read.
    fn takes_unread(&self) -> bool {
        self.is_followed_whole() && self.has_room()
    }

    /// Returns the topics that are fetched only because the datacenter takes less than its share.
    fn unread(&self) -> impl Iterator<Item = &Topic> {
        let missing = if self.takes_unread() { Some(self.copy.missing()) } else { None };
        missing.into_iter().flatten().filter(|topic| !self.demand.requested().contains(*topic))
    }
}

#[cfg(test)]
mod tests;
