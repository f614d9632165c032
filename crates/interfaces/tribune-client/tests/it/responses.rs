//! Response decoding, including malformed and oversized responses.

use std::time::Duration;

use tribune_client::{Client, Config, Error, SecretString, catalog, health};

use crate::fake_agent::{FakeAgent, Reply, config};

#[tokio::test]
async fn parameters_and_names_reach_the_agent() {
    let server = FakeAgent::start(|_, uri| {
        assert_eq!(
            uri,
            "/v1/health/service/a%2Fb?passing=1&tag=x&dc=dc2&stale=&node-meta=rack%3A7&filter=Node+%3D%3D+n"
        );
        Reply::Json(5, "[]".into())
    })
    .await;
    let query = health::service("a/b").passing().tag("x").datacenter("dc2").stale();
    let query = query.node_meta("rack", "7").filter("Node == n");
    let response = server.client().query(&query).await.unwrap();
    assert_eq!((response.value.len(), response.index.0, response.known_leader), (0, 5, false));
}

#[tokio::test]
async fn invalid_body_is_a_malformed_response_error() {
    for body in ["<html>Welcome</html>", "", "{\"a\":", "\u{0}", "[1,2]", "null"] {
        let server = FakeAgent::start(move |_, _| Reply::Json(5, body.into())).await;
        let error = server.client().query(&catalog::datacenters()).await.unwrap_err();
        assert!(matches!(error, Error::Malformed { .. }), "{body:?}: {error:?}");
        assert!(error.to_string().contains("check that this is an agent's HTTP address"));
    }
}

#[tokio::test]
async fn oversized_response_is_rejected_while_streaming() {
    let server = FakeAgent::start(|_, _| Reply::Json(5, format!("[\"{}\"]", "x".repeat(100_000)))).await;
    let config = Config { response_bytes_max: 50_000, ..config(&[&server.address]) };
    let error = Client::new(config).unwrap().query(&catalog::datacenters()).await.unwrap_err();
    assert!(error.to_string().contains("larger than 50000 bytes"), "{error}");
}

#[tokio::test]
async fn a_response_has_no_size_limit_by_default() {
    let server = FakeAgent::start(|_, _| Reply::Json(5, format!("[\"{}\"]", "x".repeat(129 << 20)))).await;
    let config = Config { request_timeout: Duration::from_secs(60), ..config(&[&server.address]) };
    let names = Client::new(config).unwrap().query(&catalog::datacenters()).await.unwrap().value;
    assert_eq!(names[0].len(), 129 << 20);
}

#[tokio::test]
async fn error_response_text_is_bounded() {
    let text: &'static str = "x".repeat(1 << 20).leak();
    let server = FakeAgent::start(move |_, _| Reply::Status(400, text)).await;
    let error = server.client().query(&catalog::datacenters()).await.unwrap_err();
    let Error::Refused { message, .. } = error else { panic!("{error:?}") };
    assert_eq!(message.len(), 4096);
}

#[test]
fn invalid_token_is_rejected_without_revealing_it() {
    let config = Config { token: Some(SecretString::new("se\ncret")), ..Config::default() };
    let error = Client::new(config).unwrap_err().to_string();
    assert!(error.contains("x-consul-token") && !error.contains("cret"), "{error}");
}
