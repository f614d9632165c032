//! Saves the cache, so that a server that restarts during a partition still has it.
//!
//! The copy of a datacenter is a sequence of frames, each a length, a CRC-32 and a MessagePack value. The first has
//! everything, and each later one what has changed since. Once those outweigh the first, the copy is replaced. A last
//! frame that a crash has torn is ignored, which leaves an older copy with its own age. Other damage discards the copy.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_core::state::{SliceChanges, SliceCursor, SliceQuery};
use tribune_core::{Authority, DatacenterName, Topic};

use super::catalog_copy::{CatalogCopy, ServiceListUpdate};
use super::datacenter::{CURRENT_MAX, DatacenterMirror, MirrorEvent, MirrorLimits, MirrorTimes, UnsavedChanges};
use super::{CatalogMirror, FollowedDatacenter, MirrorConfig};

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

/// One frame. The durations are the times that had elapsed at `saved_at`.
#[derive(Serialize, Deserialize)]
struct SavedMirror {
    datacenter: DatacenterName,
    saved_at: SystemTime,
    confirmed: Duration,
    last_use: Duration,
    #[serde(default)]
    silence: Duration,
    is_followed_whole: bool,
    list: ServiceListUpdate,
    topics: Vec<SavedTopic>,
}

#[derive(Serialize, Deserialize)]
struct SavedTopic {
    topic: Topic,
    /// The changes since the last frame with this topic, or `None` if it is not cached.
    changes: Option<SliceChanges>,
    outdated: Option<Duration>,
    last_use: Option<Duration>,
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
        if self.0.config.max_stale.is_zero() {
            return;
        }
        let Some(store) = self.0.config.store.clone() else { return };
        let mut stored = self.0.stored.clone().lock_owned().await;
        let mut current = Vec::new();
        let mut frames = Vec::new();
        for (name, FollowedDatacenter { mirror, .. }) in self.0.datacenters.lock().iter_mut() {
            if mirror.copy().header().is_some() {
                current.push(name.clone());
            }
            if let Some(changes) = mirror.take_unsaved(lag_max, Instant::now()) {
                frames.push((name.clone(), changes));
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
            for (name, changes) in frames {
                mirror.write_frame(&*store, name, changes);
            }
            drop(stored);
        };
        // A panic has already been logged.
        let _ = tokio::task::spawn_blocking(write).await;
    }

    fn write_frame(&self, store: &dyn MirrorStore, datacenter: DatacenterName, changes: UnsavedChanges) {
        let is_first = changes.list.is_full;
        let written = encode_frame(&datacenter, changes).and_then(|bytes| {
            let result = if is_first { store.save(&datacenter, &bytes) } else { store.append(&datacenter, &bytes) };
            result.map(|()| bytes.len())
        });
        if let Err(error) = &written {
            warn!(%datacenter, %error, "failed to save the cached services of a remote datacenter; retrying");
        }

        self.send(&datacenter, MirrorEvent::Saved { is_first, bytes: written.ok() });
    }
}

/// Returns the usable copies in the store, and removes the others.
pub(super) fn load(config: &MirrorConfig) -> BTreeMap<DatacenterName, FollowedDatacenter> {
    let mut datacenters = BTreeMap::new();
    let Some(store) = &config.store else { return datacenters };
    for (datacenter, bytes) in store.load() {
        if config.max_stale.is_zero() {
            store.remove(&datacenter);
        } else if let Some(mirror) = restore(&datacenter, &bytes, config.limits()) {
            datacenters.insert(datacenter, FollowedDatacenter::new(mirror));
        } else {
            warn!(%datacenter, "discarding the cached services of a remote datacenter: the file is corrupt");
            store.remove(&datacenter);
        }
    }
    datacenters
}

/// Rebuilds a datacenter from its frames.
fn restore(datacenter: &DatacenterName, mut bytes: &[u8], limits: MirrorLimits) -> Option<DatacenterMirror> {
    let mut copy = CatalogCopy::new(rand::random());
    let mut times = None;
    let mut is_followed_whole = false;
    while let Some((checksum, value, rest)) = split_frame(bytes) {
        match (crc32fast::hash(value) == checksum, rest.is_empty()) {
            (true, _) => {}
            (false, true) => break,
            (false, false) => return None,
        }
        let saved: SavedMirror = rmp_serde::from_slice(value).ok()?;
        if saved.datacenter != *datacenter || !saved.list.header.lag.as_ref().is_none_or(|lag| lag.is_valid()) {
            return None;
        }
        is_followed_whole = saved.is_followed_whole;
        times = Some(saved.apply(&mut copy)?);
        bytes = rest;
    }
    Some(DatacenterMirror::restored(limits, copy, times?, is_followed_whole, Instant::now()))
}

/// Returns the checksum and the value of the first frame, and the bytes after it.
fn split_frame(bytes: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    let (length, bytes) = bytes.split_first_chunk()?;
    let (checksum, bytes) = bytes.split_first_chunk()?;
    let (value, rest) = bytes.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    Some((u32::from_be_bytes(*checksum), value, rest))
}

/// Computes the changes of the slices, which is too slow to do under the lock of the cache.
fn encode_frame(datacenter: &DatacenterName, changes: UnsavedChanges) -> io::Result<Vec<u8>> {
    let UnsavedChanges { times, is_followed_whole, list, slices } = changes;
    let now = Instant::now();
    let mut saved = SavedMirror {
        datacenter: datacenter.clone(),
        saved_at: SystemTime::now(),
        confirmed: now - times.confirmed_at,
        last_use: now - times.last_use,
        silence: times.silence,
        is_followed_whole,
        list,
        topics: Vec::new(),
    };
    for (topic, slice) in slices {
        let position = if saved.list.is_full { None } else { slice.saved };
        let cursor = SliceCursor { position, wants_checksum: false };
        let query = SliceQuery::new(&topic, &cursor);
        let changes = slice.content.map(|content| content.state().view(&Authority::Unrestricted).slice_changes(query));
        let outdated = slice.outdated_at.map(|at| now - at);
        let last_use = slice.usage.last_use.map(|at| now - at);
        saved.topics.push(SavedTopic { topic, changes, outdated, last_use });
    }
    let value = rmp_serde::to_vec_named(&saved).map_err(io::Error::other)?;
    let length = u32::try_from(value.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &crc32fast::hash(&value).to_be_bytes(), &value].concat())
}

impl SavedMirror {
    fn apply(self, copy: &mut CatalogCopy) -> Option<MirrorTimes> {
        // Without a clock that survives a reboot, only the downtime is missing from the ages. The minimum keeps a
        // slice that turns out to have changed from counting as current until it has been fetched again.
        let now = Instant::now();
        let downtime = self.saved_at.elapsed().unwrap_or_default().max(CURRENT_MAX);
        let instant = |elapsed: Duration| now.checked_sub(elapsed.saturating_add(downtime));

        let times = MirrorTimes {
            confirmed_at: instant(self.confirmed)?,
            last_use: instant(self.last_use)?,
            silence: self.silence,
        };

        copy.apply_list(self.list, times.confirmed_at);
        for SavedTopic { topic, changes, outdated, last_use } in self.topics {
            let base = copy.remove_slice(&topic).unwrap_or_default().base();
            let Some(changes) = changes else { continue };
            copy.store_whole(&topic, base.apply(&topic, changes).ok()?, outdated.and_then(instant));
            copy.usage_mut(&topic)?.last_use = last_use.and_then(instant);
        }
        Some(times)
    }
}
