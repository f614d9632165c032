//! Tests for the slice cache, which serves DNS on nodes without a catalog.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tribune_core::{Authority, CallError, Catalog, FoldedName, ReadConsistency, State, Topic};
use tribune_federation::Forwarder;
use tribune_rpc::{CatalogCache, CatalogCacheConfig};
use tribune_rpc_server::RpcService;

use crate::world::{FakeStore, Link, World, dc};

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn web() -> Topic {
    Topic::Service(FoldedName::new("web"))
}

fn world() -> (World, Arc<FakeStore>, Forwarder) {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    world.put_rpc_server("dc2", "a", store.clone(), Arc::new(tribune_core::NoAccessControl));
    let forwarder = world.forwarder("dc1");
    (world, store, forwarder)
}

fn instances(state: &State, service: &str) -> usize {
    state.view(&Authority::unrestricted()).instances(service).count()
}

/// Returns the number of `web` instances in the cached slice of dc2, fetching it if necessary.
async fn count(slices: &CatalogCache) -> Result<usize, CallError> {
    let catalog = slices.catalog(dc("dc2"));
    let state = catalog.read(&web(), ReadConsistency::Stale, &Authority::anonymous()).await?;
    Ok(instances(&state, "web"))
}

fn peek(slices: &CatalogCache) -> Option<Arc<State>> {
    slices.catalog(dc("dc2")).cached(&web(), &Authority::anonymous())
}

/// Whether nothing is known, not even that there is nothing.
fn is_unreachable<T>(counted: Result<T, CallError>) -> bool {
    matches!(counted, Err(CallError::NotSent(_) | CallError::Unknown(_)))
}

#[tokio::test(start_paused = true)]
async fn a_slow_fetch_fills_the_cache_after_its_caller_has_timed_out() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    world.link("dc2", Link::Up(secs(2)));
    let slices = forwarder.catalog_cache(CatalogCacheConfig { fetch_timeout: secs(1), ..Default::default() });
    assert!(is_unreachable(count(&slices).await));
    tokio::time::sleep(secs(5)).await;
    assert_eq!(count(&slices).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn slice_is_fetched_once_and_watched() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    store.register("db", "n2");
    let slices = forwarder.catalog_cache(CatalogCacheConfig::default());
    assert!(peek(&slices).is_none());

    let all = futures::future::join_all((0..200).map(|_| count(&slices))).await;
    assert!(all.iter().all(|count| *count == Ok(1)));
    let state = peek(&slices).unwrap();
    assert_eq!(instances(&state, "db"), 0);

    tokio::time::sleep(secs(1)).await;
    assert_eq!(world.sent().len(), 2, "one fetch and one blocking query");
    store.register("web", "n3");
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(instances(&peek(&slices).unwrap(), "web"), 2);

    tokio::time::sleep(secs(300)).await;
    let now = peek(&slices).unwrap();
    let later = peek(&slices).unwrap();
    assert!(Arc::ptr_eq(&now, &later), "an unchanged slice is reused");
}

#[tokio::test(start_paused = true)]
async fn callers_of_different_authority_never_share_a_slice() {
    let (_world, store, forwarder) = world();
    store.register("web", "n1");
    let catalog = forwarder.catalog_cache(CatalogCacheConfig::default()).catalog(dc("dc2"));
    let client = Authority::anonymous();
    let node = Authority::unrestricted();
    let topic = web();
    let stale = ReadConsistency::Stale;
    let results = futures::join!(catalog.read(&topic, stale, &client), catalog.read(&topic, stale, &client));
    assert!(Arc::ptr_eq(&results.0.unwrap(), &results.1.unwrap()));
    assert!(catalog.cached(&topic, &client).is_some() && catalog.cached(&topic, &node).is_none());
    let results =
        futures::join!(catalog.read(&Topic::Nodes, stale, &client), catalog.read(&Topic::Nodes, stale, &node));
    assert!(!Arc::ptr_eq(&results.0.unwrap(), &results.1.unwrap()), "concurrent fetches are not shared either");
}

#[tokio::test(start_paused = true)]
async fn partition_serves_last_cached_slice() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    let slices = forwarder.catalog_cache(CatalogCacheConfig::default());
    assert_eq!(count(&slices).await, Ok(1));

    world.link("dc2", Link::Cut);
    for _ in 0..9 {
        tokio::time::sleep(secs(60)).await;
        assert_eq!(count(&slices).await, Ok(1));
    }

    tokio::time::sleep(secs(120)).await;
    assert!(is_unreachable(count(&slices).await));
    store.register("web", "n2");
    world.link("dc2", Link::Up(Duration::from_millis(1)));
    tokio::time::sleep(secs(5)).await;
    assert_eq!(count(&slices).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn unavailable_slice_fails_within_timeout() {
    let (world, _, forwarder) = world();
    let slices = forwarder.catalog_cache(CatalogCacheConfig::default());
    let fetch = |name: &'static str| {
        let catalog = slices.catalog(dc(name));
        async move { catalog.read(&web(), ReadConsistency::Stale, &Authority::anonymous()).await }
    };
    assert!(matches!(fetch("dc9").await, Err(CallError::Refused(_))));
    world.link("dc2", Link::Up(secs(60)));
    let started = tokio::time::Instant::now();
    assert!(is_unreachable(fetch("dc2").await));
    assert!(started.elapsed() <= secs(3));
}

/// Such a response would report that there are no instances.
#[tokio::test(start_paused = true)]
async fn server_without_data_is_skipped() {
    let (world, blank, _) = world();
    blank.is_blank.store(true, Ordering::Relaxed);
    // A new forwarder prefers neither server.
    let fetch = async || count(&world.forwarder("dc1").catalog_cache(CatalogCacheConfig::default())).await;
    assert!(is_unreachable(fetch().await));
    let store = Arc::new(FakeStore::default());
    store.register("web", "n1");
    world.put_rpc_server("dc2", "b", store, Arc::new(tribune_core::NoAccessControl));
    for _ in 0..20 {
        assert_eq!(fetch().await, Ok(1));
    }
    assert!(world.sent().iter().filter(|sent| sent.to == "a").count() > 1, "the empty server was tried too");
}

#[tokio::test(start_paused = true)]
async fn slice_cache_is_bounded_and_evicts_idle_entries() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    let config = CatalogCacheConfig { entries_max: 10, idle_max: secs(60), ..CatalogCacheConfig::default() };
    let slices = forwarder.catalog_cache(config);
    for at in 0..50 {
        let topic = Topic::Service(FoldedName::new(&format!("s{at}")));
        let catalog = slices.catalog(dc("dc2"));
        catalog.read(&topic, ReadConsistency::Stale, &Authority::anonymous()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(slices.size().0, 10);

    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(world.open(), 10, "an evicted slice is no longer watched");
    tokio::time::sleep(secs(120)).await;
    assert_eq!(slices.size(), (0, 0));

    let before = world.sent().len();
    tokio::time::sleep(secs(600)).await;
    assert_eq!(world.sent().len(), before);
}

#[tokio::test(start_paused = true)]
async fn servers_pass_no_slice_call_on_to_another_datacenter() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    let rpc = RpcService::new(
        Arc::new(tribune_core::NoAccessControl),
        dc("dc1"),
        Arc::new(FakeStore::default()),
        Some(forwarder.datacenter_transport()),
    );

    world.put("dc1-agents", "server", move |request: Request<Bytes>| {
        let rpc = rpc.clone();
        async move { rpc.handle_call(request.map(Full::new)).await }
    });

    let agent = tribune_core::NodeName::new("agent-1").unwrap();
    let transport = world.transport("dc1");
    let discovery = world.discovery("dc1-agents");
    let uplink = tribune_rpc::Uplink::new(dc("dc1-agents"), agent, transport, discovery, Default::default());
    assert!(count(&uplink.catalog_cache()).await.is_err());
    assert!(world.sent().iter().all(|sent| sent.to != "a"));
}

#[tokio::test(start_paused = true)]
async fn malformed_slice_is_rejected() {
    type MakeBody = fn() -> tribune_net::RemoteBody;
    let bad: [(&str, MakeBody); 4] = [
        ("garbage", || tribune_net::remote_body(Full::new(Bytes::from_static(b"\xc1\xff\x00")))),
        ("half", || {
            let half = http_body::Frame::data(Bytes::from_static(b"\x81\xa2Ok"));
            let chunks = [Ok(half), Err(tribune_net::BodyError::new("gone"))];
            tribune_net::remote_body(http_body_util::StreamBody::new(futures::stream::iter(chunks)))
        }),
        ("endless", || {
            let silence = futures::stream::pending::<Result<http_body::Frame<Bytes>, tribune_net::BodyError>>();
            tribune_net::remote_body(http_body_util::StreamBody::new(silence))
        }),
        ("too long", || tribune_net::remote_body(Full::new(Bytes::from(vec![0; 33 << 20])))),
    ];

    for (description, body) in bad {
        let world = World::default();
        world.put("dc2", "a", move |_: Request<Bytes>| async move { http::Response::new(body()) });
        let slices = world.forwarder("dc1").catalog_cache(CatalogCacheConfig::default());
        let started = tokio::time::Instant::now();
        assert!(is_unreachable(count(&slices).await), "{description}");
        assert!(started.elapsed() <= secs(3), "{description}");
        assert_eq!(slices.size(), (0, 0), "{description}");
    }
}

/// The service is large enough for the server to share its encoded slice between callers.
#[tokio::test(start_paused = true)]
async fn a_provisional_slice_is_not_taken_for_the_log_at_the_same_index() {
    let (_world, store, forwarder) = world();
    (0..1000).for_each(|node| store.register("web", &format!("n{node}")));
    let provisional = store.diverge("web");
    let slices = forwarder.catalog_cache(CatalogCacheConfig::default());
    assert_eq!(count(&slices).await, Ok(1001));
    let logged = peek(&slices).unwrap();

    store.replace(provisional);
    tokio::time::sleep(secs(40)).await;
    let slice = peek(&slices).unwrap();
    assert!(slice.view(&Authority::Unrestricted).node("provisional").is_some());
    assert_ne!(slice.cache_version(slice.index_of(&web())), logged.cache_version(logged.index_of(&web())));
}
