//! What an HTTP probe sends to the target of a redirect.

use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::routing::any;
use smol_str::SmolStr;
use tribune_core::check::PROBE_HEADER;
use tribune_core::{CheckDefinition, HealthStatus};

use crate::check;
use crate::probes::{agent, certificate_for, every_second, probe_once, redirect_to_query, respond_over_tls, serve};

#[tokio::test]
async fn a_redirect_drops_the_content_type_with_the_body() {
    async fn describe(headers: HeaderMap) -> String {
        format!("{:?}", headers.get("content-type"))
    }
    let see_other = any(|| async { axum::response::Redirect::to("/result") });
    let (address, _server) = serve(Router::new().route("/", see_other).fallback(describe)).await;
    let content_type = (SmolStr::from("Content-Type"), vec![SmolStr::from("application/json")].into_boxed_slice());
    let definition = CheckDefinition {
        http: format!("http://{address}/").into(),
        header: std::iter::once(content_type).collect(),
        method: "POST".into(),
        body: "{}".into(),
        ..every_second()
    };
    let (agent, running) = agent().await;
    let (_, output) = probe_once(&agent, check("post", definition)).await;
    assert!(output.ends_with("200 OK Output: None"), "{output}");
    running.stop().await;
}

#[tokio::test]
async fn a_redirect_carries_credentials_only_to_the_checked_host() {
    // The path says what should arrive, because the page of another host is not reported.
    async fn compare(uri: Uri, headers: HeaderMap, method: axum::http::Method, body: String) -> (StatusCode, String) {
        assert!(headers.contains_key(PROBE_HEADER), "internal ports would accept the probe");
        let names = ["authorization", "cookie", "x-key"].into_iter().filter(|name| headers.contains_key(*name));
        let seen = format!("/{method},{body},{}", names.collect::<Vec<_>>().join(","));
        (if uri.path() == seen { StatusCode::OK } else { StatusCode::CONFLICT }, format!("saw {seen}"))
    }
    let router = Router::new().route("/", any(redirect_to_query)).fallback(compare);
    let (address, _server) = serve(router.clone()).await;
    let (other, _other_server) = serve(router).await;
    let named = format!("localhost:{}", address.port());
    let foreign = format!("localhost:{}", other.port());
    let cases = [
        ("", "/PUT,body,authorization,cookie,x-key".to_owned()),
        ("", format!("http://{other}/PUT,body,cookie,x-key")),
        ("", format!("http://{named}/PUT,body,x-key")),
        ("web.test", format!("http://{named}/GET,,")),
        ("", format!("//{foreign}/GET,,")),
        ("", format!("http://{foreign}/?http://{address}/GET,,")),
    ];

    let (agent, running) = agent().await;
    let mut probes = Vec::new();
    for (position, (host, location)) in cases.iter().enumerate() {
        let headers = [("Host", *host), ("Cookie", "c"), ("X-Key", "k"), ("Content-Length", "0")];
        let headers = headers.map(|(name, value)| (SmolStr::from(name), vec![SmolStr::from(value)].into_boxed_slice()));
        let definition = CheckDefinition {
            http: format!("http://u:p@{address}/?{location}").into(),
            header: headers.into_iter().collect(),
            method: "PUT".into(),
            body: "body".into(),
            ..every_second()
        };
        probes.push(probe_once(&agent, check(&format!("c{position}"), definition)));
    }
    for ((_, location), (status, output)) in cases.iter().zip(futures::future::join_all(probes).await) {
        assert_eq!(status, HealthStatus::Passing, "{location}: {output}");
        assert_eq!(output.contains("saw "), location.contains("PUT"), "{location}: {output}");
    }
    running.stop().await;
}

#[tokio::test]
async fn a_redirect_from_https_to_http_carries_no_credential() {
    async fn refuse_credentials(headers: HeaderMap, body: String) -> StatusCode {
        if headers.contains_key("x-key") || !body.is_empty() { StatusCode::CONFLICT } else { StatusCode::OK }
    }
    let (plain, _plain_server) = serve(Router::new().fallback(refuse_credentials)).await;
    let redirect = format!("HTTP/1.1 307 Temporary Redirect\r\nlocation: http://{plain}/\r\ncontent-length: 0\r\n\r\n");
    let (secure, _secure_server) = respond_over_tls(certificate_for("web.test").1, None, redirect).await;

    let (agent, running) = agent().await;
    let definition = CheckDefinition {
        http: format!("https://{secure}/").into(),
        header: [(SmolStr::from("X-Key"), vec![SmolStr::from("k")].into_boxed_slice())].into_iter().collect(),
        method: "PUT".into(),
        body: "password".into(),
        tls_skip_verify: true,
        ..every_second()
    };
    let (status, output) = probe_once(&agent, check("downgraded", definition)).await;
    assert_eq!(status, HealthStatus::Passing, "{output}");
    running.stop().await;
}
