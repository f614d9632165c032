//! The size of the state, and the key prefixes and services that take most of it.

use std::cmp::Reverse;

use super::record_footprint::{RecordFootprint, SERVICE_BYTES};
use super::{State, View};
use crate::quota::StateSize;

/// A prefix is replaced by a longer one that has at least this percentage of its size.
const DOMINANT_PERCENT: u64 = 90;

/// Maximum number of segments in a prefix. Each costs a scan of its keys.
const PREFIX_SEGMENTS_MAX: usize = 4;

/// A key prefix or a service, with its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamedSize<'a> {
    /// The prefix, or the name of the service.
    pub name: &'a str,
    /// Its share of the [`StateSize`].
    pub bytes: u64,
}

impl State {
    /// Returns the size of the state, in constant time. It omits the small tables that have limits of their own, such as
    /// the tombstones.
    pub fn size(&self) -> StateSize {
        StateSize {
            catalog: self.nodes.bytes() + self.services.len() as u64 * SERVICE_BYTES,
            keys: self.keys.entries.bytes() + self.kv_replication.staged_bytes(),
            sessions: self.sessions.by_id.bytes(),
            acls: self.acl.objects.bytes(),
            other: self.queries.bytes() + self.config.entries.bytes(),
        }
    }
}

impl<'a> View<'a> {
    /// Returns the largest services with their checks, largest first. This scans the catalog.
    pub fn largest_services(self, count: usize) -> Vec<NamedSize<'a>> {
        let mut largest = Vec::new();
        for service in self.services() {
            let name = service.name().as_str();
            let mut bytes = 0;
            for instance in self.instances(name) {
                bytes += instance.service.footprint_bytes();
                bytes += instance.own_checks().map(RecordFootprint::footprint_bytes).sum::<u64>();
            }
            keep_if_among_largest(&mut largest, NamedSize { name, bytes }, count);
        }
        largest
    }

    /// Returns the largest key prefixes, largest first. The empty one stands for the keys without a slash. This scans
    /// the keys.
    pub fn largest_prefixes(self, count: usize) -> Vec<NamedSize<'a>> {
        let mut largest = self.largest_below("", count);
        for prefix in &mut largest {
            if !prefix.name.is_empty() {
                *prefix = self.narrow_prefix(*prefix);
            }
        }
        largest.sort_by_key(|prefix| Reverse(prefix.bytes));
        largest
    }

    /// Returns `app/logs/` for `app/` if little else is there, because that is what an operator would delete.
    fn narrow_prefix(self, mut prefix: NamedSize<'a>) -> NamedSize<'a> {
        let bytes_min = prefix.bytes / 100 * DOMINANT_PERCENT;
        for _ in 1..PREFIX_SEGMENTS_MAX {
            match self.largest_below(prefix.name, 1).first() {
                Some(longer) if longer.name != prefix.name && longer.bytes >= bytes_min => prefix = *longer,
                Some(_) | None => break,
            }
        }
        prefix
    }

    /// Returns the largest prefixes with one more segment than `parent`, which itself stands for its direct keys.
    fn largest_below(self, parent: &'a str, count: usize) -> Vec<NamedSize<'a>> {
        let mut largest = Vec::new();
        let mut direct = NamedSize { name: parent, bytes: 0 };
        let mut current = direct;
        for entry in self.keys_under(parent) {
            let key = entry.value.key.as_str();
            let Some(slash) = key[parent.len()..].find('/') else {
                direct.bytes += entry.footprint_bytes();
                continue;
            };
            // The keys are sorted, so those of one prefix follow each other.
            let name = &key[..=parent.len() + slash];
            if name != current.name {
                keep_if_among_largest(&mut largest, current, count);
                current = NamedSize { name, bytes: 0 };
            }
            current.bytes += entry.footprint_bytes();
        }
        keep_if_among_largest(&mut largest, current, count);
        keep_if_among_largest(&mut largest, direct, count);
        largest
    }
}

/// Adds an entry to a list of at most `count`, which is sorted by descending size.
fn keep_if_among_largest<'a>(largest: &mut Vec<NamedSize<'a>>, candidate: NamedSize<'a>, count: usize) {
    if candidate.bytes == 0 {
        return;
    }
    let position = largest.partition_point(|kept| kept.bytes >= candidate.bytes);
    largest.insert(position, candidate);
    largest.truncate(count);
}
