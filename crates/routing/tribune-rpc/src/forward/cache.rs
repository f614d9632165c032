//! The cache of responses from other nodes: freshness rules and eviction. Pure: time is an argument.
//!
//! An entry refreshed by a blocking query is as old as the last contact with its datacenter. Any other entry is as old
//! as its last fetch. What may replace an entry, and when it is served in an outage, follows
//! [the rule for every cache](tribune_core::cache_rule).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::delta::DeltaBase;
use tribune_api::headers::{CacheControl, read_staleness};
use tribune_core::DatacenterName;

use crate::forward::buffered_response::ForwardedResponse;
use crate::forward::response_key::ForwardCacheKey;

/// Maximum age of a cached response for clients that specify no `max-age`.
pub(crate) const DEFAULT_AGE_MAX: Duration = Duration::from_secs(10);
/// Maximum age that counts as current, given about one heartbeat per second.
pub(super) const CURRENT_AGE_MAX: Duration = Duration::from_secs(2);
/// Per-entry memory overhead, excluding headers and body.
const ENTRY_BYTES: usize = 1024;

/// A size-bounded cache of responses, keyed by request. It evicts from the datacenter that has the most bytes.
pub(crate) struct ForwardCache {
    entries: HashMap<ForwardCacheKey, ForwardCacheEntry>,
    groups: BTreeMap<DatacenterName, GroupResponses>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
}

/// The part of the cache that one datacenter occupies. Never empty.
#[derive(Default)]
struct GroupResponses {
    /// Keys from least to most recently used.
    by_use: BTreeMap<u64, ForwardCacheKey>,
    bytes: usize,
}

/// A cached response and its metadata.
#[derive(Debug)]
pub(crate) struct ForwardCacheEntry {
    response: Arc<ForwardedResponse>,
    /// The time at which it was last confirmed as current.
    confirmed_at: Instant,
    /// The time until which the servers had nothing newer to offer. Unlike a confirmation, this does not reduce the
    /// age: they may have been behind themselves.
    verified_at: Instant,
    /// How far the data may then have been behind the leader.
    lag: Duration,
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
        let confirmed = match last_contact {
            // The open query would have reported a change, so each contact confirms the entry.
            Some(last_contact) if self.is_live => last_contact.max(self.confirmed_at),
            _ => self.confirmed_at,
        };
        let age = self.response.age.saturating_add(now.saturating_duration_since(confirmed));
        if self.is_live && age <= CURRENT_AGE_MAX { Duration::ZERO } else { age }
    }
}

/// A cached response with its age.
pub(crate) type AgedResponse = (Arc<ForwardedResponse>, Duration);

impl ForwardCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::default(), groups: BTreeMap::new(), uses: 0, bytes: 0, bytes_max }
    }

    /// Returns the cached response if it is fresh enough for the client. Its age also depends on the last contact with
    /// its datacenter.
    pub(crate) fn get_fresh(
        &mut self,
        key: &ForwardCacheKey,
        control: &CacheControl,
        now: Instant,
        last_contact: Option<Instant>,
    ) -> Option<AgedResponse> {
        let accepted =
            if control.must_revalidate { Duration::ZERO } else { control.max_age.unwrap_or(DEFAULT_AGE_MAX) };
        self.get(key, accepted, now, last_contact)
    }

    /// Returns the cached response for use when a fetch fails. Its age must be within the client's `stale-if-error` or,
    /// if the client sets no age limit, within `age_max`.
    pub(crate) fn get_stale(
        &mut self,
        key: &ForwardCacheKey,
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

    /// Returns the age of an entry without marking it as used.
    pub(crate) fn age(&self, key: &ForwardCacheKey, now: Instant, last_contact: Option<Instant>) -> Option<Duration> {
        Some(self.entries.get(key)?.age(now, last_contact))
    }

    /// Explains why an entry has an age.
    pub(crate) fn stale_reason(&self, key: &ForwardCacheKey) -> Option<&'static str> {
        let entry = self.entries.get(key)?;
        Some(if !entry.response.age.is_zero() {
            "the server that sent it had only stale data"
        } else if entry.is_live {
            "the servers have stopped responding"
        } else if entry.has_refresher {
            "the query that refreshes it has failed or is incomplete"
        } else {
            "it is not refreshed in the background"
        })
    }

    /// Returns for how long the servers may have had newer data than an entry when contact with them ended.
    pub(crate) fn unverified_for(&self, key: &ForwardCacheKey, contact_end: Instant) -> Option<Duration> {
        let entry = self.entries.get(key)?;
        if entry.has_refresher {
            return Some(Duration::ZERO);
        }
        Some(contact_end.saturating_duration_since(entry.verified_at.max(entry.confirmed_at)))
    }

    /// Returns how far an entry may have been behind the leader when it was last verified.
    pub(crate) fn lag(&self, key: &ForwardCacheKey) -> Option<Duration> {
        Some(self.entries.get(key)?.lag)
    }

    /// Records that a server has responded, but knows less than an entry.
    pub(crate) fn note_nothing_newer(&mut self, key: &ForwardCacheKey, now: Instant) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.lag = entry.lag.saturating_add(now.saturating_duration_since(entry.verified_at));
            entry.verified_at = now;
        }
    }

    /// Records that a client's blocking query has waited at `index` from `sent` until contact ended. It would have
    /// reported a change, so that time does not count as unverified.
    pub(crate) fn note_watch(&mut self, key: &ForwardCacheKey, index: u64, sent: Instant, contact_end: Instant) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.response.index == Some(index)
        {
            // The time before it still counts, because the query may never have reached a server.
            entry.verified_at += contact_end.saturating_duration_since(sent.max(entry.verified_at));
        }
    }

    /// Returns the cached response as the base of a delta, whatever its age.
    pub(crate) fn delta_base(&self, key: &ForwardCacheKey) -> Option<Arc<DeltaBase>> {
        self.entries.get(key)?.response.to_delta_base().map(Arc::new)
    }

    /// Returns when the cached response has arrived.
    pub(crate) fn received_at(&self, key: &ForwardCacheKey) -> Option<Instant> {
        Some(self.entries.get(key)?.response.received_at)
    }

    fn get(
        &mut self,
        key: &ForwardCacheKey,
        accepted: Duration,
        now: Instant,
        contact: Option<Instant>,
    ) -> Option<AgedResponse> {
        let entry = self.mark_used(key, now)?;
        let age = entry.age(now, contact);
        if age > accepted {
            return None;
        }
        Some((entry.response.clone(), age))
    }

    fn mark_used(&mut self, key: &ForwardCacheKey, now: Instant) -> Option<&ForwardCacheEntry> {
        let entry = self.entries.get_mut(key)?;
        self.uses += 1;
        if let Some(group) = self.groups.get_mut(key.datacenter())
            && let Some(name) = group.by_use.remove(&entry.use_number)
        {
            group.by_use.insert(self.uses, name);
        }
        entry.use_number = self.uses;
        entry.last_use = now;
        Some(entry)
    }

    /// Like [`Self::refresh`], but creates the entry if necessary, and marks it as used.
    pub(crate) fn insert(
        &mut self,
        key: &ForwardCacheKey,
        response: Arc<ForwardedResponse>,
        now: Instant,
    ) -> Option<Arc<ForwardedResponse>> {
        if self.mark_used(key, now).is_some() {
            return self.refresh(key, response, now);
        }
        self.store(key, response, now);
        None
    }

    /// Updates an existing entry, unless that would make it older. If the response is from a server that lags, returns
    /// the one that clients get instead.
    pub(crate) fn refresh(
        &mut self,
        key: &ForwardCacheKey,
        response: Arc<ForwardedResponse>,
        now: Instant,
    ) -> Option<Arc<ForwardedResponse>> {
        let entry = self.entries.get_mut(key)?;
        let known_lag = entry.lag.saturating_add(now.saturating_duration_since(entry.verified_at));
        entry.verified_at = now;
        if let Some(kept) = response.fill_gap_with(&entry.response) {
            debug!("keeping a cached response because the server has no copy of its datacenters");
            entry.lag = known_lag;
            return Some(Arc::new(kept));
        }
        if response.is_older_than(&entry.response) {
            debug!(cached = entry.response.index, received = response.index, "keeping a newer cached response");
            return if response.may_lag { Some(Arc::new(entry.response.in_place_of(&response))) } else { None };
        }
        entry.lag = read_staleness(&response.headers);
        if response.body == entry.response.body {
            // A server that has restarted may not know for how long its data has been current.
            entry.lag = entry.lag.min(known_lag);
        }
        // This node may have confirmed the same data more recently than the server that has sent it now.
        let adds_only_age = entry.age(now, None) < response.age
            && response.index == entry.response.index
            && response.body == entry.response.body;
        if !adds_only_age {
            self.store(key, response, now);
        }
        None
    }

    fn store(&mut self, key: &ForwardCacheKey, response: Arc<ForwardedResponse>, now: Instant) {
        let bytes = ENTRY_BYTES + response.size() + 2 * key.bytes();
        // The old response is outdated even if the new one is too large to replace it.
        let old = self.remove(key);
        if bytes > self.bytes_max {
            return;
        }

        let entry = match old {
            Some(old) => ForwardCacheEntry { response, confirmed_at: now, bytes, ..old },
            None => {
                self.uses += 1;
                ForwardCacheEntry {
                    lag: read_staleness(&response.headers),
                    response,
                    confirmed_at: now,
                    verified_at: now,
                    is_live: false,
                    has_refresher: false,
                    last_use: now,
                    use_number: self.uses,
                    bytes,
                }
            }
        };

        let group = self.groups.entry(key.datacenter().clone()).or_default();
        group.by_use.insert(entry.use_number, key.clone());
        group.bytes += bytes;
        self.bytes += bytes;
        self.entries.insert(key.clone(), entry);
        self.make_room();
    }

    /// Evicts the least recently used responses of the largest group until the limit holds.
    fn make_room(&mut self) {
        while self.bytes > self.bytes_max {
            let largest = self.groups.values().max_by_key(|group| group.bytes);
            let Some(oldest) = largest.and_then(|group| group.by_use.values().next().cloned()) else { break };
            self.remove(&oldest);
        }
    }

    /// Removes an entry.
    pub(crate) fn remove(&mut self, key: &ForwardCacheKey) -> Option<ForwardCacheEntry> {
        let gone = self.entries.remove(key)?;
        if let Some(group) = self.groups.get_mut(key.datacenter()) {
            group.by_use.remove(&gone.use_number);
            group.bytes -= gone.bytes;
            if group.by_use.is_empty() {
                self.groups.remove(key.datacenter());
            }
        }
        self.bytes -= gone.bytes;
        Some(gone)
    }

    /// Claims an entry for refreshing. Returns `false` if it is already claimed or cannot be refreshed.
    pub(crate) fn claim_refresh(&mut self, key: &ForwardCacheKey) -> bool {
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
    pub(crate) fn next_index(&mut self, key: &ForwardCacheKey, idle_max: Duration, now: Instant) -> Option<u64> {
        let entry = self.entries.get_mut(key)?;
        let is_idle = now.saturating_duration_since(entry.last_use) > idle_max;
        if is_idle || entry.response.index.is_none() {
            entry.is_live = false;
            entry.has_refresher = false;
            return None;
        }
        entry.response.index
    }

    /// Records whether the entry's blocking query is open or has failed.
    pub(crate) fn set_live(&mut self, key: &ForwardCacheKey, is_live: bool, last_contact: Option<Instant>) {
        if let Some(entry) = self.entries.get_mut(key) {
            // Contacts count only while the query is open, so keep the last one that did.
            if entry.is_live
                && !is_live
                && let Some(last_contact) = last_contact
            {
                entry.confirmed_at = entry.confirmed_at.max(last_contact);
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{HeaderMap, StatusCode};
    use tribune_core::Index;
    use tribune_core::cache_rule::DataPosition;

    use super::*;
    use crate::forward::response_key::tests::key_in;

    fn key(name: &str) -> ForwardCacheKey {
        key_in("dc1", name)
    }

    fn response_with(body: &'static str) -> Arc<ForwardedResponse> {
        let body = Bytes::from_static(body.as_bytes());
        Arc::new(ForwardedResponse {
            status: StatusCode::OK,
            headers: HeaderMap::new(),
            body,
            index: Some(7),
            age: Duration::ZERO,
            digest: None,
            position: Some(DataPosition::of_index(Index(7))),
            may_lag: true,
            is_leaderless: false,
            is_rebuilt: false,
            copy_gap: None,
            sources: None,
            requested_at: Instant::now(),
            received_at: Instant::now(),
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
        cache.insert(&key("k"), response_with("a"), start);
        let mut age = |header: &str, seconds: u64| {
            let found = cache.get_fresh(&key("k"), &control(header), start + secs(seconds), None);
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
        cache.insert(&key("k"), response_with("a"), start);
        let mut age = |header: &str, seconds: u64| {
            let now = start + secs(seconds);
            let found = cache.get_stale(&key("k"), &control(header), secs(600), now, None);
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
        cache.insert(&key("k"), aged("old", 30), start);
        let found = |cache: &mut ForwardCache, seconds| {
            let found = cache.get_stale(&key("k"), &control(""), secs(600), start + secs(seconds), None);
            found.map(|(response, age)| (response.body.clone(), age.as_secs())).unwrap()
        };
        assert_eq!(found(&mut cache, 5), ("old".into(), 35));
        let position = Some(DataPosition::of_index(Index(6)));
        let older = ForwardedResponse { position, ..(*aged("older", 36)).clone() };
        assert_eq!(cache.insert(&key("k"), Arc::new(older), start + secs(5)).unwrap().body, "old");
        cache.insert(&key("k"), aged("old", 36), start + secs(5));
        assert_eq!(found(&mut cache, 5), ("old".into(), 35));
        cache.insert(&key("k"), aged("younger", 34), start + secs(5));
        assert_eq!(found(&mut cache, 6), ("younger".into(), 35));
        // A failover can move on to the stale records of another datacenter.
        cache.insert(&key("k"), aged("elsewhere", 90), start + secs(6));
        assert_eq!(found(&mut cache, 6), ("elsewhere".into(), 90));
    }

    #[test]
    fn live_entry_ages_from_last_contact() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&key("k"), response_with("a"), start);
        assert!(cache.claim_refresh(&key("k")));
        assert!(!cache.claim_refresh(&key("k")), "one task is enough");
        cache.set_live(&key("k"), true, None);
        let strict = control("must-revalidate");
        let last_contact = Some(start + secs(99));
        assert!(matches!(
            cache.get_fresh(&key("k"), &strict, start + secs(100), last_contact),
            Some((_, Duration::ZERO))
        ));
        let found = cache.get_fresh(&key("k"), &control("max-age=60"), start + secs(109), last_contact).unwrap();
        assert_eq!(found.1, secs(10));
        cache.set_live(&key("k"), false, last_contact);
        let found =
            cache.get_fresh(&key("k"), &control("max-age=60"), start + secs(119), Some(start + secs(119))).unwrap();
        assert_eq!(found.1, secs(20), "later contact does not confirm the entry");
    }

    #[test]
    fn least_recently_used_entry_is_evicted() {
        let now = Instant::now();
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for name in ["a", "b", "c"] {
            cache.insert(&key(name), response_with("x"), now);
        }

        cache.get_fresh(&key("a"), &control(""), now, None).unwrap();
        cache.insert(&key("d"), response_with("x"), now);
        let held =
            |cache: &mut ForwardCache, name: &str| cache.get_fresh(&key(name), &control(""), now, None).is_some();
        assert!(held(&mut cache, "a") && !held(&mut cache, "b") && held(&mut cache, "c") && held(&mut cache, "d"));

        let large = ForwardedResponse { body: Bytes::from(vec![0; 4 * ENTRY_BYTES]), ..(*response_with("")).clone() };
        cache.insert(&key("e"), Arc::new(large), now);
        assert!(!held(&mut cache, "e"));
        let (entries, bytes) = cache.size();
        assert_eq!((entries, cache.groups[key("").datacenter()].by_use.len()), (3, 3));
        assert!(bytes <= cache.bytes_max);
    }

    #[test]
    fn refresh_does_not_count_as_use() {
        let now = Instant::now();
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for name in ["unused", "used", "late"] {
            cache.insert(&key(name), response_with("x"), now);
        }
        cache.get_fresh(&key("used"), &control(""), now, None).unwrap();
        cache.refresh(&key("unused"), response_with("y"), now);
        cache.insert(&key("new"), response_with("x"), now);
        let held = |name: &str| cache.entries.contains_key(&key(name));
        assert!(!held("unused") && held("used") && held("late") && held("new"));
        cache.refresh(&key("unused"), response_with("z"), now);
        assert_eq!(
            (cache.entries.len(), cache.groups[key("").datacenter()].by_use.len()),
            (3, 3),
            "a refresh does not restore an evicted entry"
        );
    }

    #[test]
    fn refresh_stops_for_idle_entry() {
        let start = Instant::now();
        let mut cache = ForwardCache::new(1 << 20);
        cache.insert(&key("k"), response_with("a"), start);
        assert!(cache.claim_refresh(&key("k")));
        assert_eq!(cache.next_index(&key("k"), secs(60), start + secs(60)), Some(7));
        assert_eq!(cache.next_index(&key("k"), secs(60), start + secs(61)), None);
        assert!(cache.claim_refresh(&key("k")), "the refresh can be claimed again");
    }

    #[test]
    fn a_large_datacenter_evicts_its_own_responses() {
        let mut cache = ForwardCache::new(3 * ENTRY_BYTES + 100);
        for (datacenter, name) in [("dc2", "a"), ("edge", "a"), ("edge", "b"), ("edge", "c")] {
            cache.insert(&key_in(datacenter, name), response_with("x"), Instant::now());
        }
        assert!(cache.entries.contains_key(&key_in("dc2", "a")) && !cache.entries.contains_key(&key_in("edge", "a")));
    }
}
