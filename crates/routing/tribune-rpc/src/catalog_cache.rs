//! The cache of a node that reads through other servers: slices of a catalog, and the results of lookups.
//!
//! It is for DNS, and has [only what that reads](tribune_core::state::SliceChanges::retain_routing_data).
//!
//! An entry is fetched once for all callers (single-flight), then refreshed while in use, with only what has changed.
//! The first entries each have a blocking call, and the others share one that names what has changed. An entry that
//! gets neither costs one plain call per use. While the remote side is unreachable, the last good version is served up
//! to a maximum age. The cache follows [the rule for every cache](tribune_core::cache_rule): an entry that is refreshed
//! is current, and one that is not is evicted before it becomes too old.

mod call_pacing;
mod entry;
mod eviction;
mod name_watch;
mod node_fallback;
mod node_holders;
mod refresher;
mod table;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{debug, field};
use tribune_core::cache_rule::UNVERIFIED_MAX;
use tribune_core::federation::FederatedRecords;
use tribune_core::{CallError, DatacenterName, FoundRecords};

pub use self::entry::SliceKey;
use self::entry::{CachedContent, FetchTiming};
pub(crate) use self::entry::{CatalogSlice, request_slice, state_from_records};
use self::refresher::{FetchFailure, SliceRefresher, classify};
use self::table::{SliceMiss, SliceTable};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::single_flight::{JoinPolicy, SingleFlight};
use crate::remote_catalog::RemoteCatalog;

/// Maximum number of fetches that may outlast their callers.
const BACKGROUND_FETCHES_MAX: usize = 16;

/// Maximum wait for a server if a paused entry can be served instead. The server may itself wait a second for the WAN.
const RESUME_TIMEOUT: Duration = Duration::from_millis(1500);

/// Limits of the catalog cache.
#[derive(Debug, Clone)]
pub struct CatalogCacheConfig {
    /// Maximum age of a slice served while the remote side is unreachable, unless
    /// [`CatalogCache::set_max_stale`] allows more (default 10 minutes).
    pub stale_max: Duration,
    /// Time after which an unused slice is evicted (default 10 minutes).
    pub idle_max: Duration,
    /// Maximum number of cached slices (default 32,768).
    pub entries_max: usize,
    /// Maximum number of those that have no records, because clients can invent any number of names (default 4096).
    pub empty_entries_max: usize,
    /// Maximum number of entries that have a blocking call of their own (default 1024).
    pub followers_max: usize,
    /// Number of such calls from which further services and nodes of one token share one call (default 256).
    pub watch_threshold: usize,
    /// Maximum total encoded size of the slices, in bytes (default 64 MiB).
    pub bytes_max: usize,
    /// How long a caller waits for an uncached slice (default 3 seconds).
    pub fetch_timeout: Duration,
}

impl Default for CatalogCacheConfig {
    fn default() -> Self {
        Self {
            stale_max: Duration::from_secs(600),
            idle_max: UNVERIFIED_MAX,
            entries_max: 32_768,
            empty_entries_max: 4096,
            followers_max: 1024,
            watch_threshold: 256,
            bytes_max: 64 << 20,
            fetch_timeout: Duration::from_secs(3),
        }
    }
}

/// A cache of slices and lookups. Clones are cheap and share state; dropping the last one stops the refresh tasks.
#[derive(Clone)]
pub struct CatalogCache(Arc<CatalogCacheInner>);

struct CatalogCacheInner {
    refresher: Arc<SliceRefresher>,
    single_flight: SingleFlight<SliceKey, Result<FederatedRecords, CallError>>,
    fetches: Mutex<JoinSet<()>>,
    fetch_timeout: Duration,
}

impl CatalogCache {
    /// Creates an empty cache that fetches through `transport`.
    pub fn new(transport: Arc<dyn DatacenterTransport>, config: CatalogCacheConfig) -> Self {
        Self(Arc::new(CatalogCacheInner {
            fetch_timeout: config.fetch_timeout,
            refresher: SliceRefresher::new(transport, SliceTable::new(config)),
            single_flight: SingleFlight::new(),
            fetches: Mutex::default(),
        }))
    }

    /// Returns a view of one datacenter's catalog through this cache.
    pub fn catalog(&self, datacenter: DatacenterName) -> RemoteCatalog {
        RemoteCatalog { datacenter, cache: self.clone(), is_for_dns: false }
    }

    /// Sets the staleness that readers accept. Entries are confirmed twice in that time, and are stale otherwise.
    pub fn set_max_stale(&self, max_stale: Option<Duration>) {
        self.0.table().set_max_stale(max_stale);
    }

    pub(crate) fn transport(&self) -> &dyn DatacenterTransport {
        self.0.refresher.transport()
    }

    /// Returns a cached slice without blocking, or `None` if it is missing or too old.
    pub fn peek(&self, key: &SliceKey) -> Option<FoundRecords> {
        self.peek_records(key).ok()?.parts.pop()
    }

    /// Returns a slice, fetching it on a miss. Concurrent callers share one fetch.
    pub async fn get(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        self.get_records(key).await?.parts.pop().ok_or_else(|| ForwardError::Unreachable.into())
    }

    /// Returns how far a cached slice may be behind the leader's state: zero while a current server refreshes it.
    pub(crate) fn staleness(&self, key: &SliceKey) -> Duration {
        self.0.table().staleness(key, Instant::now())
    }

    /// Returns whether a slice is cached and not stale.
    pub(crate) fn is_current(&self, key: &SliceKey) -> bool {
        let Ok(records) = self.0.table().peek(key, Instant::now()) else { return false };
        matches!(records.parts.last(), Some(FoundRecords { age: None, .. }))
    }

    pub(crate) fn peek_records(&self, key: &SliceKey) -> Result<FederatedRecords, SliceMiss> {
        let records = self.0.table().peek(key, Instant::now())?;
        self.log_served(key, &records, "cache");
        Ok(records)
    }

    pub(crate) async fn get_records(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        match self.peek_records(&key) {
            Ok(cached) => return Ok(cached),
            Err(reason) => debug!(subject = %key, %reason, "fetching records from a server"),
        }
        // The outcome is logged here and not by the shared call, so that every caller's log has it.
        let fetched = self.fetch_shared(&key).await;
        match &fetched {
            Ok(records) => self.log_served(&key, records, "fetch"),
            Err(error) => debug!(subject = %key, error = error.reason(), "failed to fetch records"),
        }
        fetched
    }

    fn log_served(&self, key: &SliceKey, records: &FederatedRecords, source: &str) {
        debug!(
            subject = %key,
            source,
            age = oldest_age(records).map(field::debug),
            stale_reason = self.stale_reason(key, records),
            unreachable = unreachable_names(records),
            "serving records from the catalog cache"
        );
    }

    fn stale_reason(&self, key: &SliceKey, records: &FederatedRecords) -> Option<String> {
        oldest_age(records)?;
        Some(self.0.table().stale_reason(key, Instant::now()))
    }

    /// Fetches an entry once for all concurrent callers.
    async fn fetch_shared(&self, key: &SliceKey) -> Result<FederatedRecords, CallError> {
        // The cache owns the call, which must not keep it alive before it has even started.
        let inner = Arc::downgrade(&self.0);
        let wanted = key.clone();
        let call = move || async move {
            match inner.upgrade() {
                Some(inner) => inner.fetch_and_store(wanted).await,
                None => Err(CallError::NotSent("the cache was dropped".to_owned())),
            }
        };
        let joined = self.0.single_flight.join_or_start(key, JoinPolicy::Any, call);
        if joined.is_new {
            self.0.keep_fetching(joined.result.clone().map(drop));
        }
        let fetched = timeout(self.0.fetch_timeout, joined.result).await;
        fetched.unwrap_or_else(|_| Err(CallError::Unknown("timed out waiting for a response".to_owned())))
    }

    /// Returns the number of cached slices and their total size in bytes.
    pub fn size(&self) -> (usize, usize) {
        self.0.table().size()
    }
}

impl CatalogCacheInner {
    /// Lets a fetch outlast its callers. A slice that takes longer than they wait would otherwise never be cached.
    fn keep_fetching(&self, fetch: impl Future<Output = ()> + Send + 'static) {
        let mut fetches = self.fetches.lock();
        // Finished tasks count toward the limit until they are joined.
        while fetches.try_join_next().is_some() {}
        if fetches.len() < BACKGROUND_FETCHES_MAX {
            fetches.spawn(fetch);
        }
    }

    /// Fetches an entry and has it refreshed. If no server responds, a paused entry is served as stale.
    async fn fetch_and_store(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        let paused = self.table().start_fetch(&key);
        // An empty result is no fallback, because stale data does not prove that a name is absent.
        let has_fallback = paused.as_ref().is_some_and(CachedContent::has_nodes);
        let fetch = Box::pin(key.fetch(self.refresher.transport(), paused, FetchTiming::Immediate));
        let fetched = if has_fallback {
            timeout(RESUME_TIMEOUT, fetch).await.unwrap_or(Err(ForwardError::TimedOut))
        } else {
            fetch.await
        };

        self.refresher.edit(|table| match classify(&key, fetched) {
            Ok(content) => {
                let records = content.records();
                table.insert(key, content, Instant::now());
                Ok(records)
            }
            Err(FetchFailure::Invalidating(error)) => {
                table.remove(&key);
                Err(error)
            }
            Err(FetchFailure::Transient(error)) => {
                table.resume_as_lost(&key, &error, Instant::now());
                table.peek(&key, Instant::now()).map_err(|_| error)
            }
        })
    }

    fn table(&self) -> MutexGuard<'_, SliceTable> {
        self.refresher.table()
    }
}

impl Drop for CatalogCacheInner {
    fn drop(&mut self) {
        self.refresher.stop();
    }
}

/// Returns the age of the oldest part, or `None` if all are current.
fn oldest_age(records: &FederatedRecords) -> Option<Duration> {
    records.parts.iter().filter_map(|part| part.age).max()
}

fn unreachable_names(records: &FederatedRecords) -> Option<String> {
    let names: Vec<&str> = records.unreachable.iter().map(DatacenterName::as_str).collect();
    if names.is_empty() { None } else { Some(names.join(",")) }
}
