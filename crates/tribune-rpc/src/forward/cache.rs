//! The cache of responses from other nodes: freshness rules and eviction. Pure: time is an argument.
//!
//! An entry refreshed by a blocking query is as old as the last contact with its datacenter. Any other entry is as old
//! as its last fetch.
//!
//! The key consists of the datacenter, path, parameters, token hash and version, relevant headers and origin settings.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tokio::time::Instant;
use tribune_api::headers::CacheControl;

/// Maximum age of a cached response for clients that specify no `max-age`.
pub(crate) const DEFAULT_AGE_MAX: Duration = Duration::from_secs(10);
/// Maximum age that counts as current, given about one heartbeat per second.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(2);
/// Per-entry memory overhead, excluding headers and body.
const ENTRY_BYTES: usize = 1024;
/// Per-header memory overhead, excluding its text.
const HEADER_BYTES: usize = 160;

/// A fully buffered response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ForwardedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The index for the next blocking query.
    pub(crate) index: Option<u64>,
    /// Age of the response on arrival. The sender may have served it from a cache because no server was reachable.
    pub(crate) age: Duration,
    /// The server's name for the body, if it can be the base of a delta.
    pub(crate) digest: Option<HeaderValue>,
}

impl ForwardedResponse {
    /// Returns whether this is a transient error that carries no information about the resource.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    fn size(&self) -> usize {
        let header = |(name, value): (&HeaderName, &HeaderValue)| HEADER_BYTES + name.as_str().len() + value.len();
        let headers: usize = self.headers.iter().map(header).sum();
        ENTRY_BYTES + headers + self.body.len()
    }
}

/// A size-bounded cache of responses, keyed by request. It evicts from the datacenter that has the most bytes.
#[derive(Debug)]
pub(crate) struct ForwardCache {
    entries: HashMap<Arc<str>, ForwardCacheEntry>,
    datacenters: BTreeMap<String, DatacenterResponses>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
}

/// The part of the cache that one datacenter occupies. Never empty.
#[derive(Debug, Default)]
struct DatacenterResponses {
    /// Keys from least to most recently used.
    by_use: BTreeMap<u64, Arc<str>>,
    bytes: usize,
}

/// A cached response and its metadata.
#[derive(Debug)]
pub(crate) struct ForwardCacheEntry {
    response: Arc<ForwardedResponse>,
    /// The time at which it was last confirmed as current.
    confirmed_at: Instant,
    /// Whether a blocking query is open for it.
    is_live: bool,
    /// Whether a background task refreshes it.
    has_refresher: bool,
    last_use: Instant,
    use_number: u64,
    bytes: usize,
}

impl ForwardCacheEntry {
    fn age(&self, now: Instant, last_contact: Option<Instant>) -> Duration {
        let signs = last_contact.filter(|_| self.is_live);
        let confirmed = signs.map_or(self.confirmed_at, |last_contact| last_contact.max(self.confirmed_at));
        let age = self.response.age.saturating_add(now.saturating_duration_since(confirmed));
        if self.is_live && age <= CURRENT_AGE_MAX { Duration::ZERO } else { age }
    }
}

/// A cached response with its age.
pub(crate) type AgedResponse = (Arc<ForwardedResponse>, Duration);

impl ForwardCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::new(), datacenters: BTreeMap::new(), uses: 0, bytes: 0, bytes_max }
    }

    /// Returns the cached response if it is fresh enough for the client. Its age also depends on the last contact with
    /// its datacenter.
    pub(crate) fn get_fresh(
        &mut self,
        key: &str,
        control: &CacheControl,
        now: Instant,
        last_contact: Option<Instant>,
    ) -> Option<AgedResponse> {
        let accepted = match (control.must_revalidate, control.max_age) {
            (true, _) => Duration::ZERO,
            (false, max_age) => max_age.unwrap_or(DEFAULT_AGE_MAX),
        };
        self.get(key, accepted, now, last_contact)
    }

    /// Returns the cached response for use when a fetch fails. Its age must be within the client's `stale-if-error` or,
    /// if the client sets no age limit, within `age_max`.
    pub(crate) fn get_stale(
        &mut self,
        key: &str,
        control: &CacheControl,
        age_max: Duration,
        now: Instant,
        last_contact: Option<Instant>,
    ) -> Option<AgedResponse> {
        let is_strict = control.must_revalidate || control.max_age.is_some();
        let accepted = match control.stale_if_error {
            Some(max_age) => max_age,
            None if is_strict => return None,
            None => age_max,
        };
        self.get(key, accepted, now, last_contact)
    }

    /// Returns the most recent response under these keys that can be the base of a delta, whatever its age.
    pub(crate) fn delta_base(&self, keys: &[&str]) -> Option<Arc<ForwardedResponse>> {
        let entries = keys.iter().filter_map(|key| self.entries.get(*key));
        let newest = entries.filter(|entry| entry.response.digest.is_some()).max_by_key(|entry| entry.confirmed_at);
        newest.map(|entry| entry.response.clone())
    }

    fn get(&mut self, key: &str, accepted: Duration, now: Instant, contact: Option<Instant>) -> Option<AgedResponse> {
        let entry = self.mark_used(key, now)?;
        let age = entry.age(now, contact);
        (age <= accepted).then(|| (entry.response.clone(), age))
    }

    fn mark_used(&mut self, key: &str, now: Instant) -> Option<&ForwardCacheEntry> {
        let entry = self.entries.get_mut(key)?;
        self.uses += 1;
        if let Some(part) = self.datacenters.get_mut(datacenter_of(key))
            && let Some(name) = part.by_use.remove(&entry.use_number)
        {
            part.by_use.insert(self.uses, name);
        }
        entry.use_number = self.uses;
        entry.last_use = now;
        Some(entry)
    }

    /// Caches a response and marks it as used, unless a fresher one is cached.
    pub(crate) fn insert(&mut self, key: &Arc<str>, response: Arc<ForwardedResponse>, now: Instant) {
        if self.mark_used(key, now).is_none_or(|cached| response.age <= cached.age(now, None)) {
            self.store(key, response, now);
        }
    }

    /// Updates an existing entry without marking it as used.
    pub(crate) fn refresh(&mut self, key: &Arc<str>, response: Arc<ForwardedResponse>, now: Instant) {
        if self.entries.contains_key(key) {
            self.store(key, response, now);
        }
    }

    fn store(&mut self, key: &Arc<str>, response: Arc<ForwardedResponse>, now: Instant) {
        let bytes = response.size() + 2 * key.len();
        let old = self.remove(key);
        if bytes > self.bytes_max {
            return;
        }

        let entry = match old {
            Some(old) => ForwardCacheEntry { response, confirmed_at: now, bytes, ..old },
            None => {
                self.uses += 1;
                let is_live = false;
                let has_refresher = false;
                let use_number = self.uses;
                ForwardCacheEntry {
                    response,
                    confirmed_at: now,
                    is_live,
                    has_refresher,
                    last_use: now,
                    use_number,
                    bytes,
                }
            }
        };

        let part = self.datacenters.entry(datacenter_of(key).to_owned()).or_default();
        part.by_use.insert(entry.use_number, key.clone());
        part.bytes += bytes;
        self.bytes += bytes;
        self.entries.insert(key.clone(), entry);
        while self.bytes > self.bytes_max {
            let largest = self.datacenters.values().max_by_key(|part| part.bytes);
            let Some(oldest) = largest.and_then(|part| part.by_use.values().next().cloned()) else { break };
            self.remove(&oldest);
        }
    }

    /// Removes an entry.
    pub(crate) fn remove(&mut self, key: &str) -> Option<ForwardCacheEntry> {
        let gone = self.entries.remove(key)?;
        if let Some(part) = self.datacenters.get_mut(datacenter_of(key)) {
            part.by_use.remove(&gone.use_number);
            part.bytes -= gone.bytes;
            if part.by_use.is_empty() {
                self.datacenters.remove(datacenter_of(key));
            }
        }
        self.bytes -= gone.bytes;
        Some(gone)
    }

    /// Claims an entry for refreshing. Returns `false` if it is already claimed or cannot be refreshed.
    pub(crate) fn claim_refresh(&mut self, key: &str) -> bool {
        match self.entries.get_mut(key) {
            Some(entry) if !entry.has_refresher && entry.response.index.is_some() => {
                entry.has_refresher = true;
                true
            }
            _ => false,
        }
    }

    /// Returns the index for an entry's next blocking query. Returns `None` and ends refreshing if the entry is gone or
    /// has been unused for `idle_max`.
    pub(crate) fn next_index(&mut self, key: &str, idle_max: Duration, now: Instant) -> Option<u64> {
        let entry = self.entries.get_mut(key)?;
        let index = entry.response.index.filter(|_| now.saturating_duration_since(entry.last_use) <= idle_max);
        if index.is_none() {
            entry.is_live = false;
            entry.has_refresher = false;
        }
        index
    }

    /// Records whether the entry's blocking query is open or has failed.
    pub(crate) fn set_live(&mut self, key: &str, is_live: bool, last_contact: Option<Instant>) {
        if let Some(entry) = self.entries.get_mut(key) {
            if entry.is_live && !is_live {
                entry.confirmed_at = entry.confirmed_at.max(last_contact.unwrap_or(entry.confirmed_at));
            }
            entry.is_live = is_live;
        }
    }

    /// Returns the number of entries and their size in bytes.
    #[cfg(test)]
    pub(crate) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }
}

/// Returns the datacenter of a key, which is its first line.
fn datacenter_of(key: &str) -> &str {
    key.split_once('\n').map_or("", |(datacenter, _)| datacenter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response_with(body: &'static str) -> Arc<ForwardedResponse> {
        let body = Bytes::from_static(body.as_bytes());
        Arc::new(ForwardedResponse {
            status: StatusCode::OK,
            headers: HeaderMap::new(),
            body,
            index: Some(7),
            age: Duration::ZERO,
            digest: None,
        })
    }

    fn control(header: &str) -> CacheControl {
        CacheControl::parse(header).unwrap()
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn fresh_lookup_honors_cache_control() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&"k".into(), response_with("a"), start);
        let mut age = |header: &str, seconds: u64| {
            let found = cache.get_fresh("k", &control(header), start + secs(seconds), None);
            found.map(|(_, age)| age.as_secs())
        };
        assert_eq!(age("", 0), Some(0));
        assert_eq!(age("", 10), Some(10));
        assert_eq!(age("", 11), None);
        assert_eq!(age("max-age=60", 60), Some(60));
        assert_eq!(age("max-age=60", 61), None);
        assert_eq!(age("max-age=0", 1), None);
        assert_eq!(age("must-revalidate", 1), None);
        assert_eq!(age("max-age=60, must-revalidate", 1), None);
    }

    #[test]
    fn stale_lookup_honors_stale_if_error() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&"k".into(), response_with("a"), start);
        let mut age = |header: &str, seconds: u64| {
            let now = start + secs(seconds);
            let found = cache.get_stale("k", &control(header), secs(600), now, None);
            found.map(|(_, age)| age.as_secs())
        };
        assert_eq!(age("", 600), Some(600));
        assert_eq!(age("", 601), None);
        assert_eq!(age("max-age=5", 6), None);
        assert_eq!(age("must-revalidate", 6), None);
        assert_eq!(age("max-age=5, stale-if-error=30", 30), Some(30));
        assert_eq!(age("max-age=5, stale-if-error=30", 31), None);
        assert_eq!(age("stale-if-error=5000", 4000), Some(4000));
    }

    #[test]
    fn aged_response_keeps_age_and_does_not_replace_newer_one() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        let aged = |body, seconds| Arc::new(ForwardedResponse { age: secs(seconds), ..(*response_with(body)).clone() });
        cache.insert(&"k".into(), aged("old", 30), start);
        let found = |cache: &mut ForwardCache, seconds| {
            let found = cache.get_stale("k", &control(""), secs(600), start + secs(seconds), None);
            found.map(|(response, age)| (response.body.clone(), age.as_secs())).unwrap()
        };
        assert_eq!(found(&mut cache, 5), ("old".into(), 35));
        cache.insert(&"k".into(), aged("older", 36), start + secs(5));
        assert_eq!(found(&mut cache, 5), ("old".into(), 35));
        cache.insert(&"k".into(), aged("younger", 34), start + secs(5));
        assert_eq!(found(&mut cache, 6), ("younger".into(), 35));
    }

    #[test]
    fn live_entry_ages_from_last_contact() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&"k".into(), response_with("a"), start);
        assert!(cache.claim_refresh("k"));
        assert!(!cache.claim_refresh("k"), "one task is enough");
        cache.set_live("k", true, None);
        let strict = control("must-revalidate");
        let last_contact = Some(start + secs(99));
        assert!(matches!(cache.get_fresh("k", &strict, start + secs(100), last_contact), Some((_, Duration::ZERO))));
        let found = cache.get_fresh("k", &control("max-age=60"), start + secs(109), last_contact).unwrap();
        assert_eq!(found.1, secs(10));
        cache.set_live("k", false, last_contact);
        let found = cache.get_fresh("k", &control("max-age=60"), start + secs(119), Some(start + secs(119))).unwrap();
        assert_eq!(found.1, secs(20), "later contact does not confirm the entry");
    }

    #[test]
    fn least_recently_used_entry_is_evicted() {
        let now = Instant::now();
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for key in ["a", "b", "c"] {
            cache.insert(&key.into(), response_with("x"), now);
        }

        cache.get_fresh("a", &control(""), now, None).unwrap();
        cache.insert(&"d".into(), response_with("x"), now);
        let held = |cache: &mut ForwardCache, key: &str| cache.get_fresh(key, &control(""), now, None).is_some();
        assert!(held(&mut cache, "a") && !held(&mut cache, "b") && held(&mut cache, "c") && held(&mut cache, "d"));

        let large = ForwardedResponse { body: Bytes::from(vec![0; 4 * ENTRY_BYTES]), ..(*response_with("")).clone() };
        cache.insert(&"e".into(), Arc::new(large), now);
        assert!(!held(&mut cache, "e"));
        let (entries, bytes) = cache.size();
        assert_eq!((entries, cache.datacenters[""].by_use.len()), (3, 3));
        assert!(bytes <= cache.bytes_max);
    }

    #[test]
    fn refresh_does_not_count_as_use() {
        let now = Instant::now();
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for key in ["unused", "used", "late"] {
            cache.insert(&key.into(), response_with("x"), now);
        }
        cache.get_fresh("used", &control(""), now, None).unwrap();
        cache.refresh(&"unused".into(), response_with("y"), now);
        cache.insert(&"new".into(), response_with("x"), now);
        let held = |key: &str| cache.entries.contains_key(key);
        assert!(!held("unused") && held("used") && held("late") && held("new"));
        cache.refresh(&"unused".into(), response_with("z"), now);
        assert_eq!(
            (cache.entries.len(), cache.datacenters[""].by_use.len()),
            (3, 3),
            "a refresh does not restore an evicted entry"
        );
    }

    #[test]
    fn refresh_stops_for_idle_entry() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&"k".into(), response_with("a"), start);
        assert!(cache.claim_refresh("k"));
        assert_eq!(cache.next_index("k", secs(60), start + secs(60)), Some(7));
        assert_eq!(cache.next_index("k", secs(60), start + secs(61)), None);
        assert!(cache.claim_refresh("k"), "the refresh can be claimed again");
    }

    #[test]
    fn a_large_datacenter_evicts_its_own_responses() {
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for key in ["dc2\na", "edge\na", "edge\nb", "edge\nc"] {
            cache.insert(&key.into(), response_with("x"), Instant::now());
        }
        assert!(cache.entries.contains_key("dc2\na") && !cache.entries.contains_key("edge\na"));
    }
}
