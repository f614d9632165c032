//! A client agent's caches never go back, serve only what was recent when contact ended, and hide no refusal.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use tribune_api::{QueryParameters, headers};
use tribune_core::acl::TokenSecret;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::{Authority, Catalog, FoldedName, Index, NoAccessControl, NodeName, ReadConsistency, State, Topic};
use tribune_net::{RemoteBody, mark_leaderless};
use tribune_rpc::forward::error::text_response;
use tribune_rpc::{ForwardingConfig, Uplink};
use tribune_rpc_server::RpcService;

use crate::world::{FakeStore, Link, World, dc, get, no_leader, ok_response, read};

const UP: Link = Link::Up(Duration::from_millis(1));
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const ALL: &Authority = &Authority::Unrestricted;
const MODES: [&str; 7] = ["", "stale", "cached", "dc=dc2", "dc=dc2&stale", "dc=dc2&cached", "sg=europe"];

/// An agent and a server. The number of instances of `web` is its generation, which the HTTP API returns as the body.
struct Site {
    world: World,
    store: Arc<FakeStore>,
    uplink: Uplink,
}

impl Site {
    fn new() -> Self {
        let world = World::default();
        let store = Arc::new(FakeStore::default());
        let rpc = RpcService::new(Arc::new(NoAccessControl), dc("dc1"), store.clone(), None);
        let served = store.clone();
        world.put("dc1", "a", move |request| respond(request, rpc.clone(), served.clone()));
        let node = NodeName::new("agent").unwrap();
        let uplink =
            Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
        let site = Self { world, store, uplink };
        site.deploy();
        site
    }

    fn deploy(&self) {
        self.store.register("web", &format!("n{}", self.store.newest().index()));
    }

    /// Returns the generation, or `None` after an error.
    async fn read(&self, query: &str) -> Option<usize> {
        let (status, _, body) = read(self.uplink.handle(get(&format!("/v1/health/service/web?{query}"))).await).await;
        (status == 200).then(|| body.parse().unwrap())
    }

    /// Returns the generations in the slice and in the lookup from which DNS is answered.
    async fn resolve(&self) -> [Option<usize>; 2] {
        let catalog = self.uplink.catalog();
        let slice = catalog.read(&topic(), ReadConsistency::Stale, ALL).await;
        let records = catalog.resolve(&lookup(), ALL).await;
        [slice.ok().map(|state| generation(&state)), records.ok().map(|it| generation(&it.parts[0].state))]
    }
}

fn topic() -> Topic {
    Topic::Service(FoldedName::new("web"))
}

fn lookup() -> Lookup {
    Lookup::new(LookupSubject::Service(FoldedName::new("web")), LookupScope::Default)
}

fn generation(state: &State) -> usize {
    state.view(ALL).instances("web").count()
}

async fn respond(request: Request<Bytes>, rpc: RpcService, store: Arc<FakeStore>) -> Response<RemoteBody> {
    if request.uri().path().starts_with("/rpc/") {
        return rpc.handle_call(request.map(Full::new)).await;
    }
    let query = QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap();
    if query.has_flag("stale") && query.has_flag("consistent") {
        return text_response(StatusCode::BAD_REQUEST, "conflicting modes".to_owned());
    }
    let seen = Index(query.get("index").map_or(0, |index| index.parse().unwrap()));
    let wait = query.parse_wait(Default::default()).unwrap();
    let state = store.wait_for_change(&topic(), seen, wait, ALL).await.unwrap();

    let mut response = ok_response(&generation(&state).to_string());
    let head = response.headers_mut();
    head.insert(headers::INDEX, state.index().0.into());
    head.insert(headers::KNOWN_LEADER, rpc.has_leader().to_string().parse().unwrap());
    head.insert(headers::LAST_CONTACT, if rpc.has_leader() { 0 } else { 3_600_000 }.into());
    if query.sameness_group().is_some() {
        head.insert(headers::POSITION, format!("9,{}", state.index()).parse().unwrap());
    }
    response
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_starts_over_in_an_outage_gets_its_last_list() {
    for mode in MODES {
        let site = Site::new();
        assert_eq!(site.read(mode).await, Some(1));
        for seen in 1..50 {
            sleep(MINUTE).await;
            site.deploy();
            assert_eq!(site.read(&format!("{mode}&index={seen}")).await, Some(seen + 1));
        }
        site.world.link("dc1", Link::Closed);
        assert_eq!(site.read(&format!("{mode}&index=50")).await, None);
        assert_eq!(site.read(&format!("{mode}&index=0")).await, Some(50), "{mode}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_list_of_a_quiet_watcher_is_served_at_once_and_for_a_day() {
    let site = Site::new();
    site.read("").await;
    let cut = async {
        sleep(9 * MINUTE).await;
        site.world.link("dc1", Link::Cut);
    };
    assert_eq!(tokio::join!(site.read("index=1&wait=10m"), cut).0, None);

    sleep(23 * HOUR).await;
    let started = Instant::now();
    assert_eq!(site.read("").await, Some(1));
    assert!(started.elapsed() < 2 * SECOND);
    sleep(HOUR).await;
    assert_eq!(site.read("").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_changes_its_consistency_mode_does_not_go_back() {
    for (first, second) in [("", "stale"), ("stale", ""), ("stale", "consistent"), ("", "max_stale=5s")] {
        let site = Site::new();
        site.read(first).await;
        site.deploy();
        site.read(second).await;
        assert_eq!(site.read("stale&consistent").await, None);
        site.world.link("dc1", Link::Closed);
        assert_eq!(site.read(first).await, Some(2), "{first} after {second}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rare_reader_waits_out_packet_loss() {
    for mode in MODES {
        for pause in [5 * SECOND, 20 * HOUR] {
            let site = Site::new();
            site.read(mode).await;
            sleep(pause).await;
            site.deploy();
            sleep(SECOND).await;
            site.world.link("dc1", Link::Cut);
            let heal = async {
                sleep(2 * SECOND).await;
                site.world.link("dc1", UP);
            };
            assert_eq!(tokio::join!(site.read(mode), heal).0, Some(2), "{mode} after {pause:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn older_data_is_served_after_one_hold_timeout_unless_it_was_ten_minutes_old() {
    for (mode, minutes, expected) in
        [("", 9, Some(1)), ("", 11, None), ("stale", 11, None), ("max_stale=2h", 11, Some(1))]
    {
        let site = Site::new();
        site.read(mode).await;
        sleep(minutes * MINUTE).await;
        site.world.link("dc1", Link::Closed);
        for is_held in [true, expected.is_none()] {
            let started = Instant::now();
            assert_eq!(site.read(mode).await, expected, "{mode} after {minutes} minutes");
            assert_eq!(started.elapsed() >= 7 * SECOND, is_held, "{mode} after {minutes} minutes");
            sleep(HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_returns_briefly_in_a_long_outage_costs_no_cached_response() {
    for mode in MODES {
        let site = Site::new();
        site.read(mode).await;
        // Nobody repeats the read while the server is up, so that time does count.
        for (uptime, expected) in [(SECOND, Some(1)), (5 * MINUTE, Some(1)), (6 * MINUTE, None)] {
            site.world.link("dc1", Link::Closed);
            assert_eq!(site.read(mode).await, Some(1), "{mode}");
            sleep(20 * MINUTE).await;
            site.world.link("dc1", UP);
            assert_eq!(site.read("tag=other").await, Some(1));
            sleep(uptime).await;
            site.world.link("dc1", Link::Closed);
            assert_eq!(site.read(mode).await, expected, "{mode} after {uptime:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_at_a_returning_server_does_not_spoil_the_response_for_default_reads() {
    let site = Site::new();
    site.read("").await;
    site.world.link("dc1", Link::Closed);
    assert_eq!(site.read("").await, Some(1));
    sleep(20 * MINUTE).await;
    *site.store.refuses.lock().unwrap() = Some(no_leader());
    site.world.link("dc1", UP);
    assert_eq!(site.read("tag=other&stale").await, Some(1));
    assert_eq!(site.read("stale").await, Some(1));
    site.world.link("dc1", Link::Closed);
    assert_eq!(site.read("").await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_keeps_its_response_while_the_only_server_is_starting() {
    let site = Site::new();
    site.read("stale").await;
    site.world.link("a", Link::Closed);
    site.world.put("dc1", "starting", |_| async {
        mark_leaderless(text_response(StatusCode::INTERNAL_SERVER_ERROR, "No cluster leader".to_owned()))
    });
    assert_eq!(site.read("stale").await, Some(1));
    assert_eq!(site.read("").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_response_of_a_stale_server_is_a_fallback_only_for_stale_reads() {
    let site = Site::new();
    *site.store.refuses.lock().unwrap() = Some(no_leader());
    site.read("stale").await;
    site.world.link("dc1", Link::Closed);
    for (mode, expected) in [("stale", Some(1)), ("", None), ("max_stale=5m", None)] {
        assert_eq!(site.read(mode).await, expected, "{mode}");
    }
}

#[tokio::test(start_paused = true)]
async fn older_data_of_a_server_is_ignored_until_it_has_a_leader() {
    let site = Site::new();
    let old = State::clone(&site.store.newest());
    site.deploy();
    let mut subscription = site.uplink.catalog().watch(lookup(), TokenSecret::ANONYMOUS);
    let mut check = async |expected: usize| {
        for mode in ["stale", "cached", "stale&index=2&wait=1s", "dc=dc2&stale", "sg=europe"] {
            assert_eq!(site.read(mode).await, Some(expected), "{mode}");
        }
        assert_eq!(site.resolve().await, [Some(expected); 2]);
        let update = subscription.next().await.unwrap().unwrap();
        assert_eq!(generation(&update.records.parts[0].state), expected);
    };
    check(2).await;

    *site.store.refuses.lock().unwrap() = Some(no_leader());
    site.store.replace(old);
    for _ in 0..5 {
        check(2).await;
        sleep(MINUTE).await;
    }

    // The quorum was recovered from this server, so the newer data is lost.
    *site.store.refuses.lock().unwrap() = None;
    sleep(5 * SECOND).await;
    check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_default_read_believes_a_lower_index_at_once() {
    let site = Site::new();
    let old = State::clone(&site.store.newest());
    site.deploy();
    assert_eq!(site.read("").await, Some(2));
    site.store.replace(old);
    assert_eq!(site.read("stale").await, Some(2));
    assert_eq!(site.read("").await, Some(1));
    assert_eq!(site.read("stale").await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_host_that_the_servers_refuse_serves_nothing_from_its_caches() {
    let site = Site::new();
    for mode in MODES {
        assert_eq!(site.read(mode).await, Some(1));
    }
    assert_eq!(site.resolve().await, [Some(1); 2]);
    site.world.dismiss_agents("dc1");
    // This network does not abort open calls.
    sleep(MINUTE).await;
    for mode in MODES {
        assert_eq!(site.read(mode).await, None, "{mode}");
    }
    assert_eq!(site.resolve().await, [None; 2]);
}
