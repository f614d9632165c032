//! A request waits for a slow peer until its deadline, and for a silent one only briefly.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::time::{Instant, sleep};
use tribune_core::NodeName;
use tribune_net::{REQUEST_TIME_MAX, RemoteBody, remote_body};
use tribune_rpc::{ForwardingConfig, Uplink};

use crate::world::{Link, World, dc, get, ok_response, read};

const NODES: &str = "/v1/catalog/nodes?dc=dc2";
const BYTES_PER_SECOND: usize = 125_000;
const MINUTE: Duration = Duration::from_secs(60);

fn agent(world: &World) -> Uplink {
    let node = NodeName::new("agent").unwrap();
    Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default())
}

/// Returns an agent whose server forwards to dc2, which responds with "old" once, and then with `later`.
fn agent_before<R>(later: fn() -> R) -> (World, Uplink)
where
    R: Future<Output = Response<RemoteBody>> + Send + 'static,
{
    let world = World::default();
    let has_responded = Arc::new(AtomicBool::new(false));
    world.put("dc2", "far", move |request: Request<Bytes>| {
        let is_later = request.uri().path() != "/rpc/ping" && has_responded.swap(true, Ordering::Relaxed);
        async move {
            let mut response = if is_later { later().await } else { ok_response("old") };
            response.headers_mut().insert("x-consul-index", (1 + u64::from(is_later)).into());
            response
        }
    });
    let forwarder = world.forwarder("dc1");
    world.put("dc1", "near", move |request: Request<Bytes>| {
        let forwarder = forwarder.clone();
        async move {
            if request.uri().path() == "/rpc/ping" {
                return ok_response("");
            }
            forwarder.handle(&dc("dc2"), request.map(Full::new)).await
        }
    });
    let uplink = agent(&world);
    (world, uplink)
}

async fn minute_of_data() -> Response<RemoteBody> {
    Response::new(remote_body(StreamBody::new(stream::iter(0..60).then(|_| async {
        sleep(Duration::from_secs(1)).await;
        Ok::<_, Infallible>(Frame::data(Bytes::from(vec![b'x'; BYTES_PER_SECOND])))
    }))))
}

fn put() -> Request<Full<Bytes>> {
    Request::put("/v1/kv/a").body(Full::default()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_slow_transfer_returns_current_data() {
    let (_, uplink) = agent_before(minute_of_data);
    assert_eq!(read(uplink.handle(get(NODES)).await).await.2, "old");
    for query in ["", "&stale", "&index=1&wait=1s"] {
        let (status, _, body) = read(uplink.handle(get(&format!("{NODES}{query}"))).await).await;
        assert_eq!((status, body.len()), (200, 60 * BYTES_PER_SECOND), "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cached_response_ages_while_its_replacement_is_in_transit() {
    let forwarder = agent_before(minute_of_data).0.forwarder("dc1");
    let cached = || get("/v1/catalog/nodes?cached");
    assert_eq!(read(forwarder.handle(&dc("dc2"), cached()).await).await.2, "old");
    sleep(Duration::from_millis(5500)).await;
    assert_eq!(forwarder.handle(&dc("dc2"), cached()).await.headers()["age"], "5");
}

#[tokio::test(start_paused = true)]
async fn the_deadline_cancels_the_whole_path_and_reports_a_timeout() {
    let (world, uplink) = agent_before(std::future::pending);
    assert_eq!(read(uplink.handle(get(NODES)).await).await.2, "old");
    let started = Instant::now();
    let (status, _, body) = read(uplink.handle(get(NODES)).await).await;
    assert_eq!((status, body.as_str()), (500, "rpc error making call: timed out waiting for a response"));
    assert_eq!(started.elapsed().as_secs(), REQUEST_TIME_MAX.as_secs());
    sleep(Duration::from_millis(100)).await;
    assert_eq!(world.open(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_fails_only_if_its_server_falls_silent() {
    let world = World::default();
    world.put_echo("dc1", "a", MINUTE);
    let uplink = agent(&world);
    assert_eq!(uplink.handle(put()).await.status(), 200);

    let cut = async {
        sleep(MINUTE / 2).await;
        world.link("dc1", Link::Cut);
        Instant::now()
    };
    let (response, cut_at) = tokio::join!(uplink.handle(put()), cut);
    assert!(read(response).await.2.contains("the outcome is unknown"));
    assert!(cut_at.elapsed().as_secs() <= 6);
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_is_not_ejected_with_a_dead_one() {
    let world = World::default();
    world.put_echo("dc1", "dead", Duration::ZERO);
    let uplink = agent(&world);
    assert_eq!(uplink.handle(get(NODES)).await.status(), 200);
    world.put_echo("dc1", "slow", MINUTE);
    world.link("dead", Link::Cut);
    assert!(read(uplink.handle(get(NODES)).await).await.2.starts_with("slow"));
}
