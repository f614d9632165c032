//! Tests that reads cross the WAN compressed, and what a hostile datacenter can achieve with that.

use std::io::Write;
use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use tribune_api::headers::{INFLATED_LENGTH, INFLATES};
use tribune_net::{RemoteBody, remote_body};

use crate::world::{World, dc, fetch, get, ok_response, read};

const HEALTH: &str = "/v1/health/service/web";
/// A response of this length is too large to be buffered.
const HUGE_BYTES: usize = 9 << 20;

fn text(bytes: usize) -> String {
    "0123456789abcdef".repeat(bytes / 16)
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

/// Responds as the HTTP service does.
fn respond(request: &HeaderMap, plain: String) -> Response<Body> {
    if !request.contains_key(INFLATES) {
        return Response::new(plain.into());
    }
    Response::builder().header(INFLATED_LENGTH, plain.len()).body(gzip(plain.as_bytes()).into()).unwrap()
}

/// Returns a world in which `edge` has a gateway and responds with a text of this length, and `hub` can relay.
fn serving(bytes: usize) -> World {
    let world = World::default();
    world.put_server("dc1", "home", Arc::default(), Router::new());
    world.put_server("hub", "hub", Arc::default(), Router::new());
    let api = Router::new().fallback(move |headers: HeaderMap| async move { respond(&headers, text(bytes)) });
    world.put_server("edge", "edge", Arc::default(), api);
    world
}

/// Returns the response of a restricted datacenter that sends this body and states this length.
async fn from_hostile(length: &'static str, body: Vec<u8>) -> Response<RemoteBody> {
    let world = World::default();
    let body = Bytes::from(body);
    world.put("edge", "edge", move |request: Request<Bytes>| {
        let body = remote_body(Body::from(body.clone()));
        let hostile = Response::builder().header(INFLATED_LENGTH, length).body(body).unwrap();
        std::future::ready(if request.uri().path() == "/rpc/ping" { ok_response("") } else { hostile })
    });
    world.topology("dc1").restrict("edge");
    world.forwarder("dc1").handle(&dc("edge"), get(HEALTH)).await
}

#[tokio::test(start_paused = true)]
async fn a_read_is_compressed_on_every_hop_and_plain_for_its_client() {
    let bytes = 100_000;
    for (is_relayed, is_restricted) in [(false, false), (true, false), (false, true), (true, true)] {
        let world = serving(bytes);
        if is_relayed {
            world.topology("dc1").set_relays("edge", &["hub"]);
        }
        if is_restricted {
            world.topology("dc1").restrict("edge");
            world.topology("hub").restrict("edge");
        }
        let forwarder = world.forwarder("dc1");
        for uri in [HEALTH, "/v1/health/service/web?cached", "/v1/catalog/nodes?index=1"] {
            let response = forwarder.handle(&dc("edge"), get(uri)).await;
            assert_eq!(response.body().size_hint().exact(), Some(bytes as u64), "{uri}");
            let (status, headers, body) = read(response).await;
            assert!(status == 200 && body == text(bytes), "{uri}");
            assert!(!headers.contains_key(INFLATED_LENGTH) && !headers.contains_key("content-encoding"));
            assert!(world.take_response_bytes() < bytes as u64 / 10, "{uri}");
        }
        assert_eq!(world.bytes_from("hub") > 0, is_relayed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_huge_response_is_inflated_in_small_parts_and_keeps_its_length() {
    let world = serving(HUGE_BYTES);
    let mut body = world.forwarder("dc1").handle(&dc("edge"), get("/v1/catalog/nodes")).await.into_body();
    assert_eq!(body.size_hint().exact(), Some(HUGE_BYTES as u64));
    let mut received = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.unwrap().into_data().unwrap();
        assert!(data.len() <= 128 << 10, "{}", data.len());
        received.extend_from_slice(&data);
    }
    assert!(received == text(HUGE_BYTES).into_bytes());
    assert!(world.take_response_bytes() < HUGE_BYTES as u64 / 10);
}

#[tokio::test(start_paused = true)]
async fn credentials_and_keys_are_not_compressed() {
    let world = serving(1600);
    let forwarder = world.forwarder("dc1");
    let keys = ["/v1/kv/a?recurse", "/v1/kv/a?keys", "/v1/kv/a", "/v1/kv/a?raw&index=1"].map(get);
    let others = ["/v1/acl/tokens", "/v1/session/list", "/v1/query", "/v1/query/a", "/v1/snapshot"].map(get);
    for request in others.into_iter().chain(keys) {
        forwarder.handle(&dc("edge"), request).await;
        let sent = world.sent().pop().unwrap();
        assert!(!sent.headers.contains_key(INFLATES), "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_that_ignores_the_offer_is_read_as_before() {
    let world = World::default();
    world.put("edge", "edge", |_| async { ok_response("plain") });
    assert_eq!(fetch(&world.forwarder("dc1"), "edge", HEALTH).await.2, "plain");
}

#[tokio::test(start_paused = true)]
async fn a_body_that_departs_from_its_stated_length_fails() {
    let valid = gzip(text(1600).as_bytes());
    let mut corrupt = valid.clone();
    corrupt[valid.len() - 6] ^= 1;
    for (case, length, body, status) in [
        ("valid", "1600", valid.clone(), 200),
        ("beyond the limit", "33554433", valid.clone(), 502),
        ("no number", "many", valid.clone(), 502),
        ("a bomb", "100000", gzip(&vec![0; 1 << 20]), 500),
        ("longer", "1599", valid.clone(), 500),
        ("shorter", "1601", valid.clone(), 500),
        ("truncated", "1600", valid[..valid.len() - 1].to_vec(), 500),
        ("wrong checksum", "1600", corrupt, 500),
        ("two streams", "1600", valid.repeat(2), 500),
        ("larger than plain", "16", gzip(text(16).as_bytes()), 500),
        ("no gzip", "1600", text(160).into_bytes(), 500),
    ] {
        assert_eq!(from_hostile(length, body).await.status(), status, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn empty_blocks_do_not_hold_up_the_runtime() {
    let header = &gzip(b"")[..10];
    let blocks = [0, 0, 0, 0xff, 0xff].repeat(20_000);
    let response = from_hostile("16000000", [header, &blocks].concat()).await;
    let mut collecting = pin!(response.into_body().collect());
    let mut yields = 0;
    while futures::poll!(&mut collecting).map(|result| assert!(result.is_err())).is_pending() {
        yields += 1;
    }
    assert!(yields >= blocks.len() / 4096, "{yields}");
}
