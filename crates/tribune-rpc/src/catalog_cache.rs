//! The cache of a node that reads through other servers: slices of a catalog, and the results of lookups.
//!
//! An entry is fetched once for all callers (single-flight), then refreshed by one blocking call while in use, which
//! returns only what has changed. While the remote side is unreachable, the last good version is served up to a
//! maximum age.

mod entry;
mod table;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::federation::FederatedRecords;
use tribune_core::{Backoff, CallError, DatacenterName, FoundRecords};

pub use self::entry::SliceKey;
use self::entry::{CachedContent, SliceSubject};
pub(crate) use self::entry::{CatalogSlice, request_slice, state_from_records};
use self::table::{NextRefresh, SliceTable};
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
    /// Maximum age of a slice served while the remote side is unreachable (default 10 minutes).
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
            idle_max: Duration::from_secs(600),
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
        RemoteCatalog { datacenter, cache: self.clone() }
    }

    pub(crate) fn transport(&self) -> &dyn DatacenterTransport {
        &*self.0.transport
    }

    /// Returns a cached slice without blocking, or `None` if it is missing or too old.
    pub fn peek(&self, key: &SliceKey) -> Option<FoundRecords> {
        self.peek_records(key)?.parts.pop()
    }

    /// Returns a slice, fetching it on a miss. Concurrent callers share one fetch.
    pub async fn get(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        self.get_records(key).await?.parts.pop().ok_or_else(|| ForwardError::Unreachable.into())
    }

    /// Returns how far a cached slice may be behind the leader's state: zero while a current server refreshes it.
    pub(crate) fn staleness(&self, key: &SliceKey) -> Duration {
        self.0.table.lock().staleness(key, Instant::now())
    }

    pub(crate) fn peek_records(&self, key: &SliceKey) -> Option<FederatedRecords> {
        self.0.table.lock().peek(key, Instant::now())
    }

    pub(crate) async fn get_records(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        if let Some(cached) = self.peek_records(&key) {
            return Ok(cached);
        }
        let inner = Arc::downgrade(&self.0);
        let wanted = key.clone();
        let call = move || async move {
            match inner.upgrade() {
                Some(inner) => inner.fetch_and_follow(wanted).await,
                None => Err(CallError::NotSent("the cache was dropped".to_owned())),
            }
        };
        let (shared_call, is_new) = self.0.single_flight.join_or_start(&key, JoinPolicy::Any, call);
        if is_new {
            self.0.keep_fetching(shared_call.clone().map(drop));
        }
        let fetched = timeout(self.0.fetch_timeout, shared_call).await;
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
        while fetches.try_join_next().is_some() {}
        if fetches.len() < BACKGROUND_FETCHES_MAX {
            fetches.spawn(fetch);
        }
    }

    /// Fetches an entry and starts refreshing it. If no server responds, a paused entry is served as stale.
    async fn fetch_and_follow(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        let paused = self.table.lock().paused(&key);
        let has_fallback = paused.as_ref().is_some_and(CachedContent::has_nodes);
        let fetch = Box::pin(key.fetch(&*self.transport, paused, false));
        let fetched = match has_fallback {
            true => timeout(RESUME_TIMEOUT, fetch).await.unwrap_or(Err(ForwardError::TimedOut)),
            false => fetch.await,
        };

        let mut followers = self.followers.lock();
        while followers.try_join_next().is_some() {}
        let mut follow =
            |is_lost| followers.spawn(follow(self.transport.clone(), self.table.clone(), key.clone(), is_lost));
        // The follower exits if it finds no entry, so hold the lock until the entry is inserted.
        let mut table = self.table.lock();
        let error = match fetched {
            Ok(Ok(content)) => {
                let records = content.records();
                table.insert(key.clone(), content, follow(false), Instant::now());
                return Ok(records);
            }
            failed if invalidates(&key, &failed) => {
                table.remove(&key);
                return Err(to_call_error(&key, failed));
            }
            failed => to_call_error(&key, failed),
        };
        table.resume_as_lost(&key, || follow(true));
        table.peek(&key, Instant::now()).ok_or(error)
    }
}

/// Returns whether a failure means that the cached content must no longer be served.
fn invalidates(key: &SliceKey, fetched: &Fetched<CachedContent>) -> bool {
    match fetched {
        // The datacenter is gone, or the entry has become too large to refresh.
        Err(ForwardError::UnknownDatacenter | ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _)) => true,
        Err(failure) => failure.is_unknown_token(),
        Ok(Ok(_) | Err(CallError::NotSent(_))) => false,
        // The server no longer has the instances that are cached, and may not know whether there are others.
        Ok(Err(_)) => matches!(key.subject, SliceSubject::Lookup(_)),
    }
}

/// Only an unknown datacenter or sameness group is a rejection. After any other failure the records may exist.
fn to_call_error(key: &SliceKey, failed: Fetched<CachedContent>) -> CallError {
    let reason = match failed {
        Err(error @ ForwardError::UnknownDatacenter) => return CallError::Refused(error.to_string()),
        Ok(Err(error @ CallError::Refused(_))) if key.is_remote_name() => return error,
        Ok(result) => result.err().map(|error| error.to_string()).unwrap_or_default(),
        Err(error) => error.to_string(),
    };
    tracing::debug!(datacenter = %key.datacenter, wanted = ?key.subject, error = reason, "failed to fetch catalog slice");
    CallError::NotSent(reason)
}

/// Refreshes one entry until it becomes idle.
async fn follow(
    transport: Arc<dyn DatacenterTransport>,
    table: Arc<Mutex<SliceTable>>,
    key: SliceKey,
    mut is_lost: bool,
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
        // After a failure, do not block, so that recovery is detected immediately.
        let fetched = key.fetch(&*transport, Some(known), !is_lost).await;
        is_lost = !matches!(fetched, Ok(Ok(_)));
        match fetched {
            Ok(Ok(content)) => {
                backoff.reset();
                table.lock().update(&key, content, Instant::now());
                sleep(UPDATE_INTERVAL_MIN).await;
            }
            failed if invalidates(&key, &failed) => return table.lock().remove(&key),
            _ => {
                table.lock().mark_lost(&key);
                sleep(backoff.next_delay()).await;
            }
        }
    }
}
