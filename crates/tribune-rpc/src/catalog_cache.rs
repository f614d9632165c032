//! A cache of slices of remote catalog state, used to answer DNS queries without a local catalog. Prepared query
//! results are cached in the same way.
//!
//! An entry is fetched once for all callers (single-flight), then refreshed by one blocking query while in use, which
//! returns only what has changed. While the remote side is unreachable, the last good slice is served up to a
//! maximum age.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tribune_core::dns::DnsSubject;
use tribune_core::prepared_query::{NEAR_CLIENT, QueryOrigin};
use tribune_core::state::{SliceError, SnapshotRecord};
use tribune_core::{Authority, Backoff, CallError, DatacenterName, FoldedName, FoundRecords, Index, State, Topic};

use crate::calls::{
    self, PreparedQueryRequest, PreparedQueryResponse, QueryResultVersion, SliceRequest, SliceResponse,
};
use crate::followed_slice::FollowedSlice;
use crate::forward::cache_refresher::{BACKOFF_MAX, BACKOFF_MIN, QUERY_WAIT, UPDATE_INTERVAL_MIN};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::single_flight::{JoinPolicy, SingleFlight};
use crate::remote_catalog::RemoteCatalog;

/// Time without confirmation after which an entry is stale and the remote side is presumed unreachable.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(40);

/// How long a client waits for instances sorted by its address before it gets them unsorted.
const CLIENT_SLICE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of fetches that may outlast their callers.
const BACKGROUND_FETCHES_MAX: usize = 16;

/// Size beyond which changes no longer extend a slice: that of a response, plus the error of the estimate.
const FOLLOWED_BYTES_MAX: usize = calls::RESPONSE_BYTES_MAX / 4 * 5;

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

/// Part of a datacenter's state: the records of one topic, or a prepared query's result.
#[derive(Debug, Clone)]
pub(crate) struct CatalogSlice {
    /// The index for the next blocking query.
    pub(crate) index: Index,
    pub(crate) records: FoundRecords,
    /// For a prepared query, the result version for the next blocking query.
    version: Option<QueryResultVersion>,
    /// For a topic, the replica that the next changes apply to.
    followed: FollowedSlice,
    bytes: usize,
    /// For a topic, the staleness of the server when it responded.
    staleness: Duration,
}

impl CatalogSlice {
    fn has_nodes(&self) -> bool {
        self.records.state.view(&Authority::Unrestricted).nodes().next().is_some()
    }
}

/// A slice's subject and the caller's authority. Callers with different tokens never share a slice, because a token's
/// remote permissions are unknown here.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SliceKey {
    datacenter: DatacenterName,
    subject: SliceSubject,
    authority: Authority,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum SliceSubject {
    Topic(Topic),
    /// The result of the prepared query with this ID or name. The origin includes a client only if the query sorts by
    /// it.
    Query(FoldedName, QueryOrigin),
}

impl SliceKey {
    /// Returns the key of the slice for `topic`.
    pub fn of_topic(datacenter: &DatacenterName, topic: &Topic, authority: &Authority) -> Self {
        let subject = SliceSubject::Topic(topic.clone());
        Self { datacenter: datacenter.clone(), subject, authority: authority.to_bearer() }
    }

    /// Returns the key of the slice that all clients share for a DNS question, or `None` if it needs no records.
    fn of_subject(
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<Self> {
        let subject = match subject {
            DnsSubject::Query(name) => {
                SliceSubject::Query(FoldedName::new(name), QueryOrigin { node: origin.node.clone(), client: None })
            }
            subject => SliceSubject::Topic(subject.topic()?),
        };
        Some(Self { datacenter: datacenter.clone(), subject, authority: authority.to_bearer() })
    }

    /// Returns the key of a per-client slice if `shared`, the slice for this key, is from a query that sorts by client
    /// address.
    fn for_client(&self, shared: &FoundRecords, origin: &QueryOrigin) -> Option<Self> {
        let SliceSubject::Query(name, _) = &self.subject else { return None };
        shared.query.as_ref().filter(|query| query.service.near == NEAR_CLIENT)?;
        Some(Self { subject: SliceSubject::Query(name.clone(), origin.clone()), ..self.clone() })
    }

    fn is_shared(&self) -> bool {
        !matches!(self.subject, SliceSubject::Query(_, QueryOrigin { client: Some(_), .. }))
    }
}

/// A cache of slices. Clones are cheap and share state; dropping the last one stops the refresh tasks.
#[derive(Clone)]
pub struct CatalogCache(Arc<CatalogCacheInner>);

struct CatalogCacheInner {
    transport: Arc<dyn DatacenterTransport>,
    table: Arc<Mutex<SliceTable>>,
    single_flight: SingleFlight<SliceKey, Result<FoundRecords, CallError>>,
    followers: Mutex<JoinSet<()>>,
    fetches: Mutex<JoinSet<()>>,
    fetch_timeout: Duration,
}

#[derive(Debug)]
struct SliceTable {
    config: CatalogCacheConfig,
    entries: HashMap<SliceKey, SliceTableEntry>,
    bytes: usize,
}

#[derive(Debug)]
struct SliceTableEntry {
    slice: CatalogSlice,
    confirmed_at: Instant,
    /// Whether the last refresh failed.
    is_lost: bool,
    last_use: Instant,
    /// The refresh task. It is aborted, along with its blocking query, when the entry is removed.
    follower: AbortHandle,
}

impl SliceTable {
    fn remove(&mut self, key: &SliceKey) {
        if let Some(gone) = self.entries.remove(key) {
            gone.follower.abort();
            self.bytes -= gone.slice.bytes;
        }
    }

    /// Evicts least recently used slices until the limits hold. Per-client slices go first, because a client chooses
    /// its address and must not be able to evict slices that others need during an outage. Names that do not exist go
    /// next, for the same reason. Among the rest, the datacenter that uses most of the exceeded limit loses one.
    fn make_room(&mut self) {
        while self.bytes > self.config.bytes_max || self.entries.len() > self.config.entries_max {
            let counts_bytes = self.bytes > self.config.bytes_max;
            let mut usage: HashMap<&DatacenterName, usize> = HashMap::new();
            for (key, entry) in &self.entries {
                *usage.entry(&key.datacenter).or_default() += if counts_bytes { entry.slice.bytes } else { 1 };
            }
            let oldest = self.entries.iter().min_by_key(|(key, entry)| {
                (key.is_shared(), entry.slice.has_nodes(), Reverse(usage.get(&key.datacenter).copied()), entry.last_use)
            });
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else { break };
            self.remove(&oldest);
        }
    }

    fn insert(&mut self, key: SliceKey, slice: CatalogSlice, follower: AbortHandle, now: Instant) {
        self.remove(&key);
        self.bytes += slice.bytes;
        self.entries.insert(key, SliceTableEntry { slice, confirmed_at: now, is_lost: false, last_use: now, follower });
        self.make_room();
    }

    fn update(&mut self, key: &SliceKey, slice: CatalogSlice, now: Instant) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.confirmed_at = now;
        entry.is_lost = false;
        self.bytes = self.bytes - entry.slice.bytes + slice.bytes;
        entry.slice = slice;
        self.make_room();
    }

    fn mark_lost(&mut self, key: &SliceKey) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.is_lost = true;
        }
    }

    /// Returns the slice that the next query continues from. Removes the entry and returns `None` if it is idle.
    fn next_request(&mut self, key: &SliceKey, now: Instant) -> Option<CatalogSlice> {
        let entry = self.entries.get(key)?;
        if now.saturating_duration_since(entry.last_use) > self.config.idle_max {
            self.remove(key);
            return None;
        }
        Some(entry.slice.clone())
    }

    fn peek(&mut self, key: &SliceKey, now: Instant) -> Option<FoundRecords> {
        let entry = self.entries.get_mut(key)?;
        entry.last_use = now;
        let age = now.saturating_duration_since(entry.confirmed_at);
        let mut records = entry.slice.records.clone();
        if entry.is_lost || age > UNCONFIRMED_MAX || records.age.is_some() {
            // A server that executed a query may have used stale records itself.
            records.age = Some(age.saturating_add(records.age.unwrap_or_default()));
            if age >= self.config.stale_max {
                return None;
            }
            metrics::counter!("tribune.wan.stale_slices").increment(1);
        }
        Some(records)
    }
}

impl CatalogCache {
    /// Creates an empty cache that fetches through `transport`.
    pub fn new(transport: Arc<dyn DatacenterTransport>, config: CatalogCacheConfig) -> Self {
        let single_flight = SingleFlight::new();
        let followers = Mutex::default();
        let fetch_timeout = config.fetch_timeout;
        let table = Arc::new(Mutex::new(SliceTable { config, entries: HashMap::new(), bytes: 0 }));
        Self(Arc::new(CatalogCacheInner {
            transport,
            table,
            single_flight,
            followers,
            fetches: Mutex::default(),
            fetch_timeout,
        }))
    }

    /// Returns a view of one datacenter's catalog through this cache.
    pub fn catalog(&self, datacenter: DatacenterName) -> RemoteCatalog {
        RemoteCatalog { datacenter, cache: self.clone() }
    }

    pub(crate) fn transport(&self) -> &dyn DatacenterTransport {
        &*self.0.transport
    }

    /// Returns the cached records without blocking, or `None` if they are missing or too old.
    pub fn peek(&self, key: &SliceKey) -> Option<FoundRecords> {
        self.0.table.lock().peek(key, Instant::now())
    }

    /// Returns how far a cached slice may be behind the leader's state: zero while a current server refreshes it.
    pub(crate) fn staleness(&self, key: &SliceKey) -> Duration {
        let table = self.0.table.lock();
        let Some(entry) = table.entries.get(key) else { return Duration::MAX };
        let age = entry.confirmed_at.elapsed();
        let is_current = !entry.is_lost && age <= UNCONFIRMED_MAX && entry.slice.staleness.is_zero();
        if is_current { Duration::ZERO } else { entry.slice.staleness.saturating_add(age) }
    }

    /// Returns the records, fetching them on a miss. Concurrent callers share one fetch.
    pub async fn get(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        if let Some(cached) = self.peek(&key) {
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
        let fetched = tokio::time::timeout(self.0.fetch_timeout, shared_call).await;
        fetched.unwrap_or_else(|_| Err(CallError::Unknown("timed out waiting for a response".to_owned())))
    }

    /// Returns the number of cached slices and their total size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let table = self.0.table.lock();
        (table.entries.len(), table.bytes)
    }
}

impl CatalogCache {
    /// Returns the cached result of [`CatalogCache::fetch`] without blocking.
    pub fn cached(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords> {
        let key = SliceKey::of_subject(datacenter, subject, origin, authority)?;
        let shared = self.peek(&key)?;
        match key.for_client(&shared, origin) {
            Some(own) => self.peek(&own),
            None => Some(shared),
        }
    }

    /// Returns the records for a DNS subject. A server of `datacenter` executes a prepared query, which may fail over.
    pub async fn fetch(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Result<FoundRecords, CallError> {
        let Some(key) = SliceKey::of_subject(datacenter, subject, origin, authority) else {
            let datacenter = datacenter.clone();
            let authority = authority.clone();
            return Ok(FoundRecords::new(datacenter, Arc::default(), authority));
        };
        let shared = self.get(key.clone()).await?;
        let Some(own) = key.for_client(&shared, origin) else { return Ok(shared) };
        match tokio::time::timeout(CLIENT_SLICE_TIMEOUT, self.get(own)).await {
            Ok(Ok(sorted)) => Ok(sorted),
            // Without the per-client slice, the instances are still correct but unsorted.
            _ => Ok(shared),
        }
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

    /// Fetches a slice and starts refreshing it. Only an unknown datacenter is a rejection; after any other failure the
    /// records may exist.
    async fn fetch_and_follow(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        let slice = match fetch_slice(&*self.transport, &key, None, false).await {
            Ok(Ok(slice)) => slice,
            Err(error @ ForwardError::UnknownDatacenter) => {
                return Err(CallError::Refused(error.to_string()));
            }
            Ok(Err(error)) => return Err(unavailable_error(&key, &error)),
            Err(error) => return Err(unavailable_error(&key, &error)),
        };

        let fetched = slice.records.clone();
        let follower = follow_slice(self.transport.clone(), self.table.clone(), key.clone());
        let mut followers = self.followers.lock();
        while followers.try_join_next().is_some() {}

        // The follower exits if it finds no entry, so hold the lock until the entry is inserted.
        let mut table = self.table.lock();
        let follower = followers.spawn(follower);
        table.insert(key, slice, follower, Instant::now());
        Ok(fetched)
    }
}

fn unavailable_error(key: &SliceKey, error: &dyn std::error::Error) -> CallError {
    tracing::debug!(datacenter = %key.datacenter, wanted = ?key.subject, %error, "failed to fetch catalog slice");
    CallError::NotSent(error.to_string())
}

/// Refreshes one entry until it becomes idle.
async fn follow_slice(transport: Arc<dyn DatacenterTransport>, table: Arc<Mutex<SliceTable>>, key: SliceKey) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut is_lost = false;
    loop {
        let Some(known) = table.lock().next_request(&key, Instant::now()) else { return };
        // After a failure, do not block, so that recovery is detected immediately.
        let fetched = fetch_slice(&*transport, &key, Some(known), !is_lost).await;
        is_lost = !matches!(fetched, Ok(Ok(_)));
        match fetched {
            Ok(Ok(slice)) => {
                backoff.reset();
                table.lock().update(&key, slice, Instant::now());
                tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
            }
            // The datacenter is gone, or the slice has become too large to refresh.
            Err(ForwardError::UnknownDatacenter | ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _)) => {
                table.lock().remove(&key);
                return;
            }
            // Drop data cached for a token that no longer exists.
            Err(failure) if failure.is_unknown_token() => {
                table.lock().remove(&key);
                return;
            }
            // The server no longer has the instances that are cached, and cannot tell whether there are others.
            Ok(Err(CallError::Unknown(_))) if matches!(key.subject, SliceSubject::Query(..)) => {
                table.lock().remove(&key);
                return;
            }
            Ok(Err(_)) | Err(_) => {
                table.lock().mark_lost(&key);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

type Fetched = Result<Result<CatalogSlice, CallError>, ForwardError>;

/// Fetches the current slice, or if it `blocks`, waits for one newer than `known`.
async fn fetch_slice(
    transport: &dyn DatacenterTransport,
    key: &SliceKey,
    known: Option<CatalogSlice>,
    blocks: bool,
) -> Fetched {
    match (&key.subject, known) {
        (SliceSubject::Topic(topic), Some(known)) if blocks => {
            // A topic that never changed has no index. The lowest valid index is 1.
            let request = SliceRequest::new(topic).blocking(known.index.max(Index(1)), QUERY_WAIT);
            request_slice(transport, key, request, known.followed).await
        }
        (SliceSubject::Topic(topic), known) => {
            let base = known.map(|known| known.followed.unverified()).unwrap_or_default();
            request_slice(transport, key, SliceRequest::new(topic), base).await
        }
        (SliceSubject::Query(name, origin), known) => {
            let version = known.filter(|_| blocks).and_then(|known| known.version);
            request_query(transport, key, name, origin, version).await
        }
    }
}

/// Requests the changes to `base`, and applies them. The key supplies the datacenter and authority.
pub(crate) async fn request_slice(
    transport: &dyn DatacenterTransport,
    SliceKey { datacenter, authority, .. }: &SliceKey,
    mut request: SliceRequest,
    mut base: FollowedSlice,
) -> Fetched {
    if !request.topic.is_of_catalog() {
        let text = format!("a slice contains only nodes, services and checks, not {:?}", request.topic);
        return Ok(Err(CallError::Refused(text)));
    }
    loop {
        request.cursor = base.cursor();
        let response = match calls::call_server(transport, datacenter, &request, authority).await?.0 {
            Ok(response) => response,
            Err(error) => return Ok(Err(error.into())),
        };
        let SliceResponse { index, changes, provisional, staleness_secs } = response;
        let followed = match base.apply(&request.topic, changes) {
            Ok(followed) if followed.is_complete() && followed.bytes() <= FOLLOWED_BYTES_MAX => followed,
            // Without a cursor, the server sends the whole slice or rejects it as too large.
            Ok(_) | Err(SliceError::Diverged) if request.cursor.position.is_some() => {
                base = FollowedSlice::default();
                request.index = Index(0);
                continue;
            }
            Ok(_) => return Ok(Err(CallError::Unknown("another node sent an incomplete slice".to_owned()))),
            Err(error) => return Ok(Err(CallError::Unknown(format!("another node sent an invalid slice: {error}")))),
        };

        let mut state = State::clone(followed.state());
        state.set_provisional_origin(provisional);
        let found = FoundRecords::new(datacenter.clone(), Arc::new(state), authority.clone());
        let records = FoundRecords { version: Some(rand::random()), ..found };
        let staleness = Duration::from_secs(staleness_secs);
        return Ok(Ok(CatalogSlice { index, records, version: None, bytes: followed.bytes(), followed, staleness }));
    }
}

/// Executes a prepared query on a server of a datacenter, immediately or once its result differs from `known`.
async fn request_query(
    transport: &dyn DatacenterTransport,
    SliceKey { datacenter, authority, .. }: &SliceKey,
    name: &FoldedName,
    origin: &QueryOrigin,
    known: Option<QueryResultVersion>,
) -> Fetched {
    let name = name.as_str().to_owned();
    let origin = origin.clone();
    let request = PreparedQueryRequest { name, origin, known, wait_ms: calls::wait_ms(QUERY_WAIT) };
    let (response, bytes) = calls::call_server(transport, datacenter, &request, authority).await?;
    Ok(response.map_err(CallError::from).and_then(|response| {
        let PreparedQueryResponse { mark, query, datacenter, records, age } = response;
        let state = state_from_records(records)?;
        let authority = authority.clone();
        let records =
            FoundRecords { query: query.map(Arc::new), age, ..FoundRecords::new(datacenter, state, authority) };
        let followed = FollowedSlice::default();
        Ok(CatalogSlice { index: mark.index, records, version: Some(mark), followed, bytes, staleness: Duration::ZERO })
    }))
}

pub(crate) fn state_from_records(records: Vec<SnapshotRecord>) -> Result<Arc<State>, CallError> {
    if records.iter().any(SnapshotRecord::has_excessive_index) {
        return Err(CallError::Unknown("another node sent a slice with an invalid index".to_owned()));
    }
    let state = State::from_records(records).map(Arc::new);
    state.map_err(|error| CallError::Refused(format!("another node sent an invalid slice: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slices_of_single_clients_do_not_evict_shared_ones() {
        let config = CatalogCacheConfig { entries_max: 3, ..CatalogCacheConfig::default() };
        let mut table = SliceTable { config, entries: HashMap::new(), bytes: 0 };
        let datacenter = DatacenterName::new("dc1").unwrap();
        let authority = Authority::anonymous();
        let shared = SliceKey::of_topic(&datacenter, &Topic::Nodes, &authority);
        let of_client = |last: u8| {
            let origin = QueryOrigin { node: None, client: Some([10, 0, 0, last].into()) };
            SliceKey { subject: SliceSubject::Query(FoldedName::new("near"), origin), ..shared.clone() }
        };

        let records = FoundRecords::new(datacenter, Arc::default(), authority);
        let mut now = Instant::now();
        for key in [shared.clone()].into_iter().chain((0..10).map(of_client)) {
            let slice = CatalogSlice {
                index: Index(1),
                records: records.clone(),
                version: None,
                followed: FollowedSlice::default(),
                bytes: 0,
                staleness: Duration::ZERO,
            };
            now += Duration::from_millis(1);
            table.insert(key, slice, tokio::spawn(async {}).abort_handle(), now);
        }
        assert!(table.peek(&shared, now).is_some());
        assert!(table.peek(&of_client(9), now).is_some() && table.peek(&of_client(0), now).is_none());
    }

    #[tokio::test]
    async fn a_large_datacenter_evicts_its_own_slices() {
        let config = CatalogCacheConfig { bytes_max: 300, ..CatalogCacheConfig::default() };
        let mut table = SliceTable { config, entries: HashMap::new(), bytes: 0 };
        let mut now = Instant::now();
        for (datacenter, service) in [("dc2", "a"), ("edge", "a"), ("edge", "b"), ("edge", "c")] {
            let datacenter = DatacenterName::new(datacenter).unwrap();
            let key = SliceKey::of_topic(&datacenter, &Topic::Service(FoldedName::new(service)), &Authority::Anonymous);
            let records = FoundRecords::new(datacenter, Arc::default(), Authority::Anonymous);
            let slice = CatalogSlice {
                index: Index(1),
                records,
                version: None,
                followed: FollowedSlice::default(),
                bytes: 100,
                staleness: Duration::ZERO,
            };
            now += Duration::from_millis(1);
            table.insert(key, slice, tokio::spawn(async {}).abort_handle(), now);
        }
        assert_eq!(table.bytes, 300);
        assert!(table.entries.keys().any(|key| key.datacenter.as_str() == "dc2"));
    }

    #[test]
    fn a_slice_with_an_excessive_index_is_rejected() {
        let header = |index| vec![SnapshotRecord::Header { index, node_floor: Index(0), service_floor: Index(0) }];
        assert!(state_from_records(header(Index::MAX)).is_ok());
        assert!(state_from_records(header(Index(u64::MAX))).is_err());
    }
}
