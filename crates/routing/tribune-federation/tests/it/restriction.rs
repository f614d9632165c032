//! Tests for what a restricted datacenter can read, directly and through a relay.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse;
use http_body_util::Full;
use tokio::time::{sleep, timeout};
use tribune_api::QueryParameters;
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, ExportedServices, ServiceExport};
use tribune_core::{Authority, Catalog, Command, FoldedName, Index, Topic};

use crate::world::{FakeStore, Link, World, dc, fetch, get, read};

const SECOND: Duration = Duration::from_secs(1);
const WAIT: Duration = Duration::from_secs(60);

/// Replaces the exports with these services, for `shop-*`.
pub(crate) fn export(store: &FakeStore, services: &[&str]) {
    let to_export = |service: &&str| ServiceExport { service: (*service).into(), consumers: vec!["shop-*".into()] };
    let content = ConfigContent::ExportedServices(ExportedServices(services.iter().map(to_export).collect()));
    let entry = ConfigEntry { name: "default".into(), meta: Default::default(), content };
    assert!(store.apply(&Command::Config(Box::new(ConfigChange::Put { entry, expected: None }))).is_change());
}

/// Serves the list of services, and the number of instances of any service with blocking queries.
async fn api(store: Arc<FakeStore>, request: Request) -> axum::response::Response {
    assert!(!request.headers().contains_key("accept-encoding") || !request.uri().path().ends_with("services"));
    let Some(name) = request.uri().path().strip_prefix("/v1/health/service/") else {
        return ([("x-consul-results-filtered-by-acls", "true")], r#"{"billing":["v1"],"secret":[]}"#).into_response();
    };
    let query = QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap();
    let topic = Topic::Service(FoldedName::new(name));
    let all = Authority::Unrestricted;
    if let Some(index) = query.get("index") {
        store.wait_for_change(&topic, Index(index.parse().unwrap()), WAIT, &all).await.unwrap();
    }
    let state = store.newest();
    ([("x-consul-index", state.index_of(&topic).0)], state.view(&all).instances(name).count().to_string())
        .into_response()
}

/// `hub` has `billing`, which it exports, and `secret`. Nothing is restricted yet.
fn world() -> (World, Arc<FakeStore>) {
    let world = World::default();
    let hub = Arc::new(FakeStore::default());
    hub.register("billing", "n1");
    hub.register("secret", "n2");
    export(&hub, &["billing"]);
    let store = hub.clone();
    world.put_server("hub", "hub", hub.clone(), Router::new().fallback(move |request| api(store.clone(), request)));
    for name in ["shop-1", "office"] {
        world.put_server(name, name, Arc::default(), Router::new());
    }
    (world, hub)
}

async fn assert_sees_only_exports(world: &World) {
    let shop = world.forwarder("shop-1");
    assert_eq!(fetch(&shop, "hub", "/v1/health/service/%62illing").await.2, "1");
    let absent = fetch(&shop, "hub", "/v1/health/service/absent").await;
    assert_eq!((absent.0, absent.2.as_str()), (200, "0"));

    for name in ["secret", "SECRET", "%73ecret"] {
        assert_eq!(fetch(&shop, "hub", &format!("/v1/health/service/{name}")).await, absent);
    }
    let mut list = get("/v1/catalog/services");
    list.headers_mut().insert("accept-encoding", "gzip".parse().unwrap());

    let (_, headers, body) = read(shop.handle(&dc("hub"), list).await).await;
    assert_eq!(body.trim(), r#"{"billing":["v1"]}"#);
    assert!(!headers.contains_key("x-consul-results-filtered-by-acls"));
    let write = http::Request::put("/v1/catalog/register").body(Full::default()).unwrap();
    for request in [write, get("/v1/kv/a"), get("/v1/agent/self"), get("/v1/health/service/billing?sg=all")] {
        let (status, _, body) = read(shop.handle(&dc("hub"), request).await).await;
        assert!(status == 403 && body.contains("is restricted"), "{status} {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn restricted_datacenter_sees_only_exported_services() {
    let (world, _) = world();
    world.topology("hub").restrict("shop-1");
    assert_sees_only_exports(&world).await;
    assert_eq!(fetch(&world.forwarder("office"), "hub", "/v1/health/service/secret").await.2, "1");
}

#[tokio::test(start_paused = true)]
async fn a_relay_refuses_instead_of_narrowing() {
    let (world, _) = world();
    world.topology("shop-1").set_relays("hub", &["office"]);
    world.topology("office").restrict("shop-1");
    let (status, _, body) = fetch(&world.forwarder("shop-1"), "hub", "/v1/health/service/secret").await;
    assert_eq!((status, body.as_str()), (500, "Remote DC has no server currently reachable"));

    world.topology("hub").restrict("shop-1");
    assert_sees_only_exports(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_restricted_datacenter_is_no_relay() {
    for restricting in ["hub", "office"] {
        let (world, _) = world();
        world.topology("office").set_relays("hub", &["shop-1"]);
        let status = async || fetch(&world.forwarder("office"), "hub", "/v1/health/service/secret").await.0;
        assert_eq!(status().await, 200);
        world.topology(restricting).restrict("shop-1");
        assert_eq!(status().await, 500, "{restricting}");
    }
}

#[tokio::test(start_paused = true)]
async fn blocking_queries_follow_the_exports_and_not_hidden_services() {
    let (world, hub) = world();
    world.topology("hub").restrict("shop-1");
    let shop = world.forwarder("shop-1");
    let watch = async |name: &str| {
        let index = fetch(&shop, "hub", &format!("/v1/health/service/{name}")).await.1["x-consul-index"].clone();
        let uri = format!("/v1/health/service/{name}?index={}&wait=60s", index.to_str().unwrap());
        timeout(5 * SECOND, fetch(&shop, "hub", &uri)).await.ok().map(|(_, _, body)| body)
    };

    let register = || hub.register("secret", "n3");
    let revoke = || export(&hub, &["secret"]);
    let later = async |change: &dyn Fn()| {
        sleep(SECOND).await;
        change();
    };
    assert_eq!(tokio::join!(watch("secret"), later(&register)).0, None);

    let (billing, secret, ()) = tokio::join!(watch("billing"), watch("secret"), later(&revoke));
    assert_eq!((billing.as_deref(), secret.as_deref()), (Some("0"), Some("2")));
    // An index from before the revocation does not block.
    let missed = timeout(SECOND, fetch(&shop, "hub", "/v1/health/service/billing?index=3")).await;
    assert_eq!(missed.unwrap().2, "0");
}

#[tokio::test(start_paused = true)]
async fn revoking_an_export_increases_the_index_of_a_blocking_query() {
    let (world, hub) = world();
    world.topology("hub").restrict("shop-1");
    let shop = world.forwarder("shop-1");
    let index_after = async |seen: u64| {
        let (_, headers, _) = fetch(&shop, "hub", &format!("/v1/health/service/billing?index={seen}&wait=60s")).await;
        headers["x-consul-index"].to_str().unwrap().parse::<u64>().unwrap()
    };

    let revoke = async {
        sleep(SECOND).await;
        export(&hub, &["secret"]);
    };
    let before = index_after(0).await;
    let (after, ()) = tokio::join!(index_after(before), revoke);
    assert!(after > before, "{before} {after}");
    assert_eq!(Index(after), hub.newest().index_of(&Topic::Config));
}

#[tokio::test(start_paused = true)]
async fn a_reload_applies_to_a_waiting_query() {
    let (world, hub) = world();
    let shop = world.forwarder("shop-1");
    let restrict = async {
        sleep(SECOND).await;
        world.topology("hub").restrict("shop-1");
        hub.register("secret", "n3");
    };
    let ((status, _, body), ()) = tokio::join!(fetch(&shop, "hub", "/v1/health/service/secret?index=3"), restrict);
    assert_eq!((status, body.as_str()), (200, "0"));
}

#[tokio::test(start_paused = true)]
async fn a_query_shows_a_restricted_datacenter_only_local_exports() {
    for (service, datacenter, status) in [("billing", "hub", 200), ("billing", "bank", 403), ("secret", "hub", 403)] {
        let world = World::default();
        let hub = Arc::new(FakeStore::default());
        export(&hub, &["billing"]);
        let result = move || async move { format!(r#"{{"Service":"{service}","Datacenter":"{datacenter}"}}"#) };
        world.put_server("hub", "hub", hub, Router::new().fallback(result));
        world.put_echo("shop-1", "shop-1", Duration::ZERO);
        world.topology("hub").restrict("shop-1");
        assert_eq!(fetch(&world.forwarder("shop-1"), "hub", "/v1/query/any/execute").await.0, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_restricts_the_caller_does_not_answer_for_a_slow_link() {
    let (world, _) = world();
    world.topology("office").restrict("shop-1");
    world.link_between("shop-1", "hub", Link::Up(SECOND * 3 / 2));
    let (status, _, body) = fetch(&world.forwarder("shop-1"), "hub", "/v1/health/service/secret").await;
    assert_eq!((status, body.as_str()), (200, "1"));
}

#[tokio::test(start_paused = true)]
async fn a_restriction_during_a_write_makes_its_outcome_unknown() {
    let world = World::default();
    let topology = world.topology("hub");
    let write_and_restrict = move || {
        topology.restrict("shop-1");
        std::future::ready("private result")
    };
    world.put_server("hub", "hub", Arc::default(), Router::new().fallback(write_and_restrict));
    world.put_echo("shop-1", "shop-1", Duration::ZERO);

    let shop = world.forwarder("shop-1");
    for (expected, text) in [(500, "the outcome is unknown"), (403, "is restricted")] {
        let mut write = get("/v1/kv/a");
        *write.method_mut() = http::Method::PUT;
        let (status, _, body) = read(shop.handle(&dc("hub"), write).await).await;
        assert!(status == expected && body.contains(text) && !body.contains("private"), "{status} {body}");
    }
}
