//! Prepared query execution for DNS: returns local instances, or else those of the first failover datacenter that has
//! any.
//!
//! ```text
//!  own state ─ some ─▶ found here
//!      ╰─ none ─▶ the other datacenters in the order of the query ─▶ cached slice, else fetch ─ some ─▶ found there
//!                      ╰─ skipping recently unresponsive ones, if the caller cannot wait
//! ```
//!
//! Datacenters are queried a few at a time with short timeouts, because DNS clients do not wait long. If a datacenter
//! that may have instances does not respond, the result is an error rather than an empty answer.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::select_all;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tribune_core::acl::TokenSecret;
use tribune_core::dns::DnsSubject;
use tribune_core::prepared_query::{
    NEAR_AGENT, NEAR_CLIENT, PreparedQueryDefinition, QueryOrigin, ServiceQuery, failover_datacenters, has_match,
};
use tribune_core::state::SnapshotRecord;
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, FoldedName, FoundRecords, Index,
    ReadConsistency, RemoteLookup, State, Topic, Watch, WatchedTopics, reauthorize_after,
};

use crate::catalog_cache::{CachedRecords, CatalogCache, SliceKey};
use crate::forward::error::ForwardError;
use crate::rpc::{self, PreparedQueryRequest, PreparedQueryResponse, QueryResultVersion};
use crate::wan::forwarder::Forwarder;
use crate::wan::outbound_tokens::authorize_in;
use crate::wan::service_summary::ServiceSummaries;

/// Total timeout for failover. It is shorter than a client agent's timeout for its server.
const SEARCH_TIME: Duration = Duration::from_millis(2500);
/// Timeout per datacenter, long enough for a handshake over a high-latency link.
const DATACENTER_TIME: Duration = Duration::from_millis(1500);
/// Number of datacenters queried concurrently.
const CONCURRENT_DATACENTERS: usize = 4;
/// Time for which an unresponsive datacenter is skipped before one query retries it.
const UNRESPONSIVE_PAUSE: Duration = Duration::from_secs(5);
/// Interval at which watched queries check other datacenters for changes.
const REMOTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between results that are sent only because nodes or coordinates changed.
const CONTEXT_PAUSE: Duration = Duration::from_secs(2);

/// Executes prepared queries. Clones are cheap and share state.
#[derive(Clone)]
pub struct PreparedQueryExecutor(Arc<QueryExecutorInner>);

/// The reason a prepared query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryFailure {
    /// The caller's token is unknown, or a server or datacenter is unavailable.
    #[error(transparent)]
    Caller(#[from] AuthorizeError),
    /// The token that is stored in the query no longer exists.
    #[error("the prepared query's token was not found")]
    QueryToken,
}

impl From<CallError> for QueryFailure {
    fn from(error: CallError) -> Self {
        Self::Caller(error.into())
    }
}

struct QueryExecutorInner {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    remotes: Option<RemoteDatacenters>,
}

/// The other datacenters.
struct RemoteDatacenters {
    forwarder: Forwarder,
    catalog_cache: CatalogCache,
    summaries: ServiceSummaries,
    /// The time at which each datacenter last failed to respond. Contains only known datacenters.
    unresponsive: Mutex<HashMap<DatacenterName, Instant>>,
}

impl PreparedQueryExecutor {
    /// Creates an executor without failover, for datacenter `own`.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>) -> Self {
        Self(Arc::new(QueryExecutorInner { own, catalog, remotes: None }))
    }

    /// Creates an executor that fails over to other datacenters. The catalog cache and summaries must belong to the
    /// forwarder.
    pub fn with_failover(
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        forwarder: Forwarder,
        catalog_cache: CatalogCache,
        summaries: ServiceSummaries,
    ) -> Self {
        let remotes = RemoteDatacenters { forwarder, catalog_cache, summaries, unresponsive: Mutex::default() };
        Self(Arc::new(QueryExecutorInner { own, catalog, remotes: Some(remotes) }))
    }

    /// Returns the result of the query with this ID or name, if it is available without a remote call.
    fn peek(&self, name: &str, caller: &Authority) -> Option<FoundRecords> {
        let (local, remotes) = self.0.look_up_locally(name, caller).ok()?;
        let (Some(remotes), Some(query)) = (remotes, &local.query) else { return Some(local) };
        let authority = &local.authority;
        let topic = service_topic(query);
        let mut all_known = true;
        for datacenter in remotes.failover_order(&self.0.own, query) {
            match remotes.catalog_cache.peek(&SliceKey::of_topic(&datacenter, &topic, authority)) {
                Some(CachedRecords { records, is_current: true }) => {
                    if has_match(records.state.view(&records.authority), &query.service) {
                        return Some(FoundRecords { query: local.query, ..records });
                    }
                }
                _ if remotes.was_unresponsive(&datacenter) => all_known = false,
                _ => return None,
            }
        }
        all_known.then_some(local)
    }

    /// Executes a query, calling other datacenters if necessary.
    async fn execute(&self, name: &str, caller: &Authority) -> Result<FoundRecords, QueryFailure> {
        let (local, remotes) = self.0.look_up_locally(name, caller)?;
        Ok(self.fail_over(&local, remotes).await?.unwrap_or(local))
    }

    /// Returns the result from another datacenter, if the query fails over.
    async fn fail_over(
        &self,
        local: &FoundRecords,
        remotes: Option<&RemoteDatacenters>,
    ) -> Result<Option<FoundRecords>, CallError> {
        let (Some(remotes), Some(query)) = (remotes, &local.query) else { return Ok(None) };
        let found = remotes.search(&self.0.own, query, &local.authority).await?;
        Ok(found.map(|found| FoundRecords { query: local.query.clone(), ..found }))
    }

    /// Returns the result of a query as soon as it differs from the version that the caller knows, or at `until`.
    pub(crate) async fn execute_when_changed(
        &self,
        request: &PreparedQueryRequest,
        until: Instant,
        authorizer: &dyn Authorizer,
        mut caller: Authority,
    ) -> Result<PreparedQueryResponse, QueryFailure> {
        let (known, mut has_waited) = (request.known.as_ref(), false);
        loop {
            let (local, remotes) = self.0.look_up_locally(&request.name, &caller)?;
            if caller.predates(&local.state) {
                caller = authorizer.renew(&caller).await?;
                continue;
            }
            let remote = self.fail_over(&local, remotes).await?;
            let (topics, context) = (query_topics(local.query.as_deref()), context_topics(local.query.as_deref()));
            let version = result_version(&local, remote.as_ref(), &topics, &context);
            if known.is_none_or(|known| version.is_newer_than(known, has_waited)) || Instant::now() >= until {
                // Reject a token that was deleted during the failover. Other changes need no new result: the state was
                // read with the rights it had then, and the next request sees the newer index.
                authorizer.renew(&caller).await?;
                return Ok(build_response(remote.unwrap_or(local), version, &request.origin));
            }
            let mut wait = until.saturating_duration_since(Instant::now());
            if remotes.is_some() {
                wait = wait.min(REMOTE_CHECK_INTERVAL);
            }
            let FoundRecords { authority, state, .. } = local;
            drop(state);
            let watch =
                Watch { catalog: &*self.0.catalog, authorizer, topics: &topics, consistency: ReadConsistency::Stale };
            let seen = known.filter(|known| known.index == version.index).and_then(|known| known.context);
            // The query may run with a token of its own. A change of either token ends the wait.
            let changed = async {
                tokio::select! {
                    changed = watch.wait(&authority, version.index, wait) => changed.map(drop),
                    changed = self.wait_for_context(&context, seen, wait, &authority) => Ok(changed?),
                }
            };
            let (changed, renewed) = reauthorize_after(authorizer, &caller, changed).await?;
            match changed {
                Some(Err(AuthorizeError::UnknownToken)) => return Err(QueryFailure::QueryToken),
                Some(Err(error)) => return Err(error.into()),
                Some(Ok(())) | None => (caller, has_waited) = (renewed, true),
            }
        }
    }

    /// Returns once one of `topics` has an index above `seen`, but no sooner than after [`CONTEXT_PAUSE`]. Never
    /// returns if there is nothing to compare.
    async fn wait_for_context(
        &self,
        topics: &[Topic],
        seen: Option<Index>,
        wait: Duration,
        authority: &Authority,
    ) -> Result<(), CallError> {
        let Some(seen) = seen.filter(|_| !topics.is_empty()) else { return pending().await };
        sleep(CONTEXT_PAUSE).await;
        let changes = topics.iter().map(|topic| self.0.catalog.wait_for_change(topic, seen, wait, authority));
        select_all(changes).await.0.map(drop)
    }

    /// Returns the query's name if it must be executed in this datacenter.
    fn own_query<'s>(&self, datacenter: &DatacenterName, subject: &'s DnsSubject) -> Option<&'s str> {
        match subject {
            DnsSubject::Query(name) if *datacenter == self.0.own => Some(name),
            _ => None,
        }
    }
}

/// DNS lookups on a server: executes local queries, and calls other datacenters for their queries and catalogs.
#[async_trait]
impl RemoteLookup for PreparedQueryExecutor {
    fn cached(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords> {
        match self.own_query(datacenter, subject) {
            Some(name) => self.peek(name, authority),
            None => self.0.remotes.as_ref()?.catalog_cache.cached(datacenter, subject, origin, authority),
        }
    }

    async fn fetch(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Result<FoundRecords, CallError> {
        match (self.own_query(datacenter, subject), &self.0.remotes) {
            (Some(name), _) => self.execute(name, authority).await.map_err(|failure| match failure {
                QueryFailure::Caller(error) => error.into(),
                QueryFailure::QueryToken => CallError::Unknown(failure.to_string()),
            }),
            (None, Some(remotes)) => remotes.catalog_cache.fetch(datacenter, subject, origin, authority).await,
            (None, None) => Err(ForwardError::UnknownDatacenter.into()),
        }
    }
}

impl QueryExecutorInner {
    fn newest_state(&self, authority: &Authority) -> Result<Arc<State>, CallError> {
        self.catalog.cached(&Topic::Queries, authority).ok_or_else(rpc::leaderless_error)
    }

    /// Executes a query locally. Also returns the remote datacenters if the query fails over.
    fn look_up_locally(
        &self,
        name: &str,
        caller: &Authority,
    ) -> Result<(FoundRecords, Option<&RemoteDatacenters>), QueryFailure> {
        let state = self.newest_state(caller)?;
        let own = |query, state, authority| FoundRecords { query, datacenter: self.own.clone(), state, authority };
        let Some(query) = state.find_prepared_query(name).ok().flatten().map(|found| Arc::new(found.value)) else {
            return Ok((own(None, state, caller.clone()), None));
        };
        let authority = self.executing_authority(&state, &query, caller)?;
        let goes_on = query.service.fails_over() && !has_match(state.view(&authority), &query.service);
        Ok((own(Some(query), state, authority), self.remotes.as_ref().filter(|_| goes_on)))
    }

    /// Returns the authority of the token stored in the query, or the caller's if there is none.
    fn executing_authority(
        &self,
        state: &State,
        query: &PreparedQueryDefinition,
        caller: &Authority,
    ) -> Result<Authority, QueryFailure> {
        match caller {
            Authority::Token(token) if !query.token.is_empty() => {
                let secret = TokenSecret::new(query.token.clone());
                let found = authorize_in(state, &secret, &self.own, token.rights.default_policy());
                Ok(Authority::Token(Arc::new(found.ok_or(QueryFailure::QueryToken)?)))
            }
            caller => Ok(caller.clone()),
        }
    }
}

impl RemoteDatacenters {
    /// Returns the failover datacenters in order, omitting those known to have no instances.
    fn failover_order(&self, own: &DatacenterName, query: &PreparedQueryDefinition) -> Vec<DatacenterName> {
        let mut order = failover_datacenters(&query.service, own, &self.forwarder.distances());
        if !query.service.may_return_critical() {
            order.retain(|datacenter| !self.summaries.lacks(datacenter, &query.service.service));
        }
        order
    }

    fn was_unresponsive(&self, datacenter: &DatacenterName) -> bool {
        let since = self.unresponsive.lock().get(datacenter).copied();
        since.is_some_and(|since| since.elapsed() < UNRESPONSIVE_PAUSE)
    }

    fn note_response(&self, datacenter: &DatacenterName, is_silent: bool) {
        let mut silent = self.unresponsive.lock();
        match is_silent {
            true => _ = silent.insert(datacenter.clone(), Instant::now()),
            false => _ = silent.remove(datacenter),
        }
    }

    /// Returns the result from the first datacenter that has instances. Cached data from an unresponsive datacenter is
    /// the last resort.
    async fn search(
        &self,
        own: &DatacenterName,
        query: &PreparedQueryDefinition,
        authority: &Authority,
    ) -> Result<Option<FoundRecords>, CallError> {
        let topic = service_topic(query);
        let (deadline, mut resort, mut is_unsure) = (Instant::now() + SEARCH_TIME, None, false);
        let asked = self
            .failover_order(own, query)
            .into_iter()
            .map(|datacenter| self.fetch_service(datacenter, &topic, authority));
        let mut answers = stream::iter(asked).buffered(CONCURRENT_DATACENTERS);
        loop {
            match timeout_at(deadline, answers.next()).await {
                Ok(None) => break,
                Ok(Some(Ok(CachedRecords { records, is_current }))) => {
                    if has_match(records.state.view(&records.authority), &query.service) {
                        if is_current {
                            return Ok(Some(records));
                        }
                        resort.get_or_insert(records);
                    }
                    is_unsure |= !is_current;
                }
                // There is no such datacenter.
                Ok(Some(Err(CallError::Refused(_)))) => {}
                Ok(Some(Err(CallError::NotSent(_) | CallError::Unknown(_)))) => is_unsure = true,
                Err(_) => {
                    is_unsure = true;
                    break;
                }
            }
        }
        if resort.is_none() && is_unsure {
            let reason = "a datacenter that may have instances did not respond";
            return Err(CallError::Unknown(reason.to_owned()));
        }
        Ok(resort)
    }

    /// Returns one datacenter's records for the service.
    async fn fetch_service(
        &self,
        datacenter: DatacenterName,
        topic: &Topic,
        authority: &Authority,
    ) -> Result<CachedRecords, CallError> {
        let key = SliceKey::of_topic(&datacenter, topic, authority);
        if let Some(cached) = self.catalog_cache.peek(&key) {
            self.note_response(&datacenter, !cached.is_current);
            return Ok(cached);
        }
        let asked = timeout(DATACENTER_TIME, self.catalog_cache.get(key)).await;
        let asked = asked.unwrap_or_else(|_| Err(ForwardError::Unreachable.into()));
        if let Err(error) = &asked {
            tracing::debug!(%datacenter, %error, "skipping datacenter in prepared query failover");
        }
        self.note_response(&datacenter, matches!(asked, Err(CallError::NotSent(_) | CallError::Unknown(_))));
        asked.map(|records| CachedRecords { records, is_current: true })
    }
}

fn service_topic(query: &PreparedQueryDefinition) -> Topic {
    Topic::Service(FoldedName::new(&query.service.service))
}

/// Returns the topics that a result depends on in the datacenter of the query.
fn query_topics(query: Option<&PreparedQueryDefinition>) -> WatchedTopics {
    let mut topics = WatchedTopics::new(Topic::Queries);
    if let Some(query) = query {
        topics.add_topic(service_topic(query));
        if query.service.near_node().is_some() {
            topics.add_topic(Topic::Coordinates);
        }
    }
    topics
}

/// Returns the other topics that a result depends on. They change often and mostly without effect on it.
fn context_topics(query: Option<&PreparedQueryDefinition>) -> Vec<Topic> {
    match query.map(|query| query.service.near.as_str()) {
        Some(NEAR_AGENT) => vec![Topic::Coordinates],
        Some(NEAR_CLIENT) => vec![Topic::Coordinates, Topic::Nodes],
        _ => Vec::new(),
    }
}

fn result_version(
    local: &FoundRecords,
    remote: Option<&FoundRecords>,
    topics: &WatchedTopics,
    context: &[Topic],
) -> QueryResultVersion {
    let there = |(found, query): (&FoundRecords, &PreparedQueryDefinition)| {
        (found.datacenter.clone(), found.state.index_of(&service_topic(query)))
    };
    QueryResultVersion {
        index: topics.visible_index(local.state.view(&local.authority)),
        elsewhere: remote.zip(local.query.as_deref()).map(there),
        context: Some(context.iter().map(|topic| local.state.index_of(topic)).max().unwrap_or_default()),
    }
}

impl QueryResultVersion {
    /// Returns whether this version supersedes `known`. Servers may see other datacenters differently, so such a
    /// difference counts only after a wait. A lagging server's version is never newer.
    fn is_newer_than(&self, known: &Self, has_waited: bool) -> bool {
        let has_new_context = known.context.is_some() && self.context > known.context;
        let differs = (self.elsewhere != known.elsewhere || has_new_context) && has_waited;
        self.index > known.index || (self.index == known.index && differs)
    }
}

fn build_response(result: FoundRecords, mark: QueryResultVersion, origin: &QueryOrigin) -> PreparedQueryResponse {
    let FoundRecords { query, datacenter, state, authority } = result;
    let records: Vec<SnapshotRecord> = match &query {
        Some(query) => state.view(&authority).prepared_query_slice(&query.service, origin),
        None => State::default().view(&authority).slice(&Topic::Queries),
    };
    PreparedQueryResponse { mark, query: query.as_deref().map(public_part), datacenter, records }
}

/// Returns the fields that a caller needs to order the selected instances. Reading the rest of the definition requires
/// `query:read`, which executing it does not.
fn public_part(query: &PreparedQueryDefinition) -> PreparedQueryDefinition {
    let ServiceQuery { service, near, ignore_check_ids, .. } = query.service.clone();
    PreparedQueryDefinition {
        service: ServiceQuery { service, near, ignore_check_ids, ..ServiceQuery::default() },
        dns_ttl: query.dns_ttl.clone(),
        dns_ttl_span: query.dns_ttl_span,
        ..PreparedQueryDefinition::default()
    }
}
