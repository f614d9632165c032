//! Waits until the result of a lookup differs from a version. The server keeps nothing between two waits.

use std::future::pending;
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::quality::FixedState;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;
use tribune_core::acl::{Resource, TokenSecret};
use tribune_core::federation::{FederatedRecords, RemoteWatch};
use tribune_core::lookup::{Lookup, LookupPlan, LookupSubject, LookupUpdate};
use tribune_core::prepared_query::{NEAR_AGENT, NEAR_CLIENT};
use tribune_core::state::SliceCursor;
use tribune_core::{
    Authority, AuthorizeError, CallError, DatacenterName, FoundRecords, Index, ReadConsistency, State, Topic,
    UpdatePacer, Watch, WatchedTopics, reauthorize_after,
};
use tribune_rpc::calls::{HeldLookupPart, LookupVersion, encode_message};
use tribune_rpc::forward::cache_refresher::QUERY_WAIT;

use super::{LookupFailure, ServerResolver};

/// The pace of the evaluations of one lookup. Under load they are batched, because most changes do not affect its
/// result.
pub(super) const ROUND_PACE: UpdatePacer<Instant> = UpdatePacer::new(Duration::from_millis(50), 8);

/// Minimum wait before a difference counts that no index orders, unless it has arisen here during the wait. Servers may
/// see other datacenters differently, and a caller that alternates between them must not spin.
const DIFFERENCE_PAUSE: Duration = Duration::from_millis(250);

/// Minimum wait before a change of the nodes or coordinates counts. They change often and mostly without effect.
const CONTEXT_PAUSE: Duration = Duration::from_secs(2);

/// Interval between reads of what the mirror does not have: a datacenter that runs Consul, or another's prepared query.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One result of a lookup.
#[derive(Default)]
pub(crate) struct LookupOutcome {
    pub(crate) update: LookupUpdate,
    pub(crate) version: LookupVersion,
    /// The datacenters of which the caller keeps the records that it holds. The update then has none.
    pub(crate) kept: Vec<DatacenterName>,
    inputs: LookupInputs,
}

/// What can change a result.
#[derive(Default)]
struct LookupInputs {
    /// `None` for a lookup that names another datacenter.
    local: Option<LocalLookupInputs>,
    remote: RemoteLookupInputs,
}

/// The data of other datacenters that a result was computed from.
#[derive(Default)]
enum RemoteLookupInputs {
    #[default]
    Unused,
    Mirrored(RemoteWatch),
    Polled,
}

/// The part of the local state that a result was computed from.
struct LocalLookupInputs {
    topics: WatchedTopics,
    /// The authority that the topics were read with. A prepared query may have its own token.
    authority: Authority,
    /// The index that the topics had.
    seen: Index,
}

/// A lookup that a client of this server follows.
pub(super) struct LookupWatch {
    pub(super) resolver: ServerResolver,
    pub(super) lookup: Lookup,
    pub(super) token: TokenSecret,
    pub(super) known: Option<LookupVersion>,
    pub(super) pace: UpdatePacer<Instant>,
}

/// What the caller of a lookup has.
#[derive(Clone, Copy, Default)]
pub(crate) struct KnownLookup<'a> {
    pub(crate) version: Option<LookupVersion>,
    pub(crate) held: &'a [HeldLookupPart],
    pub(crate) cursors: &'a [(DatacenterName, SliceCursor)],
}

impl KnownLookup<'_> {
    /// Returns whether the mirror has given a result a change that the caller lacks.
    fn lacks_remote_change(&self, lookup: &Lookup, update: &LookupUpdate) -> bool {
        let Some(topic) = lookup.subject.topic(update.query().map(|query| &**query)) else { return false };
        let mut mirrored = update.records.parts.iter().filter(|part| part.state.source_lineage().is_some());
        mirrored.any(|part| {
            let cursor = self.cursors.iter().find(|(datacenter, _)| *datacenter == part.datacenter);
            cursor.is_some_and(|(_, cursor)| cursor.predates(part.state.index_of(&topic)))
        })
    }
}

impl LookupWatch {
    pub(super) async fn next_update(&mut self) -> Result<LookupUpdate, AuthorizeError> {
        // After a failure no version is known, so the next result is returned at once.
        let known = KnownLookup { version: self.known.take(), ..KnownLookup::default() };
        if let Some(pause) = self.pace.pause_after_update(Instant::now()) {
            tokio::time::sleep(pause).await;
        }
        let caller = self.resolver.authorizer.authorize(&self.token).await?;
        let (outcome, _) = self.resolver.resolve_when_changed(&self.lookup, known, QUERY_WAIT, caller).await?;
        self.known = Some(outcome.version);
        Ok(outcome.update)
    }
}

impl ServerResolver {
    /// Returns the result of a lookup as soon as it differs from `known`, or after `wait`, with the authority that the
    /// caller then has.
    pub(crate) async fn resolve_when_changed(
        &self,
        lookup: &Lookup,
        known: KnownLookup<'_>,
        wait: Duration,
        mut caller: Authority,
    ) -> Result<(LookupOutcome, Authority), LookupFailure> {
        let arrived = Instant::now();
        let mut pace = ROUND_PACE;
        // Whether this server has had the caller's result, so that any other is a later one.
        let mut has_agreed = false;
        loop {
            let started = Instant::now();
            // Read before the evaluation, so that a change during it ends the wait below.
            let generation = self.mirror().map(|mirror| mirror.generation());
            let outcome = Box::pin(self.evaluate(lookup, known.held, &caller)).await;
            // The rights must not be older than the state, and reading other datacenters may have taken seconds.
            let renewed = self.authorizer.renew(&caller).await?;
            let has_same_rights = renewed == caller;
            caller = renewed;
            if !has_same_rights {
                debug!("evaluating a lookup again because the permissions of its caller have changed");
                continue;
            }

            let outcome = outcome?;
            let pause = match known.version {
                Some(version) => {
                    has_agreed |= (outcome.version.index, outcome.version.hash) == (version.index, version.hash);
                    let is_later = has_agreed || known.lacks_remote_change(lookup, &outcome.update);
                    pause_before(outcome.version, version, is_later).unwrap_or(wait)
                }
                // The caller has nothing yet, so any result is new.
                None => Duration::ZERO,
            };
            let due = arrived + pause.min(wait);
            if Instant::now() >= due {
                return Ok((outcome, caller));
            }
            // A waiting lookup must not keep old states alive.
            let LookupOutcome { inputs, update, .. } = outcome;
            let mut until = due;
            if let (Some(age), Some(max_stale)) = (update.records.age(), lookup.max_stale) {
                // The mirror does not know the caller's limit.
                until = due.min(Instant::now() + max_stale.saturating_sub(age).min(wait));
            }
            drop(update);
            let change = Box::pin(self.wait_for_inputs(&inputs, generation, until));
            let (_, renewed) = reauthorize_after(&*self.authorizer, &caller, change).await?;
            caller = renewed;
            let next_round = due.min(started + pace.pause_after_update(started).unwrap_or_default());
            if Instant::now() < next_round {
                sleep_until(next_round).await;
            }
        }
    }

    /// Returns when a result may have changed, or at `until`. The next evaluation reports any error.
    async fn wait_for_inputs(&self, inputs: &LookupInputs, generation: Option<u64>, until: Instant) {
        let local = async {
            let Some(LocalLookupInputs { topics, authority, seen }) = &inputs.local else { return pending().await };
            let consistency = ReadConsistency::Stale;
            let watch = Watch { catalog: &*self.catalog, authorizer: &*self.authorizer, topics, consistency };
            drop(watch.wait(authority, *seen, until.saturating_duration_since(Instant::now())).await);
        };
        let remote = async {
            match (&inputs.remote, self.mirror().zip(generation)) {
                (RemoteLookupInputs::Mirrored(watch), Some((mirror, seen))) => {
                    mirror.wait_for_change(watch, seen).await
                }
                (RemoteLookupInputs::Polled, _) => sleep(POLL_INTERVAL).await,
                _ => pending().await,
            }
        };
        tokio::select! {
            () = local => {}
            () = remote => {}
            () = sleep_until(until) => {}
        }
    }

    /// Computes the current result of a lookup, with its version and what can change it.
    async fn evaluate(
        &self,
        lookup: &Lookup,
        held: &[HeldLookupPart],
        caller: &Authority,
    ) -> Result<LookupOutcome, LookupFailure> {
        let mut outcome = match self.named_datacenter(lookup) {
            Some(name) => self.evaluate_named(name, lookup, held, caller).await?,
            None => self.evaluate_here(lookup, held, caller).await?,
        };
        let LookupUpdate { records, service_names, denial } = &mut outcome.update;
        let found = records.parts.len();
        *records = std::mem::take(records).without_expired(lookup.max_stale);
        if records.parts.len() < found {
            debug!(max_stale = ?lookup.max_stale, "dropping cached records that are older than the caller accepts");
        }

        let topic = lookup.subject.topic(records.parts.first().and_then(|part| part.query.as_deref()));
        if lookup.with_fallbacks
            && denial.is_none()
            && let Some(Topic::Service(service)) = &topic
        {
            // ACLs only hide instances. The subscriber is told why, or it would take the service for empty.
            let reader = match &outcome.inputs.local {
                Some(local) => &local.authority,
                None => caller,
            };
            *denial = records.denial(service, reader);
            if let Some(reason) = denial {
                debug!(service = service.as_str(), %reason, "permissions hide the instances of a service");
            }
        }

        // Local indexes do not cover other datacenters, so a hash stands for the rest of the result.
        let is_planned_here = outcome.inputs.local.is_some();
        let mut parts: Vec<_> =
            records.parts.iter().map(|part| identify(part, topic.as_ref(), is_planned_here)).collect();
        // A rank can change while the order does not.
        parts.extend(records.parts.iter().filter_map(|part| Some(part.outranked_by? as u64)));
        parts.extend(outcome.kept.iter().map(|name| FixedState::default().hash_one(name)));
        outcome.version.hash = FixedState::default().hash_one((parts, &records.unreachable, service_names, denial));
        Ok(outcome)
    }

    async fn evaluate_named(
        &self,
        name: &str,
        lookup: &Lookup,
        held: &[HeldLookupPart],
        caller: &Authority,
    ) -> Result<LookupOutcome, CallError> {
        let mut kept = Vec::new();
        let records = match self.read_named(name, lookup, caller).await {
            Ok(records) => records,
            Err(CallError::Refused(reason)) if lookup.with_fallbacks => {
                // A subscription stays open, because the datacenter may join later.
                debug!(dc = name, %reason, "returning an empty result because the lookup was refused");
                FederatedRecords::default()
            }
            // `NotSent` makes an agent keep its answer and try another server, which is right only if this one has
            // no state yet.
            Err(CallError::NotSent(reason)) if self.newest_state(caller).is_ok() => {
                let (Ok(datacenter), Some(topic)) = (DatacenterName::new(name), lookup.subject.topic(None)) else {
                    return Err(CallError::Unknown(reason));
                };
                if !self.is_only_held(held, &datacenter, &topic, caller) {
                    return Err(CallError::Unknown(reason));
                }
                kept.push(datacenter);
                FederatedRecords { unreachable: kept.clone(), ..FederatedRecords::default() }
            }
            Err(error) => return Err(error),
        };
        Ok(LookupOutcome {
            update: LookupUpdate { records, ..LookupUpdate::default() },
            version: LookupVersion::default(),
            kept,
            inputs: LookupInputs { local: None, remote: self.named_inputs(name, lookup, caller) },
        })
    }

    fn named_inputs(&self, name: &str, lookup: &Lookup, caller: &Authority) -> RemoteLookupInputs {
        match (DatacenterName::new(name), lookup.subject.topic(None)) {
            (Ok(datacenter), Some(topic)) if self.foreign_catalog(&datacenter).is_none() => {
                let datacenters = vec![datacenter];
                RemoteLookupInputs::Mirrored(RemoteWatch {
                    datacenters,
                    topic,
                    caller: caller.clone(),
                    is_prompt: true,
                })
            }
            _ => RemoteLookupInputs::Polled,
        }
    }

    async fn evaluate_here(
        &self,
        lookup: &Lookup,
        held: &[HeldLookupPart],
        caller: &Authority,
    ) -> Result<LookupOutcome, LookupFailure> {
        let state = self.newest_state(caller)?;
        if let Some(max_stale) = lookup.max_stale
            && !lookup.with_fallbacks
            && self.catalog.staleness(&Topic::Catalog, caller) > max_stale
        {
            // After `NotSent`, an agent would keep serving its last result.
            debug!(?max_stale, "failing a lookup because this server's catalog is older than the caller accepts");
            return Err(CallError::Unknown("the server's catalog is older than dns_config.max_stale".to_owned()).into());
        }
        if lookup.subject == LookupSubject::ServiceNames {
            return Ok(list_services(&state, caller));
        }
        let plan = match self.plan(lookup, state.clone(), caller) {
            Ok(plan) => plan,
            Err(failure) if lookup.with_fallbacks => {
                // A subscription stays open, and waits for the query or group to be corrected.
                debug!(error = %failure, "returning an empty result because the lookup cannot be planned");
                let mut outcome = LookupOutcome::depending_on(definition_topics(lookup), &[], &state, caller);
                if matches!(failure, LookupFailure::QueryToken) {
                    outcome.update.denial = Some(failure.to_string());
                }
                return Ok(outcome);
            }
            Err(failure) => return Err(failure),
        };

        let (topics, context) = plan_topics(lookup, &plan);
        let mut outcome = LookupOutcome::depending_on(topics, context, &state, &plan.local.authority);
        let records = self.run(&plan).await;
        outcome.kept = self.kept_datacenters(held, &plan, &records);
        outcome.update.records = if outcome.kept.is_empty() {
            self.complete(lookup, &plan, records)?
        } else {
            FederatedRecords { parts: Vec::new(), ..records }
        };
        // Even a plan that stays local changes when a datacenter joins.
        let mut watch = plan.remote_watch(&outcome.update.records, &|found| plan.matches(found));
        watch.is_prompt = plan.reads_others();
        outcome.inputs.remote = RemoteLookupInputs::Mirrored(watch);
        Ok(outcome)
    }
}

impl LookupOutcome {
    /// Returns an empty result whose version is that of these local topics.
    fn depending_on(mut topics: WatchedTopics, context: &[Topic], state: &State, authority: &Authority) -> Self {
        let view = state.view(authority);
        let index = topics.visible_index(view);
        let context_index = context.iter().map(|topic| state.index_of(topic)).max().unwrap_or_default();
        for topic in context {
            topics.add_topic(topic.clone());
        }
        Self {
            update: LookupUpdate::default(),
            version: LookupVersion { index, context: context_index, hash: 0 },
            kept: Vec::new(),
            inputs: LookupInputs {
                local: Some(LocalLookupInputs { topics, authority: authority.clone(), seen: index.max(context_index) }),
                remote: RemoteLookupInputs::Unused,
            },
        }
    }
}

/// Returns a hash of what the reader of a part can see. It is equal on all servers that have the same data.
fn identify(part: &FoundRecords, topic: Option<&Topic>, is_planned_here: bool) -> u64 {
    let hasher = FixedState::default();
    let view = part.state.view(&part.authority);
    let rights = if let Authority::Token(token) = &part.authority { token.rights.digest() } else { 0 };
    let index = topic.map(|topic| {
        // Nodes are cached together, and can be named by a prefix of their ID.
        let indexed = if matches!(topic, Topic::Node(_)) { Topic::Nodes } else { topic.clone() };
        part.state.cache_version(WatchedTopics::new(indexed).data_index(view))
    });
    // A rebuilt datacenter may use the same index for other records. A hidden service must look like an absent one.
    let is_absent = matches!(topic, Some(Topic::Service(name)) if view.service(name.as_str()).is_none());
    let lineage = if is_absent { None } else { part.state.source_lineage() };
    // No index covers the query of another datacenter, or records without a version, such as Consul's.
    let is_unindexed = !is_planned_here && (part.version.is_none() || part.query.is_some());
    let mut unindexed = None;
    if is_unindexed && let Some(topic) = topic {
        let records = if part.version.is_none() { Some(view.slice(topic)) } else { None };
        unindexed = Some(encode_message(&(records, part.query.as_deref())).ok());
    }
    let hash = hasher.hash_one((&part.datacenter, part.age.is_some(), rights, lineage, index, unindexed));
    // A copy that version 0.1 has made has the same index, but no traffic rule.
    match topic {
        Some(Topic::Service(name)) if !is_absent && part.state.traffic_rule(name.as_str()).is_some() => !hash,
        _ => hash,
    }
}

/// Returns how long a caller that has `known` waits before it gets `version`, or `None` if it is not new.
/// `is_later` says that a difference is progress, although no local index shows that.
fn pause_before(version: LookupVersion, known: LookupVersion, is_later: bool) -> Option<Duration> {
    let differs = (version.index, version.hash) != (known.index, known.hash);
    if version.index > known.index || (differs && is_later) {
        Some(Duration::ZERO)
    } else if differs {
        Some(DIFFERENCE_PAUSE)
    } else if version.context > known.context {
        Some(CONTEXT_PAUSE)
    } else {
        None
    }
}

/// Lists the local services. Their topic changes with every instance, so the names alone are the version.
fn list_services(state: &State, caller: &Authority) -> LookupOutcome {
    let mut outcome = LookupOutcome::depending_on(WatchedTopics::new(Topic::Services), &[], state, caller);
    outcome.version = LookupVersion::default();
    outcome.update.service_names =
        state.view(caller).services().map(|service| service.name().as_str().into()).collect();
    if let Err(denied) = caller.require_any_read(Resource::Service) {
        outcome.update.denial = Some(denied.to_string());
    }
    outcome
}

/// Returns the topics that define what a name refers to.
fn definition_topics(lookup: &Lookup) -> WatchedTopics {
    let mut topics = WatchedTopics::new(Topic::Config);
    if matches!(lookup.subject, LookupSubject::Query(..)) {
        topics.add_topic(Topic::Queries);
    }
    topics
}

/// Returns the local topics that a result depends on, and those that only its order does.
fn plan_topics(lookup: &Lookup, plan: &LookupPlan) -> (WatchedTopics, &'static [Topic]) {
    let mut topics = definition_topics(lookup);
    topics.add_topic(Topic::Service(plan.service.clone()));
    let near = match &plan.local.query {
        Some(query) if !lookup.with_fallbacks => query.service.near.as_str(),
        // The result is not sorted by distance.
        _ => "",
    };
    let context: &[Topic] = match near {
        "" => &[],
        NEAR_AGENT => &[Topic::Coordinates],
        NEAR_CLIENT => &[Topic::Coordinates, Topic::Nodes],
        _ => {
            topics.add_topic(Topic::Coordinates);
            &[]
        }
    };
    (topics, context)
}

#[cfg(test)]
mod tests {
    use tribune_core::state::{RestoreMark, SliceQuery, SliceReplica};

    use super::*;

    #[test]
    fn equal_indexes_of_different_histories_are_different_results() {
        let restored_at = |seconds| {
            let mut source = State::default();
            source.take_over_from(&State::default(), RestoreMark { seconds, ..RestoreMark::default() });
            let cursor = SliceCursor::default();
            let changes = source.view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&Topic::Nodes, &cursor));
            let replica = SliceReplica::default().apply(&Topic::Nodes, changes).unwrap();
            let datacenter = DatacenterName::new("dc2").unwrap();
            let part = FoundRecords::new(datacenter, replica.state().clone(), Authority::Unrestricted);
            identify(&part, Some(&Topic::Nodes), true)
        };
        assert_eq!(restored_at(1), restored_at(1));
        assert_ne!(restored_at(1), restored_at(2));
    }
}
