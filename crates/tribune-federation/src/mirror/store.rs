//! Saves the cache, so that a server that restarts during a partition still has it.
//!
//! The copy of a datacenter is a sequence of frames, each a length, a CRC-32 and a MessagePack value. The first has
//! everything, and each later one what has changed since. Once those outweigh the first, the copy is replaced. A last
//! frame that a crash has torn is ignored, which leaves an older copy with its own age. Other damage discards the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_core::acl::DefaultPolicy;
use tribune_core::state::{ServiceOutline, SliceChanges, SliceCursor, SliceQuery};
use tribune_core::{Authority, DatacenterName, Index, Topic};

use super::datacenter::{CURRENT_MAX, DatacenterMirror};
use super::failure::FeedLoss;
use super::slice::{CachedSlice, state_without_services};
use super::{CatalogMirror, MirrorConfig};
use crate::feed::FeedCursor;

/// Interval at which changes are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// An unchanged copy is saved again for its times of confirmation and use after this share of `max_stale`, or
/// after [`RESAVE_INTERVAL_MAX`]. After a crash, data seems older by up to that time.
const RESAVES_PER_MAX_STALE: u32 = 16;
const RESAVE_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Durable storage for the cache of remote services. All methods may block.
pub trait MirrorStore: Send + Sync + 'static {
    /// Returns the saved copies.
    fn load(&self) -> Vec<(DatacenterName, Vec<u8>)>;

    /// Replaces the copy of a datacenter atomically.
    fn save(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()>;

    /// Appends to the copy of a datacenter. Fails if there is none.
    fn append(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()>;

    /// Removes the copy of a datacenter.
    fn remove(&self, datacenter: &DatacenterName);
}

/// What the saved copy of a datacenter lacks.
#[derive(Debug, Default)]
pub(super) struct SaveProgress {
    /// The last activity in the copy. `None` if more than that has changed since.
    activity: Option<Instant>,
    /// The topics whose summary or slice has changed.
    topics: BTreeSet<Topic>,
    /// The bytes that may still be appended. With zero, the copy is replaced.
    room: usize,
    pub(super) has_failed: bool,
}

/// One frame. The durations are the times that had elapsed at `saved_at`.
#[derive(Serialize, Deserialize)]
struct SavedMirror {
    datacenter: DatacenterName,
    saved_at: SystemTime,
    confirmed: Duration,
    last_use: Duration,
    cursor: FeedCursor,
    default_policy: Option<DefaultPolicy>,
    is_followed_whole: bool,
    services_index: Index,
    nodes_index: Index,
    topics: Vec<SavedTopic>,
}

#[derive(Serialize, Deserialize)]
struct SavedTopic {
    topic: Topic,
    summary: Option<ServiceOutline>,
    /// The changes since the last frame with this topic, or `None` if it is not cached.
    changes: Option<SliceChanges>,
    outdated: Option<Duration>,
    last_use: Option<Duration>,
}

/// A frame that is about to be written. Its changes are computed from `slices` outside the lock of the cache.
struct PendingFrame {
    saved: SavedMirror,
    slices: Vec<CachedSlice>,
    is_first: bool,
}

impl SaveProgress {
    /// Notes a change of a topic, or with `None` of anything else.
    pub(super) fn note_change(&mut self, topic: Option<&Topic>) {
        self.activity = None;
        self.topics.extend(topic.filter(|_| self.room > 0).cloned());
    }

    /// Makes the next save replace the copy.
    pub(super) fn start_over(&mut self) {
        *self = Self { has_failed: self.has_failed, ..Self::default() };
    }
}

impl CatalogMirror {
    /// Saves the whole cache, before the server stops.
    pub fn save(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.save_older_than(Duration::ZERO).await;
        })
    }

    pub(super) async fn save_changes(&self) {
        let interval = (self.0.config.max_stale / RESAVES_PER_MAX_STALE).min(RESAVE_INTERVAL_MAX);
        loop {
            sleep(SAVE_INTERVAL).await;
            self.save_older_than(interval).await;
        }
    }

    /// Saves the datacenters that have changed, or whose saved times lag by more than `lag_max`.
    async fn save_older_than(&self, lag_max: Duration) {
        let Some(store) = self.0.config.store.clone().filter(|_| !self.0.config.max_stale.is_zero()) else { return };
        let mut stored = self.0.stored.clone().lock_owned().await;
        let mut current = Vec::new();
        let mut frames = Vec::new();
        for (name, mirror) in self.0.datacenters.lock().iter_mut().filter(|(_, mirror)| mirror.cursor.is_some()) {
            current.push(name.clone());
            if mirror.saved.activity.is_none_or(|saved| mirror.last_activity() - saved > lag_max) {
                frames.extend(PendingFrame::take(name, mirror));
            }
        }

        let gone: Vec<_> = stored.iter().filter(|name| !current.contains(name)).cloned().collect();
        *stored = current;
        if frames.is_empty() && gone.is_empty() {
            return;
        }

        // The task holds the lock, so that frames stay in order even if this future is dropped.
        let mirror = self.clone();
        let write = move || {
            gone.iter().for_each(|name| store.remove(name));
            frames.into_iter().for_each(|frame| mirror.write_frame(&*store, frame));
            drop(stored);
        };
        // A panic has already been logged.
        let _ = tokio::task::spawn_blocking(write).await;
    }

    fn write_frame(&self, store: &dyn MirrorStore, frame: PendingFrame) {
        let datacenter = frame.saved.datacenter.clone();
        let is_first = frame.is_first;
        let written = frame.encode().and_then(|bytes| {
            let result = if is_first { store.save(&datacenter, &bytes) } else { store.append(&datacenter, &bytes) };
            result.map(|()| bytes.len())
        });
        if let Err(error) = &written {
            warn!(%datacenter, %error, "failed to save the cached services of a remote datacenter; retrying");
        }

        self.edit(&datacenter, |mirror| {
            let saved = &mut mirror.saved;
            saved.has_failed = written.is_err();
            match written {
                Ok(bytes) if is_first => saved.room = saved.room.min(bytes),
                Ok(bytes) => saved.room = saved.room.saturating_sub(bytes),
                Err(_) => saved.start_over(),
            }
        });
    }
}

/// Returns the usable copies in the store and their names, and removes the others.
pub(super) fn load(config: &MirrorConfig) -> (BTreeMap<DatacenterName, DatacenterMirror>, Vec<DatacenterName>) {
    let mut datacenters = BTreeMap::new();
    for (store, (datacenter, bytes)) in
        config.store.iter().flat_map(|it| it.load().into_iter().map(move |copy| (it, copy)))
    {
        match restore(&datacenter, &bytes) {
            _ if config.max_stale.is_zero() => store.remove(&datacenter),
            Some(mirror) => drop(datacenters.insert(datacenter, mirror)),
            None => {
                warn!(%datacenter, "discarding the cached services of a remote datacenter: the file is corrupt");
                store.remove(&datacenter);
            }
        }
    }

    let names = datacenters.keys().cloned().collect();
    (datacenters, names)
}

/// Rebuilds a datacenter from its frames. Its next save replaces them, so nothing is appended to a torn one.
fn restore(datacenter: &DatacenterName, mut bytes: &[u8]) -> Option<DatacenterMirror> {
    let mut mirror = DatacenterMirror::new(Instant::now());
    while let Some((checksum, value, rest)) = split_frame(bytes) {
        match (crc32fast::hash(value) == checksum, rest.is_empty()) {
            (true, _) => {}
            (false, true) => break,
            (false, false) => return None,
        }
        let saved: SavedMirror = rmp_serde::from_slice(value).ok()?;
        (saved.datacenter == *datacenter).then_some(saved)?.apply(&mut mirror)?;
        bytes = rest;
    }

    // Nothing is current until the source has responded.
    mirror.loss = Some(FeedLoss::Restored);
    mirror.saved.activity = Some(mirror.last_activity());
    mirror.cursor.is_some().then_some(mirror)
}

/// Returns the checksum and the value of the first frame, and the bytes after it.
fn split_frame(bytes: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    let (length, bytes) = bytes.split_first_chunk()?;
    let (checksum, bytes) = bytes.split_first_chunk()?;
    let (value, rest) = bytes.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    Some((u32::from_be_bytes(*checksum), value, rest))
}

impl PendingFrame {
    /// Returns what the saved copy lacks, and counts it as saved.
    fn take(datacenter: &DatacenterName, mirror: &mut DatacenterMirror) -> Option<Self> {
        let is_first = mirror.saved.room == 0;
        let mut topics = std::mem::take(&mut mirror.saved.topics);
        if is_first {
            topics.extend(mirror.services.keys().cloned().map(Topic::Service).chain([Topic::Nodes]));
            // Its size lowers this.
            mirror.saved.room = usize::MAX;
        } else if let Some(activity) = mirror.saved.activity {
            let used = mirror.slices.iter().filter(|(_, slice)| slice.last_use > Some(activity));
            topics.extend(used.map(|(topic, _)| topic.clone()));
        }
        mirror.saved.activity = Some(mirror.last_activity());

        let (topics, slices) = topics.into_iter().map(|topic| take_topic(mirror, topic, is_first)).unzip();
        let saved = SavedMirror {
            datacenter: datacenter.clone(),
            saved_at: SystemTime::now(),
            confirmed: mirror.confirmed_at.elapsed(),
            last_use: mirror.last_use.elapsed(),
            cursor: mirror.cursor.clone()?,
            default_policy: mirror.default_policy,
            is_followed_whole: mirror.is_followed_whole,
            services_index: mirror.services_index,
            nodes_index: mirror.nodes_index,
            topics,
        };
        Some(Self { saved, slices, is_first })
    }

    fn encode(mut self) -> io::Result<Vec<u8>> {
        for (saved, slice) in self.saved.topics.iter_mut().zip(self.slices) {
            let cursor = SliceCursor { position: slice.saved, wants_checksum: false };
            let query = SliceQuery::new(&saved.topic, &cursor);
            saved.changes = slice.content.map(|it| it.state().view(&Authority::Unrestricted).slice_changes(query));
        }
        let value = rmp_serde::to_vec_named(&self.saved).map_err(io::Error::other)?;
        let length = u32::try_from(value.len()).map_err(io::Error::other)?;
        Ok([&length.to_be_bytes()[..], &crc32fast::hash(&value).to_be_bytes(), &value].concat())
    }
}

/// Returns a topic without its changes, and its slice with the position from which they are to be saved.
fn take_topic(mirror: &mut DatacenterMirror, topic: Topic, is_first: bool) -> (SavedTopic, CachedSlice) {
    let mut taken = CachedSlice::default();
    if let Some(slice) = mirror.slices.get_mut(&topic) {
        taken = CachedSlice { saved: slice.saved.take().filter(|_| !is_first), ..slice.clone() };
        slice.saved = slice.content.as_ref().and_then(|content| content.cursor().position);
    }
    let summary = if let Topic::Service(name) = &topic { mirror.services.get(name).cloned() } else { None };
    let outdated = taken.outdated_at.map(|at| at.elapsed());
    let last_use = taken.last_use.map(|at| at.elapsed());
    (SavedTopic { topic, summary, changes: None, outdated, last_use }, taken)
}

impl SavedMirror {
    fn apply(self, mirror: &mut DatacenterMirror) -> Option<()> {
        // Without a clock that survives a reboot, only the downtime is missing from the ages. The minimum keeps a
        // slice that turns out to have changed from counting as current until it has been fetched again.
        let now = Instant::now();
        let downtime = self.saved_at.elapsed().unwrap_or_default().max(CURRENT_MAX);
        let instant = |elapsed: Duration| now.checked_sub(elapsed.saturating_add(downtime));

        mirror.confirmed_at = instant(self.confirmed)?;
        mirror.last_use = instant(self.last_use)?;
        mirror.cursor = Some(self.cursor);
        mirror.default_policy = self.default_policy;
        mirror.is_followed_whole = self.is_followed_whole;
        mirror.services_index = self.services_index;
        mirror.nodes_index = self.nodes_index;
        mirror.empty = state_without_services(self.services_index);

        for SavedTopic { topic, summary, changes, outdated, last_use } in self.topics {
            if let Topic::Service(name) = &topic {
                mirror.set_summary(name, summary);
            }
            let mut slice = mirror.slices.remove(&topic).unwrap_or_default();
            let Some(changes) = changes else { continue };
            slice.store(Some(slice.base().apply(&topic, changes).ok()?.unverified()));
            slice.outdated_at = outdated.and_then(instant);
            slice.last_use = last_use.and_then(instant);
            mirror.slices.insert(topic, slice);
        }
        Some(())
    }
}
