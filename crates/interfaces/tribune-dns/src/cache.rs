//! A cache of prepared answers, keyed by question. Each UDP worker has its own, which connections share, so queries
//! hardly ever contend.
//!
//! An entry stays valid until one of the topics that it depends on changes or, if it was built from remote records,
//! until their versions or reachability change.
//!
//! Two generations bound the memory: a full young generation becomes the old one, and entries are promoted back on a
//! hit. The evicted generation is freed incrementally, because freeing thousands of entries at once would delay the
//! next query by milliseconds.

use std::collections::{HashMap, hash_map};
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::fast::RandomState;
use smol_str::SmolStr;
use tribune_core::dns::{DraftDependencies, NAME_WIRE_BYTES_MAX, RecordType};
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::ServiceUse;
use tribune_core::{Authority, DatacenterName, FoldedName, FoundRecords, State};

use crate::config::Config;
use crate::prepared_answer::PreparedAnswer;

/// Approximate total size limit of all workers' caches, in bytes. Enough for two workers to each cache a large
/// datacenter.
const WORKERS_BYTES_MAX: usize = 64 << 20;
/// Minimum size per worker. A machine with many CPUs also has more memory.
const WORKER_BYTES_MIN: usize = 8 << 20;
/// Maximum size of one generation of the cache of a preview, which has only one question.
pub(crate) const PREVIEW_BYTES_MAX: usize = 64 << 10;
/// Maximum number of entries per generation, regardless of their size.
const GENERATION_ENTRIES_MAX: usize = 16_384;
/// Entries that are freed for each new one.
const FREED_AT_ONCE: usize = 4;
/// The overhead of an entry, excluding its key and records.
const ENTRY_BYTES: usize = 512;

type Generation = HashMap<Box<[u8]>, DnsCacheEntry, RandomState>;

#[derive(Debug)]
pub(crate) struct DnsAnswerCache {
    /// Limit of one generation.
    bytes_max: usize,
    young: Generation,
    old: Generation,
    /// The rest of the former old generation, which is being freed.
    freeing: hash_map::IntoIter<Box<[u8]>, DnsCacheEntry>,
    young_bytes: usize,
    /// The configuration that the entries were built with.
    config: Option<Arc<Config>>,
}

#[derive(Debug)]
pub(crate) struct DnsCacheEntry {
    pub(crate) prepared: Arc<PreparedAnswer>,
    validity: DraftValidity,
    /// The services that a query for a local answer looks up.
    pub(crate) uses: Vec<ServiceUse<SmolStr>>,
    /// The number of hits since the last report, and the time of that report in seconds.
    uncounted: u32,
    counted_at: u32,
    /// The client of that report.
    counted_client: Option<IpAddr>,
}

/// The inputs of a cached draft.
#[derive(Debug)]
enum DraftValidity {
    /// The local datacenter's state.
    Local {
        depends: DraftDependencies,
        /// The version of the last state in which the entry is known to be valid.
        valid_at: u64,
    },
    /// The result of a remote lookup. State indexes do not identify it, because different states can have equal ones.
    Remote { parts: Vec<RemotePartVersion>, has_unreachable: bool },
}

/// The identity of one datacenter's records in a cached draft.
#[derive(Debug)]
struct RemotePartVersion {
    datacenter: DatacenterName,
    version: u64,
    /// The permissions in that datacenter, which can change without those of the DNS token here.
    authority: Authority,
    is_stale: bool,
}

impl RemotePartVersion {
    fn of(part: &FoundRecords) -> Option<Self> {
        Some(Self {
            datacenter: part.datacenter.clone(),
            version: part.version?,
            authority: part.authority.clone(),
            is_stale: part.age.is_some(),
        })
    }

    fn identifies(&self, part: &FoundRecords) -> bool {
        part.version == Some(self.version)
            && part.age.is_some() == self.is_stale
            && part.datacenter == self.datacenter
            && part.authority == self.authority
    }
}

impl DnsCacheEntry {
    fn new(prepared: Arc<PreparedAnswer>, validity: DraftValidity) -> Self {
        Self { prepared, validity, uses: Vec::new(), uncounted: 0, counted_at: 0, counted_client: None }
    }

    /// Returns the approximate memory usage in bytes, without the key.
    fn memory_bytes(&self) -> usize {
        let versions = match &self.validity {
            DraftValidity::Local { .. } => 0,
            DraftValidity::Remote { parts, .. } => size_of_val(parts.as_slice()),
        };
        ENTRY_BYTES + versions + size_of_val(self.uses.as_slice()) + self.prepared.memory_bytes()
    }

    /// Counts a query. Returns the number to report for its client. Those of the first client in each second are
    /// reported in the next one, and any other at once, so that a busy client hides none.
    pub(crate) fn count_question(&mut self, client: IpAddr, now: u32) -> Option<u32> {
        if self.counted_at != now {
            self.counted_at = now;
            self.counted_client = Some(client);
            return Some(std::mem::take(&mut self.uncounted) + 1);
        }
        if self.counted_client != Some(client) {
            return Some(1);
        }
        self.uncounted += 1;
        None
    }

    /// Returns the queried service, if the entry was built from the whole catalog.
    pub(crate) fn service(&self) -> Option<&FoldedName> {
        let DraftValidity::Local { depends, .. } = &self.validity else { return None };
        depends.service()
    }
}

/// A cache and the key under which it stores the answer to the current question.
pub(crate) struct DnsCacheSlot<'a> {
    pub(crate) cache: &'a mut DnsAnswerCache,
    pub(crate) key: &'a DnsCacheKey,
}

/// A question as a key: the name in lower case and the type.
#[derive(Debug)]
pub(crate) struct DnsCacheKey {
    bytes: [u8; NAME_WIRE_BYTES_MAX + 3],
    length: usize,
}

impl DnsCacheKey {
    /// Builds a key. Overlong names are truncated, but they are rejected before they could be stored.
    pub(crate) fn new(name: &[u8], kind: RecordType) -> Self {
        let mut bytes = [0; NAME_WIRE_BYTES_MAX + 3];
        let length = name.len().min(NAME_WIRE_BYTES_MAX);
        bytes[..length].copy_from_slice(&name[..length]);
        bytes[..length].make_ascii_lowercase();
        bytes[length..length + 2].copy_from_slice(&kind.0.to_be_bytes());
        Self { bytes, length: length + 2 }
    }

    /// The key of the same question for an answer from another datacenter's state, which is cached separately.
    pub(crate) fn for_other_datacenter(&self) -> Self {
        let mut bytes = self.bytes;
        let length = self.length;
        bytes[length] = 1;
        Self { bytes, length: length + 1 }
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// Returns the size limit of one generation of a worker's cache, given the number of workers.
pub(crate) fn worker_bytes_max(workers: usize) -> usize {
    (WORKERS_BYTES_MAX / (2 * workers.max(1))).max(WORKER_BYTES_MIN)
}

impl DnsAnswerCache {
    /// An empty cache with at most about `bytes_max` bytes in each of its two generations.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            young: Generation::default(),
            old: Generation::default(),
            freeing: Generation::default().into_iter(),
            young_bytes: 0,
            config: None,
        }
    }

    /// Clears the cache if the configuration, which includes the clients' authority, has changed.
    pub(crate) fn use_config(&mut self, config: &Arc<Config>) {
        if self.config.as_ref().is_none_or(|held| !Arc::ptr_eq(held, config)) {
            *self = Self { config: Some(config.clone()), ..Self::new(self.bytes_max) };
        }
    }

    /// The prepared answer, if it is still valid in `state`.
    pub(crate) fn get(&mut self, key: &DnsCacheKey, state: &State) -> Option<&mut DnsCacheEntry> {
        let entry = self.promote(key)?;
        let DraftValidity::Local { depends, valid_at } = &mut entry.validity else { return None };
        if *valid_at != state.cache_version(state.index()) {
            if !depends.holds_in(state) {
                return None;
            }
            *valid_at = state.cache_version(state.index());
        }
        Some(entry)
    }

    /// The prepared answer, if it was built from records that are equivalent to `records`.
    pub(crate) fn get_remote(&mut self, key: &DnsCacheKey, records: &FederatedRecords) -> Option<Arc<PreparedAnswer>> {
        let entry = &*self.promote(key)?;
        let DraftValidity::Remote { parts, has_unreachable } = &entry.validity else { return None };
        let is_valid = *has_unreachable != records.unreachable.is_empty()
            && parts.len() == records.parts.len()
            && parts.iter().zip(&records.parts).all(|(held, part)| held.identifies(part));
        is_valid.then(|| entry.prepared.clone())
    }

    /// Caches a prepared answer that was built from `state`.
    pub(crate) fn insert(
        &mut self,
        key: &DnsCacheKey,
        prepared: Arc<PreparedAnswer>,
        depends: DraftDependencies,
        uses: Vec<ServiceUse<SmolStr>>,
        state: &State,
    ) {
        let validity = DraftValidity::Local { depends, valid_at: state.cache_version(state.index()) };
        self.store_entry(key.as_slice().into(), DnsCacheEntry { uses, ..DnsCacheEntry::new(prepared, validity) });
    }

    /// Caches a prepared answer that was built from `records`, unless one of their parts has no version.
    pub(crate) fn insert_remote(
        &mut self,
        key: &DnsCacheKey,
        prepared: Arc<PreparedAnswer>,
        records: &FederatedRecords,
    ) {
        let Some(parts) = records.parts.iter().map(RemotePartVersion::of).collect::<Option<Vec<_>>>() else { return };
        let validity = DraftValidity::Remote { parts, has_unreachable: !records.unreachable.is_empty() };
        self.store_entry(key.as_slice().into(), DnsCacheEntry::new(prepared, validity));
    }

    /// Returns the entry for `key`, after moving it to the young generation.
    fn promote(&mut self, key: &DnsCacheKey) -> Option<&mut DnsCacheEntry> {
        if !self.young.contains_key(key.as_slice()) {
            let (key, entry) = self.old.remove_entry(key.as_slice())?;
            self.store_entry(key, entry);
        }
        self.young.get_mut(key.as_slice())
    }

    fn store_entry(&mut self, key: Box<[u8]>, entry: DnsCacheEntry) {
        let bytes = key.len() + entry.memory_bytes();
        if self.young_bytes + bytes > self.bytes_max || self.young.len() >= GENERATION_ENTRIES_MAX {
            self.freeing = std::mem::replace(&mut self.old, std::mem::take(&mut self.young)).into_iter();
            self.young_bytes = 0;
        }
        self.freeing.by_ref().take(FREED_AT_ONCE).for_each(drop);
        self.young_bytes += bytes;
        let key_bytes = key.len();
        if let Some(replaced) = self.young.insert(key, entry) {
            self.young_bytes = self.young_bytes.saturating_sub(key_bytes + replaced.memory_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::dns::{DomainName, ResponseCode, Zone};
    use tribune_core::{Authority, DatacenterName};

    use super::*;

    #[test]
    fn cache_is_bounded_to_two_generations() {
        let mut cache = DnsAnswerCache::new(10 * ENTRY_BYTES);
        let prepared = PreparedAnswer::from_code(ResponseCode::NxDomain);
        for number in 0..1000_u16 {
            let key = DnsCacheKey::new(&number.to_be_bytes(), RecordType::A);
            cache.insert(&key, prepared.clone(), DraftDependencies::Topics(Vec::new()), Vec::new(), &State::default());
            assert!(cache.get(&key, &State::default()).is_some());
        }
        assert!(cache.young.len() + cache.old.len() + cache.freeing.len() <= 20);
    }

    #[test]
    fn a_busy_client_does_not_hide_another() {
        let validity = DraftValidity::Local { depends: DraftDependencies::Everything, valid_at: 0 };
        let mut entry = DnsCacheEntry::new(PreparedAnswer::from_code(ResponseCode::NoError), validity);
        let [busy, rare] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        let queries = [(busy, 1), (busy, 1), (rare, 1), (busy, 1), (busy, 2)];
        let reported = queries.map(|(client, now)| entry.count_question(client, now));
        assert_eq!(reported, [Some(1), None, Some(1), None, Some(3)]);
    }

    #[test]
    fn authority_change_invalidates_cache() {
        let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
        let mut cache = DnsAnswerCache::new(1 << 20);
        let key = DnsCacheKey::new(b"\x03web", RecordType::A);
        let prepared = PreparedAnswer::from_code(ResponseCode::NxDomain);
        for authority in [Authority::anonymous(), Authority::unrestricted(), Authority::anonymous()] {
            cache.use_config(&Arc::new(Config::new(zone.clone(), authority)));
            assert!(cache.get(&key, &State::default()).is_none());
            cache.insert(&key, prepared.clone(), DraftDependencies::Topics(Vec::new()), Vec::new(), &State::default());
            assert!(cache.get(&key, &State::default()).is_some());
        }
    }
}
