//! Handler tests with valid and malformed packets, without sockets.

mod connections;
mod federation;
mod sizes;
mod stock_server;

use std::net::Ipv4Addr;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hickory_proto::op::{Edns, Query};
use hickory_proto::rr::{Name, RecordType};
use tribune_core::acl::TokenSecret;
use tribune_core::dns::{DomainName, Zone};
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdates, Resolver};
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, CommandOutcome, DatacenterName, FoundRecords, Index, ReadConsistency,
    State, Topic,
};

use self::AnswerTiming::{Deferred, Immediate};
use super::*;
use crate::cache::PREVIEW_BYTES_MAX;
use crate::config::{Config, LiveDnsConfig};
use crate::fuzzer::fuzz_target;
use crate::resolver::RECURSIONS_MAX;
use crate::source::{DnsSources, NoOtherDatacenters, ServiceQueryObserver};

/// A server that has this state.
fn server(state: Option<Arc<State>>, remote: Arc<dyn Resolver>, config: LiveDnsConfig) -> DnsHandler {
    let cached = state.is_some();
    let catalog = Servers { state: state.unwrap_or_default(), is_whole: true, cached, are_reachable: false };
    let sources = DnsSources { catalog: Arc::new(catalog), has_whole_catalog: true, remote, on_service_query: None };
    handler_for(sources, config)
}

fn config() -> Config {
    let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
    Config::new(zone, Authority::anonymous())
}

fn handler_for(sources: DnsSources, config: LiveDnsConfig) -> DnsHandler {
    DnsHandler::new(Arc::new(DnsResolver::new(sources, config, Vec::new())), PREVIEW_BYTES_MAX)
}

const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5353);

/// Returns the response to a datagram if it is ready at once.
fn answered(handler: &DnsHandler, packet: &[u8]) -> Option<Vec<u8>> {
    handler.answer_packet(packet.to_vec(), PEER, Protocol::Udp).now_or_never()?
}

/// Encodes a query, with EDNS if it offers a size.
fn query_packet(name: &str, record_type: RecordType, offered: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message.edns = offered.map(|bytes| Edns::new().set_max_payload(bytes).clone());
    message.to_vec().unwrap()
}

/// A question about `name`, of type A.
fn foreign(name: &str) -> Vec<u8> {
    query_packet(name, RecordType::A, None)
}

/// No packet causes a panic, and every response is well-formed and within the size limit.
#[test]
fn fuzz_dns_query() {
    let query = |additional: u8, records: &[u8]| {
        let header = [0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, additional];
        [header.as_slice(), b"\x03web\x07service\x06consul\0\0\x21\0\x01", records].concat()
    };
    let seeds = [
        query(0, b""),
        query(1, b"\0\0\x29\x04\xd0\0\0\0\0\0\0"),
        query(1, b"\0\0\x29\x04\xd0\0\0\0\0\0\x0b\0\x08\0\x07\0\x01\x18\0\x0a\x01\x01"),
        query(1, b"\0\0\x29\x10\0\0\0\x80\0\0\x16\0\x0a\0\x08cookie12\0\x08\0\x06\0\x02\x10\0\x20\x01"),
    ];
    let handler = sizes::with_addresses(30, config());
    let check = |packet: &[u8]| {
        let Some(response) = answered(&handler, packet) else { return false };
        let message = Message::from_vec(&response).unwrap();
        assert_eq!(response[..2], packet[..2]);
        assert_eq!(message.metadata.message_type, MessageType::Response);
        assert!(response.len() <= usize::from(Message::from_vec(packet).map_or(512, |query| query.max_payload())));
        !message.queries.is_empty()
    };
    fuzz_target!(seeds, &format!("\x01a \x03dc1 \x3f{}", "x".repeat(63)), check);
}

#[test]
fn a_question_that_points_into_the_header_is_malformed() {
    let response = answered(&agent(true, true), b"\x01a\0\0\0\x01\0\0\0\0\0\0\xc0\0\0\x01\0\x01").unwrap();
    assert_eq!(response, b"\x01a\x80\x01\0\0\0\0\0\0\0\0");
}

#[test]
fn the_serial_number_is_the_current_time() {
    let handler = agent(true, true);
    let before = handler.resolver.context().now;
    let message = Message::from_vec(&answered(&handler, &foreign("consul")).unwrap()).unwrap();
    assert!(matches!(&message.authorities[0].data, hickory_proto::rr::RData::SOA(soa) if soa.serial >= before));
}

/// With an unknown token the name may still exist, so the answer is not NXDOMAIN.
#[test]
fn unauthorized_catalog_lookup_returns_servfail() {
    let config = LiveDnsConfig::new(config());
    let whole = server(Some(Arc::default()), Arc::new(NoOtherDatacenters), config.clone());
    let servers = Servers::new(true, true);
    let sources =
        DnsSources { catalog: servers.clone(), has_whole_catalog: false, remote: servers, on_service_query: None };
    let by_topic = handler_for(sources, config.clone());
    let code = |handler: &DnsHandler, name: &str| answered(handler, &foreign(name)).map(|answer| answer[3] & 0x0f);
    for (is_known, expected) in [(true, 3), (false, 2), (true, 3)] {
        config.authorize(is_known.then_some(&Authority::anonymous()));
        for handler in [&whole, &by_topic] {
            assert_eq!(code(handler, "db.service.consul"), Some(expected), "{is_known}");
            assert_eq!(code(handler, "example.org"), Some(5), "external names do not depend on the catalog");
        }
    }
}

/// A source whose lookups never complete.
struct Silent;

impl Resolver for Silent {
    fn cached(&self, _: &Lookup, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn resolve<'a>(&'a self, _: &'a Lookup, _: &'a Authority) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { std::future::pending().await })
    }

    fn watch(&self, _: Lookup, _: TokenSecret) -> LookupUpdates {
        unreachable!("DNS follows no lookup")
    }
}

#[tokio::test]
async fn recursion_flood_evicts_only_its_own_queries() {
    // A recursor that never responds.
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let handler = server(Some(Arc::default()), Arc::new(Silent), LiveDnsConfig::new(config()));
    let recursors = vec![silent.local_addr().unwrap()];
    handler.resolver.config.replace(Config { recursors, ..Config::clone(&handler.resolver.config.load()) });

    let lookup = |client: u8, name: &str| {
        let from = SocketAddr::from(([127, 0, 0, client], 5353));
        let mut answering = handler.answer_packet(foreign(name), from, Protocol::Udp).boxed();
        assert!(answering.as_mut().now_or_never().is_none(), "expected a deferred query");
        answering
    };

    let elsewhere = lookup(1, "web.service.dc2.consul");
    let mut flood: Vec<_> = (0..1500).map(|number| lookup(1, &format!("n{number}.example.org"))).collect();
    let other = lookup(2, "example.org");
    // The oldest questions of the flood are answered at once, without the recursor.
    let evicted = flood.remove(1500 - RECURSIONS_MAX);
    assert_eq!(evicted.await.unwrap()[3] & 0x0f, 2, "SERVFAIL");
    let waits = |answering: BoxFuture<'_, Option<Vec<u8>>>| answering.now_or_never().is_none();
    assert!(waits(flood.pop().unwrap()) && waits(other) && waits(elsewhere));
}

#[tokio::test(start_paused = true)]
async fn one_slow_host_name_does_not_hold_up_an_srv_answer() {
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let settings = Config { recursors: vec![silent.local_addr().unwrap()], ..config() };
    let instances = ["10.1.0.1", "slow.example"].map(|address| (address.to_owned(), address.to_owned()));
    let handler = sizes::with_instances(instances.into_iter(), settings);
    let packet = query_packet("web.service.consul", RecordType::SRV, None);
    let response = tokio::time::timeout(Duration::from_secs(1), handler.answer_packet(packet, PEER, Protocol::Udp));
    assert_eq!(Message::from_vec(&response.await.unwrap().unwrap()).unwrap().answers.len(), 2);
}

/// Servers that know one instance of `web` and record whether it was requested.
struct Servers {
    state: Arc<State>,
    /// Whether the whole state is returned instead of only the requested part.
    is_whole: bool,
    cached: bool,
    are_reachable: bool,
}

impl Servers {
    fn new(cached: bool, are_reachable: bool) -> Arc<Self> {
        use tribune_core::{Command, Index, InstanceId, Node, NodeName, Registration, SmallMap};
        use tribune_core::{ServiceInstance, ServiceName};
        let registration = Registration {
            service: Some(ServiceInstance {
                port: 80,
                ..ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap())
            }),
            ..Registration::new(Node {
                name: NodeName::new("n1").unwrap(),
                id: "1234".into(),
                locality: None,
                address: "10.0.0.1".into(),
                tagged_addresses: [("wan".into(), "198.51.100.1".into())].into_iter().collect(),
                meta: SmallMap::default(),
            })
        };

        let mut state = State::default();
        state.apply(Index(1), &Command::from(registration));
        Arc::new(Self { state: Arc::new(state), is_whole: false, cached, are_reachable })
    }

    fn slice(&self, topic: &Topic) -> Arc<State> {
        if self.is_whole {
            return self.state.clone();
        }
        Arc::new(State::from_records(self.state.view(&Authority::Unrestricted).slice(topic)).unwrap())
    }
}

impl Catalog for Servers {
    fn cached(&self, topic: &Topic, _: &Authority) -> Option<Arc<State>> {
        self.cached.then(|| self.slice(topic))
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        self.are_reachable
    }

    fn read<'a>(
        &'a self,
        topic: &'a Topic,
        _: ReadConsistency,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { if self.are_reachable { Ok(self.slice(topic)) } else { Err(unreachable_error()) } })
    }

    fn wait_for_change<'a>(
        &'a self,
        _: &'a Topic,
        _: Index,
        _: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { unreachable!("DNS waits for no change") })
    }

    fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { unreachable!("DNS changes nothing") })
    }
}

fn unreachable_error() -> CallError {
    CallError::NotSent("no server is reachable".to_owned())
}

/// Every datacenter has the same queries: `here` finds `web` in the queried datacenter, `there` finds it in dc3, and
/// `lost` cannot be executed.
impl Resolver for Servers {
    fn cached(&self, lookup: &Lookup, _: &Authority) -> Option<FederatedRecords> {
        self.cached.then(|| self.find(lookup).ok().map(FederatedRecords::of)).flatten()
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { self.find(lookup).map(FederatedRecords::of) })
    }

    fn watch(&self, _: Lookup, _: TokenSecret) -> LookupUpdates {
        unreachable!("DNS follows no lookup")
    }
}

impl Servers {
    fn find(&self, Lookup { subject, scope, .. }: &Lookup) -> Result<FoundRecords, CallError> {
        let LookupScope::Datacenter(datacenter) = scope else { return Err(unreachable_error()) };
        let datacenter = &DatacenterName::new(datacenter.clone()).unwrap();
        let records = |datacenter: &DatacenterName, state, query| FoundRecords {
            query,
            version: Some(1),
            ..FoundRecords::new(datacenter.clone(), state, Authority::anonymous())
        };
        let LookupSubject::Query(name, _) = subject else {
            return Ok(records(datacenter, self.slice(&subject.topic(None).unwrap()), None));
        };
        let web = self.slice(&Topic::Service(tribune_core::FoldedName::new("web")));
        let service = tribune_core::prepared_query::ServiceQuery { service: "web".into(), ..Default::default() };
        let query =
            Some(Arc::new(tribune_core::prepared_query::PreparedQueryDefinition { service, ..Default::default() }));
        let remote = DatacenterName::new("dc3").unwrap();
        match name.as_str() {
            "here" => Ok(records(datacenter, web, query)),
            "there" => Ok(records(&remote, web, query)),
            "lost" => Err(unreachable_error()),
            _ => Ok(records(datacenter, Arc::default(), None)),
        }
    }
}

/// Whether an answer had to wait for a remote lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnswerTiming {
    Immediate,
    Deferred,
}

/// Returns the response code, the addresses, and whether a remote lookup was needed.
async fn resolve(handler: &DnsHandler, name: &str) -> (u8, Vec<String>, AnswerTiming) {
    let mut answering = handler.answer_packet(foreign(name), PEER, Protocol::Udp).boxed();
    let immediate = answering.as_mut().now_or_never();
    let timing = if immediate.is_some() { Immediate } else { Deferred };
    let out = match immediate {
        Some(response) => response.unwrap(),
        None => answering.await.unwrap(),
    };
    let message = Message::from_vec(&out).unwrap();
    let addresses = message.answers.iter().map(|record| record.data.to_string()).collect();
    (out[3] & 0x0f, addresses, timing)
}

fn agent(cached: bool, are_reachable: bool) -> DnsHandler {
    let config = Config { translate_wan_addrs: true, ..config() };
    let servers = Servers::new(cached, are_reachable);
    let sources =
        DnsSources { catalog: servers.clone(), has_whole_catalog: false, remote: servers, on_service_query: None };
    handler_for(sources, LiveDnsConfig::new(config))
}

#[tokio::test]
async fn client_agent_queries_servers_on_cache_miss() {
    let local = "10.0.0.1".to_owned();
    for (cached, timing) in [(true, Immediate), (false, Deferred)] {
        let agent = agent(cached, true);
        for name in ["web.service.consul", "web.service.dc1.consul", "n1.node.consul", "12.node.consul"] {
            assert_eq!(resolve(&agent, name).await, (0, vec![local.clone()], timing), "{name}");
        }
        assert_eq!(resolve(&agent, "db.service.consul").await, (3, Vec::new(), timing));
        assert_eq!(resolve(&agent, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], Immediate));
        assert_eq!(resolve(&agent, "non.sense.consul").await, (3, Vec::new(), Immediate));
        assert_eq!(resolve(&agent, "example.org").await, (5, Vec::new(), Immediate));
    }
    let isolated = agent(false, false);
    assert_eq!(resolve(&isolated, "web.service.consul").await, (2, Vec::new(), Deferred));
    assert_eq!(resolve(&isolated, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], Immediate));
}

#[tokio::test]
async fn remote_answers_are_cached_and_use_wan_addresses() {
    for (cached, timing) in [(true, Immediate), (false, Deferred)] {
        let agent = agent(cached, true);
        let wan = vec!["198.51.100.1".to_owned()];
        for name in ["web.service.dc2.consul", "n1.node.dc2.consul"] {
            assert_eq!(resolve(&agent, name).await, (0, wan.clone(), timing), "{name}");
        }
        assert_eq!(resolve(&agent, "db.service.dc2.consul").await, (3, Vec::new(), timing));
    }

    // The shared cache keeps datacenters separate.
    let agent = agent(true, true);
    let lookup = |name: &str| {
        let out = answered(&agent, &foreign(name)).unwrap();
        Message::from_vec(&out).unwrap().answers[0].data.to_string()
    };

    for _ in 0..3 {
        assert_eq!(lookup("web.service.consul"), "10.0.0.1");
        assert_eq!(lookup("web.service.dc2.consul"), "198.51.100.1");
        assert_eq!(lookup("web.service.dc1.consul"), "10.0.0.1");
    }
}

#[tokio::test]
async fn client_agent_executes_prepared_queries_on_servers() {
    let local = vec!["10.0.0.1".to_owned()];
    let wan = vec!["198.51.100.1".to_owned()];
    for (cached, timing) in [(true, Immediate), (false, Deferred)] {
        let agent = agent(cached, true);
        for (name, found) in [("here", &local), ("there", &wan), ("here.query.dc2", &wan)] {
            let name = if name.contains('.') { format!("{name}.consul") } else { format!("{name}.query.consul") };
            assert_eq!(resolve(&agent, &name).await, (0, found.clone(), timing), "{name}");
        }
        assert_eq!(resolve(&agent, "there.query.dc1.consul").await, (0, wan.clone(), timing));
        assert_eq!(resolve(&agent, "absent.query.consul").await, (3, Vec::new(), timing));
        // An unknown result is SERVFAIL, not NXDOMAIN.
        assert_eq!(resolve(&agent, "lost.query.consul").await, (2, Vec::new(), Deferred));
    }
}

#[tokio::test]
async fn prepared_query_results_do_not_leak_between_questions() {
    let agent = agent(true, true);
    let lookup = |name: &str| {
        let out = answered(&agent, &foreign(name)).unwrap();
        Message::from_vec(&out).unwrap().answers[0].data.to_string()
    };
    for _ in 0..2 {
        assert_eq!(lookup("here.query.consul"), "10.0.0.1");
        assert_eq!(lookup("there.query.consul"), "198.51.100.1");
        assert_eq!(lookup("web.service.dc2.consul"), "198.51.100.1");
    }
}

/// A server of dc1 that has the query `q` for the absent service `web`.
fn with_query(remote: Arc<dyn Resolver>, datacenters: Vec<String>) -> DnsHandler {
    use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
    let service = ServiceQuery { service: "web".into(), datacenters, ..ServiceQuery::default() };
    let query =
        PreparedQueryDefinition { id: "1".into(), name: "there".into(), service, ..PreparedQueryDefinition::default() };
    let mut state = State::default();
    let command = tribune_core::Command::PutQuery { query: Box::new(query), is_new: true };
    state.apply(tribune_core::Index(1), &command);
    server(Some(Arc::new(state)), remote, LiveDnsConfig::new(config()))
}

#[tokio::test]
async fn server_fails_over_prepared_query_without_local_instances() {
    for (cached, timing) in [(true, Immediate), (false, Deferred)] {
        let fails_over = with_query(Servers::new(cached, true), vec!["dc3".to_owned()]);
        let local = vec!["10.0.0.1".to_owned()];
        assert_eq!(resolve(&fails_over, "there.query.consul").await, (0, local, timing));
    }
    let stays = with_query(Servers::new(true, true), Vec::new());
    assert_eq!(resolve(&stays, "there.query.consul").await, (3, Vec::new(), Immediate));
    let alone = with_query(Arc::new(NoOtherDatacenters), vec!["dc3".to_owned()]);
    assert_eq!(resolve(&alone, "there.query.consul").await, (3, Vec::new(), Deferred));
}

#[tokio::test]
async fn server_without_catalog_returns_servfail_not_nxdomain() {
    for remote in [Arc::new(NoOtherDatacenters) as Arc<dyn Resolver>, Servers::new(false, true)] {
        let blank = server(None, remote, LiveDnsConfig::new(config()));
        for name in ["web.service", "web.service.dc1", "n1.node", "there.query", "consul.service"] {
            let (code, addresses, _) = resolve(&blank, &format!("{name}.consul")).await;
            assert_eq!((code, addresses), (2, Vec::new()), "{name}");
        }
        // Names that need no catalog still resolve.
        assert_eq!(resolve(&blank, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], Immediate));
        assert_eq!(resolve(&blank, "example.org").await, (5, Vec::new(), Immediate));
    }
}

#[tokio::test]
async fn a_client_agent_counts_each_way_of_answering_for_a_service() {
    for is_cached in [false, true] {
        let (counted, counts) = std::sync::mpsc::channel();
        let observer: ServiceQueryObserver =
            Arc::new(move |used, _, count| counted.send(format!("{}@{} {count}", used.name, used.scope)).unwrap());
        let servers = Servers::new(is_cached, true);
        let on_service_query = Some(observer);
        let sources =
            DnsSources { catalog: servers.clone(), has_whole_catalog: false, remote: servers, on_service_query };
        let handler = handler_for(sources.clone(), LiveDnsConfig::new(config()));
        for (name, expected) in [
            ("web.service.consul", "web@ 1"),
            ("here.query.consul", "web@ 1"),
            ("v2.gone.service.consul", "gone@ 1"),
            ("_web._tcp.service.dc1.consul", "web@dc1 1"),
            ("web.service.dc2.consul", "web@dc2 1"),
            ("web.service._all.consul", "web@_all 1"),
            ("n1.node.consul", ""),
        ] {
            resolve(&handler, name).await;
            assert_eq!(counts.try_iter().collect::<String>(), expected, "{name}");
        }

        let uncached = handler_for(sources, LiveDnsConfig::new(config()));
        for _ in 0..2 {
            resolve(&uncached, "web.service.consul").await;
        }
        assert_eq!(counts.try_iter().collect::<Vec<_>>(), ["web@ 1"; 2]);
    }
}
