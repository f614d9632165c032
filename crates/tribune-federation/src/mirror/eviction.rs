//! Divides the memory of the cache among datacenters.

use tribune_core::{DatacenterName, Topic};

use super::CatalogMirror;
use super::datacenter::DatacenterMirror;
use super::slice::CachedSlice;
use super::store::SaveProgress;

/// The datacenters that are not trusted can together claim this fraction of a full cache.
const UNTRUSTED_SHARE_DIVISOR: usize = 8;

/// The memory of one datacenter, and its slices with the least recently used one last.
struct EvictionQueue<'a> {
    bytes: usize,
    slices: Vec<(&'a Topic, &'a mut CachedSlice)>,
    saved: &'a mut SaveProgress,
}

impl<'a> EvictionQueue<'a> {
    fn new(mirror: &'a mut DatacenterMirror) -> Self {
        let bytes = mirror.bytes();
        let mut slices: Vec<_> = mirror.slices.iter_mut().filter(|(_, slice)| slice.bytes() > 0).collect();
        slices.sort_by_key(|(_, slice)| std::cmp::Reverse(slice.last_use));
        Self { bytes, slices, saved: &mut mirror.saved }
    }
}

impl CatalogMirror {
    /// Returns the memory up to which services of a datacenter are fetched without being read. Zero without a cache.
    pub(super) fn share_of(&self, datacenter: &DatacenterName) -> usize {
        let config = &self.0.config;
        let followed = self.0.datacenters.lock().values().filter(|mirror| mirror.is_followed_whole).count();
        let divisor = if self.is_trusted(datacenter) { 1 } else { UNTRUSTED_SHARE_DIVISOR };
        if config.max_stale.is_zero() { 0 } else { config.bytes_max / divisor / followed.max(1) }
    }

    /// Evicts slices until the memory limit holds.
    pub(super) fn make_room(&self) {
        let bytes_max = self.0.config.bytes_max;
        let mut datacenters = self.0.datacenters.lock();
        if datacenters.values().map(DatacenterMirror::bytes).sum::<usize>() <= bytes_max {
            return;
        }

        let mut trusted = Vec::new();
        let mut untrusted = Vec::new();
        for (name, mirror) in datacenters.iter_mut() {
            let group = if self.is_trusted(name) { &mut trusted } else { &mut untrusted };
            group.push(EvictionQueue::new(mirror));
        }
        let claimed = total_bytes(&untrusted).min(bytes_max / UNTRUSTED_SHARE_DIVISOR);
        shrink(&mut trusted, bytes_max - claimed);
        shrink(&mut untrusted, bytes_max.saturating_sub(total_bytes(&trusted)));
    }
}

fn total_bytes(queues: &[EvictionQueue<'_>]) -> usize {
    queues.iter().map(|queue| queue.bytes).sum()
}

/// Evicts from whichever datacenter is the largest, until all fit or only their summaries are left.
fn shrink(queues: &mut [EvictionQueue<'_>], bytes_max: usize) {
    while total_bytes(queues) > bytes_max
        && let Some(largest) = queues.iter_mut().filter(|queue| !queue.slices.is_empty()).max_by_key(|it| it.bytes)
        && let Some((topic, slice)) = largest.slices.pop()
    {
        let bytes = slice.bytes();
        largest.bytes -= bytes;
        largest.saved.note_change(Some(topic));
        slice.store(None);
        slice.evicted_bytes = Some(bytes);
        metrics::counter!("tribune.wan.cache_evictions").increment(1);
    }
}
