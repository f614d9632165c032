//! Handler tests of stale answers, sameness groups and `_all`, with scripted remote lookups.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, ConfigKind, SamenessGroup};
use tribune_core::federation::{FederationChange, SearchScope};
use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
use tribune_core::{
    Command, FoldedName, InstanceId, Node, NodeName, Registration, ServiceAddress, ServiceInstance, ServiceName,
    SmallMap,
};

use super::*;

const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const STALE: Option<u8> = Some(3);
const UNREACHABLE: Option<u8> = Some(22);

/// Returns the same records for every lookup, and fails without any. The only sameness group is `europe`.
#[derive(Default)]
struct ScriptedRemote {
    records: Mutex<Option<FederatedRecords>>,
    is_cached: bool,
}

impl Resolver for ScriptedRemote {
    fn cached(&self, lookup: &Lookup, caller: &Authority) -> Option<FederatedRecords> {
        if self.is_cached { self.resolve(lookup, caller).now_or_never()?.ok() } else { None }
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            let mut records = self.records.lock().clone();
            match &lookup.scope {
                LookupScope::Search(SearchScope::Group(name)) if name.as_str() != "europe" => {
                    return Err(CallError::Refused("no such group".into()));
                }
                LookupScope::Search(_) => {}
                _ => records = records.and_then(|mut records| records.parts.pop()).map(FederatedRecords::of),
            }
            records.ok_or_else(unreachable_error)
        })
    }

    fn watch(&self, _: Lookup, _: TokenSecret) -> LookupUpdates {
        unreachable!("DNS follows no lookup")
    }
}

/// A server of dc1 with one draft cache for all questions.
struct FederatedServer {
    state: State,
    remote: Arc<ScriptedRemote>,
    config: LiveDnsConfig,
    cache: DnsAnswerCache,
}

impl FederatedServer {
    /// Returns one server whose remote lookups are cached, and one that must wait for them.
    fn both() -> [Self; 2] {
        [true, false].map(|is_cached| {
            let max_stale = Some(Duration::from_secs(3600));
            let mut config = Config { translate_wan_addrs: true, max_stale, ..config() };
            config.zone.service_ttl = [("*", 300)].into_iter().collect();
            let remote = Arc::new(ScriptedRemote { is_cached, ..ScriptedRemote::default() });
            Self {
                state: State::default(),
                remote,
                config: LiveDnsConfig::new(config),
                cache: DnsAnswerCache::new(PREVIEW_BYTES_MAX),
            }
        })
    }

    fn script(&self, parts: Vec<FoundRecords>, unreachable: &[&str]) {
        let unreachable = unreachable.iter().map(|name| DatacenterName::new(*name).unwrap()).collect();
        *self.remote.records.lock() = Some(FederatedRecords { parts, unreachable, is_unreadable: false });
    }

    fn apply(&mut self, command: &Command) {
        self.state.apply(Index(self.state.index().0 + 1), command);
    }

    /// Sends a query with EDNS, and returns the response.
    async fn send(&mut self, name: &str, kind: RecordType) -> Vec<u8> {
        let catalog = Arc::new(Servers {
            state: Arc::new(self.state.clone()),
            is_whole: true,
            cached: true,
            are_reachable: true,
        });

        let sources =
            DnsSources { catalog, has_whole_catalog: true, remote: self.remote.clone(), on_service_query: None };
        let mut handler = handler_for(sources, self.config.clone());
        let packet = query_packet(&format!("{name}.consul"), kind, Some(1232));
        std::mem::swap(handler.cache.get_mut(), &mut self.cache);
        let response = handler.answer_packet(packet, PEER, Protocol::Udp).await;
        self.cache = handler.cache.into_inner();
        response.unwrap()
    }

    /// Checks the response code, the answer section and the Extended DNS Error for a question of type A.
    async fn check(&mut self, name: &str, code: u8, addresses: &[&str], error: Option<u8>) {
        let response = self.send(name, RecordType::A).await;
        assert_eq!((response[3] & 0x0f, extended_error(&response)), (code, error), "{name}");
        assert_eq!(answers(&response), addresses, "{name}");
        let ttl = if error.is_some() { 30 } else { 300 };
        assert!(Message::from_vec(&response).unwrap().answers.iter().all(|record| record.ttl == ttl), "{name}");
    }
}

fn answers(response: &[u8]) -> Vec<String> {
    Message::from_vec(response).unwrap().answers.iter().map(|record| record.data.to_string()).collect()
}

/// Returns the code of the Extended DNS Error, which is the only option and therefore ends the response.
fn extended_error(response: &[u8]) -> Option<u8> {
    let (code, before) = response.split_last()?;
    before.ends_with(&[0, 6, 0, 15, 0, 2, 0]).then_some(*code)
}

fn instance(service: &str, address: &str) -> ServiceInstance {
    let id = InstanceId::new(format!("{service}-{address}")).unwrap();
    let name = ServiceName::new(service).unwrap();
    ServiceInstance { address: address.into(), port: 80, ..ServiceInstance::new(id, name) }
}

fn register(instance: ServiceInstance) -> Command {
    let node = Node::new(NodeName::new("n1").unwrap(), "10.0.0.1");
    Command::from(Registration { service: Some(instance), ..Registration::new(node) })
}

fn part_with(datacenter: &str, instances: impl IntoIterator<Item = ServiceInstance>) -> FoundRecords {
    let mut state = State::default();
    for instance in instances {
        state.apply(Index(state.index().0 + 1), &register(instance));
    }
    let found = FoundRecords::new(DatacenterName::new(datacenter).unwrap(), Arc::new(state), Authority::anonymous());
    FoundRecords { version: Some(1), ..found }
}

/// The records of a datacenter that has `web` at these addresses.
fn part(datacenter: &str, addresses: &[&str]) -> FoundRecords {
    part_with(datacenter, addresses.iter().map(|address| instance("web", address)))
}

fn aged(seconds: u64, part: FoundRecords) -> FoundRecords {
    FoundRecords { age: Some(Duration::from_secs(seconds)), ..part }
}

fn default_group(includes_local: bool) -> Command {
    let group = SamenessGroup { is_default_for_failover: true, includes_local, members: vec!["fra".into()] };
    let content = ConfigContent::SamenessGroup(group);
    let entry = ConfigEntry { name: "Europe".into(), meta: SmallMap::default(), content };
    Command::Config(Box::new(ConfigChange::Put { entry, expected: None }))
}

#[tokio::test]
async fn answers_about_an_unreachable_datacenter_are_marked() {
    for mut server in FederatedServer::both() {
        server.apply(&register(instance("alias", "web.service.fra.consul")));
        server.check("web.service.fra", SERVFAIL, &[], UNREACHABLE).await;
        server.check("alias.service", SERVFAIL, &[], UNREACHABLE).await;
        server.script(vec![part("fra", &["10.2.0.1"])], &[]);
        server.check("web.service.fra", 0, &["10.2.0.1"], None).await;
        server.script(vec![aged(60, part("fra", &["10.2.0.1"]))], &[]);
        server.check("web.service.fra", 0, &["10.2.0.1"], STALE).await;
        server.check("db.service.fra", SERVFAIL, &[], UNREACHABLE).await;
        server.check("alias.service", 0, &["web.service.fra.consul.", "10.2.0.1"], STALE).await;
        server.script(vec![aged(3601, part("fra", &["10.2.0.1"]))], &[]);
        server.check("web.service.fra", SERVFAIL, &[], UNREACHABLE).await;
    }
}

#[tokio::test]
async fn a_remote_alias_answers_any_type_unless_it_would_hide_addresses() {
    for mut server in FederatedServer::both() {
        server.script(vec![part("ams", &["10.2.0.1"]), part("fra", &["db.example"])], &[]);
        for kind in [RecordType::HTTPS, RecordType::CNAME, RecordType::AAAA] {
            assert_eq!(answers(&server.send("web.service.fra", kind).await), ["db.example."]);
            let united = server.send("web.service._all", kind).await;
            assert_eq!((united[3] & 0x0f, answers(&united).len()), (0, 0), "{kind:?}");
        }
    }
}

#[tokio::test]
async fn remote_drafts_are_cached_by_datacenter_and_version() {
    let [mut server, _] = FederatedServer::both();
    for (datacenter, version, address, expected) in [
        ("fra", Some(1), "10.2.0.1", "10.2.0.1"),
        ("fra", Some(1), "10.2.0.2", "10.2.0.1"),
        ("fra", Some(2), "10.2.0.3", "10.2.0.3"),
        ("ams", Some(2), "10.2.0.4", "10.2.0.4"),
        ("ams", None, "10.2.0.5", "10.2.0.5"),
        ("ams", None, "10.2.0.6", "10.2.0.6"),
    ] {
        server.script(vec![FoundRecords { version, ..part(datacenter, &[address]) }], &[]);
        server.check("web.service.europe.sg", 0, &[expected], None).await;
    }
}

#[tokio::test]
async fn a_search_fails_only_if_nothing_is_found_and_a_datacenter_is_unreachable() {
    for mut server in FederatedServer::both() {
        for name in ["web.service.europe.sg", "web.service._all"] {
            server.script(Vec::new(), &[]);
            server.check(name, NXDOMAIN, &[], None).await;
            server.script(Vec::new(), &["ams"]);
            server.check(name, SERVFAIL, &[], UNREACHABLE).await;
            server.script(vec![part("fra", &["10.2.0.1"])], &["ams"]);
            server.check(name, 0, &["10.2.0.1"], UNREACHABLE).await;
            server.script(vec![aged(60, part("fra", &["10.2.0.1"]))], &["ams", "fra"]);
            server.check(name, 0, &["10.2.0.1"], STALE).await;
        }
        for name in ["web.service.asia.sg", "n1.node._all", "web.query._all", "web.query.europe.sg"] {
            server.check(name, NXDOMAIN, &[], None).await;
        }
    }
}

#[tokio::test]
async fn all_datacenters_are_listed_in_order_with_their_own_addresses() {
    let with_wan = |address: &str, wan: &str| {
        let tag = |tag: &str, address: &str, port| (tag.into(), ServiceAddress { address: address.into(), port });
        let tagged_addresses = [tag("wan", wan, 8080), tag("wan_ipv4", address, 80)].into_iter().collect();
        [ServiceInstance { tagged_addresses, ..instance("web", address) }]
    };
    for mut server in FederatedServer::both() {
        let local = part_with("dc1", with_wan("10.1.0.1", "198.51.100.1"));
        server.script(vec![local, part("ams", &[]), part_with("fra", with_wan("10.2.0.6", "198.51.100.6"))], &[]);
        server.check("web.service._all", 0, &["10.1.0.1", "198.51.100.6"], None).await;
        let expected = ["1 1 80 0a010001.addr.dc1.consul.", "2 1 8080 c6336406.addr.fra.consul."];
        assert_eq!(answers(&server.send("_web._tcp._all", RecordType::SRV).await), expected);
    }
}

#[tokio::test]
async fn a_trimmed_answer_keeps_the_local_instances_and_its_mark() {
    let [mut server, _] = FederatedServer::both();
    let remote = part_with("fra", (0..100).map(|host| instance("web", &format!("10.2.0.{host}"))));
    server.script(vec![part("dc1", &["10.1.0.1", "10.1.0.2"]), aged(60, remote)], &["fra"]);
    // The length of the name varies the space that remains after the last record.
    for name in ["web.service._all", "web.service._all.dc", "_web._tcp.service._all", "_web._tcp.service._all.dc"] {
        let response = server.send(name, RecordType::A).await;
        let addresses = answers(&response);
        assert!(response.len() <= 1232 && addresses.len() < 102, "{name}");
        assert!(addresses[..2].iter().all(|address| address.starts_with("10.1.")), "{addresses:?}");
        assert_eq!(extended_error(&response), STALE);
    }
}

#[tokio::test]
async fn plain_names_fail_over_within_the_default_group() {
    for mut server in FederatedServer::both() {
        server.script(vec![part("fra", &["10.2.0.1"])], &[]);
        server.apply(&register(instance("alias", "web.service.consul")));
        server.check("web.service", NXDOMAIN, &[], None).await;
        server.check("alias.service", 0, &["web.service.consul."], None).await;
        server.apply(&default_group(true));
        server.check("web.service", 0, &["10.2.0.1"], None).await;
        server.check("alias.service", 0, &["web.service.consul.", "10.2.0.1"], None).await;
        server.check("web.service.dc1", NXDOMAIN, &[], None).await;
        server.apply(&register(instance("web", "10.1.0.1")));
        server.check("web.service", 0, &["10.1.0.1"], None).await;
        server.apply(&default_group(false));
        server.check("web.service", 0, &["10.2.0.1"], None).await;
        server.script(Vec::new(), &["fra"]);
        server.check("web.service", SERVFAIL, &[], UNREACHABLE).await;
        server.check("consul.service", NXDOMAIN, &[], None).await;

        let kind = ConfigKind::SamenessGroup;
        let name = FoldedName::new("europe");
        server.apply(&Command::Config(Box::new(ConfigChange::Delete { kind, name, expected: None })));
        server.check("web.service", 0, &["10.1.0.1"], None).await;
    }
}

#[tokio::test]
async fn a_name_from_a_search_list_is_denied_if_no_datacenter_had_it() {
    for mut server in FederatedServer::both() {
        server.apply(&default_group(true));
        // The servers return the local records only for a name that is not in use.
        server.script(vec![part("dc1", &[])], &["fra"]);
        server.check("wiki.service", NXDOMAIN, &[], UNREACHABLE).await;
        server.check("wiki.service.europe.sg", SERVFAIL, &[], UNREACHABLE).await;
        server.script(Vec::new(), &["fra"]);
        server.check("web.service", SERVFAIL, &[], UNREACHABLE).await;
    }
}

#[tokio::test]
async fn a_known_query_is_not_denied_from_stale_records() {
    let service = ServiceQuery { service: "web".into(), sameness_group: "europe".into(), ..ServiceQuery::default() };
    let query = PreparedQueryDefinition { id: "1".into(), name: "q".into(), service, ..Default::default() };
    for mut server in FederatedServer::both() {
        server.apply(&Command::PutQuery { query: Box::new(query.clone()), is_new: true });
        server.script(vec![FoundRecords { query: Some(Arc::new(query.clone())), ..aged(60, part("dc1", &[])) }], &[]);
        server.check("q.query", SERVFAIL, &[], UNREACHABLE).await;
    }
}

#[tokio::test]
async fn the_name_of_a_datacenter_exists_during_a_partition() {
    for mut server in FederatedServer::both() {
        server.check("fra", 0, &[], None).await;
        server.script(vec![part("fra", &[])], &[]);
        server.check("fra", 0, &[], None).await;
    }
}

#[tokio::test]
async fn a_client_agent_fails_over_when_its_slice_has_the_default_group() {
    let mut state = State::default();
    state.apply(Index(1), &default_group(true));
    for cached in [true, false] {
        let [FederatedServer { remote, config, .. }, _] = FederatedServer::both();
        let catalog = Arc::new(Servers { state: Arc::new(state.clone()), is_whole: true, cached, are_reachable: true });
        let sources = DnsSources { catalog, has_whole_catalog: false, remote: remote.clone(), on_service_query: None };
        let agent = handler_for(sources, config);
        assert_eq!(resolve(&agent, "web.service.consul").await.0, SERVFAIL);
        let parts = vec![part("fra", &["10.2.0.1"])];
        *remote.records.lock() = Some(FederatedRecords { parts, ..FederatedRecords::default() });
        let timing = if cached { AnswerTiming::Immediate } else { AnswerTiming::Deferred };
        assert_eq!(resolve(&agent, "web.service.consul").await, (0, vec!["10.2.0.1".to_owned()], timing));
    }
}

#[tokio::test]
async fn a_query_with_a_sameness_group_is_executed_despite_local_instances() {
    let service = ServiceQuery { service: "web".into(), sameness_group: "europe".into(), ..ServiceQuery::default() };
    let query = PreparedQueryDefinition { id: "1".into(), name: "q".into(), service, ..Default::default() };
    for mut server in FederatedServer::both() {
        server.apply(&default_group(false));
        server.apply(&register(instance("web", "10.1.0.1")));
        server.apply(&Command::PutQuery { query: Box::new(query.clone()), is_new: true });
        server.script(vec![FoundRecords { query: Some(Arc::new(query.clone())), ..part("fra", &["10.2.0.1"]) }], &[]);
        server.check("q.query", 0, &["10.2.0.1"], None).await;
    }
}

#[tokio::test]
async fn a_name_with_local_names_below_it_exists_and_still_fails_over() {
    let tagged = |tag: &str| ServiceInstance {
        tags: [tag].into_iter().map(Into::into).collect(),
        ..instance("web", "10.2.0.1")
    };
    for mut server in FederatedServer::both() {
        server.apply(&default_group(true));
        server.script(Vec::new(), &[]);
        server.check("2.web.service", NXDOMAIN, &[], None).await;
        server.apply(&register(tagged("v1.2")));
        for name in ["2.web.service", "_v1.service", "_v1.service.europe.sg"] {
            server.check(name, 0, &[], None).await;
        }
        server.script(vec![part_with("fra", [tagged("2")])], &[]);
        server.check("2.web.service", 0, &["10.2.0.1"], None).await;
    }
}

#[tokio::test]
async fn remote_names_are_not_denied_before_the_token_is_resolved() {
    for mut server in FederatedServer::both() {
        server.script(vec![part_with("dc2", [])], &[]);
        server.check("web.service.dc2", NXDOMAIN, &[], None).await;
        server.config.authorize(None);
        for name in ["web.service.dc2", "n1.node.dc2", "web.query"] {
            server.check(name, SERVFAIL, &[], None).await;
        }
    }
}

#[tokio::test]
async fn a_drain_replaces_the_cached_local_answers_of_names_that_fail_over() {
    let service = ServiceQuery { service: "web".into(), nearest_n: 1, ..ServiceQuery::default() };
    let query = PreparedQueryDefinition { id: "1".into(), name: "q".into(), service, ..Default::default() };
    for mut server in FederatedServer::both() {
        server.apply(&default_group(true));
        server.apply(&register(instance("web", "10.1.0.1")));
        server.apply(&Command::PutQuery { query: Box::new(query.clone()), is_new: true });
        for (is_drained, expected) in [(false, "10.1.0.1"), (true, "10.2.0.1"), (false, "10.1.0.1")] {
            let datacenter = DatacenterName::new("dc1").unwrap();
            server.apply(&FederationChange::Drain { datacenter, is_drained }.into());
            server.script(vec![part("fra", &["10.2.0.1"])], &[]);
            server.check("web.service", 0, &[expected], None).await;
            server.check("web.service.dc1", 0, &["10.1.0.1"], None).await;
            server
                .script(vec![FoundRecords { query: Some(Arc::new(query.clone())), ..part("fra", &["10.2.0.1"]) }], &[]);
            server.check("q.query", 0, &[expected], None).await;
        }
    }
}

#[tokio::test]
async fn a_drained_datacenter_answers_with_its_own_instances_if_the_lookup_fails() {
    for mut server in FederatedServer::both() {
        let datacenter = DatacenterName::new("dc1").unwrap();
        server.apply(&FederationChange::Drain { datacenter, is_drained: true }.into());
        server.apply(&default_group(true));
        server.apply(&register(instance("web", "10.1.0.1")));
        server.check("web.service", 0, &["10.1.0.1"], UNREACHABLE).await;
        server.check("db.service", SERVFAIL, &[], UNREACHABLE).await;
        server.apply(&default_group(false));
        server.check("web.service", SERVFAIL, &[], UNREACHABLE).await;
    }
}

#[tokio::test]
async fn unknown_health_replaces_the_cached_local_answers_of_names_that_fail_over() {
    use tribune_core::{Check, CheckId, HealthStatus};

    let service = ServiceQuery { service: "web".into(), nearest_n: 1, ..ServiceQuery::default() };
    let query = PreparedQueryDefinition { id: "1".into(), name: "q".into(), service, ..Default::default() };
    for mut server in FederatedServer::both() {
        server.apply(&default_group(true));
        server.apply(&Command::PutQuery { query: Box::new(query.clone()), is_new: true });
        for (kind, expected) in [("", "10.1.0.1"), ("kept", "10.2.0.1"), ("", "10.1.0.1")] {
            let Command::Register(mut registration) = register(instance("web", "10.1.0.1")) else { unreachable!() };
            let liveness = Check::new(CheckId::new("serfHealth").unwrap(), "liveness", HealthStatus::Passing);
            registration.checks.push(Check { kind: kind.into(), ..liveness });
            server.apply(&Command::Register(registration));

            let remote = part("fra", &["10.2.0.1"]);
            server.script(vec![remote.clone()], &[]);
            server.check("web.service", 0, &[expected], None).await;
            server.check("web.service.dc1", 0, &["10.1.0.1"], None).await;
            server.script(vec![FoundRecords { query: Some(Arc::new(query.clone())), ..remote }], &[]);
            server.check("q.query", 0, &[expected], None).await;
        }
    }
}
