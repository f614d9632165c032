//! Saves the cache, so that a server that restarts during a partition still has it.
//!
//! Each datacenter is one MessagePack value followed by its CRC-32. A copy that cannot be read is discarded.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_core::acl::DefaultPolicy;
use tribune_core::state::ServiceOutline;
use tribune_core::{DatacenterName, Index, Topic};

use super::datacenter::{CURRENT_MAX, CachedSlice, DatacenterMirror};
use super::slice::{EncodedSlice, state_without_services};
use super::{CatalogMirror, MirrorConfig};
use crate::service::FeedCursor;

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

    /// Removes the copy of a datacenter.
    fn remove(&self, datacenter: &DatacenterName);
}

/// A datacenter as it is saved. The durations are the times that had elapsed at `saved_at`.
#[derive(Serialize, Deserialize)]
struct SavedMirror {
    datacenter: DatacenterName,
    saved_at: SystemTime,
    confirmed: Duration,
    last_use: Duration,
    cursor: FeedCursor,
    default_policy: Option<DefaultPolicy>,
    services: Vec<ServiceOutline>,
    services_index: Index,
    nodes_index: Index,
    slices: Vec<SavedSlice>,
}

#[derive(Serialize, Deserialize)]
struct SavedSlice {
    topic: Topic,
    content: Option<EncodedSlice>,
    is_base: bool,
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
        let Some(store) = self.0.config.store.clone().filter(|_| !self.0.config.max_stale.is_zero()) else { return };
        let mut stored = self.0.stored.lock().await;
        let mut current = Vec::new();
        let mut changed = Vec::new();
        for (name, mirror) in self.0.datacenters.lock().iter_mut().filter(|(_, mirror)| mirror.cursor.is_some()) {
            current.push(name.clone());
            if mirror.saved.is_none_or(|saved| mirror.last_activity() - saved > lag_max) {
                mirror.saved = Some(mirror.last_activity());
                changed.extend(SavedMirror::new(name, mirror));
            }
        }

        let gone: Vec<_> = stored.iter().filter(|name| !current.contains(name)).cloned().collect();
        *stored = current;
        if changed.is_empty() && gone.is_empty() {
            return;
        }

        let write = move || {
            gone.iter().for_each(|name| store.remove(name));
            let save = |saved: SavedMirror| {
                let result = saved.encode().and_then(|bytes| store.save(&saved.datacenter, &bytes));
                result.err().map(|error| (saved.datacenter, error))
            };
            changed.into_iter().filter_map(save).collect::<Vec<_>>()
        };

        for (datacenter, error) in tokio::task::spawn_blocking(write).await.unwrap_or_default() {
            warn!(%datacenter, %error, "failed to save the cached services of a remote datacenter; retrying");
            self.edit(&datacenter, |mirror| mirror.saved = None);
        }
    }
}

/// Returns the usable copies in the store and their names, and removes the others.
pub(super) fn load(config: &MirrorConfig) -> (BTreeMap<DatacenterName, DatacenterMirror>, Vec<DatacenterName>) {
    let mut datacenters = BTreeMap::new();
    for (store, (datacenter, bytes)) in
        config.store.iter().flat_map(|it| it.load().into_iter().map(move |copy| (it, copy)))
    {
        match SavedMirror::decode(&bytes).filter(|it| it.datacenter == datacenter).and_then(SavedMirror::restore) {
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

impl SavedMirror {
    fn new(datacenter: &DatacenterName, mirror: &DatacenterMirror) -> Option<Self> {
        let save_slice = |(topic, slice): (&Topic, &CachedSlice)| SavedSlice {
            topic: topic.clone(),
            content: slice.content.as_ref().map(|content| content.encoded.clone()),
            is_base: slice.is_base,
            outdated: slice.outdated_at.map(|at| at.elapsed()),
            last_use: slice.last_use.map(|at| at.elapsed()),
        };

        Some(Self {
            datacenter: datacenter.clone(),
            saved_at: SystemTime::now(),
            confirmed: mirror.confirmed_at.elapsed(),
            last_use: mirror.last_use.elapsed(),
            cursor: mirror.cursor.clone()?,
            default_policy: mirror.default_policy,
            services: mirror.services.values().cloned().collect(),
            services_index: mirror.services_index,
            nodes_index: mirror.nodes_index,
            slices: mirror.slices.iter().filter(|(_, slice)| slice.is_followed).map(save_slice).collect(),
        })
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = rmp_serde::to_vec_named(self).map_err(io::Error::other)?;
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (value, checksum) = bytes.split_last_chunk()?;
        (crc32fast::hash(value) == u32::from_be_bytes(*checksum)).then(|| rmp_serde::from_slice(value).ok())?
    }

    fn restore(self) -> Option<DatacenterMirror> {
        // Without a clock that survives a reboot, only the downtime is missing from the ages. The minimum keeps a
        // slice that turns out to have changed from counting as current until it has been fetched again.
        let now = Instant::now();
        let downtime = self.saved_at.elapsed().unwrap_or_default().max(CURRENT_MAX);
        let instant = |elapsed: Duration| now.checked_sub(elapsed.saturating_add(downtime));
        let mut mirror = DatacenterMirror::new(instant(self.confirmed)?);

        // Nothing is current until the source has responded.
        mirror.cursor = Some(self.cursor);
        mirror.default_policy = self.default_policy;
        mirror.is_lost = true;
        mirror.services_index = self.services_index;
        mirror.nodes_index = self.nodes_index;
        mirror.empty = state_without_services(self.services_index);
        mirror.last_use = instant(self.last_use)?;
        mirror.saved = Some(mirror.last_activity());
        self.services.into_iter().for_each(|summary| mirror.insert_summary(summary));
        for SavedSlice { topic, content, is_base, outdated, last_use } in self.slices {
            let content = match content {
                Some(encoded) => Some(encoded.decode(&topic)?),
                None => None,
            };
            let outdated_at = outdated.and_then(instant);
            let last_use = last_use.and_then(instant);
            let slice = CachedSlice { content, is_followed: true, is_base, outdated_at, last_use, shared_at: None };
            mirror.slices.insert(topic, slice);
        }
        Some(mirror)
    }
}
