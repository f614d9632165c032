//! Finds the records for a query. Queries that local data can serve are answered immediately; the rest are returned as
//! a [`DeferredQuery`] for the caller to run outside its read loop.

mod aliases;
mod counting;
mod missing_rights;
mod remote;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use metrics::Histogram;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{Level, debug, enabled};
use tribune_core::dns::{
    AnswerDraft, DnsQuestion, DnsResolution, DnsTransport, DomainName, DraftDependencies, ExtendedDnsError, RecordType,
    ResponseCode, Zone, needed_topic, resolve_from_slice, resolve_prepared_query, resolve_question, reverse_address,
};
use tribune_core::{ReadConsistency, State, Topic};
use tribune_trace::log_hidden_instances;

use self::aliases::{requires_addresses, resolvable_names};
use self::counting::uses_of_answer;
use self::missing_rights::fail_if_unreadable;
use self::remote::RemoteDnsQuestion;
use crate::cache::{DnsAnswerCache, DnsCacheKey, DnsCacheSlot};
use crate::config::{Config, LiveDnsConfig};
use crate::permits::{DnsPermit, DnsPermits};
use crate::prepared_answer::PreparedAnswer;
use crate::preview::PreviewRecorder;
use crate::query::{DnsQuery, client_subnet, transport_of};
use crate::rate_limit::ResponseRateLimiter;
use crate::recursors::RecursorClient;
use crate::source::DnsSources;
use crate::unusable_log::UnusableRegistrationLog;

/// Maximum number of concurrent lookups on local or remote servers.
const LOOKUPS_MAX: usize = 1024;
/// Maximum number of concurrent recursor lookups. Each uses a socket, so this is a quarter of the usual file descriptor
/// limit.
pub(crate) const RECURSIONS_MAX: usize = 256;
/// The time after which a client retries, making a later answer useless.
const DEFERRED_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of host names resolved for one answer: about as many as fit in a datagram.
const RESOLVED_NAMES_MAX: usize = 16;
/// The dependencies of an answer built from a slice. A slice is also replaced when the token's rights change, which its
/// topic's index does not reflect.
const SLICE_DEPENDENCIES: DraftDependencies = DraftDependencies::Everything;
/// Timeout for a client agent's reverse lookup on a server. Leaves time for the recursors.
const ADDRESS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// An answer from local data, or the lookup that it requires.
type AnswerOrLookup = Result<Arc<PreparedAnswer>, Box<DeferredLookup>>;

/// The data sources and limits that all handlers share.
pub(crate) struct DnsResolver {
    sources: DnsSources,
    /// An empty state, for questions that need no records.
    empty_state: Arc<State>,
    pub(crate) config: LiveDnsConfig,
    pub(crate) rate_limiter: ResponseRateLimiter,
    pub(crate) connections: Arc<DnsPermits>,
    lookups: Arc<DnsPermits>,
    recursions: Arc<DnsPermits>,
    recursors: RecursorClient,
    unusable: UnusableRegistrationLog,
    /// The latency of reverse lookups.
    reverse_time: Histogram,
    /// Set if this resolver serves one preview instead of clients.
    pub(crate) preview: Option<Arc<PreviewRecorder>>,
}

/// The context in which a query is answered.
pub(crate) struct DnsContext {
    pub(crate) config: Arc<Config>,
    /// The local datacenter's state, on a server.
    pub(crate) state: Option<Arc<State>>,
    /// Seconds since 1970.
    pub(crate) now: u32,
}

/// The content of a response.
pub(crate) enum DnsAnswer {
    /// The records to select from.
    Prepared(Arc<PreparedAnswer>),
    /// The response of another server.
    Relayed(Vec<u8>),
    /// No records, and the TC bit.
    UseTcp,
}

/// A query that requires a lookup on recursors, servers or another datacenter. It holds a permit, so a flood is bounded
/// here instead of in a task queue. If the permit is revoked, it gets the fallback answer.
pub(crate) struct DeferredQuery {
    packet: Vec<u8>,
    peer: SocketAddr,
    transport: DnsTransport,
    config: Arc<Config>,
    /// Whether recursion is allowed.
    recurses: bool,
    /// The address that prepared queries sort by.
    source: IpAddr,
    lookup: DeferredLookup,
    permit: DnsPermit,
}

enum DeferredLookup {
    /// Forward the packet as it is to a recursor.
    Forward,
    /// Pass the packet to the server that is being migrated from.
    Proxy(SocketAddr),
    /// Query the local datacenter's servers.
    AskServers { question: DnsQuestion, topic: Topic },
    /// Query other datacenters, or execute a prepared query.
    AskRemote(RemoteDnsQuestion),
    /// Resolve the host names in a draft: through recursors, or from other slices if they are in the zone.
    ResolveNames { draft: AnswerDraft, names: Vec<DomainName>, kind: RecordType },
}

impl DnsResolver {
    pub(crate) fn new(sources: DnsSources, config: LiveDnsConfig, addresses: Vec<SocketAddr>) -> Self {
        Self {
            sources,
            empty_state: Arc::default(),
            rate_limiter: ResponseRateLimiter::default(),
            connections: DnsPermits::new(config.load().tcp_connections_max, "dns.tcp_refused"),
            lookups: DnsPermits::new(LOOKUPS_MAX, "dns.overloaded"),
            recursions: DnsPermits::new(RECURSIONS_MAX, "dns.overloaded"),
            recursors: RecursorClient::new(addresses),
            unusable: UnusableRegistrationLog::new(),
            config,
            reverse_time: metrics::histogram!("dns.ptr_query"),
            preview: None,
        }
    }

    /// Captures the current configuration, state and time.
    pub(crate) fn context(&self) -> DnsContext {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let config = self.config.load();
        // A client agent has no state that answers every question. It looks for a slice once it knows the topic.
        let has_catalog = self.sources.has_whole_catalog && config.may_read_catalog();
        let state = if has_catalog { self.cached_state(&Topic::Catalog, &config) } else { None };
        DnsContext { config, state, now: since_1970.as_secs() as u32 }
    }

    /// Returns the cached state of a topic, unless it exceeds [`Config::max_stale`].
    fn cached_state(&self, topic: &Topic, config: &Config) -> Option<Arc<State>> {
        let state = self.sources.catalog.cached(topic, &config.authority)?;
        if self.is_too_stale(topic, config) {
            debug!("not using the cached catalog because it is older than dns_config.max_stale");
            return None;
        }
        Some(state)
    }

    /// Reads a topic. As in Consul, a read that exceeds [`Config::max_stale`] is repeated with the leader.
    async fn read_state(&self, topic: &Topic, config: &Config) -> Option<Arc<State>> {
        let mut read = self.sources.catalog.read(topic, ReadConsistency::Stale, &config.authority).await;
        if read.is_ok() && self.is_too_stale(topic, config) {
            debug!("reading from the leader because the server's catalog is older than dns_config.max_stale");
            read = self.sources.catalog.read(topic, ReadConsistency::Default, &config.authority).await;
        }
        if let Err(error) = &read {
            debug!(%error, "failed to read the catalog of this datacenter");
        }
        read.ok()
    }

    fn is_too_stale(&self, topic: &Topic, config: &Config) -> bool {
        config.max_stale.is_some_and(|bound| self.sources.catalog.staleness(topic, &config.authority) > bound)
    }

    /// Answers a query from local data, or defers it.
    pub(crate) fn resolve(
        &self,
        context: &DnsContext,
        cache: &mut DnsAnswerCache,
        query: DnsQuery<'_>,
    ) -> Result<Arc<PreparedAnswer>, Box<DeferredQuery>> {
        let scope = DnsQueryScope { context, query };
        if enabled!(Level::DEBUG) {
            self.log_missing_rights(&scope);
        }
        let started = if query.record_type() == RecordType::PTR { Some(Instant::now()) } else { None };
        let answer = self.answer_query(&scope, cache);
        if let Some(started) = started {
            self.reverse_time.record(started.elapsed().as_secs_f64() * 1e3);
        }
        match answer {
            Ok(prepared) => Ok(prepared),
            // Not a failure: the query takes a permit and continues in `run_deferred`.
            Err(lookup) => Err(self.defer(&scope, *lookup)),
        }
    }

    fn answer_query(&self, scope: &DnsQueryScope<'_>, cache: &mut DnsAnswerCache) -> AnswerOrLookup {
        let DnsQueryScope { context, query } = *scope;
        if let Some(target) = context.config.proxy_target {
            debug!(%target, "passing the query to Consul, which is in charge");
            if let Some(question) = query.to_question() {
                self.count_question(&question, &context.config.zone, query.client());
            }
            return Err(Box::new(DeferredLookup::Proxy(target)));
        }

        // Answers depend on the zone and the DNS token, so a new configuration empties the cache.
        cache.use_config(&context.config);
        let key = DnsCacheKey::new(query.wire_name(), query.record_type());
        if let Some(state) = &context.state
            && let Some(cached) = cache.get(&key, state)
        {
            debug!("found the answer in the DNS cache");
            if let Some(service) = cached.service() {
                log_hidden_instances(state.view(&context.config.authority), service);
            }
            self.count_cache_hit(cached, scope);
            return Ok(cached.prepared.clone());
        }

        let Some(question) = query.to_question() else { return Ok(PreparedAnswer::from_code(ResponseCode::FormErr)) };
        let slot = DnsCacheSlot { cache, key: &key };
        match &context.state {
            Some(state) => self.answer_from_state(scope, slot, question, state),
            None => self.answer_without_catalog(scope, slot, question),
        }
    }

    fn defer(&self, scope: &DnsQueryScope<'_>, lookup: DeferredLookup) -> Box<DeferredQuery> {
        let request = scope.query.request;
        let peer = request.src();
        let permits = if lookup.needs_recursion() { &self.recursions } else { &self.lookups };
        Box::new(DeferredQuery {
            packet: request.as_slice().to_vec(),
            peer,
            transport: transport_of(request),
            config: scope.context.config.clone(),
            recurses: scope.recurses(),
            source: scope.source(),
            lookup,
            permit: permits.acquire(peer.ip()),
        })
    }

    /// Answers from a cached state on a node without a catalog, or returns the required lookup.
    fn answer_without_catalog(
        &self,
        scope: &DnsQueryScope<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
    ) -> AnswerOrLookup {
        let zone = &scope.context.config.zone;
        let prepared_query = resolve_prepared_query(&question, zone);
        let topic = needed_topic(&question, zone);

        let state = match (prepared_query, &topic) {
            // The name needs no local records. It is in another datacenter, for example, or outside the zone.
            (None, None) => self.empty_state.clone(),
            // The catalog may contain the name, but it is not loaded or too stale, or the DNS token is not authorized.
            _ if self.sources.has_whole_catalog || !scope.context.config.may_read_catalog() => {
                self.count_question(&question, zone, scope.query.client());
                return Ok(catalog_unavailable(&scope.context.config));
            }
            (Some(plan), _) => {
                return self.execute_plan(plan, scope, slot, question, &self.empty_state);
            }
            (None, Some(topic)) => match self.cached_state(topic, &scope.context.config) {
                Some(state) => state,
                None => {
                    self.count_question(&question, zone, scope.query.client());
                    return Err(Box::new(DeferredLookup::AskServers { question, topic: topic.clone() }));
                }
            },
        };

        if let Some(cached) = slot.cache.get(slot.key, &state) {
            debug!("found the answer in the DNS cache");
            self.count_cache_hit(cached, scope);
            return Ok(cached.prepared.clone());
        }
        self.answer_from_state(scope, slot, question, &state)
    }

    /// Answers from `state`, or returns the required lookup.
    fn answer_from_state(
        &self,
        scope: &DnsQueryScope<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
        state: &State,
    ) -> AnswerOrLookup {
        let Config { zone, authority, .. } = &*scope.context.config;
        let view = state.view(authority);
        let plan = if self.sources.has_whole_catalog {
            resolve_question(&question, view, zone)
        } else {
            resolve_from_slice(&question, view, zone)
        };
        self.execute_plan(plan, scope, slot, question, state)
    }

    /// Executes a resolution against `state`, or returns the required lookup.
    fn execute_plan(
        &self,
        plan: DnsResolution,
        scope: &DnsQueryScope<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
        state: &State,
    ) -> AnswerOrLookup {
        let recurses = scope.recurses();
        match plan {
            DnsResolution::Answer(mut draft) => {
                debug!("answering from the catalog of this datacenter");
                if let Some(service) = draft.dependencies.service() {
                    log_hidden_instances(state.view(&scope.context.config.authority), service);
                }
                let uses = uses_of_answer(&question, &scope.context.config.zone, &draft.dependencies);
                for used in &uses {
                    self.count_use(used.as_ref(), scope.query.client(), 1);
                }
                if !self.sources.has_whole_catalog {
                    draft.dependencies = SLICE_DEPENDENCIES;
                }
                let draft = fail_if_unreadable(draft, &question, &scope.context.config, None);
                self.finish_draft(scope, draft, |prepared, depends| {
                    slot.cache.insert(slot.key, prepared, depends, uses, state);
                })
            }
            DnsResolution::AskRemote { target, unknown } => {
                self.answer_from_remote(scope, slot, RemoteDnsQuestion { question, target, unknown })
            }
            DnsResolution::UnknownAddress(_)
                if !self.sources.has_whole_catalog && reverse_address(&question).is_some() =>
            {
                Err(Box::new(DeferredLookup::AskServers { question, topic: Topic::Nodes }))
            }
            DnsResolution::UnknownAddress(_) | DnsResolution::OutsideZone if recurses => {
                Err(Box::new(DeferredLookup::Forward))
            }
            DnsResolution::UnknownAddress(draft) => {
                Ok(self.prepare(&fail_if_unreadable(draft, &question, &scope.context.config, None), scope.query))
            }
            DnsResolution::OutsideZone => {
                debug!("refusing a name outside the zone because recursion is not requested or not allowed");
                metrics::counter!("dns.refused").increment(1);
                let config = &scope.context.config;
                // Then only its address has kept the client from an answer.
                if scope.query.request.metadata.recursion_desired && !config.recursors.is_empty() {
                    config.refused_client.note(scope.query.client(), "refusing recursion");
                }
                Ok(PreparedAnswer::from_code(ResponseCode::Refused))
            }
            DnsResolution::NotImplemented => Ok(PreparedAnswer::from_code(ResponseCode::NotImp)),
        }
    }

    /// Prepares a draft, or returns the lookup needed for its names. Calls `store` to cache the answer if no client
    /// would need such a lookup.
    fn finish_draft(
        &self,
        scope: &DnsQueryScope<'_>,
        draft: AnswerDraft,
        store: impl FnOnce(Arc<PreparedAnswer>, DraftDependencies),
    ) -> AnswerOrLookup {
        let Config { zone, recursors, .. } = &*scope.context.config;
        let is_complete = resolvable_names(&draft, zone, !recursors.is_empty()).is_empty();
        if !is_complete && !resolvable_names(&draft, zone, scope.recurses()).is_empty() {
            let kind = scope.query.record_type();
            return Err(Box::new(DeferredLookup::resolve_names(draft, kind, zone, scope.recurses())));
        }
        let prepared = self.prepare(&draft, scope.query);
        if is_complete {
            store(prepared.clone(), draft.dependencies);
        }
        Ok(prepared)
    }

    fn prepare(&self, draft: &AnswerDraft, query: DnsQuery<'_>) -> Arc<PreparedAnswer> {
        match &self.preview {
            Some(recorder) => recorder.note_draft(draft),
            None => self.unusable.report(&draft.unusable),
        }
        PreparedAnswer::new(draft, query.wire_name()).map(Arc::new).unwrap_or_else(|error| {
            debug!(%error, "failed to convert DNS records");
            PreparedAnswer::from_code(ResponseCode::ServFail)
        })
    }

    /// Runs a deferred query to completion. The future is boxed so that it does not enlarge that of every query.
    pub(crate) fn run_deferred<'a>(
        &'a self,
        deferred: Box<DeferredQuery>,
        query: DnsQuery<'a>,
    ) -> BoxFuture<'a, DnsAnswer> {
        Box::pin(self.run_lookups(deferred, query))
    }

    async fn run_lookups(&self, mut deferred: Box<DeferredQuery>, query: DnsQuery<'_>) -> DnsAnswer {
        let until = Instant::now() + DEFERRED_QUERY_TIMEOUT;
        loop {
            let outcome = tokio::select! {
                outcome = timeout_at(until, self.run_lookup(&deferred)) => match outcome {
                    Ok(outcome) => outcome,
                    Err(_) => {
                        debug!(timeout = ?DEFERRED_QUERY_TIMEOUT, "DNS lookup timed out");
                        DeferredOutcome::Failed
                    }
                },
                () = deferred.permit.revoked() => {
                    debug!("canceled the DNS lookup because too many are in progress");
                    DeferredOutcome::Failed
                }
            };
            match outcome {
                DeferredOutcome::Packet(packet) => return DnsAnswer::Relayed(packet),
                DeferredOutcome::Draft(draft) => return DnsAnswer::Prepared(self.prepare(&draft, query)),
                DeferredOutcome::Failed => {
                    let draft = deferred.lookup.fallback_answer(&deferred.config.zone, deferred.recurses);
                    return DnsAnswer::Prepared(self.prepare(&draft, query));
                }
                DeferredOutcome::Recurse(lookup) => {
                    // Recursions have their own limit, so that slow recursors do not hold up lookups in the zone.
                    deferred.lookup = *lookup;
                    deferred.permit = self.recursions.acquire(deferred.peer.ip());
                }
            }
        }
    }

    async fn run_lookup(&self, deferred: &DeferredQuery) -> DeferredOutcome {
        match &deferred.lookup {
            DeferredLookup::Forward => self.forward_packet(deferred).await,
            DeferredLookup::Proxy(target) => {
                let answer = crate::proxy::exchange(*target, &deferred.packet, deferred.transport).await;
                answer.map_or(DeferredOutcome::Failed, DeferredOutcome::Packet)
            }
            DeferredLookup::AskServers { question, topic } => self.query_servers(deferred, question, topic).await,
            DeferredLookup::AskRemote(lookup) => {
                finish_or_resolve(deferred, self.query_remote(deferred, lookup).await, lookup.question.record_type)
            }
            DeferredLookup::ResolveNames { draft, names, kind } => {
                self.resolve_names(deferred, draft.clone(), names, *kind).await
            }
        }
    }

    async fn forward_packet(&self, deferred: &DeferredQuery) -> DeferredOutcome {
        debug!("forwarding the query to a recursor");
        metrics::counter!("dns.recursion").increment(1);
        match self
            .recursors
            .forward_packet(&deferred.config, deferred.peer.ip(), &deferred.packet, deferred.transport)
            .await
        {
            Some(packet) => DeferredOutcome::Packet(packet),
            None => {
                metrics::counter!("dns.recursion_failed").increment(1);
                DeferredOutcome::Failed
            }
        }
    }

    /// Answers from a slice fetched from a server in the local datacenter.
    async fn query_servers(&self, deferred: &DeferredQuery, question: &DnsQuestion, topic: &Topic) -> DeferredOutcome {
        let Config { zone, authority, .. } = &*deferred.config;
        let Some(state) = self.read_state(topic, &deferred.config).await else { return DeferredOutcome::Failed };
        let mut plan = resolve_from_slice(question, state.view(authority), zone);
        if let (DnsResolution::UnknownAddress(_), Some(address)) = (&plan, reverse_address(question)) {
            // The slice has all nodes, but the address may be that of an instance.
            let limit = if deferred.recurses { ADDRESS_LOOKUP_TIMEOUT } else { DEFERRED_QUERY_TIMEOUT };
            match timeout(limit, self.sources.catalog.read_address(address, authority)).await {
                Ok(Ok(state)) => plan = resolve_from_slice(question, state.view(authority), zone),
                // Reverse lookups of foreign addresses must keep working without servers.
                _ if deferred.recurses => {}
                _ => return DeferredOutcome::Failed,
            }
        }

        let checked = |draft| fail_if_unreadable(draft, question, &deferred.config, None);
        match plan {
            DnsResolution::Answer(draft) => finish_or_resolve(deferred, checked(draft), question.record_type),
            DnsResolution::UnknownAddress(_) if deferred.recurses => {
                DeferredOutcome::Recurse(Box::new(DeferredLookup::Forward))
            }
            DnsResolution::UnknownAddress(draft) => DeferredOutcome::Draft(Box::new(checked(draft))),
            // The service fails over.
            DnsResolution::AskRemote { target, unknown } => {
                let lookup = RemoteDnsQuestion { question: question.clone(), target, unknown };
                finish_or_resolve(deferred, self.query_remote(deferred, &lookup).await, question.record_type)
            }
            DnsResolution::OutsideZone | DnsResolution::NotImplemented => DeferredOutcome::Failed,
        }
    }
}

/// The outcome of a deferred query.
enum DeferredOutcome {
    Packet(Vec<u8>),
    Draft(Box<AnswerDraft>),
    /// The query must continue with a recursor lookup.
    Recurse(Box<DeferredLookup>),
    Failed,
}

impl DeferredLookup {
    /// Resolves only the names that the client receives, so that one query does not fan out into hundreds.
    fn resolve_names(mut draft: AnswerDraft, kind: RecordType, zone: &Zone, recurses: bool) -> Self {
        draft.choose_set(rand::random());
        let mut names = resolvable_names(&draft, zone, recurses);
        names.truncate(RESOLVED_NAMES_MAX);
        Self::ResolveNames { draft, names, kind }
    }

    fn needs_recursion(&self) -> bool {
        matches!(self, Self::Forward | Self::ResolveNames { .. })
    }

    /// Returns the answer to use when the lookup fails.
    fn fallback_answer(&self, zone: &Zone, recurses: bool) -> AnswerDraft {
        match self {
            Self::ResolveNames { draft, names, kind } if names.is_empty() || !requires_addresses(*kind) => {
                let mut draft = draft.clone();
                if names.iter().any(|name| zone.contains(name)) {
                    draft.mark(ExtendedDnsError::NoReachableAuthority);
                }
                draft
            }
            Self::ResolveNames { .. } => AnswerDraft::unreachable(),
            Self::AskRemote(lookup) => match lookup.last_resort(zone) {
                // No time is left to resolve the names in it.
                Some(draft) => Self::resolve_names(draft, lookup.question.record_type, zone, recurses)
                    .fallback_answer(zone, recurses),
                None => AnswerDraft::unreachable(),
            },
            Self::Forward | Self::Proxy(_) | Self::AskServers { .. } => {
                AnswerDraft::empty(ResponseCode::ServFail, DraftDependencies::Everything)
            }
        }
    }
}

/// Returns SERVFAIL for a question that the catalog may be able to answer, but not now.
fn catalog_unavailable(config: &Config) -> Arc<PreparedAnswer> {
    if config.may_read_catalog() {
        debug!("cannot answer because this server's catalog is not loaded or too stale");
    } else {
        debug!("cannot answer because the DNS token has not been resolved");
    }
    PreparedAnswer::from_code(ResponseCode::ServFail)
}

/// The answer, unless it contains names that have to be resolved first.
fn finish_or_resolve(deferred: &DeferredQuery, draft: AnswerDraft, kind: RecordType) -> DeferredOutcome {
    let zone = &deferred.config.zone;
    let recurses = deferred.recurses;
    if resolvable_names(&draft, zone, recurses).is_empty() {
        return DeferredOutcome::Draft(Box::new(draft));
    }
    DeferredOutcome::Recurse(Box::new(DeferredLookup::resolve_names(draft, kind, zone, recurses)))
}

/// One query and the context in which it is answered.
#[derive(Clone, Copy)]
struct DnsQueryScope<'a> {
    context: &'a DnsContext,
    query: DnsQuery<'a>,
}

impl DnsQueryScope<'_> {
    /// Returns whether the client both requested recursion and is allowed to use it.
    fn recurses(&self) -> bool {
        self.query.request.metadata.recursion_desired && self.context.config.allows_recursion_for(self.query.client())
    }

    /// The address that prepared queries sort by: that in the client subnet option, else that of the sender.
    fn source(&self) -> IpAddr {
        client_subnet(self.query.request).map_or(self.query.client(), |subnet| subnet.addr()).to_canonical()
    }
}
