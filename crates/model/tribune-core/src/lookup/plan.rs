//! The one failover planner: which datacenters a lookup reads, in which order, and how their records combine.
//!
//! A datacenter is used only if none of a better rank has a matching instance. **An instance that is known to be
//! healthy beats one of unknown health, wherever it is.** The ranks are:
//!
//! 1. Instances that are known to be healthy.
//! 2. Instances that are kept in service although their health is unknown (see `membership/unknown_health.rs`).
//! 3. The cached records of unreachable datacenters, which the clients probably cannot reach either.
//!
//! Within each rank, drained datacenters come last. The age of a copy does not count: an election, a restart or a slow
//! line says nothing about the instances, and a client that has moved keeps its connections where they are.
//!
//! A silent datacenter drops to the last rank only in favor of one that has responded since. If all are cut off, the
//! name therefore stays where it was.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use smol_str::SmolStr;

use super::{FailoverCriteria, LookupScope};
use crate::acl::PermissionDenied;
use crate::authority::Authority;
use crate::call_error::CallError;
use crate::catalog::FoundRecords;
use crate::config_entry::{SERVER_SERVICE, SamenessGroup};
use crate::federation::{FederatedRecords, RemoteCatalogs, RemoteWatch, SearchScope};
use crate::ids::{DatacenterName, FoldedName};
use crate::prepared_query::{ServiceQuery, failover_datacenters, matching_instances};
use crate::state::{InstanceView, State, Topic};

/// How much later than the start of a silence another datacenter's response must be. It may have been under way.
const RESPONSE_SKEW: Duration = Duration::from_secs(1);

/// Finds the best matching instance in the records of a datacenter.
type RecordMatcher<'a> = &'a (dyn for<'r> Fn(&'r FoundRecords) -> BestMatch + Sync);

/// The datacenters in which a service is looked up.
#[derive(Debug, Clone)]
pub struct LookupPlan {
    /// The records of this datacenter, with the authority that reads all of them, and the prepared query, if any.
    pub local: FoundRecords,
    /// The datacenters in order of preference. It need not contain this one.
    pub order: Vec<DatacenterName>,
    /// The service.
    pub service: FoldedName,
    selection: DatacenterSelection,
    /// What an instance must meet, unless the prepared query defines that.
    criteria: ServiceQuery,
    port: Option<SmolStr>,
    /// The age above which the reader does not accept cached records.
    max_stale: Option<Duration>,
}

/// The datacenters of the order that a result contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatacenterSelection {
    /// The best one that has a matching instance.
    First,
    /// All, except those that rank below one with a matching instance.
    Union,
    /// All, best first.
    WithFallbacks,
}

/// The best instance that a datacenter has for a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BestMatch {
    /// One that is known to be healthy.
    Healthy,
    /// One that is in service although its health is unknown.
    UnknownHealth,
    /// No instance in service matches.
    Nothing,
}

/// How much a datacenter is preferred. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DatacenterRank {
    is_unreachable: bool,
    has_unknown_health: bool,
    is_drained: bool,
}

/// The error for a sameness group that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Sameness group {group:?} does not exist in datacenter {datacenter}")]
pub struct UnknownGroup {
    group: String,
    datacenter: DatacenterName,
}

impl LookupPlan {
    /// Plans the lookup of a service. `remote` is `None` on a server that cannot federate.
    pub fn for_service(
        local: FoundRecords,
        service: &FoldedName,
        scope: &LookupScope,
        remote: Option<&dyn RemoteCatalogs>,
    ) -> Result<Self, UnknownGroup> {
        let FoundRecords { state, datacenter: own, .. } = &local;
        let order_of = |group: Option<&SamenessGroup>| match group {
            Some(group) if service.as_str() != SERVER_SERVICE => {
                group.failover_order(state, own, &trusted_datacenters(remote))
            }
            _ => vec![own.clone()],
        };
        let order = match scope {
            LookupScope::Default => {
                order_of(state.default_failover_group().and_then(|it| it.value.as_sameness_group()))
            }
            LookupScope::Datacenter(name) => DatacenterName::new(name.clone()).into_iter().collect(),
            LookupScope::Search(SearchScope::All) => [vec![own.clone()], trusted_datacenters(remote)].concat(),
            LookupScope::Search(SearchScope::Group(name)) => {
                let group = state.sameness_group(name.as_str());
                order_of(Some(group.ok_or_else(|| UnknownGroup::new(name.as_str(), own))?))
            }
        };
        let selection = match scope {
            LookupScope::Default | LookupScope::Search(SearchScope::Group(_)) => DatacenterSelection::First,
            LookupScope::Datacenter(_) | LookupScope::Search(SearchScope::All) => DatacenterSelection::Union,
        };
        let order = drained_last(order, state);
        Ok(Self {
            local,
            order,
            service: service.clone(),
            selection,
            criteria: ServiceQuery { service: service.as_str().to_owned(), ..ServiceQuery::default() },
            port: None,
            max_stale: None,
        })
    }

    /// Plans the execution of the prepared query in `local`. Without one, the result has no instances.
    pub fn for_query(local: FoundRecords, remote: Option<&dyn RemoteCatalogs>) -> Result<Self, UnknownGroup> {
        let own = &local.datacenter;
        let order = match local.query.as_ref().map(|query| &query.service).filter(|query| query.fails_over()) {
            Some(query) => failover_datacenters(query, &local.state, own, &trusted_datacenters(remote))
                .ok_or_else(|| UnknownGroup::new(&query.sameness_group, own))?,
            None => vec![own.clone()],
        };
        let service = FoldedName::new(local.query.as_ref().map_or("", |query| &query.service.service));
        let order = drained_last(order, &local.state);
        Ok(Self {
            local,
            order,
            service,
            selection: DatacenterSelection::First,
            criteria: ServiceQuery::default(),
            port: None,
            max_stale: None,
        })
    }

    /// Narrows the instances that end the failover of a service.
    #[must_use]
    pub fn with_criteria(mut self, criteria: &FailoverCriteria) -> Self {
        self.criteria.tags = criteria.tag.iter().map(SmolStr::to_string).collect();
        self.criteria.connect = criteria.connect;
        self.criteria.only_passing = criteria.only_passing;
        self.port = criteria.port.clone();
        self
    }

    /// Makes the plan pass over cached records that are older than this, even if their datacenter keeps its rank.
    #[must_use]
    pub fn with_max_stale(self, max_stale: Option<Duration>) -> Self {
        Self { max_stale, ..self }
    }

    /// Makes the plan read every datacenter in its order, for a client that fails over itself.
    #[must_use]
    pub fn with_fallbacks(self) -> Self {
        Self { selection: DatacenterSelection::WithFallbacks, ..self }
    }

    /// Returns whether this is the only datacenter in the order.
    pub fn stays_local(&self) -> bool {
        self.order == std::slice::from_ref(&self.local.datacenter)
    }

    /// Returns whether a change in another datacenter can affect the result.
    pub fn reads_others(&self) -> bool {
        let starts_here = self.order.first() == Some(&self.local.datacenter);
        let is_failover = self.selection == DatacenterSelection::First;
        !(self.stays_local() || (starts_here && is_failover && self.matches(&self.local) == BestMatch::Healthy))
    }

    /// Returns what can change `records`, the result of this plan, in other datacenters.
    pub fn remote_watch(&self, records: &FederatedRecords, matches: RecordMatcher<'_>) -> RemoteWatch {
        let chosen = records.parts.first().filter(|part| self.ends_failover(part, matches(part)));
        let mut datacenters = Vec::new();
        for name in &self.order {
            if *name != self.local.datacenter {
                datacenters.push(name.clone());
            }
            if chosen.is_some_and(|part| part.datacenter == *name) {
                break;
            }
        }
        let topic = Topic::Service(self.service.clone());
        RemoteWatch { datacenters, topic, caller: self.local.authority.clone(), is_prompt: true }
    }

    /// Returns the best instance in the records that meets the criteria.
    pub fn matches(&self, found: &FoundRecords) -> BestMatch {
        let view = found.state.view(&found.authority);
        let criteria = self.local.query.as_ref().map_or(&self.criteria, |query| &query.service);
        let has_port =
            |it: &InstanceView<'_>| self.port.as_ref().is_none_or(|port| it.service.value.named_port(port).is_some());
        BestMatch::among(matching_instances(view, criteria).filter(has_port), &criteria.ignore_check_ids)
    }

    /// Returns the result of [`LookupPlan::run`], unless that needs a remote call.
    pub fn peek(&self, remote: Option<&dyn RemoteCatalogs>, matches: RecordMatcher<'_>) -> Option<FederatedRecords> {
        let mut records = FederatedRecords::default();
        for name in &self.order {
            let found = if *name == self.local.datacenter {
                Some(self.local.clone())
            } else if let Some(remote) = remote {
                remote.cached_service(name, &self.service, &self.local.authority)?.ok()
            } else {
                None
            };
            if self.add(&mut records, name, found, matches) {
                break;
            }
        }
        self.apply_ranks(&mut records.parts, matches);
        Some(records)
    }

    /// Returns the records of all datacenters in the order, or of the first of the best rank that has a match. An
    /// unknown datacenter counts as unreachable.
    pub async fn run(&self, remote: Option<&dyn RemoteCatalogs>, matches: RecordMatcher<'_>) -> FederatedRecords {
        if let Some(records) = self.peek(remote, matches) {
            return records;
        }

        // Read all at once, so that the request waits for the WAN only once.
        let mut reads = FuturesOrdered::new();
        for name in &self.order {
            reads.push_back(async move {
                let found = match remote {
                    Some(remote) if *name != self.local.datacenter => {
                        remote.read_service(name, &self.service, &self.local.authority).await.ok()
                    }
                    _ => Some(self.local.clone()),
                };
                (name, found)
            });
        }
        let mut records = FederatedRecords::default();
        while let Some((name, found)) = reads.next().await {
            if self.add(&mut records, name, found, matches) {
                break;
            }
        }
        self.apply_ranks(&mut records.parts, matches);
        records
    }

    /// Sorts the parts of a result by rank, and drops those that it does not need.
    fn apply_ranks(&self, parts: &mut Vec<FoundRecords>, matches: RecordMatcher<'_>) {
        if parts.len() < 2 {
            return;
        }
        let matched: Vec<_> = parts.drain(..).map(|part| (matches(&part), part)).collect();
        let mut latest_response = Duration::MAX;
        for (best, part) in &matched {
            if *best != BestMatch::Nothing {
                let last_response = if part.age.is_some() { part.contact.last_response } else { Duration::ZERO };
                latest_response = latest_response.min(last_response);
            }
        }
        let mut ranked = Vec::new();
        for (best, part) in matched {
            ranked.push((self.rank(&part, best, latest_response), best, part));
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        if self.selection == DatacenterSelection::First {
            ranked.truncate(1);
        }
        if self.selection == DatacenterSelection::Union
            && let Some(&(needed, ..)) = ranked.iter().find(|(_, best, _)| *best != BestMatch::Nothing)
        {
            ranked.retain(|(rank, ..)| *rank <= needed);
        }
        if self.selection == DatacenterSelection::WithFallbacks {
            let ranks: Vec<_> = ranked.iter().map(|(rank, ..)| *rank).collect();
            for (rank, _, part) in &mut ranked {
                part.outranked_by = Some(ranks.partition_point(|other| *other < *rank));
            }
        }
        parts.extend(ranked.into_iter().map(|(.., part)| part));
    }

    /// `latest_response` is the time since any datacenter with a match last responded.
    fn rank(&self, part: &FoundRecords, best: BestMatch, latest_response: Duration) -> DatacenterRank {
        let has_alternative = latest_response.saturating_add(RESPONSE_SKEW) < part.contact.silence;
        DatacenterRank {
            is_unreachable: part.age.is_some() && part.contact.is_lost() && has_alternative,
            has_unknown_health: best == BestMatch::UnknownHealth,
            is_drained: self.local.state.federation().is_drained(&part.datacenter),
        }
    }

    /// Returns whether the later datacenters in the order need not be read. They must be while this one is unconfirmed,
    /// so that their own silence is known by the time that they could take over.
    fn ends_failover(&self, part: &FoundRecords, best: BestMatch) -> bool {
        self.selection == DatacenterSelection::First && best == BestMatch::Healthy && part.age.is_none()
    }

    /// Adds the next datacenter to a result, and returns whether that is complete.
    fn add(
        &self,
        records: &mut FederatedRecords,
        datacenter: &DatacenterName,
        found: Option<FoundRecords>,
        matches: RecordMatcher<'_>,
    ) -> bool {
        let is_current = found.as_ref().is_some_and(|found| found.age.is_none());
        if !is_current {
            records.unreachable.push(datacenter.clone());
        }
        let Some(found) = found.map(|found| FoundRecords { query: self.local.query.clone(), ..found }) else {
            return false;
        };
        if found.age.zip(self.max_stale).is_some_and(|(age, max_stale)| age > max_stale) {
            return false;
        }
        if self.selection != DatacenterSelection::First {
            records.parts.push(found);
            return false;
        }
        let best = matches(&found);
        if best == BestMatch::Nothing {
            return false;
        }
        let is_complete = self.ends_failover(&found, best);
        records.parts.push(found);
        is_complete
    }

    /// Returns whether no datacenter in the order had such a service when it was last seen, not even without instances.
    /// The name of a prepared query is in use, unless a template has merely matched it.
    pub fn is_unused_name(&self, remote: Option<&dyn RemoteCatalogs>) -> bool {
        let FoundRecords { state, authority, datacenter: own, query, .. } = &self.local;
        let lacks_it = |name: &DatacenterName| {
            name == own || remote.is_some_and(|remote| remote.lacked_service(name, &self.service, authority))
        };
        query.as_ref().is_none_or(|query| query.template.is_some())
            && state.view(authority).service(self.service.as_str()).is_none()
            && self.order.iter().all(lacks_it)
    }

    /// Fails if the rules alone hide the service in each datacenter of the order. A policy may apply to only some of
    /// them. Call it after [`LookupPlan::run`], because a datacenter without cached records does not count.
    pub fn require_read(&self, remote: Option<&dyn RemoteCatalogs>) -> Result<(), PermissionDenied> {
        let caller = &self.local.authority;
        let mut first_denial = None;
        for name in &self.order {
            let cached = if *name == self.local.datacenter {
                Some(Ok(self.local.clone()))
            } else {
                remote.and_then(|remote| remote.cached_service(name, &self.service, caller))
            };
            let Some(Ok(found)) = cached else { continue };
            if found.authority.may_read_instances_of(&self.service) {
                return Ok(());
            }
            first_denial.get_or_insert(found.authority);
        }
        first_denial.map_or(Ok(()), |authority| authority.require_instance_read(&self.service))
    }

    /// Completes the result of a prepared query, which always has one part.
    ///
    /// # Errors
    ///
    /// If nothing was found while a datacenter that may have instances is unreachable.
    pub fn to_query_result(&self, mut records: FederatedRecords) -> Result<FederatedRecords, CallError> {
        // A peering that ended with the migration from Consul is not an outage. As there, such a peer has no instances.
        records.unreachable.retain(|name| !self.is_unjoined_peer(name));
        if records.parts.is_empty() && !records.unreachable.is_empty() {
            return Err(CallError::Unknown("a datacenter that may have instances did not respond".to_owned()));
        }
        if records.parts.is_empty() {
            records.parts.push(self.without_instances());
        }
        Ok(records)
    }

    /// Returns whether the prepared query names a datacenter as a peer, and that has never been in the federation.
    fn is_unjoined_peer(&self, name: &DatacenterName) -> bool {
        let is_peer = self.local.query.as_ref().is_some_and(|query| query.service.names_as_peer(name.as_str()));
        is_peer && self.local.state.federation().datacenter(name).is_none()
    }

    /// Returns the records that stand for a failover that found nothing. A sameness group may exclude the local ones.
    pub fn without_instances(&self) -> FoundRecords {
        FoundRecords { state: Default::default(), version: None, ..self.local.clone() }
    }
}

impl BestMatch {
    /// Returns the best of the instances that a lookup would return. The checks with the `ignored` IDs do not count.
    pub fn among<'a>(instances: impl Iterator<Item = InstanceView<'a>>, ignored: &[String]) -> Self {
        let mut best = Self::Nothing;
        for instance in instances {
            if !instance.has_unknown_health(ignored) {
                return Self::Healthy;
            }
            best = Self::UnknownHealth;
        }
        best
    }
}

impl FederatedRecords {
    /// Returns an error text if ACLs hide `service` in every part. If one shows it, even without instances, the client
    /// must learn that those that it had there are gone. `local` is the reader's authority in this datacenter.
    pub fn denial(&self, service: &FoldedName, local: &Authority) -> Option<String> {
        let mut denial = None;
        for found in &self.parts {
            denial.get_or_insert(denial_in(found, service, local)?);
        }
        denial
    }
}

impl UnknownGroup {
    fn new(group: &str, datacenter: &DatacenterName) -> Self {
        Self { group: group.to_owned(), datacenter: datacenter.clone() }
    }
}

fn drained_last(mut order: Vec<DatacenterName>, state: &State) -> Vec<DatacenterName> {
    order.sort_by_key(|name| state.federation().is_drained(name));
    order
}

fn trusted_datacenters(remote: Option<&dyn RemoteCatalogs>) -> Vec<DatacenterName> {
    remote.map(|remote| remote.nearest()).unwrap_or_default()
}

fn denial_in(found: &FoundRecords, service: &FoldedName, local: &Authority) -> Option<String> {
    let omission = AtomicBool::new(false);
    let view = found.state.view(&found.authority).tracking_omissions(&omission);
    if view.instances(service.as_str()).next().is_some() {
        return None;
    }
    // For records that were filtered at their source, only the local permissions are known.
    let authority = if matches!(found.authority, Authority::Bearer(_)) { local } else { &found.authority };
    // As over HTTP, an anonymous caller does not learn that hidden instances exist.
    let is_filtered = omission.load(Ordering::Relaxed) && authority.secret().is_some();
    authority.empty_list_denial(service, is_filtered)
}

#[cfg(test)]
mod tests;
