//! Tests for prepared queries over DNS: local, with failover, and from a client agent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tokio::time::Instant;
use tribune_core::dns::DnsSubject;
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};
use tribune_core::{Authority, CallError, Command, DatacenterName, FoundRecords, NodeName, RemoteLookup};
use tribune_remote::{MirrorConfig, PreparedQueryExecutor, RpcService, Uplink};

use crate::mirror::RunningMirror;
use crate::topology::direct_route;
use crate::world::{Link, Shelf, World, answer, dc};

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
    shelves: [Arc<Shelf>; 3],
    seeker: PreparedQueryExecutor,
    _mirror: RunningMirror,
}

impl Federation {
    fn new() -> Self {
        let world = World::default();
        let shelves = [(); 3].map(|()| Arc::new(Shelf::default()));
        // The first index of all stands for "never changed".
        shelves.iter().for_each(|shelf| shelf.register("first", "n0"));
        let inner = || Router::new().fallback(|| async { answer("") });
        for (shelf, (name, server)) in shelves[1..].iter().zip([("dc2", "b"), ("dc3", "c")]) {
            world.put_server(name, server, shelf.clone(), inner());
        }
        world.put_echo("dc1", "home", Duration::ZERO);
        let desk = shelves[0].clone();
        let forwarder = world.forwarder("dc1");
        desk.apply(&put(query("q", &["dc2", "dc9", "dc3"]), true));
        let running = RunningMirror::start(MirrorConfig::new(dc("dc1")), desk.clone(), forwarder);
        let seeker = PreparedQueryExecutor::with_failover(dc("dc1"), desk, running.mirror.clone());
        Self { world, shelves, seeker, _mirror: running }
    }

    /// The kept slices of a client agent of dc1.
    fn agent(&self) -> Arc<dyn RemoteLookup> {
        let rpc = RpcService::new(
            Arc::new(tribune_core::NoAccessControl),
            dc("dc1"),
            self.shelves[0].clone(),
            Some(self.world.forwarder("dc1")),
        );
        let rpc = rpc.with_query_executor(self.seeker.clone());
        self.world.put("dc1-agents", "server", move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move { rpc.answer_call(request.map(Full::new)).await }
        });
        let agent = NodeName::new("agent-1").unwrap();
        let roads = self.world.roads("dc1");
        let roster = self.world.roster("dc1-agents");
        Uplink::new(dc("dc1-agents"), agent, roads, roster, Default::default()).remote_lookup()
    }

    fn remove(&self, at: usize, node: &str) {
        let target = tribune_core::DeregistrationTarget::Node;
        let gone = tribune_core::Deregistration { node: NodeName::new(node).unwrap(), target };
        self.shelves[at].apply(&Command::Deregister(gone));
    }
}

/// Returns the datacenter and node count of a result.
fn place(finding: &FoundRecords) -> (DatacenterName, usize) {
    let authority = Authority::anonymous();
    (finding.datacenter.clone(), finding.state.view(&authority).instances("web").count())
}

fn peek(lookup: &dyn RemoteLookup, datacenter: &str, name: &str) -> Option<FoundRecords> {
    lookup.cached(&dc(datacenter), &DnsSubject::Query(name.into()), &Default::default(), &Authority::anonymous())
}

async fn execute(lookup: &dyn RemoteLookup, datacenter: &str, name: &str) -> Result<FoundRecords, CallError> {
    lookup.fetch(&dc(datacenter), &DnsSubject::Query(name.into()), &Default::default(), &Authority::anonymous()).await
}

async fn find(seeker: &PreparedQueryExecutor, name: &str) -> Result<(DatacenterName, usize), CallError> {
    execute(seeker, "dc1", name).await.map(|finding| place(&finding))
}

async fn ask(slices: &Arc<dyn RemoteLookup>, name: &str) -> Result<(DatacenterName, usize), CallError> {
    execute(&**slices, "dc1-agents", name).await.map(|finding| place(&finding))
}

/// Returns whether the query's result is unknown, as opposed to empty.
fn is_unsure<T>(found: Result<T, CallError>) -> bool {
    matches!(found, Err(CallError::NotSent(_) | CallError::Unknown(_)))
}

/// The server cannot determine whether the query exists.
#[tokio::test(start_paused = true)]
async fn query_fails_on_server_without_data() {
    let it = Federation::new();
    it.shelves[0].is_blank.store(true, Ordering::Relaxed);
    assert!(peek(&it.seeker, "dc1", "q").is_none());
    assert!(is_unsure(find(&it.seeker, "q").await));
    assert!(is_unsure(ask(&it.agent(), "q").await));
}

#[tokio::test(start_paused = true)]
async fn failover_picks_first_datacenter_with_instances() {
    let it = Federation::new();
    assert!(peek(&it.seeker, "dc1", "q").is_none(), "the cache starts empty");
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc1"), 0)), "no datacenter has instances");
    assert!(execute(&it.seeker, "dc1", "other").await.unwrap().query.is_none());
    it.shelves[2].register("web", "c1");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc3"), 1)));
    assert_eq!(place(&peek(&it.seeker, "dc1", "q").unwrap()), (dc("dc3"), 1), "confirmed data needs no remote call");
    it.shelves[1].register("web", "b1");
    it.shelves[1].register("web", "b2");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc2"), 2)));
    it.shelves[0].register("web", "a1");
    assert_eq!(place(&peek(&it.seeker, "dc1", "Q").unwrap()), (dc("dc1"), 1));
    let sent = it.world.sent();
    assert!(sent.iter().all(|sent| sent.to == "home" || sent.uri.starts_with("/rpc/feed")), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn silent_datacenter_delays_only_first_query() {
    let it = Federation::new();
    it.shelves[2].register("web", "c1");
    it.world.link("dc2", Link::Cut);
    let begun = Instant::now();
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc3"), 1)));
    assert!(begun.elapsed() <= Duration::from_secs(4), "{:?}", begun.elapsed());
    it.world.topology("dc1").set_relays("dc2", &[]);
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc3"), 1)));
    for _ in 0..10 {
        let begun = Instant::now();
        assert_eq!(place(&peek(&it.seeker, "dc1", "q").unwrap()), (dc("dc3"), 1));
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }
    // An uncached query does not wait for it again either.
    let service = ServiceQuery { service: "db".into(), ..query("", &["dc2", "dc3"]).service };
    it.shelves[0].apply(&put(PreparedQueryDefinition { service, ..query("other", &[]) }, true));
    it.shelves[2].register("db", "c2");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let begun = Instant::now();
    assert_eq!(execute(&it.seeker, "dc1", "other").await.unwrap().datacenter, dc("dc3"));
    assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
    // Where it could have instances, "no datacenter has instances" is not known.
    it.remove(2, "c1");
    tokio::time::sleep(SOON).await;
    let begun = Instant::now();
    assert!(is_unsure(find(&it.seeker, "q").await));
    assert!(begun.elapsed() <= Duration::from_secs(3), "{:?}", begun.elapsed());
    it.shelves[1].register("web", "b1");
    it.world.link("dc2", Link::Up(Duration::from_millis(1)));
    it.world.topology("dc1").set_route("dc2", direct_route("dc2"));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc2"), 1)));
}

#[tokio::test(start_paused = true)]
async fn cache_of_unreachable_datacenter_is_last_resort() {
    let it = Federation::new();
    it.shelves[1].register("web", "b1");
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc2"), 1)));
    it.world.link("dc2", Link::Closed);
    it.shelves[2].register("web", "c1");
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc3"), 1)));
    it.remove(2, "c1");
    tokio::time::sleep(SOON).await;
    assert_eq!(find(&it.seeker, "q").await, Ok((dc("dc2"), 1)));
}

#[tokio::test(start_paused = true)]
async fn client_agent_executes_on_servers_and_watches_result() {
    let it = Federation::new();
    let slices = it.agent();
    assert_eq!(ask(&slices, "q").await, Ok((dc("dc1"), 0)));
    let known = |expected: (&str, usize)| {
        let finding = peek(&*slices, "dc1-agents", "Q").unwrap();
        assert_eq!(place(&finding), (dc(expected.0), expected.1));
        let query = finding.query.unwrap();
        assert_eq!((query.name.as_str(), query.token.as_str()), ("", ""), "its definition stays with the servers");
    };
    it.shelves[2].register("web", "c1");
    tokio::time::sleep(SOON).await;
    known(("dc3", 1));
    it.shelves[1].register("web", "b1");
    tokio::time::sleep(SOON).await;
    known(("dc2", 1));
    it.shelves[0].register("web", "a1");
    tokio::time::sleep(Duration::from_millis(1500)).await;
    known(("dc1", 1));
    // A query with local results is rarely polled, but a change of its definition arrives immediately.
    tokio::time::sleep(SOON).await;
    let before = it.world.sent().len();
    let nowhere = ServiceQuery { service: "absent".into(), ..ServiceQuery::default() };
    it.shelves[0].apply(&put(PreparedQueryDefinition { service: nowhere, ..query("q", &[]) }, false));
    tokio::time::sleep(Duration::from_millis(100)).await;
    known(("dc1", 0));
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(it.world.sent().iter().skip(before).filter(|sent| sent.uri.starts_with("/rpc/query")).count() <= 2);
}

#[tokio::test(start_paused = true)]
async fn server_outage_returns_cached_result_or_times_out() {
    let it = Federation::new();
    it.shelves[0].register("web", "a1");
    let template = PreparedQueryDefinition { template: Some(QueryTemplateSpec::default()), ..query("geo-", &["dc2"]) };
    it.shelves[0].apply(&put(template, true));
    let slices = it.agent();
    for name in ["q", "id-q", "geo-anything"] {
        assert_eq!(ask(&slices, name).await, Ok((dc("dc1"), 1)), "{name}");
    }
    it.world.link("dc1-agents", Link::Cut);
    for _ in 0..9 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(ask(&slices, "q").await, Ok((dc("dc1"), 1)));
    }
    let begun = Instant::now();
    assert!(is_unsure(ask(&slices, "other").await));
    assert!(begun.elapsed() <= Duration::from_secs(3));
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(is_unsure(ask(&slices, "q").await));
}

#[tokio::test(start_paused = true)]
async fn remote_query_executes_in_its_datacenter() {
    let it = Federation::new();
    it.shelves[1].apply(&put(query("theirs", &[]), true));
    it.shelves[1].register("web", "b1");
    let finding = execute(&it.seeker, "dc2", "theirs").await.unwrap();
    assert_eq!(place(&finding), (dc("dc2"), 1));
    assert!(matches!(execute(&it.seeker, "dc9", "theirs").await, Err(CallError::Refused(_))));
}
