//! The readers of a mirror. What they want arrives as events and schedules work. What they get is decided by
//! [`DatacenterMirror::look_up`], which changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{FoldedName, SourceContact, Topic};

use super::{CONFIRM_AFTER, CONFIRMATION_WAIT, CURRENT_MAX, DatacenterMirror, FeedState, MirrorAction};
use crate::feed::WANTED_SLICES_MAX;
use crate::mirror::failure::{FeedLoss, MirrorReadError};
use crate::mirror::slice::CachedSlice;

/// Age above which a `?stale` read waits for a confirmation. consul-template rejects more than two seconds by default.
const REPORTED_AGE_MAX: Duration = Duration::from_millis(1500);

/// Minimum interval between calls that list the cached services that were read, which keeps all other calls small.
const READ_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which the other servers are told again that a slice is in use. One of them may have been down.
const SHARE_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of requested names that are not known to exist.
const UNKNOWN_NAMES_MAX: usize = 1024;

/// Why a client reads. Only lookups are reported to the source as uses of its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::mirror) enum MirrorReadPurpose {
    Lookup,
    Inspection,
    /// To tell the source what a forwarded read need not transfer.
    DeltaBase,
}

/// What a reader accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mirror) enum MirrorReadMode {
    /// Current data if the source confirms it in time, and else stale data.
    Cached,
    /// The same, for a lookup that ranks the datacenter against others.
    Ranked,
    /// Like `Cached`, but the reader reports the exact age, and can ask the source itself.
    Stale,
    /// Whatever is there, because it is only displayed.
    Overview,
}

/// What the copy can tell without waiting.
#[derive(Debug)]
pub(in crate::mirror) enum MirrorLookup {
    Found(CopyAge),
    /// The data is there, but a confirmation or a newer copy may arrive until this time.
    Unconfirmed(CopyAge, Instant),
    AwaitsSource,
    AwaitsSiblings,
    Failed(MirrorReadError),
}

/// How old the data of a read is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mirror) struct CopyAge {
    pub(in crate::mirror) elapsed: Duration,
    pub(in crate::mirror) is_current: bool,
    pub(in crate::mirror) contact: SourceContact,
}

/// What the readers of a datacenter need.
#[derive(Debug)]
pub(super) struct ReaderDemand {
    /// Whether all services are fetched while they fit.
    is_whole: bool,
    /// The topics that readers wait for.
    requested: BTreeSet<Topic>,
    /// The topics that a lookup on this server waits for, or has just read for the first time.
    looked_up: BTreeSet<Topic>,
    last_use: Instant,
    /// When a client of this server last read a slice.
    read_at: Option<Instant>,
    /// When the source was last told which cached services were read.
    reported_at: Instant,
}

impl CopyAge {
    /// Returns the age with which a response has to be marked as stale.
    pub(in crate::mirror) fn mark(self) -> Option<Duration> {
        if self.is_current { None } else { Some(self.elapsed) }
    }
}

impl ReaderDemand {
    pub(super) fn new(now: Instant) -> Self {
        Self::restored(false, now, now)
    }

    pub(super) fn restored(is_whole: bool, last_use: Instant, now: Instant) -> Self {
        Self {
            is_whole,
            requested: BTreeSet::new(),
            looked_up: BTreeSet::new(),
            last_use,
            read_at: None,
            reported_at: now,
        }
    }

    pub(super) fn requested(&self) -> &BTreeSet<Topic> {
        &self.requested
    }
}

impl DatacenterMirror {
    /// Decides whether a topic is served.
    pub(in crate::mirror) fn look_up(&self, topic: &Topic, mode: MirrorReadMode, now: Instant) -> MirrorLookup {
        let has_better_source =
            matches!(self.state, FeedState::Denied { .. } | FeedState::Unconfirmed(FeedLoss::SourceLeaderless));
        if mode == MirrorReadMode::Stale && (has_better_source || self.limits.max_stale.is_zero()) {
            return MirrorLookup::Failed(MirrorReadError::LeftToSource);
        }
        let Some(age) = self.age_of(topic, now) else { return self.miss() };
        if age.is_current && (mode != MirrorReadMode::Stale || age.elapsed <= REPORTED_AGE_MAX) {
            return MirrorLookup::Found(age);
        }
        if !age.is_current && age.elapsed >= self.limits.max_stale {
            return self.miss();
        }
        // A complete list proves that a name was absent at its age, which is all that a `?stale` read asks for.
        if self.is_absent(topic) && (mode != MirrorReadMode::Stale || self.copy.has_diverged()) {
            let has_been_tried = matches!(self.state, FeedState::Unconfirmed(_) | FeedState::Failing { .. });
            // Waiting for another call would only delay a failover.
            if has_been_tried && self.awaits_siblings_since().is_none() {
                return MirrorLookup::Failed(MirrorReadError::UnconfirmedAbsence);
            }
            return self.miss();
        }
        self.serve_or_await_confirmation(age, mode, now)
    }

    /// Decides whether data of this age is served now, or only after a confirmation has had time to arrive.
    fn serve_or_await_confirmation(&self, age: CopyAge, mode: MirrorReadMode, now: Instant) -> MirrorLookup {
        // All readers share the wait of the first, so that silence delays them only once.
        let asked_at = if self.is_live() { self.calls.requested_at() } else { self.awaits_siblings_since() };
        match asked_at.map(|at| at + CONFIRMATION_WAIT) {
            Some(until) if now < until && mode != MirrorReadMode::Overview => MirrorLookup::Unconfirmed(age, until),
            _ => MirrorLookup::Found(age),
        }
    }

    /// Returns the age below which a client's own records of a topic are newer than all that this copy knows of it.
    /// Zero if the copy has the topic, or knows that it is absent or withheld.
    pub(in crate::mirror) fn gap(&self, topic: &Topic, now: Instant) -> Duration {
        let has_list = *topic == Topic::Services && self.copy.header().is_some();
        if self.is_denied() || has_list || self.copy.content(topic).is_some() {
            return Duration::ZERO;
        }
        if self.copy.index_of(topic).is_some() {
            // Its slice was evicted, or has not arrived.
            return self.limits.max_stale;
        }
        if self.decided_at.is_some() {
            return Duration::ZERO;
        }
        // The source has not responded since the start, and a saved list may be older than the service.
        self.age(now).map_or(self.limits.max_stale, |age| age.min(self.limits.max_stale))
    }

    pub(in crate::mirror) fn is_followed_whole(&self) -> bool {
        self.demand.is_whole
    }

    pub(in crate::mirror) fn last_use(&self) -> Instant {
        self.demand.last_use
    }

    /// Returns when a client of this server last read a slice.
    pub(in crate::mirror) fn last_read(&self) -> Option<Instant> {
        self.demand.read_at
    }

    pub(super) fn note_read(&mut self, topic: &Topic, purpose: MirrorReadPurpose, now: Instant) {
        self.demand.last_use = now;
        let age = self.age_of(topic, now);
        if age.is_none_or(|age| age.elapsed > CONFIRM_AFTER) {
            self.request_call(now);
        }
        if *topic == Topic::Services {
            return;
        }

        self.note_interest(now);
        self.note_use(topic, purpose, now);
        // After a bulk change, the slices that have readers must not queue behind those that have none.
        if self.copy.slice(topic).is_some_and(|slice| slice.outdated_at.is_some()) {
            self.demand.requested.insert(topic.clone());
        }
        // A current list proves that a name is absent, without a call.
        if !age.is_some_and(|age| age.is_current) && self.copy.content(topic).is_none() {
            self.request(topic, now);
            if purpose == MirrorReadPurpose::Lookup && self.demand.requested.contains(topic) {
                self.demand.looked_up.insert(topic.clone());
            }
        }
    }

    pub(super) fn note_watcher(&mut self, topic: &Topic, purpose: MirrorReadPurpose, now: Instant) {
        self.demand.last_use = now;
        // A watcher that may see the slice has read it before.
        if self.copy.slice(topic).is_some_and(|slice| slice.usage.last_use.is_some()) {
            self.note_use(topic, purpose, now);
        }
    }

    pub(super) fn note_sibling_use(&mut self, topic: &Topic, now: Instant) {
        self.note_interest(now);
        if self.copy.slice(topic).is_some_and(|slice| slice.is_followed)
            && let Some(usage) = self.copy.usage_mut(topic)
        {
            usage.last_use = Some(now);
            // The sender has told all other servers.
            usage.shared_at = Some(now);
        } else if *topic != Topic::Nodes {
            // A reminder names the nodes. It must not fetch them again if they were evicted.
            self.request(topic, now);
        }
    }

    /// One read makes the whole datacenter worth having during a partition, unless its traffic costs too much.
    fn note_interest(&mut self, now: Instant) {
        self.demand.last_use = now;
        if !self.limits.caches_only_used {
            self.follow_whole(now);
        }
    }

    /// Keeps the datacenter in use, and fetches all its services while they fit.
    pub(super) fn follow_whole(&mut self, now: Instant) {
        self.demand.last_use = now;
        if !self.demand.is_whole && self.calls.is_waiting() {
            self.request_call(now);
        }
        self.demand.is_whole = true;
    }

    /// Ends the request for a topic, and protects its slice from eviction until its reader has it.
    pub(super) fn note_delivery(&mut self, topic: &Topic, now: Instant) {
        if !self.demand.requested.remove(topic) {
            return;
        }
        self.demand.looked_up.remove(topic);
        if let Some(usage) = self.copy.usage_mut(topic) {
            usage.last_use = Some(now);
        }
    }

    /// Ends the requests for the names that a confirmed list lacks.
    pub(super) fn note_absences(&mut self, now: Instant) {
        let absent: Vec<Topic> = self.demand.requested.iter().filter(|topic| self.is_absent(topic)).cloned().collect();
        for topic in &absent {
            self.note_delivery(topic, now);
        }
    }

    /// Returns the services that lookups wait for and, if a report is due, those looked up since the last one.
    pub(super) fn take_read_services(&mut self, now: Instant) -> Vec<FoldedName> {
        let mut topics = self.demand.looked_up.clone();
        // The first lookup of a service that was cached in advance is reported once.
        self.demand.looked_up.retain(|topic| self.demand.requested.contains(topic));
        if now >= self.demand.reported_at + READ_REPORT_INTERVAL {
            let since = Some(self.demand.reported_at);
            self.demand.reported_at = now;
            let read = self.copy.slices().filter(|(_, slice)| slice.usage.last_lookup > since);
            topics.extend(read.map(|(topic, _)| topic.clone()));
        }
        let service = |topic: Topic| if let Topic::Service(name) = topic { Some(name) } else { None };
        topics.into_iter().filter_map(service).take(WANTED_SLICES_MAX).collect()
    }

    fn note_use(&mut self, topic: &Topic, purpose: MirrorReadPurpose, now: Instant) {
        self.demand.read_at = Some(now);
        let Some(usage) = self.copy.usage_mut(topic) else { return };
        usage.last_use = Some(now);
        if usage.shared_at.is_none_or(|shared| now - shared > SHARE_INTERVAL) {
            usage.shared_at = Some(now);
            self.actions.push(MirrorAction::Share(topic.clone()));
        }
        if purpose == MirrorReadPurpose::Lookup {
            let is_first = usage.last_lookup.is_none();
            usage.last_lookup = Some(now);
            if is_first {
                self.demand.looked_up.insert(topic.clone());
            }
        }
    }

    /// Adds a topic to the next call.
    fn request(&mut self, topic: &Topic, now: Instant) {
        if self.demand.requested.len() < UNKNOWN_NAMES_MAX || self.copy.index_of(topic).is_some() {
            self.demand.requested.insert(topic.clone());
        }
        self.request_call(now);
    }

    /// Returns the age of what the copy says about a topic, or `None` if that has yet to be fetched.
    fn age_of(&self, topic: &Topic, now: Instant) -> Option<CopyAge> {
        self.copy.header()?;
        let current_at = match self.copy.slice(topic) {
            Some(CachedSlice { content: Some(_), outdated_at, .. }) => outdated_at.unwrap_or(self.confirmed_at),
            _ if self.copy.index_of(topic).is_some() => return None,
            // The list itself, or a name that it lacks.
            _ => self.confirmed_at,
        };
        let elapsed = now - current_at;
        let is_current = self.is_live() && elapsed <= CURRENT_MAX;
        Some(CopyAge { elapsed, is_current, contact: self.contact(now) })
    }

    pub(super) fn is_absent(&self, topic: &Topic) -> bool {
        matches!(topic, Topic::Service(_)) && self.copy.index_of(topic).is_none()
    }

    fn miss(&self) -> MirrorLookup {
        if self.awaits_siblings_since().is_some() {
            return MirrorLookup::AwaitsSiblings;
        }
        match self.state {
            FeedState::Denied { .. } => MirrorLookup::Failed(MirrorReadError::Denied),
            FeedState::Oversized => MirrorLookup::Failed(MirrorReadError::Oversized),
            _ => MirrorLookup::AwaitsSource,
        }
    }
}
