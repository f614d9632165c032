//! Tests for prepared queries over DNS: local, with failover, and from a client agent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tokio::time::Instant;
use tribune_core::acl::TokenSecret;
use tribune_core::lookup::Resolver;
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};
use tribune_core::{
    Authority, Authorizer, CallError, Command, DatacenterName, FoundRecords, NoAccessControl, NodeName,
};
use tribune_federation::MirrorConfig;
use tribune_rpc::Uplink;
use tribune_rpc_server::{RpcService, ServerResolver};

use crate::mirror::{RunningMirror, query_lookup};
use crate::tokens::{Guard, put_reader};
use crate::topology::direct_route;
use crate::world::{FakeStore, Link, World, dc, ok_response};

/// Longer than a change takes to propagate.
const SOON: Duration = Duration::from_secs(4);

fn query(name: &str, datacenters: &[&str]) -> PreparedQueryDefinition {
    let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
    let service = ServiceQuery { service: "web".into(), datacenters, ..ServiceQuery::default() };
    let token = "secret".into();
    let session = "".into();
    PreparedQueryDefinition {
        id: format!("id-{name}").into(),
        name: name.into(),
        token,
        session,
        service,
        ..PreparedQueryDefinition::default()
    }
}

fn put(query: PreparedQueryDefinition, is_new: bool) -> Command {
    Command::PutQuery { query: Box::new(query), is_new }
}

/// dc1 with a query `q` that fails over to dc2 and dc3.
struct Federation {
    world: World,
    stores: [Arc<FakeStore>; 3],
    resolver: ServerResolver,
    _mirror: RunningMirror,
}

impl Federation {
    fn new() -> Self {
        let world = World::default();
        let stores = [(); 3].map(|()| Arc::new(FakeStore::default()));
        // The first index of all stands for "never changed".
        stores.iter().for_each(|store| store.register("first", "n0"));

        let inner = || Router::new().fallback(|| async { ok_response("") });
        for (store, (name, server)) in stores[1..].iter().zip([("dc2", "b"), ("dc3", "c")]) {
            world.put_server(name, server, store.clone(), inner());
        }

        world.put_echo("dc1", "home", Duration::ZERO);
        let local_store = stores[0].clone();
        let forwarder = world.forwarder("dc1");
        local_store.apply(&put(query("q", &["dc2", "dc3"]), true));

        let running = RunningMirror::start(MirrorConfig::new(dc("dc1")), local_store.clone(), forwarder);
        let resolver =
            ServerResolver::new(dc("dc1"), local_store, Arc::new(NoAccessControl)).with_mirror(running.mirror.clone());
        Self { world, stores, resolver, _mirror: running }
    }

    /// The kept slices of a client agent of dc1.
    fn agent(&self) -> Arc<dyn Resolver> {
        let rpc = RpcService::new(
            Arc::new(NoAccessControl),
            dc("dc1"),
            self.stores[0].clone(),
            Some(self.world.forwarder("dc1").datacenter_transport()),
        );

        let rpc = rpc.with_resolver(self.resolver.clone());
        self.world.put("dc1-agents", "server", move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move { rpc.handle_call(request.map(Full::new)).await }
        });

        let agent = NodeName::new("agent-1").unwrap();
        let transport = self.world.transport("dc1");
        let discovery = self.world.discovery("dc1-agents");
        Arc::new(Uplink::new(dc("dc1-agents"), agent, transport, discovery, Default::default()).catalog())
    }

    fn remove(&self, at: usize, node: &str) {
        let target = tribune_core::DeregistrationTarget::Node;
        let gone = tribune_core::Deregistration { node: NodeName::new(node).unwrap(), target };
        self.stores[at].apply(&Command::Deregister(gone));
    }
}

/// Returns the datacenter and node count of a result.
fn summarize(records: &FoundRecords) -> (DatacenterName, usize) {
    let authority = Authority::anonymous();
    (records.datacenter.clone(), records.state.view(&authority).instances("web").count())
}

fn peek(lookup: &dyn Resolver, datacenter: &str, name: &str) -> Option<FoundRecords> {
    lookup.cached(&query_lookup(datacenter, name), &Authority::anonymous())?.parts.pop()
}

async fn execute(lookup: &dyn Resolver, datacenter: &str, name: &str) -> Result<FoundRecords, CallError> {
    crate::mirror::execute(lookup, datacenter, name, &Authority::anonymous()).await
}

async fn find(resolver: &ServerResolver, name: &str) -> Result<(DatacenterName, usize), CallError> {
    execute(resolver, "dc1", name).await.map(|records| summarize(&records))
}

async fn lookup_query(slices: &Arc<dyn Resolver>, name: &str) -> Result<(DatacenterName, usize), CallError> {
    execute(&**slices, "dc1-agents", name).await.map(|records| summarize(&records))
}

/// Returns whether the query's result is unknown, as opposed to empty.
fn is_unsure<T>(found: Result<T, CallError>) -> bool {
    matches!(found, Err(CallError::NotSent(_) | CallError::Unknown(_)))
}

/// The server cannot determine whether the query exists.
#[tokio::test(start_paused = true)]
async fn query_fails_on_server_without_data() {
    let it = Federation::new();
    it.stores[0].is_blank.store(true, Ordering::Relaxed);
    assert!(peek(&it.resolver, "dc1", "q").is_none());
    assert!(is_unsure(find(&it.resolver, "q").await));
    assert!(is_unsure(lookup_query(&it.agent(), "q").await));
}

#[tokio::test(start_paused = true)]
async fn failover_picks_first_datacenter_with_instances() {
    let it = Federation::new();
    assert!(peek(&it.resolver, "dc1", "q").is_none(), "the cache starts empty");
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc1"), 0)), "no datacenter has instances");
    assert!(execute(&it.resolver, "dc1", "other").await.unwrap().query.is_none());

    it.stores[2].register("web", "c1");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc3"), 1)));
    assert_eq!(
        summarize(&peek(&it.resolver, "dc1", "q").unwrap()),
        (dc("dc3"), 1),
        "confirmed data needs no remote call"
    );

    it.stores[1].register("web", "b1");
    it.stores[1].register("web", "b2");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc2"), 2)));

    it.stores[0].register("web", "a1");
    assert_eq!(summarize(&peek(&it.resolver, "dc1", "Q").unwrap()), (dc("dc1"), 1));
    let sent = it.world.sent();
    assert!(sent.iter().all(|sent| sent.to == "home" || sent.uri.starts_with("/rpc/feed")), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn silent_datacenter_delays_only_first_query() {
    let it = Federation::new();
    it.stores[2].register("web", "c1");
    it.world.link("dc2", Link::Cut);
    let started = Instant::now();
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc3"), 1)));
    assert!(started.elapsed() <= Duration::from_secs(4), "{:?}", started.elapsed());

    it.world.topology("dc1").set_relays("dc2", &[]);
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc3"), 1)));
    for _ in 0..10 {
        let started = Instant::now();
        assert_eq!(summarize(&peek(&it.resolver, "dc1", "q").unwrap()), (dc("dc3"), 1));
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    // An uncached query does not wait for it again either.
    let service = ServiceQuery { service: "db".into(), ..query("", &["dc2", "dc3"]).service };
    it.stores[0].apply(&put(PreparedQueryDefinition { service, ..query("other", &[]) }, true));
    it.stores[2].register("db", "c2");
    tokio::time::sleep(Duration::from_secs(1)).await;

    let started = Instant::now();
    assert_eq!(execute(&it.resolver, "dc1", "other").await.unwrap().datacenter, dc("dc3"));
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
    // The unreachable datacenter may have instances, so the result is unknown rather than empty.
    it.remove(2, "c1");
    tokio::time::sleep(SOON).await;

    let started = Instant::now();
    assert!(is_unsure(find(&it.resolver, "q").await));
    assert!(started.elapsed() <= Duration::from_secs(3), "{:?}", started.elapsed());
    it.stores[1].register("web", "b1");
    it.world.link("dc2", Link::Up(Duration::from_millis(1)));
    it.world.topology("dc1").set_route("dc2", direct_route("dc2"));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc2"), 1)));
}

#[tokio::test(start_paused = true)]
async fn cache_of_unreachable_datacenter_is_last_resort() {
    let it = Federation::new();
    it.stores[1].register("web", "b1");
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc2"), 1)));
    it.world.link("dc2", Link::Closed);
    it.stores[2].register("web", "c1");
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc3"), 1)));
    it.remove(2, "c1");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.resolver, "q").await, Ok((dc("dc2"), 1)));
}

#[tokio::test(start_paused = true)]
async fn client_agent_executes_on_servers_and_watches_result() {
    let it = Federation::new();
    let slices = it.agent();
    assert_eq!(lookup_query(&slices, "q").await, Ok((dc("dc1"), 0)));
    let known = |expected: (&str, usize)| {
        let records = peek(&*slices, "dc1-agents", "Q").unwrap();
        assert_eq!(summarize(&records), (dc(expected.0), expected.1));
        let query = records.query.unwrap();
        assert_eq!((query.name.as_str(), query.token.as_str()), ("", ""), "its definition stays with the servers");
    };

    it.stores[2].register("web", "c1");
    tokio::time::sleep(SOON).await;
    known(("dc3", 1));
    it.stores[1].register("web", "b1");
    tokio::time::sleep(SOON).await;
    known(("dc2", 1));
    it.stores[0].register("web", "a1");
    tokio::time::sleep(Duration::from_millis(1500)).await;
    known(("dc1", 1));

    // A query with local results is rarely polled, but a change of its definition arrives immediately.
    tokio::time::sleep(SOON).await;
    let before = it.world.sent().len();
    let nowhere = ServiceQuery { service: "absent".into(), ..ServiceQuery::default() };
    it.stores[0].apply(&put(PreparedQueryDefinition { service: nowhere, ..query("q", &[]) }, false));
    tokio::time::sleep(Duration::from_millis(100)).await;
    known(("dc1", 0));
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(it.world.sent().iter().skip(before).filter(|sent| sent.uri.starts_with("/rpc/lookup")).count() <= 2);
}

#[tokio::test(start_paused = true)]
async fn server_outage_returns_cached_result_or_times_out() {
    let it = Federation::new();
    it.stores[0].register("web", "a1");
    let template = PreparedQueryDefinition { template: Some(QueryTemplateSpec::default()), ..query("geo-", &["dc2"]) };
    it.stores[0].apply(&put(template, true));

    let slices = it.agent();
    for name in ["q", "id-q", "geo-anything"] {
        assert_eq!(lookup_query(&slices, name).await, Ok((dc("dc1"), 1)), "{name}");
    }

    it.world.link("dc1-agents", Link::Cut);
    for _ in 0..9 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(lookup_query(&slices, "q").await, Ok((dc("dc1"), 1)));
    }

    let started = Instant::now();
    assert!(is_unsure(lookup_query(&slices, "other").await));
    assert!(started.elapsed() <= Duration::from_secs(3));
    // A sleep would run every retry of that day.
    tokio::time::advance(Duration::from_secs(24 * 3600)).await;
    assert!(is_unsure(lookup_query(&slices, "q").await));
}

#[tokio::test(start_paused = true)]
async fn remote_query_executes_in_its_datacenter() {
    let it = Federation::new();
    it.stores[1].apply(&put(query("theirs", &[]), true));
    it.stores[1].register("web", "b1");
    let records = execute(&it.resolver, "dc2", "theirs").await.unwrap();
    assert_eq!(summarize(&records), (dc("dc2"), 1));
    assert!(matches!(execute(&it.resolver, "dc9", "theirs").await, Err(CallError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_datacenter_in_a_failover_is_unreachable() {
    let it = Federation::new();
    it.stores[0].apply(&put(query("early", &["dc9", "dc3"]), true));
    let alone = ServerResolver::new(dc("dc1"), it.stores[0].clone(), Arc::new(NoAccessControl));
    assert!(is_unsure(find(&alone, "early").await));
    assert!(is_unsure(find(&it.resolver, "early").await));
    assert!(is_unsure(lookup_query(&it.agent(), "early").await));

    it.stores[2].register("web", "c1");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.resolver, "early").await, Ok((dc("dc3"), 1)));
}

#[tokio::test(start_paused = true)]
async fn stored_token_is_resolved_from_the_log_and_not_the_discovery_catalog() {
    let discovery = Arc::new(FakeStore::default());
    put_reader(&discovery, 1, "secret", &[], false);
    discovery.register("web", "n1");
    discovery.apply(&put(query("q", &[]), true));
    let log = Arc::new(FakeStore::default());
    let guard = Arc::new(Guard("dc1", log.clone()));
    let caller = guard.cached(&TokenSecret::ANONYMOUS).unwrap();
    let resolver = ServerResolver::new(dc("dc1"), discovery, guard);

    let error = crate::mirror::execute(&resolver, "dc1", "q", &caller).await.unwrap_err();
    assert_eq!(error.reason(), "the prepared query's token was not found");

    put_reader(&log, 1, "secret", &[], false);
    let found = crate::mirror::execute(&resolver, "dc1", "q", &caller).await.unwrap();
    assert_eq!(found.authority.secret(), Some(&TokenSecret::new("secret")));
}
