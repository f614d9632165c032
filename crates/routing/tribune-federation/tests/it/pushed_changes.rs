//! Tests for the feed response that stays open: the round trips and bytes of a change, and what ends the response.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tribune_core::federation::{DatacenterTrust, RemoteCatalogs};
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::state::{SliceCursor, SliceQuery, SliceReplica};
use tribune_core::{
    AgentCommand, Authority, Check, CheckId, Command, Deregistration, DeregistrationTarget, FoldedName, HealthStatus,
    InstanceId, NodeName, Topic,
};
use tribune_federation::{Forwarder, MirrorConfig};
use tribune_rpc::calls::{decode_message, encode_message};

use crate::change_stream::{register_large, uplink};
use crate::long_line::{LineTraffic, LongLine, ROUND_TRIP};
use crate::mirror::{RunningMirror, config, partition, start, world};
use crate::restriction::export;
use crate::world::{FakeStore, Link, World, dc, no_leader, registration};

const SECOND: Duration = Duration::from_secs(1);

/// 1 Gbit/s.
const FAST: u64 = 125_000_000;

/// Makes a feed request what a server of version 0.1 sends, or understands.
pub(crate) fn without_push_terms(body: Bytes) -> Bytes {
    let mut request: Value = decode_message(&body).unwrap();
    request.as_object_mut().unwrap().remove("push");
    encode_message(&request).unwrap()
}

/// The datacenter `shop-1`, which has looked up `web` of `hub` over a long line.
struct DistantShop {
    world: World,
    hub: Arc<FakeStore>,
    shop: RunningMirror,
    traffic: Arc<LineTraffic>,
}

impl DistantShop {
    async fn start((world, hub): (World, Arc<FakeStore>), config: MirrorConfig, bytes_per_second: u64) -> Self {
        let traffic = Arc::new(LineTraffic::default());
        let line = Arc::new(LongLine::new(world.transport("shop-1"), bytes_per_second, traffic.clone()));
        let home = Arc::new(FakeStore::default());
        let forwarder = Forwarder::new(dc("shop-1"), home.clone(), line, world.topology("shop-1"), Default::default());
        let shop = RunningMirror::start(config, home, forwarder);
        assert_eq!(shop.count("web").await, Ok((1, None)));
        sleep(10 * SECOND).await;
        for counter in [&traffic.calls, &traffic.messages, &traffic.bytes] {
            take(counter);
        }
        Self { world, hub, shop, traffic }
    }

    async fn count(&self, service: &str) -> usize {
        let (count, age) = self.shop.count(service).await.unwrap();
        assert_eq!(age, None);
        count
    }
}

fn take(counter: &AtomicU64) -> u64 {
    counter.swap(0, Ordering::Relaxed)
}

/// Returns the round trips until a reader that looks every millisecond sees this many instances.
async fn round_trips_until(expected: usize, count: impl AsyncFn() -> usize) -> f64 {
    let began = Instant::now();
    while count().await != expected {
        assert!(began.elapsed() < 60 * SECOND, "the change has not arrived");
        sleep(Duration::from_millis(1)).await;
    }
    began.elapsed().div_duration_f64(ROUND_TRIP)
}

fn deregister(store: &FakeStore, node: &str, target: DeregistrationTarget) {
    store.apply(&Command::Deregister(Deregistration { node: NodeName::new(node).unwrap(), target }));
}

#[tokio::test(start_paused = true)]
async fn each_change_in_a_row_reaches_a_server_in_half_a_round_trip() {
    for caches_only_used in [false, true] {
        let site = DistantShop::start(world(), MirrorConfig { caches_only_used, ..config() }, FAST).await;
        for number in 1..=60 {
            site.hub.register("web", &format!("w{number}"));
            let trips = round_trips_until(1 + number, async || site.count("web").await).await;
            assert!(trips <= 0.6, "change {number} took {trips}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_change_in_a_row_reaches_a_client_agent_in_half_a_round_trip() {
    let site = DistantShop::start(world(), config(), FAST).await;
    let agent = uplink(&site.world, &site.shop, &Arc::default()).catalog();
    let lookup = Lookup::new(LookupSubject::Service(FoldedName::new("web")), LookupScope::of(&dc("hub")));
    let count = async || {
        let found = agent.resolve(&lookup, &Authority::Anonymous).await.unwrap();
        found.parts[0].state.view(&Authority::Unrestricted).instances("web").count()
    };
    assert_eq!(count().await, 1);
    sleep(SECOND).await;
    for number in 1..=60 {
        site.hub.register("web", &format!("w{number}"));
        let trips = round_trips_until(1 + number, &count).await;
        assert!(trips <= 0.6, "change {number} took {trips}");
    }

    // The second of these is at the server before the agent's next call.
    site.world.link("server", Link::Up(Duration::from_millis(5)));
    site.hub.register("web", "first");
    sleep(Duration::from_millis(2)).await;
    site.hub.register("web", "second");
    assert!(round_trips_until(63, &count).await <= 1.1);
}

#[tokio::test(start_paused = true)]
async fn a_confirmation_delays_no_change() {
    let site = DistantShop::start(world(), config(), FAST).await;
    // Each read of the idle copy asks for a confirmation, and the change is made at another point of that call.
    for number in 0..20 {
        let change = async {
            sleep(ROUND_TRIP * number / 8).await;
            site.hub.register(&format!("new-{number}"), "n1");
            let trips = round_trips_until(1, async || site.count(&format!("new-{number}")).await).await;
            assert!(trips <= 0.6, "change {number} took {trips}");
        };
        assert_eq!(tokio::join!(site.count("web"), change).0, 1);
        sleep(5 * SECOND).await;
    }
    let calls = take(&site.traffic.calls);
    assert!(calls <= 2 * 20, "{calls} calls are more than a confirmation and a report of each new name");
}

#[tokio::test(start_paused = true)]
async fn an_unused_change_costs_at_most_300_bytes() {
    for caches_only_used in [true, false] {
        let site = DistantShop::start(world(), MirrorConfig { caches_only_used, ..config() }, FAST).await;
        for number in 0..100 {
            let AgentCommand::Register(mut change) = registration(&format!("other-{}", number % 7), "n2") else {
                unreachable!()
            };
            change.service.as_mut().unwrap().port = 1000 + number;
            site.hub.apply(&AgentCommand::Register(change).into());
            sleep(SECOND).await;
        }
        let bytes = take(&site.traffic.bytes) / 100;
        assert!(bytes <= 300, "{bytes}");

        partition(&site.world);
        assert_eq!(site.shop.count("other-3").await.is_ok(), !caches_only_used);
    }
}

/// Makes one of several kinds of changes, which come to the same records again and again.
fn make_mixed_change(hub: &FakeStore, step: u64) {
    let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let service = ["web", "db", "api"][(random % 3) as usize];
    let node = format!("n{}", random / 3 % 4);
    let AgentCommand::Register(mut change) = registration(service, &node) else { unreachable!() };
    let status = if step.is_multiple_of(2) { HealthStatus::Critical } else { HealthStatus::Passing };
    let check = |id: &str| Check::new(CheckId::new(id).unwrap(), id, status);
    match random / 12 % 8 {
        0 => return deregister(hub, &node, DeregistrationTarget::Node),
        1 => return deregister(hub, &node, DeregistrationTarget::Instance(InstanceId::new(service).unwrap())),
        2 => return deregister(hub, &node, DeregistrationTarget::Check(CheckId::new("node").unwrap())),
        3 => change.checks.push(check("node")),
        4 => change.checks.push(Check { service_id: Some(InstanceId::new(service).unwrap()), ..check(service) }),
        5 => change.node.address = format!("10.0.0.{}", step % 200).into(),
        // The instance moves between services.
        6 => change.service.as_mut().unwrap().id = InstanceId::new("shared").unwrap(),
        _ => {}
    }
    hub.apply(&AgentCommand::Register(change).into());
}

#[tokio::test(start_paused = true)]
async fn pushed_slices_equal_fetched_ones() {
    for is_restricted in [false, true] {
        let (world, hub) = world();
        if is_restricted {
            world.topology("hub").restrict("shop-1");
            export(&hub, &["web", "api"]);
        }
        let site = DistantShop::start((world, hub), config(), FAST).await;
        for step in 0..400 {
            make_mixed_change(&site.hub, step);
            // Some pushes have several changes.
            if step % 5 < 2 {
                continue;
            }
            sleep(2 * ROUND_TRIP).await;
            let source = site.hub.newest();
            for name in ["web", "db", "api"].map(FoldedName::new) {
                let found = site.shop.mirror.read_service(&dc("hub"), &name, &Authority::Anonymous).await.unwrap();
                let pushed = found.state.view(&Authority::Unrestricted);
                let topic = Topic::Service(name.clone());
                let cursor = SliceCursor::default();
                let whole = source.view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&topic, &cursor));
                let fetched = SliceReplica::default().apply(&topic, whole).unwrap();
                let fetched = fetched.state().view(&Authority::Unrestricted);
                if fetched.service(name.as_str()).is_none() || (is_restricted && name.as_str() == "db") {
                    assert!(pushed.service(name.as_str()).is_none(), "{name} at step {step}");
                    continue;
                }
                let records = |view: tribune_core::state::View<'_>| {
                    view.slice_changes(SliceQuery::new(&topic, &cursor)).records.split_off(1)
                };
                assert_eq!(records(pushed), records(fetched), "{name} at step {step}");
            }
        }
        let calls = take(&site.traffic.calls);
        assert!(calls < 40, "{calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_that_answers_once_is_followed_too() {
    let (world, hub) = world();
    world.map_requests("hub", without_push_terms);
    let site = DistantShop::start((world, hub), config(), FAST).await;
    for number in 1..=30 {
        site.hub.register("web", &format!("w{number}"));
        let trips = round_trips_until(1 + number, async || site.count("web").await).await;
        assert!((1.5..=3.1).contains(&trips), "change {number} took {trips}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_carries_a_change_with_its_data_and_no_open_response() {
    let (world, hub) = world();
    world.put_server("office", "office", Arc::default(), Router::new());
    world.topology("shop-1").set_relays("hub", &["office"]);
    let site = DistantShop::start((world, hub), config(), FAST).await;
    site.hub.register("web", "n3");
    assert!(round_trips_until(2, async || site.count("web").await).await <= 0.6);

    sleep(SECOND).await;
    site.world.topology("office").restrict("shop-1");
    sleep(3 * SECOND).await;
    site.hub.register("web", "n4");
    sleep(5 * SECOND).await;
    assert!(matches!(site.shop.count("web").await, Ok((2, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_busy_source_batches_its_changes() {
    let site = DistantShop::start(world(), config(), FAST).await;
    for number in 0..2000 {
        site.hub.register("web", &format!("w{}", number % 50));
        deregister(&site.hub, &format!("w{}", (number + 25) % 50), DeregistrationTarget::Node);
        sleep(Duration::from_millis(5)).await;
    }
    let messages = take(&site.traffic.messages);
    assert!(messages < 10 * 40, "{messages} messages in ten seconds");
    assert!(round_trips_until(26, async || site.count("web").await).await <= 2.0);
}

#[tokio::test(start_paused = true)]
async fn pushes_do_not_queue_up_on_a_thin_line() {
    const RATE: u64 = 4000;
    let site = DistantShop::start(world(), config(), RATE).await;
    // Without batching, these would keep the line busy for twice as long as they last.
    for number in 0..3000 {
        let AgentCommand::Register(mut change) = registration("db", "n2") else { unreachable!() };
        change.service.as_mut().unwrap().meta = (0..8)
            .map(|key: u64| {
                (format!("k{key}").into(), (8 * number + key).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string().into())
            })
            .collect();
        site.hub.apply(&AgentCommand::Register(change).into());
        sleep(Duration::from_millis(40)).await;
    }
    site.hub.register("web", "n3");
    sleep(10 * SECOND).await;
    partition(&site.world);
    assert_eq!(site.shop.count("web").await.unwrap().0, 2);
}

#[tokio::test(start_paused = true)]
async fn a_large_change_is_fetched_and_delays_no_small_one() {
    let (world, hub) = world();
    // Pages from a datacenter that is not trusted are not compressed.
    world.topology("shop-1").set_trust("hub", DatacenterTrust::NotAdded);
    let site = DistantShop::start((world, hub), config(), 32_000).await;
    register_large(&site.hub, 100, 1, 4500);
    site.hub.register("web", "n3");
    assert!(round_trips_until(2, async || site.count("web").await).await <= 1.0);
    sleep(60 * SECOND).await;
    assert_eq!(site.count("large").await, 100);
}

/// Returns a mirror whose response is open, and which can make no other call.
async fn with_open_response() -> (World, Arc<FakeStore>, RunningMirror) {
    let (world, hub) = world();
    let shop = start(&world, config());
    assert_eq!(shop.count("web").await, Ok((1, None)));
    sleep(SECOND).await;
    world.link("hub", Link::Closed);
    hub.register("web", "n3");
    sleep(SECOND / 10).await;
    assert_eq!((shop.count("web").await, world.open()), (Ok((2, None)), 1));
    (world, hub, shop)
}

#[tokio::test(start_paused = true)]
async fn an_open_response_ends_with_the_leader() {
    let (world, hub, shop) = with_open_response().await;
    *hub.refuses.lock().unwrap() = Some(no_leader());
    sleep(SECOND * 3 / 2).await;
    assert_eq!(world.open(), 0);
    assert!(matches!(shop.count("web").await, Ok((2, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn an_open_response_has_nothing_that_a_new_restriction_hides() {
    let (world, hub, shop) = with_open_response().await;
    world.topology("hub").restrict("shop-1");
    hub.register("web", "n4");
    sleep(SECOND / 10).await;
    assert!(!matches!(shop.count("web").await, Ok((1.., _))));
}

#[tokio::test(start_paused = true)]
async fn an_open_response_ends_with_the_membership_of_its_caller() {
    let (world, hub, shop) = with_open_response().await;
    world.remove_nodes("shop-1");
    hub.register("web", "n4");
    sleep(SECOND / 10).await;
    assert_eq!(world.open(), 0);
    assert!(matches!(shop.count("web").await, Ok((2, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn an_open_response_is_abandoned_when_the_link_leaves_its_server() {
    let (world, hub, shop) = with_open_response().await;
    world.put_server("office", "office", Arc::default(), Router::new());
    world.link_between("shop-1", "hub", Link::Cut);
    world.link_between("office", "hub", Link::Up(Duration::from_millis(1)));
    world.topology("shop-1").set_relays("hub", &["office"]);
    hub.register("web", "n4");
    sleep(SECOND / 2).await;
    assert_eq!(shop.count("web").await, Ok((3, None)));
}
