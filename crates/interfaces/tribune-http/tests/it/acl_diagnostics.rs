//! Tests of the endpoints that report on permissions: authorization checks, explanations, denials and dry runs.

use http::Request;
use serde_json::{Value, json};
use tribune_core::acl::DefaultPolicy;

use crate::acl::{ANONYMOUS, Caller, bootstrap, start, start_with};

#[tokio::test]
async fn authorize_reports_the_callers_permissions() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let caller = root
        .with_rules(
            "keys",
            "key_prefix \"a/\" { policy = \"write\" } key \"a/b\" { policy = \"list\" } operator = \"read\"",
        )
        .await;
    let send = async |body: Value| caller.request("POST", "internal/acl/authorize", body).await;

    let requested = json!([
        {"Resource": "key", "Segment": "a/c", "Access": "WRITE"},
        {"Resource": "key", "Segment": "a/b", "Access": "list"},
        {"Resource": "key", "Segment": "a/", "Access": "write-prefix"},
        {"Resource": "acl", "Access": "read"},
        {"Resource": "operator", "Segment": "x", "Access": "read"},
    ]);
    let response = send(requested).await;
    let expected = r#"[{"Resource":"key","Segment":"a/c","Access":"WRITE","Allow":true},{"Resource":"key","Segment":"a/b","Access":"list","Allow":true},{"Resource":"key","Segment":"a/","Access":"write-prefix","Allow":false},{"Resource":"acl","Access":"read","Allow":false},{"Resource":"operator","Segment":"x","Access":"read","Allow":true}]"#;
    assert_eq!(response.status_and_text(), (200, expected));

    for (body, text) in [
        (json!([{"Resource": "x", "Access": "read"}]), "Invalid ACL resource requested: \"x\""),
        (json!([{"Resource": "key", "Access": "x"}]), "Invalid access level for key resource: x"),
        (json!([{"Resource": "acl", "Access": "list"}]), "Invalid access level for acl resource: list"),
        (json!(vec![json!({}); 65]), "Refusing to process more than 64 authorizations at once"),
    ] {
        assert_eq!(send(body).await.status_and_text(), (400, text));
    }
    for nothing in [json!([]), Value::Null] {
        assert_eq!(send(nothing).await.status_and_text(), (200, "[]"));
    }
}

#[tokio::test]
async fn explaining_another_token_requires_acl_access() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let caller = root.with_rules("keys", "key_prefix \"a/\" { policy = \"read\" }").await;
    let own = caller.get("acl/token/self").await.json();
    let requested =
        |accessor: &Value| json!({"Accessor": accessor, "Resource": "key", "Segment": "a/b", "Access": "write"});
    let explained = caller.request("POST", "tribune/acl/explain", requested(&Value::Null)).await.json();

    let expected = json!({
        "Allowed": false, "Rule": "key_prefix \"a/\" { policy = \"read\" }", "DefaultPolicy": "deny",
        "GrantedBy": [{"Policy": own["Policies"][0]}], "Change": {"Add": "key \"a/b\" { policy = \"write\" }"},
    });
    assert_eq!(explained, expected);
    assert_eq!(root.request("POST", "tribune/acl/explain", requested(&own["AccessorID"])).await.json(), expected);

    let others = root.get("acl/token/self").await.json()["AccessorID"].clone();
    assert_eq!(caller.request("POST", "tribune/acl/explain", requested(&others)).await.status, 403);
    let anonymous =
        node.request(Request::post("/v1/tribune/acl/explain"), requested(&Value::Null).to_string()).await.json();
    assert_eq!((&anonymous["Rule"], &anonymous["GrantedBy"]), (&json!(""), &json!([])));
}

#[tokio::test]
async fn would_be_denials_are_counted_under_default_allow() {
    let node = start_with(DefaultPolicy::Allow).await;
    let root = bootstrap(&node).await;
    let reader = root.with_rules("reader", "key \"b\" { policy = \"read\" }").await;
    assert_eq!(root.request("PUT", "kv/b", "1").await.status, 200);

    let nothing = root.put("acl/token", json!({"Description": "CI"})).await.json();
    let unauthorized = Caller { node: &node, token: nothing["SecretID"].as_str().unwrap().to_owned() };
    // A full list is rendered once for all callers with equal rights, but is counted for each of them.
    for list in ["catalog/nodes", "catalog/services"] {
        node.get(&format!("/v1/{list}")).await.json();
        unauthorized.get(list).await.json();
    }
    // The list of services would be empty without `node:read`.
    reader.get("catalog/services").await.json();
    assert_eq!(reader.request("PUT", "kv/a", "1").await.status, 200);
    assert_eq!(reader.get("kv/b?raw").await.text(), "1");

    let refusals = async || root.get("tribune/acl/refusals").await.json();
    let rows = |report: &Value| -> Vec<String> {
        let row = |it: &Value| format!("{} {}:{} {}", it["Description"], it["Resource"], it["Access"], it["Names"]);
        let mut rows: Vec<_> = report["Refusals"].as_array().unwrap().iter().map(row).collect();
        rows.sort_unstable();
        rows.into_iter().map(|row| row.replace('"', "")).collect()
    };

    let report = refusals().await;
    assert_eq!(report["DefaultPolicy"], "allow");
    assert_eq!(report["Unanswered"], json!(["node-s2: down"]));
    assert!(report["Refusals"].as_array().unwrap().iter().all(|it| it["DryRun"] == true), "{report}");

    let reported_rows = rows(&report);
    for expected in
        [" key:write [a]", " node:read [", "Anonymous Token node:read [", "CI node:read [", "CI service:read ["]
    {
        assert!(reported_rows.iter().any(|row| row.starts_with(expected)), "{expected}: {reported_rows:?}");
    }
    assert!(!reported_rows.iter().any(|row| row.contains("key:read")), "a rule allows that: {reported_rows:?}");

    // A denial is no longer reported once a rule allows the access.
    let policy = reader.get("acl/token/self").await.json()["Policies"][0]["ID"].as_str().unwrap().to_owned();
    let rules = "key_prefix \"\" { policy = \"write\" }";
    root.put(&format!("acl/policy/{policy}"), json!({"Name": "reader", "Rules": rules})).await.json();
    assert!(!rows(&refusals().await).iter().any(|row| row.contains("key:write")));
}

#[tokio::test]
async fn denials_are_counted() {
    let node = start().await;
    let root = bootstrap(&node).await;
    for _ in 0..2 {
        assert_eq!(node.get("/v1/kv/a").await.status, 403);
    }
    let report = root.get("tribune/acl/refusals").await.json();
    let row = &report["Refusals"][0];
    assert_eq!((&row["AccessorID"], &row["Count"], &row["DryRun"]), (&json!(ANONYMOUS), &json!(2), &json!(false)));
    assert_eq!((&row["Resource"], &row["Access"], &row["Names"]), (&json!("key"), &json!("read"), &json!(["a"])));
}

#[tokio::test]
async fn dry_run_reports_changes_without_applying_them() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let caller = root.with_rules("keys", "key_prefix \"a/\" { policy = \"read\" }").await;
    let own = caller.get("acl/token/self").await.json();
    let path = format!("acl/policy/{}", own["Policies"][0]["ID"].as_str().unwrap());
    let before = root.get(&path).await.json();
    let new = json!({"Name": "keys", "Rules": "key_prefix \"a/\" { policy = \"deny\" } acl = \"read\""});
    let report = root.put(&format!("{path}?dry-run"), new).await.json();
    let lost = json!(["key:read on \"a/…\""]);
    let expected = json!({"AccessorID": own["AccessorID"], "Description": "", "Gained": ["acl:read"], "Lost": lost});
    assert_eq!(report, json!([expected]));
    assert_eq!(root.get(&path).await.json(), before);
}

#[tokio::test]
async fn deregistration_with_either_permission_reports_no_denial() {
    for default_policy in [DefaultPolicy::Deny, DefaultPolicy::Allow] {
        let node = start_with(default_policy).await;
        let root = bootstrap(&node).await;
        for (resource, name) in [("service", "web"), ("node", "host")] {
            let caller = root.with_rules(resource, &format!("{resource} \"{name}\" {{ policy = \"write\" }}")).await;
            let check = json!({"CheckID": "ping", "Name": "ping", "ServiceID": "web"});
            let instance =
                json!({"Node": "host", "Address": "10.0.0.1", "Service": {"Service": "web"}, "Check": check});
            assert_eq!(root.put("catalog/register", instance).await.status, 200);

            for target in [json!({"Node": "host", "CheckID": "ping"}), json!({"Node": "host", "ServiceID": "web"})] {
                assert_eq!(caller.put("catalog/deregister", target).await.status, 200);
            }
            assert_eq!(root.get("tribune/acl/refusals").await.json()["Refusals"], json!([]), "{resource}");
        }
    }
}
