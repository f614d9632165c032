//! A client agent holds requests while its servers do not respond, unless it has a fallback or they are gone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use tribune_core::{Authority, Catalog, NoAccessControl, NodeName, ReadConsistency, Topic};
use tribune_net::CONTACT_TIMEOUT;
use tribune_rpc::{ForwardingConfig, Uplink};
use tribune_rpc_server::RpcService;

use crate::world::{FakeStore, Link, World, dc, get, ok_response, read};

const UP: Link = Link::Up(Duration::from_millis(1));
const HOLD: Duration = Duration::from_secs(7);

fn agent_of(servers: usize) -> (World, Uplink) {
    let world = World::default();
    let state = Arc::new(FakeStore::default());
    for number in 0..servers {
        let rpc = RpcService::new(Arc::new(NoAccessControl), dc("dc1"), state.clone(), None);
        world.put("dc1", &number.to_string(), move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move {
                if request.uri().path().starts_with("/rpc/") {
                    return rpc.handle_call(request.map(Full::new)).await;
                }
                if request.uri().path() == "/v1/kv/blocks" {
                    sleep(Duration::from_secs(60)).await;
                }
                ok_response("done")
            }
        });
    }

    let node = NodeName::new("agent").unwrap();
    let uplink =
        Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    (world, uplink)
}

fn put() -> Request<Full<Bytes>> {
    Request::put("/v1/kv/written").body(Full::default()).unwrap()
}

async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let started = Instant::now();
    (work.await, started.elapsed())
}

async fn status(uplink: &Uplink, request: Request<Full<Bytes>>) -> u16 {
    uplink.handle(request).await.status().as_u16()
}

/// Whether the lookup behind an uncached DNS question succeeds.
async fn looks_up(uplink: &Uplink) -> bool {
    uplink.catalog().read(&Topic::Nodes, ReadConsistency::Stale, &Authority::unrestricted()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn requests_outlast_an_outage_shorter_than_the_hold_timeout() {
    for (servers, link) in [(1, Link::Cut), (3, Link::Cut), (1, Link::Closed), (3, Link::Closed)] {
        let (world, uplink) = agent_of(servers);
        world.link("dc1", link);
        let heal = async {
            sleep(HOLD - Duration::from_millis(500)).await;
            world.link("dc1", UP);
        };
        let wait = get("/v1/session/list?index=7&wait=60s");
        let statuses =
            tokio::join!(status(&uplink, get("/v1/session/list")), status(&uplink, wait), status(&uplink, put()), heal);
        assert_eq!(statuses, (200, 200, 200, ()), "{servers} {link:?}");
        assert_eq!(world.sent().iter().filter(|sent| sent.uri == "/v1/kv/written").count(), 1);
    }
}

/// Their hold counts from the start of the outage, so it includes the time that it takes to notice the end.
#[tokio::test(start_paused = true)]
async fn the_requests_of_a_lock_holder_are_held_only_at_the_start_of_an_outage() {
    let renewal = || Request::put("/v1/session/renew/id").body(Full::default()).unwrap();
    for (servers, link) in [(1, Link::Cut), (3, Link::Cut), (1, Link::Closed), (3, Link::Closed)] {
        let (world, uplink) = agent_of(servers);
        world.link("dc1", link);
        let heal = async {
            sleep(HOLD - CONTACT_TIMEOUT - Duration::from_millis(500)).await;
            world.link("dc1", UP);
        };
        let wait = get("/v1/kv/a?index=7&wait=60s");
        let statuses =
            tokio::join!(status(&uplink, get("/v1/kv/a")), status(&uplink, wait), status(&uplink, renewal()), heal);
        assert_eq!(statuses, (200, 200, 200, ()), "{servers} {link:?}");

        world.link("dc1", link);
        let (status_of_first, elapsed) = timed(status(&uplink, get("/v1/session/list"))).await;
        assert!(status_of_first == 500 && elapsed >= HOLD, "{servers} {link:?}: {status_of_first} after {elapsed:?}");
        for request in [get("/v1/kv/a"), renewal()] {
            let (status, elapsed) = timed(status(&uplink, request)).await;
            assert!(status == 500 && elapsed <= CONTACT_TIMEOUT, "{servers} {link:?}: {status} after {elapsed:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_is_held_in_every_outage() {
    let (world, uplink) = agent_of(1);
    let outages = async {
        world.link("dc1", Link::Cut);
        sleep(Duration::from_secs(3)).await;
        // The query is sent on a connection that breaks a minute later.
        world.link("dc1", Link::OneWay);
        sleep(Duration::from_secs(20)).await;
        world.link("dc1", UP);
    };
    assert_eq!(tokio::join!(status(&uplink, get("/v1/kv/blocks?index=7&wait=5m")), outages).0, 200);
}

#[tokio::test(start_paused = true)]
async fn each_request_of_a_long_outage_fails_after_the_hold_timeout() {
    let (world, uplink) = agent_of(3);
    world.link("dc1", Link::Cut);
    for request in [put(), get("/v1/session/list"), put()] {
        let ((status, _, body), elapsed) = timed(async { read(uplink.handle(request).await).await }).await;
        assert_eq!((status, body.as_str(), elapsed.as_secs()), (500, "No known Consul servers", HOLD.as_secs()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_response_was_lost_is_not_sent_again() {
    let (world, uplink) = agent_of(3);
    world.link("dc1", Link::OneWay);
    assert_eq!((status(&uplink, put()).await, world.sent().len()), (500, 1));
}

#[tokio::test(start_paused = true)]
async fn a_read_with_a_current_fallback_is_not_held() {
    let (world, uplink) = agent_of(3);
    let uris = ["/v1/health/service/web", "/v1/health/service/web?stale", "/v1/health/service/web?cached"];
    for uri in uris {
        assert_eq!(status(&uplink, get(uri)).await, 200);
    }
    // The responses are still current at the next read, but would not be by the time that it fails.
    sleep(Duration::from_millis(1500)).await;
    world.link("dc1", Link::Cut);
    for uri in uris {
        assert!(timed(status(&uplink, get(uri))).await.1 < Duration::from_secs(1), "{uri}");
    }
    sleep(Duration::from_secs(20)).await;
    for uri in uris {
        let (status, elapsed) = timed(status(&uplink, get(uri))).await;
        assert!(status == 200 && elapsed < Duration::from_secs(1), "{uri}: {status} after {elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dns_lookup_outlasts_a_pause() {
    let (world, uplink) = agent_of(3);
    world.link("dc1", Link::Cut);
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        world.link("dc1", UP);
    };
    assert!(tokio::join!(looks_up(&uplink), heal).0);
}

#[tokio::test(start_paused = true)]
async fn a_dns_lookup_fails_at_once_when_the_servers_are_gone() {
    let (world, uplink) = agent_of(3);
    world.link("dc1", Link::Closed);
    assert_eq!(timed(looks_up(&uplink)).await, (false, Duration::ZERO));
    world.link("dc1", Link::Cut);
    assert_eq!(status(&uplink, put()).await, 500);
    assert_eq!(timed(looks_up(&uplink)).await, (false, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_follows_rolling_restarts() {
    let (world, uplink) = agent_of(0);
    // Each server drops the query after this time, so the query outlives several hold timeouts.
    let lifetime = 2 * HOLD;
    let start = |name: &'static str| {
        world.put_echo("dc1", name, lifetime);
        world.link(name, Link::OneWay);
    };
    start("first");
    let restarts = async {
        sleep(lifetime / 2).await;
        for (old, new) in [("first", "second"), ("second", "third"), ("third", "last")] {
            world.link(old, Link::Closed);
            start(new);
            world.link("last", UP);
            sleep(lifetime).await;
        }
    };
    let (response, ()) = tokio::join!(uplink.handle(get("/v1/kv/a?index=7&wait=5m")), restarts);
    let (status, _, body) = read(response).await;
    assert!(status == 200 && body.starts_with("last "), "{status} {body}");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_cannot_be_held_gets_retry_after() {
    let (world, uplink) = agent_of(1);
    world.link("dc1", Link::Closed);
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..=16_384 {
        let uplink = uplink.clone();
        requests.spawn(async move { uplink.handle(put()).await });
    }
    let first = requests.join_next().await.unwrap().unwrap();
    assert_eq!(first.status(), 503);
    assert_eq!(first.headers()["retry-after"], "1");
}
