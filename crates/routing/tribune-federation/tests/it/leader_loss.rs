//! A client agent moves its reads and blocking queries to a server that has a leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use tribune_api::QueryParameters;
use tribune_api::query_parameters::WaitLimits;
use tribune_core::lookup::Lookup;
use tribune_core::state::ProvisionalCatalog;
use tribune_core::{Authority, Catalog, FoldedName, NoAccessControl, NodeName, ReadConsistency, Topic};
use tribune_rpc::{ForwardingConfig, Uplink};
use tribune_rpc_server::RpcService;

use crate::mirror::query_lookup;
use crate::world::{FakeStore, Link, World, dc, get, no_leader, ok_response, read};

/// Two servers, each with its own state. API requests wait for their `wait` and return the name of the server.
struct Servers {
    world: World,
    states: BTreeMap<&'static str, Arc<FakeStore>>,
    uplink: Uplink,
}

impl Servers {
    /// The agent prefers `near`.
    async fn start() -> Self {
        let world = World::default();
        let states = BTreeMap::from(["near", "far"].map(|name| (name, Arc::new(FakeStore::default()))));
        for (&name, state) in &states {
            state.register("web", "n1");
            let rpc = RpcService::new(Arc::new(NoAccessControl), dc("dc1"), state.clone(), None);
            world.put("dc1", name, move |request: Request<Bytes>| {
                let rpc = rpc.clone();
                async move {
                    let mut response = if request.uri().path().starts_with("/rpc/") {
                        rpc.handle_call(request.map(Full::new)).await
                    } else {
                        let query = QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap();
                        sleep(query.parse_wait(WaitLimits { default: Duration::ZERO, ..Default::default() }).unwrap())
                            .await;
                        ok_response(name)
                    };
                    rpc.add_leader_hint(&mut response);
                    response
                }
            });
        }

        world.link("far", Link::Up(Duration::from_millis(50)));
        let node = NodeName::new("agent").unwrap();
        let uplink =
            Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
        let servers = Self { world, states, uplink };
        while servers.responding_server("/v1/kv/a").await != "near" {}
        servers
    }

    fn set_leader(&self, server: &str, has_leader: bool) {
        *self.states[server].refuses.lock().unwrap() = (!has_leader).then(no_leader);
    }

    /// Removes the leader and gives a server a provisional catalog.
    fn start_outage(&self, provisional: &str) {
        self.states.keys().for_each(|server| self.set_leader(server, false));
        let store = &self.states[provisional];
        store.replace(ProvisionalCatalog::new(&store.newest(), 7).state().clone());
    }

    async fn responding_server(&self, uri: &str) -> String {
        read(self.uplink.handle(get(uri)).await).await.2
    }

    /// Runs `faults` during a one-minute blocking query. Returns the server that responded and the number of attempts.
    async fn wait_through(&self, faults: impl Future<Output = ()>) -> (String, usize) {
        let started = Instant::now();
        let before = self.world.sent().len();
        let faults = async {
            sleep(Duration::from_secs(10)).await;
            faults.await;
        };
        let (server, ()) = tokio::join!(self.responding_server("/v1/kv/a?stale&index=7&wait=60s"), faults);
        assert_eq!(started.elapsed().as_secs(), 60, "moving changed the length of the wait");
        (server, self.world.sent().len() - before)
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_leaves_a_server_without_a_leader() {
    let servers = Servers::start().await;
    assert_eq!(servers.wait_through(async { servers.set_leader("near", false) }).await, ("far".into(), 2));
}

#[tokio::test(start_paused = true)]
async fn a_wait_leaves_a_silent_server() {
    let servers = Servers::start().await;
    assert_eq!(servers.wait_through(async { servers.world.link("near", Link::Cut) }).await, ("far".into(), 2));
}

#[tokio::test(start_paused = true)]
async fn a_wait_leaves_a_silent_server_for_one_without_a_leader() {
    let servers = Servers::start().await;
    servers.set_leader("far", false);
    assert_eq!(servers.wait_through(async { servers.world.link("near", Link::Cut) }).await, ("far".into(), 2));
}

#[tokio::test(start_paused = true)]
async fn a_wait_stays_until_another_server_has_a_leader() {
    let servers = Servers::start().await;
    let lose_leader = || ["near", "far"].into_iter().for_each(|server| servers.set_leader(server, false));
    assert_eq!(servers.wait_through(async { lose_leader() }).await, ("near".into(), 1));
    let elect = async {
        sleep(Duration::from_secs(30)).await;
        servers.set_leader("far", true);
    };
    assert_eq!(servers.wait_through(elect).await, ("far".into(), 2));
}

#[tokio::test(start_paused = true)]
async fn stale_reads_prefer_a_server_with_a_leader() {
    let servers = Servers::start().await;
    servers.set_leader("near", false);
    for _ in 0..30 {
        assert_eq!(servers.responding_server("/v1/kv/a?stale").await, "far");
        sleep(Duration::from_secs(1)).await;
    }
    servers.set_leader("far", false);
    let before = servers.world.sent().len();
    for _ in 0..30 {
        assert!(servers.states.contains_key(&*servers.responding_server("/v1/kv/a?stale").await));
    }
    assert!(servers.world.sent().len() - before <= 31, "reads are sent twice although no server has a leader");
}

#[tokio::test(start_paused = true)]
async fn a_cached_slice_follows_the_server_with_a_leader() {
    let servers = Servers::start().await;
    let catalog = servers.uplink.catalog();
    let authority = Authority::unrestricted();
    let instances = async || {
        let state = catalog.read(&Topic::Service(FoldedName::new("web")), ReadConsistency::Stale, &authority).await;
        state.unwrap().view(&authority).instances("web").count()
    };
    assert_eq!(instances().await, 1);

    sleep(Duration::from_secs(1)).await;
    servers.set_leader("near", false);
    servers.states["far"].register("web", "n2");
    sleep(Duration::from_secs(3)).await;
    for _ in 0..100 {
        assert_eq!(instances().await, 2);
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cached_records_exceed_max_stale_in_time() {
    const MAX_STALE: Duration = Duration::from_secs(5);
    let servers = Servers::start().await;
    servers.uplink.catalog_cache().set_max_stale(Some(MAX_STALE));
    let catalog = servers.uplink.catalog();
    let authority = Authority::unrestricted();
    let topic = Topic::Service(FoldedName::new("web"));
    let query = Lookup { max_stale: Some(MAX_STALE), ..query_lookup("dc1", "any") };
    catalog.read(&topic, ReadConsistency::Stale, &authority).await.unwrap();

    for has_leader in [true, true, false, true] {
        for server in ["near", "far"] {
            servers.set_leader(server, has_leader);
        }
        sleep(MAX_STALE).await;
        assert_eq!(catalog.staleness(&topic, &authority) <= MAX_STALE, has_leader);
        assert_eq!(tribune_core::lookup::Resolver::resolve(&catalog, &query, &authority).await.is_ok(), has_leader);
    }

    // A refresh is held while the servers are silent, so it fails too late.
    servers.world.link("near", Link::Cut);
    servers.world.link("far", Link::Cut);
    sleep(MAX_STALE + Duration::from_secs(1)).await;
    assert!(catalog.staleness(&topic, &authority) > MAX_STALE);
}

#[tokio::test(start_paused = true)]
async fn a_cached_slice_stays_with_its_provisional_catalog_during_the_handover() {
    let servers = Servers::start().await;
    let catalog = servers.uplink.catalog();
    let authority = Authority::unrestricted();
    let instances = async || {
        let state = catalog.read(&Topic::Service(FoldedName::new("web")), ReadConsistency::Stale, &authority).await;
        state.unwrap().view(&authority).instances("web").count()
    };

    assert_eq!(instances().await, 1);
    sleep(Duration::from_secs(1)).await;
    servers.start_outage("near");
    servers.states["near"].register("web", "n2");
    sleep(Duration::from_secs(60)).await;

    // The log has a higher index, but not yet the new instance.
    for node in ["n3", "n4"] {
        servers.states["far"].register("web", node);
    }
    servers.set_leader("far", true);
    for _ in 0..5 {
        assert_eq!(instances().await, 2);
        sleep(Duration::from_secs(1)).await;
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(instances().await, 3, "a server that stays cut off must lose its watchers");
}

#[tokio::test(start_paused = true)]
async fn a_lagging_server_sends_no_watcher_of_the_log_to_a_provisional_catalog() {
    let servers = Servers::start().await;
    let catalog = servers.uplink.catalog();
    let authority = Authority::unrestricted();
    servers.states["near"].register("web", "n2");
    let topic = Topic::Service(FoldedName::new("web"));
    catalog.read(&topic, ReadConsistency::Stale, &authority).await.unwrap();
    servers.set_leader("near", false);
    sleep(Duration::from_secs(10)).await;
    servers.states["near"].register("web", "n3");
    sleep(Duration::from_secs(10)).await;
    let state = catalog.read(&topic, ReadConsistency::Stale, &authority).await.unwrap();
    assert!(state.view(&authority).node("n3").is_none());
}

#[tokio::test(start_paused = true)]
async fn stale_discovery_stays_with_a_provisional_catalog_unless_it_is_cut_off() {
    for (catches_up, expected) in [(true, "near"), (false, "far")] {
        let servers = Servers::start().await;
        let responding_server = async || servers.responding_server("/v1/health/service/web?stale").await;
        servers.start_outage("near");
        responding_server().await;
        sleep(Duration::from_secs(60)).await;
        servers.set_leader("far", true);
        assert_eq!(responding_server().await, "near");
        assert_eq!(servers.responding_server("/v1/kv/a?stale").await, "far");
        servers.set_leader("near", catches_up);
        assert_eq!(responding_server().await, "near");
        sleep(Duration::from_secs(6)).await;
        assert_eq!(responding_server().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_of_a_lost_provisional_catalog_gets_the_data_of_the_log() {
    let servers = Servers::start().await;
    let catalog = servers.uplink.catalog();
    let authority = Authority::unrestricted();
    let has_node = async |name: &str| {
        let state = catalog.read(&Topic::Service(FoldedName::new("web")), ReadConsistency::Stale, &authority).await;
        state.unwrap().view(&authority).node(name).is_some()
    };
    servers.start_outage("near");
    servers.states["near"].register("web", "provisional");
    assert!(has_node("provisional").await);
    sleep(Duration::from_secs(1)).await;

    // The log uses the same index for another change.
    servers.states["far"].register("web", "logged");
    servers.set_leader("far", true);
    servers.world.link("near", Link::Cut);
    sleep(Duration::from_secs(8)).await;
    assert!(has_node("logged").await);
}
