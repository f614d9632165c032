//! Archives in both directions: the restored datacenter gives the same responses as the original.

use std::time::Duration;

use serde_json::{Value, json};
use tribune_integration::{NodeSettings, Program, Ready, TestNode, eventually};

use crate::consul::lab::{ROOT, consul, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

/// The reads to compare.
const READS: [&str; 17] = [
    "kv/?recurse",
    "session/list",
    "catalog/node/db-1",
    "catalog/node/mesh-1",
    "catalog/service/postgres",
    "catalog/connect/api",
    "health/service/postgres",
    "health/node/db-1",
    "health/state/warning",
    "query",
    "query/geo-postgres/explain",
    "coordinate/node/DB-1",
    "operator/autopilot/configuration",
    "acl/roles",
    "acl/auth-method/ci",
    "acl/binding-rules?authmethod=ci",
    "acl/token/self?token=22222222-2222-4222-8222-222222222222",
];

/// Starts a server with default-deny ACLs. Tribune has no token until it restores one.
fn start(program: Program, name: &str) -> (TestNode, Api) {
    let mut configuration =
        json!({"node_name": name, "primary_datacenter": "dc1", "acl": {"enabled": true, "default_policy": "deny"}});
    if program.is_consul() {
        configuration["acl"]["tokens"] = json!({"master": ROOT});
        configuration["connect"] = json!({"enabled": true});
    }

    let node = TestNode::start_with(NodeSettings {
        program: program.clone(),
        configuration,
        ready: Ready::Responding,
        ..Default::default()
    })
    .unwrap();
    let api = Api(node.http(), ROOT);
    if program.is_consul() {
        api.wait_for("/v1/catalog/service/consul", has_length(1));
    } else {
        Api(api.0, "").wait_for("/v1/status/leader", |leader| leader != "");
    }
    (node, api)
}

fn write_every_type(api: Api) {
    let mut session = String::new();
    for (method, target, body) in
        serde_json::from_str::<Vec<(String, String, Value)>>(include_str!("every_type.json")).unwrap()
    {
        let body = serde_json::from_str(&body.to_string().replace("$ID", &session)).unwrap();
        let response = api.send(&method, &target.replace("$ID", &session), &body);
        if target == "/v1/session/create" {
            session = response["ID"].as_str().unwrap().to_owned();
        }
    }
    api.wait_for("/v1/coordinate/node/DB-1", has_length(1));
}

/// Removes indexes, hashes and empty values, and sorts the records of lists, none of which clients rely on.
fn normalized(json: &Value) -> Value {
    let is_empty = |value: &Value| [json!(null), json!([]), json!({}), json!("")].contains(value);
    match json {
        Value::Object(fields) => {
            let kept =
                fields.iter().filter(|(name, _)| !["CreateIndex", "ModifyIndex", "Hash"].contains(&name.as_str()));
            let kept = kept.map(|(name, value)| match name.as_str() {
                // Tribune keeps milliseconds.
                "CreateTime" => (name.clone(), json!(value.as_str().unwrap()[..19])),
                // Later versions of Consul repeat these from the definition of a check.
                "Interval" | "Timeout" if fields.contains_key("CheckID") => (name.clone(), Value::Null),
                // The explanation of a query comes with metadata about the read, which is not stored state.
                "Index" | "Backend" | "NotModified" | "ResultsFilteredByACLs" if fields.contains_key("Query") => {
                    (name.clone(), Value::Null)
                }
                _ => (name.clone(), normalized(value)),
            });
            Value::Object(kept.filter(|(_, value)| !is_empty(value)).collect())
        }
        Value::Array(items) => {
            let mut items: Vec<_> = items.iter().map(normalized).collect();
            if items.iter().all(Value::is_object) {
                items.sort_by_key(Value::to_string);
            }
            items.into()
        }
        Value::Number(number) if number.as_u64().is_none_or(|number| number == 0) => json!(number.as_f64()),
        other => other.clone(),
    }
}

fn assert_same_responses(original: Api, restored: Api) {
    let read = |api: Api, path| normalized(&api.get(&format!("/v1/{path}")));
    let differ =
        READS.into_iter().map(|path| (path, read(original, path), read(restored, path))).filter(|(_, a, b)| a != b);
    let differences: Vec<_> =
        differ.map(|(path, original, restored)| format!("{path}\n{original}\n{restored}")).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    let app = Api(restored.0, "22222222-2222-4222-8222-222222222222");
    let statuses =
        ["app/new", "app/limit", "other"].map(|key| app.try_send("PUT", &format!("/v1/kv/{key}"), "").unwrap().status);
    assert_eq!(statuses, [200, 403, 403]);
    restored.send("DELETE", "/v1/kv/app/new", &Value::Null);
    assert_eq!(Api(restored.0, "").try_send("PUT", "/v1/acl/bootstrap", "").unwrap().status, 403);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn every_type_survives_an_import_and_an_export() {
    let (_original, original) = start(consul(), "original");
    let (node, tribune) = start(Program::Tribune, "tribune");
    write_every_type(original);
    let files = ["consul.snap", "export.snap"].map(|name| node.dir().join(name).display().to_string());
    original.cli(&["snapshot", "save", &files[0]]).unwrap();
    let inspected = original.cli(&["snapshot", "inspect", &files[0]]).unwrap();
    assert!(inspected.contains("Tribune has no service mesh") && inspected.contains("Datacenter   dc1"), "{inspected}");
    let app = Api(tribune.0, "22222222-2222-4222-8222-222222222222");
    assert!(app.cli(&["snapshot", "restore", "-force", &files[0]]).unwrap_err().contains("not a management token"));
    let archive = std::fs::read(&files[0]).unwrap();
    let cut = tribune.try_send("PUT", "/v1/snapshot", &archive[..archive.len() / 2]).unwrap();
    assert!(cut.status == 500 && cut.text().contains("of state.bin"), "{}", cut.text());
    assert!(tribune.try_send("GET", "/v1/kv/?keys", "").unwrap().text().contains("must be bootstrapped"));

    // A client of Consul's may hold an index that Tribune has not reached.
    let seen = original.try_send("GET", "/v1/kv/app/?keys", "").unwrap().header("x-consul-index").unwrap().to_owned();
    assert!(tribune.cli(&["snapshot", "restore", "-force", &files[0]]).unwrap().contains("Prepared queries"));
    assert_same_responses(original, tribune);
    for index in [seen.as_str(), "1000000000000000"] {
        let watch =
            tribune_integration::Request::new("GET", &format!("/v1/kv/app/?keys&wait=10m&index={index}&token={ROOT}"));
        assert_eq!(watch.send_within(tribune.0, Duration::from_secs(30)).unwrap().status, 200);
    }

    tribune.cli(&["snapshot", "save", "-format=consul", &files[1]]).unwrap();
    let (_fresh, fresh) = start(consul(), "fresh");
    fresh.cli(&["snapshot", "restore", &files[1]]).unwrap();
    assert_same_responses(original, fresh);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_import_that_drops_or_exposes_data_must_be_forced() {
    let (_original, original) = start(consul(), "original");
    let node = TestNode::start().unwrap();
    original.put("/v1/kv/a%FFb", &json!(1));
    original.put("/v1/kv/kept", &json!(1));
    let file = node.dir().join("consul.snap").display().to_string();
    let tribune = Api(node.http(), "");
    original.cli(&["snapshot", "save", &file]).unwrap();
    let text = tribune.cli(&["snapshot", "restore", &file]).unwrap_err();
    assert!(text.contains("a\\xffb") && text.contains("acl.enabled is not set"), "{text}");
    assert_eq!(node.get("/v1/kv/kept").unwrap().status, 404);
    assert!(tribune.cli(&["snapshot", "restore", "-force", &file]).unwrap().contains("REJECTED"));
    eventually("the key is restored", LIMIT, || Ok(node.get("/v1/kv/kept")?.status == 200)).unwrap();
}
