//! Tests for routing between datacenters: dead links, slow links, relays, and requests that must not be retried.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use tokio::time::Instant;
use tribune_core::NoAccessControl;
use tribune_federation::DcLayer;
use tribune_net::{BodyError, remote_body};

use crate::world::{Link, World, dc, fetch, get, ok_response, read};

const NOW: Duration = Duration::ZERO;
const UNREACHABLE: &str = "Remote DC has no server currently reachable";

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn put(uri: &str) -> Request<Full<Bytes>> {
    Request::put(uri).body(Full::new(Bytes::from_static(b"value"))).unwrap()
}

#[tokio::test(start_paused = true)]
async fn forwarding_preserves_uri_and_token() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let layer = DcLayer::new(dc("dc1"), Some(world.forwarder("dc1")), Arc::new(NoAccessControl));
    let mut request = get("/v1/kv/a%2fb?dc=DC2&raw");
    for (name, value) in [("x-consul-token", "secret"), ("connection", "close"), ("x-tribune-via", "dc7")] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }

    let response = layer.handle(request.map(Body::new)).await;
    let (status, headers, body) = read(response).await;
    assert_eq!((status, body.as_str()), (200, "a /v1/kv/a%2fb?dc=DC2&raw"));
    assert!(headers.keys().all(|name| !name.as_str().starts_with("x-tribune")));

    let sent = world.sent();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].headers["x-consul-token"], "secret");
    assert_eq!(sent[0].headers["x-tribune-via"], "dc1");
    assert!(!sent[0].headers.contains_key("connection"));
}

#[tokio::test(start_paused = true)]
async fn the_long_form_of_dc_is_forwarded_in_the_short_form() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let layer = DcLayer::new(dc("dc1"), Some(world.forwarder("dc1")), Arc::new(NoAccessControl));
    let (_, _, body) = read(layer.handle(get("/v1/kv/a?datacenter=dc2&raw").map(Body::new)).await).await;
    assert_eq!(body, "a /v1/kv/a?raw&dc=dc2");
}

#[tokio::test(start_paused = true)]
async fn request_without_route_is_not_sent() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    world.topology("dc1").set_relays("dc2", &[]);
    let (status, _, body) = fetch(&world.forwarder("dc1"), "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str(), world.sent().len()), (500, UNREACHABLE, 0));
}

#[tokio::test(start_paused = true)]
async fn a_stall_of_two_seconds_fails_no_request() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let forwarder = world.forwarder("dc1");
    assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 200);
    world.link("dc2", Link::Up(ms(2000)));
    for request in [get("/v1/kv/a"), put("/v1/kv/a"), get("/v1/kv/a?index=5&wait=60s")] {
        assert_eq!(forwarder.handle(&dc("dc2"), request).await.status(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_datacenter_fails_immediately() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let started = Instant::now();
    let (status, _, body) = fetch(&world.forwarder("dc1"), "dc9", "/v1/catalog/nodes").await;
    assert_eq!((status, body.as_str()), (500, "No path to datacenter"));
    assert!(started.elapsed() < ms(10));
}

#[tokio::test(start_paused = true)]
async fn unreachable_datacenter_times_out_fails_fast_and_recovers() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    world.put_echo("dc2", "b", NOW);
    let forwarder = world.forwarder("dc1");
    world.link("dc2", Link::Cut);
    for (method, limit) in [("GET", ms(3500)), ("GET", ms(5)), ("PUT", ms(5)), ("WAIT", ms(5))] {
        let started = Instant::now();
        let request = match method {
            "PUT" => put("/v1/kv/a"),
            "WAIT" => get("/v1/kv/a?index=5&wait=60s"),
            _ => get("/v1/kv/a"),
        };
        let (status, _, body) = read(forwarder.handle(&dc("dc2"), request).await).await;
        assert_eq!((status, body.as_str()), (500, UNREACHABLE), "{method}");
        assert!(started.elapsed() <= limit, "{method} took {:?}", started.elapsed());
    }

    for _ in 0..200 {
        let started = Instant::now();
        assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 500);
        assert!(started.elapsed() <= ms(5), "no request has to find out again");
        tokio::time::sleep(ms(100)).await;
    }

    world.link("dc2", Link::Up(ms(1)));
    let healed = Instant::now();
    while fetch(&forwarder, "dc2", "/v1/kv/a").await.0 != 200 {
        tokio::time::sleep(ms(100)).await;
        assert!(healed.elapsed() < ms(5000));
    }
}

#[tokio::test(start_paused = true)]
async fn writes_and_blocking_queries_detect_dead_link() {
    for request in [put("/v1/kv/a"), get("/v1/kv/a?index=5&wait=60s")] {
        let world = World::default();
        world.put_echo("dc2", "a", NOW);
        world.link("dc2", Link::Cut);
        let started = Instant::now();
        let (status, _, body) = read(world.forwarder("dc1").handle(&dc("dc2"), request).await).await;
        assert_eq!((status, body.as_str()), (500, UNREACHABLE));
        assert!(started.elapsed() <= ms(3500), "{:?}", started.elapsed());
        assert!(world.sent().is_empty(), "it was certainly not sent");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_moves_to_a_server_that_started_after_it() {
    let world = World::default();
    world.put_echo("dc2", "old", ms(5000));
    world.link("old", Link::OneWay);
    let forwarder = world.forwarder("dc1");
    let restart = async {
        tokio::time::sleep(ms(4000)).await;
        world.put_echo("dc2", "new", NOW);
    };
    let ((status, _, body), ()) = tokio::join!(fetch(&forwarder, "dc2", "/v1/kv/a?index=5&wait=60s"), restart);
    assert!(status == 200 && body.starts_with("new "), "{status} {body}");
}

#[tokio::test(start_paused = true)]
async fn slow_gateway_triggers_hedged_request() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    world.put_echo("dc2", "b", NOW);
    let forwarder = world.forwarder("dc1");
    world.link("a", Link::Cut);
    for _ in 0..20 {
        let started = Instant::now();
        let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/a").await;
        assert_eq!(status, 200);
        assert!(body.starts_with("b "), "{body}");
        assert!(started.elapsed() < ms(300), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_response_does_not_fail_link() {
    let world = World::default();
    world.put_echo("dc2", "a", ms(4000));
    let (status, _, body) = fetch(&world.forwarder("dc1"), "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (200, "a /v1/kv/a?dc=dc2"));
    assert_eq!(world.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn local_process_pause_does_not_eject_gateway() {
    for uri in ["/v1/kv/a", "/v1/kv/a?index=5&wait=60s", "a write"] {
        let world = World::default();
        world.put("dc2", "a", |_| async {
            tokio::time::sleep(ms(50)).await;
            ok_response("awake")
        });

        let forwarder = world.forwarder("dc1");
        let pending = {
            let forwarder = forwarder.clone();
            let request = if uri == "a write" { put("/v1/kv/a") } else { get(uri) };
            tokio::spawn(async move { read(forwarder.handle(&dc("dc2"), request).await).await })
        };

        while world.open() == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(ms(5000)).await;

        let (status, _, body) = pending.await.unwrap();
        assert_eq!((status, body.as_str()), (200, "awake"), "{uri}");
        assert!(forwarder.gateway_statuses(&dc("dc2"))[0].is_available, "{uri}");
    }
}

#[tokio::test(start_paused = true)]
async fn high_latency_causes_no_ejection_or_hedging() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    world.put_echo("dc2", "b", NOW);
    world.link("dc2", Link::Up(ms(500)));

    let forwarder = world.forwarder("dc1");
    for at in 0..20 {
        assert_eq!(fetch(&forwarder, "dc2", &format!("/v1/kv/{at}")).await.0, 200);
    }

    let sent = world.sent().len();
    assert!(sent <= 22, "{sent}");
    let links = forwarder.gateway_statuses(&dc("dc2"));
    assert!(links[0].is_available && (ms(400)..ms(600)).contains(&links[0].round_trip.unwrap()));

    world.link("dc2", Link::Cut);
    let started = Instant::now();
    assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 500);
    assert!(started.elapsed() <= ms(6000), "{:?}", started.elapsed());
    assert!(!forwarder.gateway_statuses(&dc("dc2"))[0].is_available);
}

#[tokio::test(start_paused = true)]
async fn nearest_gateway_receives_most_requests() {
    let world = World::default();
    world.put_echo("dc2", "far", NOW);
    world.put_echo("dc2", "near", NOW);
    world.link("far", Link::Up(ms(80)));
    let forwarder = world.forwarder("dc1");
    for at in 0..100 {
        fetch(&forwarder, "dc2", &format!("/v1/kv/{at}")).await;
    }
    let near = world.sent().iter().filter(|sent| sent.to == "near").count();
    assert!(near > 90, "{near}");
}

#[tokio::test(start_paused = true)]
async fn write_with_unknown_outcome_is_not_retried() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    world.put_echo("dc2", "b", NOW);
    world.link("dc2", Link::OneWay);
    let (status, _, body) = read(world.forwarder("dc1").handle(&dc("dc2"), put("/v1/kv/a")).await).await;
    assert_eq!(status, 500);
    assert!(body.contains("the outcome is unknown"), "{body}");
    assert_eq!(world.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn one_lost_response_does_not_eject_only_gateway() {
    let requests = || [get("/v1/kv/a"), put("/v1/kv/a"), get("/v1/kv/a?index=5&wait=60s")];
    for lost in requests() {
        for next in requests() {
            let world = World::default();
            world.put_echo("dc2", "a", NOW);
            let forwarder = world.forwarder("dc1");
            world.link("dc2", Link::OneWay);
            let description = format!("{} {}, then {} {}", lost.method(), lost.uri(), next.method(), next.uri());
            let lost = Request::builder().method(lost.method()).uri(lost.uri()).body(Full::default()).unwrap();
            assert_eq!(read(forwarder.handle(&dc("dc2"), lost).await).await.0, 500, "{description}");
            world.link("dc2", Link::Up(ms(1)));
            let (status, _, body) = read(forwarder.handle(&dc("dc2"), next).await).await;
            assert_eq!(status, 200, "{description}: {body}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_lost_responses_eject_gateway() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let forwarder = world.forwarder("dc1");
    world.link("dc2", Link::OneWay);
    let sent = async |expected: usize| {
        assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 500);
        assert_eq!(world.sent().iter().filter(|sent| sent.uri.starts_with("/v1")).count(), expected);
    };
    sent(1).await;
    sent(2).await;
    sent(2).await;
}

#[tokio::test(start_paused = true)]
async fn unsent_write_is_retried_on_next_gateway() {
    for _ in 0..8 {
        let world = World::default();
        world.put_echo("dc2", "a", NOW);
        world.put_echo("dc2", "b", NOW);
        world.link("a", Link::Closed);
        let (status, _, body) = read(world.forwarder("dc1").handle(&dc("dc2"), put("/v1/kv/a")).await).await;
        assert_eq!((status, body.as_str()), (200, "b /v1/kv/a?dc=dc2"));
        assert_eq!(world.sent().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn identical_blocking_queries_are_coalesced() {
    let world = World::default();
    world.put_echo("dc2", "a", ms(60_000));
    let forwarder = world.forwarder("dc1");
    let started = Instant::now();
    let uri = "/v1/health/service/web?index=7&wait=60s";
    let all = futures::future::join_all((0..50).map(|_| fetch(&forwarder, "dc2", uri))).await;
    assert!(all.iter().all(|(status, ..)| *status == 200));
    assert!(started.elapsed() >= ms(60_000));
    assert_eq!(world.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_identical_reads_send_one_request() {
    for uri in ["/v1/health/service/web", "/v1/health/service/web?stale", "/v1/health/service/web?cached"] {
        let world = World::default();
        world.put_echo("dc2", "a", ms(50));
        let forwarder = world.forwarder("dc1");
        let tasks = (0..1000).map(|_| {
            let forwarder = forwarder.clone();
            tokio::spawn(async move { fetch(&forwarder, "dc2", uri).await.0 })
        });
        for status in futures::future::join_all(tasks).await {
            assert_eq!(status.unwrap(), 200);
        }
        assert_eq!(world.sent().len(), 1, "{uri}");
    }
}

/// Maximum number of attempts at a storm, because the machine may stall.
const STORMS: usize = 10;

/// Sends 5,000 identical requests at once. Returns the number sent on the wire (`None` if any failed) and the total
/// time.
async fn storm(uri: &'static str) -> (Option<usize>, Duration) {
    let world = World::default();
    world.put_echo("dc2", "a", ms(50));
    let forwarder = world.forwarder("dc1");
    let started = Instant::now();
    let tasks: Vec<_> = (0..5000)
        .map(|_| {
            let forwarder = forwarder.clone();
            tokio::spawn(async move { fetch(&forwarder, "dc2", uri).await.0 })
        })
        .collect();
    let responses = futures::future::join_all(tasks).await;
    let all_succeeded = responses.into_iter().all(|status| status.unwrap() == 200);
    (all_succeeded.then(|| world.sent().len()), started.elapsed())
}

/// The multi-threaded variant, in which requests do not arrive at exactly the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn burst_of_identical_reads_sends_few_requests() {
    for uri in ["/v1/health/service/web", "/v1/health/service/web?cached"] {
        let mut storms = 1;
        let (sent, elapsed) = loop {
            match storm(uri).await {
                (Some(sent), elapsed) => break (sent, elapsed),
                // Only a stall of the test machine this long can cause a false ejection.
                (None, elapsed) => {
                    assert!(elapsed >= ms(900) && storms < STORMS, "{uri}: not all succeeded in {elapsed:?}")
                }
            }
            storms += 1;
        };
        // Each response takes 50 ms. At most 20 calls overlap, and further requests share the next one.
        let limit = if uri.ends_with("cached") { 1 } else { 20 * (1 + elapsed.as_millis() / 50) };
        assert!(sent as u128 <= limit, "{uri}: {sent} in {elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn distinct_requests_are_not_coalesced() {
    let world = World::default();
    world.put_echo("dc2", "a", ms(50));
    let forwarder = world.forwarder("dc1");
    let with = |name: &'static str, value: &'static str| {
        let mut request = get("/v1/kv/a");
        request.headers_mut().insert(name, value.parse().unwrap());
        request
    };

    let requests = vec![
        get("/v1/kv/a"),
        get("/v1/kv/a?raw"),
        get("/v1/kv/a?token=t"),
        with("x-consul-token", "u"),
        with("accept-encoding", "gzip"),
        get("/v1/kv/b"),
        Request::head("/v1/kv/a").body(Full::default()).unwrap(),
        // Duplicates of earlier requests: parameter order and an explicit `dc` do not matter.
        get("/v1/kv/a?dc=dc2&raw"),
        with("x-consul-token", "t"),
    ];

    let to = dc("dc2");
    futures::future::join_all(requests.into_iter().map(|request| forwarder.handle(&to, request))).await;
    assert_eq!(world.sent().len(), 7);
}

/// The first response is interrupted and the next one is complete.
fn put_breaking(world: &World) {
    let first = std::sync::atomic::AtomicBool::new(true);
    world.put("dc2", "a", move |request: Request<Bytes>| {
        let breaks = request.uri().path() != "/rpc/ping" && first.swap(false, std::sync::atomic::Ordering::Relaxed);
        async move {
            if !breaks {
                return ok_response("whole");
            }
            let half = Ok(Frame::data(Bytes::from_static(b"ha")));
            let end = Err(BodyError::new("the gateway died"));
            Response::new(remote_body(StreamBody::new(futures::stream::iter([half, end]))))
        }
    });
}

#[tokio::test(start_paused = true)]
async fn interrupted_response_retries_reads_but_not_writes() {
    let world = World::default();
    put_breaking(&world);
    let (status, _, body) = fetch(&world.forwarder("dc1"), "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (200, "whole"), "a read is retried");

    let world = World::default();
    put_breaking(&world);
    let response = world.forwarder("dc1").handle(&dc("dc2"), put("/v1/kv/a")).await;
    assert!(response.into_body().collect().await.is_err(), "a write fails instead of returning a partial body");
    assert_eq!(world.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn large_responses_stream_and_stalled_ones_time_out() {
    let world = World::default();
    world.put("dc2", "a", |request: Request<Bytes>| async move {
        let chunk = Bytes::from(vec![b'x'; 1 << 20]);
        let count = if request.uri().path().ends_with("long") { 20 } else { 1 };
        let chunks = futures::stream::repeat(chunk).take(count).map(|chunk| Ok::<_, BodyError>(Frame::data(chunk)));
        let silence = futures::stream::pending();
        let chunks = match count {
            1 => chunks.chain(silence).boxed(),
            _ => chunks.boxed(),
        };
        Response::new(remote_body(StreamBody::new(chunks)))
    });

    let forwarder = world.forwarder("dc1");
    let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/long").await;
    assert_eq!((status, body.len()), (200, 20 << 20));
    let started = Instant::now();
    let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/endless").await;
    assert_eq!(status, 500);
    assert!(body.contains("was interrupted"), "{body}");
    assert!(started.elapsed() <= Duration::from_secs(61));
    let streamed = forwarder.handle(&dc("dc2"), get("/v1/snapshot?endless")).await;
    assert!(streamed.into_body().collect().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn snapshot_requests_have_long_timeout_and_no_hedging() {
    let world = World::default();
    world.put_echo("dc2", "a", ms(120_000));
    world.put_echo("dc2", "b", ms(120_000));
    let forwarder = world.forwarder("dc1");
    let save = forwarder.handle(&dc("dc2"), get("/v1/snapshot")).await;
    assert_eq!(save.status(), 200);
    assert_eq!(world.sent().len(), 1);
    let archive = Full::new(Bytes::from(vec![0; 20 << 20]));
    let restore = Request::put("/v1/snapshot").body(archive).unwrap();
    assert_eq!(forwarder.handle(&dc("dc2"), restore).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn oversized_request_is_rejected_before_sending() {
    let world = World::default();
    world.put_echo("dc2", "a", NOW);
    let forwarder = world.forwarder("dc1");
    let large = Request::put("/v1/kv/a").body(Full::new(Bytes::from(vec![0; (8 << 20) + 1]))).unwrap();
    let (status, _, body) = read(forwarder.handle(&dc("dc2"), large).await).await;
    assert_eq!(status, 413, "{body}");
    let mut many = get("/v1/kv/a");
    for at in 0..101 {
        let name: http::HeaderName = format!("x-{at}").parse().unwrap();
        many.headers_mut().insert(name, "v".parse().unwrap());
    }
    assert_eq!(read(forwarder.handle(&dc("dc2"), many).await).await.0, 431);
    assert!(world.sent().is_empty());
}

#[tokio::test(start_paused = true)]
async fn read_with_body_is_hedged() {
    let world = World::default();
    for name in ["a", "b"] {
        world.put("dc2", name, move |request: Request<Bytes>| async move {
            ok_response(&format!("{name} {}", String::from_utf8_lossy(request.body())))
        });
    }

    let forwarder = world.forwarder("dc1");
    world.link("a", Link::Cut);
    for payload in ["one", "two", "three", "four"] {
        let started = Instant::now();
        let request = Request::get("/v1/catalog/nodes").body(Full::new(Bytes::from(payload)));
        let (status, _, body) = read(forwarder.handle(&dc("dc2"), request.unwrap()).await).await;
        assert_eq!((status, body), (200, format!("b {payload}")));
        assert!(started.elapsed() < ms(300), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn prepared_queries_are_coalesced_per_client_address() {
    for (uri, expected) in [
        ("/v1/query/web/execute", 2),
        ("/v1/query/web/execute?cached&near=_ip", 2),
        ("/v1/%71uery/web/execute", 2),
        ("/v1/health/service/web", 1),
    ] {
        let world = World::default();
        world.put("dc2", "a", |request: Request<Bytes>| async move {
            tokio::time::sleep(ms(50)).await;
            ok_response(request.headers()["x-forwarded-for"].to_str().unwrap())
        });

        let forwarder = world.forwarder("dc1");
        let fetch_from = |from: &'static str| {
            let mut request = get(uri);
            request.headers_mut().insert("x-forwarded-for", from.parse().unwrap());
            let forwarder = &forwarder;
            async move { read(forwarder.handle(&dc("dc2"), request).await).await.2 }
        };

        let clients = ["10.0.0.1", "10.0.0.2", "10.0.0.1"];
        let responses = futures::future::join_all(clients.map(fetch_from)).await;
        assert_eq!(world.sent().len(), expected, "{uri}");
        if expected > 1 {
            assert_eq!(responses, clients, "{uri}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_cannot_send_an_index_that_a_double_cannot_hold() {
    let world = World::default();
    world.put("dc2", "a", |_: Request<Bytes>| async {
        let mut response = ok_response("");
        response.headers_mut().insert("x-consul-index", u64::MAX.into());
        response
    });
    let (_, headers, _) = fetch(&world.forwarder("dc1"), "dc2", "/v1/kv/a").await;
    assert_eq!(headers["x-consul-index"], "9007199254740991");
}
