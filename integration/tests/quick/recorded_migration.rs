//! Imports the archives and data directories in `crates/cluster/tribune-snapshot/testdata`, and compares Tribune's responses
//! with those that Consul gave for them. No Consul is needed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, NodeSettings, Ready, Request, TestNode};

use crate::fixtures::token_api::{Api, LIMIT};
use crate::repository;

const VERSIONS: [&str; 2] = ["1.16.4", "1.21.4"];

const ROOT: &str = "00000000-aaaa-4000-8000-000000000001";

/// Parts of the paths that show peers, configuration entries, the server itself or the text of a built-in policy.
const SKIPPED_PATHS: [&str; 7] =
    ["peer", "billing", "config/", "catalog/nodes", "catalog/services", "health/state", "acl/policy/00000000"];

fn fixtures(version: &str) -> PathBuf {
    repository().join(format!("crates/cluster/tribune-snapshot/testdata/consul-{version}"))
}

fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn is_compared(name: &str, owner: &Value) -> bool {
    match name {
        "Index" | "CreateIndex" | "ModifyIndex" | "CreateTime" | "Hash" | "ContentHash" | "ServiceAccountJWT" => false,
        // Consul's archives omit that of a node.
        "Locality" => owner["Node"].is_null(),
        // Tribune repeats these from a definition, and omits them for a TTL.
        "Interval" | "Timeout" => owner["Type"] != "ttl" && owner["Definition"]["Interval"].is_null(),
        // Consul had not run these probes yet.
        "Status" | "Output" => owner["Interval"] != "1000h0m0s" && owner["Type"] != "alias",
        "AccessorID" | "SecretID" => owner["Description"] != "token created via login",
        _ => true,
    }
}

/// Removes what clients do not distinguish: zero from absent, the case of field names, and the order of records.
fn normalized(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let zeros = [json!(null), json!([]), json!({}), json!(""), json!(0), json!(false)];
            let compared = fields.iter().filter(|(name, _)| is_compared(name, value));
            let kept = compared.map(|(name, field)| (name.to_lowercase(), normalized(field)));
            let sorted: BTreeMap<_, _> = kept.filter(|(_, field)| !zeros.contains(field)).collect();
            json!(sorted)
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            let mut items: Vec<_> = items.iter().map(normalized).collect();
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        other => other.clone(),
    }
}

fn assert_recorded_responses(node: &TestNode, file: &Path) {
    for recorded in read_json(file).as_array().unwrap() {
        let [method, path, token] = ["Method", "Path", "Token"].map(|name| recorded[name].as_str().unwrap());
        if SKIPPED_PATHS.iter().any(|part| path.contains(part)) {
            continue;
        }
        let mut body = recorded["Request"].clone();
        if path == "internal/acl/authorize" {
            body = recorded["Response"].clone();
            for question in body.as_array_mut().unwrap() {
                question.as_object_mut().unwrap().remove("Allow");
            }
        }
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::new(method, &format!("/v1/{path}")).header("X-Consul-Token", token).body(body);
        let response = request.send_within(node.http(), LIMIT).unwrap();
        let context = format!("{path} in {}: {}", file.display(), response.text());
        assert_eq!(recorded["Status"], response.status, "{context}");
        assert_eq!(normalized(&response.json().unwrap_or_default()), normalized(&recorded["Response"]), "{context}");
    }
}

fn start(configuration: Value, data_dir: Option<PathBuf>) -> TestNode {
    let settings = NodeSettings { configuration, data_dir, ready: Ready::Responding, ..Default::default() };
    TestNode::start_with(settings).unwrap()
}

#[test]
fn archives_give_the_recorded_responses_and_can_go_back() {
    for directory in VERSIONS.map(fixtures) {
        let node = start(json!({"acl": {"enabled": true, "default_policy": "deny"}}), None);
        let root = Api(node.http(), ROOT);
        Api(root.0, "").wait_for("/v1/status/leader", |leader| leader != "");
        let [full, fresh] = ["full.snap", "fresh.snap"].map(|name| directory.join(name).display().to_string());
        root.cli(&["snapshot", "restore", &full]).unwrap();
        for name in ["full.json", "permissions.json", "login.json"] {
            assert_recorded_responses(&node, &directory.join(name));
        }

        let revoked = Api(root.0, "00000000-aaaa-4000-8000-000000000002");
        let accessor = revoked.get("/v1/acl/token/self")["AccessorID"].take();
        root.send("DELETE", &format!("/v1/acl/token/{}", accessor.as_str().unwrap()), &Value::Null);
        let back = node.dir().join("back.snap").display().to_string();
        let save = |original: &str| root.cli(&["snapshot", "save", "-format=consul", "-keep-from", original, &back]);
        assert!(save(&fresh).unwrap_err().contains("this one is of \"dc2\""));
        save(&full).unwrap();
        let report = root.cli(&["snapshot", "restore", &back]).unwrap();
        assert!(report.contains("Peerings"), "{report}");
        assert_eq!(revoked.try_send("GET", "/v1/acl/token/self", "").unwrap().status, 403);
    }
}

#[test]
fn an_imported_query_skips_its_peer_with_a_remark() {
    let node = TestNode::start().unwrap();
    let api = Api(node.http(), "");
    let archive = fixtures(VERSIONS[0]).join("full.snap").display().to_string();
    let inspected = api.cli(&["snapshot", "inspect", &archive]).unwrap();
    let restored = api.cli(&["snapshot", "restore", "-force", &archive]).unwrap();

    let peer = json!({"Service": "web", "Peer": "dc2"});
    api.send("POST", "/v1/query", &json!({"Name": "of-peer", "Service": peer}));
    let template = json!({"Type": "name_prefix_match"});
    let failover = json!({"Service": "${name.suffix}", "Failover": {"Targets": [{"Peer": "DC2"}]}});
    api.send("POST", "/v1/query", &json!({"Name": "near-", "Template": template, "Service": failover}));
    let both = json!({"Service": "billing", "Failover": {"Targets": [{"Peer": "dc2"}, {"Datacenter": "dc3"}]}});
    api.send("POST", "/v1/query", &json!({"Name": "both", "Service": both}));

    let dns = DnsProbe::new(node.dns());
    for (name, expected) in [
        ("billing-anywhere", ResponseCode::NXDomain),
        ("of-peer", ResponseCode::NXDomain),
        ("near-billing", ResponseCode::NXDomain),
        // A datacenter that has not joined may still run Consul, and have instances.
        ("both", ResponseCode::ServFail),
    ] {
        let answer = dns.query(&format!("{name}.query.consul"), RecordType::A).unwrap();
        assert_eq!(answer.metadata.response_code, expected, "{name}");
    }
    for report in [inspected, restored] {
        let report = report.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(report.contains("joins the federation: billing-anywhere (dc2)"), "{report}");
    }
}

#[test]
fn data_directories_give_the_recorded_responses_and_can_go_back() {
    for directory in VERSIONS.map(fixtures) {
        let temporary = tempfile::tempdir().unwrap();
        let [original, exported] = ["original", "exported"].map(|name| temporary.path().join(name));
        assert!(Command::new("cp").arg("-R").arg(directory.join("client")).arg(&original).status().unwrap().success());
        let mut configuration = read_json(&directory.join("client-config.json"));
        configuration["acl"] = json!({"enabled": false});
        let mut node = start(configuration.clone(), Some(original.clone()));
        assert_recorded_responses(&node, &directory.join("client.json"));

        let api = Api(node.http(), "");
        let [from, to] = [&original, &exported].map(|path| path.to_str().unwrap());
        let export = || api.cli(&["takeover", "export", "-node=client", "-data-dir", from, to]);
        assert!(export().unwrap_err().contains("another agent is running"));
        node.kill().unwrap();
        export().unwrap();
        assert!(export().unwrap_err().contains("already exists"));

        for name in ["node-id", "serf/local.keyring", "acl-tokens.json"] {
            assert_eq!(fs::read(exported.join(name)).unwrap(), fs::read(original.join(name)).unwrap(), "{name}");
        }
        for entry in fs::read_dir(original.join("services")).unwrap().map(Result::unwrap) {
            let written = read_json(&exported.join("services").join(entry.file_name()));
            assert_eq!(normalized(&written), normalized(&read_json(&entry.path())));
        }
        assert_recorded_responses(&start(configuration, Some(exported)), &directory.join("client.json"));
    }
}

#[test]
fn an_import_brings_the_node_id_and_the_registrations_once_and_no_credential() {
    let directory = fixtures(VERSIONS[0]);
    let source = directory.join("client");
    let temporary = tempfile::tempdir().unwrap();
    let target = temporary.path().join("data");
    let import = |source: &Path| {
        let mut command = Command::new(tribune_integration::Program::Tribune.path().unwrap());
        let output = command.args(["takeover", "import", "-data-dir"]).arg(&target).arg(source).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(import(&directory).contains("name the data directory of Consul's agent"));
    assert!(!target.exists());
    assert!(import(&source).contains("Imported"));
    assert!(!target.join("serf").exists() && !target.join("acl-tokens.json").exists());

    let mut configuration = read_json(&directory.join("client-config.json"));
    configuration["acl"] = json!({"enabled": false});
    let mut node = start(configuration.clone(), Some(target.clone()));
    assert_recorded_responses(&node, &directory.join("client.json"));
    let api = Api(node.http(), "");
    assert_eq!(
        api.get("/v1/agent/self")["Config"]["NodeID"],
        fs::read_to_string(source.join("node-id")).unwrap().trim()
    );
    assert!(import(&source).contains("is in use"));

    api.put("/v1/agent/service/register", &json!({"Name": "later"}));
    node.kill().unwrap();
    let node = start(configuration, Some(target.clone()));
    assert!(Api(node.http(), "").get("/v1/agent/services")["later"].is_object());
}
