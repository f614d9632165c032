//! Regression tests for past ACL vulnerabilities in Consul or Tribune that need neither a second datacenter nor TLS.

use std::io::Write;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::Request;
use serde_json::json;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclObject, AclPolicy, AclToken, DefaultPolicy, Grants, Resource, Rule, TokenSecret,
};
use tribune_core::{Authority, Command, ReadConsistency, Timestamp};

use crate::acl::{Caller, bootstrap, start};
use crate::node::TestNode;

/// Writes a management token directly to the log, as replication or a login would.
pub(crate) async fn put_manager(node: &TestNode, is_local: bool) -> Caller<'_> {
    let digit = u8::from(is_local);
    let id = |kind: &str| AclId::new(&format!("{digit}{kind}a7b810-9dad-11d1-80b4-00c04fd430c8")).unwrap();
    let rules = Resource::ALL.map(|resource| Rule::prefix(resource, "", AccessLevel::Write));
    let policy = AclPolicy {
        id: id("a"),
        name: format!("all-{digit}").into(),
        description: String::new(),
        text: String::new(),
        rules: rules.into(),
        datacenters: Vec::new(),
    };

    let secret = id("b").as_str().to_owned();
    let token = AclToken {
        accessor: id("c"),
        secret: TokenSecret::new(secret.as_str()).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![policy.id.clone()], ..Grants::default() },
        is_local,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    };
    for object in [AclObject::Policy(policy), AclObject::Token(token)] {
        let change = Command::Acl(Box::new(AclChange::Put { object, is_new: true }));
        node.replica.propose(&Authority::Unrestricted, change).await.unwrap();
    }
    Caller { node, token: secret }
}

/// CVE-2019-8336: the placeholder for a redacted secret never works as a secret.
#[tokio::test]
async fn redacted_secret_does_not_authenticate() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let created = manager.put("acl/token", json!({"SecretID": "<hidden>"})).await;
    assert_eq!(created.status_and_text(), (500, "Invalid Token: SecretID is not a valid UUID"));
    let query = json!({"Name": "q", "Token": "<hidden>", "Service": {"Service": "web"}});
    let refused = manager.request("POST", "query", query).await;
    assert!(refused.status == 500 && refused.text().contains("Bad Token '<hidden>'"), "{}", refused.text());
    let unauthorized = Caller { node: &node, token: "<hidden>".to_owned() };
    assert_eq!(unauthorized.get("kv/a").await.status_and_text(), (403, "ACL not found"));
}

/// CVE-2019-12291: write access under `a/` does not allow deleting the prefix `a` or the whole store.
#[tokio::test]
async fn recursive_delete_requires_write_on_the_whole_subtree() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let writer =
        manager.with_rules("a", r#"key_prefix "a/" { policy = "write" } key "a/kept" { policy = "deny" }"#).await;
    for key in ["a/1", "a/kept", "a/b/1", "apart", "other"] {
        assert_eq!(manager.put(&format!("kv/{key}"), json!(1)).await.status, 200);
    }

    for tree in ["a", "", "a/", "a/k"] {
        let refused = writer.request("DELETE", &format!("kv/{tree}?recurse"), "").await;
        assert_eq!(refused.status, 403, "{tree}: {}", refused.text());
        let operation = json!([{"KV": {"Verb": "delete-tree", "Key": tree}}]);
        assert_eq!(writer.put("txn", operation).await.status, 409, "{tree}");
    }
    assert_eq!(writer.request("DELETE", "kv/a/b/?recurse", "").await.status, 200);
    assert_eq!(manager.get("kv/?keys").await.json(), json!(["a/1", "a/kept", "apart", "other"]));
}

/// CVE-2020-28053: the CA configuration contains the private key.
#[tokio::test]
async fn ca_configuration_requires_operator_write() {
    let node = start().await;
    let reader = bootstrap(&node).await;
    let reader = reader.with_rules("o", r#"operator = "read""#).await;
    for method in ["GET", "PUT"] {
        let refused = reader.request(method, "connect/ca/configuration", "{}").await;
        assert!(refused.status == 403 && refused.text().contains("'operator:write'"), "{}", refused.text());
    }
}

/// CVE-2021-38698 and ID reuse: write access to `web` never allows changing `db` by naming its ID.
#[tokio::test]
async fn id_reuse_cannot_overwrite_another_service() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let db = json!({"Node": "far", "Address": "10.0.0.8", "Service": {"ID": "x", "Service": "db"},
                    "Check": {"CheckID": "alive", "ServiceID": "x", "Status": "passing"}});
    assert_eq!(manager.put("catalog/register", db).await.status, 200);
    assert_eq!(manager.put("agent/service/register", json!({"ID": "y", "Name": "db"})).await.status, 200);

    let before = manager.get("health/service/db").await.json();
    let web =
        manager.with_rules("web", r#"service "web" { policy = "write" } node_prefix "" { policy = "read" }"#).await;
    let proxy = json!({"ID": "p", "Service": "web", "Port": 1, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "db"}});
    for operation in [
        json!({"Service": {"Verb": "set", "Node": "far", "Service": {"ID": "x", "Service": "web"}}}),
        json!({"Service": {"Verb": "set", "Node": "far", "Service": {"ID": "X", "Service": "web"}}}),
        json!({"Service": {"Verb": "cas", "Node": "far", "Service": {"ID": "x", "Service": "web", "ModifyIndex": 1}}}),
        json!({"Service": {"Verb": "set", "Node": "far", "Service": proxy}}),
        json!({"Service": {"Verb": "delete", "Node": "far", "Service": {"ID": "x", "Service": "web"}}}),
        json!({"Check": {"Verb": "set", "Check": {"Node": "far", "CheckID": "alive", "Status": "critical"}}}),
        json!({"Check": {"Verb": "set", "Check": {"Node": "far", "CheckID": "new", "ServiceID": "x"}}}),
        json!({"Check": {"Verb": "delete", "Check": {"Node": "far", "CheckID": "alive"}}}),
    ] {
        let refused = web.put("txn", json!([operation])).await;
        assert!(
            refused.status == 409 && refused.text().contains("Permission denied"),
            "{operation}: {}",
            refused.text()
        );
    }

    for (path, body) in [
        ("catalog/register", json!({"Node": "far", "SkipNodeUpdate": true, "Service": {"ID": "x", "Service": "web"}})),
        ("catalog/deregister", json!({"Node": "far", "ServiceID": "x"})),
        ("agent/service/register", json!({"ID": "y", "Name": "web"})),
        ("agent/service/deregister/y", json!(null)),
    ] {
        assert_eq!(web.put(path, body).await.status, 403, "{path}");
    }

    let after = manager.get("health/service/db").await.json();
    assert_eq!((&after, after.as_array().unwrap().len()), (&before, before.as_array().unwrap().len()));
}

/// CVE-2021-41803: names with a special meaning in a selector, a URL or a certificate are invalid.
#[tokio::test]
async fn names_with_metacharacters_are_rejected() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    for name in ["", "a\nb", "a\u{0}b"] {
        let body = json!({"Node": name, "Address": "10.0.0.1"});
        assert!(manager.put("catalog/register", body).await.status >= 400, "{name:?}");
    }

    for identity in ["a/b", "a\" or \"b", "*", "A", "a\n"] {
        let service = json!({"ServiceIdentities": [{"ServiceName": identity}]});
        let on_node = json!({"NodeIdentities": [{"NodeName": identity, "Datacenter": "dc1"}]});
        for body in [service, on_node] {
            let refused = manager.put("acl/token", body).await;
            assert!(refused.status == 500 && refused.text().contains("invalid name"), "{}", refused.text());
        }
    }
}

/// CVE-2025-11374 and 11375: an oversized body is rejected, with or without a token, and is not buffered.
#[tokio::test]
async fn body_limit_applies_to_all_callers() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let long = "x".repeat(3 << 20);
    for (path, status) in [("kv/a", 413), ("event/fire/a", 413)] {
        assert_eq!(manager.request("PUT", path, &long).await.status, status, "{path}");
        let unauthorized = Caller { node: &node, token: "nobody".to_owned() };
        assert_eq!(unauthorized.request("PUT", path, &long).await.status_and_text(), (403, "ACL not found"), "{path}");
    }
    assert_eq!(manager.get("kv/a").await.status, 404);
}

/// A client that is uploading reads no response until it has finished, so bodies of requests that reach no handler are
/// drained too.
#[tokio::test]
async fn body_is_drained_before_an_error_response() {
    let node = start().await;
    for path in ["/v1/none", "/none", "/v1//kv/a", "/v1/kv", "/v1/status/leader", "/v1/kv/a"] {
        let taken = Arc::new(Mutex::new(0));
        let count = Arc::clone(&taken);
        let chunks = futures::stream::iter(1..=5).map(move |number| {
            *count.lock().unwrap() = number;
            Ok::<_, std::convert::Infallible>(Bytes::from_static(b"part"))
        });
        let mut request = Request::put(path).body(Body::from_stream(chunks)).unwrap();
        let status = node.http.handle(&mut request).await.status();
        assert!(!status.is_success(), "{path}");
        assert_eq!(*taken.lock().unwrap(), 5, "{path}: {status}");
    }
}

/// CVE-2025-11392: permissions apply to the key that is actually accessed, however its path is encoded.
#[tokio::test]
async fn key_is_authorized_after_path_normalization() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let writer = manager.with_rules("a", r#"key_prefix "a/" { policy = "write" }"#).await;
    assert_eq!(manager.request("PUT", "kv/b", "hidden").await.status, 200);

    for path in ["a/../b", "a/%2e%2e/b", "a%2f..%2fb", "a/%2E%2E%2Fb", "a/..%2fb", "./b", "a/b/../../b"] {
        for method in ["GET", "PUT", "DELETE"] {
            let response = writer.request(method, &format!("kv/{path}?raw"), "taken").await;
            assert!(!response.text().contains("hidden"), "{method} {path}: {}", response.text());
            // A redirect has no effect, and its target is authorized separately.
            let moved = response.headers.get("location").map(|to| to.to_str().unwrap().to_owned());
            if response.status == 301
                && let Some(to) = moved
            {
                assert_eq!(writer.request(method, to.strip_prefix("/v1/").unwrap(), "taken").await.status, 403, "{to}");
            }
        }
    }
    assert_eq!(manager.get("kv/b?raw").await.status_and_text(), (200, "hidden"));
}

/// CVE-2026-2808: naming local files as keys or CAs does not make a server read them.
#[tokio::test]
async fn an_auth_method_reads_no_local_file() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys");
    std::fs::write(&file, "s3cret of this host").unwrap();

    let path = file.to_str().unwrap();
    let url = format!("file://{}", file.display());
    for (at, config) in [
        json!({"JWTValidationPubKeys": [path]}),
        json!({"JWTValidationPubKeys": [url]}),
        json!({"JWKSURL": url}),
        json!({"JWKSURL": "https://127.0.0.1:1/", "JWKSCACert": path}),
        json!({"OIDCDiscoveryURL": url}),
        json!({"OIDCDiscoveryURL": "https://127.0.0.1:1/", "OIDCDiscoveryCACert": path}),
    ]
    .into_iter()
    .enumerate()
    {
        let method = json!({"Name": format!("m{at}"), "Type": "jwt", "Config": config});
        let created = manager.put("acl/auth-method", method).await;
        assert!(created.status >= 400 && !created.text().contains("s3cret"), "{config}: {}", created.text());
    }
}

/// A local token cannot read secrets that are valid in all datacenters.
#[tokio::test]
async fn local_management_token_cannot_read_global_secrets() {
    let node = TestNode::with_default_policy("dc2", DefaultPolicy::Deny).await;
    let manager = put_manager(&node, false).await;
    let local = put_manager(&node, true).await;
    let query = json!({"Name": "q", "Token": manager.token, "Service": {"Service": "web"}});
    let id = manager.request("POST", "query", query).await.json()["ID"].as_str().unwrap().to_owned();
    let accessor = manager.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
    let token = format!("acl/token/{accessor}");
    for path in ["acl/tokens", &token, &format!("{token}?expanded"), "query", &format!("query/{id}"), "query/q/explain"]
    {
        // Both have equal rights, so they could share cached responses.
        for (caller, is_shown) in [(&manager, true), (&local, false), (&manager, true)] {
            let response = caller.get(path).await;
            assert_eq!(response.status, 200, "{path}: {}", response.text());
            assert_eq!(response.text().contains(&manager.token), is_shown, "{path}");
        }
    }

    assert!(local.get("acl/tokens").await.text().contains(&local.token), "local secrets are visible");
    assert_eq!((manager.get("snapshot").await.status, local.get("snapshot").await.status), (200, 403));
}

/// The log as text.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// After every route is called with full and with no permissions, no secret appears in the log or in any response that
/// is not about the token.
#[tokio::test]
async fn secrets_never_appear_in_logs_or_responses() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber =
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(move || writer.clone());
    let _logged = tracing::subscriber::set_default(subscriber.finish());

    // With a single subscriber, tracing disables the call sites that another thread reaches first.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let node = start().await;
    let manager = bootstrap(&node).await;
    let reader = manager.with_rules("r", "").await;
    for caller in [&manager, &reader] {
        for route in crate::access_matrix::listed_routes() {
            let path = route.split("{*").next().unwrap();
            let path = if path == route { path.to_owned() } else { format!("{path}x") };
            if path.starts_with("/v1/acl/token") || path == "/v1/snapshot" {
                continue;
            }

            for method in ["GET", "PUT", "POST", "DELETE"] {
                let by_header = Request::builder().method(method).uri(&path).header("x-consul-token", &caller.token);
                let by_parameter = Request::builder().method(method).uri(format!("{path}?token={}", caller.token));
                for request in [by_header, by_parameter] {
                    let response = node.request(request, "{}").await;
                    let text = format!("{:?} {}", response.headers, String::from_utf8_lossy(&response.body));
                    assert!(!text.contains(&caller.token), "{method} {path}: {text}");
                }
            }
        }
    }

    node.replica.read(ReadConsistency::Consistent).await.unwrap();
    let log = String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned();
    assert!(log.contains("HTTP request rejected"), "the log must be captured");
    for secret in [&manager.token, &reader.token] {
        let at = log.find(secret.as_str());
        assert_eq!(at.map(|at| log[at.saturating_sub(200)..at].to_owned()), None);
    }
}
