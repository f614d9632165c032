//! Turns a packet into an answer. Queries that local data can serve are answered immediately; the rest are returned as
//! a [`DeferredQuery`] for the caller to run outside its read loop.

mod aliases;
mod remote;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metrics::Histogram;
use tokio::time::{Instant, timeout, timeout_at};
use tribune_core::dns::{
    AnswerDraft, DnsAnswer, DnsQuestion, DnsResolution, DnsTransport, DomainName, DraftDependencies, EncodedDraft,
    ExtendedDnsError, RecordType, ResponseCode, Zone, needed_topic, resolve_from_slice, resolve_prepared_query,
    resolve_question, reverse_address,
};
use tribune_core::{FoldedName, ReadConsistency, State, Timestamp, Topic};

use self::aliases::{is_required, resolvable_names};
use self::remote::RemoteDnsQuestion;
use crate::cache::{DnsAnswerCache, DnsCacheKey, DnsCacheSlot};
use crate::config::{Config, LiveDnsConfig};
use crate::convert::{DnsQuery, UnreadableQuery, unreadable_request};
use crate::permits::{DnsPermit, DnsPermits};
use crate::rate_limit::{RateVerdict, ResponseRateLimiter};
use crate::recursors::RecursorClient;
use crate::source::DnsSources;

/// Maximum number of concurrent lookups on local or remote servers.
const LOOKUPS_MAX: usize = 1024;
/// Maximum number of concurrent recursor lookups. Each uses a socket, so this is a quarter of the usual file descriptor
/// limit.
const RECURSIONS_MAX: usize = 256;
/// The time after which a client retries, making a later answer useless.
const DEFERRED_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of host names resolved for one answer: about as many as fit in a datagram.
const RESOLVED_NAMES_MAX: usize = 16;
/// The dependencies of an answer built from a slice. A slice is also replaced when the token's rights change, which its
/// topic's index does not reflect.
const SLICE_DEPENDENCIES: DraftDependencies = DraftDependencies::Everything;
/// Timeout for a client agent's reverse lookup on a server. Leaves time for the recursors.
const ADDRESS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The query handler, shared by all workers.
pub(crate) struct DnsHandler {
    sources: DnsSources,
    /// An empty state, for questions that need no records.
    empty_state: Arc<State>,
    pub(crate) config: LiveDnsConfig,
    rate_limiter: ResponseRateLimiter,
    pub(crate) connections: Arc<DnsPermits>,
    lookups: Arc<DnsPermits>,
    recursions: Arc<DnsPermits>,
    recursors: RecursorClient,
    /// The latency of reverse lookups.
    reverse_time: Histogram,
}

/// The context in which a batch of questions is answered.
pub(crate) struct DnsContext {
    pub(crate) config: Arc<Config>,
    /// The local datacenter's state, on a server.
    state: Option<Arc<State>>,
    /// Seconds since 1970.
    now: u32,
}

/// The outcome of a packet.
pub(crate) enum DnsPacketOutcome {
    /// The answer has been written.
    Reply,
    /// No answer is sent.
    Ignored,
    /// The answer requires a network lookup.
    Deferred(Box<DeferredQuery>),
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

impl DnsHandler {
    pub(crate) fn new(sources: DnsSources, config: LiveDnsConfig, addresses: Vec<SocketAddr>) -> Self {
        Self {
            sources,
            empty_state: Arc::default(),
            rate_limiter: ResponseRateLimiter::default(),
            connections: DnsPermits::new(config.load().tcp_connections_max, "dns.tcp_refused"),
            lookups: DnsPermits::new(LOOKUPS_MAX, "dns.overloaded"),
            recursions: DnsPermits::new(RECURSIONS_MAX, "dns.overloaded"),
            recursors: RecursorClient::new(addresses),
            config,
            reverse_time: metrics::histogram!("dns.ptr_query"),
        }
    }

    /// Captures the current configuration, state and time.
    pub(crate) fn context(&self) -> DnsContext {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let config = self.config.load();
        let state = match self.sources.has_whole_catalog && config.is_authorized {
            true => self.sources.catalog.cached(&Topic::Catalog, &config.authority),
            false => None,
        };
        DnsContext { config, state, now: since_1970.as_secs() as u32 }
    }

    /// Answers one packet into `out`, which must be empty.
    pub(crate) fn answer_packet(
        &self,
        context: &DnsContext,
        cache: &mut DnsAnswerCache,
        packet: &[u8],
        peer: SocketAddr,
        transport: DnsTransport,
        out: &mut Vec<u8>,
    ) -> DnsPacketOutcome {
        let verdict = match transport {
            DnsTransport::Udp => self.rate_limiter.count_answer(&context.config.rate_limit, peer.ip(), context.now),
            DnsTransport::Tcp => RateVerdict::Send,
        };
        if verdict != RateVerdict::Send {
            metrics::counter!("dns.rate_limited").increment(1);
        }
        if verdict == RateVerdict::Drop {
            return DnsPacketOutcome::Ignored;
        }

        let query = match DnsQuery::read(packet, peer, transport) {
            Ok(query) => query,
            Err(UnreadableQuery::Ignore) => return DnsPacketOutcome::Ignored,
            Err(UnreadableQuery::Error(code)) => {
                let prepared = EncodedDraft::from_code(code);
                let request = unreadable_request(packet, transport);
                prepared.render(request, &context.config.zone, 0).write(context.now, out);
                return DnsPacketOutcome::Reply;
            }
        };

        let reply = DnsReply { context, query: &query, transport, client: peer.ip() };
        if verdict == RateVerdict::Slip {
            let prepared = EncodedDraft::from_code(ResponseCode::NoError);
            reply.render(&prepared).advise_tcp().write(context.now, out);
            return DnsPacketOutcome::Reply;
        }
        if query.edns.as_ref().is_some_and(|edns| edns.version != 0) {
            return reply.write_code(ResponseCode::BadVers, out);
        }

        if query.kind != RecordType::PTR {
            return self.answer_query(&reply, cache, packet, peer, out);
        }
        let started = Instant::now();
        let outcome = self.answer_query(&reply, cache, packet, peer, out);
        self.reverse_time.record(started.elapsed().as_secs_f64() * 1e3);
        outcome
    }

    fn answer_query(
        &self,
        reply: &DnsReply<'_>,
        cache: &mut DnsAnswerCache,
        packet: &[u8],
        peer: SocketAddr,
        out: &mut Vec<u8>,
    ) -> DnsPacketOutcome {
        let DnsReply { context, query, .. } = *reply;
        if let Some(target) = context.config.proxy_target {
            return self.defer(reply, packet, peer, DeferredLookup::Proxy(target));
        }

        cache.use_config(&context.config);
        let key = DnsCacheKey::new(query.wire_name(), query.kind);
        if let Some(state) = &context.state
            && let Some(cached) = cache.get(&key, state)
        {
            if let Some(questions) = cached.count_question(context.now)
                && let Some(service) = cached.service()
            {
                self.note_questions(service, reply, questions);
            }
            return reply.write_prepared(&cached.prepared, out);
        }

        let Some(question) = query.to_question() else { return reply.write_code(ResponseCode::FormErr, out) };
        let slot = DnsCacheSlot { cache, key: &key };
        let lookup = match &context.state {
            Some(state) => self.answer_from_state(reply, slot, question, state, out),
            None => self.answer_without_catalog(reply, slot, question, out),
        };
        lookup.unwrap_or_else(|lookup| self.defer(reply, packet, peer, *lookup))
    }

    fn defer(&self, reply: &DnsReply<'_>, packet: &[u8], peer: SocketAddr, lookup: DeferredLookup) -> DnsPacketOutcome {
        let permits = if lookup.needs_recursion() { &self.recursions } else { &self.lookups };
        DnsPacketOutcome::Deferred(Box::new(DeferredQuery {
            packet: packet.to_vec(),
            peer,
            transport: reply.transport,
            config: reply.context.config.clone(),
            recurses: reply.recurses(),
            source: reply.source(),
            lookup,
            permit: permits.acquire(peer.ip()),
        }))
    }

    /// Records the client's queries for a service.
    fn note_questions(&self, service: &FoldedName, reply: &DnsReply<'_>, count: u32) {
        if let Some(observe) = &self.sources.on_service_query {
            observe(service, reply.client, count, Timestamp(u64::from(reply.context.now) * 1000));
        }
    }

    /// Answers from a cached state on a node without a catalog, or returns the required lookup.
    fn answer_without_catalog(
        &self,
        reply: &DnsReply<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
        out: &mut Vec<u8>,
    ) -> Result<DnsPacketOutcome, Box<DeferredLookup>> {
        let Config { zone, authority, is_authorized, .. } = &*reply.context.config;
        let lookup = resolve_prepared_query(&question, zone);
        let topic = needed_topic(&question, zone);
        let note_questions = |count| {
            if let Some(Topic::Service(service)) = &topic {
                self.note_questions(service, reply, count);
            }
        };

        let state = match (lookup, &topic) {
            (None, None) => self.empty_state.clone(),
            // The catalog may contain the name, but it is not loaded yet or the DNS token is not authorized.
            _ if self.sources.has_whole_catalog || !is_authorized => {
                return Ok(reply.write_code(ResponseCode::ServFail, out));
            }
            (Some(lookup), _) => {
                return self.execute_plan(lookup, reply, slot, question, &self.empty_state, out);
            }
            (None, Some(topic)) => match self.sources.catalog.cached(topic, authority) {
                Some(state) => state,
                None => {
                    note_questions(1);
                    return Err(Box::new(DeferredLookup::AskServers { question, topic: topic.clone() }));
                }
            },
        };

        if let Some(cached) = slot.cache.get(slot.key, &state) {
            if let Some(questions) = cached.count_question(reply.context.now) {
                note_questions(questions);
            }
            return Ok(reply.write_prepared(&cached.prepared, out));
        }
        self.answer_from_state(reply, slot, question, &state, out)
    }

    /// Answers from `state`, or returns the required lookup.
    fn answer_from_state(
        &self,
        reply: &DnsReply<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
        state: &State,
        out: &mut Vec<u8>,
    ) -> Result<DnsPacketOutcome, Box<DeferredLookup>> {
        let Config { zone, authority, .. } = &*reply.context.config;
        let plan = match self.sources.has_whole_catalog {
            true => resolve_question(&question, state.view(authority), zone),
            false => resolve_from_slice(&question, state.view(authority), zone),
        };
        self.execute_plan(plan, reply, slot, question, state, out)
    }

    /// Executes a resolution against `state`, or returns the required lookup.
    fn execute_plan(
        &self,
        plan: DnsResolution,
        reply: &DnsReply<'_>,
        slot: DnsCacheSlot<'_>,
        question: DnsQuestion,
        state: &State,
        out: &mut Vec<u8>,
    ) -> Result<DnsPacketOutcome, Box<DeferredLookup>> {
        let recurses = reply.recurses();
        match plan {
            DnsResolution::Answer(mut draft) => {
                if let Some(service) = draft.dependencies.service() {
                    self.note_questions(service, reply, 1);
                }
                if !self.sources.has_whole_catalog {
                    draft.dependencies = SLICE_DEPENDENCIES;
                }
                reply.write_draft(draft, question.record_type, out, |prepared, depends| {
                    slot.cache.insert(slot.key, prepared, depends, state);
                })
            }
            DnsResolution::AskRemote { target, unknown } => {
                self.answer_from_remote(reply, slot, RemoteDnsQuestion { question, target, unknown }, out)
            }
            DnsResolution::UnknownAddress(_)
                if !self.sources.has_whole_catalog && reverse_address(&question).is_some() =>
            {
                Err(Box::new(DeferredLookup::AskServers { question, topic: Topic::Nodes }))
            }
            DnsResolution::UnknownAddress(_) | DnsResolution::OutsideZone if recurses => {
                Err(Box::new(DeferredLookup::Forward))
            }
            DnsResolution::UnknownAddress(draft) => Ok(reply.write_prepared(&EncodedDraft::from(&draft), out)),
            DnsResolution::OutsideZone => {
                metrics::counter!("dns.refused").increment(1);
                Ok(reply.write_code(ResponseCode::Refused, out))
            }
            DnsResolution::NotImplemented => Ok(reply.write_code(ResponseCode::NotImp, out)),
        }
    }

    /// Runs a deferred query to completion. Returns `None` if the packet cannot be answered.
    pub(crate) async fn run_deferred(&self, mut deferred: Box<DeferredQuery>) -> Option<Vec<u8>> {
        let until = Instant::now() + DEFERRED_QUERY_TIMEOUT;
        loop {
            let outcome = tokio::select! {
                outcome = timeout_at(until, self.run_lookup(&deferred)) => outcome.unwrap_or(DeferredOutcome::Failed),
                () = deferred.permit.revoked() => DeferredOutcome::Failed,
            };
            match outcome {
                DeferredOutcome::Packet(packet) => return Some(packet),
                DeferredOutcome::Draft(draft) => {
                    return self.render_reply(&deferred, &EncodedDraft::from(&draft));
                }
                DeferredOutcome::Failed => {
                    return self.render_reply(&deferred, &deferred.lookup.fallback_answer(&deferred.config.zone));
                }
                DeferredOutcome::Recurse(lookup) => {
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
        let fetched = self.sources.catalog.read(topic, ReadConsistency::Stale, authority).await;
        let Ok(state) = fetched else { return DeferredOutcome::Failed };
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

        match plan {
            DnsResolution::Answer(draft) => finish_or_resolve(deferred, draft, question.record_type),
            DnsResolution::UnknownAddress(_) if deferred.recurses => {
                DeferredOutcome::Recurse(Box::new(DeferredLookup::Forward))
            }
            DnsResolution::UnknownAddress(draft) => DeferredOutcome::Draft(draft),
            // The service fails over.
            DnsResolution::AskRemote { target, unknown } => {
                let lookup = RemoteDnsQuestion { question: question.clone(), target, unknown };
                finish_or_resolve(deferred, self.query_remote(deferred, &lookup).await, question.record_type)
            }
            DnsResolution::OutsideZone | DnsResolution::NotImplemented => DeferredOutcome::Failed,
        }
    }

    fn render_reply(&self, deferred: &DeferredQuery, prepared: &EncodedDraft) -> Option<Vec<u8>> {
        let query = DnsQuery::read(&deferred.packet, deferred.peer, deferred.transport).ok()?;
        let context = DnsContext { config: deferred.config.clone(), ..self.context() };
        let transport = deferred.transport;
        let client = deferred.peer.ip();
        let mut out = Vec::with_capacity(512);
        DnsReply { context: &context, query: &query, transport, client }.write_prepared(prepared, &mut out);
        Some(out)
    }
}

/// The outcome of a deferred query.
enum DeferredOutcome {
    Packet(Vec<u8>),
    Draft(AnswerDraft),
    /// The query must continue with a recursor lookup.
    Recurse(Box<DeferredLookup>),
    Failed,
}

impl DeferredLookup {
    /// Resolves only the names that the client receives, so that one query does not fan out into hundreds.
    fn resolve_names(mut draft: AnswerDraft, kind: RecordType, zone: &Zone, recurses: bool) -> Self {
        draft.choose_set(rand::random_range(0..usize::MAX));
        let mut names = resolvable_names(&draft, zone, recurses);
        names.truncate(RESOLVED_NAMES_MAX);
        Self::ResolveNames { draft, names, kind }
    }

    fn needs_recursion(&self) -> bool {
        matches!(self, Self::Forward | Self::ResolveNames { .. })
    }

    /// Returns the answer to use when the lookup fails.
    fn fallback_answer(&self, zone: &Zone) -> EncodedDraft {
        match self {
            Self::ResolveNames { draft, names, kind } if !names.iter().any(|name| is_required(name, *kind, zone)) => {
                let mut draft = draft.clone();
                if names.iter().any(|name| zone.contains(name)) {
                    draft.mark(ExtendedDnsError::NoReachableAuthority);
                }
                EncodedDraft::from(&draft)
            }
            Self::ResolveNames { .. } | Self::AskRemote(_) => EncodedDraft::from(&AnswerDraft::unreachable()),
            Self::Forward | Self::Proxy(_) | Self::AskServers { .. } => EncodedDraft::from_code(ResponseCode::ServFail),
        }
    }
}

/// The answer, unless it contains names that have to be resolved first.
fn finish_or_resolve(deferred: &DeferredQuery, draft: AnswerDraft, kind: RecordType) -> DeferredOutcome {
    let zone = &deferred.config.zone;
    let recurses = deferred.recurses;
    if resolvable_names(&draft, zone, recurses).is_empty() {
        return DeferredOutcome::Draft(draft);
    }
    DeferredOutcome::Recurse(Box::new(DeferredLookup::resolve_names(draft, kind, zone, recurses)))
}

/// One question and the context in which its answer is written.
#[derive(Clone, Copy)]
struct DnsReply<'a> {
    context: &'a DnsContext,
    query: &'a DnsQuery<'a>,
    transport: DnsTransport,
    client: IpAddr,
}

impl DnsReply<'_> {
    /// Returns whether the client both requested recursion and is allowed to use it.
    fn recurses(&self) -> bool {
        self.query.recursion_desired && self.context.config.allows_recursion_for(self.client)
    }

    /// The address that prepared queries sort by: that in the client subnet option, else that of the sender.
    fn source(&self) -> IpAddr {
        self.query.subnet_address().unwrap_or(self.client).to_canonical()
    }

    /// Writes the answer for a draft, or returns the lookup needed for its names. Calls `store` to cache the draft if
    /// no client would need such a lookup.
    fn write_draft(
        &self,
        draft: AnswerDraft,
        kind: RecordType,
        out: &mut Vec<u8>,
        store: impl FnOnce(Arc<EncodedDraft>, DraftDependencies),
    ) -> Result<DnsPacketOutcome, Box<DeferredLookup>> {
        let Config { zone, recursors, .. } = &*self.context.config;
        let is_complete = resolvable_names(&draft, zone, !recursors.is_empty()).is_empty();
        if !is_complete && !resolvable_names(&draft, zone, self.recurses()).is_empty() {
            return Err(Box::new(DeferredLookup::resolve_names(draft, kind, zone, self.recurses())));
        }
        let prepared = Arc::new(EncodedDraft::from(&draft));
        if is_complete {
            store(prepared.clone(), draft.dependencies);
        }
        Ok(self.write_prepared(&prepared, out))
    }

    fn render<'p>(&'p self, prepared: &'p EncodedDraft) -> DnsAnswer<'p> {
        let config = &self.context.config;
        let request = self.query.to_request(self.transport, config.allows_recursion_for(self.client));
        prepared.render(request, &config.zone, rand::random())
    }

    fn write_prepared(&self, prepared: &EncodedDraft, out: &mut Vec<u8>) -> DnsPacketOutcome {
        let answer = self.render(prepared);
        if answer.dropped_records() > 0 {
            metrics::counter!("dns.truncated").increment(1);
        }
        answer.write(self.context.now, out);
        DnsPacketOutcome::Reply
    }

    fn write_code(&self, code: ResponseCode, out: &mut Vec<u8>) -> DnsPacketOutcome {
        self.write_prepared(&EncodedDraft::from_code(code), out)
    }
}

#[cfg(test)]
mod tests;
