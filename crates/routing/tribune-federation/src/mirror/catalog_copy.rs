//! The data that a server has of one other datacenter: the list of its services, and their slices. It knows nothing
//! about calls or readers. Sizes and the sets of topics to fetch are kept up to date, so no change walks all slices.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_core::acl::DefaultPolicy;
use tribune_core::federation::ClusterId;
use tribune_core::state::{AclLag, ServiceOutline};
use tribune_core::{Authority, FoldedName, Index, State, Topic};
use tribune_rpc::FollowedSlice;

use super::slice::{CachedSlice, SliceUsage};
use crate::feed::FeedCursor;

/// The memory for an entry of the list without its name and tags, and for each tag, in bytes.
const ENTRY_BYTES: usize = 192;
const TAG_BYTES: usize = 24;

/// The copy of one datacenter's catalog.
#[derive(Debug)]
pub(super) struct CatalogCopy {
    /// `None` while there is no data.
    header: Option<CopyHeader>,
    entries: BTreeMap<FoldedName, ListedService>,
    list_bytes: usize,
    /// The sum of the checksums of the summaries.
    checksum: u64,
    /// Whether the list is known to differ from the source's.
    has_diverged: bool,
    /// The state that readers of a name without an entry get.
    empty: Arc<State>,
    slices: HashMap<Topic, CachedSlice>,
    slice_bytes: usize,
    /// The topics that exist and have no slice.
    missing: BTreeSet<Topic>,
    /// The followed slices that are outdated or incomplete.
    due: BTreeSet<Topic>,
    /// The slices that were evicted, or are too large.
    dropped: BTreeSet<Topic>,
    /// Changes with the data. It starts at a random number, because it also versions the slices.
    revision: u64,
}

/// The position of a copy, and the terms on which it may be read. It always travels and is saved with the data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CopyHeader {
    pub(super) cursor: FeedCursor,
    /// `None` if every client may read everything.
    pub(super) default_policy: Option<DefaultPolicy>,
    /// The origin of the local ACLs when the source granted the feed.
    pub(super) acl_origin: Option<ClusterId>,
    pub(super) lag: Option<Arc<AclLag>>,
    pub(super) services_index: Index,
    pub(super) nodes_index: Index,
    /// The index of a service without an entry.
    pub(super) absent_index: Index,
    /// The index of the source's last change to a global ACL object.
    pub(super) acl_index: Index,
}

/// What the list says about one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ListedService {
    Present(ServiceOutline),
    /// A tombstone, which gives an absent service the index that it has at the source.
    Removed(Index),
}

/// A change to the list of services, from the source, a sibling or the disk.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ServiceListUpdate {
    pub(super) header: CopyHeader,
    /// Whether the entries are complete, and any slice may have changed.
    pub(super) is_full: bool,
    pub(super) entries: Vec<(FoldedName, ListedService)>,
}

impl CatalogCopy {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            header: None,
            entries: BTreeMap::new(),
            list_bytes: 0,
            checksum: 0,
            has_diverged: false,
            empty: Arc::new(State::without_services(Index(0))),
            slices: HashMap::new(),
            slice_bytes: 0,
            missing: BTreeSet::new(),
            due: BTreeSet::new(),
            dropped: BTreeSet::new(),
            revision: seed,
        }
    }

    pub(super) fn header(&self) -> Option<&CopyHeader> {
        self.header.as_ref()
    }

    pub(super) fn cursor(&self) -> Option<&FeedCursor> {
        self.header().map(|header| &header.cursor)
    }

    pub(super) fn lag(&self) -> Option<&Arc<AclLag>> {
        self.header()?.lag.as_ref()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.list_bytes + self.slice_bytes
    }

    pub(super) fn list_bytes(&self) -> usize {
        self.list_bytes
    }

    pub(super) fn entries(&self) -> &BTreeMap<FoldedName, ListedService> {
        &self.entries
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &ServiceOutline> {
        self.entries.values().filter_map(ListedService::outline)
    }

    pub(super) fn slice(&self, topic: &Topic) -> Option<&CachedSlice> {
        self.slices.get(topic)
    }

    /// Returns the last complete version of a slice.
    pub(super) fn content(&self, topic: &Topic) -> Option<&FollowedSlice> {
        self.slice(topic)?.content.as_ref()
    }

    /// Returns whether a listed service has no slice, or one that may lack a change that the list has.
    pub(super) fn is_behind_list(&self, topic: &Topic) -> bool {
        let is_listed = matches!(topic, Topic::Service(_)) && self.index_of(topic).is_some();
        is_listed && self.slice(topic).is_none_or(|slice| slice.content.is_none() || slice.is_behind_list)
    }

    pub(super) fn slices(&self) -> impl Iterator<Item = (&Topic, &CachedSlice)> {
        self.slices.iter()
    }

    pub(super) fn missing(&self) -> impl Iterator<Item = &Topic> {
        self.missing.iter()
    }

    pub(super) fn due(&self) -> impl Iterator<Item = (&Topic, &CachedSlice)> {
        self.due.iter().filter_map(|topic| self.slices.get_key_value(topic))
    }

    pub(super) fn has_dropped_slices(&self) -> bool {
        !self.dropped.is_empty()
    }

    /// Returns the index that the list has for a topic, or `None` if it is not known to exist.
    pub(super) fn index_of(&self, topic: &Topic) -> Option<Index> {
        match topic {
            Topic::Service(name) => Some(self.entries.get(name)?.outline()?.index),
            Topic::Nodes => Some(self.header()?.nodes_index),
            _ => None,
        }
    }

    /// Returns the records of a topic, or a state without any, and a version that identifies them.
    pub(super) fn records(&self, topic: &Topic) -> (Arc<State>, u64) {
        if let Some(CachedSlice { content: Some(content), version, .. }) = self.slice(topic) {
            return (Arc::clone(content.state()), *version);
        }
        self.no_records()
    }

    /// Returns the topic of the slice that serves `topic`. While the slice of all nodes is missing or behind, a node
    /// comes from the newest service that has it, because the SRV answer for that service names it.
    pub(super) fn serving_topic<'a>(&'a self, topic: &'a Topic, reader: &Authority) -> &'a Topic {
        let Topic::Node(name) = topic else { return topic };
        let mut newest = &Topic::Nodes;
        let mut newest_at = None;
        // The slice of all nodes goes first, and usually ends the search.
        for (candidate, slice) in self.slices.get_key_value(&Topic::Nodes).into_iter().chain(&self.slices) {
            let Some(content) = &slice.content else { continue };
            let has_node = content.state().view(reader).node(name.as_str()).is_some();
            if !has_node && *candidate != Topic::Nodes {
                continue;
            }
            if slice.outdated_at.is_none() {
                return candidate;
            }
            if slice.outdated_at > newest_at {
                newest = candidate;
                newest_at = slice.outdated_at;
            }
        }
        newest
    }

    /// Returns what [`Self::records`] does for a name that has never been used.
    pub(super) fn no_records(&self) -> (Arc<State>, u64) {
        (Arc::clone(&self.empty), self.empty.index().0)
    }

    /// Returns the index at which a service was removed, while the source remembers that.
    pub(super) fn tombstone(&self, topic: &Topic) -> Option<Index> {
        let Topic::Service(name) = topic else { return None };
        match self.entries.get(name)? {
            ListedService::Removed(index) => Some(*index),
            ListedService::Present(_) => None,
        }
    }

    /// Applies a change to a list that was current at `current_at`. Returns the topics whose slices it affects.
    pub(super) fn apply_list(&mut self, update: ServiceListUpdate, current_at: Instant) -> Vec<Topic> {
        let ServiceListUpdate { header, is_full, entries } = update;
        let is_new_list = is_full || self.header().is_none_or(|old| old.services_index != header.services_index);
        let mut changed = Vec::new();
        if is_full || self.index_of(&Topic::Nodes) != Some(header.nodes_index) {
            changed.push(Topic::Nodes);
        }
        if is_full {
            self.entries.clear();
            self.missing.clear();
            self.list_bytes = 0;
            self.checksum = 0;
            changed.extend(self.slices.keys().cloned());
        }
        if self.empty.index() != header.absent_index {
            self.set_absent_index(header.absent_index);
        }
        self.header = Some(header);
        self.revision = self.revision.wrapping_add(1);

        for (name, entry) in entries {
            self.set_entry(&name, entry);
            changed.push(Topic::Service(name));
        }
        for topic in &changed {
            self.mark_outdated(topic, current_at, is_new_list);
        }
        if is_full {
            self.has_diverged = false;
        }
        changed
    }

    /// Reduces a complete list of the same history to what differs from this one.
    pub(super) fn difference(&self, full: ServiceListUpdate) -> ServiceListUpdate {
        let mut entries: BTreeMap<_, _> = full.entries.into_iter().collect();
        for name in self.entries.keys() {
            entries.entry(name.clone()).or_insert(ListedService::Removed(Index(0)));
        }
        entries.retain(|name, entry| self.entries.get(name) != Some(&*entry));
        ServiceListUpdate { header: full.header, is_full: false, entries: entries.into_iter().collect() }
    }

    /// Compares the list with the source's. After a mismatch, only a full list repairs it.
    pub(super) fn verify(&mut self, expected: u64) {
        self.has_diverged |= expected != self.checksum;
    }

    pub(super) fn drop_lag(&mut self) {
        if let Some(header) = &mut self.header {
            header.lag = None;
        }
    }

    /// Stores a slice after a page of `bytes`, or with `None` drops it as too large or invalid.
    pub(super) fn store_page(&mut self, topic: &Topic, next: Option<FollowedSlice>, bytes: usize, now: Instant) {
        let version = self.next_revision();
        self.update_slice(topic, |slice| {
            slice.store(next, version);
            if slice.is_unfinished() {
                let (_, received) = slice.transfer.get_or_insert((now, 0));
                *received += bytes;
            }
        });
    }

    /// Stores a complete slice from the disk or a sibling. Its next page from the source verifies it.
    pub(super) fn store_whole(&mut self, topic: &Topic, content: FollowedSlice, outdated_at: Option<Instant>) {
        let version = self.next_revision();
        self.update_slice(topic, |slice| {
            slice.store(Some(content.unverified()), version);
            slice.outdated_at = outdated_at;
            slice.is_behind_list = outdated_at.is_some();
            slice.saved = None;
        });
    }

    /// Stores a sibling's slice as the base for the source's next page, without serving it.
    pub(super) fn store_base(&mut self, topic: &Topic, base: FollowedSlice) {
        self.next_revision();
        self.update_slice(topic, |slice| {
            slice.is_followed = true;
            slice.pending = Some(base.unverified());
        });
    }

    pub(super) fn evict(&mut self, topic: &Topic) {
        self.update_slice(topic, |slice| {
            let bytes = slice.bytes();
            slice.store(None, 0);
            slice.evicted_bytes = Some(bytes);
        });
    }

    /// Makes as many evicted slices missing again as fit into `room` bytes.
    pub(super) fn readmit(&mut self, mut room: usize) {
        if room == 0 {
            return;
        }
        let mut fitting = Vec::new();
        for topic in &self.dropped {
            if let Some(bytes) = self.slice(topic).and_then(|slice| slice.evicted_bytes)
                && bytes <= room
            {
                room -= bytes;
                fitting.push(topic.clone());
            }
        }
        for topic in &fitting {
            self.remove_slice(topic);
        }
    }

    pub(super) fn usage_mut(&mut self, topic: &Topic) -> Option<&mut SliceUsage> {
        self.slices.get_mut(topic).map(|slice| &mut slice.usage)
    }

    /// Returns a slice with the position at which it was last saved, and counts it as saved.
    pub(super) fn take_for_saving(&mut self, topic: &Topic) -> CachedSlice {
        let Some(slice) = self.slices.get_mut(topic) else { return CachedSlice::default() };
        let taken = slice.clone();
        slice.saved = slice.content.as_ref().and_then(FollowedSlice::position).cloned();
        taken
    }

    /// Removes a slice. Its topic is then missing, if it exists.
    pub(super) fn remove_slice(&mut self, topic: &Topic) -> Option<CachedSlice> {
        self.due.remove(topic);
        self.dropped.remove(topic);
        if self.index_of(topic).is_some() {
            self.missing.insert(topic.clone());
        } else {
            self.missing.remove(topic);
        }
        let slice = self.slices.remove(topic)?;
        self.slice_bytes -= slice.bytes();
        Some(slice)
    }

    /// Changes or creates a slice, and files it under its new size and status. An absent topic keeps none.
    fn update_slice(&mut self, topic: &Topic, update: impl FnOnce(&mut CachedSlice)) {
        let mut slice = self.remove_slice(topic).unwrap_or_default();
        let exists = self.missing.remove(topic);
        if !exists {
            return;
        }
        update(&mut slice);
        if !slice.is_followed {
            self.dropped.insert(topic.clone());
        } else if slice.outdated_at.is_some() || slice.pending.is_some() || slice.content.is_none() {
            self.due.insert(topic.clone());
        }
        self.slice_bytes += slice.bytes();
        self.slices.insert(topic.clone(), slice);
    }

    fn mark_outdated(&mut self, topic: &Topic, current_at: Instant, is_new_list: bool) {
        if !self.slices.contains_key(topic) {
            // This files the topic as missing or as absent.
            self.remove_slice(topic);
            return;
        }
        let has_diverged = self.has_diverged;
        self.update_slice(topic, |slice| {
            if has_diverged {
                // The summaries were wrong, so the slice may be too.
                slice.pending = None;
                slice.transfer = None;
                slice.content = slice.content.take().map(FollowedSlice::unverified);
            }
            if slice.content.is_some() {
                // The change can be as old as the last confirmation.
                slice.outdated_at.get_or_insert(current_at);
                slice.is_behind_list |= is_new_list;
            }
        });
    }

    /// Also drops the tombstones that the index covers, as the source has done.
    fn set_absent_index(&mut self, index: Index) {
        self.empty = Arc::new(State::without_services(index));
        self.entries.retain(|_, entry| !entry.is_covered_by(index));
        self.list_bytes = self.entries.iter().map(|(name, entry)| entry.bytes(name)).sum();
    }

    fn set_entry(&mut self, name: &FoldedName, entry: ListedService) {
        if let Some(old) = self.entries.remove(name) {
            self.list_bytes -= old.bytes(name);
            self.checksum = self.checksum.wrapping_sub(old.outline().map_or(0, ServiceOutline::checksum));
        }
        if !entry.is_covered_by(self.empty.index()) {
            self.list_bytes += entry.bytes(name);
            self.checksum = self.checksum.wrapping_add(entry.outline().map_or(0, ServiceOutline::checksum));
            self.entries.insert(name.clone(), entry);
        }
    }

    fn next_revision(&mut self) -> u64 {
        self.revision = self.revision.wrapping_add(1);
        self.revision
    }
}

impl ListedService {
    fn outline(&self) -> Option<&ServiceOutline> {
        match self {
            Self::Present(outline) => Some(outline),
            Self::Removed(_) => None,
        }
    }

    fn is_covered_by(&self, absent_index: Index) -> bool {
        matches!(self, Self::Removed(index) if *index <= absent_index)
    }

    fn bytes(&self, name: &FoldedName) -> usize {
        let tags = self.outline().into_iter().flat_map(|outline| &outline.tags);
        ENTRY_BYTES + 2 * name.as_str().len() + tags.map(|tag| TAG_BYTES + tag.len()).sum::<usize>()
    }
}
