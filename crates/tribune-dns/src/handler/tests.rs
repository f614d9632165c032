//! Handler tests with valid and malformed packets, without sockets.

mod federation;

use std::net::{IpAddr, Ipv4Addr};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hickory_proto::op::Message;
use proptest::prelude::*;
use tribune_core::dns::{DnsSubject, DomainName, UDP_BYTES_MAX};
use tribune_core::federation::{FederatedRecords, ServiceSearch};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, CommandOutcome, DatacenterName, FoundRecords, Index, RemoteLookup,
};

use super::*;
use crate::source::NoOtherDatacenters;

/// A server that has this state.
fn server(state: Option<Arc<State>>, remote: Arc<dyn RemoteLookup>, config: LiveDnsConfig) -> DnsHandler {
    let cached = state.is_some();
    let catalog = Servers { state: state.unwrap_or_default(), is_whole: true, cached, are_reachable: false };
    let sources = DnsSources { catalog: Arc::new(catalog), has_whole_catalog: true, remote, on_service_query: None };
    DnsHandler::new(sources, config, Vec::new())
}

fn config() -> Config {
    let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
    Config::new(zone, Authority::anonymous())
}

fn handler() -> DnsHandler {
    server(Some(Arc::default()), Arc::new(NoOtherDatacenters), LiveDnsConfig::new(config()))
}

fn cache() -> DnsAnswerCache {
    DnsAnswerCache::new(crate::cache::CONNECTION_BYTES_MAX)
}

const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5353);

fn answered(handler: &DnsHandler, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    match handler.answer_packet(&handler.context(), &mut cache(), packet, PEER, transport, &mut out) {
        DnsPacketOutcome::Reply => Some(out),
        DnsPacketOutcome::Ignored | DnsPacketOutcome::Deferred(_) => None,
    }
}

/// A question with an EDNS record that holds a client subnet.
fn ordinary() -> Vec<u8> {
    let mut packet = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01".to_vec();
    packet.extend_from_slice(b"\x04node\x06consul\x00\x00\x01\x00\x01");
    packet
        .extend_from_slice(b"\x00\x00\x29\x04\xd0\x00\x00\x00\x00\x00\x0b\x00\x08\x00\x07\x00\x01\x18\x00\x0a\x01\x01");
    packet
}

fn packets() -> impl Strategy<Value = Vec<u8>> {
    let edits = proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6);
    let edited = (edits, any::<prop::sample::Index>(), any::<bool>()).prop_map(|(edits, cut, whole)| {
        let mut packet = ordinary();
        for (at, byte) in edits {
            let at = at.index(packet.len());
            packet[at] = byte;
        }
        let length = if whole { packet.len() } else { cut.index(packet.len()) };
        packet.truncate(length);
        packet
    });
    prop_oneof![edited, proptest::collection::vec(any::<u8>(), 0..600)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// No input causes a panic, and every answer is well-formed and within the size limit.
    #[test]
    fn arbitrary_packet_does_not_panic(packet in packets(), tcp in any::<bool>()) {
        static HANDLER: std::sync::LazyLock<DnsHandler> = std::sync::LazyLock::new(handler);
        let handler = &*HANDLER;
        let transport = if tcp { DnsTransport::Tcp } else { DnsTransport::Udp };
        if let Some(answer) = answered(handler, &packet, transport) {
            prop_assert_eq!(&answer[..2], &packet[..2]);
            prop_assert!(answer[2] & 0x80 != 0);
            if let Ok(query) = DnsQuery::read(&packet, PEER, transport) {
                let offered = query.edns.as_ref().map_or(0, |edns| usize::from(edns.payload_bytes));
                let bytes_max = offered.clamp(512, UDP_BYTES_MAX);
                prop_assert!(tcp || answer.len() <= bytes_max);
            }
            prop_assert!(Message::from_vec(&answer).is_ok());
        }
    }

    /// The in-place parser agrees with hickory.
    #[test]
    fn fast_and_full_parsers_agree(packet in packets()) {
        let Some(header) = packet.first_chunk() else { return Ok(()) };
        let Some(quick) = DnsQuery::read_ordinary(&packet, header) else { return Ok(()) };
        if let Some(thorough) = DnsQuery::read_any(&packet, header, PEER, DnsTransport::Udp) {
            prop_assert_eq!(quick.to_question(), thorough.to_question());
            prop_assert_eq!(&quick.question, &thorough.question);
            let versions = |query: &DnsQuery<'_>| query.edns.as_ref().map(|edns| (edns.version, edns.payload_bytes.max(512)));
            prop_assert_eq!(versions(&quick), versions(&thorough));
        }
    }
}

#[test]
fn fast_parser_reads_ordinary_query() {
    let packet = ordinary();
    let query = DnsQuery::read_ordinary(&packet, packet.first_chunk().unwrap()).unwrap();
    let edns = query.edns.as_ref().unwrap();
    assert_eq!((edns.version, edns.payload_bytes), (0, 1232));
    assert_eq!(edns.subnet.as_deref(), Some(&[0, 1, 24, 0, 10, 1, 1][..]));
    assert!(query.recursion_desired && !query.checking_disabled);
}

/// A question about `name`, of type A.
fn foreign(name: &str) -> Vec<u8> {
    let mut packet = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00".to_vec();
    packet.extend_from_slice(DomainName::parse(name).unwrap().as_wire());
    packet.extend_from_slice(&[0, 1, 0, 1]);
    packet
}

/// With an unknown token the name may still exist, so the answer is not NXDOMAIN.
#[test]
fn unauthorized_catalog_lookup_returns_servfail() {
    let config = LiveDnsConfig::new(config());
    let whole = server(Some(Arc::default()), Arc::new(NoOtherDatacenters), config.clone());
    let servers = Servers::new(true, true);
    let sources =
        DnsSources { catalog: servers.clone(), has_whole_catalog: false, remote: servers, on_service_query: None };
    let by_topic = DnsHandler::new(sources, config.clone(), Vec::new());
    let code = |handler: &DnsHandler, name: &str| {
        answered(handler, &foreign(name), DnsTransport::Udp).map(|answer| answer[3] & 0x0f)
    };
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

impl RemoteLookup for Silent {
    fn cached(&self, _: &DatacenterName, _: &DnsSubject, _: &QueryOrigin, _: &Authority) -> Option<FoundRecords> {
        None
    }

    fn fetch<'a>(
        &'a self,
        _: &'a DatacenterName,
        _: &'a DnsSubject,
        _: &'a QueryOrigin,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { std::future::pending().await })
    }

    fn cached_search(&self, _: &ServiceSearch, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn search<'a>(
        &'a self,
        _: &'a ServiceSearch,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { std::future::pending().await })
    }
}

#[tokio::test]
async fn recursion_flood_evicts_only_its_own_queries() {
    // A recursor that never responds.
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let handler = server(Some(Arc::default()), Arc::new(Silent), LiveDnsConfig::new(config()));
    let recursors = vec![silent.local_addr().unwrap()];
    handler.config.replace(Config { recursors, ..Config::clone(&handler.config.load()) });

    let context = handler.context();
    let mut cache = cache();
    let mut lookup = |client: u8, name: &str| {
        let from = SocketAddr::from(([127, 0, 0, client], 5353));
        let packet = foreign(name);
        match handler.answer_packet(&context, &mut cache, &packet, from, DnsTransport::Udp, &mut Vec::new()) {
            DnsPacketOutcome::Deferred(deferred) => deferred,
            DnsPacketOutcome::Reply | DnsPacketOutcome::Ignored => panic!("expected a deferred query"),
        }
    };

    let elsewhere = lookup(1, "web.service.dc2.consul");
    let mut flood: Vec<_> = (0..1500).map(|number| lookup(1, &format!("n{number}.example.org"))).collect();
    let other = lookup(2, "example.org");
    // The oldest questions of the flood are answered at once, without the recursor.
    let evicted = flood.remove(1500 - RECURSIONS_MAX);
    assert_eq!(handler.run_deferred(evicted).await.unwrap()[3] & 0x0f, 2, "SERVFAIL");
    let waits = |deferred: Box<DeferredQuery>| handler.run_deferred(deferred).now_or_never().is_none();
    assert!(waits(flood.pop().unwrap()) && waits(other) && waits(elsewhere));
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
impl RemoteLookup for Servers {
    fn cached(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        _: &QueryOrigin,
        _: &Authority,
    ) -> Option<FoundRecords> {
        self.cached.then(|| self.find(datacenter, subject).ok()).flatten()
    }

    fn fetch<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        subject: &'a DnsSubject,
        _: &'a QueryOrigin,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { self.find(datacenter, subject) })
    }

    fn cached_search(&self, _: &ServiceSearch, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn search<'a>(
        &'a self,
        _: &'a ServiceSearch,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { Err(unreachable_error()) })
    }
}

impl Servers {
    fn find(&self, datacenter: &DatacenterName, subject: &DnsSubject) -> Result<FoundRecords, CallError> {
        let records = |datacenter: &DatacenterName, state, query| FoundRecords {
            query,
            version: Some(1),
            ..FoundRecords::new(datacenter.clone(), state, Authority::anonymous())
        };
        let DnsSubject::Query(name) = subject else {
            return Ok(records(datacenter, self.slice(&subject.topic().unwrap()), None));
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

/// Returns the response code, the addresses, and whether a remote lookup was needed.
async fn resolve(handler: &DnsHandler, name: &str) -> (u8, Vec<String>, bool) {
    let packet = foreign(name);
    let context = handler.context();
    let mut out = Vec::new();
    let next = handler.answer_packet(&context, &mut cache(), &packet, PEER, DnsTransport::Udp, &mut out);
    let is_deferred = matches!(next, DnsPacketOutcome::Deferred(_));
    if let DnsPacketOutcome::Deferred(deferred) = next {
        out = handler.run_deferred(deferred).await.unwrap();
    }
    let message = Message::from_vec(&out).unwrap();
    let addresses = message.answers.iter().map(|record| record.data.to_string()).collect();
    (out[3] & 0x0f, addresses, is_deferred)
}

fn agent(cached: bool, are_reachable: bool) -> DnsHandler {
    let config = Config { translate_wan_addrs: true, ..config() };
    let servers = Servers::new(cached, are_reachable);
    let sources =
        DnsSources { catalog: servers.clone(), has_whole_catalog: false, remote: servers, on_service_query: None };
    DnsHandler::new(sources, LiveDnsConfig::new(config), Vec::new())
}

#[tokio::test]
async fn client_agent_queries_servers_on_cache_miss() {
    let local = "10.0.0.1".to_owned();
    for (cached, is_deferred) in [(true, false), (false, true)] {
        let agent = agent(cached, true);
        for name in ["web.service.consul", "web.service.dc1.consul", "n1.node.consul", "12.node.consul"] {
            assert_eq!(resolve(&agent, name).await, (0, vec![local.clone()], is_deferred), "{name}");
        }
        assert_eq!(resolve(&agent, "db.service.consul").await, (3, Vec::new(), is_deferred));
        assert_eq!(resolve(&agent, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], false));
        assert_eq!(resolve(&agent, "nonsense.consul").await, (3, Vec::new(), false));
        assert_eq!(resolve(&agent, "example.org").await, (5, Vec::new(), false));
    }
    let isolated = agent(false, false);
    assert_eq!(resolve(&isolated, "web.service.consul").await, (2, Vec::new(), true));
    assert_eq!(resolve(&isolated, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], false));
}

#[tokio::test]
async fn remote_answers_are_cached_and_use_wan_addresses() {
    for (cached, is_deferred) in [(true, false), (false, true)] {
        let agent = agent(cached, true);
        let wan = vec!["198.51.100.1".to_owned()];
        for name in ["web.service.dc2.consul", "n1.node.dc2.consul"] {
            assert_eq!(resolve(&agent, name).await, (0, wan.clone(), is_deferred), "{name}");
        }
        assert_eq!(resolve(&agent, "db.service.dc2.consul").await, (3, Vec::new(), is_deferred));
    }

    // The shared cache keeps datacenters separate.
    let agent = agent(true, true);
    let mut cache = cache();
    let mut lookup = |name: &str| {
        let mut out = Vec::new();
        let context = agent.context();
        agent.answer_packet(&context, &mut cache, &foreign(name), PEER, DnsTransport::Udp, &mut out);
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
    for (cached, is_deferred) in [(true, false), (false, true)] {
        let agent = agent(cached, true);
        for (name, found) in [("here", &local), ("there", &wan), ("here.query.dc2", &wan)] {
            let name = if name.contains('.') { format!("{name}.consul") } else { format!("{name}.query.consul") };
            assert_eq!(resolve(&agent, &name).await, (0, found.clone(), is_deferred), "{name}");
        }
        assert_eq!(resolve(&agent, "there.query.dc1.consul").await, (0, wan.clone(), is_deferred));
        assert_eq!(resolve(&agent, "absent.query.consul").await, (3, Vec::new(), is_deferred));
        // An unknown result is SERVFAIL, not NXDOMAIN.
        assert_eq!(resolve(&agent, "lost.query.consul").await, (2, Vec::new(), true));
    }
}

#[tokio::test]
async fn prepared_query_results_do_not_leak_between_questions() {
    let agent = agent(true, true);
    let mut cache = cache();
    let mut lookup = |name: &str| {
        let mut out = Vec::new();
        agent.answer_packet(&agent.context(), &mut cache, &foreign(name), PEER, DnsTransport::Udp, &mut out);
        Message::from_vec(&out).unwrap().answers[0].data.to_string()
    };
    for _ in 0..2 {
        assert_eq!(lookup("here.query.consul"), "10.0.0.1");
        assert_eq!(lookup("there.query.consul"), "198.51.100.1");
        assert_eq!(lookup("web.service.dc2.consul"), "198.51.100.1");
    }
}

/// A server of dc1 that has the query `q` for the absent service `web`.
fn with_query(remote: Arc<dyn RemoteLookup>, datacenters: Vec<String>) -> DnsHandler {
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
    for (cached, is_deferred) in [(true, false), (false, true)] {
        let fails_over = with_query(Servers::new(cached, true), vec!["dc3".to_owned()]);
        let local = vec!["10.0.0.1".to_owned()];
        assert_eq!(resolve(&fails_over, "there.query.consul").await, (0, local, is_deferred));
    }
    let stays = with_query(Servers::new(true, true), Vec::new());
    assert_eq!(resolve(&stays, "there.query.consul").await, (3, Vec::new(), false));
    let alone = with_query(Arc::new(NoOtherDatacenters), vec!["dc3".to_owned()]);
    assert_eq!(resolve(&alone, "there.query.consul").await, (3, Vec::new(), true));
}

#[tokio::test]
async fn server_without_catalog_returns_servfail_not_nxdomain() {
    for remote in [Arc::new(NoOtherDatacenters) as Arc<dyn RemoteLookup>, Servers::new(false, true)] {
        let blank = server(None, remote, LiveDnsConfig::new(config()));
        for name in ["web.service", "web.service.dc1", "n1.node", "there.query", "consul.service"] {
            let (code, addresses, _) = resolve(&blank, &format!("{name}.consul")).await;
            assert_eq!((code, addresses), (2, Vec::new()), "{name}");
        }
        // Names that need no catalog still resolve.
        assert_eq!(resolve(&blank, "7f000001.addr.consul").await, (0, vec!["127.0.0.1".to_owned()], false));
        assert_eq!(resolve(&blank, "example.org").await, (5, Vec::new(), false));
    }
}

#[tokio::test]
async fn a_client_agent_counts_each_way_of_answering_for_a_local_service() {
    for is_cached in [false, true] {
        let mut handler = agent(is_cached, true);
        let (counted, counts) = std::sync::mpsc::channel();
        handler.sources.on_service_query =
            Some(Arc::new(move |service, _, count, _| counted.send(format!("{service} {count}")).unwrap()));
        for name in ["web.service.consul", "here.query.consul", "web.service.dc2.consul", "here.query.dc2.consul"] {
            resolve(&handler, name).await;
            assert_eq!(
                counts.try_iter().collect::<String>(),
                if name.contains("dc2") { "" } else { "web 1" },
                "{name}"
            );
        }

        let context = handler.context();
        let mut cache = cache();
        let packet = foreign("web.service.consul");
        for _ in 0..2 {
            handler.answer_packet(&context, &mut cache, &packet, PEER, DnsTransport::Udp, &mut Vec::new());
        }
        assert_eq!(counts.try_iter().collect::<Vec<_>>(), ["web 1"; 2]);
    }
}
