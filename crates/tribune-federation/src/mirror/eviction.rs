//! Divides the memory of the cache among datacenters.

use super::CatalogMirror;
use super::datacenter::{CachedSlice, DatacenterMirror};

/// The datacenters that are not trusted can together claim this fraction of a full cache.
const UNTRUSTED_SHARE_DIVISOR: usize = 8;

/// The memory of one datacenter, and its slices with the least recently used one last.
struct EvictionQueue<'a> {
    bytes: usize,
    slices: Vec<&'a mut CachedSlice>,
}

impl<'a> EvictionQueue<'a> {
    fn new(mirror: &'a mut DatacenterMirror) -> Self {
        let bytes = mirror.bytes();
        let mut slices: Vec<_> = mirror.slices.values_mut().filter(|slice| slice.content.is_some()).collect();
        slices.sort_by_key(|slice| std::cmp::Reverse(slice.last_use));
        Self { bytes, slices }
    }
}

impl CatalogMirror {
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
        && let Some(slice) = largest.slices.pop()
    {
        largest.bytes -= slice.content.take().map_or(0, |content| content.bytes);
        slice.is_followed = false;
        metrics::counter!("tribune.wan.cache_evictions").increment(1);
    }
}
