//! Tests for the cache of remote services: updates, partitions, restarts, exports and limits.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tribune_core::federation::{DatacenterTrust, FederatedRecords, RemoteCatalogs, SearchScope};
use tribune_core::lookup::{BestMatch, Lookup, LookupPlan, LookupScope, LookupSubject, Resolver};
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, NoAccessControl, State, Topic};
use tribune_federation::{CatalogMirror, DcLayer, Forwarder, MirrorConfig, MirrorStore};
use tribune_rpc::calls::{CallErrorMessage, LookupChanges, LookupResponse, encode_message};
use tribune_rpc::forward::response_body::full_body;

use crate::restriction::export;
use crate::topology::direct_route;
use crate::world::{FakeStore, Link, World, dc, fetch, get, no_leader};

const SECOND: Duration = Duration::from_secs(1);

/// A mirror and the task that runs it.
pub(crate) struct RunningMirror {
    pub(crate) mirror: CatalogMirror,
    _task: AbortOnDropHandle<()>,
}

impl RunningMirror {
    pub(crate) fn start(config: MirrorConfig, home: Arc<FakeStore>, forwarder: Forwarder) -> Self {
        let mirror = CatalogMirror::new(config, home, forwarder);
        let running = mirror.clone();
        Self { mirror, _task: AbortOnDropHandle::new(tokio::spawn(async move { running.run().await })) }
    }

    /// Returns the number of instances that the caller sees in a datacenter, and their age if they are stale.
    pub(crate) async fn count_as(
        &self,
        datacenter: &str,
        service: &str,
        caller: &Authority,
    ) -> Result<(usize, Option<Duration>), CallError> {
        let found = self.mirror.read_service(&dc(datacenter), &FoldedName::new(service), caller).await?;
        Ok((found.state.view(&found.authority).instances(service).count(), found.age))
    }

    pub(crate) async fn count(&self, service: &str) -> Result<(usize, Option<Duration>), CallError> {
        self.count_as("hub", service, &Authority::anonymous()).await
    }
}

#[derive(Default)]
pub(crate) struct MemoryMirrorStore {
    pub(crate) copies: Mutex<BTreeMap<DatacenterName, Vec<u8>>>,
    pub(crate) written_bytes: AtomicUsize,
    pub(crate) is_full: AtomicBool,
}

impl MemoryMirrorStore {
    fn count_write(&self, bytes: &[u8]) -> std::io::Result<()> {
        self.written_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        if self.is_full.load(Ordering::Relaxed) { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl MirrorStore for MemoryMirrorStore {
    fn load(&self) -> Vec<(DatacenterName, Vec<u8>)> {
        self.copies.lock().unwrap().clone().into_iter().collect()
    }

    fn save(&self, datacenter: &DatacenterName, bytes: &[u8]) -> std::io::Result<()> {
        self.count_write(bytes)?;
        self.copies.lock().unwrap().insert(datacenter.clone(), bytes.to_vec());
        Ok(())
    }

    fn append(&self, datacenter: &DatacenterName, bytes: &[u8]) -> std::io::Result<()> {
        self.count_write(bytes)?;
        self.copies.lock().unwrap().get_mut(datacenter).ok_or(ErrorKind::NotFound)?.extend(bytes);
        Ok(())
    }

    fn remove(&self, datacenter: &DatacenterName) {
        self.copies.lock().unwrap().remove(datacenter);
    }
}

/// `hub` has one instance each of `web` and `db`.
pub(crate) fn world() -> (World, Arc<FakeStore>) {
    let world = World::default();
    let hub = Arc::new(FakeStore::default());
    hub.register("web", "n1");
    hub.register("db", "n2");
    world.put_server("hub", "hub", hub.clone(), Router::new());
    world.put_echo("shop-1", "home", Duration::ZERO);
    (world, hub)
}

pub(crate) fn config() -> MirrorConfig {
    MirrorConfig::new(dc("shop-1"))
}

pub(crate) fn start(world: &World, config: MirrorConfig) -> RunningMirror {
    RunningMirror::start(config, Arc::default(), world.forwarder("shop-1"))
}

pub(crate) fn partition(world: &World) {
    world.link("hub", Link::Cut);
    world.topology("shop-1").set_relays("hub", &[]);
}

pub(crate) fn is_unknown<T>(result: Result<T, CallError>) -> bool {
    matches!(result, Err(CallError::NotSent(_) | CallError::Unknown(_)))
}

/// Reads a service in all trusted datacenters.
pub(crate) async fn read_union(mirror: &CatalogMirror, local: FoundRecords, service: &str) -> FederatedRecords {
    let scope = LookupScope::Search(SearchScope::All);
    let plan = LookupPlan::for_service(local, &FoldedName::new(service), &scope, Some(mirror)).unwrap();
    plan.with_fallbacks().run(Some(mirror), &|_| BestMatch::Healthy).await
}

/// Returns the lookup of a prepared query of a datacenter.
pub(crate) fn query_lookup(datacenter: &str, name: &str) -> Lookup {
    Lookup::new(LookupSubject::Query(FoldedName::new(name), Default::default()), LookupScope::of(&dc(datacenter)))
}

/// Executes a prepared query of a datacenter.
pub(crate) async fn execute(
    resolver: &dyn Resolver,
    datacenter: &str,
    name: &str,
    caller: &Authority,
) -> Result<FoundRecords, CallError> {
    resolver.resolve(&query_lookup(datacenter, name), caller).await.map(|mut records| records.parts.remove(0))
}

#[tokio::test(start_paused = true)]
async fn changes_arrive_over_one_call_without_a_token() {
    let (world, hub) = world();
    let shop = start(&world, config());
    assert_eq!([shop.count("web").await, shop.count("db").await], [Ok((1, None)), Ok((1, None))]);
    assert_eq!(shop.count("absent").await, Ok((0, None)));
    assert!(matches!(shop.count_as("dc9", "web", &Authority::anonymous()).await, Err(CallError::Refused(_))));
    hub.register("web", "n3");
    sleep(SECOND).await;
    assert_eq!(shop.count("web").await, Ok((2, None)));
    sleep(5 * SECOND).await;
    let to_hub = || world.sent().into_iter().filter(|sent| sent.to == "hub").collect::<Vec<_>>();
    let before = to_hub().len();
    sleep(120 * SECOND).await;
    assert_eq!((to_hub().len(), world.open()), (before, 1));
    assert!(to_hub().iter().all(|it| it.uri.starts_with("/rpc/feed") && !it.headers.contains_key("x-consul-token")));
}

#[tokio::test(start_paused = true)]
async fn changes_arrive_through_a_relay() {
    let (world, hub) = world();
    world.put_server("office", "office", Arc::default(), Router::new());
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));
    sleep(SECOND).await;
    world.link_between("shop-1", "hub", Link::Cut);
    world.topology("shop-1").set_relays("hub", &["office"]);
    hub.register("web", "n3");
    sleep(SECOND).await;
    assert_eq!(shop.count("web").await, Ok((2, None)));
}

#[tokio::test(start_paused = true)]
async fn during_a_partition_cached_services_have_an_age_and_others_are_unknown() {
    let (world, hub) = world();
    let shop = start(&world, MirrorConfig { max_stale: 3600 * SECOND, ..config() });
    assert_eq!(shop.count("web").await, Ok((1, None)));
    sleep(SECOND).await;
    partition(&world);
    hub.register("web", "n3");
    hub.register("new", "n3");
    sleep(1800 * SECOND).await;

    let (count, age) = shop.count("web").await.unwrap();
    assert!(count == 1 && age >= Some(1800 * SECOND), "{count} {age:?}");
    assert!(matches!(shop.count("db").await, Ok((1, Some(_)))), "a name that was never looked up");
    assert!(is_unknown(shop.count("new").await));
    sleep(1900 * SECOND).await;
    assert!(is_unknown(shop.count("web").await));

    world.link("hub", Link::Up(Duration::from_millis(1)));
    world.topology("shop-1").set_route("hub", direct_route("hub"));
    sleep(2 * SECOND).await;
    assert_eq!(shop.count("web").await, Ok((2, None)));
}

#[tokio::test(start_paused = true)]
async fn a_silent_link_is_suspected_by_a_read() {
    let (world, _) = world();
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));
    world.link("hub", Link::Cut);
    sleep(10 * SECOND).await;
    assert!(matches!(shop.count("web").await, Ok((1, Some(_)))));
    sleep(5 * SECOND).await;
    assert!(world.topology("shop-1").suspected.lock().unwrap().contains(&dc("hub")));
}

#[tokio::test(start_paused = true)]
async fn a_failover_does_not_wait_for_a_leaderless_member_without_the_service() {
    let (world, hub) = world();
    let office = Arc::new(FakeStore::default());
    office.register("api", "n1");
    world.put_server("office", "office", office, Router::new());

    let shop = start(&world, config());
    assert_eq!(shop.count("api").await, Ok((0, None)));
    *hub.refuses.lock().unwrap() = Some(no_leader());
    sleep(5 * SECOND).await;

    let local = FoundRecords::new(dc("shop-1"), Arc::default(), Authority::anonymous());
    let service = FoldedName::new("api");
    let mut plan = LookupPlan::for_service(local, &service, &LookupScope::Default, None).unwrap();
    plan.order = vec![dc("hub"), dc("office")];
    let records = timeout(SECOND, plan.run(Some(&shop.mirror), &|found| plan.matches(found))).await.unwrap();
    assert_eq!(records.parts[0].datacenter, dc("office"));
    assert_eq!(records.unreachable, [dc("hub")]);
}

#[tokio::test(start_paused = true)]
async fn replicated_services_survive_a_restart_unless_the_store_is_corrupt() {
    let (world, _) = world();
    let store = Arc::new(MemoryMirrorStore::default());
    let config = || MirrorConfig { replicate_from: vec![dc("hub")], store: Some(store.clone()), ..config() };
    let shop = start(&world, config());
    sleep(10 * SECOND).await;
    assert_eq!(store.load().len(), 1);
    drop(shop);
    partition(&world);
    assert!(matches!(start(&world, config()).count("db").await, Ok((1, Some(_)))));
    for bytes in store.copies.lock().unwrap().values_mut() {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    }
    assert!(is_unknown(start(&world, config()).count("db").await));
}

#[tokio::test(start_paused = true)]
async fn a_read_during_a_partition_keeps_a_service_cached_after_a_crash() {
    let (world, _) = world();
    let store = Arc::new(MemoryMirrorStore::default());
    let config = || MirrorConfig { max_stale: 600 * SECOND, store: Some(store.clone()), ..config() };
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));

    sleep(500 * SECOND).await;
    assert_eq!(shop.count("db").await, Ok((1, None)));
    partition(&world);
    sleep(60 * SECOND).await;
    assert!(matches!(shop.count("web").await, Ok((1, Some(_)))));

    sleep(10 * SECOND).await;
    drop(shop);
    let restarted = start(&world, config());
    sleep(200 * SECOND).await;
    assert!(matches!(restarted.count("web").await, Ok((1, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn restricted_datacenter_caches_only_current_exports() {
    let (world, hub) = world();
    world.topology("hub").restrict("shop-1");
    export(&hub, &["web"]);
    let shop = start(&world, MirrorConfig { replicate_from: vec![dc("hub")], ..config() });
    assert_eq!([shop.count("web").await, shop.count("db").await], [Ok((1, None)), Ok((0, None))]);
    let list = shop.mirror.list_services(&dc("hub"), &Authority::anonymous()).await.unwrap();
    assert_eq!(list.services.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["web"]);
    sleep(SECOND).await;
    export(&hub, &["db"]);
    sleep(2 * SECOND).await;
    partition(&world);
    assert!(!matches!(shop.count("web").await, Ok((1.., _))));
    assert!(matches!(shop.count("db").await, Ok((1, _))));
}

#[tokio::test(start_paused = true)]
async fn nonexistent_names_evict_nothing() {
    let (world, _) = world();
    let shop = start(&world, MirrorConfig { bytes_max: 64 << 10, ..config() });
    assert_eq!(shop.count("web").await, Ok((1, None)));
    for number in 0..2000 {
        assert_eq!(shop.count(&format!("absent-{number}")).await, Ok((0, None)));
    }
    partition(&world);
    sleep(10 * SECOND).await;
    assert!(matches!(shop.count("web").await, Ok((1, Some(_)))));
}

#[tokio::test]
async fn only_cached_reads_of_known_datacenters_stay_local() {
    let (world, _) = world();
    let layer = || DcLayer::new(dc("shop-1"), Some(world.forwarder("shop-1")), Arc::new(NoAccessControl));
    let is_remote = |layer: DcLayer, uri| layer.is_remote(&get(uri).map(Body::new));
    assert!(!is_remote(layer(), "/v1/health/service/web?cached&datacenter=HUB"));
    assert!(is_remote(layer().with_use_cache(false), "/v1/health/service/web?cached&dc=hub"));
    for uri in ["/v1/health/service/web?dc=hub", "/v1/health/service/web?cached&dc=dc9", "/v1/kv/a?cached&dc=hub"] {
        assert!(is_remote(layer(), uri), "{uri}");
    }
}

#[tokio::test(start_paused = true)]
async fn data_that_arrives_too_late_to_be_current_is_returned_with_its_age() {
    let (world, _) = world();
    // A long round trip extends the time after which the link is silent.
    world.link("hub", Link::Up(SECOND * 4 / 5));
    let forwarder = world.forwarder("shop-1");
    fetch(&forwarder, "hub", "/v1/status/leader").await;
    world.link("hub", Link::Up(SECOND * 16 / 5));
    let shop = RunningMirror::start(config(), Arc::default(), forwarder);
    assert!(matches!(shop.count("web").await, Ok((1, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_provisional_catalog_is_not_taken_for_the_log_at_the_same_index() {
    let (world, hub) = world();
    let provisional = hub.diverge("web");
    let log = hub.newest().as_ref().clone();
    let shop = start(&world, config());
    for (state, node) in [(log.clone(), "logged"), (provisional, "provisional"), (log, "logged")] {
        hub.replace(state);
        sleep(10 * SECOND).await;
        let found = shop.mirror.read_service(&dc("hub"), &FoldedName::new("web"), &Authority::anonymous()).await;
        assert!(found.unwrap().state.view(&Authority::Unrestricted).node(node).is_some(), "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn wildcards_cover_only_trusted_datacenters() {
    let (world, _) = world();
    let shop = start(&world, config());
    let local = FoundRecords::new(dc("shop-1"), Arc::default(), Authority::anonymous());
    for (trust, covered) in
        [(DatacenterTrust::Trusted, 1), (DatacenterTrust::NotAdded, 0), (DatacenterTrust::Restricted, 0)]
    {
        world.topology("shop-1").set_trust("hub", trust);
        assert_eq!(read_union(&shop.mirror, local.clone(), "web").await.parts.len(), 1 + covered);
        assert_eq!(shop.mirror.nearest().len(), covered);
        assert_eq!(shop.mirror.members(), [dc("hub")]);
        assert_eq!(shop.count("web").await, Ok((1, None)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_datacenter_does_not_evict_the_offline_copy_of_another() {
    for trust in [DatacenterTrust::Trusted, DatacenterTrust::Restricted] {
        let (world, _) = world();
        let edge = Arc::new(FakeStore::default());
        let names: Vec<_> = (0..50).map(|number| format!("filler-{number}")).collect();
        names.iter().for_each(|name| edge.register(name, name));
        world.put_server("edge", "edge", edge, Router::new());
        world.topology("shop-1").set_trust("edge", trust);

        let shop = start(&world, MirrorConfig { bytes_max: 64 << 10, ..config() });
        assert_eq!(shop.count("web").await, Ok((1, None)));
        partition(&world);
        for name in &names {
            assert_eq!(shop.count_as("edge", name, &Authority::anonymous()).await, Ok((1, None)));
        }
        assert!(matches!(shop.count("web").await, Ok((1, _))), "{trust:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_datacenter_answers_a_query_in_the_name_of_another() {
    for (trust, expected) in [(DatacenterTrust::Trusted, "hub"), (DatacenterTrust::Restricted, "edge")] {
        let (world, _) = world();
        world.put("edge", "edge", |_| async {
            let records = State::default().view(&Authority::Unrestricted).slice(&Topic::Queries);
            let slices = vec![tribune_core::state::SliceChanges::whole(records)];
            let changes = Some(LookupChanges { slices, ..LookupChanges::default() });
            let result = LookupResponse { parts: vec![(dc("hub"), None)], changes, ..LookupResponse::default() };
            http::Response::new(full_body(encode_message(&Ok::<_, CallErrorMessage>(result)).unwrap()))
        });
        world.topology("shop-1").set_trust("edge", trust);
        let cache = world.forwarder("shop-1").catalog_cache(Default::default());
        let found = execute(&cache.catalog(dc("shop-1")), "edge", "any", &Authority::anonymous()).await.unwrap();
        assert_eq!(found.datacenter, dc(expected));
    }
}
