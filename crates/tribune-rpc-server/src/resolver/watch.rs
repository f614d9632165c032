//! Waits until the result of a lookup differs from a version. The server keeps nothing between two waits.

use std::future::pending;
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::quality::FixedState;
use tokio::time::{Instant, sleep, sleep_until};
use tribune_core::acl::{Resource, TokenSecret};
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupPlan, LookupSubject, LookupUpdate};
use tribune_core::prepared_query::{NEAR_AGENT, NEAR_CLIENT};
use tribune_core::{
    Authority, AuthorizeError, CallError, FoundRecords, Index, ReadConsistency, State, Topic, Watch, WatchedTopics,
    reauthorize_after,
};
use tribune_rpc::calls::{LookupVersion, encode_message};
use tribune_rpc::forward::cache_refresher::QUERY_WAIT;

use super::{LookupFailure, ServerResolver};

/// Minimum time between two evaluations of one lookup, because most changes do not affect its result.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Minimum wait before a difference counts that no index orders. Servers may see other datacenters differently, and a
/// caller that alternates between them must not spin.
const DIFFERENCE_PAUSE: Duration = Duration::from_millis(250);

/// Minimum wait before a change of the nodes or coordinates counts. They change often and mostly without effect.
const CONTEXT_PAUSE: Duration = Duration::from_secs(2);

/// Interval between reads of other datacenters on a server without a mirror.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One result of a lookup.
#[derive(Default)]
pub(crate) struct LookupOutcome {
    pub(crate) update: LookupUpdate,
    pub(crate) version: LookupVersion,
    inputs: LookupInputs,
}

/// What can change a result.
#[derive(Default)]
struct LookupInputs {
    /// The local topics, the authority that they were read with, and their index. A prepared query may have its own
    /// token.
    local: Option<(WatchedTopics, Authority, Index)>,
    reads_others: bool,
}

/// A lookup that a client of this server follows.
pub(super) struct LookupWatch {
    pub(super) resolver: ServerResolver,
    pub(super) lookup: Lookup,
    pub(super) token: TokenSecret,
    pub(super) known: Option<LookupVersion>,
}

impl LookupWatch {
    pub(super) async fn next_update(&mut self) -> Result<LookupUpdate, AuthorizeError> {
        let known = self.known.take();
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
        known: Option<LookupVersion>,
        wait: Duration,
        mut caller: Authority,
    ) -> Result<(LookupOutcome, Authority), LookupFailure> {
        let arrived = Instant::now();
        loop {
            let started = Instant::now();
            let generation = self.mirror().map(|mirror| mirror.generation());
            let outcome = Box::pin(self.evaluate(lookup, &caller)).await;
            // The rights must not be older than the state, and reading other datacenters may have taken seconds.
            let renewed = self.authorizer.renew(&caller).await?;
            let has_same_rights = renewed == caller;
            caller = renewed;
            if !has_same_rights {
                continue;
            }

            let outcome = outcome?;
            let pause = known.map_or(Some(Duration::ZERO), |known| pause_before(outcome.version, known));
            let due = arrived + pause.map_or(wait, |pause| pause.min(wait));
            if Instant::now() >= due {
                return Ok((outcome, caller));
            }
            // A waiting lookup must not keep old states alive.
            let LookupOutcome { inputs, update, .. } = outcome;
            drop(update);
            let change = Box::pin(self.wait_for_inputs(&inputs, generation, due));
            caller = reauthorize_after(&*self.authorizer, &caller, change).await?.1;
            sleep_until(due.min(started + ROUND_PAUSE)).await;
        }
    }

    /// Returns when a result may have changed, or at `until`. The next evaluation reports any error.
    async fn wait_for_inputs(&self, inputs: &LookupInputs, generation: Option<u64>, until: Instant) {
        let local = async {
            let Some((topics, authority, seen)) = &inputs.local else { return pending().await };
            let consistency = ReadConsistency::Stale;
            let watch = Watch { catalog: &*self.catalog, authorizer: &*self.authorizer, topics, consistency };
            drop(watch.wait(authority, *seen, until.saturating_duration_since(Instant::now())).await);
        };
        let remote = async {
            match self.mirror().zip(generation) {
                _ if !inputs.reads_others => pending().await,
                Some((mirror, seen)) => mirror.wait_for_change(seen).await,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        tokio::select! {
            () = local => {}
            () = remote => {}
            () = sleep_until(until) => {}
        }
    }

    async fn evaluate(&self, lookup: &Lookup, caller: &Authority) -> Result<LookupOutcome, LookupFailure> {
        let mut outcome = match self.named_datacenter(lookup) {
            Some(name) => self.evaluate_named(name, lookup, caller).await?,
            None => self.evaluate_here(lookup, caller).await?,
        };
        let LookupUpdate { records, service_names, denial } = &mut outcome.update;
        *records = std::mem::take(records).without_expired(lookup.max_stale);

        let topic = lookup.subject.topic(records.parts.first().and_then(|part| part.query.as_deref()));
        if let Some(Topic::Service(service)) = topic.as_ref().filter(|_| lookup.with_fallbacks) {
            let reader = outcome.inputs.local.as_ref().map_or(caller, |(_, authority, _)| authority);
            *denial = denial.take().or_else(|| records.denial(service, reader));
        }
        let is_planned_here = outcome.inputs.local.is_some();
        let parts: Vec<_> = records.parts.iter().map(|part| identify(part, topic.as_ref(), is_planned_here)).collect();
        outcome.version.hash = FixedState::default().hash_one((parts, &records.unreachable, service_names, denial));
        Ok(outcome)
    }

    async fn evaluate_named(
        &self,
        name: &str,
        lookup: &Lookup,
        caller: &Authority,
    ) -> Result<LookupOutcome, CallError> {
        let records = match self.read_named(name, lookup, caller).await {
            Ok(records) => records,
            Err(CallError::Refused(_)) if lookup.with_fallbacks => FederatedRecords::default(),
            // `NotSent` would tell the caller that this server has no leader.
            Err(CallError::NotSent(reason)) => return Err(CallError::Unknown(reason)),
            Err(error) => return Err(error),
        };
        Ok(LookupOutcome {
            update: LookupUpdate { records, ..LookupUpdate::default() },
            version: LookupVersion::default(),
            inputs: LookupInputs { local: None, reads_others: true },
        })
    }

    async fn evaluate_here(&self, lookup: &Lookup, caller: &Authority) -> Result<LookupOutcome, LookupFailure> {
        let state = self.newest_state(caller)?;
        if lookup.subject == LookupSubject::ServiceNames {
            return Ok(list_services(&state, caller));
        }
        let plan = match self.plan(lookup, state.clone(), caller) {
            Ok(plan) => plan,
            Err(failure) if lookup.with_fallbacks => {
                let mut outcome = LookupOutcome::depending_on(definition_topics(lookup), &[], &state, caller);
                outcome.update.denial = matches!(failure, LookupFailure::QueryToken).then(|| failure.to_string());
                return Ok(outcome);
            }
            Err(failure) => return Err(failure),
        };

        let (topics, context) = plan_topics(lookup, &plan);
        let mut outcome = LookupOutcome::depending_on(topics, context, &state, &plan.local.authority);
        outcome.inputs.reads_others = plan.reads_others();
        outcome.update.records = self.run(lookup, &plan).await?;
        Ok(outcome)
    }
}

impl LookupOutcome {
    /// Returns an empty result whose version is that of these local topics.
    fn depending_on(mut topics: WatchedTopics, context: &[Topic], state: &State, authority: &Authority) -> Self {
        let view = state.view(authority);
        let index = topics.visible_index(view);
        let context_index = context.iter().map(|topic| state.index_of(topic)).max().unwrap_or_default();
        context.iter().for_each(|topic| topics.add_topic(topic.clone()));
        Self {
            update: LookupUpdate::default(),
            version: LookupVersion { index, context: context_index, hash: 0 },
            inputs: LookupInputs {
                local: Some((topics, authority.clone(), index.max(context_index))),
                reads_others: false,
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
    // No index covers the query of another datacenter, or records without a version, such as Consul's.
    let unindexed =
        topic.filter(|_| !is_planned_here && (part.version.is_none() || part.query.is_some())).map(|topic| {
            let records = part.version.is_none().then(|| view.slice(topic));
            encode_message(&(records, part.query.as_deref())).ok()
        });
    hasher.hash_one((&part.datacenter, part.age.is_some(), rights, index, unindexed))
}

/// Returns how long a caller that has `known` waits before it gets `version`, or `None` if it is not new.
fn pause_before(version: LookupVersion, known: LookupVersion) -> Option<Duration> {
    if version.index > known.index {
        Some(Duration::ZERO)
    } else if (version.index, version.hash) != (known.index, known.hash) {
        Some(DIFFERENCE_PAUSE)
    } else {
        (version.context > known.context).then_some(CONTEXT_PAUSE)
    }
}

/// Lists the local services. Their topic changes with every instance, so the names alone are the version.
fn list_services(state: &State, caller: &Authority) -> LookupOutcome {
    let mut outcome = LookupOutcome::depending_on(WatchedTopics::new(Topic::Services), &[], state, caller);
    outcome.version = LookupVersion::default();
    outcome.update.service_names = state.view(caller).services().map(|it| it.name().as_str().into()).collect();
    outcome.update.denial = caller.require_any_read(Resource::Service).err().map(|denied| denied.to_string());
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
    let query = plan.local.query.as_ref().filter(|_| !lookup.with_fallbacks);
    let context: &[Topic] = match query.map_or("", |query| query.service.near.as_str()) {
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
