//! DNS lookups on a server that its own state cannot answer: prepared queries, other datacenters, and searches across
//! datacenters. The records of other datacenters come from the [`CatalogMirror`].
//!
//! If nothing is found and a datacenter that may have instances is unreachable, the result of a prepared query is an
//! error rather than an empty answer.

mod endpoints;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::select_all;
use smol_str::SmolStr;
use tokio::time::{Instant, sleep};
use tribune_core::acl::TokenSecret;
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::dns::DnsSubject;
use tribune_core::federation::{FederatedRecords, RemoteCatalogs, SearchScope, ServiceSearch};
use tribune_core::prepared_query::{
    NEAR_AGENT, NEAR_CLIENT, PreparedQueryDefinition, QueryOrigin, ServiceQuery, failover_datacenters, has_match,
    has_match_with_port,
};
use tribune_core::state::SnapshotRecord;
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, FoldedName, ForeignCatalogs,
    FoundRecords, Index, ReadConsistency, RemoteLookup, State, Topic, Watch, WatchedTopics, reauthorize_after,
};
use tribune_rpc::calls::{self, PreparedQueryRequest, PreparedQueryResponse, QueryResultVersion};
use tribune_rpc::forward::error::ForwardError;

use crate::exit::tokens::{authorize_in, may_leave};
use crate::mirror::{CatalogMirror, local_records};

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

#[derive(Clone)]
struct QueryExecutorInner {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    mirror: Option<CatalogMirror>,
    foreign: Option<Arc<dyn ForeignCatalogs>>,
}

/// A search for the first datacenter that has a matching instance.
struct FailoverPlan {
    local: FoundRecords,
    order: Vec<DatacenterName>,
    service: FoldedName,
    criteria: ServiceQuery,
    /// The named port that the instance must have.
    port: Option<SmolStr>,
}

impl FailoverPlan {
    fn matches(&self, found: &FoundRecords) -> bool {
        let view = found.state.view(&found.authority);
        match &self.port {
            Some(port) => has_match_with_port(view, &self.criteria, port),
            None => has_match(view, &self.criteria),
        }
    }

    /// Returns the result without a remote call, if possible.
    fn peek(&self, mirror: Option<&CatalogMirror>) -> Option<FederatedRecords> {
        let Some(mirror) = mirror else {
            return Some(FederatedRecords::without_federation(&self.local, &self.order, self.matches(&self.local)));
        };
        mirror.peek_first_match(&self.local, &self.order, &self.service, &|found| self.matches(found))
    }

    async fn run(&self, mirror: Option<&CatalogMirror>) -> FederatedRecords {
        match mirror {
            Some(mirror) => {
                mirror.first_match(&self.local, &self.order, &self.service, &|found| self.matches(found)).await
            }
            None => self.peek(None).unwrap_or_default(),
        }
    }

    /// Converts the outcome to the result of the prepared query.
    fn to_query_result(&self, mut records: FederatedRecords) -> Result<FoundRecords, CallError> {
        let found = match records.parts.pop() {
            Some(found) => found,
            None if !records.unreachable.is_empty() => {
                return Err(CallError::Unknown("a datacenter that may have instances did not respond".to_owned()));
            }
            // A sameness group may exclude the local instances.
            None => FoundRecords { state: Arc::default(), ..self.local.clone() },
        };
        Ok(FoundRecords { query: self.local.query.clone(), ..found })
    }
}

impl PreparedQueryExecutor {
    /// Creates an executor without failover, for datacenter `own`.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>) -> Self {
        Self(Arc::new(QueryExecutorInner { own, catalog, mirror: None, foreign: None }))
    }

    /// Creates an executor that fails over to other datacenters.
    pub fn with_failover(own: DatacenterName, catalog: Arc<dyn Catalog>, mirror: CatalogMirror) -> Self {
        Self(Arc::new(QueryExecutorInner { own, catalog, mirror: Some(mirror), foreign: None }))
    }

    /// Returns an executor that looks up the services and nodes of `foreign` datacenters there.
    #[must_use]
    pub fn with_foreign(&self, foreign: Arc<dyn ForeignCatalogs>) -> Self {
        Self(Arc::new(QueryExecutorInner { foreign: Some(foreign), ..QueryExecutorInner::clone(&self.0) }))
    }

    fn foreign_catalog(&self, datacenter: &DatacenterName) -> Option<&dyn ForeignCatalogs> {
        self.0.foreign.as_deref().filter(|foreign| foreign.contains(datacenter))
    }

    pub(crate) fn mirror(&self) -> Option<&CatalogMirror> {
        self.0.mirror.as_ref()
    }

    /// Returns the records of a service or node in another datacenter. Only an unknown datacenter is a rejection.
    pub(crate) async fn read_remote(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Result<FoundRecords, CallError> {
        if let Some(foreign) = self.foreign_catalog(datacenter) {
            let anonymous = Authority::Anonymous;
            let not_sent = |failure: ForwardError| CallError::NotSent(failure.to_string());
            let shown = match caller.secret() {
                Some(secret) if may_leave(&*self.0.catalog, secret).await.map_err(not_sent)? => caller,
                _ => &anonymous,
            };
            return foreign.read(datacenter, topic, shown).await;
        }
        let mirror = self.mirror().ok_or(ForwardError::UnknownDatacenter)?;
        if !matches!(topic, Topic::Service(_) | Topic::Node(_)) {
            return Err(CallError::NotSent("only services and nodes can be looked up".to_owned()));
        }
        let found = mirror.read(datacenter, topic, caller).await;
        found.map_err(|error| if error.is_denied() { CallError::NotSent(error.reason().to_owned()) } else { error })
    }

    /// Returns the result of the query with this ID or name, if it is available without a remote call.
    fn peek(&self, name: &str, caller: &Authority) -> Option<FoundRecords> {
        match self.0.look_up_locally(name, caller).ok()? {
            (local, None) => Some(local),
            (_, Some(plan)) => plan.to_query_result(plan.peek(self.mirror())?).ok(),
        }
    }

    /// Executes a query, calling other datacenters if necessary.
    async fn execute(&self, name: &str, caller: &Authority) -> Result<FoundRecords, QueryFailure> {
        let (local, plan) = self.0.look_up_locally(name, caller)?;
        Ok(self.fail_over(plan).await?.unwrap_or(local))
    }

    /// Returns the result of a query that fails over.
    async fn fail_over(&self, plan: Option<FailoverPlan>) -> Result<Option<FoundRecords>, CallError> {
        let Some(plan) = plan else { return Ok(None) };
        plan.to_query_result(plan.run(self.mirror()).await).map(Some)
    }

    /// Returns the result of a query as soon as it differs from the version that the caller knows, or at `until`.
    pub(crate) async fn execute_when_changed(
        &self,
        request: &PreparedQueryRequest,
        until: Instant,
        authorizer: &dyn Authorizer,
        mut caller: Authority,
    ) -> Result<PreparedQueryResponse, QueryFailure> {
        let known = request.known.as_ref();
        let mut has_waited = false;
        loop {
            let generation = self.mirror().map(|mirror| (mirror, mirror.generation()));
            let (local, plan) = self.0.look_up_locally(&request.name, &caller)?;
            if caller.predates(&local.state) {
                caller = authorizer.renew(&caller).await?;
                continue;
            }

            let generation = generation.filter(|_| plan.is_some());
            let remote = self.fail_over(plan).await?;
            let topics = query_topics(local.query.as_deref());
            let context = context_topics(local.query.as_deref());
            let version = result_version(&local, remote.as_ref(), &topics, &context);
            if known.is_none_or(|known| version.is_newer_than(known, has_waited)) || Instant::now() >= until {
                // Reject a token that was deleted during the failover. Other changes need no new result: the state was
                // read with the rights it had then, and the next request sees the newer index.
                authorizer.renew(&caller).await?;
                return Ok(build_response(remote.unwrap_or(local), version, &request.origin));
            }

            let wait = until.saturating_duration_since(Instant::now());
            let remote_change = async {
                let Some((mirror, seen)) = generation else { return pending().await };
                mirror.wait_for_change(seen).await;
            };
            let FoundRecords { authority, state, .. } = local;
            drop(state);

            let watch =
                Watch { catalog: &*self.0.catalog, authorizer, topics: &topics, consistency: ReadConsistency::Stale };
            let seen = known.filter(|known| known.index == version.index).map(|known| known.context);
            // The query may run with a token of its own. A change of either token ends the wait.
            let changed = async {
                tokio::select! {
                    changed = watch.wait(&authority, version.index, wait) => changed.map(drop),
                    changed = self.wait_for_context(&context, seen, wait, &authority) => Ok(changed?),
                    () = remote_change => Ok(()),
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
            None if self.foreign_catalog(datacenter).is_some() => None,
            None => match subject.topic() {
                Some(topic) => self.mirror()?.peek(datacenter, &topic, authority)?.ok(),
                None => self.mirror()?.per_token().cached(datacenter, subject, origin, authority),
            },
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
            match (self.own_query(datacenter, subject), subject.topic()) {
                (Some(name), _) => self.execute(name, authority).await.map_err(|failure| match failure {
                    QueryFailure::Caller(error) => error.into(),
                    QueryFailure::QueryToken => CallError::Unknown(failure.to_string()),
                }),
                (None, Some(topic)) => self.read_remote(datacenter, &topic, authority).await,
                (None, None) => {
                    let mirror = self.mirror().ok_or(ForwardError::UnknownDatacenter)?;
                    mirror.per_token().fetch(datacenter, subject, origin, authority).await
                }
            }
        })
    }

    fn cached_search(&self, search: &ServiceSearch, authority: &Authority) -> Option<FederatedRecords> {
        let plan = self.0.plan_search(search, authority).ok()?;
        match (&search.scope, self.mirror()) {
            (SearchScope::All, Some(mirror)) => mirror.peek_union(&plan.local, &plan.service),
            _ => plan.peek(self.mirror()),
        }
    }

    fn search<'a>(
        &'a self,
        search: &'a ServiceSearch,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            let plan = self.0.plan_search(search, authority)?;
            Ok(match (&search.scope, self.mirror()) {
                (SearchScope::All, Some(mirror)) => mirror.union(&plan.local, &plan.service).await,
                _ => plan.run(self.mirror()).await,
            })
        })
    }
}

impl QueryExecutorInner {
    fn newest_state(&self, authority: &Authority) -> Result<Arc<State>, CallError> {
        self.catalog.cached(&Topic::Queries, authority).ok_or_else(calls::leaderless_error)
    }

    fn other_datacenters(&self) -> Vec<DatacenterName> {
        self.mirror.as_ref().map(CatalogMirror::nearest).unwrap_or_default()
    }

    /// Executes a query locally. Also returns the search to run instead, if the query fails over.
    fn look_up_locally(
        &self,
        name: &str,
        caller: &Authority,
    ) -> Result<(FoundRecords, Option<FailoverPlan>), QueryFailure> {
        let state = self.newest_state(caller)?;
        let Some(query) = state.find_prepared_query(name).ok().flatten().map(|found| Arc::new(found.value)) else {
            return Ok((FoundRecords::new(self.own.clone(), state, caller.clone()), None));
        };
        let authority = self.executing_authority(&state, &query, caller)?;
        let criteria = &query.service;
        let is_settled = !criteria.fails_over()
            || (criteria.sameness_group.is_empty() && has_match(state.view(&authority), criteria));
        let local =
            FoundRecords { query: Some(query.clone()), ..FoundRecords::new(self.own.clone(), state, authority) };
        if is_settled {
            return Ok((local, None));
        }

        let order = failover_datacenters(criteria, &local.state, &self.own, &self.other_datacenters());
        let order = order.ok_or_else(|| CallError::Unknown("the query's sameness group does not exist".to_owned()))?;
        let service = FoldedName::new(&criteria.service);
        let criteria = criteria.clone();
        Ok((local.clone(), Some(FailoverPlan { local, order, service, criteria, port: None })))
    }

    fn plan_search(&self, search: &ServiceSearch, caller: &Authority) -> Result<FailoverPlan, CallError> {
        let local = local_records(&self.own, self.newest_state(caller)?, &search.service, caller);
        let mut order = vec![self.own.clone()];
        if let SearchScope::Group(name) = &search.scope {
            let group = local.state.sameness_group(name.as_str());
            let group = group.ok_or_else(|| CallError::Refused("the sameness group does not exist".to_owned()))?;
            if search.service.as_str() != SERVER_SERVICE {
                order = group.failover_order(&local.state, &self.own, &self.other_datacenters());
            }
        }

        Ok(FailoverPlan {
            local,
            order,
            service: search.service.clone(),
            criteria: search.to_query(),
            port: search.port.clone(),
        })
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

fn service_topic(query: &PreparedQueryDefinition) -> Topic {
    Topic::Service(FoldedName::new(&query.service.service))
}

/// Returns the topics that a result depends on in the datacenter of the query.
fn query_topics(query: Option<&PreparedQueryDefinition>) -> WatchedTopics {
    let mut topics = WatchedTopics::new(Topic::Queries);
    if let Some(query) = query {
        topics.add_topic(service_topic(query));
        if !query.service.sameness_group.is_empty() {
            topics.add_topic(Topic::Config);
        }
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
    let other = |(found, query): (&FoundRecords, &PreparedQueryDefinition)| {
        (found.datacenter.clone(), found.state.index_of(&service_topic(query)))
    };
    QueryResultVersion {
        index: topics.visible_index(local.state.view(&local.authority)),
        elsewhere: remote.zip(local.query.as_deref()).map(other),
        context: context.iter().map(|topic| local.state.index_of(topic)).max().unwrap_or_default(),
        is_stale: remote.is_some_and(|remote| remote.age.is_some()),
    }
}

fn build_response(result: FoundRecords, mark: QueryResultVersion, origin: &QueryOrigin) -> PreparedQueryResponse {
    let FoundRecords { query, datacenter, state, authority, age, .. } = result;
    let records: Vec<SnapshotRecord> = match &query {
        Some(query) => state.view(&authority).prepared_query_slice(&query.service, origin),
        None => State::default().view(&authority).slice(&Topic::Queries),
    };
    PreparedQueryResponse { mark, query: query.as_deref().map(public_part), datacenter, records, age }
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
