//! Failover between agents, and the fallback cache when all are unreachable.

use std::time::Duration;

use futures::StreamExt;
use tribune_client::{Client, Config, Error, ResponseSource, catalog};

use crate::fake_agent::{FakeAgent, Reply, config, refusing_address};

#[tokio::test]
async fn client_fails_over_and_stays_on_the_working_agent() {
    let second = FakeAgent::start(|_, _| Reply::Json(1, "[]".into())).await;
    let slow = FakeAgent::start(|_, _| Reply::Silence).await;
    let (dead, _held) = refusing_address();
    let addresses = [&slow.address, &dead, &second.address];
    let config = Config { request_timeout: Duration::from_secs(3), ..config(&addresses) };
    let client = Client::new(config).unwrap();
    for _ in 0..5 {
        let response = client.query(&catalog::datacenters()).await.unwrap();
        assert_eq!(response.source, ResponseSource::Agent);
    }
    assert_eq!((slow.request_count(), second.request_count()), (1, 5));
}

#[tokio::test]
async fn fallback_response_has_an_age_and_is_optional() {
    let server = FakeAgent::start(|_, _| Reply::Json(9, r#"{"web":["v1"]}"#.into())).await;
    let client = server.client();
    let query = catalog::services();
    client.query(&query).await.unwrap();
    server.stop().await;

    let old = client.query(&query).await.unwrap();
    assert!(matches!(old.source, ResponseSource::LastKnown { .. }), "{:?}", old.source);
    assert_eq!(old.value["web"], ["v1"]);
    assert_eq!(old.index.0, 9);
    assert!(matches!(old.require_fresh(), Err(Error::Outdated { .. })));

    let other = client.query(&query.clone().datacenter("dc2")).await;
    assert!(matches!(other, Err(Error::Unavailable { .. })), "a different query has no cached response: {other:?}");
}

#[tokio::test]
async fn disabled_fallback_cache_stores_nothing() {
    let server = FakeAgent::start(|_, _| Reply::Json(9, "[]".into())).await;
    let config = Config { fallback_responses_max: 0, ..config(&[&server.address]) };
    let client = Client::new(config).unwrap();
    client.query(&catalog::datacenters()).await.unwrap();
    server.stop().await;
    assert!(matches!(client.query(&catalog::datacenters()).await, Err(Error::Unavailable { .. })));
}

#[tokio::test]
async fn fallback_cache_does_not_mask_permission_errors() {
    let server = FakeAgent::start(|number, _| match number {
        0 => Reply::Json(1, "[]".into()),
        _ => Reply::Status(403, "Permission denied"),
    })
    .await;
    let client = server.client();
    client.query(&catalog::datacenters()).await.unwrap();
    assert!(matches!(client.query(&catalog::datacenters()).await, Err(Error::Refused { status: 403, .. })));
    server.stop().await;
    assert!(matches!(client.query(&catalog::datacenters()).await, Err(Error::Unavailable { .. })));
}

#[tokio::test]
async fn the_fallback_is_the_last_response_of_a_watch() {
    let server = FakeAgent::start(|number, _| match number {
        0 => Reply::Json(1, r#"{"web":["v1"]}"#.into()),
        _ => Reply::Json(2, r#"{"web":["v2"]}"#.into()),
    })
    .await;
    let client = server.client();
    client.query(&catalog::services()).await.unwrap();
    client.watch(catalog::services()).next().await.unwrap().unwrap();
    server.stop().await;
    assert_eq!(client.query(&catalog::services()).await.unwrap().value["web"], ["v2"]);
}

#[test]
fn a_client_without_agents_is_refused() {
    let none = Client::new(Config { addresses: vec![], ..Config::default() });
    assert!(matches!(none, Err(Error::InvalidConfig(_))));
}
