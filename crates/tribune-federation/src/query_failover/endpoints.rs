//! Looks up the endpoints of a name on a server, in every datacenter that the name may fail over to.

use std::future::pending;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use foldhash::quality::FixedState;
use futures::future::BoxFuture;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tribune_core::acl::{Resource, TokenSecret};
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::dns::DnsSubject;
use tribune_core::endpoints::{EndpointRequest, EndpointScope, EndpointSet, EndpointSource, EndpointSubject};
use tribune_core::federation::{RemoteCatalogs as _, SearchScope};
use tribune_core::prepared_query::{QueryOrigin, ServiceQuery, failover_datacenters};
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, DatacenterName, FoldedName, FoundRecords, ReadConsistency,
    RemoteLookup as _, State, Topic, Watch, WatchedTopics, reauthorize_after,
};
use tribune_rpc::forward::cache_refresher::QUERY_WAIT;

use super::{PreparedQueryExecutor, QueryExecutorInner};

/// Minimum time between two evaluations of one lookup, because most changes do not affect its result.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Interval between reads of datacenters whose changes no mirror reports.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The [`EndpointSource`] of a server.
struct LocalEndpoints {
    executor: PreparedQueryExecutor,
    authorizer: Arc<dyn Authorizer>,
}

/// What a lookup reads.
struct EndpointPlan {
    /// The caller's authority, or that of the query's own token.
    authority: Authority,
    criteria: ServiceQuery,
    /// The datacenters in order of preference. Empty if the name refers to nothing that exists.
    order: Vec<DatacenterName>,
    /// What to fetch from the other datacenters.
    remote_subject: DnsSubject,
    /// The local inputs.
    topics: WatchedTopics,
    /// Why nothing may be read.
    denial: Option<String>,
}

impl EndpointSource for LocalEndpoints {
    fn wait_for_endpoints<'a>(
        &'a self,
        request: &'a EndpointRequest,
        known: Option<u64>,
        token: &'a TokenSecret,
    ) -> BoxFuture<'a, Result<Option<EndpointSet>, AuthorizeError>> {
        Box::pin(async move {
            let caller = self.authorizer.authorize(token).await?;
            self.executor.endpoints_when_changed(request, known, QUERY_WAIT, &*self.authorizer, caller).await
        })
    }
}

impl PreparedQueryExecutor {
    /// Creates the source of endpoints for xDS.
    pub fn endpoint_source(self, authorizer: Arc<dyn Authorizer>) -> Arc<dyn EndpointSource> {
        Arc::new(LocalEndpoints { executor: self, authorizer })
    }

    /// Implements [`EndpointSource::wait_for_endpoints`] for an authorized caller.
    pub(crate) async fn endpoints_when_changed(
        &self,
        request: &EndpointRequest,
        known: Option<u64>,
        wait: Duration,
        authorizer: &dyn Authorizer,
        mut caller: Authority,
    ) -> Result<Option<EndpointSet>, AuthorizeError> {
        let until = Instant::now() + wait;
        loop {
            let generation = self.mirror().map(|mirror| (mirror, mirror.generation()));
            let started = Instant::now();
            let state = self.0.newest_state(&caller)?;
            caller = authorizer.renew(&caller).await?;

            let plan = self.0.plan_endpoints(&request.subject, &state, &caller);
            let seen = plan.topics.visible_index(state.view(&plan.authority));
            let set = self.read_endpoints(request, &plan, state, known.is_none()).await;
            // Reading other datacenters may have taken seconds.
            if authorizer.renew(&caller).await? != caller {
                continue;
            }

            let set = set?;
            if Some(set.version) != known {
                return Ok(Some(set));
            }
            if Instant::now() >= until {
                return Ok(None);
            }

            drop(set);
            let remote_change = async {
                match generation {
                    _ if plan.order.iter().all(|datacenter| *datacenter == self.0.own) => pending().await,
                    Some((mirror, seen)) => mirror.wait_for_change(seen).await,
                    None => sleep(POLL_INTERVAL).await,
                }
            };

            let catalog = &*self.0.catalog;
            let consistency = ReadConsistency::Stale;
            let watch = Watch { catalog, authorizer, topics: &plan.topics, consistency };
            let any_change = async {
                // The next round reports any error.
                tokio::select! {
                    _ = watch.wait(&plan.authority, seen, until.saturating_duration_since(Instant::now())) => {}
                    () = remote_change => {}
                }
            };
            caller = reauthorize_after(authorizer, &caller, any_change).await?.1;
            tokio::time::sleep_until(started + ROUND_PAUSE).await;
        }
    }

    async fn read_endpoints(
        &self,
        request: &EndpointRequest,
        plan: &EndpointPlan,
        state: Arc<State>,
        is_first: bool,
    ) -> Result<EndpointSet, CallError> {
        let own = &self.0.own;
        let origin = QueryOrigin::default();
        let read = async |datacenter: &DatacenterName| match datacenter == own {
            true => Ok(FoundRecords::new(own.clone(), state.clone(), plan.authority.clone())),
            false => self.fetch(datacenter, &plan.remote_subject, &origin, &plan.authority).await,
        };

        let names_datacenter = matches!(plan.remote_subject, DnsSubject::Query(_))
            || matches!(request.subject, EndpointSubject::Service { scope: EndpointScope::Datacenter(_), .. });
        let mut parts = Vec::new();
        let mut failure = None;
        for result in join_all(plan.order.iter().map(read)).await {
            match result {
                Ok(found) if found.age.zip(request.max_stale).is_none_or(|(age, max)| age <= max) => parts.push(found),
                Ok(_) => failure = Some("the cached instances are too old".to_owned()),
                // As in DNS, the name does not exist. In a failover, an unknown datacenter is unreachable.
                Err(CallError::Refused(_)) if names_datacenter => {}
                Err(error) => failure = Some(error.reason().to_owned()),
            }
        }

        // As in DNS, the cached records of an unreachable datacenter are the last resort.
        parts.sort_by_key(|found| found.age.is_some());
        let select = |found: &FoundRecords| {
            request.select(found, found.query.as_ref().map_or(&plan.criteria, |query| &query.service), own)
        };
        let datacenters: Vec<_> = parts.iter().map(select).collect();

        // A client that reconnects may have instances of the unreachable datacenter, and must keep them. Later, it has
        // only what this lookup gave it, and must learn when the last of those is gone.
        let is_unknown = parts.is_empty() || (is_first && datacenters.iter().all(|it| it.endpoints.is_empty()));
        if let Some(reason) = failure.filter(|_| is_unknown) {
            // Not `NotSent`, which would tell the caller that this server has no leader.
            return Err(CallError::Unknown(reason));
        }

        let has_local_endpoints = datacenters.iter().any(|it| it.is_local && !it.endpoints.is_empty());
        let services = match request.subject {
            EndpointSubject::ServiceNames => {
                state.view(&plan.authority).services().map(|service| service.name().as_str().into()).collect()
            }
            _ => has_local_endpoints.then(|| plan.criteria.service.as_str().into()).into_iter().collect(),
        };
        let set = EndpointSet { version: 0, services, datacenters, denial: plan.denial_of(&parts) };
        Ok(EndpointSet { version: FixedState::default().hash_one(&set), ..set })
    }
}

impl QueryExecutorInner {
    fn plan_endpoints(&self, subject: &EndpointSubject, state: &State, caller: &Authority) -> EndpointPlan {
        let mut plan = EndpointPlan {
            authority: caller.clone(),
            criteria: ServiceQuery::default(),
            order: Vec::new(),
            remote_subject: DnsSubject::Unsupported,
            topics: WatchedTopics::new(Topic::Config),
            denial: None,
        };

        match subject {
            EndpointSubject::ServiceNames => {
                plan.topics = WatchedTopics::new(Topic::Services);
                plan.denial = caller.require_any_read(Resource::Service).err().map(|denied| denied.to_string());
            }
            EndpointSubject::Service { criteria, scope, .. } => {
                plan.order = self.scope_order(scope, &criteria.service, state);
                plan.read_service(ServiceQuery::clone(criteria));
            }
            EndpointSubject::Query(name, Some(datacenter)) if !datacenter.eq_ignore_ascii_case(self.own.as_str()) => {
                plan.order.extend(DatacenterName::new(datacenter.clone()));
                plan.remote_subject = DnsSubject::Query(name.clone());
            }
            EndpointSubject::Query(name, _) => {
                plan.topics.add_topic(Topic::Queries);
                let Some(query) = state.find_prepared_query(name).ok().flatten().map(|found| found.value) else {
                    return plan;
                };
                match self.executing_authority(state, &query, caller) {
                    Ok(authority) => {
                        let order = failover_datacenters(&query.service, state, &self.own, &self.other_datacenters());
                        plan.authority = authority;
                        plan.order = order.unwrap_or_default();
                        plan.read_service(query.service);
                    }
                    Err(failure) => plan.denial = Some(failure.to_string()),
                }
            }
        }
        plan
    }

    fn scope_order(&self, scope: &EndpointScope, service: &str, state: &State) -> Vec<DatacenterName> {
        let own = || vec![self.own.clone()];
        let group = match scope {
            EndpointScope::Datacenter(name) => return DatacenterName::new(name.clone()).into_iter().collect(),
            EndpointScope::Search(SearchScope::All) => return [own(), self.other_datacenters()].concat(),
            _ if service.eq_ignore_ascii_case(SERVER_SERVICE) => return own(),
            EndpointScope::Search(SearchScope::Group(name)) => state.sameness_group(name.as_str()),
            EndpointScope::Default => match state.default_failover_group() {
                Some(entry) => entry.value.as_sameness_group(),
                None => return own(),
            },
        };
        group.map(|group| group.failover_order(state, &self.own, &self.other_datacenters())).unwrap_or_default()
    }
}

impl EndpointPlan {
    /// Returns an error text if ACLs hide the service in every datacenter. If one shows it, even without instances, the
    /// client must learn that those that it had there are gone.
    fn denial_of(&self, parts: &[FoundRecords]) -> Option<String> {
        let mut denial = self.denial.clone();
        for found in parts {
            denial.get_or_insert(self.denial_in(found)?);
        }
        denial
    }

    fn denial_in(&self, found: &FoundRecords) -> Option<String> {
        let service = &found.query.as_ref().map_or(&self.criteria, |query| &query.service).service;
        let omission = AtomicBool::new(false);
        let view = found.state.view(&found.authority).tracking_omissions(&omission);
        if service.is_empty() || view.instances(service).next().is_some() {
            return None;
        }

        // For records that were filtered at their source, only the local permissions are known.
        let authority =
            if matches!(found.authority, Authority::Bearer(_)) { &self.authority } else { &found.authority };
        // As over HTTP, an anonymous caller does not learn that hidden instances exist.
        let is_filtered = omission.load(Ordering::Relaxed) && authority.secret().is_some();
        authority.empty_list_denial(&FoldedName::new(service), is_filtered)
    }

    fn read_service(&mut self, criteria: ServiceQuery) {
        let name = &criteria.service;
        self.topics.add_topic(Topic::Service(FoldedName::new(name)));
        self.remote_subject = DnsSubject::Service { name: name.into(), tag: None, connect: false, port: None };
        self.criteria = criteria;
    }
}
