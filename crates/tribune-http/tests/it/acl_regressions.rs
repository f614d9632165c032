//! Regression tests for past ACL vulnerabilities in Consul or Tribune that need neither a second datacenter nor TLS.

use std::io::Write;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::Request;
use serde_json::{Value, json};
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclObject, AclPolicy, AclToken, DefaultPolicy, Grants, Resource, Rule, TokenSecret,
};
use tribune_core::{Authority, Command, ReadConsistency, Timestamp};

use crate::acl::{Caller, bootstrap, start};
use crate::node::{Answer, TestNode};

/// Registers the service `topsecret`, visible only to managers, under the harmless ID `web`, with a check.
async fn put_hidden_service(manager: &Caller<'_>) {
    let body = json!({
        "Node": "far", "Address": "10.0.0.8", "Service": {"ID": "web", "Service": "topsecret", "Port": 4711},
        "Checks": [{"CheckID": "secret-check", "ServiceID": "web", "Status": "passing"}],
    });
    assert_eq!(manager.put("catalog/register", body).await.status, 200);
}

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
    };
    for object in [AclObject::Policy(policy), AclObject::Token(token)] {
        let change = Command::Acl(Box::new(AclChange::Put { object, is_new: true }));
        node.replica.propose(&Authority::Unrestricted, change).await.unwrap();
    }
    Caller { node, token: secret }
}

/// Returns status, headers and body with the variable parts masked.
fn everything(answer: &Answer, asked: &str) -> String {
    let differing = ["x-consul-lastcontact", "content-length"];
    let headers = answer.headers.iter().filter(|(name, _)| !differing.contains(&name.as_str()));
    let mut headers: Vec<_> = headers.map(|(name, value)| format!("{name}: {value:?}")).collect();
    headers.sort();
    format!("{} {headers:?} {}", answer.status, answer.text()).replace(asked, "*")
}

/// Asserts that requests for a hidden object and for an absent one get the same response.
async fn assert_alike(caller: &Caller<'_>, method: &str, [path, body]: [&str; 2], names: [&str; 2]) {
    let mut answers = Vec::new();
    for name in names {
        let answer = caller.ask(method, &path.replace('*', name), body.replace('*', name)).await;
        answers.push(everything(&answer, name));
    }
    assert_eq!(answers[0], answers[1], "{method} {path} {body}");
}

/// CVE-2019-8336: the placeholder for a redacted secret never works as a secret.
#[tokio::test]
async fn redacted_secret_does_not_authenticate() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let made = manager.put("acl/token", json!({"SecretID": "<hidden>"})).await;
    assert_eq!(made.said(), (500, "Invalid Token: SecretID is not a valid UUID"));
    let query = json!({"Name": "q", "Token": "<hidden>", "Service": {"Service": "web"}});
    let refused = manager.ask("POST", "query", query).await;
    assert!(refused.status == 500 && refused.text().contains("Bad Token '<hidden>'"), "{}", refused.text());
    let nobody = Caller { node: &node, token: "<hidden>".to_owned() };
    assert_eq!(nobody.get("kv/a").await.said(), (403, "ACL not found"));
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
        let refused = writer.ask("DELETE", &format!("kv/{tree}?recurse"), "").await;
        assert_eq!(refused.status, 403, "{tree}: {}", refused.text());
        let operation = json!([{"KV": {"Verb": "delete-tree", "Key": tree}}]);
        assert_eq!(writer.put("txn", operation).await.status, 409, "{tree}");
    }
    assert_eq!(writer.ask("DELETE", "kv/a/b/?recurse", "").await.status, 200);
    assert_eq!(manager.get("kv/?keys").await.json(), json!(["a/1", "a/kept", "apart", "other"]));
}

/// CVE-2020-28053: the CA configuration contains the private key.
#[tokio::test]
async fn ca_configuration_requires_operator_write() {
    let node = start().await;
    let reader = bootstrap(&node).await;
    let reader = reader.with_rules("o", r#"operator = "read""#).await;
    for method in ["GET", "PUT"] {
        let refused = reader.ask(method, "connect/ca/configuration", "{}").await;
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

/// CVE-2022-3920: the UI endpoints apply the same ACL filters as the catalog.
#[tokio::test]
async fn ui_endpoints_do_not_leak_hidden_services() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let reader =
        manager.with_rules("web", r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#).await;
    for path in ["nodes", "node/far", "services", "service-topology/topsecret", "catalog-overview"] {
        let answer = reader.get(&format!("internal/ui/{path}")).await;
        assert!(!answer.text().contains("4711") && !answer.text().contains("secret-check"), "{}", answer.text());
    }
}

/// CVE-2025-11374 and 11375: an oversized body is rejected, with or without a token, and is not buffered.
#[tokio::test]
async fn body_limit_applies_to_all_callers() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let long = "x".repeat(3 << 20);
    for (path, status) in [("kv/a", 413), ("event/fire/a", 413)] {
        assert_eq!(manager.ask("PUT", path, &long).await.status, status, "{path}");
        let nobody = Caller { node: &node, token: "nobody".to_owned() };
        assert_eq!(nobody.ask("PUT", path, &long).await.said(), (403, "ACL not found"), "{path}");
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
        let chunks = futures::stream::iter(1..=5).map(move |turn| {
            *count.lock().unwrap() = turn;
            Ok::<_, std::convert::Infallible>(Bytes::from_static(b"part"))
        });
        let mut request = Request::put(path).body(Body::from_stream(chunks)).unwrap();
        let status = node.http.answer(&mut request).await.status();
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
    assert_eq!(manager.ask("PUT", "kv/b", "hidden").await.status, 200);
    for path in ["a/../b", "a/%2e%2e/b", "a%2f..%2fb", "a/%2E%2E%2Fb", "a/..%2fb", "./b", "a/b/../../b"] {
        for method in ["GET", "PUT", "DELETE"] {
            let answer = writer.ask(method, &format!("kv/{path}?raw"), "taken").await;
            assert!(!answer.text().contains("hidden"), "{method} {path}: {}", answer.text());
            // A redirect has no effect, and its target is authorized separately.
            let moved = answer.headers.get("location").map(|to| to.to_str().unwrap().to_owned());
            if let Some(to) = moved.filter(|_| answer.status == 301) {
                assert_eq!(writer.ask(method, to.strip_prefix("/v1/").unwrap(), "taken").await.status, 403, "{to}");
            }
        }
    }
    assert_eq!(manager.get("kv/b?raw").await.said(), (200, "hidden"));
}

/// CVE-2026-2808: naming local files as keys or CAs does not make a server read them.
#[tokio::test]
async fn an_auth_method_reads_no_local_file() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys");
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
        let made = manager.put("acl/auth-method", method).await;
        assert!(made.status >= 400 && !made.text().contains("s3cret"), "{config}: {}", made.text());
    }
}

/// Filters, sorting and their errors operate only on data that the caller may read.
#[tokio::test]
async fn filters_do_not_leak_hidden_objects() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let reader =
        manager.with_rules("r", r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#).await;
    for [path, right, wrong] in [
        ["catalog/service/topsecret", "ServicePort == 4711", "ServicePort == 1"],
        ["health/service/topsecret", "Service.Port == 4711", "Service.Port == 1"],
        ["catalog/node-services/far", "Port == 4711", "Port == 1"],
        ["health/node/far", "CheckID == `secret-check`", "CheckID == `none`"],
        ["health/state/any", "CheckID == `secret-check`", "CheckID == `none`"],
    ] {
        let ask = async |filter: &str| {
            let answer = reader.get(&format!("{path}?filter={}", filter.replace(' ', "%20"))).await;
            assert_eq!(answer.status, 200, "{path}: {}", answer.text());
            everything(&answer, "*")
        };
        assert_eq!(ask(right).await, ask(wrong).await, "{path}");
    }
}

/// An instance is authorized by its service name. Consul 1.8.7 shows it to callers that may read a service named like
/// its ID.
#[tokio::test]
async fn an_instance_is_hidden_by_its_name_not_its_id() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let reader =
        manager.with_rules("r", r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#).await;
    for path in
        ["catalog/node/far", "catalog/node-services/far", "health/node/far", "health/state/any", "catalog/services"]
    {
        let answer = reader.get(path).await;
        assert!(answer.status == 200 && !answer.text().contains("secret"), "{path}: {}", answer.text());
        assert!(manager.get(path).await.text().contains("secret"), "{path}");
    }
}

/// A blocking query is authorized with the caller's permissions at the end of the wait, not at its start.
#[tokio::test]
async fn token_deleted_during_blocking_query_is_denied() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    assert_eq!(manager.ask("PUT", "kv/a", "1").await.status, 200);
    assert_eq!(manager.ask("PUT", "event/fire/deploy", "one").await.status, 200);
    let rules = r#"key "a" { policy = "read" } event "deploy" { policy = "read" }"#;
    for (name, path, change) in [("k", "kv/a?raw", "kv/a"), ("e", "event/list?name=deploy", "event/fire/deploy")] {
        let reader = manager.with_rules(name, rules).await;
        let accessor = reader.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
        let index = reader.get(path).await.index();
        let separator = if path.contains('?') { '&' } else { '?' };
        let waiting = format!("{path}{separator}index={index}&wait=60s");
        let (answer, ()) = tokio::join!(reader.get(&waiting), async {
            assert_eq!(manager.ask("DELETE", &format!("acl/token/{accessor}"), "").await.status, 200);
            assert_eq!(manager.ask("PUT", change, "news").await.status, 200);
        });
        assert_eq!(answer.said(), (403, "ACL not found"), "{path}");
    }
}

/// The token is also checked again if nothing changed during the wait.
#[tokio::test]
async fn deleted_token_is_denied_when_the_wait_times_out() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    assert_eq!(manager.ask("PUT", "event/fire/deploy", "one").await.status, 200);
    let reader = manager.with_rules("e", r#"event "deploy" { policy = "read" }"#).await;
    let accessor = reader.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
    let index = reader.get("event/list").await.index();
    let waiting = format!("event/list?index={index}&wait=1s");
    let token = format!("acl/token/{accessor}");
    let (answer, removed) = tokio::join!(reader.get(&waiting), manager.ask("DELETE", &token, ""));
    assert_eq!((removed.status, answer.said()), (200, (403, "ACL not found")));
}

/// Callers with equal permissions share responses and indexes, including a caller whose permissions become equal during
/// the wait.
#[tokio::test(flavor = "multi_thread")]
async fn blocking_query_follows_permission_changes() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let rules = r#"service "topsecret" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let less = r#"node_prefix "" { policy = "read" }"#;
    let reader = manager.with_rules("r", rules).await;
    let other = manager.with_rules("o", less).await;
    let policy = manager.get("acl/policy/name/r").await.json()["ID"].as_str().unwrap().to_owned();
    let index = reader.get("health/service/topsecret").await.index();
    assert_eq!(manager.put("catalog/register", json!({"Node": "new", "Address": "10.0.0.9"})).await.status, 200);
    let hidden = other.get("health/service/topsecret").await;
    let waiting = format!("health/service/topsecret?index={index}&wait=1s");
    let policy = format!("acl/policy/{policy}");
    let changed = json!({"Name": "r", "Rules": less});
    let (answer, changed) = tokio::join!(reader.get(&waiting), manager.put(&policy, changed));
    assert_eq!(changed.status, 200, "{}", changed.text());
    assert_eq!((answer.said(), hidden.text()), ((200, "[]"), "[]"));
    assert!(answer.index() > index, "a client ignores a response with the index that it knows");
}

/// Hidden objects are indistinguishable from absent ones in responses, errors, headers and indexes.
#[tokio::test]
async fn hidden_objects_are_indistinguishable_from_absent_ones() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let local = json!({"Name": "topsecret", "ID": "here", "Check": {"CheckID": "here-check", "TTL": "1h"}});
    assert_eq!(manager.put("agent/service/register", local).await.status, 200);
    let far = json!({"Node": "hidden", "ID": "6ba7b810-9dad-11d1-80b4-00c04fd430c8", "Address": "10.0.0.7",
                     "Service": {"ID": "web", "Service": "shown"}});
    assert_eq!(manager.put("catalog/register", far).await.status, 200);
    assert_eq!(manager.put("kv/hidden", json!(1)).await.status, 200);
    let rules = r#"service_prefix "" { policy = "read" } service "topsecret" { policy = "deny" }
                   node_prefix "" { policy = "read" } node "hidden" { policy = "deny" } node "absent" { policy = "deny" }
                   service "absent" { policy = "deny" } session_prefix "" { policy = "write" }"#;
    let caller = manager.with_rules("c", rules).await;
    let services = ["web", "none"];
    let transaction = |operation: Value| json!([operation]).to_string();
    for operation in [
        json!({"Service": {"Verb": "get", "Node": "far", "Service": {"ID": "*"}}}),
        json!({"Service": {"Verb": "get", "Node": "FAR", "Service": {"ID": "*"}}}),
        json!({"Service": {"Verb": "get", "Node": "HIDDEN", "Service": {"ID": "*"}}}),
        json!({"Service": {"Verb": "delete", "Node": "far", "Service": {"ID": "*"}}}),
    ] {
        assert_alike(&caller, "PUT", ["txn", &transaction(operation)], services).await;
    }
    let checks = ["secret-check", "none"];
    let get = transaction(json!({"Check": {"Verb": "get", "Check": {"Node": "far", "CheckID": "*"}}}));
    assert_alike(&caller, "PUT", ["txn", &get], checks).await;
    let ids = ["6ba7b810-9dad-11d1-80b4-00c04fd430c8", "6ba7b810-9dad-11d1-80b4-00c04fd430c9"];
    let get = transaction(json!({"Node": {"Verb": "get", "Node": {"ID": "*"}}}));
    assert_alike(&caller, "PUT", ["txn", &get], ids).await;
    let names = ["hidden", "absent"];
    for operation in
        [json!({"Node": {"Verb": "get", "Node": {"Node": "*"}}}), json!({"KV": {"Verb": "get", "Key": "*"}})]
    {
        assert_alike(&caller, "PUT", ["txn", &transaction(operation)], names).await;
    }
    // An invalid operation also causes the others to be evaluated.
    let tried = json!([{"KV": {"Verb": "none", "Key": "x"}}, {"KV": {"Verb": "get", "Key": "*"}},
                       {"KV": {"Verb": "check-not-exists", "Key": "*"}}]);
    assert_alike(&caller, "PUT", ["txn", &tried.to_string()], names).await;
    for kind in ["Checks", "NodeChecks", "ServiceChecks"] {
        let here = ["here-check", "none"];
        let there = checks;
        let body = |node: &str| match kind {
            "ServiceChecks" => json!({"Node": node, "NodeChecks": [], kind: [{"ID": "*"}]}).to_string(),
            _ => json!({"Node": node, kind: ["*"]}).to_string(),
        };
        assert_alike(&caller, "PUT", ["session/create", &body("n1")], here).await;
        assert_alike(&caller, "PUT", ["session/create", &body("far")], there).await;
    }
    for path in ["catalog/service/*", "health/service/*", "health/checks/*", "catalog/connect/*"] {
        assert_alike(&caller, "GET", [path, ""], ["topsecret", "absent"]).await;
    }
    for path in ["catalog/node/*", "catalog/node-services/*", "health/node/*", "session/node/*"] {
        assert_alike(&caller, "GET", [path, ""], names).await;
    }
}

/// A session may depend on checks that its owner may read, and on node liveness without further permissions.
#[tokio::test]
async fn session_checks_require_read_access() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let checks = json!({"Node": "far", "Address": "10.0.0.8", "Service": {"ID": "w", "Service": "web"}, "Checks": [
        {"CheckID": "serfHealth", "Status": "passing"}, {"CheckID": "own", "ServiceID": "w", "Status": "passing"}]});
    assert_eq!(manager.put("catalog/register", checks).await.status, 200);
    let owner = r#"session_prefix "" { policy = "write" } service "web" { policy = "write" }"#;
    let owner = manager.with_rules("s", owner).await;
    for body in [json!({"Node": "far"}), json!({"Node": "far", "Checks": ["serfHealth", "own"]})] {
        let made = owner.put("session/create", body).await;
        assert_eq!(made.status, 200, "{}", made.text());
    }
}

/// A local token cannot read secrets that are valid in all datacenters.
#[tokio::test]
async fn local_management_token_cannot_read_global_secrets() {
    let node = TestNode::with_default_policy("dc2", DefaultPolicy::Deny).await;
    let manager = put_manager(&node, false).await;
    let local = put_manager(&node, true).await;
    let query = json!({"Name": "q", "Token": manager.token, "Service": {"Service": "web"}});
    let id = manager.ask("POST", "query", query).await.json()["ID"].as_str().unwrap().to_owned();
    let accessor = manager.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
    let token = format!("acl/token/{accessor}");
    for path in ["acl/tokens", &token, &format!("{token}?expanded"), "query", &format!("query/{id}"), "query/q/explain"]
    {
        // Both have equal rights, so they could share cached responses.
        for (caller, is_shown) in [(&manager, true), (&local, false), (&manager, true)] {
            let answer = caller.get(path).await;
            assert_eq!(answer.status, 200, "{path}: {}", answer.text());
            assert_eq!(answer.text().contains(&manager.token), is_shown, "{path}");
        }
    }
    assert!(local.get("acl/tokens").await.text().contains(&local.token), "local secrets are visible");
    assert_eq!((manager.get("snapshot").await.status, local.get("snapshot").await.status), (200, 403));
}

/// An alias exposes the status and output of its target, so it follows only targets that its owner may read.
#[tokio::test]
async fn alias_check_requires_read_access_to_its_target() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let hidden = json!({"Name": "topsecret", "ID": "here", "Check": {"CheckID": "here-check", "TTL": "1h"}});
    assert_eq!(manager.put("agent/service/register", hidden).await.status, 200);
    let owner = manager.with_rules("w", r#"service "web" { policy = "write" }"#).await;
    assert_eq!(owner.put("agent/service/register", json!({"Name": "web"})).await.status, 200);
    let alias = r#"{"Name": "alias", "ServiceID": "web", "AliasService": "*"}"#;
    assert_alike(&owner, "PUT", ["agent/check/register", alias], ["here", "none"]).await;
    let refused = owner.ask("PUT", "agent/check/register", alias.replace('*', "here")).await;
    assert_eq!(refused.status, 403, "{}", refused.text());
    let with_service = json!({"Name": "web", "Check": {"Name": "alias", "AliasService": "here"}});
    assert_eq!(owner.put("agent/service/register", with_service).await.status, 403);
}

/// The header reports filtering only to callers with a token, regardless of whether an unreadable name exists.
#[tokio::test]
async fn filtered_header_is_sent_only_to_authenticated_callers() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    assert_eq!(manager.put("kv/a/1", json!(1)).await.status, 200);
    let reader = manager.with_rules("r", r#"service_prefix "w" { policy = "read" }"#).await;
    let nobody = Caller { node: &node, token: "anonymous".to_owned() };
    let is_filtered = async |caller: &Caller<'_>, path: &str| {
        let answer = caller.get(path).await;
        answer.headers.get("x-consul-results-filtered-by-acls").map(|value| value.to_str().unwrap().to_owned())
    };
    for path in ["catalog/services", "catalog/nodes", "health/service/topsecret", "kv/a/?recurse", "kv/?keys"] {
        assert_eq!(is_filtered(&manager, path).await, None, "{path}");
        assert_eq!(is_filtered(&reader, path).await.as_deref(), Some("true"), "{path}");
        assert_eq!(is_filtered(&nobody, path).await, None, "{path}");
    }
    assert_eq!(is_filtered(&reader, "health/service/web-none").await, None);
    assert_eq!(is_filtered(&reader, "health/service/none").await.as_deref(), Some("true"));
}

/// Rules apply to names as stored, regardless of their case in the request.
#[tokio::test]
async fn name_case_does_not_bypass_acl() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let rules = r#"service "TopSecret" { policy = "write" } node "FAR" { policy = "write" } key "A" { policy = "write" }
                   session "FAR" { policy = "write" }"#;
    let caller = manager.with_rules("r", rules).await;
    assert_eq!(manager.put("kv/a", json!(1)).await.status, 200);
    for path in ["catalog/service/TopSecret", "health/service/TopSecret", "catalog/node/FAR", "health/node/FAR"] {
        let answer = caller.get(path).await;
        assert!(!answer.text().contains("10.0.0.8") && !answer.text().contains("check"), "{path}: {}", answer.text());
    }
    assert_eq!(caller.get("kv/a").await.status, 403);
    for (path, body) in [
        ("catalog/register", json!({"Node": "FAR", "Address": "10.0.0.1"})),
        ("catalog/deregister", json!({"Node": "FAR"})),
        ("session/create", json!({"Node": "FAR", "Checks": []})),
        (
            "catalog/register",
            json!({"Node": "FAR", "SkipNodeUpdate": true, "Service": {"ID": "n", "Service": "TopSecret"}}),
        ),
    ] {
        assert_eq!(caller.put(path, body).await.status, 403, "{path}");
    }
    assert!(manager.get("catalog/node/far").await.text().contains("10.0.0.8"));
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
                    let answer = node.ask(request, "{}").await;
                    let text = format!("{:?} {}", answer.headers, String::from_utf8_lossy(&answer.body));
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
