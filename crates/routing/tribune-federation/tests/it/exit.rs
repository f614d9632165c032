//! Tests for what leaves for another datacenter, and for what its responses can contain.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{sleep, timeout};
use tribune_api::{EntrySettings, OriginAgent, WriterAddress};
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, CallError, DatacenterName, ForeignCatalogs, FoundRecords, NodeName, Topic};
use tribune_federation::{ConsulExit, forward_to_consul};
use tribune_net::remote_body;
use tribune_rpc_server::ServerResolver;

use crate::tokens::{put_reader, start_mirror, with_token};
use crate::world::{FakeStore, World, dc, fetch, get, read};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a world in which `edge` responds to everything with this status and these headers.
fn responding(status: u16, headers: &'static [(&'static str, &'static str)]) -> World {
    let world = World::default();
    world.put("edge", "e", move |request: Request<Bytes>| async move {
        let mut response = Response::builder();
        if request.uri().path() != "/rpc/ping" {
            response = headers.iter().fold(response.status(status), |it, (name, value)| it.header(*name, *value));
        }
        response.body(remote_body(Body::from("<script>"))).unwrap()
    });
    world
}

#[tokio::test(start_paused = true)]
async fn no_secret_leaves_for_an_untrusted_datacenter() {
    let world = responding(200, &[]);
    world.topology("dc1").restrict("edge");
    let forwarder = world.forwarder("dc1");
    for name in ["x-consul-token", "authorization", "cookie", "referer", "x-proxy-assertion"] {
        let mut request = get("/v1/kv/a?token=canary");
        request.headers_mut().insert(name, "canary".parse().unwrap());
        assert_eq!(forwarder.handle(&dc("edge"), request).await.status(), 200);
    }

    let stalled = || Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    for request in [
        Request::post("/v1/acl/login").body(stalled()),
        Request::put("/v1/snapshot").body(stalled()),
        Request::get("/v1/kv/a").body(Body::from_stream(stream::iter([Ok::<_, Infallible>("canary")]))),
        Request::get("/v1/%61cl/info/canary").body(Body::empty()),
    ] {
        let response = timeout(SECOND, forwarder.handle(&dc("edge"), request.unwrap())).await.unwrap();
        let (status, _, body) = read(response).await;
        assert!(status == 403 && body.contains("its own agents"), "{status} {body}");
    }
    assert_eq!(world.sent().len(), 5);

    let home = Arc::new(FakeStore::default());
    put_reader(&home, 1, "canary", &[], false);
    let running = start_mirror(&world, &home);
    let resolver = ServerResolver::new(dc("dc1"), home, Arc::new(tribune_core::NoAccessControl))
        .with_mirror(running.mirror.clone());
    let caller = Authority::Bearer(TokenSecret::new("canary"));
    let found = crate::mirror::execute(&resolver, "edge", "any", &caller).await;
    assert!(found.is_err() && world.sent().iter().any(|sent| sent.uri.starts_with("/rpc/lookup")));
    for sent in world.sent() {
        assert!(!sent.uri.contains("canary") && sent.headers.values().all(|value| value != "canary"), "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_datacenter_learns_only_the_settings_that_shape_its_response() {
    let world = responding(200, &[]);
    world.topology("dc1").restrict("edge");
    let shown = EntrySettings { is_pretty: true, use_cache: false, ..EntrySettings::default() };
    let origin = OriginAgent {
        node: NodeName::new("canary").unwrap(),
        datacenter: dc("dc1"),
        settings: EntrySettings { value_bytes_max: 7, txn_bytes_max: 7, ..shown },
        writer: Some(WriterAddress::Observed([10, 0, 0, 1].into())),
    };
    let mut request = get("/v1/catalog/nodes?near=canary");
    request.extensions_mut().insert(Arc::new(origin));
    assert_eq!(world.forwarder("dc1").handle(&dc("edge"), request).await.status(), 200);

    let sent = world.sent().pop().unwrap();
    assert!(!sent.uri.contains("canary"), "{sent:?}");
    let origin = OriginAgent::from_header(sent.headers["x-tribune-origin"].as_bytes()).unwrap();
    assert_eq!((origin.node.as_str(), origin.settings, origin.writer), ("unknown", shown, None));
}

#[tokio::test(start_paused = true)]
async fn a_relay_neither_passes_nor_drops_a_token_for_a_datacenter_that_it_restricts() {
    let world = responding(200, &[]);
    world.put_echo("dc1", "home", Duration::ZERO);
    world.put_server("hub", "hub", Arc::default(), Router::new());
    world.topology("dc1").set_relays("edge", &["hub"]);
    world.topology("hub").restrict("edge");
    let forwarder = world.forwarder("dc1");
    assert_eq!(fetch(&forwarder, "edge", "/v1/kv/a").await.0, 200);
    assert_eq!(forwarder.handle(&dc("edge"), with_token("/v1/kv/a", "canary")).await.status(), 500);
    assert_eq!(world.sent().iter().filter(|sent| sent.to == "e").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_is_restricted_during_a_wait_is_not_believed() {
    let world = responding(200, &[]);
    world.put_echo("hub", "hub", 2 * SECOND);
    world.topology("dc1").set_relays("edge", &["hub"]);
    let forwarder = world.forwarder("dc1");
    let restrict = async {
        sleep(SECOND).await;
        world.topology("dc1").restrict("hub");
    };
    assert_eq!(tokio::join!(fetch(&forwarder, "edge", "/v1/kv/a?index=1"), restrict).0.0, 500);
}

#[tokio::test(start_paused = true)]
async fn a_foreign_response_cannot_act_as_a_page() {
    let hostile = &[
        ("content-type", "text/plain, text/html"),
        ("content-security-policy", "sandbox allow-scripts"),
        ("set-cookie", "a=b"),
        ("refresh", "0; url=//evil.test"),
        ("location", "//evil.test"),
        ("access-control-allow-origin", "*"),
        ("x-consul-index", "7"),
    ];
    let (_, headers, _) = fetch(&responding(200, hostile).forwarder("dc1"), "edge", "/v1/kv/a").await;
    assert_eq!(headers["content-type"], "application/octet-stream");
    assert_eq!(headers["content-security-policy"], "sandbox");
    assert_eq!(headers["x-content-type-options"], "nosniff");
    assert_eq!(headers["x-consul-index"], "7");
    assert_eq!(headers.len(), 4, "{headers:?}");
}

#[tokio::test(start_paused = true)]
async fn another_datacenter_cannot_choose_the_target_of_a_redirect() {
    for world in [
        responding(301, &[("location", "https://evil.test/v1/kv/")]),
        responding(301, &[("location", "/v1/acl/tokens")]),
        responding(307, &[("location", "/v1/kv/")]),
    ] {
        let (status, headers, _) = fetch(&world.forwarder("dc1"), "edge", "/v1/kv?recurse").await;
        assert_eq!((status, headers.get("location")), (502, None));
    }
    let world = responding(301, &[("location", "/v1/kv/?recurse&dc=dc1")]);
    let (status, headers, body) = fetch(&world.forwarder("dc1"), "edge", "/v1/kv?recurse").await;
    assert_eq!((status, body.as_str()), (301, ""));
    assert_eq!(headers["location"], "/v1/kv/?recurse&dc=edge");
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_datacenter_cannot_deny_its_existence() {
    let world = responding(500, &[("x-tribune-failure", "unknown")]);
    world.topology("dc1").restrict("edge");
    let (_, _, body) = fetch(&world.forwarder("dc1"), "edge", "/v1/kv/a").await;
    assert_eq!(body, tribune_api::error::REMOTE_DC_UNREACHABLE);
}

#[tokio::test(start_paused = true)]
async fn foreign_bodies_have_no_trailers_and_untrusted_ones_a_size_limit() {
    let world = World::default();
    world.put("edge", "e", |_| async {
        let data = std::iter::repeat_n(Bytes::from(vec![0; 1 << 20]), 33).map(Frame::data);
        let frames: Vec<_> = data.chain([Frame::trailers(HeaderMap::new())]).map(Ok::<_, Infallible>).collect();
        Response::new(remote_body(StreamBody::new(stream::iter(frames))))
    });
    let forwarder = world.forwarder("dc1");
    let collect = async || forwarder.handle(&dc("edge"), get("/v1/snapshot")).await.into_body().collect().await;
    assert!(collect().await.unwrap().trailers().is_none());
    world.topology("dc1").restrict("edge");
    assert!(collect().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_datacenter_may_compress_its_response() {
    let world = responding(200, &[("content-encoding", "gzip")]);
    let forwarder = world.forwarder("dc1");
    for (is_trusted, status) in [(true, 200), (false, 502)] {
        if !is_trusted {
            world.topology("dc1").restrict("edge");
        }
        let mut request = get("/v1/kv/a");
        request.headers_mut().insert("accept-encoding", "gzip".parse().unwrap());
        let (actual, headers, _) = read(forwarder.handle(&dc("edge"), request).await).await;
        assert_eq!((actual, headers.contains_key("content-encoding")), (status, is_trusted));
        assert_eq!(world.sent().last().unwrap().headers.contains_key("accept-encoding"), is_trusted);
    }
}

#[tokio::test]
async fn a_consul_datacenter_gets_no_local_token_and_sets_no_cookie() {
    let home = FakeStore::default();
    put_reader(&home, 1, "global", &[], false);
    put_reader(&home, 2, "local", &[], true);
    let unknown_host = TokenSecret::for_host([7; 16]);
    for secret in ["global", "local", unknown_host.expose_secret()] {
        let send = |request: Request<Body>| async move {
            assert_eq!(request.headers().contains_key("x-consul-token"), secret == "global");
            [("set-cookie", "a=b")].into_response()
        };
        let response = forward_to_consul(&home, with_token("/v1/kv/a", secret).map(Body::new), send).await;
        assert!(response.status() == 200 && !response.headers().contains_key("set-cookie"));
    }
}

#[tokio::test]
async fn a_local_token_is_denied_if_consul_hides_all_results() {
    let home = FakeStore::default();
    put_reader(&home, 1, "global", &[], false);
    put_reader(&home, 2, "local", &[], true);
    for (secret, is_filtered, body, status) in [
        ("local", "true", "[]", 403),
        ("local", "true", "null\n", 403),
        ("local", "true", r#"{"a":[]}"#, 200),
        ("local", "false", "[]", 200),
        ("global", "true", "[]", 200),
        ("anonymous", "true", "[]", 200),
    ] {
        let send = |_| async move { ([("x-consul-results-filtered-by-acls", is_filtered)], body).into_response() };
        let response = forward_to_consul(&home, with_token("/v1/catalog/services", secret).map(Body::new), send).await;
        assert_eq!(response.status(), status, "{secret} {is_filtered} {body}");
    }
}

/// A Consul datacenter that returns the authority that it was shown.
struct EchoingConsul;

impl ForeignCatalogs for EchoingConsul {
    fn contains(&self, _: &DatacenterName) -> bool {
        true
    }

    fn read<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        _: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { Ok(FoundRecords::new(datacenter.clone(), Arc::default(), caller.clone())) })
    }
}

#[tokio::test]
async fn a_lookup_in_a_consul_datacenter_carries_no_local_token() {
    let home = Arc::new(FakeStore::default());
    put_reader(&home, 1, "global", &[], false);
    put_reader(&home, 2, "local", &[], true);
    let exit = ConsulExit::new(home, Arc::new(EchoingConsul));
    for (secret, shown) in [("global", Some(TokenSecret::new("global"))), ("local", None)] {
        let found = exit.read(&dc("old"), &Topic::Nodes, &Authority::Bearer(TokenSecret::new(secret))).await.unwrap();
        assert_eq!(found.authority.secret(), shown.as_ref());
    }
}
