//! Tests for the response cache: hits, ages, freshness, and stale responses while a link is down.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::{Authority, Catalog, FoldedName, Index, NodeName, Topic};
use tribune_federation::Forwarder;
use tribune_net::RemoteBody;
use tribune_rpc::ForwardingConfig;

use crate::world::{FakeStore, Link, World, dc, fetch, get, ok_response, read};

const CACHED: &str = "/v1/health/service/web?cached";

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Adds a dc2 server that returns a service's instance count and supports blocking queries.
fn put_counting(world: &World, name: &'static str, store: Arc<FakeStore>) {
    world.put("dc2", name, move |request: Request<Bytes>| {
        let store = store.clone();
        async move { count(&store, &request).await }
    });
}

async fn count(store: &FakeStore, request: &Request<Bytes>) -> Response<RemoteBody> {
    if request.uri().path() == "/rpc/ping" {
        return ok_response("");
    }
    let query = tribune_api::QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap();
    let service = request.uri().path().rsplit('/').next().unwrap();
    let topic = Topic::Service(FoldedName::new(service));
    let authority = Authority::anonymous();
    let mut state = store.newest();
    if let Some(index) = query.get_non_empty("index") {
        let wait = query.parse_wait(Default::default()).unwrap();
        let index = Index(index.parse().unwrap());
        state = store.wait_for_change(&topic, index, wait, &authority).await.unwrap();
    }

    let mut response = ok_response(&state.view(&authority).instances(service).count().to_string());
    response.headers_mut().insert("x-consul-index", state.index_of(&topic).0.max(1).into());
    response
}

fn world() -> (World, Arc<FakeStore>, Forwarder) {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    put_counting(&world, "a", store.clone());
    let forwarder = world.forwarder("dc1");
    (world, store, forwarder)
}

fn seen(headers: &HeaderMap) -> (&str, Option<u64>) {
    let age = headers.get("age").map(|age| age.to_str().unwrap().parse().unwrap());
    (headers["x-cache"].to_str().unwrap(), age)
}

async fn fetch_with(forwarder: &Forwarder, control: &str) -> (u16, HeaderMap, String) {
    let mut request = get(CACHED);
    request.headers_mut().insert("cache-control", control.parse().unwrap());
    read(forwarder.handle(&dc("dc2"), request).await).await
}

#[tokio::test(start_paused = true)]
async fn one_blocking_query_refreshes_cached_response() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    let (status, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((status, body.as_str(), seen(&headers)), (200, "1", ("MISS", None)));

    for _ in 0..100 {
        let (_, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
        assert_eq!((body.as_str(), seen(&headers)), ("1", ("HIT", Some(0))));
        tokio::time::sleep(secs(1)).await;
    }
    assert_eq!(headers["x-consul-index"], "1");

    let sent = world.sent().len();
    assert!(sent <= 6, "{sent} requests in 100 seconds");
    store.register("web", "n2");
    tokio::time::sleep(Duration::from_millis(100)).await;

    let (_, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((body.as_str(), seen(&headers)), ("2", ("HIT", Some(0))));
    assert_eq!(headers["x-consul-index"], "2");
    let (_, headers, body) = fetch_with(&forwarder, "must-revalidate").await;
    assert_eq!((body.as_str(), seen(&headers)), ("2", ("HIT", Some(0))), "a fresh entry is confirmed");
}

#[tokio::test(start_paused = true)]
async fn partition_serves_stale_response_if_client_allows() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    fetch(&forwarder, "dc2", CACHED).await;
    tokio::time::sleep(secs(5)).await;
    world.link("dc2", Link::Cut);
    tokio::time::sleep(secs(60)).await;

    let (status, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((status, body.as_str()), (200, "1"));
    let (hit, age) = seen(&headers);
    assert!(hit == "HIT" && (58..=62).contains(&age.unwrap()), "{age:?}");
    assert_eq!(headers["x-consul-knownleader"], "false");

    for (control, expected) in [
        ("max-age=5", 500),
        ("must-revalidate", 500),
        ("max-age=5, stale-if-error=30", 500),
        ("max-age=5, stale-if-error=300", 200),
        ("max-age=100", 200),
        ("stale-if-error=10", 500),
    ] {
        assert_eq!(fetch_with(&forwarder, control).await.0, expected, "{control}");
    }
    assert_eq!(fetch(&forwarder, "dc2", "/v1/health/service/web").await.0, 500, "an uncached read fails");
    assert_eq!(fetch_with(&forwarder, "max-age=x").await.0, 400);

    tokio::time::sleep(secs(600)).await;
    let (status, _, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((status, body.as_str()), (500, "Remote DC has no server currently reachable"));
    store.register("web", "n2");
    world.link("dc2", Link::Up(Duration::from_millis(1)));
    tokio::time::sleep(secs(5)).await;
    let (_, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((body.as_str(), seen(&headers)), ("2", ("HIT", Some(0))));
}

#[tokio::test(start_paused = true)]
async fn idle_entry_is_no_longer_refreshed() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    put_counting(&world, "a", store.clone());
    let config = ForwardingConfig { idle_max: secs(60), ..ForwardingConfig::default() };
    let forwarder = world.forwarder_with("dc1", config);
    store.register("web", "n1");
    fetch(&forwarder, "dc2", CACHED).await;
    tokio::time::sleep(secs(200)).await;
    let before = world.sent().len();
    tokio::time::sleep(secs(2000)).await;
    assert_eq!(world.sent().len(), before);
    let (_, headers, _) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!(seen(&headers).0, "MISS");
}

#[tokio::test(start_paused = true)]
async fn refresh_resumes_when_idle_entry_is_read() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    put_counting(&world, "a", store.clone());
    let forwarder = world.forwarder_with("dc1", ForwardingConfig { idle_max: secs(60), ..ForwardingConfig::default() });
    let instances = async || fetch_with(&forwarder, "max-age=3600").await.2;
    store.register("web", "n1");
    assert_eq!([instances().await, instances().await, instances().await], ["1"; 3]);
    tokio::time::sleep(secs(200)).await;
    store.register("web", "n2");
    assert_eq!(instances().await, "1");
    tokio::time::sleep(secs(1)).await;
    assert_eq!(instances().await, "2");
}

#[tokio::test(start_paused = true)]
async fn disabled_cache_stores_no_responses() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    put_counting(&world, "a", store);
    let forwarder = world.forwarder("dc1");
    let settings = EntrySettings { use_cache: false, ..EntrySettings::default() };
    for _ in 0..3 {
        let (_, headers, _) = read(forwarder.handle(&dc("dc2"), entered_in("dc1", settings, CACHED)).await).await;
        assert!(!headers.contains_key("x-cache"));
    }
    assert_eq!(world.sent().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn blocking_and_consistent_queries_bypass_cache() {
    let (world, store, forwarder) = world();
    store.register("web", "n1");
    let (_, headers, _) = fetch(&forwarder, "dc2", "/v1/health/service/web?cached&index=1&wait=2s").await;
    assert!(!headers.contains_key("x-cache"));
    fetch(&forwarder, "dc2", "/v1/health/service/web?cached&consistent").await;
    let sent: Vec<String> = world.sent().into_iter().map(|sent| sent.uri).collect();
    assert_eq!(
        sent,
        ["/v1/health/service/web?cached&index=1&wait=2s&dc=dc2", "/v1/health/service/web?cached&consistent&dc=dc2"]
    );
}

#[tokio::test(start_paused = true)]
async fn errors_are_not_cached() {
    let world = World::default();
    world.put("dc2", "a", |_: Request<Bytes>| async {
        let mut response = ok_response("No cluster leader");
        *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
        response
    });
    let forwarder = world.forwarder("dc1");
    for _ in 0..2 {
        let (status, _, body) = fetch(&forwarder, "dc2", CACHED).await;
        assert_eq!((status, body.as_str()), (500, "No cluster leader"));
    }
    assert_eq!(world.sent().len(), 2);
    let put = Request::put("/v1/health/service/web?cached").body(Full::<Bytes>::default()).unwrap();
    assert_eq!(forwarder.handle(&dc("dc2"), put).await.status(), 500);
}

#[tokio::test(start_paused = true)]
async fn oversized_response_is_forwarded_and_stops_refresh() {
    let world = World::default();
    let is_long = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let grown = is_long.clone();
    world.put("dc2", "a", move |request: Request<Bytes>| {
        let is_long = is_long.load(std::sync::atomic::Ordering::Relaxed);
        async move {
            if request.uri().to_string().contains("index=") && !is_long {
                tokio::time::sleep(secs(30)).await;
            }
            let mut response = ok_response(&"x".repeat(if is_long { 9 << 20 } else { 1 }));
            response.headers_mut().insert("x-consul-index", 5.into());
            response
        }
    });

    let forwarder = world.forwarder("dc1");
    assert_eq!(fetch(&forwarder, "dc2", CACHED).await.2.len(), 1);
    grown.store(true, std::sync::atomic::Ordering::Relaxed);
    tokio::time::sleep(secs(60)).await;

    let before = world.sent().len();
    tokio::time::sleep(secs(60)).await;
    assert_eq!(world.sent().len(), before);
    let (_, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((body.len(), seen(&headers)), (9 << 20, ("MISS", None)));
}

/// The blocking query that refreshes an entry is lost with one gateway and hangs at the other, so heartbeats from there
/// do not prove that the entry is fresh.
#[tokio::test(start_paused = true)]
async fn entry_ages_when_refresh_fails() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    store.register("web", "n1");
    let pending = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    for name in ["a", "b"] {
        let store = store.clone();
        let pending = pending.clone();
        world.put("dc2", name, move |request: Request<Bytes>| {
            let store = store.clone();
            let pending = pending.clone();
            async move {
                if !request.uri().to_string().contains("index=") {
                    return count(&store, &request).await;
                }
                let is_first = pending.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
                tokio::time::sleep(if is_first { secs(5) } else { secs(3600) }).await;
                ok_response("lost on its way")
            }
        });
    }

    let forwarder = world.forwarder("dc1");
    assert_eq!(seen(&fetch(&forwarder, "dc2", CACHED).await.1), ("MISS", None));
    for name in ["a", "b"] {
        world.link(name, Link::OneWay);
    }

    tokio::time::sleep(secs(20)).await;
    store.register("web", "n2");
    let (_, headers, body) = fetch_with(&forwarder, "max-age=60").await;
    let (cache, age) = seen(&headers);
    assert_eq!((cache, body.as_str()), ("HIT", "1"));
    assert!(age.is_some_and(|age| (13..=20).contains(&age)), "{age:?}");
}

#[tokio::test(start_paused = true)]
async fn overloaded_gateway_does_not_invalidate_cache() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    let is_full = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let full = is_full.clone();
    let held = store.clone();
    world.put("dc2", "a", move |request: Request<Bytes>| {
        let store = held.clone();
        let is_full = is_full.clone();
        async move {
            if !is_full.load(std::sync::atomic::Ordering::Relaxed) {
                return count(&store, &request).await;
            }
            let mut response = ok_response("no place");
            *response.status_mut() = http::StatusCode::TOO_MANY_REQUESTS;
            response
        }
    });

    let forwarder = world.forwarder("dc1");
    store.register("web", "n1");
    fetch(&forwarder, "dc2", CACHED).await;
    tokio::time::sleep(secs(1)).await;
    full.store(true, std::sync::atomic::Ordering::Relaxed);

    // The pending blocking query completes, and the next one is rejected.
    store.register("web", "n2");
    tokio::time::sleep(secs(60)).await;
    let (status, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((status, body.as_str(), seen(&headers).0), (200, "2", "HIT"));
    assert_eq!(headers["x-consul-knownleader"], "false");
    assert_eq!(fetch_with(&forwarder, "max-age=5").await.0, 429, "older than max-age");
    assert_eq!(fetch_with(&forwarder, "max-age=5, stale-if-error=300").await.0, 200);

    full.store(false, std::sync::atomic::Ordering::Relaxed);
    store.register("web", "n3");
    tokio::time::sleep(secs(5)).await;
    let (status, headers, body) = fetch(&forwarder, "dc2", CACHED).await;
    assert_eq!((status, body.as_str(), seen(&headers)), (200, "3", ("HIT", Some(0))));
}

#[tokio::test(start_paused = true)]
async fn wan_addresses_are_requested_for_an_origin_that_translates() {
    let world = World::default();
    world.put_echo("dc2", "a", Duration::ZERO);
    let plain = EntrySettings::default();
    let forwarder = world.forwarder("dc1");
    let translating = EntrySettings { translates_addresses: true, ..plain };
    for (settings, uri, sent) in [
        (translating, "/v1/health/service/web?dc=dc2", "a /v1/health/service/web?dc=dc2&addresses=wan"),
        (translating, "/v1/kv/a?dc=dc2", "a /v1/kv/a?dc=dc2"),
        (plain, "/v1/health/service/web?dc=dc2", "a /v1/health/service/web?dc=dc2"),
    ] {
        assert_eq!(read(forwarder.handle(&dc("dc2"), entered_in("dc1", settings, uri)).await).await.2, sent);
    }

    // A client agent does so for other datacenters, not for its own.
    let agent = NodeName::new("agent-1").unwrap();
    let config = ForwardingConfig::default();
    let uplink = tribune_rpc::Uplink::new(dc("dc2"), agent, world.transport("dc2"), world.discovery("dc2"), config);
    for (uri, sent) in [
        ("/v1/catalog/nodes", "a /v1/catalog/nodes"),
        ("/v1/catalog/nodes?dc=DC2", "a /v1/catalog/nodes?dc=DC2"),
        ("/v1/catalog/nodes?dc=dc3", "a /v1/catalog/nodes?dc=dc3&addresses=wan"),
    ] {
        assert_eq!(read(uplink.handle(entered_in("dc2", translating, uri)).await).await.2, sent);
    }
}

#[tokio::test(start_paused = true)]
async fn only_origins_with_equal_settings_share_a_cached_response() {
    let (_world, _store, forwarder) = world();
    let plain = EntrySettings::default();
    let pretty = EntrySettings { is_pretty: true, ..plain };
    for (settings, expected) in [(plain, "MISS"), (plain, "HIT"), (plain, "HIT"), (pretty, "MISS"), (pretty, "HIT")] {
        let (_, headers, _) = read(forwarder.handle(&dc("dc2"), entered_in("dc1", settings, CACHED)).await).await;
        assert_eq!(headers["x-cache"], expected);
    }
}

/// A GET that entered at an agent with these settings.
fn entered_in(datacenter: &str, settings: EntrySettings, uri: &str) -> Request<Full<Bytes>> {
    let origin =
        OriginAgent { node: NodeName::new("agent-1").unwrap(), datacenter: dc(datacenter), settings, writer: None };
    Request::get(uri).extension(Arc::new(origin)).body(Full::default()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_list_of_invitations_is_never_cached() {
    let world = World::default();
    put_counting(&world, "a", Arc::default());
    let forwarder = world.forwarder("dc1");
    let uri = "/v1/tribune/invitations?cached";
    assert_eq!(fetch(&forwarder, "dc2", uri).await.0, 200);
    world.link("a", Link::Closed);
    assert_eq!(fetch(&forwarder, "dc2", uri).await.0, 500);
}
