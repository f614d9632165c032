//! What a server has cached of one other datacenter, and how current it is. Time is an argument.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tribune_core::acl::DefaultPolicy;
use tribune_core::federation::CacheProblem;
use tribune_core::state::ServiceOutline;
use tribune_core::{FoldedName, Index, State, Topic};
use tribune_rpc::FollowedSlice;

use super::failure::FeedLoss;
use super::siblings::BulkSource;
use super::slice::{CachedSlice, state_without_services};
use super::store::SaveProgress;
use crate::feed::{FeedChanges, FeedCursor, WANTED_SLICES_MAX};
use crate::topology::FeedHeartbeat;

/// Age at which a read requests a confirmation, so that a steady reader never has to wait for one.
pub(super) const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// Age up to which data counts as current. A link is unreachable after the same time.
pub(super) const CURRENT_MAX: Duration = Duration::from_secs(3);

/// Time after which an idle feed is called again if heartbeats show changes that it has not delivered. They are usually
/// changes that this datacenter may not see.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between calls that list the cached services that were read, which keeps all other calls small.
const READ_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Time for which a reachable feed may fail, or a transfer go in circles, before that is reported.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Maximum number of requested names that are not known to exist.
const UNKNOWN_NAMES_MAX: usize = 1024;

/// The memory for a summary without its name and tags, and for each tag, in bytes.
const SUMMARY_BYTES: usize = 192;
const TAG_BYTES: usize = 24;

/// The cache of one datacenter.
#[derive(Debug)]
pub(super) struct DatacenterMirror {
    /// `None` until the first response.
    pub(super) cursor: Option<FeedCursor>,
    /// Whether the source has no feed for this datacenter, so that it must be read with each caller's token.
    pub(super) is_per_token: bool,
    /// Whether all services are fetched while they fit, because one was read or a failover may need them.
    pub(super) is_followed_whole: bool,
    /// Whether the list of services alone exceeds its limit.
    pub(super) is_list_too_large: bool,
    pub(super) default_policy: Option<DefaultPolicy>,
    pub(super) services: BTreeMap<FoldedName, ServiceOutline>,
    pub(super) services_index: Index,
    pub(super) nodes_index: Index,
    /// The state that readers of a nonexistent service get.
    pub(super) empty: Arc<State>,
    pub(super) slices: HashMap<Topic, CachedSlice>,
    /// The topics that readers wait for.
    requested: BTreeSet<Topic>,
    /// Those of `requested` that a lookup on this server waits for.
    looked_up: BTreeSet<Topic>,
    pub(super) bulk_source: BulkSource,
    /// The size of all pages from the source, before compression. It shows siblings that this server makes progress.
    pub(super) received_bytes: u64,
    pub(super) confirmed_at: Instant,
    /// Why the last call did not confirm the cache, if it did not.
    pub(super) loss: Option<FeedLoss>,
    /// Whether changes are held back until the local ACLs catch up with those of the source. Implies a `loss`.
    pub(super) is_held: bool,
    /// Whether the summaries differ from those of the source, so that the next call starts over.
    pub(super) has_diverged: bool,
    /// Since when calls have failed although there is a route.
    pub(super) failing_since: Option<Instant>,
    /// Whether a call has returned since this server started.
    pub(super) has_been_called: bool,
    /// When a reader first asked for the call that has yet to return.
    pub(super) refresh_requested_at: Option<Instant>,
    pub(super) last_use: Instant,
    /// When a client of this server last read a slice.
    pub(super) read_at: Option<Instant>,
    /// When the source was last told which cached services were read.
    reads_reported_at: Instant,
    /// The memory for the summaries, in bytes.
    pub(super) summary_bytes: usize,
    /// The sum of the checksums of the summaries.
    checksum: u64,
    pub(super) saved: SaveProgress,
    pub(super) signals: Arc<FollowerSignals>,
}

/// Connects the readers of a datacenter with the task that follows it.
#[derive(Debug, Default)]
pub(super) struct FollowerSignals {
    /// Makes the task call now.
    pub(super) wake: Notify,
    /// Notified when bulk data are left to the siblings.
    pub(super) bulk: Notify,
    /// Notified after each call. Counts those that did not leave further pages to fetch.
    pub(super) rounds: watch::Sender<usize>,
}

impl DatacenterMirror {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            cursor: None,
            is_per_token: false,
            is_followed_whole: false,
            is_list_too_large: false,
            default_policy: None,
            services: BTreeMap::new(),
            services_index: Index(0),
            nodes_index: Index(0),
            empty: state_without_services(Index(0)),
            slices: HashMap::new(),
            requested: BTreeSet::new(),
            looked_up: BTreeSet::new(),
            bulk_source: BulkSource::Undecided,
            received_bytes: 0,
            confirmed_at: now,
            loss: None,
            is_held: false,
            has_diverged: false,
            failing_since: None,
            has_been_called: false,
            refresh_requested_at: None,
            last_use: now,
            read_at: None,
            reads_reported_at: now,
            summary_bytes: 0,
            checksum: 0,
            saved: SaveProgress::default(),
            signals: Arc::default(),
        }
    }

    /// Returns the index of a topic at the source, or `None` if it is not known to exist.
    pub(super) fn index_of(&self, topic: &Topic) -> Option<Index> {
        match topic {
            Topic::Service(name) => self.services.get(name).map(|summary| summary.index),
            Topic::Nodes => Some(self.nodes_index),
            _ => None,
        }
    }

    /// Returns the time of the last confirmation or read.
    pub(super) fn last_activity(&self) -> Instant {
        self.confirmed_at.max(self.last_use)
    }

    /// Returns whether the cached data is stale, however recently it was confirmed.
    pub(super) fn is_lost(&self) -> bool {
        self.loss.is_some()
    }

    /// Records a call that did not confirm the cache. Returns whether that makes the data stale for readers.
    pub(super) fn mark_lost(&mut self, loss: FeedLoss, has_route: bool, now: Instant) -> bool {
        // Failures during a partition are expected, and do not count as a stall.
        if !has_route {
            self.failing_since = None;
        } else if self.failing_since.is_none() {
            self.failing_since = Some(now);
        }
        let was_current = !self.is_lost();
        if was_current {
            self.saved.note_change(None);
        }
        self.loss = Some(loss);
        was_current
    }

    /// Holds back changes until the local ACLs catch up. Returns `false` if they were already held back.
    pub(super) fn start_holding_back(&mut self) -> bool {
        let is_new = !self.is_held;
        self.is_held = true;
        is_new
    }

    /// Records that a call has returned, so that the next reader of old data asks for another.
    pub(super) fn finish_call(&mut self) {
        self.refresh_requested_at = None;
        self.has_been_called = true;
    }

    /// Keeps the datacenter in use, and fetches all its services while they fit.
    pub(super) fn follow_whole(&mut self, now: Instant) {
        self.last_use = now;
        // The follower may be in a blocking call that wants no services.
        if !self.is_followed_whole && self.has_been_called {
            self.request_refresh(now);
        }
        self.is_followed_whole = true;
    }

    /// Keeps or fetches a topic that another server of this datacenter is using.
    pub(super) fn prefetch(&mut self, topic: &Topic, now: Instant) {
        match self.slices.get_mut(topic) {
            Some(slice) if slice.is_followed => {
                slice.last_use = Some(now);
                // The sender has told all other servers.
                slice.shared_at = Some(now);
            }
            // A reminder names the nodes. It must not fetch them again if they were evicted.
            _ if *topic == Topic::Nodes => {}
            _ => {
                self.request(topic);
                self.request_refresh(now);
            }
        }
    }

    /// Adds a topic to the next call.
    pub(super) fn request(&mut self, topic: &Topic) {
        if self.requested.len() < UNKNOWN_NAMES_MAX || self.index_of(topic).is_some() {
            self.requested.insert(topic.clone());
        }
    }

    /// Reports a requested topic to the source as being in use.
    pub(super) fn note_waiting_lookup(&mut self, topic: &Topic) {
        if self.requested.contains(topic) {
            self.looked_up.insert(topic.clone());
        }
    }

    /// Asks the follower for a call that does not block, and returns since when readers have been waiting for one.
    pub(super) fn request_refresh(&mut self, now: Instant) -> Instant {
        if let Some(since) = self.refresh_requested_at {
            return since;
        }
        self.refresh_requested_at = Some(now);
        self.signals.wake.notify_one();
        now
    }

    /// Returns the topics to fetch: those that readers wait for, other changes, those that take several pages, and
    /// last, while the datacenter takes less than `share` bytes, those that nobody has read. Omits the last two kinds
    /// while they are left to the siblings.
    pub(super) fn wanted(&self, share: usize) -> impl Iterator<Item = Topic> {
        let mut due: Vec<&Topic> = self.requested.iter().collect();
        for (topic, slice) in &self.slices {
            let is_behind = slice.outdated_at.is_some() || slice.content.is_none();
            if slice.is_followed && is_behind && self.index_of(topic).is_some() && !self.requested.contains(topic) {
                due.push(topic);
            }
        }
        if self.defers_bulk() {
            due.retain(|topic| !self.slices.get(*topic).is_some_and(CachedSlice::is_unfinished));
        }
        due.sort_by_cached_key(|topic| {
            let slice = self.slices.get(topic);
            let is_long = slice.is_some_and(|slice| slice.pending.is_some());
            (is_long, !self.requested.contains(topic), slice.and_then(|slice| slice.outdated_at), *topic)
        });

        let unread = if self.defers_bulk() { None } else { Some(self.unread(share)) };
        due.into_iter().cloned().chain(unread.into_iter().flatten())
    }

    /// Returns whether bulk data are left to the siblings.
    pub(super) fn defers_bulk(&self) -> bool {
        matches!(self.bulk_source, BulkSource::Siblings(_))
    }

    /// Returns the topics that are worth copying from a sibling, each with the index that a copy must have reached.
    pub(super) fn bulk(&self, share: usize) -> impl Iterator<Item = (Topic, Index)> {
        let unfinished = self.slices.iter().filter(|(_, slice)| slice.is_unfinished());
        let unfinished = unfinished.map(|(topic, slice)| (topic.clone(), slice.base().state().index_of(topic)));
        unfinished.chain(self.unread(share).map(|topic| (topic, Index(0))))
    }

    pub(super) fn has_bulk(&self, share: usize) -> bool {
        self.bulk(share).next().is_some()
    }

    /// Returns the topics that are fetched only because the datacenter takes less than `share` bytes.
    fn unread(&self, share: usize) -> impl Iterator<Item = Topic> {
        let has_room = self.is_followed_whole && self.cursor.is_some() && self.bytes() < share;
        let missing = if has_room { Some(self.missing()) } else { None };
        missing.into_iter().flatten().filter(|topic| !self.requested.contains(topic))
    }

    /// Returns the topics that have never been fetched.
    fn missing(&self) -> impl Iterator<Item = Topic> {
        let all = [Topic::Nodes].into_iter().chain(self.services.keys().cloned().map(Topic::Service));
        all.filter(|topic| !self.slices.contains_key(topic))
    }

    /// Returns why a partition would find this cache incomplete or outdated, given its share in bytes.
    pub(super) fn problem(&self, share: usize, now: Instant) -> Option<CacheProblem> {
        let is_dropped = |(topic, slice): (&Topic, &CachedSlice)| !slice.is_followed && self.index_of(topic).is_some();
        let is_full = || self.bytes() >= share && self.missing().next().is_some();
        let mut stalls = self.slices.values().filter_map(CachedSlice::looping_since).chain(self.failing_since);
        if stalls.any(|since| now - since > STALL_MAX) {
            Some(CacheProblem::Stalled)
        } else if self.saved.has_failed {
            Some(CacheProblem::Unsaved)
        } else if self.is_list_too_large
            || (self.is_followed_whole && (is_full() || self.slices.iter().any(is_dropped)))
        {
            Some(CacheProblem::TooLarge)
        } else {
            None
        }
    }

    /// Returns the services that lookups wait for and, if a report is due, those looked up since the last one.
    pub(super) fn take_read_services(&mut self, now: Instant) -> Vec<FoldedName> {
        let mut topics: BTreeSet<&Topic> = self.looked_up.iter().collect();
        if now >= self.reads_reported_at + READ_REPORT_INTERVAL {
            let since = Some(self.reads_reported_at);
            self.reads_reported_at = now;
            topics.extend(self.slices.iter().filter(|(_, slice)| slice.last_lookup > since).map(|(topic, _)| topic));
        }
        let service = |topic: &Topic| if let Topic::Service(name) = topic { Some(name.clone()) } else { None };
        topics.into_iter().filter_map(service).take(WANTED_SLICES_MAX).collect()
    }

    /// Applies a heartbeat of the link, which confirms the cache if the feed has delivered the source's last change.
    /// Returns `false` if only another call can confirm it, and one is due.
    pub(super) fn confirm(&mut self, heartbeat: FeedHeartbeat) -> bool {
        if self.cursor.as_ref().is_none_or(|cursor| cursor.index >= heartbeat.index) {
            self.confirmed_at = self.confirmed_at.max(heartbeat.at);
        }
        heartbeat.at < self.confirmed_at + UNCONFIRMED_MAX
    }

    /// Applies the summaries of a response that was current at `as_of`, and returns whether readers may see a
    /// difference.
    pub(super) fn apply_summaries(&mut self, changes: FeedChanges, as_of: Instant) -> bool {
        let FeedChanges { cursor, is_full, is_leaderless, default_policy, summaries, nodes_index, .. } = changes;
        let has_changed = is_full
            || !(summaries.changed.is_empty() && summaries.removed.is_empty() && nodes_index.is_none())
            || self.is_lost() != is_leaderless
            || self.default_policy != default_policy;

        let mut changed = Vec::new();
        if nodes_index.is_some() {
            changed.push(Topic::Nodes);
        }
        if is_full {
            self.services.clear();
            self.summary_bytes = 0;
            self.checksum = 0;
            self.saved.start_over();
            changed.extend(self.slices.keys().cloned());
        }

        for name in summaries.removed {
            self.set_summary(&name, None);
            changed.push(Topic::Service(name));
        }

        for summary in summaries.changed {
            let name = summary.name.folded();
            self.set_summary(&name, Some(summary));
            changed.push(Topic::Service(name));
        }

        for topic in changed {
            self.mark_outdated(&topic);
            self.saved.note_change(Some(&topic));
        }

        if self.services_index != changes.services_index {
            self.services_index = changes.services_index;
            self.empty = state_without_services(changes.services_index);
        }

        self.nodes_index = nodes_index.unwrap_or(self.nodes_index);
        self.cursor = Some(cursor);
        self.default_policy = default_policy;
        self.is_per_token = false;
        self.is_list_too_large = false;
        self.is_held = false;
        self.failing_since = None;
        self.has_diverged = !is_full && changes.checksum.is_some_and(|expected| expected != self.checksum);
        if self.has_diverged {
            self.loss = Some(FeedLoss::Diverged);
        } else if is_leaderless {
            self.loss = Some(FeedLoss::SourceLeaderless);
        } else {
            self.loss = None;
            self.confirmed_at = as_of;
        }
        if has_changed {
            self.saved.note_change(None);
        }
        has_changed || self.has_diverged
    }

    /// Marks the slice of a topic that has changed as outdated, or drops it if the topic is gone.
    fn mark_outdated(&mut self, topic: &Topic) {
        let exists = self.index_of(topic).is_some();
        let Some(slice) = self.slices.get_mut(topic) else { return };
        if !exists {
            slice.clear();
        } else if self.has_diverged {
            // The summaries were wrong, so the slice may be too.
            slice.pending = None;
            slice.transfer = None;
            slice.content = slice.content.take().map(FollowedSlice::unverified);
        }
        if slice.content.is_none() {
            slice.outdated_at = None;
        } else if slice.outdated_at.is_none() {
            // The change can be as old as the last confirmation.
            slice.outdated_at = Some(self.confirmed_at);
        }
    }

    /// Replaces the summary of a service, or removes it.
    pub(super) fn set_summary(&mut self, name: &FoldedName, summary: Option<ServiceOutline>) {
        if let Some(old) = self.services.remove(name) {
            self.summary_bytes -= summary_bytes(&old);
            self.checksum = self.checksum.wrapping_sub(old.checksum());
        }
        if let Some(new) = summary {
            self.summary_bytes += summary_bytes(&new);
            self.checksum = self.checksum.wrapping_add(new.checksum());
            self.services.insert(name.clone(), new);
        }
    }

    /// Stores a slice after a page of the response whose summaries were applied last, or `None` if it is too large or
    /// invalid. Returns whether readers may see a difference.
    pub(super) fn store(&mut self, topic: Topic, next: Option<FollowedSlice>, now: Instant) -> bool {
        let was_requested = self.requested.remove(&topic);
        self.looked_up.remove(&topic);
        if self.index_of(&topic).is_none() {
            return false;
        }
        let is_complete = next.as_ref().is_some_and(FollowedSlice::is_complete);
        if is_complete || next.is_none() {
            self.saved.note_change(Some(&topic));
        }

        let slice = self.slices.entry(topic).or_default();
        if was_requested {
            slice.last_use = Some(now);
        }
        let was_copy = slice.pending.as_ref().is_some_and(FollowedSlice::is_complete);
        let starts_over = next.as_ref().is_some_and(|next| !is_complete && !next.cursor().predates(Index::MAX));
        if was_copy && starts_over {
            // The source has rejected a sibling's copy, and would reject the next one too.
            self.bulk_source = BulkSource::Datacenter;
        }
        slice.store(next);
        is_complete
    }

    /// Counts a page from the source, after it has been stored.
    pub(super) fn count_page(&mut self, topic: &Topic, bytes: usize, now: Instant) {
        self.received_bytes += bytes as u64;
        if let Some(slice) = self.slices.get_mut(topic)
            && slice.is_unfinished()
        {
            let (_, received) = slice.transfer.get_or_insert((now, 0));
            *received += bytes;
        }
    }

    /// Stores a sibling's copy of a slice for the source to confirm. Returns `false` if it is of no use.
    pub(super) fn store_copy(&mut self, topic: Topic, copy: FollowedSlice, now: Instant) -> bool {
        let is_bulk = self.index_of(&topic).is_some() && self.slices.get(&topic).is_none_or(CachedSlice::is_unfinished);
        if !(is_bulk && self.defers_bulk() && copy.is_complete()) {
            return false;
        }
        let slice = self.slices.entry(topic).or_default();
        slice.is_followed = true;
        slice.pending = Some(copy.unverified());
        self.request_refresh(now);
        true
    }

    /// Discards everything, because the source must be read with each caller's token.
    pub(super) fn switch_to_per_token(&mut self) {
        let signals = Arc::clone(&self.signals);
        let last_use = self.last_use;
        let is_followed_whole = self.is_followed_whole;
        *self = Self { is_per_token: true, is_followed_whole, signals, last_use, ..Self::new(self.confirmed_at) };
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.summary_bytes + self.slices.values().map(CachedSlice::bytes).sum::<usize>()
    }

    /// Forgets the services that no longer exist, and the evicted ones that fit well into `share` again. Both are
    /// fetched like new ones.
    pub(super) fn forget_missing(&mut self, share: usize, now: Instant) {
        let mut room = (share / 4 * 3).saturating_sub(self.bytes());
        let mut has_evicted = false;
        let services = &self.services;
        self.slices.retain(|topic, slice| {
            if let Some(bytes) = slice.evicted_bytes
                && bytes <= room
            {
                room -= bytes;
                has_evicted = true;
                return false;
            }
            match topic {
                Topic::Service(name) => services.contains_key(name),
                _ => true,
            }
        });
        if has_evicted {
            self.request_refresh(now);
        }
    }
}

fn summary_bytes(summary: &ServiceOutline) -> usize {
    let tags = summary.tags.iter().map(|tag| TAG_BYTES + tag.len());
    SUMMARY_BYTES + 2 * summary.name.as_str().len() + tags.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use tribune_core::state::{SliceChanges, SnapshotRecord};

    use super::*;
    use crate::mirror::siblings::PageTransfer;

    fn complete_slice() -> FollowedSlice {
        let header = SnapshotRecord::Header { index: Index(1), node_floor: Index(0), service_floor: Index(0) };
        FollowedSlice::default().apply(&Topic::Nodes, SliceChanges::whole(vec![header])).unwrap()
    }

    #[test]
    fn a_copy_is_not_served_and_its_rejection_ends_the_copying() {
        let now = Instant::now();
        let mut mirror = DatacenterMirror::new(now);
        mirror.bulk_source = BulkSource::Siblings(PageTransfer { bytes: 1, took: CONFIRM_AFTER });
        mirror.store(Topic::Nodes, Some(FollowedSlice::default()), now);
        assert_eq!(mirror.wanted(0).count(), 0);

        assert!(mirror.store_copy(Topic::Nodes, complete_slice(), now));
        let slice = &mirror.slices[&Topic::Nodes];
        assert!(slice.content.is_none() && slice.base().cursor().wants_checksum);
        assert_eq!(mirror.wanted(0).count(), 1);

        mirror.store(Topic::Nodes, Some(FollowedSlice::default()), now);
        assert_eq!(mirror.bulk_source, BulkSource::Datacenter);
        assert_eq!(mirror.wanted(0).count(), 1);
    }

    #[test]
    fn endless_pages_are_a_stall_but_a_slow_transfer_is_not() {
        let start = Instant::now();
        let late = start + 2 * STALL_MAX;
        let mut mirror = DatacenterMirror::new(start);
        mirror.store(Topic::Nodes, Some(FollowedSlice::default()), start);
        mirror.count_page(&Topic::Nodes, 1000, start);
        assert_eq!(mirror.problem(usize::MAX, late), None);

        (0..100).for_each(|_| mirror.count_page(&Topic::Nodes, 1000, start));
        assert_eq!(mirror.problem(usize::MAX, start), None);
        assert_eq!(mirror.problem(usize::MAX, late), Some(CacheProblem::Stalled));

        mirror.store(Topic::Nodes, Some(complete_slice()), late);
        assert_eq!(mirror.problem(usize::MAX, late), None);
    }

    #[test]
    fn a_cached_service_is_reported_once_per_interval_in_which_it_was_read() {
        let start = Instant::now();
        let web = FoldedName::new("web");
        let mut mirror = DatacenterMirror::new(start);
        let last_use = Some(start + CONFIRM_AFTER);
        let inspected = CachedSlice { is_followed: true, last_use, ..CachedSlice::default() };

        mirror.slices.insert(Topic::Service(web.clone()), CachedSlice { last_lookup: last_use, ..inspected.clone() });
        mirror.slices.insert(Topic::Service(FoldedName::new("inspected")), inspected);
        let reports = [1, 2, 4].map(|halves| mirror.take_read_services(start + READ_REPORT_INTERVAL / 2 * halves));
        assert_eq!(reports, [vec![], vec![web], vec![]]);
    }
}
