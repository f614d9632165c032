//! Tests of the rules that apply to every endpoint.

use std::io::Read;

use flate2::read::GzDecoder;
use http::Request;
use tribune_api::EntrySettings;
use tribune_core::{Authority, CallError, Catalog, ReadConsistency, Topic};
use tribune_http::REQUEST_BYTES_MAX;

use crate::node::TestNode;

#[tokio::test]
async fn methods_paths_and_bodies_are_validated() {
    let node = TestNode::start().await;
    let deep = format!("{{\"Name\":{}1{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let large = " ".repeat(REQUEST_BYTES_MAX + 1);
    for (method, uri, body, status, text) in [
        ("POST", "/v1/agent/service/register", "{}", 405, "method POST not allowed"),
        ("GET", "/v1/agent/service/register/x", "", 404, "unknown service ID: register/x"),
        ("GET", "/", "", 200, "Tribune Agent"),
        ("GET", "/v1/unheard-of", "", 404, "Invalid URL path: not a recognized HTTP API endpoint"),
        ("GET", "/v1/catalog/service/a%01", "", 400, ""),
        ("GET", "/v1/catalog/service/%ff", "", 400, "Invalid URL path"),
        ("GET", "/v1/catalog/service/", "", 400, "Missing service name"),
        ("GET", "/v1/health/state/", "", 400, "Missing check state"),
        ("GET", "/v1/health/node/", "", 400, "Missing node name"),
        ("GET", "/v1/catalog/nodes?index=x", "", 400, "Invalid index"),
        ("GET", "/v1/catalog/nodes?index=1&index=x&wait=1ms", "", 200, "["),
        ("GET", "/v1/health/service/x?passing=maybe", "", 400, "Invalid value for ?passing"),
        ("GET", "/v1/catalog/nodes?filter=Nonsense==1", "", 500, "Selector \"Nonsense\" is not valid"),
        ("GET", "/v1/catalog/nodes?ns=x", "", 400, "Namespaces are a Consul Enterprise feature"),
        ("PUT", "/v1/agent/service/register", "", 400, "Request decode failed: EOF"),
        ("PUT", "/v1/agent/service/register", "{", 400, "Request decode failed: unexpected EOF"),
        ("PUT", "/v1/agent/service/register", "{\"Foo\":1}", 400, "json: unknown field \"Foo\""),
        ("PUT", "/v1/agent/service/register", &deep, 400, "Request decode failed"),
        ("PUT", "/v1/agent/service/register", &large, 413, "too large, max size: 1048576 bytes"),
        ("GET", "/v1/config/proxy-defaults", "", 200, "[]"),
        ("PUT", "/v1/config", r#"{"Kind":"mesh"}"#, 501, "configuration entries"),
        ("GET", "/v1/acl/tokens", "", 401, "ACL support disabled"),
        ("PUT", "/v1/agent/token/default", "{}", 401, "ACL support disabled"),
        ("GET", "/v1/connect/ca/roots", "", 200, "ActiveRootID"),
        ("PATCH", "/v1/kv/a", "", 405, "method PATCH not allowed"),
    ] {
        let response = node.request(Request::builder().method(method).uri(uri), body.to_owned()).await;
        assert_eq!(response.status, status, "{method} {uri}: {}", response.text());
        assert!(response.text().contains(text), "{method} {uri}: {}", response.text());
        assert_eq!(response.headers["vary"], "Accept-Encoding");
    }
    assert_eq!(node.get("/v1/agent/services").await.text(), "{}", "invalid bodies must not be stored");
}

#[tokio::test]
async fn large_responses_are_compressed_if_accepted() {
    let node = TestNode::start().await;
    for n in 0..20 {
        let body = format!("{{\"Name\":\"web\",\"ID\":\"web{n}\",\"Port\":{n}}}");
        node.put_ok("/v1/agent/service/register", &body).await;
    }

    for uri in ["/v1/health/service/web", "/v1/agent/services"] {
        let plain = node.get(uri).await;
        let packed = node.request(Request::get(uri).header("accept-encoding", "gzip"), "").await;
        assert!(plain.headers.get("content-encoding").is_none());
        assert_eq!(packed.headers["content-encoding"], "gzip");
        let mut unpacked = String::new();
        GzDecoder::new(&packed.body[..]).read_to_string(&mut unpacked).unwrap();
        assert_eq!(unpacked, plain.text());
        assert!(packed.body.len() * 4 < plain.body.len());
    }

    let short = node.request(Request::get("/v1/status/leader").header("accept-encoding", "gzip"), "").await;
    assert!(short.headers.get("content-encoding").is_none());
}

#[tokio::test]
async fn response_settings_apply_to_all_routes() {
    let node = TestNode::with(EntrySettings { is_pretty: true, ..EntrySettings::default() }, |_| {}).await;
    assert_eq!(node.get("/v1/catalog/datacenters").await.text(), "[\n    \"dc1\"\n]\n");
    for uri in ["/v1/catalog/nodes", "/v1/catalog/nodes?index=x", "/v1//x", "/nothing", "/v1/agent/self"] {
        assert_eq!(node.get(uri).await.headers["x-house"], "green", "{uri}");
    }
    let plain = TestNode::start().await;
    assert_eq!(plain.get("/v1/catalog/datacenters").await.text(), "[\"dc1\"]");
    assert_eq!(plain.get("/v1/catalog/datacenters?pretty").await.text(), "[\n    \"dc1\"\n]\n");
}

#[tokio::test]
async fn a_stopped_replica_reports_no_leader() {
    let node = TestNode::start().await;
    node.replica.shutdown().await;
    for (method, uri, body) in [
        ("GET", "/v1/kv/key", ""),
        ("GET", "/v1/kv/key?consistent", ""),
        ("GET", "/v1/health/service/web?index=1&wait=1s&consistent", ""),
        ("GET", "/v1/snapshot", ""),
        ("PUT", "/v1/kv/key", "value"),
        ("PUT", "/v1/txn", r#"[{"KV":{"Verb":"set","Key":"key"}}]"#),
        ("PUT", "/v1/catalog/register", r#"{"Node":"other","Address":"10.0.0.2"}"#),
        ("PUT", "/v1/session/renew/00000000-0000-0000-0000-000000000001", ""),
    ] {
        let response = node.request(Request::builder().method(method).uri(uri), body).await;
        assert_eq!(response.status_and_text(), (500, "No cluster leader"), "{method} {uri}");
    }

    let read = Catalog::read(&node.replica, &Topic::Nodes, ReadConsistency::Default, &Authority::Unrestricted).await;
    assert_eq!(read.err(), Some(CallError::NotSent("No cluster leader".to_owned())));
}
