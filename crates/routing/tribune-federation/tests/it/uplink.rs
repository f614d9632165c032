//! Tests for a client agent's requests to its servers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use tribune_core::coordinate::{Coordinate, NodeCoordinate};
use tribune_core::{
    AgentCommand, AgentDeregistrationTarget, Authority, CallError, Catalog, CheckId, Command, CommandOutcome,
    Deregistration, DeregistrationTarget, FoldedName, Index, KvChange, NodeName, ReadConsistency, SessionChange, Topic,
};
use tribune_net::{add_follower_hint, mark_leaderless};
use tribune_rpc::{ForwardingConfig, Uplink};
use tribune_rpc_server::RpcService;

use crate::world::{FakeStore, Link, World, dc, get, no_leader, ok_response, read, registration};

fn agent() -> NodeName {
    NodeName::new("agent-1").unwrap()
}

/// Creates two dc1 servers that share one state and serve their RPC ports.
fn world() -> (World, Arc<FakeStore>, Uplink) {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    for name in ["a", "b"] {
        let rpc = RpcService::new(Arc::new(tribune_core::NoAccessControl), dc("dc1"), store.clone(), None);
        world.put("dc1", name, move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move {
                if request.uri().path().starts_with("/rpc/") {
                    return rpc.handle_call(request.map(Full::new)).await;
                }
                ok_response(&format!("{name} {}", request.uri()))
            }
        });
    }

    let uplink =
        Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    (world, store, uplink)
}

#[tokio::test(start_paused = true)]
async fn uplink_forwards_requests_unchanged() {
    let (world, _, uplink) = world();
    for uri in ["/v1/kv/a?raw", "/v1/catalog/nodes?dc=dc1&stale", "/v1/catalog/nodes?dc=dc2"] {
        let (status, _, body) = read(uplink.handle(get(uri)).await).await;
        assert_eq!((status, &body[2..]), (200, uri));
    }
    assert_eq!(world.sent().len(), 3);
    let (_, _, body) = read(uplink.handle(get("/v1/catalog/nodes?near=_agent")).await).await;
    assert!(body.ends_with("?near=agent-1"), "{body}");
}

#[tokio::test(start_paused = true)]
async fn the_last_response_is_served_only_within_max_stale() {
    let (world, _, uplink) = world();
    let status = async |uri| read(uplink.handle(get(uri)).await).await.0;
    let strict = "/v1/catalog/nodes?max_stale=5s";
    let lenient = "/v1/catalog/nodes?max_stale=5m";
    assert_eq!([status(strict).await, status(lenient).await], [200, 200]);
    world.link("dc1", Link::Cut);
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!([status(strict).await, status(lenient).await], [500, 200]);
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_lock_holder_are_held_only_at_the_start_of_an_outage() {
    let (world, _, uplink) = world();
    let is_held = async |method: &str, uri: &str| {
        let started = tokio::time::Instant::now();
        let request = Request::builder().method(method).uri(uri).body(Full::<Bytes>::default()).unwrap();
        assert_eq!(uplink.handle(request).await.status(), 500);
        started.elapsed() >= Duration::from_secs(5)
    };
    world.link("dc1", Link::Cut);
    assert!(is_held("GET", "/v1/kv/jobs/.lock?consistent").await);
    assert!(!is_held("GET", "/v1/kv/jobs/.lock?consistent").await);
    assert!(!is_held("GET", "/v1/kv/jobs?recurse&consistent&dc=dc2").await);
    assert!(!is_held("PUT", "/v1/session/renew/c0477fcc-d9d7-9872-067c-d1cbf7cf237c").await);
    assert!(is_held("PUT", "/v1/kv/setting").await);
}

#[tokio::test(start_paused = true)]
async fn the_caches_outlast_a_restore_of_the_servers() {
    let (world, store, uplink) = world();
    store.register("web", "n1");
    let status = async |uri| read(uplink.handle(get(uri)).await).await.0;
    let topic = Topic::Service(FoldedName::new("web"));
    let has_records = async || uplink.catalog().read(&topic, ReadConsistency::Stale, &Authority::anonymous()).await;
    assert_eq!(status("/v1/catalog/nodes").await, 200);
    has_records().await.unwrap();

    world.link("dc1", Link::Cut);
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(status("/v1/catalog/nodes").await, 200);
    has_records().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn proposal_is_sent_once_and_reports_outcome() {
    let (world, store, uplink) = world();
    let command = registration("web", "n1");
    let propose = async |command| uplink.catalog().propose(command, &Authority::unrestricted()).await;
    assert_eq!(propose(command.clone()).await, Ok(CommandOutcome::Applied));
    assert_eq!(propose(command.clone()).await, Ok(CommandOutcome::Unchanged));

    *store.refuses.lock().unwrap() = Some(no_leader());
    assert_eq!(propose(command.clone()).await, Err(no_leader()));
    *store.refuses.lock().unwrap() = None;
    let before = world.sent().len();
    world.link("dc1", Link::OneWay);
    assert!(matches!(propose(registration("web", "n2")).await, Err(CallError::Unknown(_))));
    assert_eq!(world.sent().len(), before + 1);

    world.link("dc1", Link::Cut);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(propose(command).await, Err(CallError::NotSent("No known Consul servers".into())));
}

/// With a client agent's certificate, or from anywhere where there is no TLS, this once had no session ever end again.
#[tokio::test]
async fn server_only_commands_are_rejected_from_agents() {
    let store = Arc::new(FakeStore::default());
    store.register("web", "n1");
    let before = store.newest();
    let rpc = RpcService::new(Arc::new(tribune_core::NoAccessControl), dc("dc1"), store.clone(), None);
    let propose = async |command: &Command| {
        let body = Full::new(Bytes::from(rmp_serde::to_vec_named(command).unwrap()));
        let response = rpc.handle_call(Request::post("/rpc/propose").body(body).unwrap()).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap();
        (status, String::from_utf8_lossy(&body.to_bytes()).into_owned())
    };

    let node = NodeName::new("n1").unwrap();
    let config = tribune_core::autopilot::Config::default();
    let placed = NodeCoordinate { node: node.clone(), coordinate: Coordinate::unknown() };
    for command in [
        Command::Session(Box::new(SessionChange::KeepLeases { term: u64::MAX })),
        Command::Session(Box::new(SessionChange::EndDelays(Vec::new()))),
        Command::Kv(Box::new(KvChange::DeleteTree("".into()))),
        Command::SetAutopilot { config, expected: None },
        Command::Deregister(Deregistration { node: node.clone(), target: DeregistrationTarget::Node }),
        Command::PutCoordinates(vec![placed.clone(), placed.clone()]),
    ] {
        let (status, body) = propose(&command).await;
        assert_eq!(status, 400, "{command:?}: {body}");
    }
    assert_eq!(store.newest(), before);

    // Agent commands have the same encoding as `Command`.
    let target = AgentDeregistrationTarget::Check(CheckId::new("c").unwrap());
    for command in
        [registration("web", "n1"), AgentCommand::PutCoordinates([placed]), AgentCommand::Deregister { node, target }]
    {
        let packed = rmp_serde::to_vec_named(&command).unwrap();
        assert_eq!(rmp_serde::from_slice::<Command>(&packed).unwrap(), command.clone().into());
        assert_eq!(propose(&command.into()).await.0, 200);
    }
}

/// Starts two servers of dc1. The named ones have no leader, and hold writes until the timeout.
fn with_leaderless(leaderless: &'static [&'static str]) -> (World, Uplink) {
    let world = World::default();
    for name in ["a", "b"] {
        let store = Arc::new(FakeStore::default());
        let is_leaderless = leaderless.contains(&name);
        *store.refuses.lock().unwrap() = is_leaderless.then(no_leader);
        let rpc = RpcService::new(Arc::new(tribune_core::NoAccessControl), dc("dc1"), store, None);
        world.put("dc1", name, move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move {
                if request.uri().path().starts_with("/rpc/") {
                    return rpc.handle_call(request.map(Full::new)).await;
                }
                if !is_leaderless {
                    return ok_response("written");
                }
                tokio::time::sleep(Duration::from_secs(7)).await;
                let mut refusal = ok_response("No cluster leader");
                *refusal.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
                mark_leaderless(refusal)
            }
        });
    }

    let config = ForwardingConfig { seed: 1, ..ForwardingConfig::default() };
    let uplink = Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), config);
    (world, uplink)
}

/// Performs a read that any server can serve.
async fn read_from_any_server(uplink: &Uplink) {
    let looking = uplink.catalog();
    looking.wait_for_change(&Topic::Nodes, Index(0), Duration::ZERO, &Authority::anonymous()).await.unwrap();
}

async fn write(uplink: &Uplink) -> (u16, String, Duration) {
    let started = tokio::time::Instant::now();
    let (status, headers, body) =
        read(uplink.handle(Request::put("/v1/kv/a").body(Full::<Bytes>::default()).unwrap()).await).await;
    assert!(headers.keys().all(|name| !name.as_str().starts_with("x-tribune")), "{headers:?}");
    (status, body, started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn write_fails_over_from_leaderless_server() {
    let (world, uplink) = with_leaderless(&["a"]);
    // The leaderless server is the nearest, and serves requests that need no leader.
    world.link("b", Link::Up(Duration::from_millis(50)));
    for _ in 0..3 {
        read_from_any_server(&uplink).await;
    }
    assert_eq!(world.sent().pop().unwrap().to, "a");

    let mut slow = 0;
    for _ in 0..40 {
        let (status, body, elapsed) = write(&uplink).await;
        assert_eq!((status, body.as_str()), (200, "written"));
        assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
        slow += usize::from(elapsed > Duration::from_secs(1));
        tokio::time::sleep(Duration::from_secs(1)).await;
        read_from_any_server(&uplink).await;
    }
    assert_eq!(slow, 1, "only the first write waits for the leaderless server");
}

#[tokio::test(start_paused = true)]
async fn writes_go_to_the_leader_until_it_falls_silent() {
    let world = World::default();
    world.put("dc1", "a", |_: Request<Bytes>| async {
        let mut response = ok_response("passed on");
        add_follower_hint(&mut response);
        response
    });
    world.put("dc1", "b", |_: Request<Bytes>| async { ok_response("written") });
    world.link("b", Link::Up(Duration::from_millis(50)));
    let config = ForwardingConfig { seed: 1, ..ForwardingConfig::default() };
    let uplink = Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), config);
    write(&uplink).await;
    for _ in 0..5 {
        assert_eq!(write(&uplink).await.1, "written", "the leader is preferred although it is slower");
    }

    world.link("b", Link::Cut);
    let later = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        write(&uplink).await
    };
    let (lost, moved) = futures::join!(write(&uplink), later);
    assert_eq!((lost.0, moved.1.as_str()), (500, "passed on"));
}

#[tokio::test(start_paused = true)]
async fn write_without_leader_fails_after_one_hold_timeout() {
    let (world, uplink) = with_leaderless(&["a", "b"]);
    for _ in 0..5 {
        let (status, body, elapsed) = write(&uplink).await;
        assert_eq!((status, body.as_str()), (500, "No cluster leader"));
        assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
    }
    assert_eq!(world.sent().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn node_slice_supports_reads_and_waits() {
    let (_, store, uplink) = world();
    let topic = Topic::Node(FoldedName::new("n1"));
    store.register("web", "n1");
    store.register("db", "n2");

    let catalog = uplink.catalog();
    let authority = Authority::unrestricted();
    let state = catalog.read(&topic, ReadConsistency::Default, &authority).await.unwrap();
    let view = state.view(&authority);
    assert_eq!(view.node("n1").unwrap().instances().count(), 1);
    assert!(view.node("n2").is_none());

    let index = state.index_of(&topic);
    let waiting = catalog.wait_for_change(&topic, index, Duration::from_secs(30), &authority);
    let change = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        store.register("api", "n1");
    };

    let (changed, ()) = futures::join!(waiting, change);
    let changed = changed.unwrap();
    assert!(changed.index_of(&topic) > index && index > Index(0));
    assert_eq!(changed.view(&authority).node("n1").unwrap().instances().count(), 2);

    *store.refuses.lock().unwrap() = Some(no_leader());
    let refused = catalog.read(&topic, ReadConsistency::Default, &authority).await;
    assert_eq!(refused.unwrap_err(), no_leader());
}

/// Regression: an alias check of a removed node made its agent query the servers in a busy loop.
#[tokio::test(start_paused = true)]
async fn wait_for_missing_node_polls_only_on_node_changes() {
    let (world, store, uplink) = world();
    store.register("web", "n1");
    let topic = Topic::Node(FoldedName::new("n2"));
    let authority = Authority::unrestricted();
    let catalog = uplink.catalog();
    let waiting = catalog.wait_for_change(&topic, Index(0), Duration::from_secs(30), &authority);
    let changes = async {
        for (after, node) in [(5, "n3"), (5, "n2")] {
            tokio::time::sleep(Duration::from_secs(after)).await;
            store.register("web", node);
        }
    };

    let started = tokio::time::Instant::now();
    let (found, ()) = futures::join!(waiting, changes);
    assert!(found.unwrap().view(&authority).node("n2").is_some());
    assert!(started.elapsed() < Duration::from_secs(11), "{:?}", started.elapsed());
    assert!(world.sent().len() <= 4, "{:?}", world.sent());

    let absent = Topic::Node(FoldedName::new("n9"));
    let nothing = catalog.wait_for_change(&absent, Index(0), Duration::from_secs(30), &authority);
    assert!(nothing.await.unwrap().view(&authority).node("n9").is_none());
    assert!(started.elapsed() > Duration::from_secs(40), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn server_outage_serves_cached_response_with_age() {
    let (world, _, uplink) = world();
    let uri = "/v1/health/service/web?passing";
    assert_eq!(uplink.handle(get(uri)).await.status(), 200);
    world.link("dc1", Link::Cut);
    tokio::time::sleep(Duration::from_secs(90)).await;
    let (status, headers, _) = read(uplink.handle(get(uri)).await).await;
    assert_eq!((status, headers["x-cache"].to_str().unwrap()), (200, "HIT"));
    assert_eq!(headers["age"], "97", "the read has waited for the hold timeout");
    for uri in ["/v1/health/service/db", "/v1/kv/a", "/v1/health/service/web?passing&consistent"] {
        let (status, _, body) = read(uplink.handle(get(uri)).await).await;
        assert_eq!((status, body.as_str()), (500, "No known Consul servers"), "{uri}");
    }
}

/// A server that cannot reach the other datacenter returns its cached response without knowing the client's age limit.
#[tokio::test(start_paused = true)]
async fn server_cached_response_keeps_age_and_honors_cache_control() {
    let world = World::default();
    world.put("dc1", "a", move |_: Request<Bytes>| async move {
        let mut response = ok_response("kept");
        for (name, value) in
            [("x-cache", "HIT"), ("age", "12"), ("x-consul-index", "7"), ("x-consul-knownleader", "false")]
        {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    });

    let uplink =
        Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    let fetch = async |control: &str| {
        let mut request = get("/v1/catalog/nodes?dc=dc2&cached");
        request.headers_mut().insert("cache-control", control.parse().unwrap());
        let (status, headers, _) = read(uplink.handle(request).await).await;
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        (status, header("x-cache"), header("age"))
    };

    let hit = |age: &str| (200, Some("HIT".to_owned()), Some(age.to_owned()));
    assert_eq!(fetch("").await, hit("12"));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(fetch("").await, hit("12"), "the response is fetched again and has the same age");
    assert_eq!(fetch("max-age=20").await, hit("12"));
    assert_eq!(fetch("must-revalidate").await, (500, None, None));
    assert_eq!(fetch("max-age=5").await, (500, None, None));
    assert_eq!(fetch("max-age=5, stale-if-error=60").await, hit("12"));
}

#[tokio::test(start_paused = true)]
async fn request_fails_without_known_servers() {
    let world = World::default();
    let uplink =
        Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    let (status, _, body) = read(uplink.handle(get("/v1/kv/a")).await).await;
    assert_eq!((status, body.as_str()), (500, "No known Consul servers"));
}

/// A blocking query may have been open for a long time when its server dies. The other servers were not contacted
/// during that time, so they must still be tried.
#[tokio::test(start_paused = true)]
async fn blocking_query_fails_over_when_server_dies() {
    let world = World::default();
    for name in ["a", "b"] {
        let links = world.clone();
        world.put("dc1", name, move |request: Request<Bytes>| {
            let links = links.clone();
            async move {
                let waits = request.uri().query().is_some_and(|query| query.contains("wait"));
                if waits && links.sent().len() == 1 {
                    tokio::time::sleep(Duration::from_secs(20)).await;
                    links.link(name, Link::Closed);
                    return ok_response("");
                }
                ok_response("here")
            }
        });
        // In-flight requests are lost when a server dies.
        world.link(name, Link::OneWay);
    }

    let uplink =
        Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    let waiting = uplink.handle(get("/v1/catalog/nodes?index=7&wait=60s"));
    let meanwhile = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let first_server = world.sent()[0].to.clone();
        let other = if first_server == "a" { "b" } else { "a" };
        world.link(other, Link::Up(Duration::from_millis(1)));
    };

    let (result, ()) = futures::join!(waiting, meanwhile);
    let (status, _, body) = read(result).await;
    assert_eq!((status, body.as_str()), (200, "here"));
}

#[tokio::test(start_paused = true)]
async fn responses_from_a_servers_cache_of_other_datacenters_keep_their_marks() {
    let world = World::default();
    world.put("dc1", "a", |request: Request<Bytes>| async move {
        let mut response = ok_response(&request.uri().to_string());
        for (name, value) in [("age", "7200"), ("x-tribune-unreachable", "dc2"), ("x-consul-index", "5")] {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    });

    let uplink =
        Uplink::new(dc("dc1"), agent(), world.transport("dc1"), world.discovery("dc1"), ForwardingConfig::default());
    for query in ["cached&dc=dc2", "cached&dc=_all", "cached&sg=europe", "dc=_all", "cached&dc=dc2"] {
        let uri = format!("/v1/health/service/web?{query}");
        let before = world.sent().len();
        let (status, headers, body) = read(uplink.handle(get(&uri)).await).await;
        assert_eq!((status, body), (200, uri));
        assert!(headers["age"] == "7200" && headers["x-tribune-unreachable"] == "dc2", "{headers:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(world.sent().len(), before + 1, "{query} is neither cached nor refreshed here");
    }

    let mut strict = get("/v1/health/service/web?cached&dc=dc2");
    strict.headers_mut().insert("cache-control", "max-age=5".parse().unwrap());
    uplink.handle(strict).await;
    assert_eq!(world.sent().pop().unwrap().headers["cache-control"], "max-age=5", "the server applies the limit");
}

#[tokio::test(start_paused = true)]
async fn the_union_of_all_datacenters_is_never_shared_with_a_local_read() {
    let (_, _, uplink) = world();
    let fetch = async |uri| read(uplink.handle(get(uri)).await).await.2;
    let (all, local) = tokio::join!(fetch("/v1/catalog/services?datacenter=_all"), fetch("/v1/catalog/services"));
    assert_eq!((&all[2..], &local[2..]), ("/v1/catalog/services?dc=_all", "/v1/catalog/services"));
}
