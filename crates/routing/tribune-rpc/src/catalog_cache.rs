//! The cache of a node that reads through other servers: slices of a catalog, and the results of lookups.
//!
//! It is for DNS, and has [only what that reads](tribune_core::state::SliceChanges::retain_routing_data).
//!
//! An entry is fetched once for all callers (single-flight), then refreshed by one blocking call while in use, which
//! returns only what has changed. While the remote side is unreachable, the last good version is served up to a
//! maximum age. The cache follows [the rule for every cache](tribune_core::cache_rule): an entry that is refreshed is
//! current, and one that is not is evicted before it becomes too old.

mod entry;
mod node_fallback;
mod table;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, field};
use tribune_core::cache_rule::UNVERIFIED_MAX;
use tribune_core::federation::FederatedRecords;
use tribune_core::{Backoff, CallError, DatacenterName, FoundRecords};

pub use self::entry::SliceKey;
use self::entry::{CachedContent, FetchTiming, SliceSubject};
pub(crate) use self::entry::{CatalogSlice, request_slice, state_from_records};
use self::table::{NextRefresh, SliceMiss, SliceTable};
use crate::followed_lookup::Fetched;
use crate::forward::cache_refresher::{BACKOFF_MAX, BACKOFF_MIN, UPDATE_INTERVAL_MIN};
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
    /// Maximum number of cached slices (default 1024).
    pub entries_max: usize,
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
            entries_max: 1024,
            bytes_max: 64 << 20,
            fetch_timeout: Duration::from_secs(3),
        }
    }
}

/// A cache of slices and lookups. Clones are cheap and share state; dropping the last one stops the refresh tasks.
#[derive(Clone)]
pub struct CatalogCache(Arc<CatalogCacheInner>);

struct CatalogCacheInner {
    transport: Arc<dyn DatacenterTransport>,
    table: Arc<Mutex<SliceTable>>,
    single_flight: SingleFlight<SliceKey, Result<FederatedRecords, CallError>>,
    followers: Mutex<JoinSet<()>>,
    fetches: Mutex<JoinSet<()>>,
    fetch_timeout: Duration,
}

/// A failed fetch, with the error for its callers.
enum FetchFailure {
    /// The cached content may still be served as stale.
    Transient(CallError),
    /// The cached content must no longer be served.
    Invalidating(CallError),
}

impl CatalogCache {
    /// Creates an empty cache that fetches through `transport`.
    pub fn new(transport: Arc<dyn DatacenterTransport>, config: CatalogCacheConfig) -> Self {
        Self(Arc::new(CatalogCacheInner {
            transport,
            fetch_timeout: config.fetch_timeout,
            table: Arc::new(Mutex::new(SliceTable::new(config))),
            single_flight: SingleFlight::new(),
            followers: Mutex::default(),
            fetches: Mutex::default(),
        }))
    }

    /// Returns a view of one datacenter's catalog through this cache.
    pub fn catalog(&self, datacenter: DatacenterName) -> RemoteCatalog {
        RemoteCatalog { datacenter, cache: self.clone(), is_for_dns: false }
    }

    /// Sets the staleness that readers accept. Entries are confirmed twice in that time, and are stale otherwise.
    pub fn set_max_stale(&self, max_stale: Option<Duration>) {
        self.0.table.lock().set_max_stale(max_stale);
    }

    pub(crate) fn transport(&self) -> &dyn DatacenterTransport {
        &*self.0.transport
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
        self.0.table.lock().staleness(key, Instant::now())
    }

    /// Returns whether a slice is cached and not stale.
    pub(crate) fn is_current(&self, key: &SliceKey) -> bool {
        let Ok(records) = self.0.table.lock().peek(key, Instant::now()) else { return false };
        matches!(records.parts.last(), Some(FoundRecords { age: None, .. }))
    }

    pub(crate) fn peek_records(&self, key: &SliceKey) -> Result<FederatedRecords, SliceMiss> {
        let records = self.0.table.lock().peek(key, Instant::now())?;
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
        Some(self.0.table.lock().stale_reason(key, Instant::now()))
    }

    /// Fetches an entry once for all concurrent callers.
    async fn fetch_shared(&self, key: &SliceKey) -> Result<FederatedRecords, CallError> {
        // The cache owns the call, which must not keep it alive before it has even started.
        let inner = Arc::downgrade(&self.0);
        let wanted = key.clone();
        let call = move || async move {
            match inner.upgrade() {
                Some(inner) => inner.fetch_and_follow(wanted).await,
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
        self.0.table.lock().size()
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

    /// Fetches an entry and starts refreshing it. If no server responds, a paused entry is served as stale.
    async fn fetch_and_follow(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        let paused = self.table.lock().paused(&key);
        // An empty result is no fallback, because stale data does not prove that a name is absent.
        let has_fallback = paused.as_ref().is_some_and(CachedContent::has_nodes);
        let fetch = Box::pin(key.fetch(&*self.transport, paused, FetchTiming::Immediate));
        let fetched = if has_fallback {
            timeout(RESUME_TIMEOUT, fetch).await.unwrap_or(Err(ForwardError::TimedOut))
        } else {
            fetch.await
        };

        let mut followers = self.followers.lock();
        while followers.try_join_next().is_some() {}
        let mut spawn_follower =
            |timing| followers.spawn(follow(self.transport.clone(), self.table.clone(), key.clone(), timing));
        // The follower exits if it finds no entry, so hold the lock until the entry is inserted.
        let mut table = self.table.lock();
        match classify(&key, fetched) {
            Ok(content) => {
                let records = content.records();
                let follower = spawn_follower(FetchTiming::OnChange(table.refresh_wait()));
                table.insert(key.clone(), content, follower, Instant::now());
                Ok(records)
            }
            Err(FetchFailure::Invalidating(error)) => {
                table.remove(&key);
                Err(error)
            }
            Err(FetchFailure::Transient(error)) => {
                table.resume_as_lost(&key, &error, || spawn_follower(FetchTiming::Immediate));
                table.peek(&key, Instant::now()).map_err(|_| error)
            }
        }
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

/// Decides what the result of a fetch means for the cached content, and which error the callers get.
///
/// Only an unknown datacenter or sameness group is a rejection. After any other failure the records may exist.
fn classify(key: &SliceKey, fetched: Fetched<CachedContent>) -> Result<CachedContent, FetchFailure> {
    let failure = match fetched {
        Ok(Ok(content)) => return Ok(content),

        // The server responded with an error.
        Ok(Err(error @ CallError::Refused(_))) if key.is_remote_name() => FetchFailure::Invalidating(error),
        Ok(Err(error @ CallError::NotSent(_))) => FetchFailure::Transient(unavailable(&error)),
        Ok(Err(error)) => match key.subject {
            // The server no longer has the instances that are cached, and may not know whether there are others.
            SliceSubject::Lookup(_) => FetchFailure::Invalidating(unavailable(&error)),
            SliceSubject::Topic(_) => FetchFailure::Transient(unavailable(&error)),
        },

        // The call itself failed.
        Err(error @ ForwardError::UnknownDatacenter) => {
            FetchFailure::Invalidating(CallError::Refused(error.to_string()))
        }
        Err(error) if error.is_refusal() => FetchFailure::Invalidating(unavailable(&error)),
        // The entry has become too large to refresh.
        Err(error @ ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _)) => {
            FetchFailure::Invalidating(unavailable(&error))
        }
        Err(error) => FetchFailure::Transient(unavailable(&error)),
    };
    Err(failure)
}

fn unavailable(error: &impl ToString) -> CallError {
    CallError::NotSent(error.to_string())
}

/// Refreshes one entry until it becomes idle.
async fn follow(
    transport: Arc<dyn DatacenterTransport>,
    table: Arc<Mutex<SliceTable>>,
    key: SliceKey,
    mut timing: FetchTiming,
) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let next = table.lock().next_refresh(&key, Instant::now());
        let known = match next {
            NextRefresh::Fetch(known) => *known,
            NextRefresh::Pause(time) => {
                sleep(time).await;
                continue;
            }
            NextRefresh::Stop => return,
        };
        let fetched = key.fetch(&*transport, Some(known), timing).await;
        match classify(&key, fetched) {
            Ok(content) => {
                backoff.reset();
                timing = FetchTiming::OnChange(table.lock().refresh_wait());
                table.lock().update(&key, content, Instant::now());
                sleep(UPDATE_INTERVAL_MIN).await;
            }
            Err(FetchFailure::Invalidating(error)) => {
                debug!(subject = %key, error = error.reason(), "dropping cached records that are no longer valid");
                table.lock().remove(&key);
                return;
            }
            Err(FetchFailure::Transient(error)) => {
                // After a failure, do not block, so that recovery is detected immediately.
                timing = FetchTiming::Immediate;
                table.lock().mark_lost(&key, &error);
                sleep(backoff.next_delay()).await;
            }
        }
    }
}
