//! Divides the memory of the cache among datacenters.

use std::cmp::Reverse;

use tokio::time::Instant;
use tribune_core::{DatacenterName, Topic};

use super::datacenter::MirrorEvent;
use super::{CatalogMirror, FollowedDatacenter};

/// The datacenters that are not trusted can together claim this fraction of a full cache.
const UNTRUSTED_SHARE_DIVISOR: usize = 8;

/// An eviction sorts all slices, so it frees this fraction of the cache for the changes that follow.
const HEADROOM_DIVISOR: usize = 32;

/// A datacenter, and its slices with the least recently used one last.
struct EvictionQueue<'a> {
    name: &'a DatacenterName,
    followed: &'a mut FollowedDatacenter,
    topics: Vec<Topic>,
}

impl<'a> EvictionQueue<'a> {
    fn new(name: &'a DatacenterName, followed: &'a mut FollowedDatacenter) -> Self {
        let mut slices: Vec<_> = followed.mirror.copy().slices().filter(|(_, slice)| slice.bytes() > 0).collect();
        slices.sort_by_key(|(_, slice)| Reverse(slice.usage.last_use));
        let topics = slices.into_iter().map(|(topic, _)| topic.clone()).collect();
        Self { name, followed, topics }
    }
}

impl CatalogMirror {
    /// Returns the memory up to which services of a datacenter are fetched without being read, while `followed`
    /// datacenters are cached whole and the others take `bytes_of_others`. Zero without a cache.
    pub(super) fn share_of(&self, datacenter: &DatacenterName, followed: usize, bytes_of_others: usize) -> usize {
        let config = &self.0.config;
        let equal = config.bytes_max / followed.max(1);
        if config.max_stale.is_zero() {
            0
        } else if self.is_trusted(datacenter) {
            // One large datacenter among many small ones may use most of what they leave.
            equal.max((config.bytes_max / 8 * 7).saturating_sub(bytes_of_others))
        } else {
            equal / UNTRUSTED_SHARE_DIVISOR
        }
    }

    /// Evicts slices until the memory limit holds.
    pub(super) fn make_room(&self) {
        let bytes_max = self.0.config.bytes_max;
        let mut datacenters = self.0.datacenters.lock();
        if datacenters.values().map(FollowedDatacenter::bytes).sum::<usize>() <= bytes_max {
            return;
        }

        let mut trusted = Vec::new();
        let mut untrusted = Vec::new();
        for (name, followed) in datacenters.iter_mut() {
            let group = if self.is_trusted(name) { &mut trusted } else { &mut untrusted };
            group.push(EvictionQueue::new(name, followed));
        }
        let target = bytes_max - bytes_max / HEADROOM_DIVISOR;
        let claimed = total_bytes(&untrusted).min(bytes_max / UNTRUSTED_SHARE_DIVISOR);
        self.shrink(&mut trusted, target - claimed);
        self.shrink(&mut untrusted, target.saturating_sub(total_bytes(&trusted)));
    }

    /// Evicts from whichever datacenter is the largest, until all fit or only their lists are left.
    fn shrink(&self, queues: &mut [EvictionQueue<'_>], bytes_max: usize) {
        while total_bytes(queues) > bytes_max {
            let candidates = queues.iter_mut().filter(|queue| !queue.topics.is_empty());
            let Some(largest) = candidates.max_by_key(|queue| queue.followed.bytes()) else { return };
            let Some(topic) = largest.topics.pop() else { return };
            self.drive(largest.name, largest.followed, MirrorEvent::Evicted(&topic), Instant::now());
            metrics::counter!("tribune.wan.cache_evictions").increment(1);
        }
    }
}

fn total_bytes(queues: &[EvictionQueue<'_>]) -> usize {
    queues.iter().map(|queue| queue.followed.bytes()).sum()
}
