//! A client agent's DNS lookups in other datacenters. Its servers hold the data; this cache only absorbs repeated
//! questions, and answers while no server responds.
//!
//! Nothing is refreshed in the background, so a name that is not queried causes no traffic here or on the WAN.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tribune_core::dns::DnsSubject;
use tribune_core::federation::{FederatedRecords, ServiceSearch};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::state::SliceChanges;
use tribune_core::{Authority, CallError, DatacenterName, FoundRecords, RemoteLookup, Topic};

use crate::calls::{self, LookupRequest, LookupResponse, LookupSubject};
use crate::catalog_cache::CatalogCache;
use crate::followed_slice::FollowedSlice;
use crate::forward::error::ForwardError;
use crate::forward::single_flight::{JoinPolicy, SingleFlight};

/// Age after which one reader asks a server again, while the others still get the cached result.
const REFRESH_AFTER: Duration = Duration::from_millis(200);

/// Age after which all readers wait for a server.
const CURRENT_MAX: Duration = Duration::from_millis(500);

/// Interval between attempts while no server responds.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Maximum wait for a server if there is a cached result. The server may itself wait a second for the WAN.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum wait otherwise: just under the five-second timeout of resolvers.
const FETCH_TIMEOUT: Duration = Duration::from_millis(4500);

/// Maximum age of a result that is served while no server responds, like that of the datacenter's own services.
const STALE_MAX: Duration = Duration::from_secs(600);

/// Memory limit for the encoded results, and the cost of one that is empty, in bytes.
const CACHE_BYTES_MAX: u64 = 64 << 20;
const ENTRY_BYTES: usize = 2048;

type LookupKey = (LookupSubject, Authority);

type LookupOutcome = Result<FederatedRecords, CallError>;

/// The [`RemoteLookup`] of a client agent.
#[derive(Clone)]
pub(crate) struct LookupCache {
    own: DatacenterName,
    /// Executes prepared queries, and reads the local datacenter.
    slices: CatalogCache,
    results: Cache<LookupKey, Arc<CachedLookup>>,
    single_flight: Arc<SingleFlight<LookupKey, LookupOutcome>>,
}

struct CachedLookup {
    records: FederatedRecords,
    version: u64,
    /// The replica of each part.
    slices: Vec<FollowedSlice>,
    confirmed_at: Instant,
    /// When a reader last went to ask a server, and whether the last attempt failed.
    attempt: Mutex<(Instant, bool)>,
}

impl CachedLookup {
    fn slices(&self) -> impl Iterator<Item = (&DatacenterName, &FollowedSlice)> {
        self.records.parts.iter().map(|part| &part.datacenter).zip(&self.slices)
    }

    fn weight(&self) -> u32 {
        u32::try_from(ENTRY_BYTES + self.slices.iter().map(FollowedSlice::bytes).sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// Returns the records as they are served while no server responds.
    fn to_stale(&self) -> Option<FederatedRecords> {
        let age = self.confirmed_at.elapsed();
        let mut records = self.records.clone();
        records.parts.iter_mut().for_each(|part| part.age = Some(age + part.age.unwrap_or_default()));
        let has_nodes = |part: &FoundRecords| part.state.view(&part.authority).nodes().next().is_some();
        (age < STALE_MAX && records.parts.iter().any(has_nodes)).then_some(records)
    }
}

impl LookupCache {
    pub(crate) fn new(own: DatacenterName, slices: CatalogCache) -> Self {
        let weigh = |_: &LookupKey, it: &Arc<CachedLookup>| it.weight();
        let results = Cache::builder().max_capacity(CACHE_BYTES_MAX).weigher(weigh).time_to_live(STALE_MAX).build();
        Self { own, slices, results, single_flight: Arc::new(SingleFlight::new()) }
    }

    /// Returns the key for a subject, or `None` if the slices serve it.
    fn key(&self, datacenter: &DatacenterName, subject: &DnsSubject, authority: &Authority) -> Option<LookupKey> {
        let topic = subject.topic().filter(|_| *datacenter != self.own)?;
        Some((LookupSubject::Remote(datacenter.clone(), topic), authority.to_bearer()))
    }

    fn peek(&self, key: &LookupKey) -> Option<FederatedRecords> {
        let cached = self.results.get(key)?;
        let now = Instant::now();
        let mut attempt = cached.attempt.lock();
        let (attempted_at, has_failed) = *attempt;
        if now - attempted_at > if has_failed { RETRY_PAUSE } else { REFRESH_AFTER } {
            attempt.0 = now;
            return None;
        }
        match has_failed {
            true => cached.to_stale(),
            false => (now - cached.confirmed_at <= CURRENT_MAX).then(|| cached.records.clone()),
        }
    }

    async fn get(&self, key: LookupKey) -> LookupOutcome {
        let cache = self.clone();
        let wanted = key.clone();
        self.single_flight.run(&key, JoinPolicy::Any, move || async move { cache.refresh(wanted).await }).await
    }

    async fn refresh(&self, key: LookupKey) -> LookupOutcome {
        let cached = self.results.get(&key);
        let limit =
            if cached.as_ref().is_some_and(|it| it.to_stale().is_some()) { REFRESH_TIMEOUT } else { FETCH_TIMEOUT };
        let call = self.request(&key, cached.as_deref());
        let failure = match timeout(limit, call).await.unwrap_or(Err(ForwardError::TimedOut)) {
            Ok(result) => {
                let result = result.map(Arc::new);
                match &result {
                    Ok(new) => self.results.insert(key, Arc::clone(new)),
                    Err(_) => self.results.invalidate(&key),
                }
                return result.map(|new| new.records.clone());
            }
            Err(failure) => failure,
        };

        if failure.is_unknown_token() {
            self.results.invalidate(&key);
        }
        let stale = cached.filter(|_| !failure.is_unknown_token()).and_then(|cached| {
            *cached.attempt.lock() = (Instant::now(), true);
            cached.to_stale()
        });
        stale.ok_or_else(|| CallError::NotSent(failure.to_string()))
    }

    /// Requests the changes since `known`, or all records if those do not apply.
    async fn request(
        &self,
        (subject, authority): &LookupKey,
        mut known: Option<&CachedLookup>,
    ) -> Result<Result<CachedLookup, CallError>, ForwardError> {
        loop {
            let slices = known.iter().flat_map(|known| known.slices());
            let cursors = slices.map(|(datacenter, slice)| (datacenter.clone(), slice.cursor())).collect();
            let request = LookupRequest { subject: subject.clone(), known: known.map(|it| it.version), cursors };
            let (response, _) = calls::call_server(self.slices.transport(), &self.own, &request, authority).await?;
            match to_cached(response, &subject.topic(), known, authority).transpose() {
                Some(result) => return Ok(result),
                None if known.take().is_some() => {}
                None => return Ok(Err(CallError::NotSent("the server sent an invalid response".to_owned()))),
            }
        }
    }
}

impl RemoteLookup for LookupCache {
    fn cached(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords> {
        match self.key(datacenter, subject, authority) {
            Some(key) => self.peek(&key)?.parts.pop(),
            None => self.slices.cached(datacenter, subject, origin, authority),
        }
    }

    fn fetch<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        subject: &'a DnsSubject,
        origin: &'a QueryOrigin,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move {
            match self.key(datacenter, subject, authority) {
                Some(key) => self.get(key).await?.parts.pop().ok_or_else(|| ForwardError::Unreachable.into()),
                None => self.slices.fetch(datacenter, subject, origin, authority).await,
            }
        })
    }

    fn cached_search(&self, search: &ServiceSearch, authority: &Authority) -> Option<FederatedRecords> {
        self.peek(&(LookupSubject::Search(search.clone()), authority.to_bearer()))
    }

    fn search<'a>(
        &'a self,
        search: &'a ServiceSearch,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { self.get((LookupSubject::Search(search.clone()), authority.to_bearer())).await })
    }
}

/// Returns `None` if the response does not apply to `known`.
fn to_cached(
    response: LookupResponse,
    topic: &Topic,
    known: Option<&CachedLookup>,
    authority: &Authority,
) -> Result<Option<CachedLookup>, CallError> {
    let (version, parts, changes, unreachable) = match response {
        LookupResponse::Found { version, parts, changes, unreachable } => (version, parts, changes, unreachable),
        LookupResponse::Unknown(reason) => return Err(CallError::Refused(reason)),
        LookupResponse::Unavailable(reason) => return Err(CallError::NotSent(reason)),
    };

    let apply = |((datacenter, _), changes): (&(DatacenterName, Option<Duration>), SliceChanges)| {
        let base = known.and_then(|known| known.slices().find(|(name, _)| *name == datacenter));
        let base = base.map(|(_, slice)| slice.clone()).unwrap_or_default();
        base.apply(topic, changes).ok().filter(FollowedSlice::is_complete)
    };
    let slices: Option<Vec<_>> = match changes {
        Some(changes) => parts.iter().zip(changes).map(apply).collect(),
        None => known.map(|known| known.slices.clone()),
    };
    let Some(slices) = slices.filter(|slices| slices.len() == parts.len()) else { return Ok(None) };

    let to_part = |((datacenter, age), slice): (_, &FollowedSlice)| FoundRecords {
        age,
        version: Some(version),
        ..FoundRecords::new(datacenter, Arc::clone(slice.state()), authority.clone())
    };
    let records = FederatedRecords { parts: parts.into_iter().zip(&slices).map(to_part).collect(), unreachable };
    let now = Instant::now();
    Ok(Some(CachedLookup { records, version, slices, confirmed_at: now, attempt: Mutex::new((now, false)) }))
}
