//! Identical reads of another datacenter do not wait for each other, and still cause a bounded number of calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::Request;
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use tribune_core::NodeName;
use tribune_rpc::{ForwardingConfig, Uplink};

use crate::world::{World, dc, fetch, get, ok_response, read};

const KEY: &str = "/v1/kv/a?dc=dc2";
const ROUND_TRIP: Duration = Duration::from_millis(100);
const READS: u32 = 30;

/// Returns a world whose `dc2` responds with the number of requests that it has received, padded to `bytes`.
fn counting(bytes: usize) -> (World, Arc<AtomicU64>) {
    let world = World::default();
    let received = Arc::new(AtomicU64::new(0));
    let counter = received.clone();
    world.put("dc2", "far", move |request: Request<Bytes>| {
        let is_read = request.uri().path() != "/rpc/ping";
        let number = counter.fetch_add(is_read.into(), Ordering::Relaxed) + 1;
        async move {
            sleep(ROUND_TRIP).await;
            ok_response(&format!("{number}{}", " ".repeat(bytes)))
        }
    });
    (world, received)
}

/// Runs programs that start at different times and read in a loop, and returns the mean time of a read.
async fn mean_read_time(programs: u32, received: &AtomicU64, read_key: impl AsyncFn() -> String) -> Duration {
    let program = async |number: u32| {
        sleep(ROUND_TRIP * number / programs).await;
        let mut total = Duration::ZERO;
        for _ in 0..READS {
            let started = Instant::now();
            let before = received.load(Ordering::Relaxed);
            let answered: u64 = read_key().await.trim().parse().unwrap();
            assert!(answered > before, "a call that had started before the read could miss a write");
            total += started.elapsed();
            sleep(Duration::from_millis((number % 7).into())).await;
        }
        total
    };
    join_all((0..programs).map(&program)).await.into_iter().sum::<Duration>() / (programs * READS)
}

#[tokio::test(start_paused = true)]
async fn readers_at_a_server_take_one_round_trip_and_share_calls() {
    for programs in [6, 300] {
        let (world, received) = counting(0);
        let forwarder = world.forwarder("dc1");
        let started = Instant::now();
        let mean = mean_read_time(programs, &received, async || fetch(&forwarder, "dc2", KEY).await.2).await;
        assert!(mean <= ROUND_TRIP * 11 / 10, "{programs} programs: {mean:?}");
        let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP);
        assert!(world.sent().len() as f64 <= 17.0 * round_trips, "{} calls", world.sent().len());
    }
}

#[tokio::test(start_paused = true)]
async fn readers_at_a_client_agent_take_one_round_trip() {
    let (world, received) = counting(0);
    let forwarder = world.forwarder("dc1");
    world.put("dc1", "near", move |request: Request<Bytes>| {
        let forwarder = forwarder.clone();
        async move { forwarder.handle(&dc("dc2"), request.map(Full::new)).await }
    });
    let node = NodeName::new("agent").unwrap();
    let agent =
        Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    let mean = mean_read_time(6, &received, async || read(agent.handle(get(KEY)).await).await.2).await;
    assert!(mean <= ROUND_TRIP * 11 / 10, "{mean:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_for_a_large_response_stop_overlapping() {
    let (world, received) = counting(20_000);
    let forwarder = world.forwarder("dc1");
    let started = Instant::now();
    mean_read_time(100, &received, async || fetch(&forwarder, "dc2", KEY).await.2).await;
    // The size is unknown during the first round trip.
    let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP);
    assert!(world.sent().len() as f64 <= 20.0 + 2.0 * round_trips, "{} calls in {round_trips}", world.sent().len());
}
