//! The order in which the catalog cache evicts its entries. No operation visits all of them.
//!
//! Per-client entries go first, because a client chooses its address and must not be able to evict those that others
//! need during an outage. Names that do not exist go next, for the same reason. Within a class, the datacenter that
//! uses most of the exceeded limit loses its least recently used entry.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use smol_str::SmolStr;
use tokio::time::Instant;

use super::CatalogCacheConfig;
use super::entry::{CachedContent, SliceKey};

/// The entries of all datacenters, in the order of their eviction.
#[derive(Debug, Default)]
pub(super) struct SliceEvictionOrder {
    owners: BTreeMap<SmolStr, OwnerEntries>,
    total: CacheUsage,
    empty_entries: usize,
}

/// The place of an entry in the order.
#[derive(Debug, Clone, Copy)]
pub(super) struct EvictionPlace {
    class: EvictionClass,
    /// The last use when the entry was queued. A hit does not move it, so it may have been used since.
    pub(super) used_at: Instant,
    id: u64,
    bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EvictionClass {
    PerClient,
    Empty,
    Shared,
}

#[derive(Debug, Default)]
struct OwnerEntries {
    usage: CacheUsage,
    /// By class.
    queues: [BTreeMap<(Instant, u64), Arc<SliceKey>>; 3],
}

#[derive(Debug, Clone, Copy, Default)]
struct CacheUsage {
    entries: usize,
    bytes: usize,
}

impl EvictionPlace {
    pub(super) fn new(key: &SliceKey, id: u64, content: &CachedContent, used_at: Instant) -> Self {
        let class = if !key.is_shared() {
            EvictionClass::PerClient
        } else if content.has_nodes() {
            EvictionClass::Shared
        } else {
            EvictionClass::Empty
        };
        Self { class, used_at, id, bytes: content.bytes() }
    }
}

impl SliceEvictionOrder {
    /// Returns the size of all entries in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.total.bytes
    }

    /// Returns the number of entries for names without records.
    pub(super) fn empty_entries(&self) -> usize {
        self.empty_entries
    }

    pub(super) fn add(&mut self, key: &Arc<SliceKey>, place: EvictionPlace) {
        let owner = self.owners.entry(key.owner().into()).or_default();
        owner.queues[place.class as usize].insert((place.used_at, place.id), key.clone());
        for usage in [&mut owner.usage, &mut self.total] {
            usage.entries += 1;
            usage.bytes += place.bytes;
        }
        self.empty_entries += usize::from(place.class == EvictionClass::Empty);
    }

    pub(super) fn remove(&mut self, key: &SliceKey, place: EvictionPlace) {
        let Some(owner) = self.owners.get_mut(key.owner()) else { return };
        owner.queues[place.class as usize].remove(&(place.used_at, place.id));
        for usage in [&mut owner.usage, &mut self.total] {
            usage.entries -= 1;
            usage.bytes -= place.bytes;
        }
        self.empty_entries -= usize::from(place.class == EvictionClass::Empty);
        if owner.usage.entries == 0 {
            self.owners.remove(key.owner());
        }
    }

    /// Returns the next entry to evict, or `None` if the limits hold.
    pub(super) fn next_victim(&self, limits: &CatalogCacheConfig) -> Option<Arc<SliceKey>> {
        let classes = [EvictionClass::PerClient, EvictionClass::Empty, EvictionClass::Shared];
        if self.total.bytes > limits.bytes_max {
            classes.into_iter().find_map(|class| self.first_of(class, |usage| usage.bytes))
        } else if self.total.entries > limits.entries_max {
            classes.into_iter().find_map(|class| self.first_of(class, |usage| usage.entries))
        } else if self.empty_entries > limits.empty_entries_max {
            self.first_of(EvictionClass::Empty, |usage| usage.entries)
        } else {
            None
        }
    }

    fn first_of(&self, class: EvictionClass, amount: fn(CacheUsage) -> usize) -> Option<Arc<SliceKey>> {
        let firsts = self.owners.values().filter_map(|owner| {
            let (queued, key) = owner.queues[class as usize].first_key_value()?;
            Some(((Reverse(amount(owner.usage)), *queued), key))
        });
        firsts.min_by_key(|(rank, _)| *rank).map(|(_, key)| key.clone())
    }
}
