//! Tests that bulk data cross a thin line once for all servers of a site, and still arrive if a sibling fails.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::time::{Instant, sleep};
use tribune_core::federation::DatacenterTrust;
use tribune_core::{AgentCommand, CallError, InstanceId, NoAccessControl};
use tribune_federation::{CatalogMirror, Forwarder, MirrorConfig, SiblingServers};
use tribune_net::{NodeEndpoint, NodeTransport, RemoteBody};
use tribune_rpc::NodeCall;
use tribune_rpc_server::{RpcService, ServerResolver};

use crate::mirror::{RunningMirror, config};
use crate::topology::StaticTopology;
use crate::world::{FakeStore, Link, World, dc, registration};

const SECOND: Duration = Duration::from_secs(1);

/// 1 Mbit/s, which carries the large service in 12 seconds.
const BYTES_PER_SECOND: u64 = 125_000;
const INSTANCES: usize = 300;
const FILLER_BYTES: usize = 4500;
const COPY_BYTES: u64 = (INSTANCES * FILLER_BYTES) as u64;

/// The datacenter `shop-1`, behind a thin line from `hub`.
struct ThinSite {
    world: World,
    hub: Arc<FakeStore>,
}

/// Delays each call to another datacenter.
struct SlowWan(Arc<dyn NodeTransport>);

impl NodeTransport for SlowWan {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            if to.datacenter == dc("hub") {
                sleep(Duration::from_millis(1650)).await;
            }
            self.0.send(to, request, deadline).await
        })
    }
}

impl ThinSite {
    fn new() -> Self {
        let world = World::default();
        let hub = Arc::new(FakeStore::default());
        hub.register("web", "n1");
        world.put_server("hub", "hub", hub.clone(), Router::new());
        world.link("hub", Link::Thin(BYTES_PER_SECOND));
        // Pages from a datacenter that is not trusted are not compressed.
        world.topology("shop-1").set_trust("hub", DatacenterTrust::NotAdded);
        Self { world, hub }
    }

    fn start(&self, name: &str) -> RunningMirror {
        self.start_with(name, following(), self.world.forwarder("shop-1"))
    }

    fn start_with(&self, name: &str, config: MirrorConfig, forwarder: Forwarder) -> RunningMirror {
        let discovery = self.world.discovery("shop-1");
        let list = Arc::new(move || discovery.gateways(&dc("shop-1")));
        let siblings = SiblingServers { own_name: name.to_owned(), list, transport: self.world.transport("shop-1") };
        let config = MirrorConfig { siblings: Some(siblings), ..config };
        let running = RunningMirror::start(config, Arc::default(), forwarder);
        self.serve(name, running.mirror.clone());
        running
    }

    fn serve(&self, name: &str, mirror: CatalogMirror) {
        let home = Arc::new(FakeStore::default());
        let resolver = ServerResolver::new(dc("shop-1"), home.clone(), Arc::new(NoAccessControl)).with_mirror(mirror);
        let rpc = RpcService::new(Arc::new(NoAccessControl), dc("shop-1"), home, None).with_resolver(resolver);
        self.world.put("shop-1", name, move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move { rpc.handle_sibling(NodeCall::from_path(request.uri().path()).unwrap(), request.body()).await }
        });
    }

    fn forwarder(transport: Arc<dyn NodeTransport>, topology: Arc<StaticTopology>) -> Forwarder {
        Forwarder::new(dc("shop-1"), Arc::new(FakeStore::default()), transport, topology, Default::default())
    }

    fn register(&self, service: &str, numbers: Range<usize>) {
        for number in numbers {
            let AgentCommand::Register(mut registration) = registration(service, "n1") else { unreachable!() };
            let instance = registration.service.as_mut().unwrap();
            instance.id = InstanceId::new(format!("{service}-{number}")).unwrap();
            instance.meta = [("filler".into(), "x".repeat(FILLER_BYTES).into())].into_iter().collect();
            self.hub.apply(&AgentCommand::Register(registration).into());
        }
    }

    /// Registers the large service, and checks that two more servers get it in time and fetch it only once.
    async fn check_fallback(&self, limit: Duration) {
        self.register("large", 0..INSTANCES);
        let servers = ["b", "c"].map(|name| self.start(name));
        wait_for_large(&servers, limit).await;
        assert!(self.world.bytes_from("hub") < COPY_BYTES * 2, "{}", self.world.bytes_from("hub"));
    }
}

fn following() -> MirrorConfig {
    MirrorConfig { replicate_from: vec![dc("hub")], ..config() }
}

async fn wait_for_large(servers: &[RunningMirror], limit: Duration) {
    let deadline = Instant::now() + limit;
    for server in servers {
        while server.count("large").await != Ok((INSTANCES, None)) {
            assert!(Instant::now() < deadline, "the large service is incomplete");
            sleep(SECOND).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_lookup_at_the_last_server_fetches_one_copy_for_all() {
    let site = ThinSite::new();
    site.register("large", 0..INSTANCES);
    let servers = ["c", "b", "a"].map(|name| site.start_with(name, config(), site.world.forwarder("shop-1")));
    wait_for_large(&servers, 30 * SECOND).await;
    assert!((COPY_BYTES..COPY_BYTES * 7 / 4).contains(&site.world.bytes_from("hub")));
}

#[tokio::test(start_paused = true)]
async fn a_run_of_changes_crosses_once_while_other_names_keep_updating() {
    let mut bytes = Vec::new();
    for names in [&["a"][..], &["a", "b", "c"]] {
        let site = ThinSite::new();
        site.register("large", 0..1);
        let servers: Vec<_> = names.iter().map(|name| site.start(name)).collect();
        sleep(5 * SECOND).await;
        for start in (0..INSTANCES).step_by(30) {
            site.register("large", start..start + 30);
            sleep(SECOND / 4).await;
        }

        site.hub.register("web", "n2");
        sleep(4 * SECOND).await;
        for server in &servers {
            assert_eq!(server.count("web").await, Ok((2, None)));
        }
        wait_for_large(&servers, 40 * SECOND).await;
        bytes.push(site.world.bytes_from("hub"));
    }
    assert!(bytes[1] < bytes[0] * 3 / 2, "{bytes:?}");
}

#[tokio::test(start_paused = true)]
async fn many_unread_services_cross_once() {
    let site = ThinSite::new();
    (0..30).for_each(|number| site.register(&format!("part-{number}"), 0..INSTANCES / 30));
    let servers = ["a", "b", "c"].map(|name| site.start(name));
    sleep(30 * SECOND).await;
    assert!(site.world.bytes_from("hub") < COPY_BYTES * 7 / 4);

    crate::mirror::partition(&site.world);
    for server in &servers {
        assert_eq!(server.count("part-9").await.unwrap().0, INSTANCES / 30);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_server_copies_from_a_later_one_when_it_starts() {
    let site = ThinSite::new();
    site.register("large", 0..INSTANCES);
    let later = [site.start("b")];
    wait_for_large(&later, 30 * SECOND).await;

    let before = site.world.bytes_from("hub");
    wait_for_large(&[site.start("a")], 5 * SECOND).await;
    assert!(site.world.bytes_from("hub") - before < COPY_BYTES / 4);
}

#[tokio::test(start_paused = true)]
async fn the_next_server_fetches_if_the_first_is_down() {
    for link in [Link::Closed, Link::Cut] {
        let site = ThinSite::new();
        site.world.put_echo("shop-1", "a", Duration::ZERO);
        site.world.link("a", link);
        site.check_fallback(30 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_server_fetches_if_the_first_is_cut_off_from_the_wan() {
    let site = ThinSite::new();
    let topology = StaticTopology::new("shop-1", site.world.discovery("shop-1"));
    topology.set_relays("hub", &[]);
    let _first = site.start_with("a", following(), ThinSite::forwarder(site.world.transport("shop-1"), topology));
    site.check_fallback(25 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_server_fetches_if_the_first_makes_no_progress() {
    let site = ThinSite::new();
    site.serve("a", CatalogMirror::new(config(), Arc::new(FakeStore::default()), site.world.forwarder("shop-1")));
    site.check_fallback(35 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_server_fetches_if_the_first_is_slow() {
    let site = ThinSite::new();
    let transport = Arc::new(SlowWan(site.world.transport("shop-1")));
    let _first = site.start_with("a", following(), ThinSite::forwarder(transport, site.world.topology("shop-1")));
    site.register("large", 0..INSTANCES);
    wait_for_large(&[site.start("b")], 45 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_server_fetches_a_slice_that_the_first_has_evicted() {
    let site = ThinSite::new();
    let small = MirrorConfig { bytes_max: 256 << 10, ..following() };
    let _first = site.start_with("a", small, site.world.forwarder("shop-1"));
    site.register("large", 0..INSTANCES);
    wait_for_large(&[site.start("b")], 30 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_joins_during_a_partition_answers_its_first_read() {
    let site = ThinSite::new();
    let _first = site.start("a");
    sleep(5 * SECOND).await;
    crate::mirror::partition(&site.world);
    sleep(60 * SECOND).await;
    let (count, age) = site.start("b").count("web").await.unwrap();
    assert!(count == 1 && age >= Some(60 * SECOND), "{count} {age:?}");
}
