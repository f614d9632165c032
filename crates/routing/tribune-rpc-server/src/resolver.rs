//! Resolves lookups on a server, for its own DNS and xDS clients and for its client agents. The records of other
//! datacenters come from the [`MirroredCatalogs`].

mod held_records;
mod watch;

use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use tracing::debug;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::{FederatedRecords, RemoteCatalogs};
use tribune_core::lookup::{Lookup, LookupPlan, LookupScope, LookupSubject, LookupUpdates, Resolver, UnknownGroup};
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, FoldedName, ForeignCatalogs,
    FoundRecords, State, Topic,
};
use tribune_rpc::calls;
use tribune_rpc::forward::error::ForwardError;
use tribune_trace::log_hidden_instances;

pub(crate) use self::watch::{KnownLookup, LookupOutcome};
use self::watch::{LookupWatch, ROUND_PACE};
use crate::mirrored_catalogs::MirroredCatalogs;

/// The [`Resolver`] of a server. Clones are cheap and share state.
#[derive(Clone)]
pub struct ServerResolver {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    authorizer: Arc<dyn Authorizer>,
    mirror: Option<Arc<dyn MirroredCatalogs>>,
    foreign: Option<Arc<dyn ForeignCatalogs>>,
}

/// The reason that a lookup failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupFailure {
    /// The caller's token is unknown, the name does not exist, or a server or datacenter is unavailable.
    #[error(transparent)]
    Caller(#[from] AuthorizeError),
    /// The token that is stored in the prepared query no longer exists.
    #[error("the prepared query's token was not found")]
    QueryToken,
    /// The sameness group of the prepared query does not exist.
    #[error(transparent)]
    QueryGroup(UnknownGroup),
}

impl From<CallError> for LookupFailure {
    fn from(error: CallError) -> Self {
        Self::Caller(error.into())
    }
}

impl From<LookupFailure> for AuthorizeError {
    fn from(failure: LookupFailure) -> Self {
        match failure {
            LookupFailure::Caller(error) => error,
            LookupFailure::QueryToken | LookupFailure::QueryGroup(_) => CallError::Unknown(failure.to_string()).into(),
        }
    }
}

impl ServerResolver {
    /// Creates the resolver of a server in datacenter `own` that cannot reach others.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>, authorizer: Arc<dyn Authorizer>) -> Self {
        Self { own, catalog, authorizer, mirror: None, foreign: None }
    }

    /// Reads the other members of the federation through `mirror`.
    #[must_use]
    pub fn with_mirror(self, mirror: impl MirroredCatalogs) -> Self {
        Self { mirror: Some(Arc::new(mirror)), ..self }
    }

    /// Looks up the services and nodes of `foreign` datacenters there, if a lookup names one. `foreign` gets the
    /// caller's authority, and must withhold the tokens that may not leave this datacenter.
    #[must_use]
    pub fn with_foreign(self, foreign: Arc<dyn ForeignCatalogs>) -> Self {
        Self { foreign: Some(foreign), ..self }
    }

    /// Returns a resolver whose lookups other datacenters do not count as uses of their services.
    #[must_use]
    pub fn for_inspection(&self) -> Self {
        Self { mirror: self.mirror().map(MirroredCatalogs::to_inspecting), ..self.clone() }
    }

    pub(crate) fn mirror(&self) -> Option<&dyn MirroredCatalogs> {
        self.mirror.as_deref()
    }

    fn remote(&self) -> Option<&dyn RemoteCatalogs> {
        self.mirror().map(|mirror| mirror as _)
    }

    fn foreign_catalog(&self, datacenter: &DatacenterName) -> Option<&dyn ForeignCatalogs> {
        let foreign = self.foreign.as_deref()?;
        if foreign.contains(datacenter) { Some(foreign) } else { None }
    }

    fn newest_state(&self, caller: &Authority) -> Result<Arc<State>, CallError> {
        self.catalog.cached(&Topic::Queries, caller).ok_or_else(calls::leaderless_error)
    }

    /// Returns the other datacenter that a lookup names. Such a lookup needs no local state.
    fn named_datacenter<'a>(&self, lookup: &'a Lookup) -> Option<&'a str> {
        match &lookup.scope {
            LookupScope::Datacenter(name) if !lookup.scope.is_local(&self.own) => Some(name.as_str()),
            _ => None,
        }
    }

    /// Plans a lookup that starts in this datacenter.
    fn plan(&self, lookup: &Lookup, state: Arc<State>, caller: &Authority) -> Result<LookupPlan, LookupFailure> {
        let plan = match &lookup.subject {
            LookupSubject::Service(service) => {
                let local = self.local_records(state, service, caller);
                let plan = LookupPlan::for_service(local, service, &lookup.scope, self.remote());
                plan.map_err(|error| CallError::Refused(error.to_string()))?.with_criteria(&lookup.criteria)
            }
            LookupSubject::Query(name, _) if lookup.scope.is_local(&self.own) => {
                let local = self.find_query(name, state, caller)?;
                LookupPlan::for_query(local, self.remote()).map_err(LookupFailure::QueryGroup)?
            }
            _ => return Err(CallError::Refused("this kind of name cannot be looked up there".to_owned()).into()),
        };
        let plan = plan.with_max_stale(lookup.max_stale);
        Ok(if lookup.with_fallbacks { plan.with_fallbacks() } else { plan })
    }

    /// Returns the local records of a service, versioned like those of other datacenters.
    fn local_records(&self, state: Arc<State>, service: &FoldedName, authority: &Authority) -> FoundRecords {
        log_hidden_instances(state.view(authority), service);
        let version = Some(state.cache_version(state.index_of(&Topic::Service(service.clone()))));
        FoundRecords { version, ..FoundRecords::new(self.own.clone(), state, authority.clone()) }
    }

    /// Returns the local records of a prepared query, with the authority that it runs with.
    fn find_query(
        &self,
        name: &FoldedName,
        state: Arc<State>,
        caller: &Authority,
    ) -> Result<FoundRecords, LookupFailure> {
        let Some(query) = state.find_prepared_query(name.as_str()).ok().flatten().map(|found| found.value) else {
            // Records without a query mean that the name does not exist.
            return Ok(FoundRecords::new(self.own.clone(), state, caller.clone()));
        };
        let authority = match caller {
            Authority::Token(_) if !query.token.is_empty() => {
                // `state` may be provisional, so only the authorizer decides what the stored token may do.
                debug!("running a prepared query with its stored token instead of the caller's");
                self.authorizer.cached(&TokenSecret::new(query.token.clone())).ok_or(LookupFailure::QueryToken)?
            }
            _ => caller.clone(),
        };
        let local = self.local_records(state, &FoldedName::new(&query.service.service), &authority);
        Ok(FoundRecords { query: Some(Arc::new(query)), ..local })
    }

    /// Reads the datacenters of a plan.
    async fn run(&self, plan: &LookupPlan) -> FederatedRecords {
        let records = plan.run(self.remote(), &|found| plan.matches(found)).await;
        if plan.reads_others() {
            debug!(
                service = plan.service.as_str(),
                order = ?plan.order,
                local = ?plan.matches(&plan.local),
                found_in = ?records.parts.iter().map(|part| part.datacenter.as_str()).collect::<Vec<_>>(),
                unreachable = ?records.unreachable,
                "resolved a lookup that can span datacenters"
            );
        }
        records
    }

    /// Turns the records that a plan has found into the result of its lookup.
    fn complete(
        &self,
        lookup: &Lookup,
        plan: &LookupPlan,
        mut records: FederatedRecords,
    ) -> Result<FederatedRecords, CallError> {
        if lookup.with_fallbacks {
            return Ok(records);
        }
        // A resolver's search list asks for names that are not ours, and gives up unless they are denied.
        if records.parts.is_empty() && plan.is_unused_name(self.remote()) {
            debug!(service = plan.service.as_str(), "no datacenter had the service when it was last seen");
            records.parts.push(plan.local.clone());
        }
        match lookup.subject {
            LookupSubject::Query(..) => plan.to_query_result(records),
            _ => Ok(records),
        }
    }

    /// Resolves a lookup in the other datacenter that it names. Only an unknown datacenter is a rejection.
    async fn read_named(&self, name: &str, lookup: &Lookup, caller: &Authority) -> Result<FederatedRecords, CallError> {
        let datacenter = DatacenterName::new(name).map_err(|_| ForwardError::UnknownDatacenter)?;
        let Some(topic) = lookup.subject.topic(None) else {
            // Only that datacenter has the definition of its query. The name is not logged, because an ID is a secret.
            let mirror = self.mirror().ok_or(ForwardError::UnknownDatacenter)?;
            debug!(dc = %datacenter, "resolving a prepared query in the datacenter that defines it");
            let query = Lookup::new(lookup.subject.clone(), LookupScope::Default);
            return mirror.resolver_in(datacenter).resolve(&query, caller).await;
        };

        let found = if let Some(foreign) = self.foreign_catalog(&datacenter) {
            debug!(dc = %datacenter, ?topic, "bypassing the mirror because the datacenter is outside the federation");
            foreign.read(&datacenter, &topic, caller).await
        } else if let Some(mirror) = self.mirror() {
            let mirrored = mirror.read_topic(&datacenter, &topic, caller).await;
            // The datacenter may have left the federation during the wait.
            match self.foreign_catalog(&datacenter) {
                Some(foreign) => foreign.read(&datacenter, &topic, caller).await,
                None => mirrored,
            }
        } else {
            debug!(dc = %datacenter, "treating the datacenter as unknown because this server is not federated");
            return Err(ForwardError::UnknownDatacenter.into());
        };
        match found {
            Ok(records) => Ok(FederatedRecords::of(records)),
            // That a token is rejected there does not mean that the name is absent, or that the token is invalid here.
            Err(CallError::Denied(reason)) => Err(CallError::NotSent(reason)),
            // The result of another datacenter's prepared query is not in the mirror, but its SRV answer names nodes.
            Err(error @ CallError::NotSent(_)) if self.foreign_catalog(&datacenter).is_none() => {
                let queries = self.mirror().map(|mirror| mirror.resolver_in(datacenter));
                queries.and_then(|queries| queries.find_cached_node(&topic, caller)).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the result of [`ServerResolver::read_named`], unless that needs a remote call.
    fn peek_named(&self, name: &str, lookup: &Lookup, caller: &Authority) -> Option<FederatedRecords> {
        let datacenter = DatacenterName::new(name).ok()?;
        if self.foreign_catalog(&datacenter).is_some() {
            return None;
        }
        let mirror = self.mirror()?;
        let Some(topic) = lookup.subject.topic(None) else {
            let query = Lookup::new(lookup.subject.clone(), LookupScope::Default);
            return Resolver::cached(&mirror.resolver_in(datacenter), &query, caller);
        };
        match mirror.cached_topic(&datacenter, &topic, caller) {
            Some(Ok(records)) => Some(FederatedRecords::of(records)),
            // The caller goes on to `read_named`, which reports the error.
            Some(Err(_)) | None => None,
        }
    }
}

impl Resolver for ServerResolver {
    fn cached(&self, lookup: &Lookup, caller: &Authority) -> Option<FederatedRecords> {
        if let Some(name) = self.named_datacenter(lookup) {
            return self.peek_named(name, lookup, caller);
        }
        // Every failure counts as a miss here, and `resolve` then reports it.
        let state = self.newest_state(caller).ok()?;
        let plan = self.plan(lookup, state, caller).ok()?;
        let records = plan.peek(self.remote(), &|found| plan.matches(found))?;
        self.complete(lookup, &plan, records).ok()
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            if let Some(name) = self.named_datacenter(lookup) {
                return self.read_named(name, lookup, caller).await;
            }
            let plan = self.plan(lookup, self.newest_state(caller)?, caller).map_err(AuthorizeError::from)?;
            let records = self.run(&plan).await;
            self.complete(lookup, &plan, records)
        })
    }

    fn watch(&self, lookup: Lookup, token: TokenSecret) -> LookupUpdates {
        let watch = LookupWatch { resolver: self.clone(), lookup, token, known: None, pace: ROUND_PACE };
        futures::stream::unfold(watch, |mut watch| async move { Some((watch.next_update().await, watch)) }).boxed()
    }
}
