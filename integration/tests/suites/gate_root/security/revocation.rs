//! Grants and revokes a permission in every possible way, while every kind of reader is active at every entry point.
//!
//! ```text
//!   dc1: leader, follower, client agent     dc2: server, client agent     each reads both datacenters
//! ```
//!
//! `token_ttl` is an hour, so no reader can pass by waiting for it. Run with `--nocapture` to see how long each change
//! took to reach the last reader.

mod readers;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tribune_integration::{
    Federation, FederationSettings, Member, Request, TestNode, eventually, long_election_timeout,
};

use readers::Reader;

const MANAGEMENT: &str = "5ec0a210-bbbb-4000-8000-000000000001";
/// The token of all readers, of DNS and of the web UI.
const READER: &str = "5ec0a210-bbbb-4000-8000-000000000002";
const READER_ACCESSOR: &str = "5ec0a210-aaaa-4000-8000-000000000002";
/// The address of the node that only [`GRANT`] makes visible.
const ADDRESS: &str = "10.9.9.9";

const GRANT: &str = r#"
service "payroll" { policy = "read" }
node "ledger" { policy = "read" }
key_prefix "private/" { policy = "read" }
key_prefix "audit/" { policy = "read" }
event "deploy" { policy = "read" }
agent_prefix "" { policy = "read" }
service "sidecar" { policy = "read" }
"#;
/// The rules that the token always has.
const BASE: &str = r#"key_prefix "public/" { policy = "read" }"#;

/// A change takes under 2 s. This allows for a busy machine, and is below every timeout after which a reader would
/// catch up by itself. The shortest is the age of a cached response, 10 s.
const FOLLOW_LIMIT: Duration = Duration::from_secs(9);

/// Ends a step that hangs. It must outlast one round of all readers, or those that were asked first get no second one.
const ROUNDS_LIMIT: Duration = Duration::from_secs(300);

fn send(node: &TestNode, method: &str, target: &str, body: &Value) -> Value {
    let request = Request::new(method, target).header("X-Consul-Token", MANAGEMENT).body(body.to_string());
    let response = request.send(node.http()).unwrap();
    assert_eq!(response.status, 200, "{method} {target}: {}", response.text());
    response.json().unwrap_or_default()
}

fn start() -> Federation {
    let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT,
                        "default": MANAGEMENT, "dns": READER});
    let mut configuration = long_election_timeout();
    configuration["acl"] = json!({"enabled": true, "default_policy": "deny", "token_ttl": "1h", "tokens": tokens});
    configuration["primary_datacenter"] = json!("dc1");
    configuration["ui_config"] = json!({"enabled": true});
    configuration["encrypt"] = json!("pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=");

    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)];
    let settings = FederationSettings { configuration, linked: false, ..FederationSettings::linked(members) };
    Federation::start_with(settings).unwrap()
}

fn put_data(server: &TestNode) {
    let instance = json!({"Node": "ledger", "Address": ADDRESS, "Service": {"Service": "payroll", "Port": 80}});
    send(server, "PUT", "/v1/catalog/register", &instance);
    send(server, "PUT", "/v1/kv/private/salaries", &json!(1));
    send(server, "POST", "/v1/query", &json!({"Name": "plain", "Service": {"Service": "payroll"}}));
    send(server, "POST", "/v1/query", &json!({"Name": "stored", "Token": READER, "Service": {"Service": "payroll"}}));
}

/// Starts the readers of all entry points.
fn start_readers(federation: &mut Federation) -> Vec<Reader> {
    let (leader, followers) = federation.dc(0).roles().unwrap();
    let entry_points = [
        ("leader", 0, leader),
        ("follower", 0, followers[0]),
        ("client agent", 0, 3),
        ("secondary server", 1, 0),
        ("secondary client agent", 1, 1),
    ];

    let mut all = Vec::new();
    for (label, datacenter, number) in entry_points {
        let node = federation.dc_mut(datacenter).node_mut(number);
        send(node, "PUT", "/v1/agent/token/default", &json!({"Token": READER}));
        let mut readers = readers::of_watches(node);
        readers.extend(["dc1", "dc2"].into_iter().flat_map(|datacenter| readers::of_datacenter(node, datacenter)));
        readers.extend(readers::of_agent(node));
        all.extend(readers.into_iter().map(|it| Reader { name: format!("{label}: {}", it.name), ..it }));
    }
    all
}

/// Waits until each reader sees the private data, or none does.
fn expect(readers: &[&Reader], is_granted: bool, step: &str) {
    let started = Instant::now();
    let mut behind = readers.to_vec();
    let mut findings = Vec::new();
    // A round can take a minute on a busy machine, so a reader fails only in one that began after the limit.
    let rounds = eventually(step, ROUNDS_LIMIT, || {
        let is_last = started.elapsed() > FOLLOW_LIMIT;
        findings.clear();
        behind.retain(|reader| {
            let finding = match (reader.sees)() {
                Some(sees) if sees == is_granted => return false,
                Some(true) => "sees the data",
                Some(false) => "does not see the data",
                None => "gets a server error or no response",
            };
            findings.push(format!("{}: {finding} after {:.0?}", reader.name, started.elapsed()));
            true
        });
        Ok(behind.is_empty() || is_last)
    });

    assert!(
        rounds.is_ok() && findings.is_empty(),
        "{step}: {} of {} readers did not follow:\n{}",
        findings.len(),
        readers.len(),
        findings.join("\n")
    );
    println!("{:>5} ms for {} readers: {step}", started.elapsed().as_millis(), readers.len());
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn every_reader_follows_grants_and_revocations() {
    let mut federation = start();
    federation.dcs().iter().for_each(|datacenter| put_data(datacenter.node(0)));
    let acl = |federation: &Federation, method: &str, path: &str, body: Value| {
        send(federation.dc(0).node(0), method, &format!("/v1/acl/{path}"), &body)
    };
    let id = |created: Value| created["ID"].as_str().unwrap().to_owned();
    let policy = |name: &str, rules: &str| json!({"Name": name, "Rules": rules});
    let links = |names: &[&str]| names.iter().map(|name| json!({"Name": name})).collect::<Value>();
    let role = |policies: &[&str]| json!({"Name": "team", "Policies": links(policies)});
    let token = |policies: &[&str]| json!({"AccessorID": READER_ACCESSOR, "SecretID": READER, "Policies": links(policies), "Roles": links(&["team"])});
    let base = format!("policy/{}", id(acl(&federation, "PUT", "policy", policy("base", BASE))));
    let grant = format!("policy/{}", id(acl(&federation, "PUT", "policy", policy("grant", GRANT))));
    let team = format!("role/{}", id(acl(&federation, "PUT", "role", role(&[]))));
    let own = format!("token/{READER_ACCESSOR}");
    acl(&federation, "PUT", "token", token(&["base"]));

    let readers = start_readers(&mut federation);
    let all: Vec<_> = readers.iter().collect();
    // The handler of a watch is not run for an error.
    let sees_errors: Vec<_> = readers.iter().filter(|reader| !reader.name.contains(readers::WATCH)).collect();
    expect(&all, false, "start without the permission");
    for (step, method, path, body, is_granted, readers) in [
        ("add rules to a policy", "PUT", base.as_str(), policy("base", &format!("{BASE}{GRANT}")), true, &all),
        ("remove rules from a policy", "PUT", &base, policy("base", BASE), false, &all),
        ("add a policy to a role", "PUT", &team, role(&["grant"]), true, &all),
        ("remove a policy from a role", "PUT", &team, role(&[]), false, &all),
        ("add a policy to the token", "PUT", &own, token(&["base", "grant"]), true, &all),
        ("delete the token", "DELETE", &own, Value::Null, false, &sees_errors),
        ("create the token again", "PUT", "token", token(&["base", "grant"]), true, &all),
        ("delete a policy", "DELETE", &grant, Value::Null, false, &all),
    ] {
        acl(&federation, method, path, body);
        expect(readers, is_granted, step);
    }
}
