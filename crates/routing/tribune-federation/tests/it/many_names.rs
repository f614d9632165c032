//! A client agent that is asked for more names than it follows with calls of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tribune_core::acl::{AccessLevel, AclKey, AclObject, AclPolicy, Resource, Rule, TokenSecret};
use tribune_core::cache_rule::OUTAGE_MAX;
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, SamenessGroup};
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::state::{ProvisionalCatalog, SnapshotRecord};
use tribune_core::{
    AgentCommand, Authority, Authorizer, CallError, Catalog, Check, CheckId, Command, Deregistration,
    DeregistrationTarget, FoldedName, HealthStatus, Index, InstanceId, NodeName, ReadConsistency, State, Topic,
};
use tribune_rpc::calls::{SliceRequest, decode_message, encode_message};
use tribune_rpc::{CatalogCache, CatalogCacheConfig, RemoteCatalog, Uplink};
use tribune_rpc_server::RpcService;

use crate::tokens::{Guard, change, id, put_reader};
use crate::world::{FakeStore, Link, World, dc, no_leader, registration};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const SECRET: &str = "dns";

/// A server with ACLs, and the cache of an agent whose token may read everything. A call takes one millisecond.
struct Site {
    world: World,
    store: Arc<FakeStore>,
    /// Whether the server behaves like version 0.1, which ignores the fields that it lacks.
    is_old: Arc<AtomicBool>,
    cache: CatalogCache,
    catalog: RemoteCatalog,
    caller: Authority,
}

impl Site {
    /// Starts with the services `s0` and so on, each on a node of its own, and the limits of a real agent.
    fn new(services: usize) -> Self {
        Self::with_cache(services, |world| {
            let node = NodeName::new("agent").unwrap();
            Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), Default::default())
                .catalog_cache()
        })
    }

    fn with_limits(services: usize, config: CatalogCacheConfig) -> Self {
        Self::with_cache(services, |world| world.forwarder("agents").catalog_cache(config))
    }

    /// Starts with a cache in which no name has a call of its own, unless no watch can cover it.
    fn watching(services: usize) -> Self {
        Self::with_limits(services, CatalogCacheConfig { watch_threshold: 0, ..Default::default() })
    }

    fn with_cache(services: usize, cache: impl FnOnce(&World) -> CatalogCache) -> Self {
        let world = World::default();
        let store = Arc::new(FakeStore::default());
        put_reader(&store, 1, SECRET, &[], false);
        for number in 0..services {
            store.register(&format!("s{number}"), &format!("n{number}"));
        }
        let is_old = Arc::new(AtomicBool::new(false));
        let rpc = RpcService::new(Arc::new(Guard("dc1", store.clone())), dc("dc1"), store.clone(), None);
        let version = is_old.clone();
        world.put("dc1", "server", move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            let request = if version.load(Ordering::Relaxed) { request.map(without_new_fields) } else { request };
            async move { rpc.handle_call(request.map(Full::new)).await }
        });
        let cache = cache(&world);
        let catalog = cache.catalog(dc("dc1")).for_dns();
        Self { world, store, is_old, cache, catalog, caller: Authority::Bearer(TokenSecret::new(SECRET)) }
    }

    async fn read(&self, topic: &Topic) -> Result<Arc<State>, CallError> {
        self.catalog.read(topic, ReadConsistency::Stale, &self.caller).await
    }

    /// Reads the first services, and returns the number of calls that this has caused.
    async fn read_services(&self, count: usize) -> usize {
        let before = self.calls();
        for number in 0..count {
            assert_eq!(instances(&self.read(&service(number)).await.unwrap(), &service(number)), 1);
        }
        sleep(10 * MILLISECOND).await;
        self.calls() - before
    }

    /// Returns the number of instances if they are served without a call.
    fn cached(&self, topic: &Topic) -> Option<usize> {
        Catalog::cached(&self.catalog, topic, &self.caller).map(|state| instances(&state, topic))
    }

    fn calls(&self) -> usize {
        self.world.sent().len()
    }

    fn set_rules(&self, rules: Vec<Rule>) {
        let name = "policy-1".into();
        let (description, text) = Default::default();
        let policy = AclPolicy { id: id(1), name, description, text, rules, datacenters: Vec::new() };
        change(&self.store, vec![AclObject::Policy(policy)], Vec::new());
    }
}

fn without_new_fields(body: Bytes) -> Bytes {
    let Ok(request) = decode_message::<SliceRequest>(&body) else { return body };
    encode_message(&SliceRequest { changed_since: None, is_for_dns: false, ..request }).unwrap()
}

fn service(number: usize) -> Topic {
    Topic::Service(FoldedName::new(&format!("s{number}")))
}

fn node(name: &str) -> Topic {
    Topic::Node(FoldedName::new(name))
}

fn instances(state: &State, topic: &Topic) -> usize {
    let view = state.view(&Authority::Unrestricted);
    if let Topic::Service(name) = topic { view.instances(name.as_str()).count() } else { view.nodes().count() }
}

fn readable(prefixes: &[&str]) -> Vec<Rule> {
    let rules =
        |prefix: &&str| [Resource::Service, Resource::Node].map(|it| Rule::prefix(it, *prefix, AccessLevel::Read));
    prefixes.iter().flat_map(rules).collect()
}

#[tokio::test(start_paused = true)]
async fn many_names_are_kept_current_by_few_calls() {
    let site = Site::new(1100);
    let blocking = CatalogCacheConfig::default().watch_threshold + 1;
    assert_eq!(site.read_services(1100).await, 1100 + blocking);
    assert_eq!(site.world.open(), blocking);
    assert_eq!(site.read_services(1100).await, 0);

    let before = site.calls();
    site.store.register("s1099", "second");
    sleep(2 * MILLISECOND).await;
    assert_eq!(site.cached(&service(1099)), Some(2));
    assert_eq!(site.calls() - before, 2, "one fetch and the next watch");

    sleep(50 * SECOND).await;
    assert!(site.catalog.is_current(&service(1000), &site.caller));
}

#[tokio::test(start_paused = true)]
async fn the_watch_ends_with_its_last_name_and_with_the_cache() {
    let site = Site::watching(2);
    site.read_services(2).await;
    sleep(620 * SECOND).await;
    assert_eq!((site.cache.size(), site.world.open()), ((0, 0), 0));

    site.read_services(2).await;
    assert_eq!(site.world.open(), 1);
    let world = site.world.clone();
    drop(site);
    sleep(SECOND).await;
    assert_eq!(world.open(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_watched_name_that_has_diverged_unnoticed_is_corrected() {
    let site = Site::watching(1);
    let mut other = State::clone(&site.store.newest());
    site.store.register("s0", "lost");
    site.read(&service(0)).await.unwrap();
    other.apply(site.store.newest().index(), &registration("s0", "kept").into());
    site.store.replace(other);
    for _ in 0..13 {
        sleep(300 * SECOND).await;
        site.read(&service(0)).await.unwrap();
    }
    assert!(site.read(&service(0)).await.unwrap().view(&site.caller).node("kept").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_miss_of_a_full_cache_costs_one_call() {
    let site =
        Site::with_limits(300, CatalogCacheConfig { entries_max: 100, watch_threshold: 0, ..Default::default() });
    site.read_services(300).await;
    assert_eq!(site.read_services(300).await, 300);
}

#[tokio::test(start_paused = true)]
async fn names_that_do_not_exist_cost_one_call_and_evict_no_others() {
    let site = Site::with_limits(50, CatalogCacheConfig { entries_max: 200, ..Default::default() });
    site.read_services(50).await;
    let query = |name: &str| {
        Lookup::new(LookupSubject::Query(FoldedName::new(name), QueryOrigin::default()), LookupScope::Default)
    };
    let ask = async |names: std::ops::Range<usize>| {
        let before = site.calls();
        for number in names {
            site.read(&service(number)).await.unwrap();
            site.read(&node(&format!("n{number}"))).await.unwrap();
            site.catalog.resolve(&query(&format!("q{number}")), &site.caller).await.unwrap();
        }
        sleep(10 * MILLISECOND).await;
        site.calls() - before
    };
    ask(1000..1100).await;
    assert_eq!(ask(1100..1300).await, 3 * 200);
    assert_eq!(site.read_services(50).await, 0);

    // A query is followed from its second use.
    assert_eq!(ask(1290..1300).await, 2 * 10);
    assert_eq!(ask(1290..1300).await, 0);

    site.store.register("s1299", "n1299");
    site.store.register("other", "db.n1298");
    sleep(2 * MILLISECOND).await;
    assert_eq!([service(1299), node("n1299"), node("n1298")].map(|topic| site.cached(&topic)), [Some(1); 3]);
}

#[tokio::test(start_paused = true)]
async fn changes_in_a_row_are_not_delayed() {
    for site in [Site::new(1), Site::watching(1)] {
        site.read_services(1).await;
        for count in 2..100 {
            site.store.register("s0", &format!("extra-{count}"));
            sleep(2 * MILLISECOND).await;
            assert_eq!(site.cached(&service(0)), Some(count));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sustained_changes_are_batched() {
    for site in [Site::new(1), Site::watching(1)] {
        site.read_services(1).await;
        let mut before = 0;
        for second in 0..3 {
            before = site.calls();
            for number in 0..500 {
                site.store.register("s0", &format!("extra-{second}-{number}"));
                sleep(2 * MILLISECOND).await;
            }
        }
        assert!(site.calls() - before <= 2 * 21, "{} calls in a second", site.calls() - before);
        sleep(60 * MILLISECOND).await;
        assert_eq!(site.cached(&service(0)), Some(1501));
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_that_was_read_once_is_served_in_an_outage_as_it_last_was() {
    let site =
        Site::with_limits(20, CatalogCacheConfig { stale_max: OUTAGE_MAX, watch_threshold: 2, ..Default::default() });
    site.read_services(20).await;
    site.store.register("s19", "second");
    sleep(SECOND).await;
    site.world.link("dc1", Link::Closed);
    sleep(900 * SECOND).await;
    assert_eq!([service(14), service(19), node("n14")].map(|it| site.cached(&it)), [Some(1), Some(2), Some(1)]);
    assert!(site.catalog.staleness(&service(14), &site.caller) > 800 * SECOND);

    site.store.register("s14", "second");
    site.world.link("dc1", Link::Up(MILLISECOND));
    sleep(5 * SECOND).await;
    assert_eq!(site.cached(&service(14)), Some(2));
    assert!(site.catalog.is_current(&service(14), &site.caller));
}

#[tokio::test(start_paused = true)]
async fn a_watched_name_has_the_staleness_of_its_server() {
    let site = Site::watching(1);
    site.cache.set_max_stale(Some(10 * SECOND));
    site.read_services(1).await;
    for has_leader in [true, false, true] {
        *site.store.refuses.lock().unwrap() = (!has_leader).then(no_leader);
        sleep(20 * SECOND).await;
        assert_eq!(site.catalog.staleness(&service(0), &site.caller) <= 10 * SECOND, has_leader);
    }
}

#[tokio::test(start_paused = true)]
async fn a_revocation_reaches_all_watched_names_at_once() {
    let site = Site::watching(500);
    site.read_services(500).await;
    site.set_rules(readable(&["s1", "n"]));
    // No refresh arrives, and the outage must not bring the old records back.
    site.world.link("dc1", Link::Closed);
    sleep(MILLISECOND).await;
    assert!((0..500).all(|number| site.cached(&service(number)).is_none()));
    assert!(site.read(&service(499)).await.is_err());
    assert!(site.read(&node("n499")).await.is_err());

    site.world.link("dc1", Link::Up(MILLISECOND));
    sleep(10 * SECOND).await;
    assert_eq!([100, 499].map(|number| site.cached(&service(number))), [Some(1), Some(0)]);

    change(&site.store, Vec::new(), vec![AclKey::Token(id(1))]);
    sleep(MILLISECOND).await;
    assert_eq!(site.cache.size(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn hidden_changes_neither_wake_the_watch_nor_are_named() {
    let site = Site::watching(1);
    site.set_rules(readable(&["s", "n", "Team"]));
    site.read_services(1).await;
    let token = Guard("dc1", site.store.clone()).cached(&TokenSecret::new(SECRET)).unwrap();
    let known = site.store.newest().view(&token).catalog_position(&dc("dc1"));

    let before = site.calls();
    for (service, node) in [("hidden", "hidden"), ("s1", "hidden"), ("hidden", "n0"), ("team-secret", "n0")] {
        site.store.register(service, node);
        sleep(SECOND).await;
    }
    assert_eq!(site.calls(), before);

    site.store.register("Team-Web", "n1");
    let changed = site.store.newest().view(&token).names_changed_since(&known, &dc("dc1")).unwrap();
    assert_eq!(changed.services, [FoldedName::new("team-web")].into());
    assert_eq!(changed.nodes, [FoldedName::new("n1")].into());
}

#[tokio::test(start_paused = true)]
async fn with_old_servers_a_name_beyond_the_followed_ones_costs_one_call_and_survives_an_outage() {
    let site = Site::new(1100);
    site.is_old.store(true, Ordering::Relaxed);
    assert_eq!(site.read_services(1100).await, 1100 + 1024);
    assert_eq!(site.read_services(1100).await, 1100 - 1024);

    site.world.link("dc1", Link::Closed);
    assert_eq!(instances(&site.read(&service(1099)).await.unwrap(), &service(1099)), 1);
    assert_eq!(site.cached(&service(1099)), Some(1), "only the first reader waits");

    site.store.register("s1099", "second");
    site.world.link("dc1", Link::Up(MILLISECOND));
    sleep(5 * SECOND).await;
    assert_eq!(instances(&site.read(&service(1099)).await.unwrap(), &service(1099)), 2);
}

#[tokio::test(start_paused = true)]
async fn watched_names_are_followed_through_a_rollback_and_an_upgrade() {
    let site = Site::watching(20);
    site.read_services(20).await;
    for (count, (is_old, blocking)) in (2..).zip([(true, 20), (false, 1)]) {
        site.is_old.store(is_old, Ordering::Relaxed);
        sleep(120 * SECOND).await;
        assert_eq!(site.world.open(), blocking);
        site.store.register("s7", &format!("extra-{count}"));
        sleep(2 * MILLISECOND).await;
        assert_eq!(site.cached(&service(7)), Some(count));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watched_name_ignores_older_data_until_its_server_has_a_leader() {
    let site = Site::watching(2);
    let old = State::clone(&site.store.newest());
    site.store.register("s0", "second");
    site.read(&service(0)).await.unwrap();
    site.read(&service(1)).await.unwrap();

    *site.store.refuses.lock().unwrap() = Some(no_leader());
    site.store.replace(old);
    sleep(120 * SECOND).await;
    assert_eq!(site.cached(&service(0)), Some(2));
    *site.store.refuses.lock().unwrap() = None;
    sleep(5 * SECOND).await;
    assert_eq!(site.cached(&service(0)), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_reported_during_a_fetch_is_not_lost() {
    let site = Site::watching(2);
    site.read_services(1).await;
    // The response is on its way when the watch, which is already at the server, reports the change.
    site.world.link("dc1", Link::Thin(1000));
    let overtake = async {
        sleep(250 * MILLISECOND).await;
        site.store.register("s1", "second");
    };
    let topic = service(1);
    let (first, ()) = tokio::join!(site.read(&topic), overtake);
    assert_eq!(instances(&first.unwrap(), &topic), 1);
    sleep(5 * SECOND).await;
    assert_eq!(site.cached(&topic), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_reader_does_not_wait_for_a_long_queue_of_refreshes() {
    let site = Site::watching(500);
    site.read_services(500).await;
    site.world.link("dc1", Link::Up(400 * MILLISECOND));
    for number in 0..500 {
        site.store.register(&format!("s{number}"), "second");
    }
    sleep(1100 * MILLISECOND).await;
    let started = Instant::now();
    assert_eq!(instances(&site.read(&service(99)).await.unwrap(), &service(99)), 2);
    assert!(started.elapsed() < SECOND);
}

const SERVICES: [&str; 5] = ["s0", "S0", "s1", "web", "Web"];
const NODES: [&str; 7] = ["n0", "N0", "n1", "db.n2", "x.n2", "other", "abc"];

fn random_command(random: &mut StdRng) -> Command {
    let service = SERVICES[random.random_range(0..SERVICES.len())];
    let name = NODES[random.random_range(0..NODES.len())];
    let instance = InstanceId::new(format!("i{}", random.random_range(0..3))).unwrap();
    let remove = |target| Command::Deregister(Deregistration { node: NodeName::new(name).unwrap(), target });
    let AgentCommand::Register(mut entry) = registration(service, name) else { unreachable!() };
    entry.service.as_mut().unwrap().id = instance.clone();
    let status = [HealthStatus::Passing, HealthStatus::Critical][random.random_range(0..2)];
    match random.random_range(0..20) {
        0 | 1 => return remove(DeregistrationTarget::Node),
        2 | 3 => return remove(DeregistrationTarget::Instance(instance)),
        4 => return remove(DeregistrationTarget::Check(CheckId::new("node").unwrap())),
        5 => {
            let is_default_for_failover = random.random();
            let group = SamenessGroup { members: vec!["dc2".into()], includes_local: true, is_default_for_failover };
            let content = ConfigContent::SamenessGroup(group);
            let entry = ConfigEntry { name: "sites".into(), meta: Default::default(), content };
            return Command::Config(Box::new(ConfigChange::Put { entry, expected: None }));
        }
        6..9 => entry.node.address = format!("10.0.0.{}", random.random_range(1..9)).into(),
        9..11 => entry.node.id = format!("ab00000{}-0000-4000-8000-000000000000", random.random_range(0..3)).into(),
        11..14 => {
            entry.service = None;
            entry.checks.push(Check::new(CheckId::new("node").unwrap(), "", status));
        }
        14..17 => {
            let check = Check::new(CheckId::new(format!("of-{instance}")).unwrap(), "", status);
            entry.checks.push(Check { service_id: Some(instance), ..check });
        }
        _ => {}
    }
    AgentCommand::Register(entry).into()
}

/// Returns what DNS reads of a slice.
fn routing_records(state: &State) -> Vec<SnapshotRecord> {
    let is_read = |record: &SnapshotRecord| {
        use SnapshotRecord::{Check, ConfigEntry, Instance, Node};
        matches!(record, Node(_) | Instance(_) | Check(_) | ConfigEntry(_))
    };
    state.records().filter(is_read).collect()
}

#[tokio::test(start_paused = true)]
async fn watched_names_equal_those_that_are_read_from_the_server() {
    let mut topics: Vec<Topic> = SERVICES.map(|name| Topic::Service(FoldedName::new(name))).into();
    topics.extend(NODES.into_iter().chain(["n2", "ab", "ab000001"]).map(node));
    for seed in 0..2 {
        let mut random = StdRng::seed_from_u64(seed);
        let site = Site::watching(0);
        let mut log = None;
        for step in 0..120 {
            match random.random_range(0..40) {
                0 => site.set_rules(readable(&["s", "n", "W", "db", &format!("unused-{step}")])),
                1 => site.set_rules(readable(&["", &format!("unused-{step}")])),
                2 if log.is_none() => {
                    log = Some(site.store.newest());
                    site.store.replace(ProvisionalCatalog::new(&site.store.newest(), step).state().clone());
                }
                3..6 if log.is_some() => {
                    let mut state = State::clone(&log.take().unwrap());
                    let past = site.store.newest().index().0 + 1;
                    state.apply(Index(past), &Command::ShiftIndex(Index(past + 1)));
                    site.store.replace(state);
                }
                _ => {
                    for _ in 0..random.random_range(1..4) {
                        site.store.apply(&random_command(&mut random));
                        sleep(random.random_range(0..2) * MILLISECOND).await;
                    }
                }
            }
            sleep(100 * MILLISECOND).await;
            for topic in &topics {
                let cached = site.read(topic).await.unwrap();
                let direct = site.catalog.read(topic, ReadConsistency::Default, &site.caller).await.unwrap();
                assert_eq!(routing_records(&cached), routing_records(&direct), "{topic:?}, seed {seed}, step {step}");
            }
        }
    }
}
