//! Tests that client agents, and servers that read another datacenter, rebuild responses from deltas.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::watch;
use tribune_api::delta::{DeltaBase, MatchList, body_checksum};
use tribune_api::headers;
use tribune_core::NodeName;
use tribune_rpc::forward::response_body::{RemoteBody, full_body};
use tribune_rpc::{ForwardingConfig, Uplink};

use crate::world::{Link, World, dc, get, ok_response, read};

const HEALTH: &str = "/v1/health/service/web";
/// The version for which the server sends a delta with a wrong checksum.
const CORRUPT_VERSION: u64 = 100;
/// The size of a body: enough to be rebuilt off the runtime threads.
const BODY_BYTES: usize = 100_000;

/// An agent and a server whose response has its version as both its index and its digest.
struct DeltaFixture {
    world: World,
    uplink: Uplink,
    version: watch::Sender<u64>,
}

impl DeltaFixture {
    fn new(config: ForwardingConfig) -> Self {
        let world = World::default();
        let (version, versions) = watch::channel(1);
        world.put("dc1", "a", move |request: Request<Bytes>| respond(request, versions.clone()));
        let node = NodeName::new("agent").unwrap();
        let uplink = Uplink::new(dc("dc1"), node, world.transport("dc1"), world.discovery("dc1"), config);
        Self { world, uplink, version }
    }

    /// Checks that a client receives `version`, and returns whether a whole body has been transferred for it.
    async fn check(&self, uri: &str, encoding: &str, version: u64) -> bool {
        self.version.send_replace(version);
        let request = Request::get(uri).header(ACCEPT_ENCODING, encoding).header(headers::DELTA_BASE, "1");
        let (head, body) = self.uplink.handle(request.body(Full::<Bytes>::default()).unwrap()).await.into_parts();
        let mut body = body.collect().await.unwrap().to_bytes().to_vec();
        assert_eq!(head.headers.contains_key(CONTENT_ENCODING), encoding == "gzip");
        if encoding == "gzip" {
            let gzip = std::mem::take(&mut body);
            GzDecoder::new(gzip.as_slice()).read_to_end(&mut body).unwrap();
        }
        assert!(body == body_of(version), "{uri} at {version}");
        assert_eq!(head.headers[headers::INDEX], version.to_string());
        assert!(!head.headers.contains_key(headers::DELTA) && !head.headers.contains_key(headers::DIGEST));
        self.world.take_response_bytes() > 200
    }
}

fn body_of(version: u64) -> Vec<u8> {
    let mut body: Vec<u8> = (0_u32..).flat_map(|number| number.to_string().into_bytes()).take(BODY_BYTES).collect();
    body.splice(500..500, version.to_string().into_bytes());
    body
}

async fn respond(request: Request<Bytes>, mut versions: watch::Receiver<u64>) -> Response<RemoteBody> {
    if request.uri().path().starts_with("/rpc/") {
        return ok_response("");
    }
    let mut parameters = request.uri().query().unwrap_or_default().split('&');
    let index = parameters.find_map(|pair| pair.strip_prefix("index=")).map_or(0, |index| index.parse().unwrap());
    let version = *versions.wait_for(|version| *version > index).await.unwrap();
    let base = request.headers().get(headers::DELTA_BASE).map(|base| base.to_str().unwrap().parse::<u64>().unwrap());
    let encoding = request.headers().get(ACCEPT_ENCODING).map_or("identity", |value| value.to_str().unwrap());

    let body = body_of(version);
    let mut response = Response::builder().header(headers::INDEX, version);
    if base.is_some() {
        response = response.header(headers::DIGEST, version);
    }
    let (response, body) = match base {
        Some(base) if base == version => (response.header(headers::DELTA, encoding), Vec::new()),
        Some(base @ 1..) => {
            let checksum = body_checksum(&body) ^ u32::from(version == CORRUPT_VERSION);
            (response.header(headers::DELTA, encoding), MatchList::find(&body_of(base), &body).encode(&body, checksum))
        }
        _ if encoding == "gzip" => {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&body).unwrap();
            (response.header(CONTENT_ENCODING, "gzip"), encoder.finish().unwrap())
        }
        _ => (response, body),
    };
    response.body(full_body(body.into())).unwrap()
}

#[tokio::test(start_paused = true)]
async fn plain_and_blocking_reads_are_rebuilt_from_deltas() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    for encoding in ["identity", "gzip"] {
        assert!(fixture.check(HEALTH, encoding, 1).await, "a client cannot name a base");
        assert!(!fixture.check(HEALTH, encoding, 1).await);
        assert!(!fixture.check(HEALTH, encoding, 2).await);
        for index in 2..5 {
            assert!(!fixture.check(&format!("{HEALTH}?index={index}"), encoding, index + 1).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cached_response_is_refreshed_with_deltas() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    let uri = format!("{HEALTH}?cached");
    assert!(fixture.check(&uri, "identity", 1).await);
    fixture.version.send_replace(2);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!fixture.check(&uri, "identity", 2).await);
}

#[tokio::test(start_paused = true)]
async fn a_mismatch_fetches_the_whole_response() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    let uri = format!("{HEALTH}?index=1");
    assert!(fixture.check(&uri, "identity", 2).await);
    assert!(fixture.check(&uri, "identity", CORRUPT_VERSION).await);
    assert!(!fixture.check(&uri, "identity", CORRUPT_VERSION + 1).await);
}

#[tokio::test(start_paused = true)]
async fn keys_have_no_base() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    for version in 1..=2 {
        assert!(fixture.check("/v1/kv/a", "identity", version).await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_bases_of_waiting_queries_are_bounded() {
    let config = ForwardingConfig { cache_bytes_max: BODY_BYTES * 3 / 2, ..ForwardingConfig::default() };
    let fixture = Arc::new(DeltaFixture::new(config));
    assert!(fixture.check(HEALTH, "identity", 1).await);
    let other = Arc::clone(&fixture);
    let request = Request::get(format!("{HEALTH}?index=9")).header(ACCEPT_ENCODING, "identity");
    let request = request.body(Full::<Bytes>::default()).unwrap();
    let waiting = tokio::spawn(async move { other.uplink.handle(request).await.status() });
    tokio::time::sleep(Duration::from_secs(1)).await;

    assert!(fixture.check(HEALTH, "identity", 2).await, "the waiting query holds the budget");
    fixture.version.send_replace(10);
    assert_eq!(waiting.await.unwrap(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_rebuilt_response_to_a_blocking_query_is_the_fallback() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    assert!(fixture.check(&format!("{HEALTH}?index=1"), "identity", 2).await);
    assert!(!fixture.check(&format!("{HEALTH}?index=2"), "identity", 3).await);
    fixture.world.link("dc1", Link::Cut);
    fixture.check(HEALTH, "identity", 3).await;
}

#[tokio::test(start_paused = true)]
async fn changes_in_a_row_reach_the_cache_without_a_pause_until_they_are_many() {
    let fixture = DeltaFixture::new(ForwardingConfig::default());
    let uri = format!("{HEALTH}?cached");
    fixture.check(&uri, "identity", 1).await;
    for version in 2..10 {
        fixture.version.send_replace(version);
        tokio::time::sleep(Duration::from_millis(5)).await;
        fixture.check(&uri, "identity", version).await;
    }

    let change = async |versions| {
        for version in versions {
            fixture.version.send_replace(version);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    // These use up the burst.
    change(100..400).await;
    let before = fixture.world.sent().len();
    change(1000..1200).await;
    let calls = fixture.world.sent().len() - before;
    assert!(calls <= 21, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn a_read_of_another_datacenter_transfers_only_a_delta_to_its_base() {
    for is_relayed in [false, true] {
        let world = World::default();
        let (version, versions) = watch::channel(1);
        let api = Router::new()
            .fallback(move |request: axum::extract::Request| respond(request.map(|_| Bytes::new()), versions.clone()));
        world.put_server("dc1", "home", Arc::default(), Router::new());
        world.put_server("hub", "hub", Arc::default(), Router::new());
        world.put_server("edge", "edge", Arc::default(), api);
        if is_relayed {
            world.topology("dc1").set_relays("edge", &["hub"]);
        }

        let forwarder = world.forwarder("dc1");
        for (current, is_whole) in [(1, false), (2, false), (CORRUPT_VERSION, true)] {
            version.send_replace(current);
            let mut request = get(HEALTH);
            let base = DeltaBase { digest: 1.into(), body: body_of(1).into(), is_gzip: false };
            request.extensions_mut().insert(Arc::new(base));
            let (status, head, body) = read(forwarder.handle(&dc("edge"), request).await).await;
            assert!(status == 200 && body.into_bytes() == body_of(current), "version {current}");
            assert!(!head.contains_key(headers::DELTA) && !head.contains_key(headers::DIGEST));
            assert_eq!(world.take_response_bytes() > 400, is_whole, "version {current}, relayed: {is_relayed}");
        }
    }
}
