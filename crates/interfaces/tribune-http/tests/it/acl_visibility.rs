//! Tests that responses, errors, filters and blocking queries reveal nothing about objects hidden by ACLs.

use serde_json::{Value, json};

use crate::acl::{Caller, bootstrap, start};
use crate::node::TestResponse;

/// Registers the service `topsecret`, visible only to managers, under the harmless ID `web`, with a check.
async fn put_hidden_service(manager: &Caller<'_>) {
    let body = json!({
        "Node": "far", "Address": "10.0.0.8", "Service": {"ID": "web", "Service": "topsecret", "Port": 4711},
        "Checks": [{"CheckID": "secret-check", "ServiceID": "web", "Status": "passing"}],
    });
    assert_eq!(manager.put("catalog/register", body).await.status, 200);
}

/// Returns status, headers and body with the variable parts masked.
fn masked_response(response: &TestResponse, requested: &str) -> String {
    let differing = ["x-consul-lastcontact", "content-length"];
    let headers = response.headers.iter().filter(|(name, _)| !differing.contains(&name.as_str()));
    let mut headers: Vec<_> = headers.map(|(name, value)| format!("{name}: {value:?}")).collect();
    headers.sort();
    format!("{} {headers:?} {}", response.status, response.text()).replace(requested, "*")
}

/// Asserts that requests for a hidden object and for an absent one get the same response.
async fn assert_indistinguishable(caller: &Caller<'_>, method: &str, [path, body]: [&str; 2], names: [&str; 2]) {
    let mut responses = Vec::new();
    for name in names {
        let response = caller.request(method, &path.replace('*', name), body.replace('*', name)).await;
        responses.push(masked_response(&response, name));
    }
    assert_eq!(responses[0], responses[1], "{method} {path} {body}");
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
        let response = reader.get(&format!("internal/ui/{path}")).await;
        assert!(!response.text().contains("4711") && !response.text().contains("secret-check"), "{}", response.text());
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
        let send = async |filter: &str| {
            let response = reader.get(&format!("{path}?filter={}", filter.replace(' ', "%20"))).await;
            let status = if path.ends_with("topsecret") { 403 } else { 200 };
            assert_eq!(response.status, status, "{path}: {}", response.text());
            masked_response(&response, "*")
        };
        assert_eq!(send(right).await, send(wrong).await, "{path}");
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
        let response = reader.get(path).await;
        assert!(response.status == 200 && !response.text().contains("secret"), "{path}: {}", response.text());
        assert!(manager.get(path).await.text().contains("secret"), "{path}");
    }
}

/// A blocking query is authorized with the caller's permissions at the end of the wait, not at its start.
#[tokio::test]
async fn token_deleted_during_blocking_query_is_denied() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    assert_eq!(manager.request("PUT", "kv/a", "1").await.status, 200);
    assert_eq!(manager.request("PUT", "event/fire/deploy", "one").await.status, 200);

    let rules = r#"key "a" { policy = "read" } event "deploy" { policy = "read" }"#;
    for (name, path, change) in [("k", "kv/a?raw", "kv/a"), ("e", "event/list?name=deploy", "event/fire/deploy")] {
        let reader = manager.with_rules(name, rules).await;
        let accessor = reader.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
        let index = reader.get(path).await.index();
        let separator = if path.contains('?') { '&' } else { '?' };
        let waiting = format!("{path}{separator}index={index}&wait=60s");
        let (response, ()) = tokio::join!(reader.get(&waiting), async {
            assert_eq!(manager.request("DELETE", &format!("acl/token/{accessor}"), "").await.status, 200);
            assert_eq!(manager.request("PUT", change, "news").await.status, 200);
        });
        assert_eq!(response.status_and_text(), (403, "ACL not found"), "{path}");
    }
}

/// The token is also checked again if nothing changed during the wait.
#[tokio::test]
async fn deleted_token_is_denied_when_the_wait_times_out() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    assert_eq!(manager.request("PUT", "event/fire/deploy", "one").await.status, 200);
    let reader = manager.with_rules("e", r#"event "deploy" { policy = "read" }"#).await;
    let accessor = reader.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
    let index = reader.get("event/list").await.index();
    let waiting = format!("event/list?index={index}&wait=1s");
    let token = format!("acl/token/{accessor}");
    let (response, removed) = tokio::join!(reader.get(&waiting), manager.request("DELETE", &token, ""));
    assert_eq!((removed.status, response.status_and_text()), (200, (403, "ACL not found")));
}

/// Callers with equal permissions share responses and indexes, including a caller whose permissions become equal during
/// the wait.
#[tokio::test(flavor = "multi_thread")]
async fn blocking_query_follows_permission_changes() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;

    let rules = r#"service "topsecret" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let less = r#"service "topsecret" { policy = "read" } node "near" { policy = "read" }"#;
    let reader = manager.with_rules("r", rules).await;
    let other = manager.with_rules("o", less).await;
    let policy = manager.get("acl/policy/name/r").await.json()["ID"].as_str().unwrap().to_owned();
    let index = reader.get("health/service/topsecret").await.index();
    assert_eq!(manager.put("catalog/register", json!({"Node": "new", "Address": "10.0.0.9"})).await.status, 200);

    let hidden = other.get("health/service/topsecret").await;
    let waiting = format!("health/service/topsecret?index={index}&wait=1s");
    let policy = format!("acl/policy/{policy}");
    let changed = json!({"Name": "r", "Rules": less});
    let (response, changed) = tokio::join!(reader.get(&waiting), manager.put(&policy, changed));
    assert_eq!(changed.status, 200, "{}", changed.text());
    assert_eq!((response.status_and_text(), hidden.text()), ((200, "[]"), "[]"));
    assert!(response.index() > index, "a client ignores a response with the index that it knows");
}

#[tokio::test]
async fn list_of_a_partly_readable_prefix_wakes_for_a_new_value() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    let reader = manager.with_rules("r", r#"key_prefix "app/web/" { policy = "read" }"#).await;
    assert_eq!(manager.put("kv/app/web/a", json!(1)).await.status, 200);
    let before = reader.get("kv/app/?keys").await;

    let waiting = format!("kv/app/?keys&index={}&wait=10m", before.index());
    let watcher = tokio::time::timeout(std::time::Duration::from_secs(60), reader.get(&waiting));
    let (woken, _) = tokio::join!(watcher, manager.put("kv/app/web/a", json!(2)));
    assert_eq!(woken.unwrap().text(), before.text());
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
        assert_indistinguishable(&caller, "PUT", ["txn", &transaction(operation)], services).await;
    }

    let checks = ["secret-check", "none"];
    let get = transaction(json!({"Check": {"Verb": "get", "Check": {"Node": "far", "CheckID": "*"}}}));
    assert_indistinguishable(&caller, "PUT", ["txn", &get], checks).await;
    let ids = ["6ba7b810-9dad-11d1-80b4-00c04fd430c8", "6ba7b810-9dad-11d1-80b4-00c04fd430c9"];
    let get = transaction(json!({"Node": {"Verb": "get", "Node": {"ID": "*"}}}));
    assert_indistinguishable(&caller, "PUT", ["txn", &get], ids).await;

    let names = ["hidden", "absent"];
    for operation in
        [json!({"Node": {"Verb": "get", "Node": {"Node": "*"}}}), json!({"KV": {"Verb": "get", "Key": "*"}})]
    {
        assert_indistinguishable(&caller, "PUT", ["txn", &transaction(operation)], names).await;
    }

    // An invalid operation also causes the others to be evaluated.
    let tried = json!([{"KV": {"Verb": "none", "Key": "x"}}, {"KV": {"Verb": "get", "Key": "*"}},
                       {"KV": {"Verb": "check-not-exists", "Key": "*"}}]);
    assert_indistinguishable(&caller, "PUT", ["txn", &tried.to_string()], names).await;

    for kind in ["Checks", "NodeChecks", "ServiceChecks"] {
        let here = ["here-check", "none"];
        let there = checks;
        let body = |node: &str| match kind {
            "ServiceChecks" => json!({"Node": node, "NodeChecks": [], kind: [{"ID": "*"}]}).to_string(),
            _ => json!({"Node": node, kind: ["*"]}).to_string(),
        };
        assert_indistinguishable(&caller, "PUT", ["session/create", &body("n1")], here).await;
        assert_indistinguishable(&caller, "PUT", ["session/create", &body("far")], there).await;
    }

    for path in ["catalog/service/*", "health/service/*", "health/checks/*", "catalog/connect/*"] {
        assert_indistinguishable(&caller, "GET", [path, ""], ["topsecret", "absent"]).await;
    }
    for path in ["catalog/node/*", "catalog/node-services/*", "health/node/*", "session/node/*"] {
        assert_indistinguishable(&caller, "GET", [path, ""], names).await;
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
        let created = owner.put("session/create", body).await;
        assert_eq!(created.status, 200, "{}", created.text());
    }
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
    assert_indistinguishable(&owner, "PUT", ["agent/check/register", alias], ["here", "none"]).await;
    let refused = owner.request("PUT", "agent/check/register", alias.replace('*', "here")).await;
    assert_eq!(refused.status, 403, "{}", refused.text());
    let with_service = json!({"Name": "web", "Check": {"Name": "alias", "AliasService": "here"}});
    assert_eq!(owner.put("agent/service/register", with_service).await.status, 403);
}

/// The header must not tell a caller without a token that something hidden exists.
#[tokio::test]
async fn filtered_header_is_sent_only_to_authenticated_callers() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    assert_eq!(manager.put("kv/a/1", json!(1)).await.status, 200);

    let reader =
        manager.with_rules("r", r#"service_prefix "" { policy = "read" } node "near" { policy = "read" }"#).await;
    let unauthorized = Caller { node: &node, token: "anonymous".to_owned() };
    let is_filtered = async |caller: &Caller<'_>, path: &str| {
        let response = caller.get(path).await;
        response.headers.get("x-consul-results-filtered-by-acls").map(|value| value.to_str().unwrap().to_owned())
    };
    for path in ["catalog/services", "catalog/nodes", "health/service/topsecret"] {
        assert_eq!(is_filtered(&manager, path).await, None, "{path}");
        assert_eq!(is_filtered(&reader, path).await.as_deref(), Some("true"), "{path}");
        assert_eq!(is_filtered(&unauthorized, path).await, None, "{path}");
    }

    assert_eq!(is_filtered(&reader, "health/service/none").await, None);

    for path in ["kv/a/?recurse", "kv/?keys"] {
        assert_eq!(is_filtered(&manager, path).await, None, "{path}");
        assert_eq!(is_filtered(&reader, path).await.as_deref(), Some("true"), "{path}");
    }
    for path in ["kv/a/?recurse", "kv/none/?recurse", "kv/?keys"] {
        assert_eq!(is_filtered(&unauthorized, path).await.as_deref(), Some("true"), "{path}");
    }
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
        let response = caller.get(path).await;
        assert!(
            !response.text().contains("10.0.0.8") && !response.text().contains("check"),
            "{path}: {}",
            response.text()
        );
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

/// Callers that may read the whole catalog share renderings, which no other caller may receive.
#[tokio::test]
async fn a_shared_rendering_reaches_only_callers_that_see_all_of_it() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let everything = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let denying = |resource: &str, name: &str| format!(r#"{everything} {resource} "{name}" {{ policy = "deny" }}"#);
    let sharing = manager.with_rules("sharing", &denying("key", "unrelated")).await;
    let host = manager.with_rules("host", &format!(r#"{everything} node "far" {{ policy = "write" }}"#)).await;
    let unshared = manager.with_rules("unshared", &denying("node", "absent")).await;
    let restricted = manager.with_rules("restricted", &denying("node", "far")).await;

    for path in [
        "catalog/nodes",
        "catalog/node/far",
        "catalog/node-services/far",
        "catalog/service/topsecret",
        "catalog/services?filter=ServicePort==4711",
        "health/node/far",
        "health/checks/topsecret",
        "health/service/topsecret",
        "health/state/any",
    ] {
        let reveals = |response: &TestResponse| ["far", "topsecret"].iter().any(|it| response.text().contains(it));
        // The second round uses the plan cache.
        for _ in 0..2 {
            assert!(reveals(&manager.get(path).await), "{path}");
            let shared = sharing.get(path).await;
            assert_eq!(shared.body.as_ptr(), host.get(path).await.body.as_ptr(), "{path}");
            assert_eq!(masked_response(&shared, "*"), masked_response(&unshared.get(path).await, "*"), "{path}");
            let filtered = restricted.get(path).await;
            if path.ends_with("/far") {
                assert_eq!(filtered.status, 403, "{path}");
                continue;
            }
            assert!(!reveals(&filtered), "{path}: {}", filtered.text());
            assert_eq!(filtered.headers["x-consul-results-filtered-by-acls"], "true", "{path}");
        }
    }
}

#[tokio::test]
async fn a_hidden_name_is_denied_like_an_absent_one() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let caller = manager.with_rules("r", r#"service "web" { policy = "read" } node "near" { policy = "read" }"#).await;
    for route in ["health/service", "health/checks", "health/connect", "catalog/service", "catalog/connect"] {
        assert_eq!(caller.get(&format!("{route}/topsecret")).await.status, 403, "{route}");
        assert_indistinguishable(&caller, "GET", [&format!("{route}/*"), ""], ["topsecret", "no-secret"]).await;
    }
    for route in ["health/node", "catalog/node", "catalog/node-services"] {
        assert_eq!(caller.get(&format!("{route}/far")).await.status, 403, "{route}");
        assert_indistinguishable(&caller, "GET", [&format!("{route}/*"), ""], ["far", "fur"]).await;
    }
}

#[tokio::test]
async fn a_blocking_query_is_denied_once_its_token_loses_the_service() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    put_hidden_service(&manager).await;
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let reader = manager.with_rules("r", &format!(r#"{nodes} service "topsecret" {{ policy = "read" }}"#)).await;
    let policy = format!("acl/policy/{}", manager.get("acl/policy/name/r").await.json()["ID"].as_str().unwrap());
    let index = reader.get("health/service/topsecret").await.index();

    let waiting = format!("health/service/topsecret?index={index}&wait=10m");
    let (response, _) = tokio::join!(reader.get(&waiting), manager.put(&policy, json!({"Name": "r", "Rules": nodes})));
    assert!(response.status == 403 && response.text().contains("'service:read'"), "{}", response.text());
}

#[tokio::test]
async fn lists_of_services_omit_the_tags_on_hidden_nodes() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    for (name, service) in [("near", "web"), ("far", "web"), ("far", "db")] {
        let body = json!({"Node": name, "Address": "10.0.0.8", "Service": {"Service": service, "Tags": [name]}});
        assert_eq!(manager.put("catalog/register", body).await.status, 200);
    }
    let reader =
        manager.with_rules("r", r#"service_prefix "" { policy = "read" } node "near" { policy = "read" }"#).await;

    for path in ["catalog/services", "catalog/services?dc=_all"] {
        let response = reader.get(path).await;
        assert_eq!(response.json(), json!({"web": ["near"]}), "{path}");
        assert_eq!(response.headers["x-consul-results-filtered-by-acls"], "true", "{path}");
    }
    for path in ["tribune/services", "tribune/search?matching=far"] {
        assert!(manager.get(path).await.text().contains("far"), "{path}");
        assert!(!reader.get(path).await.text().contains("far"), "{path}");
    }

    assert_eq!(manager.put("catalog/register", json!({"Node": "NEAR", "Address": "10.0.0.8"})).await.status, 200);
    assert_eq!(reader.get("catalog/services").await.json(), json!({}));
}
