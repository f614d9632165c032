//! What a server has cached of one other datacenter, and how current it is. Time is an argument.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tribune_core::acl::DefaultPolicy;
use tribune_core::state::ServiceOutline;
use tribune_core::{FoldedName, Index, State, Topic};

use super::slice::{MirroredSlice, state_without_services};
use crate::service::{FeedChanges, FeedCursor, WANTED_SLICES_MAX};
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
    pub(super) default_policy: Option<DefaultPolicy>,
    pub(super) services: BTreeMap<FoldedName, ServiceOutline>,
    pub(super) services_index: Index,
    pub(super) nodes_index: Index,
    /// The state that readers of a nonexistent service get.
    pub(super) empty: Arc<State>,
    pub(super) slices: HashMap<Topic, CachedSlice>,
    /// The topics that readers wait for.
    requested: BTreeSet<Topic>,
    pub(super) confirmed_at: Instant,
    /// Whether the last call failed, or its server had no leader.
    pub(super) is_lost: bool,
    /// Whether changes are held back until the local ACLs catch up with those of the source. Implies `is_lost`.
    pub(super) is_held: bool,
    /// Whether a call has returned since this server started.
    pub(super) has_been_called: bool,
    /// When a reader first asked for the call that has yet to return.
    pub(super) refresh_requested_at: Option<Instant>,
    pub(super) last_use: Instant,
    /// When the source was last told which cached services were read.
    reads_reported_at: Instant,
    /// The memory for the summaries, in bytes.
    pub(super) summary_bytes: usize,
    /// The last activity in the saved copy. `None` if more than that has changed since.
    pub(super) saved: Option<Instant>,
    pub(super) signals: Arc<FollowerSignals>,
}

/// Connects the readers of a datacenter with the task that follows it.
#[derive(Debug, Default)]
pub(super) struct FollowerSignals {
    /// Makes the task call now.
    pub(super) wake: Notify,
    /// Notified after each call.
    pub(super) rounds: watch::Sender<()>,
}

/// A slice that is cached, or that was.
#[derive(Debug)]
pub(super) struct CachedSlice {
    /// `None` while the service does not exist, and after an eviction.
    pub(super) content: Option<Arc<MirroredSlice>>,
    /// Whether changes are fetched. An evicted slice is fetched again only when it is read.
    pub(super) is_followed: bool,
    /// Whether changes can be applied to the content, which is not so after the source has started over.
    pub(super) is_base: bool,
    /// The last time at which the content was current, if the source has reported a change since.
    pub(super) outdated_at: Option<Instant>,
    /// `None` for a replicated slice that nobody has read.
    pub(super) last_use: Option<Instant>,
    /// When the other servers were last told that it is in use.
    pub(super) shared_at: Option<Instant>,
}

impl DatacenterMirror {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            cursor: None,
            is_per_token: false,
            default_policy: None,
            services: BTreeMap::new(),
            services_index: Index(0),
            nodes_index: Index(0),
            empty: state_without_services(Index(0)),
            slices: HashMap::new(),
            requested: BTreeSet::new(),
            confirmed_at: now,
            is_lost: false,
            is_held: false,
            has_been_called: false,
            refresh_requested_at: None,
            last_use: now,
            reads_reported_at: now,
            summary_bytes: 0,
            saved: None,
            signals: Arc::default(),
        }
    }

    /// Returns the index of a topic at the source, or `None` if it is not known to exist.
    pub(super) fn index_of(&self, topic: &Topic) -> Option<Index> {
        match topic {
            Topic::Service(name) => self.services.get(name).map(|summary| summary.index),
            _ => Some(self.nodes_index).filter(|_| *topic == Topic::Nodes),
        }
    }

    /// Returns the time of the last confirmation or read.
    pub(super) fn last_activity(&self) -> Instant {
        self.confirmed_at.max(self.last_use)
    }

    /// Adds a topic to the next call.
    pub(super) fn request(&mut self, topic: &Topic) {
        if self.requested.len() < UNKNOWN_NAMES_MAX || self.index_of(topic).is_some() {
            self.requested.insert(topic.clone());
        }
    }

    /// Asks the follower for a call that does not block, and returns since when readers have been waiting for one.
    pub(super) fn request_refresh(&mut self, now: Instant) -> Instant {
        *self.refresh_requested_at.get_or_insert_with(|| {
            self.signals.wake.notify_one();
            now
        })
    }

    /// Returns the slices to fetch, those that readers wait for first, each with the content that changes apply to.
    pub(super) fn wanted(&self, replicates: bool) -> Vec<(Topic, Option<Arc<MirroredSlice>>)> {
        let is_due = |(topic, slice): &(&Topic, &CachedSlice)| {
            slice.is_followed
                && (slice.outdated_at.is_some() || slice.content.is_none())
                && self.index_of(topic).is_some()
        };
        let mut due: Vec<_> = self.slices.iter().filter(is_due).collect();
        due.sort_by_key(|(topic, slice)| (slice.outdated_at, *topic));

        let all = self.services.keys().cloned().map(Topic::Service).chain([Topic::Nodes]);
        let missing = replicates.then_some(all).into_iter().flatten().filter(|it| !self.slices.contains_key(it));
        let others = due.into_iter().map(|(topic, _)| topic.clone()).chain(missing);
        let topics = self.requested.iter().cloned().chain(others.filter(|topic| !self.requested.contains(topic)));
        let with_base = |topic: Topic| {
            let base = self.slices.get(&topic).filter(|slice| slice.is_base).and_then(|slice| slice.content.clone());
            (topic, base)
        };
        topics.take(WANTED_SLICES_MAX).map(with_base).collect()
    }

    /// Returns the services that readers wait for and, if a report is due, those that were read since the last one.
    pub(super) fn take_read_services(&mut self, now: Instant) -> Vec<FoldedName> {
        let mut topics: BTreeSet<&Topic> = self.requested.iter().collect();
        if now >= self.reads_reported_at + READ_REPORT_INTERVAL {
            let since = Some(std::mem::replace(&mut self.reads_reported_at, now));
            topics.extend(self.slices.iter().filter(|(_, slice)| slice.last_use > since).map(|(topic, _)| topic));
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
            || (self.is_lost, self.default_policy) != (is_leaderless, default_policy);

        // The change can be as old as the last confirmation.
        let was_current_at = self.confirmed_at;
        let mut changed: Vec<Topic> = nodes_index.map(|_| Topic::Nodes).into_iter().collect();
        if is_full {
            (self.services, self.summary_bytes) = Default::default();
            self.slices.values_mut().for_each(|slice| slice.is_base = false);
            changed.extend(self.slices.keys().cloned());
        }

        for name in summaries.removed {
            self.summary_bytes -= self.services.remove(&name).as_ref().map_or(0, summary_bytes);
            changed.push(Topic::Service(name));
        }

        for summary in summaries.changed {
            changed.push(Topic::Service(summary.name.folded()));
            self.insert_summary(summary);
        }

        for topic in changed {
            let exists = self.index_of(&topic).is_some();
            if let Some(slice) = self.slices.get_mut(&topic) {
                slice.content.take_if(|_| !exists);
                slice.outdated_at = slice.content.as_ref().map(|_| slice.outdated_at.unwrap_or(was_current_at));
            }
        }

        if self.services_index != changes.services_index {
            (self.services_index, self.empty) =
                (changes.services_index, state_without_services(changes.services_index));
        }

        self.nodes_index = nodes_index.unwrap_or(self.nodes_index);
        self.cursor = Some(cursor);
        self.default_policy = default_policy;
        self.is_per_token = false;
        self.is_held = false;
        self.is_lost = is_leaderless;
        self.confirmed_at = if is_leaderless { self.confirmed_at } else { as_of };
        self.saved.take_if(|_| has_changed);
        has_changed
    }

    pub(super) fn insert_summary(&mut self, summary: ServiceOutline) {
        self.summary_bytes += summary_bytes(&summary);
        self.summary_bytes -= self.services.insert(summary.name.folded(), summary).as_ref().map_or(0, summary_bytes);
    }

    /// Stores a slice of the response whose summaries were applied last. It has no content if it is too large or
    /// invalid. Returns whether readers may see a difference.
    pub(super) fn store(&mut self, topic: Topic, content: Option<Arc<MirroredSlice>>, now: Instant) -> bool {
        let was_requested = self.requested.remove(&topic);
        if self.index_of(&topic).is_none() {
            return false;
        }
        let old = self.slices.remove(&topic);
        let last_use = was_requested.then_some(now).or(old.as_ref().and_then(|old| old.last_use));
        let is_followed = content.is_some();
        let shared_at = old.and_then(|old| old.shared_at);
        self.slices
            .insert(topic, CachedSlice { content, is_followed, is_base: true, outdated_at: None, last_use, shared_at });
        self.saved = None;
        is_followed
    }

    /// Discards everything, because the source must be read with each caller's token.
    pub(super) fn switch_to_per_token(&mut self) {
        let signals = Arc::clone(&self.signals);
        let last_use = self.last_use;
        *self = Self { is_per_token: true, signals, last_use, ..Self::new(self.confirmed_at) };
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let contents = self.slices.values().filter_map(|slice| slice.content.as_ref());
        self.summary_bytes + contents.map(|content| content.bytes).sum::<usize>()
    }

    /// Forgets the slices that were not read within `retention`, except replicated ones that exist.
    pub(super) fn forget_unused(&mut self, replicates: bool, retention: Duration, now: Instant) {
        let before = self.slices.len();
        let services = &self.services;
        self.slices.retain(|topic, slice| {
            let exists = !matches!(topic, Topic::Service(name) if !services.contains_key(name));
            (replicates && exists) || slice.last_use.is_some_and(|last| now - last <= retention)
        });
        self.saved.take_if(|_| self.slices.len() != before);
    }
}

fn summary_bytes(summary: &ServiceOutline) -> usize {
    let tags = summary.tags.iter().map(|tag| TAG_BYTES + tag.len());
    SUMMARY_BYTES + 2 * summary.name.as_str().len() + tags.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_service_is_reported_once_per_interval_in_which_it_was_read() {
        let start = Instant::now();
        let web = FoldedName::new("web");
        let mut mirror = DatacenterMirror::new(start);
        let last_use = Some(start + CONFIRM_AFTER);
        let slice = CachedSlice {
            content: None,
            is_followed: true,
            is_base: true,
            outdated_at: None,
            last_use,
            shared_at: None,
        };

        mirror.slices.insert(Topic::Service(web.clone()), slice);
        let reports = [1, 2, 4].map(|halves| mirror.take_read_services(start + READ_REPORT_INTERVAL / 2 * halves));
        assert_eq!(reports, [vec![], vec![web], vec![]]);
    }
}
