//! Tests for the gateway: peer authorization, loop detection, and relaying through a third datacenter.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::time::Instant;
use tower::ServiceExt;
use tribune_api::{OriginAgent, WriterAddress};
use tribune_core::Authorizer;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::DatacenterTrust;
use tribune_federation::{Gateway, WanRoute};
use tribune_net::{ClientAddress, PeerIdentity, PeerRole, RemoteBody};
use tribune_rpc::NodeCall;
use tribune_rpc::forward::request::mark_default_token;
use tribune_rpc_server::RpcService;

use crate::tokens::{Guard, put_reader};
use crate::topology::{cluster_of, direct_route};
use crate::world::{FakeStore, Link, World, dc, fetch, get, ok_response, read};

/// The HTTP service of a datacenter, which echoes its name and the request.
async fn api(name: &'static str, request: Request<Body>) -> Response<RemoteBody> {
    let uri = request.uri().to_string();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    ok_response(&format!("{name} {uri} {}", String::from_utf8_lossy(&body)))
}

fn put_server(world: &World, datacenter: &'static str) {
    let inner = Router::new().fallback(move |request| api(datacenter, request));
    world.put_server(datacenter, datacenter, Arc::new(FakeStore::default()), inner);
}

/// Sends a request to a dc2 gateway with the given peer identity.
async fn call_gateway(role: PeerRole, from: Option<&str>, via: &str, uri: &str) -> (u16, String) {
    let world = World::default();
    world.put_echo("dc1", "a", Duration::ZERO);
    world.put_echo("dc3", "c", Duration::ZERO);
    let forwarder = world.forwarder("dc2");
    let rpc = RpcService::new(
        Arc::new(tribune_core::NoAccessControl),
        dc("dc2"),
        Arc::new(FakeStore::default()),
        Some(forwarder.datacenter_transport()),
    );

    let inner = Router::new().fallback(|request| api("dc2", request));
    let gateway = Gateway::new(dc("dc2"), inner, rpc, forwarder).into_router();
    let mut request = get(uri);
    if !via.is_empty() {
        request.headers_mut().insert("x-tribune-via", via.parse().unwrap());
    }
    if let Some(from) = from {
        request.extensions_mut().insert(PeerIdentity { role, datacenter: dc(from), host: None, expires: UNIX_EPOCH });
    }

    let (status, headers, body) = read(gateway.oneshot(request).await.unwrap()).await;
    assert_eq!(headers["x-tribune-from"], "dc2");
    (status, body)
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_cannot_write_in_the_name_of_another() {
    let world = World::default();
    world.put_echo("dc1", "a", Duration::ZERO);
    let forwarder = world.forwarder("dc2");
    let store = Arc::new(FakeStore::default());
    let rpc = RpcService::new(
        Arc::new(tribune_core::NoAccessControl),
        dc("dc2"),
        store,
        Some(forwarder.datacenter_transport()),
    );
    let echo_origin = |mut request: Request<Body>| async move {
        tribune_rpc::accept_origin(&mut request);
        request.extensions().get::<Arc<OriginAgent>>().unwrap().to_header()
    };
    let gateway = Gateway::new(dc("dc2"), Router::new().fallback(echo_origin), rpc, forwarder).into_router();

    let peer = IpAddr::from([10, 0, 0, 1]);
    let forged = r#"{"node":"n","datacenter":"dc2","settings":{},"writer":"192.0.2.1"}"#;
    for (header, client) in [(forged, Some(IpAddr::from([192, 0, 2, 1]))), ("unreadable", None)] {
        let request = Request::put("/v1/kv/a")
            .header("x-tribune-via", "dc1")
            .header("x-tribune-origin", header)
            .extension(PeerIdentity { role: PeerRole::Server, datacenter: dc("dc1"), host: None, expires: UNIX_EPOCH })
            .extension(ClientAddress(peer));
        let (_, _, body) = read(gateway.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).await;
        let origin = OriginAgent::from_header(body.as_bytes()).expect(&body);
        assert_eq!(origin.datacenter, dc("dc1"));
        assert_eq!(origin.writer, Some(WriterAddress::Reported { peer: Some(peer), client }));
    }
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_host_does_not_pass_the_gateway() {
    let world = World::default();
    world.put_echo("dc1", "a", Duration::ZERO);
    let rpc = RpcService::new(Arc::new(tribune_core::NoAccessControl), dc("dc2"), Arc::new(FakeStore::default()), None);
    let echo_token = |request: Request<Body>| async move { request.headers()["x-consul-token"].as_bytes().to_vec() };
    let gateway =
        Gateway::new(dc("dc2"), Router::new().fallback(echo_token), rpc, world.forwarder("dc2")).into_router();

    let host = TokenSecret::for_host([7; 16]);
    for (secret, passes) in [(host.to_operator(), false), (host, false), (TokenSecret::new("application"), true)] {
        let request = Request::get("/v1/kv/a")
            .header("x-tribune-via", "dc1")
            .header("x-consul-token", secret.expose_secret())
            .extension(PeerIdentity { role: PeerRole::Server, datacenter: dc("dc1"), host: None, expires: UNIX_EPOCH });
        let (_, _, body) = read(gateway.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).await;
        assert_eq!(body == secret.expose_secret(), passes, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_accepts_servers_of_federated_datacenters() {
    let fetch = |uri| call_gateway(PeerRole::Server, Some("dc1"), "dc1", uri);
    assert_eq!(fetch("/v1/kv/a?dc=DC2&raw").await, (200, "dc2 /v1/kv/a?dc=DC2&raw ".to_owned()));
    assert_eq!(fetch("/v1/kv/a").await, (200, "dc2 /v1/kv/a ".to_owned()));
    assert_eq!(fetch("/rpc/ping?dc=dc2").await, (200, String::new()));
}

#[tokio::test(start_paused = true)]
async fn link_call_is_open_to_any_server() {
    for from in ["dc1", "dc2", "dc9"] {
        assert_eq!(
            call_gateway(PeerRole::Server, Some(from), from, "/rpc/link").await,
            (200, format!("link from {from}"))
        );
    }
    assert_eq!(call_gateway(PeerRole::Client, Some("dc1"), "dc1", "/rpc/link").await.0, 403);
}

#[tokio::test(start_paused = true)]
async fn a_relay_delivers_no_request_to_a_superseded_cluster() {
    for (known_to_relay, is_delivered) in [(0, true), (7, false)] {
        let world = World::default();
        ["dc1", "dc2", "dc3"].into_iter().for_each(|name| put_server(&world, name));
        let relayed = WanRoute { is_direct: false, relays: vec![dc("dc2")], ..direct_route("dc3") };
        world.topology("dc1").set_route("dc3", relayed);
        let cluster = Some(cluster_of("dc3").with_rebuild(known_to_relay));
        world.topology("dc2").set_route("dc3", WanRoute { cluster, ..direct_route("dc3") });
        assert_eq!(fetch(&world.forwarder("dc1"), "dc3", "/v1/kv/a").await.0 == 200, is_delivered);
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_id_mismatch_is_rejected_in_both_directions() {
    for (viewer, twin, is_relayed) in [("dc1", "dc3", false), ("dc3", "dc1", false), ("dc1", "dc3", true)] {
        let world = World::default();
        ["dc1", "dc3"].into_iter().for_each(|name| put_server(&world, name));
        let mut route = WanRoute { cluster: Some(cluster_of("other")), ..direct_route(twin) };
        if is_relayed {
            put_server(&world, "dc2");
            route.is_direct = false;
            route.relays = vec![dc("dc2")];
        }
        world.topology(viewer).set_route(twin, route);
        let (status, _, body) = fetch(&world.forwarder("dc1"), "dc3", "/v1/kv/a").await;
        assert_eq!(status, if is_relayed { 500 } else { 403 }, "{viewer}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_rejects_unauthorized_and_unroutable_requests() {
    let server = PeerRole::Server;
    for (role, from, via, uri, status, text) in [
        (server, None, "dc1", "/v1/kv/a", 403, "require TLS"),
        (PeerRole::Client, Some("dc1"), "dc1", "/v1/kv/a", 403, "client certificate cannot act for datacenter dc1"),
        (server, Some("dc2"), "dc2", "/v1/kv/a", 403, "the caller is also in dc2"),
        (server, Some("dc9"), "dc9", "/v1/kv/a", 403, "dc9 is not federated with dc2"),
        (server, Some("dc1"), "dc3", "/v1/kv/a", 403, "dc1 cannot act for datacenter dc3"),
        (server, Some("dc1"), "dc1,dc3", "/v1/kv/a", 403, "dc1 cannot act for datacenter dc3"),
        (server, Some("dc1"), "", "/v1/kv/a", 403, "does not specify its source datacenter"),
        (server, Some("dc1"), "dc2,dc1", "/v1/kv/a", 508, "forwarding loop"),
        (server, Some("dc1"), "dc1", "/v1/agent/self", 403, "not available to other datacenters"),
        (server, Some("dc1"), "dc1", "/v1/%61gent/leave", 403, "not available to other datacenters"),
        (server, Some("dc1"), "dc1", "/raft/vote", 403, "not available to other datacenters"),
        (server, Some("dc1"), "dc1", "/rpc/propose", 403, "not available to other datacenters"),
        (server, Some("dc1"), "dc1", "/rpc/prefetch", 403, "not available to other datacenters"),
        (server, Some("dc1"), "dc1", "/rpc/link?dc=dc3", 403, "never relayed"),
        (server, Some("dc1"), "dc1", "/rpc/acl-copy?dc=dc3", 403, "never relayed"),
        (server, Some("dc1"), "dc9,dc1", "/v1/kv/a", 403, "dc9 is not federated with dc2"),
        (server, Some("dc9"), "dc9", "/rpc/ping", 403, "dc9 is not federated with dc2"),
        (server, Some("dc1"), "dc1", "/v1/kv/a?dc=dc8", 500, "No path to datacenter"),
        (server, Some("dc1"), "dc3,dc1", "/v1/kv/a?dc=dc3", 500, "no server currently reachable"),
    ] {
        let (got, body) = call_gateway(role, from, via, uri).await;
        assert_eq!(got, status, "{uri} {via}: {body}");
        assert!(body.contains(text), "{uri} {via}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_is_relayed_when_direct_link_is_cut() {
    let world = World::default();
    world.put_echo("dc1", "home", Duration::ZERO);
    put_server(&world, "dc2");
    put_server(&world, "dc3");
    world.link_between("dc1", "dc3", Link::Cut);

    let forwarder = world.forwarder("dc1");
    for limit in [3500, 20] {
        let started = Instant::now();
        let (status, headers, body) = fetch(&forwarder, "dc3", "/v1/kv/a?raw").await;
        assert_eq!((status, body.as_str()), (200, "dc3 /v1/kv/a?raw&dc=dc3 "));
        assert!(headers.keys().all(|name| !name.as_str().starts_with("x-tribune")));
        assert!(started.elapsed() <= Duration::from_millis(limit), "{:?}", started.elapsed());
    }

    let sent = world.sent();
    let hops: Vec<_> =
        sent.iter().map(|sent| (sent.to.as_str(), sent.headers["x-tribune-via"].to_str().unwrap())).collect();
    assert_eq!(&hops[..2], [("dc2", "dc1"), ("dc3", "dc1,dc2")]);

    let write = Request::put("/v1/kv/a").body(Full::new(Bytes::from_static(b"v"))).unwrap();
    let (status, _, body) = read(forwarder.handle(&dc("dc3"), write).await).await;
    assert_eq!((status, body.as_str()), (200, "dc3 /v1/kv/a?dc=dc3 v"));
}

#[tokio::test(start_paused = true)]
async fn unreachable_datacenter_times_out_then_fails_fast() {
    let world = World::default();
    world.put_echo("dc1", "home", Duration::ZERO);
    for datacenter in ["dc2", "dc3", "dc4"] {
        put_server(&world, datacenter);
    }

    world.link("dc3", Link::Cut);
    let forwarder = world.forwarder("dc1");
    for limit in [7000, 3500, 50, 50] {
        let started = Instant::now();
        let (status, _, body) = fetch(&forwarder, "dc3", "/v1/kv/a").await;
        assert_eq!((status, body.as_str()), (500, "Remote DC has no server currently reachable"));
        assert!(started.elapsed() <= Duration::from_millis(limit), "{:?}", started.elapsed());
    }
    let farthest = world.sent().iter().map(|sent| sent.headers["x-tribune-via"].len()).max();
    assert_eq!(farthest, Some("dc1".len()), "no request was relayed twice");
}

/// A gateway that has just started knows no peers yet, so its rejection does not speak for its datacenter.
#[tokio::test(start_paused = true)]
async fn gateway_without_peer_list_is_skipped() {
    let newcomer = |world: &World, name: &'static str| {
        // Its own world has no peers.
        let alone = World::default();
        let forwarder = alone.forwarder("dc2");
        let rpc = RpcService::new(
            Arc::new(tribune_core::NoAccessControl),
            dc("dc2"),
            Arc::new(FakeStore::default()),
            Some(forwarder.datacenter_transport()),
        );
        let gateway = Gateway::new(dc("dc2"), Router::new().fallback(|request| api("dc2", request)), rpc, forwarder)
            .into_router();
        world.put("dc2", name, move |request: Request<Bytes>| {
            let gateway = gateway.clone();
            async move { gateway.oneshot(request.map(Full::new)).await.unwrap().map(tribune_net::remote_body) }
        });
    };

    let write = || Request::put("/v1/kv/a").body(Full::new(Bytes::from_static(b"v"))).unwrap();
    let world = World::default();
    world.put_echo("dc1", "home", Duration::ZERO);
    for name in ["new1", "new2"] {
        newcomer(&world, name);
    }

    let forwarder = world.forwarder("dc1");
    for _ in 0..3 {
        // Without another gateway, the client receives the rejection.
        let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/a").await;
        assert_eq!(status, 403);
        assert!(body.contains("dc1 is not federated with dc2"), "{body}");
    }

    // The rejection is not reported once the gateway is unreachable.
    for name in ["new1", "new2"] {
        world.link(name, Link::Closed);
    }

    tokio::time::sleep(Duration::from_secs(5)).await;
    let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (500, "Remote DC has no server currently reachable"));
    for name in ["new1", "new2"] {
        world.link(name, Link::Up(Duration::from_millis(1)));
    }

    put_server(&world, "dc2");
    let forwarder = world.forwarder("dc1");
    for _ in 0..20 {
        let (status, _, body) = fetch(&forwarder, "dc2", "/v1/kv/a").await;
        assert_eq!((status, body.as_str()), (200, "dc2 /v1/kv/a?dc=dc2 "));
        let (status, _, body) = read(world.forwarder("dc1").handle(&dc("dc2"), write()).await).await;
        assert_eq!((status, body.as_str()), (200, "dc2 /v1/kv/a?dc=dc2 v"));
    }
}

/// Returns a dc2 gateway that is federated with dc1 and dc3, and takes a minute to serve `/v1/kv/slow`.
fn slow_gateway(world: &World) -> Router {
    slow_gateway_with(world, Arc::new(tribune_core::NoAccessControl))
}

/// Returns a [`slow_gateway`] that knows the token `reader`.
fn slow_gateway_with_acls(world: &World) -> Router {
    let store = Arc::new(FakeStore::default());
    put_reader(&store, 1, "reader", &[], false);
    slow_gateway_with(world, Arc::new(Guard("dc2", store)))
}

fn slow_gateway_with(world: &World, authorizer: Arc<dyn Authorizer>) -> Router {
    world.put_echo("dc1", "a", Duration::ZERO);
    world.put_echo("dc3", "c", Duration::ZERO);
    let forwarder = world.forwarder("dc2");
    let rpc =
        RpcService::new(authorizer, dc("dc2"), Arc::new(FakeStore::default()), Some(forwarder.datacenter_transport()));

    let inner = Router::new().fallback(|request: Request<Body>| async move {
        if request.uri().path() == "/v1/kv/slow" {
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        api("dc2", request).await
    });
    Gateway::new(dc("dc2"), inner, rpc, forwarder).into_router()
}

/// Sends a request from a server of the last datacenter in `via`, and returns the status.
async fn status_of(gateway: Router, via: &'static str, mut request: Request<Body>) -> u16 {
    request.headers_mut().insert("x-tribune-via", via.parse().unwrap());
    let role = PeerRole::Server;
    let datacenter = dc(via.rsplit(',').next().unwrap());
    request.extensions_mut().insert(PeerIdentity { role, datacenter, host: None, expires: UNIX_EPOCH });
    gateway.oneshot(request).await.unwrap().status().as_u16()
}

#[tokio::test(start_paused = true)]
async fn request_limits_apply_per_datacenter() {
    let gateway = slow_gateway(&World::default());
    let fetch = |via: &'static str, uri: &'static str| status_of(gateway.clone(), via, get(uri).map(Body::new));
    let waiting: Vec<_> = (0..5000).map(|_| tokio::spawn(fetch("dc1", "/v1/kv/slow?index=1"))).collect();
    let slow: Vec<_> = (0..4096).map(|_| tokio::spawn(fetch("dc1", "/v1/kv/slow"))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fetch("dc1", "/v1/kv/a").await, 429);
    assert_eq!(fetch("dc3", "/v1/kv/a").await, 200, "other datacenters are unaffected");
    assert_eq!(fetch("dc1", "/rpc/ping").await, 200, "nor are internal calls");
    for status in futures::future::join_all(slow.into_iter().chain(waiting)).await {
        assert_eq!(status.unwrap(), 200);
    }
    assert_eq!(fetch("dc1", "/v1/kv/a").await, 200);
}

#[tokio::test(start_paused = true)]
async fn large_requests_take_more_of_a_gateway() {
    let gateway = slow_gateway(&World::default());
    let body = Bytes::from(vec![0; 8 << 20]);
    let put = |uri: &'static str| {
        let request = Request::put(uri).body(Body::from(body.clone())).unwrap();
        status_of(gateway.clone(), "dc1", request)
    };
    let slow: Vec<_> = (0..31).map(|_| tokio::spawn(put("/v1/kv/slow"))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(put("/v1/kv/a").await, 429);
    assert_eq!(status_of(gateway.clone(), "dc1", get("/v1/kv/a").map(Body::new)).await, 200);
    slow.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn relayed_requests_count_against_the_limits_of_their_origin() {
    let gateway = slow_gateway(&World::default());
    let fetch = |via: &'static str, uri: &'static str| status_of(gateway.clone(), via, get(uri).map(Body::new));
    let slow: Vec<_> = (0..4096).map(|_| tokio::spawn(fetch("dc3,dc1", "/v1/kv/slow"))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((fetch("dc3", "/v1/kv/a").await, fetch("dc1", "/v1/kv/a").await), (429, 200));
    for status in futures::future::join_all(slow).await {
        assert_eq!(status.unwrap(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_of_a_restricted_datacenter_is_denied_without_reading_its_body() {
    let world = World::default();
    let gateway = slow_gateway(&world);
    world.topology("dc2").restrict("dc1");
    for uri in ["/v1/snapshot", "/v1/kv/a", "/v1/kv/a?dc=dc3"] {
        let status = status_of(gateway.clone(), "dc1", Request::put(uri).body(endless_body()).unwrap());
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), status).await, Ok(403), "{uri}");
    }
}

fn endless_body() -> Body {
    Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>())
}

#[tokio::test(start_paused = true)]
async fn every_call_refuses_other_callers_before_reading_its_body() {
    use DatacenterTrust::{NotAdded, Restricted, Trusted};
    use NodeCall::{AclCopy, AclVersion, Feed, KvCopy, Lookup, Ping, RootReport, TokenUsage};

    let world = World::default();
    let gateway = slow_gateway(&world);
    for (via, trust, allowed) in [
        ("dc9", Trusted, vec![]),
        ("dc2", Trusted, vec![]),
        ("dc1", Restricted, vec![Ping, Feed, AclCopy, KvCopy, RootReport, Lookup]),
        ("dc1,dc3", Restricted, vec![Ping, Feed, AclCopy, KvCopy, RootReport, Lookup]),
        ("dc3,dc1", Restricted, vec![]),
        ("dc1", NotAdded, vec![Ping, Feed, AclCopy, KvCopy, RootReport, Lookup]),
        ("dc3,dc1", NotAdded, vec![Ping, Feed, AclCopy, KvCopy, RootReport, Lookup]),
        ("dc1", Trusted, vec![Ping, Feed, AclCopy, KvCopy, RootReport, Lookup, AclVersion, TokenUsage]),
    ] {
        world.topology("dc2").set_trust("dc1", trust);
        for call in NodeCall::ALL {
            let status = |body| status_of(gateway.clone(), via, Request::post(call.path()).body(body).unwrap());
            if call == NodeCall::Link || allowed.contains(&call) {
                let oversized = Body::from(vec![0_u8; call.spec().request_bytes_max + 1]);
                assert_eq!(status(oversized).await, 413, "{call:?} from {via}, {trust:?}");
            } else {
                assert_eq!(status(endless_body()).await, 403, "{call:?} from {via}, {trust:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_gateway_authorizes_a_restore_before_reading_the_archive() {
    let gateway = slow_gateway_with_acls(&World::default());
    for uri in ["/v1/snapshot", "/v1/snapshot?dc=dc3"] {
        for secret in ["made-up", "reader"] {
            let request = Request::put(uri).header("x-consul-token", secret).body(endless_body()).unwrap();
            assert_eq!(status_of(gateway.clone(), "dc1", request).await, 403, "{uri} {secret}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_displaces_anonymous_requests_at_a_full_gateway() {
    // A write that has begun is completed, although it has lost its place.
    for (method, failures) in [("GET", vec![429]), ("PUT", vec![])] {
        let gateway = slow_gateway_with_acls(&World::default());
        let send = |uri: &'static str, secret: String| {
            let request = Request::builder().method(method).uri(uri).header("x-consul-token", secret);
            status_of(gateway.clone(), "dc1", request.body(Body::empty()).unwrap())
        };
        let slow: Vec<_> = (0..4096).map(|at| tokio::spawn(send("/v1/kv/slow", format!("made-up-{at}")))).collect();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(send("/v1/kv/a", "made-up".to_owned()).await, 429);
        assert_eq!(send("/v1/kv/a", "reader".to_owned()).await, 200);

        let statuses = futures::future::try_join_all(slow).await.unwrap();
        assert_eq!(statuses.into_iter().filter(|status| *status != 200).collect::<Vec<_>>(), failures);
    }
}

#[tokio::test(start_paused = true)]
async fn a_default_token_is_anonymous_at_a_full_gateway() {
    let gateway = slow_gateway_with_acls(&World::default());
    let send = |uri: &'static str, is_default: bool| {
        let mut request = Request::get(uri).header("x-consul-token", "reader").body(Body::empty()).unwrap();
        if is_default {
            mark_default_token(request.headers_mut());
        }
        status_of(gateway.clone(), "dc1", request)
    };
    let slow: Vec<_> = (0..4096).map(|_| tokio::spawn(send("/v1/kv/slow", true))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((send("/v1/kv/a", true).await, send("/v1/kv/a", false).await), (429, 200));
    slow.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn a_gateway_without_state_reports_no_leader_instead_of_a_denial() {
    let world = World::default();
    let store = Arc::new(FakeStore::default());
    store.is_blank.store(true, std::sync::atomic::Ordering::Relaxed);
    put_server(&world, "dc1");
    world.put_server("dc2", "dc2", store, Router::new());
    world.topology("dc2").restrict("dc1");
    let (status, _, body) = fetch(&world.forwarder("dc1"), "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (500, "No cluster leader"));
}

#[tokio::test(start_paused = true)]
async fn unread_relayed_responses_are_limited_and_yield_to_a_token() {
    let world = World::default();
    let gateway = slow_gateway_with_acls(&world);
    world.put_echo("dc2", "b", Duration::ZERO);
    let large = Bytes::from(vec![0_u8; 1 << 20]);
    world.put_server("dc4", "dc4", Arc::default(), Router::new().fallback(move || std::future::ready(large.clone())));
    let send = async |secret: &str| {
        let peer = PeerIdentity { role: PeerRole::Server, datacenter: dc("dc1"), host: None, expires: UNIX_EPOCH };
        let request = Request::get("/v1/kv/a?dc=dc4").header("x-tribune-via", "dc1").header("x-consul-token", secret);
        gateway.clone().oneshot(request.extension(peer).body(Body::empty()).unwrap()).await.unwrap()
    };

    let mut unread = Vec::new();
    for _ in 0..tribune_rpc::UNREAD_BYTES_MAX >> 20 {
        unread.push(send("made-up").await);
    }
    assert_eq!(send("made-up").await.status(), 429);
    assert_eq!(send("reader").await.status(), 200);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(unread.remove(0).into_body().collect().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_datacenter_cannot_block_a_promotion() {
    let world = World::default();
    world.put_echo("dc3", "c", Duration::ZERO);
    *world.topology("dc2").acl_primary.lock().unwrap() = Some(dc("dc1"));
    let forwarder = world.forwarder("dc2");
    for (trust, objections) in
        [(DatacenterTrust::Trusted, 1), (DatacenterTrust::NotAdded, 0), (DatacenterTrust::Restricted, 0)]
    {
        world.topology("dc2").set_trust("dc3", trust);
        let findings =
            forwarder.find_objections_to_primary(&dc("dc2"), &dc("dc2"), &FakeStore::default()).await.unwrap();
        assert_eq!(findings.len(), objections, "{trust:?}: {findings:?}");
    }
}
