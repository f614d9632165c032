//! Tests that the cost of following a service depends on its changes and not on its size, and that a site knows another
//! datacenter offline.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, SamenessGroup};
use tribune_core::federation::{CacheProblem, DatacenterTrust, RemoteCatalogs, RemoteWatch};
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::{
    AgentCommand, Authority, Catalog, Command, Deregistration, DeregistrationTarget, FoldedName, NoAccessControl,
    NodeName, ReadConsistency, State, Topic,
};
use tribune_federation::MirrorConfig;
use tribune_rpc::{CatalogCacheConfig, Uplink, VERIFY_INTERVAL};
use tribune_rpc_server::{RpcService, ServerResolver};

use crate::mirror::{MemoryMirrorStore, RunningMirror, config, is_unknown, partition, start, world};
use crate::world::{FakeStore, Link, World, dc, no_leader, registration};

const SECOND: Duration = Duration::from_secs(1);

/// The most that one change may cost a subscriber.
pub(crate) const CHANGE_BYTES_MAX: u64 = 4000;

/// Registers instances of `large`, each with about `bytes` of metadata, on `nodes` nodes.
pub(crate) fn register_large(store: &FakeStore, instances: usize, nodes: usize, bytes: usize) {
    for number in 0..instances {
        let AgentCommand::Register(mut registration) = registration("large", &format!("n{}", number % nodes)) else {
            unreachable!()
        };
        let service = registration.service.as_mut().unwrap();
        service.id = tribune_core::InstanceId::new(format!("large-{number}")).unwrap();
        service.meta = [("filler".into(), "x".repeat(bytes).into())].into_iter().collect();
        store.apply(&AgentCommand::Register(registration).into());
    }
}

async fn wait_for_change(shop: &RunningMirror, service: &str, is_prompt: bool) {
    let topic = Topic::Service(FoldedName::new(service));
    let watch = RemoteWatch { datacenters: shop.mirror.nearest(), topic, caller: Authority::Anonymous, is_prompt };
    shop.mirror.wait_for_change(&watch, shop.mirror.generation()).await;
}

fn count_large(state: &State) -> usize {
    state.view(&Authority::Unrestricted).instances("large").count()
}

#[tokio::test(start_paused = true)]
async fn a_slice_cache_receives_only_the_changed_instance() {
    let world = World::default();
    let hub = Arc::new(FakeStore::default());
    world.put_rpc_server("hub", "hub", hub.clone(), Arc::new(NoAccessControl));
    register_large(&hub, 1000, 1000, 0);
    let catalog = world.forwarder("shop-1").catalog_cache(CatalogCacheConfig::default()).catalog(dc("hub"));
    let topic = Topic::Service(FoldedName::new("large"));
    let count =
        async || count_large(&catalog.read(&topic, ReadConsistency::Stale, &Authority::Anonymous).await.unwrap());
    assert_eq!(count().await, 1000);
    assert!(world.take_response_bytes() > 100_000);

    hub.register("large", "extra");
    sleep(70 * SECOND).await;
    assert_eq!(count().await, 1001);
    assert!(world.take_response_bytes() < CHANGE_BYTES_MAX, "one change and two idle waits");
}

#[tokio::test(start_paused = true)]
async fn a_change_crosses_the_wan_and_reaches_an_agent_without_the_rest_of_its_service() {
    for nodes in [1, 500] {
        let (world, hub) = world();
        register_large(&hub, 500, nodes, 0);
        // Pages from a datacenter that is not trusted are not compressed.
        world.topology("shop-1").set_trust("hub", DatacenterTrust::NotAdded);
        let shop = start(&world, config());
        let agent = uplink(&world, &shop, &Arc::default()).catalog();
        let lookup = Lookup::new(LookupSubject::Service(FoldedName::new("large")), LookupScope::of(&dc("hub")));
        let count = async || {
            let found = agent.resolve(&lookup, &Authority::Anonymous).await;
            count_large(&found.unwrap().parts[0].state)
        };
        assert_eq!(count().await, 500);
        sleep(5 * SECOND).await;
        assert!(world.take_response_bytes() > 100_000);

        hub.register("large", "n0");
        sleep(SECOND).await;
        assert_eq!(count().await, 501);
        assert!(world.take_response_bytes() < CHANGE_BYTES_MAX, "{nodes} nodes");
    }
}

/// Returns the uplink of a client agent whose server has this mirror.
pub(crate) fn uplink(world: &World, shop: &RunningMirror, home: &Arc<FakeStore>) -> Uplink {
    let resolver =
        ServerResolver::new(dc("agents"), home.clone(), Arc::new(NoAccessControl)).with_mirror(shop.mirror.clone());
    let rpc = RpcService::new(Arc::new(NoAccessControl), dc("agents"), home.clone(), None).with_resolver(resolver);
    world.put("agents", "server", move |request: Request<Bytes>| {
        let rpc = rpc.clone();
        async move { rpc.handle_call(request.map(Full::new)).await }
    });
    let node = NodeName::new("agent").unwrap();
    Uplink::new(dc("agents"), node, world.transport("agents"), world.discovery("agents"), Default::default())
}

#[tokio::test(start_paused = true)]
async fn a_large_service_crosses_a_thin_line_while_others_keep_updating() {
    const RATE: u64 = 256_000 / 8;
    let (world, hub) = world();
    world.topology("shop-1").set_trust("hub", DatacenterTrust::NotAdded);
    world.link("hub", Link::Thin(RATE));
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));

    register_large(&hub, 400, 400, 4500);
    let began = Instant::now();
    world.take_response_bytes();
    for round in 1..=5 {
        hub.register("web", &format!("w{round}"));
        hub.register("large", &format!("late-{round}"));
        sleep(10 * SECOND).await;
        assert_eq!(shop.count("web").await.unwrap().0, 1 + round);
        assert!(is_unknown(shop.count("large").await), "a part of a service is never served");
    }
    while is_unknown(shop.count("large").await) {
        assert!(began.elapsed() < Duration::from_secs(2 * 2_000_000 / RATE));
        sleep(SECOND).await;
    }
    assert_eq!(shop.count("large").await.unwrap().0, 405);
    assert!(world.take_response_bytes() > 1_800_000);
}

#[tokio::test(start_paused = true)]
async fn saves_are_proportional_to_the_changes_and_survive_a_torn_write() {
    let (world, hub) = world();
    register_large(&hub, 500, 500, 0);
    let store = Arc::new(MemoryMirrorStore::default());
    let config = || MirrorConfig { store: Some(store.clone()), ..config() };
    let shop = start(&world, config());
    assert_eq!(shop.count("large").await, Ok((500, None)));
    sleep(6 * SECOND).await;
    assert!(store.written_bytes.swap(0, Ordering::Relaxed) > 100_000);

    for round in 0..10 {
        hub.register("large", &format!("late-{round}"));
        sleep(5 * SECOND).await;
    }
    assert!((store.written_bytes.load(Ordering::Relaxed) as u64) < 10 * CHANGE_BYTES_MAX);
    drop(shop);

    partition(&world);
    assert!(matches!(start(&world, config()).count("large").await, Ok((510, Some(_)))));
    store.copies.lock().unwrap().get_mut(&dc("hub")).unwrap().pop();
    assert!(matches!(start(&world, config()).count("large").await, Ok((509, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_member_of_a_sameness_group_is_cached_before_the_first_failover() {
    let (world, _) = world();
    let home = Arc::new(FakeStore::default());
    home.apply(&sameness_group("hub"));
    let shop = RunningMirror::start(config(), home, world.forwarder("shop-1"));
    sleep(6 * SECOND).await;
    partition(&world);
    sleep(60 * SECOND).await;
    assert!(matches!(shop.count("db").await, Ok((1, Some(_)))));
}

fn sameness_group(member: &str) -> Command {
    let group = SamenessGroup { members: vec![member.into()], includes_local: true, is_default_for_failover: false };
    let entry =
        ConfigEntry { name: "sites".into(), meta: Default::default(), content: ConfigContent::SamenessGroup(group) };
    Command::Config(Box::new(ConfigChange::Put { entry, expected: None }))
}

#[tokio::test(start_paused = true)]
async fn a_source_that_returns_to_an_older_disk_is_fetched_again() {
    for has_failed_call in [true, false] {
        let (world, hub) = world();
        let older = hub.newest().as_ref().clone();
        let shop = start(&world, config());
        hub.register("web", "lost");
        assert_eq!(shop.count("web").await, Ok((2, None)));
        sleep(SECOND).await;

        hub.replace(older);
        if has_failed_call {
            sleep(2 * SECOND).await;
        }
        hub.register("db", "n3");
        hub.register("db", "n4");
        if !has_failed_call {
            sleep(VERIFY_INTERVAL).await;
            hub.register("other", "n5");
        }
        sleep(5 * SECOND).await;
        assert_eq!([shop.count("web").await, shop.count("db").await], [Ok((1, None)), Ok((3, None))]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_watcher_of_all_datacenters_causes_no_calls() {
    let (world, hub) = world();
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));
    sleep(SECOND).await;

    let began = Instant::now();
    let change = async {
        sleep(100 * SECOND).await;
        hub.register("web", "n3");
    };
    let wait = async {
        wait_for_change(&shop, "web", false).await;
        began.elapsed().as_secs()
    };
    assert_eq!(tokio::join!(wait, change).0, 100);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_distances_does_not_wake_a_watcher_of_all_datacenters() {
    let (world, hub) = world();
    world.put_server("other", "other", hub, axum::Router::new());
    let shop = start(&world, config());
    for name in ["hub", "other"] {
        assert_eq!(shop.count_as(name, "web", &Authority::Anonymous).await, Ok((1, None)));
    }
    sleep(SECOND).await;

    let reorder = async {
        sleep(10 * SECOND).await;
        world.topology("shop-1").is_reversed.store(true, Ordering::Relaxed);
    };
    let wait = tokio::time::timeout(60 * SECOND, wait_for_change(&shop, "web", false));
    assert!(tokio::join!(wait, reorder).0.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_cache_that_stalls_does_not_fit_or_cannot_be_saved_is_reported() {
    let (world, hub) = world();
    let store = Arc::new(MemoryMirrorStore::default());
    let shop = start(&world, MirrorConfig { bytes_max: 64 << 10, store: Some(store.clone()), ..config() });
    assert_eq!(shop.count("web").await, Ok((1, None)));
    let problem = async || {
        sleep(40 * SECOND).await;
        shop.mirror.cache_problem(&dc("hub"))
    };
    assert_eq!(problem().await, None);

    store.is_full.store(true, Ordering::Relaxed);
    hub.register("web", "n3");
    assert_eq!(problem().await, Some(CacheProblem::Unsaved));
    store.is_full.store(false, Ordering::Relaxed);
    assert_eq!(problem().await, None);

    hub.is_blank.store(true, Ordering::Relaxed);
    *hub.refuses.lock().unwrap() = Some(no_leader());
    assert_eq!(problem().await, Some(CacheProblem::Stalled));
    hub.is_blank.store(false, Ordering::Relaxed);
    *hub.refuses.lock().unwrap() = None;
    assert_eq!(problem().await, None);

    (0..50).for_each(|number| hub.register(&format!("filler-{number}"), "n1"));
    assert_eq!(problem().await, Some(CacheProblem::TooLarge));
    assert_eq!(shop.count("filler-49").await, Ok((1, None)));

    let node = NodeName::new("n1").unwrap();
    hub.apply(&Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
    assert_eq!(problem().await, None, "evicted services return once they fit");
}

#[tokio::test(start_paused = true)]
async fn watchers_sleep_through_other_changes_but_not_through_a_silent_partition() {
    let (world, hub) = world();
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));
    sleep(SECOND).await;

    let woken = std::cell::Cell::new(0);
    let watch = async |name: &str| {
        wait_for_change(&shop, name, true).await;
        woken.set(woken.get() + 1);
    };
    let changes = async {
        for number in 0..10 {
            sleep(SECOND).await;
            hub.register("db", &format!("extra-{number}"));
        }
        assert_eq!(woken.get(), 1);
        world.link("hub", Link::Cut);
        sleep(5 * SECOND).await;
        assert_eq!(woken.get(), 3);
    };
    tokio::join!(watch("web"), watch("absent"), watch("db"), changes);
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_of_an_idle_copy_is_recent_and_has_the_index_of_its_source() {
    let (world, hub) = world();
    let node = NodeName::new("n2").unwrap();
    hub.apply(&Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
    hub.register("later", "n3");
    let shop = start(&world, config());
    for name in ["web", "db", "absent"].map(FoldedName::new) {
        let read = shop.mirror.read_stale_service(&dc("hub"), &name, &Authority::Anonymous).await.unwrap();
        assert!(read.position.age < 2 * SECOND);
        assert_eq!(read.position.index, hub.newest().index_of(&Topic::Service(name)));
        sleep(SECOND * 5 / 2).await;
    }
    let nodes = shop.mirror.read_stale_nodes(&dc("hub"), &Authority::Anonymous).await.unwrap();
    assert_eq!(nodes.position.index, hub.newest().index_of(&Topic::Nodes));
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_datacenter_is_cached_before_its_first_lookup() {
    for trust in [DatacenterTrust::Trusted, DatacenterTrust::Restricted] {
        let (world, _) = world();
        world.topology("shop-1").set_trust("hub", trust);
        let shop = start(&world, MirrorConfig { replicates_trusted: true, ..config() });
        sleep(SECOND).await;
        partition(&world);
        assert_eq!(shop.count("web").await.is_ok(), trust == DatacenterTrust::Trusted);
    }
}
