//! The entries of the catalog cache: their age, their use and their eviction. Time is an argument.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_core::federation::FederatedRecords;

use super::CatalogCacheConfig;
use super::entry::{CachedContent, REMOTE_FOLLOW_MAX, SliceKey};
use crate::forward::cache_refresher::QUERY_WAIT;

/// Time without confirmation after which an entry is stale and the remote side is presumed unreachable.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(40);

/// The lowest limit on staleness that is enforced. A server counts as current for as long, and a lower one would cause
/// constant calls.
const MAX_STALE_MIN: Duration = Duration::from_secs(5);

/// Maximum length of a remembered error. Another node chooses the text, and it is not counted as part of the entry.
const FAILURE_CHARS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct SliceTable {
    config: CatalogCacheConfig,
    entries: HashMap<SliceKey, SliceTableEntry>,
    bytes: usize,
    /// The staleness that the readers accept.
    max_stale: Duration,
    /// The age up to which an entry is served without confirmation.
    served_max: Duration,
}

#[derive(Debug)]
struct SliceTableEntry {
    content: CachedContent,
    confirmed_at: Instant,
    /// The limit at that time, from which the pending refresh has its wait. A reload may have lowered it since.
    max_stale: Duration,
    /// The error of the last refresh, if it failed.
    failure: Option<String>,
    /// Whether it is no longer refreshed, and so is not served before a server has been asked.
    is_paused: bool,
    last_use: Instant,
    /// The refresh task. It is aborted, along with its blocking query, when the entry is removed.
    follower: AbortHandle,
}

/// What the refresh task of an entry does next.
pub(super) enum NextRefresh {
    /// Fetches the changes to this version.
    Fetch(Box<CachedContent>),
    /// Waits for this time. The entry is kept as the base for its next use, and for an outage.
    Pause(Duration),
    Stop,
}

/// The reason why the table cannot serve a key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SliceMiss {
    #[error("they are not cached")]
    Absent,
    #[error("the cached ones are no longer refreshed")]
    Paused,
    #[error("the cached ones have not been confirmed for {0:?}")]
    Unconfirmed(Duration),
}

impl SliceTableEntry {
    /// Returns whether the entry may have missed a change.
    fn is_unconfirmed(&self, now: Instant) -> bool {
        self.failure.is_some() || now.saturating_duration_since(self.confirmed_at) > self.max_stale.min(UNCONFIRMED_MAX)
    }
}

impl SliceTable {
    pub(super) fn new(config: CatalogCacheConfig) -> Self {
        Self { served_max: config.stale_max, config, entries: HashMap::new(), bytes: 0, max_stale: Duration::MAX }
    }

    pub(super) fn set_max_stale(&mut self, max_stale: Option<Duration>) {
        self.max_stale = max_stale.unwrap_or(Duration::MAX).max(MAX_STALE_MIN);
        // The readers apply a lower limit themselves.
        self.served_max = max_stale.unwrap_or_default().max(self.config.stale_max);
    }

    /// Returns how long a refresh may block. Only its response tells that the server has lost its leader.
    pub(super) fn refresh_wait(&self) -> Duration {
        QUERY_WAIT.min(self.max_stale / 2)
    }

    /// Returns the number of entries and their size in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    pub(super) fn remove(&mut self, key: &SliceKey) {
        if let Some(gone) = self.entries.remove(key) {
            gone.follower.abort();
            self.bytes -= gone.content.bytes();
        }
    }

    /// Evicts least recently used entries until the limits hold. Per-client entries go first, because a client chooses
    /// its address and must not be able to evict those that others need during an outage. Names that do not exist go
    /// next, for the same reason. Among the rest, the datacenter that uses most of the exceeded limit loses one.
    fn make_room(&mut self) {
        while self.bytes > self.config.bytes_max || self.entries.len() > self.config.entries_max {
            let counts_bytes = self.bytes > self.config.bytes_max;
            let mut usage: HashMap<&str, usize> = HashMap::new();
            for (key, entry) in &self.entries {
                *usage.entry(key.owner()).or_default() += if counts_bytes { entry.content.bytes() } else { 1 };
            }
            let oldest = self.entries.iter().min_by_key(|(key, entry)| {
                (key.is_shared(), entry.content.has_nodes(), Reverse(usage.get(key.owner()).copied()), entry.last_use)
            });
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else { break };
            self.remove(&oldest);
        }
    }

    pub(super) fn insert(&mut self, key: SliceKey, content: CachedContent, follower: AbortHandle, now: Instant) {
        self.remove(&key);
        self.bytes += content.bytes();
        let entry = SliceTableEntry {
            content,
            confirmed_at: now,
            max_stale: self.max_stale,
            failure: None,
            is_paused: false,
            last_use: now,
            follower,
        };
        self.entries.insert(key, entry);
        self.make_room();
    }

    pub(super) fn update(&mut self, key: &SliceKey, content: CachedContent, now: Instant) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.confirmed_at = now;
        entry.max_stale = self.max_stale;
        entry.failure = None;
        self.bytes = self.bytes - entry.content.bytes() + content.bytes();
        entry.content = content;
        self.make_room();
    }

    /// Serves an entry as stale, because its refresh has failed.
    pub(super) fn mark_lost(&mut self, key: &SliceKey, error: &CallError) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.failure = Some(remembered(error));
        }
    }

    /// Returns the most recently confirmed of the caller's entries that have the node of `key`. The node's own entry
    /// counts even without it, so that an older one does not bring back a node that was removed.
    pub(super) fn newest_with_node(&self, key: &SliceKey, now: Instant) -> Option<SliceKey> {
        let mut candidates = Vec::new();
        for (other, entry) in &self.entries {
            // A result that is sorted for one client has a placeholder node with that client's address.
            if other.authority != key.authority || !other.is_shared() {
                continue;
            }
            if let Some(part) = entry.content.parts().iter().find(|part| other == key || key.has_node_in(part)) {
                let age = now.saturating_duration_since(entry.confirmed_at);
                candidates.push((age.saturating_add(part.age.unwrap_or_default()), other));
            }
        }
        candidates.into_iter().min_by_key(|(age, _)| *age).map(|(_, newest)| newest.clone())
    }

    /// Returns the content of a paused entry.
    pub(super) fn paused(&self, key: &SliceKey) -> Option<CachedContent> {
        let entry = self.entries.get(key)?;
        if entry.is_paused { Some(entry.content.clone()) } else { None }
    }

    /// Serves a paused entry as stale until the task that `follow` starts has refreshed it.
    pub(super) fn resume_as_lost(&mut self, key: &SliceKey, error: &CallError, follow: impl FnOnce() -> AbortHandle) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.is_paused
        {
            // The old task sleeps until the entry expires.
            entry.follower.abort();
            entry.follower = follow();
            entry.is_paused = false;
            entry.failure = Some(remembered(error));
        }
    }

    /// Decides whether an entry is still refreshed, and removes it if it is idle.
    pub(super) fn next_refresh(&mut self, key: &SliceKey, now: Instant) -> NextRefresh {
        let Some(entry) = self.entries.get_mut(key) else { return NextRefresh::Stop };
        let idle = now.saturating_duration_since(entry.last_use);
        // During an outage, an entry that is dropped cannot be fetched again.
        let is_irreplaceable = entry.failure.is_some()
            && !entry.is_paused
            && now.saturating_duration_since(entry.confirmed_at) < self.served_max;
        if idle >= self.config.idle_max && !is_irreplaceable {
            self.remove(key);
            return NextRefresh::Stop;
        }
        // An entry that is lost causes no traffic on the WAN, and each use of a paused one would wait for a server.
        if key.is_remote_name() && idle >= REMOTE_FOLLOW_MAX && entry.failure.is_none() {
            entry.is_paused = true;
        }
        if entry.is_paused {
            return NextRefresh::Pause(self.config.idle_max - idle);
        }
        NextRefresh::Fetch(Box::new(entry.content.clone()))
    }

    /// Marks an entry as used and returns its records, unless they are too old to be served.
    pub(super) fn peek(&mut self, key: &SliceKey, now: Instant) -> Result<FederatedRecords, SliceMiss> {
        let entry = self.entries.get_mut(key).ok_or(SliceMiss::Absent)?;
        entry.last_use = now;
        if entry.is_paused {
            return Err(SliceMiss::Paused);
        }
        let age = now.saturating_duration_since(entry.confirmed_at);
        let is_unconfirmed = entry.is_unconfirmed(now);
        let mut records = entry.content.records();
        // A result without parts has no age, so it would be taken for a current denial.
        if is_unconfirmed && (age >= self.served_max || records.parts.is_empty()) {
            return Err(SliceMiss::Unconfirmed(age));
        }
        for part in &mut records.parts {
            // The server may have used stale records itself.
            if is_unconfirmed || part.age.is_some() {
                part.age = Some(age.saturating_add(part.age.unwrap_or_default()));
                metrics::counter!("tribune.wan.stale_slices").increment(1);
            }
        }
        Ok(records)
    }

    /// Returns how far an entry may be behind the leader's state: zero while a current server refreshes it.
    pub(super) fn staleness(&self, key: &SliceKey, now: Instant) -> Duration {
        let Some(entry) = self.entries.get(key) else { return Duration::MAX };
        let age = now.saturating_duration_since(entry.confirmed_at);
        let behind = entry.content.staleness();
        if behind.is_zero() && !entry.is_unconfirmed(now) {
            return Duration::ZERO;
        }
        behind.saturating_add(age)
    }

    /// Explains why the records of an entry have an age.
    pub(super) fn stale_reason(&self, key: &SliceKey, now: Instant) -> String {
        match self.entries.get(key) {
            Some(SliceTableEntry { failure: Some(error), .. }) => {
                format!("the last refresh failed: {error}")
            }
            Some(entry) if entry.is_unconfirmed(now) => "the last refresh has not returned".to_owned(),
            _ => "the server could not confirm them with their datacenter".to_owned(),
        }
    }
}

fn remembered(error: &CallError) -> String {
    error.reason().chars().take(FAILURE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use tribune_core::lookup::{Lookup, LookupScope, LookupSubject};
    use tribune_core::prepared_query::QueryOrigin;
    use tribune_core::{Authority, DatacenterName, FoldedName, Topic};

    use super::*;
    use crate::catalog_cache::entry::tests::empty_slice;

    fn insert(table: &mut SliceTable, key: SliceKey, now: &mut Instant) {
        *now += Duration::from_millis(1);
        let content = empty_slice(&key.datacenter);
        table.insert(key, content, tokio::spawn(async {}).abort_handle(), *now);
    }

    #[tokio::test]
    async fn slices_of_single_clients_do_not_evict_shared_ones() {
        let mut table = SliceTable::new(CatalogCacheConfig { entries_max: 3, ..CatalogCacheConfig::default() });
        let datacenter = DatacenterName::new("dc1").unwrap();
        let shared = SliceKey::of_topic(&datacenter, &Topic::Nodes, &Authority::Anonymous);
        let of_client = |last: u8| {
            let origin = QueryOrigin { node: None, client: Some([10, 0, 0, last].into()) };
            let lookup = Lookup::new(LookupSubject::Query(FoldedName::new("near"), origin), LookupScope::Default);
            SliceKey::of_lookup(datacenter.clone(), lookup, &Authority::Anonymous)
        };

        let mut now = Instant::now();
        for key in [shared.clone()].into_iter().chain((0..10).map(of_client)) {
            insert(&mut table, key, &mut now);
        }
        assert!(table.peek(&shared, now).is_ok());
        assert!(table.peek(&of_client(9), now).is_ok() && table.peek(&of_client(0), now).is_err());
    }

    #[tokio::test]
    async fn a_stale_entry_reports_the_error_of_its_last_refresh() {
        let mut table = SliceTable::new(CatalogCacheConfig::default());
        let key = SliceKey::of_topic(&DatacenterName::new("dc1").unwrap(), &Topic::Nodes, &Authority::Anonymous);
        let mut now = Instant::now();
        insert(&mut table, key.clone(), &mut now);

        table.mark_lost(&key, &CallError::NotSent("no servers".to_owned()));
        assert!(table.peek(&key, now).unwrap().parts[0].age.is_some());
        assert_eq!(table.stale_reason(&key, now), "the last refresh failed: no servers");

        table.update(&key, empty_slice(&key.datacenter), now);
        assert_eq!(table.peek(&key, now).unwrap().parts[0].age, None);
    }

    #[tokio::test]
    async fn a_lost_entry_is_served_for_as_long_as_its_readers_accept_even_if_it_is_idle() {
        let hour = Duration::from_secs(3600);
        let mut table = SliceTable::new(CatalogCacheConfig::default());
        table.set_max_stale(Some(48 * hour));
        let key = SliceKey::of_topic(&DatacenterName::new("dc1").unwrap(), &Topic::Nodes, &Authority::Anonymous);
        let mut start = Instant::now();
        insert(&mut table, key.clone(), &mut start);
        table.mark_lost(&key, &CallError::NotSent("no servers".to_owned()));

        assert!(matches!(table.next_refresh(&key, start + 47 * hour), NextRefresh::Fetch(_)));
        assert!(table.peek(&key, start + 47 * hour).is_ok());
        assert!(table.peek(&key, start + 48 * hour).is_err());
        assert!(matches!(table.next_refresh(&key, start + 49 * hour), NextRefresh::Stop));
    }

    #[tokio::test]
    async fn a_large_datacenter_evicts_its_own_slices() {
        let bytes_max = 3 * empty_slice(&DatacenterName::new("dc2").unwrap()).bytes();
        let mut table = SliceTable::new(CatalogCacheConfig { bytes_max, ..CatalogCacheConfig::default() });
        let mut now = Instant::now();
        for (datacenter, service) in [("dc2", "a"), ("edge", "a"), ("edge", "b"), ("edge", "c")] {
            let datacenter = DatacenterName::new(datacenter).unwrap();
            let key = SliceKey::of_topic(&datacenter, &Topic::Service(FoldedName::new(service)), &Authority::Anonymous);
            insert(&mut table, key, &mut now);
        }
        assert_eq!(table.size(), (3, bytes_max));
        assert!(table.entries.keys().any(|key| key.datacenter.as_str() == "dc2"));
    }
}
