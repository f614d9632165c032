//! Edits of service files between the switches, after which an operator reloads only the agent in charge.

use std::net::TcpListener;

use serde_json::{Value, json};
use tribune_integration::TestCluster;

use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::Api;

const CLIENT: usize = 1;

/// Returns a configuration in which each version changes `db`, and replaces the other service.
fn files(version: u8, target: &TcpListener) -> Value {
    let check = json!({"tcp": target.local_addr().unwrap(), "interval": "1s"});
    let name = format!("v{version}");
    let address = format!("10.0.0.{version}");
    let db = json!({"name": "db", "address": address, "tags": [name], "token": APP, "check": {"ttl": "10m"}});
    let proxy =
        json!({"destination_service_name": "db", "upstreams": [{"destination_name": "a", "local_bind_port": 2}]});
    let proxy = json!({"name": "proxy", "kind": "connect-proxy", "port": 1, "proxy": proxy, "token": APP});
    json!({"node_meta": {"version": name}, "services": [db, proxy, {"name": name, "token": APP, "check": check}]})
}

/// Reloads the agent in charge, and waits until the catalog has `version`.
fn reload(tribune: &TestCluster, version: u8) {
    let root = Api(tribune.http(CLIENT), ROOT);
    root.put("/v1/agent/reload", &Value::Null);
    root.wait_for(&format!("/v1/health/service/v{version}?passing"), has_length(1));
}

fn edit_both(site: &mut Site, tribune: &mut TestCluster, version: u8, target: &TcpListener) {
    site.consul.node_mut(CLIENT).configure(&files(version, target)).unwrap();
    tribune.node_mut(CLIENT).configure(&files(version, target)).unwrap();
    reload(tribune, version);
}

/// Asserts what the agent has, because it overwrites the catalog sooner or later.
#[track_caller]
fn assert_agent_has(root: Api, version: u8) {
    let name = format!("v{version}");
    let services = root.get("/v1/agent/services");
    assert_eq!(Vec::from_iter(services.as_object().unwrap().keys()), ["db", "proxy", name.as_str()]);
    assert_eq!(services["db"]["Address"], format!("10.0.0.{version}"));
    assert_eq!(services["db"]["Tags"], json!([name]));
    assert_eq!(root.get("/v1/agent/checks")[format!("service:{name}")]["Status"], "passing");
    assert_eq!(root.get("/v1/agent/self")["Meta"]["version"], name);
}

/// Returns the output of a command that must fail, as one line.
/// The files define a proxy of the mesh.
const ACCEPT_PROXY: &str = "-accept=service-mesh";

fn refusal(root: Api, command: &str) -> String {
    root.cli(&["takeover", command, ACCEPT_PROXY]).unwrap_err().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn edits_and_deletions_survive_both_switches() {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(CLIENT), ROOT);
    for (version, command) in (1..).zip(["run", "undo", "run"]) {
        edit_both(&mut site, &mut tribune, version, &target);
        root.cli(&["takeover", command, ACCEPT_PROXY]).unwrap();
        assert_agent_has(root, version);
    }
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_switch_to_an_agent_with_other_files_is_refused() {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(CLIENT), ROOT);
    edit_both(&mut site, &mut tribune, 1, &target);
    for (version, command) in [(2, "run"), (3, "undo")] {
        let in_charge = if command == "run" { &mut site.consul } else { &mut tribune };
        in_charge.node_mut(CLIENT).configure(&files(version, &target)).unwrap();
        reload(&tribune, version);

        let text = refusal(root, command);
        let old = version - 1;
        for expected in [
            format!("Would be deregistered: check service:v{version} on dc1-client-0, instance v{version}"),
            format!(r#"(Address "10.0.0.{version}" to "10.0.0.{old}", Tags ["v{version}"] to ["v{old}"])"#),
            format!("Would be added: check service:v{old} on dc1-client-0, instance v{old}"),
        ] {
            assert!(text.contains(&expected), "{expected} is not in {text}");
        }

        edit_both(&mut site, &mut tribune, version, &target);
        root.cli(&["takeover", command, ACCEPT_PROXY]).unwrap();
        assert_agent_has(root, version);
    }
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn undo_warns_of_edits_if_it_may_not_reload_consul() {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({"acl": {"tokens": {"agent_recovery": "unknown to Consul"}}}));
    let root = Api(tribune.http(CLIENT), ROOT);
    edit_both(&mut site, &mut tribune, 1, &target);
    for command in ["run", "undo", "run"] {
        root.cli(&["takeover", command, ACCEPT_PROXY]).unwrap();
    }

    edit_both(&mut site, &mut tribune, 2, &target);
    let text = refusal(root, "undo");
    assert!(text.contains("Reload it yourself") && text.contains("Would change: instance db"), "{text}");
}
