//! What a prepared query finds, for those who ask by DNS: the instances of this datacenter, else those of the first
//! other one that has any.
//!
//! ```text
//!  own state ─ some ─▶ found here
//!      ╰─ none ─▶ the other datacenters in the order of the query ─▶ cached slice, else asked ─ some ─▶ found there
//!                      ╰─ without those that did not answer lately, when there is no time to wait
//! ```
//!
//! Datacenters are asked a few at a time and never for long: a DNS client does not wait. When one that may have
//! instances does not answer, it is unknown whether there are any, which is an error and not an empty answer.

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
    NEAR_AGENT, NEAR_CLIENT, PreparedQueryDefinition, QueryOrigin, failover_datacenters, has_match,
};
use tribune_core::state::SnapshotRecord;
use tribune_core::{
    Authority, CallError, Catalog, DatacenterName, FoldedName, FoundRecords, Index, RemoteLookup, State, Topic,
};

use crate::catalog_cache::{CachedRecords, CatalogCache, SliceKey};
use crate::forward_error::ForwardError;
use crate::forwarder::Forwarder;
use crate::outbound_tokens::authorize_in;
use crate::rpc::{self, PreparedQueryResponse, QueryResultVersion};
use crate::summary::ServiceSummaries;

/// How long all other datacenters together may take; less than a client agent waits for its server.
const SEARCH_TIME: Duration = Duration::from_millis(2500);
/// How long one of them may take. A handshake over a long way fits in.
const DATACENTER_TIME: Duration = Duration::from_millis(1500);
/// How many of them are asked at the same time.
const CONCURRENT_DATACENTERS: usize = 4;
/// How long a datacenter that did not answer is skipped; then one query tries it again.
const UNRESPONSIVE_PAUSE: Duration = Duration::from_secs(5);
/// How soon those who watch a query learn of changes in other datacenters.
const REMOTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two results that are sent only because ACLs, nodes or coordinates have changed.
const CONTEXT_PAUSE: Duration = Duration::from_secs(2);

/// Executes prepared queries. Clones are cheap and share everything.
#[derive(Clone)]
pub struct PreparedQueryExecutor(Arc<QueryExecutorInner>);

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
    /// Which did not answer, and when. Holds only datacenters that are known.
    unresponsive: Mutex<HashMap<DatacenterName, Instant>>,
}

impl PreparedQueryExecutor {
    /// Executes queries in datacenter `own` only.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>) -> Self {
        Self(Arc::new(QueryExecutorInner { own, catalog, remotes: None }))
    }

    /// Fails over to the other datacenters as well. Catalog cache and summaries are those of the forwarder.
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

    /// What the query of this id or name finds, if that is known already.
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

    /// The same; other datacenters are asked when it is not known.
    async fn execute(&self, name: &str, caller: &Authority) -> Result<FoundRecords, CallError> {
        let (local, remotes) = self.0.look_up_locally(name, caller)?;
        let (Some(remotes), Some(query)) = (remotes, &local.query) else { return Ok(local) };
        Ok(match remotes.search(&self.0.own, query, &local.authority).await? {
            Some(found) => FoundRecords { query: local.query, ..found },
            None => local,
        })
    }

    /// What a query finds as soon as it is not what `known` is the mark of, or at `until`.
    pub(crate) async fn execute_when_changed(
        &self,
        name: &str,
        origin: &QueryOrigin,
        known: Option<&QueryResultVersion>,
        until: Instant,
        authority: &Authority,
    ) -> Result<PreparedQueryResponse, CallError> {
        let mut has_waited = false;
        loop {
            // Taken before the query is executed, so that no change in between is missed.
            let before = self.0.newest_state(authority)?;
            let result = self.execute(name, authority).await?;
            let topics = query_topics(result.query.as_deref(), &before);
            let context = context_topics(result.query.as_deref(), authority);
            let context_index = context.iter().map(|topic| before.index_of(topic)).max().unwrap_or_default();
            let mark = self.result_version(&result, &topics, context_index);
            let is_news = known.is_none_or(|known| {
                // Servers may see the other datacenters differently: that alone is reported only after a wait. A server
                // that is behind another has no news.
                let has_new_context = known.context.is_some_and(|index| context_index > index);
                let differs = (mark.elsewhere != known.elsewhere || has_new_context) && has_waited;
                mark.index > known.index || (mark.index == known.index && differs)
            });
            if is_news || Instant::now() >= until {
                return Ok(build_response(result, mark, origin));
            }
            let mut wait = until.saturating_duration_since(Instant::now());
            if !self.is_final(&result) {
                wait = wait.min(REMOTE_CHECK_INTERVAL);
            }
            let catalog = &self.0.catalog;
            let changes = topics.iter().map(|(topic, after)| catalog.wait_for_change(topic, *after, wait, authority));
            let seen = known.filter(|known| known.index == mark.index).and_then(|known| known.context);
            tokio::select! {
                (changed, ..) = select_all(changes) => drop(changed?),
                changed = self.wait_for_context(&context, seen, wait, authority) => changed?,
            }
            has_waited = true;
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

    /// Whether other datacenters cannot change what was found.
    fn is_final(&self, result: &FoundRecords) -> bool {
        let FoundRecords { query: Some(query), datacenter, state, authority } = result else { return true };
        let is_here = *datacenter == self.0.own && has_match(state.view(authority), &query.service);
        self.0.remotes.is_none() || !query.service.fails_over() || is_here
    }

    fn result_version(&self, result: &FoundRecords, topics: &[(Topic, Index)], context: Index) -> QueryResultVersion {
        let index = topics.iter().map(|(_, index)| *index).max().unwrap_or_default();
        let elsewhere = result.query.as_ref().filter(|_| result.datacenter != self.0.own);
        let there = |query: &Arc<PreparedQueryDefinition>| result.state.index_of(&service_topic(query));
        let elsewhere = elsewhere.map(|query| (result.datacenter.clone(), there(query)));
        QueryResultVersion { index, elsewhere, context: Some(context) }
    }

    /// The name of a query that is to be executed here.
    fn own_query<'s>(&self, datacenter: &DatacenterName, subject: &'s DnsSubject) -> Option<&'s str> {
        match subject {
            DnsSubject::Query(name) if *datacenter == self.0.own => Some(name),
            _ => None,
        }
    }
}

/// For DNS on a server: it executes the queries of its own datacenter, and asks others about theirs and their catalogs.
#[async_trait]
impl RemoteLookup for PreparedQueryExecutor {
    fn at_hand(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords> {
        match self.own_query(datacenter, subject) {
            Some(name) => self.peek(name, authority),
            None => self.0.remotes.as_ref()?.catalog_cache.at_hand(datacenter, subject, origin, authority),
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
            (Some(name), _) => self.execute(name, authority).await,
            (None, Some(remotes)) => remotes.catalog_cache.fetch(datacenter, subject, origin, authority).await,
            (None, None) => Err(ForwardError::UnknownDatacenter.into()),
        }
    }
}

impl QueryExecutorInner {
    fn newest_state(&self, authority: &Authority) -> Result<Arc<State>, CallError> {
        self.catalog.at_hand(&Topic::Queries, authority).ok_or_else(rpc::leaderless_error)
    }

    /// What is known without asking other datacenters, and these if the query goes on there.
    fn look_up_locally(
        &self,
        name: &str,
        caller: &Authority,
    ) -> Result<(FoundRecords, Option<&RemoteDatacenters>), CallError> {
        let state = self.newest_state(caller)?;
        let own = |query, state, authority| FoundRecords { query, datacenter: self.own.clone(), state, authority };
        let Some(query) = state.find_prepared_query(name).ok().flatten().map(|found| Arc::new(found.value)) else {
            return Ok((own(None, Arc::default(), caller.clone()), None));
        };
        let authority = self.executing_authority(&state, &query, caller)?;
        let goes_on = query.service.fails_over() && !has_match(state.view(&authority), &query.service);
        Ok((own(Some(query), state, authority), self.remotes.as_ref().filter(|_| goes_on)))
    }

    /// The bearer of the token that is stored in the query, whoever asks; without one the caller.
    fn executing_authority(
        &self,
        state: &State,
        query: &PreparedQueryDefinition,
        caller: &Authority,
    ) -> Result<Authority, CallError> {
        match caller {
            Authority::Token(token) if !query.token.is_empty() => {
                let secret = TokenSecret::new(query.token.clone());
                let found = authorize_in(state, &secret, (&self.own, token.rights.default_policy()));
                let found = found.ok_or_else(|| CallError::Unknown("the token of the query is unknown".to_owned()))?;
                Ok(Authority::Token(Arc::new(found)))
            }
            caller => Ok(caller.clone()),
        }
    }
}

impl RemoteDatacenters {
    /// The datacenters to ask, in this order. One that is known to have nothing is left out.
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

    /// What the first datacenter has that has instances. What is kept of one that does not answer any more is the last
    /// resort.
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
            let reason = "a datacenter that may have instances does not answer";
            return Err(CallError::Unknown(reason.to_owned()));
        }
        Ok(resort)
    }

    /// What one datacenter has of the service.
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
            tracing::debug!(%datacenter, %error, "a prepared query skips a datacenter");
        }
        self.note_response(&datacenter, matches!(asked, Err(CallError::NotSent(_) | CallError::Unknown(_))));
        asked.map(|records| CachedRecords { records, is_current: true })
    }
}

fn service_topic(query: &PreparedQueryDefinition) -> Topic {
    Topic::Service(FoldedName::new(&query.service.service))
}

/// What a result depends on in the datacenter of the query, with the indexes in `state`.
fn query_topics(query: Option<&PreparedQueryDefinition>, state: &State) -> Vec<(Topic, Index)> {
    let mut topics = vec![Topic::Queries];
    topics.extend(query.map(service_topic));
    topics.extend(query.and_then(|query| query.service.near_node()).map(|_| Topic::Coordinates));
    topics.into_iter().map(|topic| (topic.clone(), state.index_of(&topic))).collect()
}

/// The other topics that a result depends on. They change often and mostly without effect on it.
fn context_topics(query: Option<&PreparedQueryDefinition>, caller: &Authority) -> Vec<Topic> {
    let mut topics = match query.map(|query| query.service.near.as_str()) {
        Some(NEAR_AGENT) => vec![Topic::Coordinates],
        Some(NEAR_CLIENT) => vec![Topic::Coordinates, Topic::Nodes],
        _ => Vec::new(),
    };
    topics.extend(matches!(caller, Authority::Token(_)).then_some(Topic::Acl));
    topics
}

fn build_response(result: FoundRecords, mark: QueryResultVersion, origin: &QueryOrigin) -> PreparedQueryResponse {
    let FoundRecords { query, datacenter, state, authority } = result;
    let records: Vec<SnapshotRecord> = match &query {
        Some(query) => state.view(&authority).prepared_query_slice(&query.service, origin),
        None => State::default().view(&authority).slice(&Topic::Queries),
    };
    // The token that a query is executed with, and its session, concern its own servers only.
    let plain = |query: &PreparedQueryDefinition| PreparedQueryDefinition {
        token: "".into(),
        session: "".into(),
        ..query.clone()
    };
    PreparedQueryResponse { mark, query: query.as_deref().map(plain), datacenter, records }
}
