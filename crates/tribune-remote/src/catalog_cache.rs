//! The catalog cache: slices of the states of other nodes, from which DNS answers where there is no catalog. Results of
//! prepared queries are cached in the same way.
//!
//! An entry is fetched once for all who ask, and then kept fresh by one blocking query while it is in use. While the
//! other side does not answer the last good slice is used, up to an age.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tribune_core::dns::DnsSubject;
use tribune_core::prepared_query::{NEAR_CLIENT, QueryOrigin};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Index, RemoteLookup, State, Topic};

use crate::forward::cache_refresher::{BACKOFF_MAX, BACKOFF_MIN, QUERY_WAIT, UPDATE_INTERVAL_MIN};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::RequestKind;
use crate::forward::single_flight::{JoinPolicy, SingleFlight};
use crate::forward::target::NodeCall;
use crate::remote_catalog::RemoteCatalog;
use crate::rpc::{
    self, CallErrorMessage, PreparedQueryRequest, PreparedQueryResponse, QueryResultVersion, SliceRequest,
    SliceResponse,
};
use crate::wan::forwarder::Forwarder;

/// An entry that was not confirmed for longer than this is stale: the other side does not answer.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(40);

/// How long a client waits for instances sorted by its address before it gets them unsorted.
const CLIENT_SLICE_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits of the catalog cache.
#[derive(Debug, Clone)]
pub struct CatalogCacheConfig {
    /// How old a slice may be that is used while the other side does not answer (default 10 minutes).
    pub stale_max: Duration,
    /// A slice that nobody asks for is dropped after this time (default 10 minutes).
    pub idle_max: Duration,
    /// Most slices kept (default 1024).
    pub entries_max: usize,
    /// Memory for them, in bytes as they are sent (default 64 MiB).
    pub bytes_max: usize,
    /// How long a slice is waited for that is not cached (default 3 seconds).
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

/// A part of a datacenter's state: the records of one topic, or what a prepared query found.
#[derive(Debug, Clone)]
pub(crate) struct CatalogSlice {
    /// From which a blocking question goes on.
    pub(crate) index: Index,
    pub(crate) records: FoundRecords,
    /// When a prepared query was asked for, from which the next question about it goes on.
    version: Option<QueryResultVersion>,
    bytes: usize,
}

/// Records from the cache.
#[derive(Debug, Clone)]
pub(crate) struct CachedRecords {
    pub(crate) records: FoundRecords,
    /// Whether the other side still answers, as far as known.
    pub(crate) is_current: bool,
}

/// What a slice is of, and who asks for it: callers with different tokens never share one, for what a token allows
/// elsewhere is not known here.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SliceKey {
    datacenter: DatacenterName,
    subject: SliceSubject,
    authority: Authority,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum SliceSubject {
    Topic(Topic),
    /// What the prepared query of this id or name finds. The origin has a client only for a query that sorts by it.
    Query(FoldedName, QueryOrigin),
}

impl SliceKey {
    /// The slice that answers questions about `topic`.
    pub(crate) fn of_topic(datacenter: &DatacenterName, topic: &Topic, authority: &Authority) -> Self {
        let subject = SliceSubject::Topic(topic.clone());
        Self { datacenter: datacenter.clone(), subject, authority: authority.to_bearer() }
    }

    /// The slice for a DNS question that all clients share; none when no records are needed for it.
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

    /// Returns the key of the client's own slice, if `shared`, the slice of this key, is of a query that sorts by the
    /// client's address.
    fn for_client(&self, shared: &FoundRecords, origin: &QueryOrigin) -> Option<Self> {
        let SliceSubject::Query(name, _) = &self.subject else { return None };
        shared.query.as_ref().filter(|query| query.service.near == NEAR_CLIENT)?;
        Some(Self { subject: SliceSubject::Query(name.clone(), origin.clone()), ..self.clone() })
    }

    fn is_shared(&self) -> bool {
        !matches!(self.subject, SliceSubject::Query(_, QueryOrigin { client: Some(_), .. }))
    }
}

/// A cache of slices. Clones are cheap and share everything; dropping the last one ends the tasks that follow entries.
#[derive(Clone)]
pub struct CatalogCache(Arc<CatalogCacheInner>);

struct CatalogCacheInner {
    transport: Arc<dyn DatacenterTransport>,
    table: Arc<Mutex<SliceTable>>,
    single_flight: SingleFlight<SliceKey, Result<FoundRecords, CallError>>,
    followers: Mutex<JoinSet<()>>,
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
    /// Whether the last question failed.
    is_lost: bool,
    last_use: Instant,
    /// Ends with the entry, together with the blocking query it has open.
    follower: AbortHandle,
}

impl SliceTable {
    fn remove(&mut self, key: &SliceKey) {
        if let Some(gone) = self.entries.remove(key) {
            gone.follower.abort();
            self.bytes -= gone.slice.bytes;
        }
    }

    /// Evicts the least recently used slices until there is room. Slices of single clients go first: a client chooses
    /// its address, and must not be able to evict what the others need during an outage.
    fn make_room(&mut self) {
        while self.bytes > self.config.bytes_max || self.entries.len() > self.config.entries_max {
            let oldest = self.entries.iter().min_by_key(|(key, entry)| (key.is_shared(), entry.last_use));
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
        (entry.confirmed_at, entry.is_lost) = (now, false);
        // Also if the index is the same: a server of an earlier version leaves changes of permissions out of it.
        self.bytes = self.bytes - entry.slice.bytes + slice.bytes;
        entry.slice = slice;
        self.make_room();
    }

    fn mark_lost(&mut self, key: &SliceKey) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.is_lost = true;
        }
    }

    /// What there is, to go on from; `None`, and no entry any more, when nobody uses it.
    fn next_request(&mut self, key: &SliceKey, now: Instant) -> Option<KnownSlice> {
        let entry = self.entries.get(key)?;
        if now.saturating_duration_since(entry.last_use) > self.config.idle_max {
            self.remove(key);
            return None;
        }
        Some((entry.slice.index, entry.slice.version.clone()))
    }

    fn peek(&mut self, key: &SliceKey, now: Instant) -> Option<CachedRecords> {
        let entry = self.entries.get_mut(key)?;
        entry.last_use = now;
        let age = now.saturating_duration_since(entry.confirmed_at);
        if age > UNCONFIRMED_MAX {
            if age > self.config.stale_max {
                return None;
            }
            metrics::counter!("tribune.wan.stale_slices").increment(1);
        }
        let is_current = age <= UNCONFIRMED_MAX && !entry.is_lost;
        Some(CachedRecords { records: entry.slice.records.clone(), is_current })
    }
}

impl Forwarder {
    /// A catalog cache of other datacenters, for DNS.
    pub fn catalog_cache(&self, config: CatalogCacheConfig) -> CatalogCache {
        CatalogCache::new(self.datacenter_transport(), config)
    }
}

impl CatalogCache {
    pub(crate) fn new(transport: Arc<dyn DatacenterTransport>, config: CatalogCacheConfig) -> Self {
        let (single_flight, followers, fetch_timeout) = (SingleFlight::new(), Mutex::default(), config.fetch_timeout);
        let table = Arc::new(Mutex::new(SliceTable { config, entries: HashMap::new(), bytes: 0 }));
        Self(Arc::new(CatalogCacheInner { transport, table, single_flight, followers, fetch_timeout }))
    }

    /// The catalog of one datacenter, as far as it can be had from here.
    pub fn catalog(&self, datacenter: DatacenterName) -> RemoteCatalog {
        RemoteCatalog { datacenter, cache: self.clone() }
    }

    pub(crate) fn transport(&self) -> &dyn DatacenterTransport {
        &*self.0.transport
    }

    /// The records if they are cached and young enough; neither waits nor asks.
    pub(crate) fn peek(&self, key: &SliceKey) -> Option<CachedRecords> {
        self.0.table.lock().peek(key, Instant::now())
    }

    /// The records, fetched if they are not cached, once for all who ask for them.
    pub(crate) async fn get(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        if let Some(cached) = self.peek(&key) {
            return Ok(cached.records);
        }
        let (inner, wanted) = (Arc::downgrade(&self.0), key.clone());
        let call = move || async move {
            match inner.upgrade() {
                Some(inner) => inner.fetch_and_follow(wanted).await,
                None => Err(CallError::NotSent("the cache is gone".to_owned())),
            }
        };
        let shared_call = self.0.single_flight.run(&key, JoinPolicy::Any, call);
        let fetched = tokio::time::timeout(self.0.fetch_timeout, shared_call).await;
        fetched.unwrap_or_else(|_| Err(CallError::Unknown("the answer did not come in time".to_owned())))
    }

    /// How many slices are kept, and their bytes.
    pub fn size(&self) -> (usize, usize) {
        let table = self.0.table.lock();
        (table.entries.len(), table.bytes)
    }
}

#[async_trait]
impl RemoteLookup for CatalogCache {
    fn at_hand(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords> {
        let key = SliceKey::of_subject(datacenter, subject, origin, authority)?;
        let shared = self.peek(&key)?.records;
        match key.for_client(&shared, origin) {
            Some(own) => Some(self.peek(&own)?.records),
            None => Some(shared),
        }
    }

    /// A server of `datacenter` executes a prepared query, which may fail over to other datacenters.
    async fn fetch(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Result<FoundRecords, CallError> {
        let Some(key) = SliceKey::of_subject(datacenter, subject, origin, authority) else {
            let (datacenter, authority) = (datacenter.clone(), authority.clone());
            return Ok(FoundRecords { datacenter, state: Arc::default(), authority, query: None });
        };
        let shared = self.get(key.clone()).await?;
        let Some(own) = key.for_client(&shared, origin) else { return Ok(shared) };
        match tokio::time::timeout(CLIENT_SLICE_TIMEOUT, self.get(own)).await {
            Ok(Ok(sorted)) => Ok(sorted),
            // Without the client's own slice the instances are still right, only not sorted.
            _ => Ok(shared),
        }
    }
}

impl CatalogCacheInner {
    /// Only an unknown datacenter is a refusal: whatever else went wrong, there may be such records.
    async fn fetch_and_follow(&self, key: SliceKey) -> Result<FoundRecords, CallError> {
        let slice = match fetch_slice(&*self.transport, &key, None).await {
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
        // The follower ends when it finds no entry, so the table stays locked until the entry is in it.
        let mut table = self.table.lock();
        let follower = followers.spawn(follower);
        table.insert(key, slice, follower, Instant::now());
        Ok(fetched)
    }
}

fn unavailable_error(key: &SliceKey, error: &dyn std::error::Error) -> CallError {
    tracing::debug!(datacenter = %key.datacenter, wanted = ?key.subject, %error, "a slice could not be fetched");
    CallError::NotSent(error.to_string())
}

/// Keeps one entry fresh until nobody uses it.
async fn follow_slice(transport: Arc<dyn DatacenterTransport>, table: Arc<Mutex<SliceTable>>, key: SliceKey) {
    let (mut pause, mut is_lost) = (BACKOFF_MIN, false);
    loop {
        let Some(known) = table.lock().next_request(&key, Instant::now()) else { return };
        // Whether the other side answers again is to be known now, not when something changes.
        let fetched = fetch_slice(&*transport, &key, Some(known).filter(|_| !is_lost)).await;
        is_lost = !matches!(fetched, Ok(Ok(_)));
        match fetched {
            Ok(Ok(slice)) => {
                pause = BACKOFF_MIN;
                table.lock().update(&key, slice, Instant::now());
                tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
            }
            // The datacenter has gone, or the slice has become too long to be sent again and again.
            Err(ForwardError::UnknownDatacenter | ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _)) => {
                table.lock().remove(&key);
                return;
            }
            // What is kept for a token ends with it.
            Err(failure) if failure.is_unknown_token() => {
                table.lock().remove(&key);
                return;
            }
            Ok(Err(_)) | Err(_) => {
                table.lock().mark_lost(&key);
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(BACKOFF_MAX);
            }
        }
    }
}

/// What is cached, from which the next question goes on.
type KnownSlice = (Index, Option<QueryResultVersion>);

type Fetched = Result<Result<CatalogSlice, CallError>, ForwardError>;

/// Asks for what is there now, or for what is newer than `known`.
async fn fetch_slice(transport: &dyn DatacenterTransport, key: &SliceKey, known: Option<KnownSlice>) -> Fetched {
    match &key.subject {
        SliceSubject::Topic(topic) => {
            // A topic that never changed has no index; one is the first there is.
            let newer = known.map(|(index, _)| (index.max(Index(1)), QUERY_WAIT));
            let (after, wait) = newer.unwrap_or_default();
            request_slice(transport, key, topic, after, wait, false).await
        }
        SliceSubject::Query(name, origin) => {
            request_query(transport, key, name, origin, known.and_then(|(_, version)| version)).await
        }
    }
}

/// Asks for the slice of a topic: at once, or when it is newer than `after`. Where and on whose authority is that of
/// the key.
pub(crate) async fn request_slice(
    transport: &dyn DatacenterTransport,
    SliceKey { datacenter, authority, .. }: &SliceKey,
    topic: &Topic,
    after: Index,
    wait: Duration,
    fresh: bool,
) -> Fetched {
    if !topic.is_of_catalog() {
        return Ok(Err(CallError::Refused(format!("a slice holds only nodes, services and checks, not {topic:?}"))));
    }
    let question =
        SliceRequest { topic: topic.clone(), index: after, wait_ms: rpc::wait_ms(wait), fresh, address: None };
    let kind = if after > Index(0) { RequestKind::Wait(wait) } else { RequestKind::Read };
    let called = rpc::call_server(transport, datacenter, NodeCall::Slice, &question, kind, authority).await?;
    let (answer, bytes): (Result<SliceResponse, CallErrorMessage>, _) = called;
    Ok(answer.map_err(CallError::from).and_then(|answer| {
        let (datacenter, state) = (datacenter.clone(), state_from_records(answer.records)?);
        let records = FoundRecords { datacenter, state, authority: authority.clone(), query: None };
        Ok(CatalogSlice { index: answer.index, records, version: None, bytes })
    }))
}

/// Has a server of a datacenter execute a prepared query, at once or when it finds something else than it did.
async fn request_query(
    transport: &dyn DatacenterTransport,
    SliceKey { datacenter, authority, .. }: &SliceKey,
    name: &FoldedName,
    origin: &QueryOrigin,
    known: Option<QueryResultVersion>,
) -> Fetched {
    let kind = if known.is_some() { RequestKind::Wait(QUERY_WAIT) } else { RequestKind::Read };
    let (name, origin) = (name.as_str().to_owned(), origin.clone());
    let question = PreparedQueryRequest { name, origin, known, wait_ms: rpc::wait_ms(QUERY_WAIT) };
    let called = rpc::call_server(transport, datacenter, NodeCall::Query, &question, kind, authority).await?;
    let (answer, bytes): (Result<PreparedQueryResponse, CallErrorMessage>, _) = called;
    Ok(answer.map_err(CallError::from).and_then(|answer| {
        let PreparedQueryResponse { mark, query, datacenter, records } = answer;
        let (state, authority) = (state_from_records(records)?, authority.clone());
        let records = FoundRecords { datacenter, state, authority, query: query.map(Arc::new) };
        Ok(CatalogSlice { index: mark.index, records, version: Some(mark), bytes })
    }))
}

pub(crate) fn state_from_records(records: Vec<SnapshotRecord>) -> Result<Arc<State>, CallError> {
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
        let (datacenter, authority) = (DatacenterName::new("dc1").unwrap(), Authority::anonymous());
        let shared = SliceKey::of_topic(&datacenter, &Topic::Nodes, &authority);
        let of_client = |last: u8| {
            let origin = QueryOrigin { node: None, client: Some([10, 0, 0, last].into()) };
            SliceKey { subject: SliceSubject::Query(FoldedName::new("near"), origin), ..shared.clone() }
        };
        let records = FoundRecords { datacenter, state: Arc::default(), authority, query: None };
        let mut now = Instant::now();
        for key in [shared.clone()].into_iter().chain((0..10).map(of_client)) {
            let slice = CatalogSlice { index: Index(1), records: records.clone(), version: None, bytes: 0 };
            now += Duration::from_millis(1);
            table.insert(key, slice, tokio::spawn(async {}).abort_handle(), now);
        }
        assert!(table.peek(&shared, now).is_some());
        assert!(table.peek(&of_client(9), now).is_some() && table.peek(&of_client(0), now).is_none());
    }
}
