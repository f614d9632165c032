//! The days around a switch: only the registry in charge serves, whatever was restarted, wiped or reconfigured.

use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use nix::sys::signal::SIGKILL;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, Request, TestCluster, eventually};

use super::faults::with_fault_in_pause;
use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

const SERVER: usize = 0;
const CLIENT: usize = 1;

const ROUTE: &str = "/v1/tribune/takeover";

/// Longer than a starting agent waits for a leader.
const HELD_LIMIT: Duration = Duration::from_secs(5);

/// Starts a site in which Consul is in charge and has the service `web`. Also returns the server's API.
fn start_site() -> (Site, TestCluster, Api) {
    let site = Site::start(1);
    let app = Api(site.consul.http(CLIENT), APP);
    app.put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80}));
    app.wait_for("/v1/catalog/service/web", has_length(1));
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(SERVER), ROOT);
    (site, tribune, root)
}

/// Restarts an agent with `overrides` in its configuration, and waits until it listens.
fn restart_with(tribune: &mut TestCluster, host: usize, overrides: &Value) {
    if tribune.node(host).running() {
        tribune.kill(host).unwrap();
    }
    tribune.node_mut(host).configure(overrides).unwrap();
    tribune.node_mut(host).relaunch().unwrap();
    let is_live = || tribune.get(host, "/v1/tribune/live").is_ok_and(|response| response.status == 200);
    eventually("the agent listens", LIMIT, || Ok(is_live())).unwrap();
}

fn restart_wiped(tribune: &mut TestCluster, host: usize, overrides: &Value) {
    tribune.kill(host).unwrap();
    std::fs::remove_dir_all(tribune.node(host).data_dir()).unwrap();
    restart_with(tribune, host, overrides);
}

/// Returns the result of a DNS query for `web`, or `None` after a timeout.
fn look_up_web(tribune: &TestCluster, host: usize) -> Option<ResponseCode> {
    let response = DnsProbe::new(tribune.node(host).dns()).query("web.service.consul.", RecordType::A);
    response.ok().map(|response| response.metadata.response_code)
}

#[track_caller]
fn assert_serves_nothing(tribune: &TestCluster, host: usize) {
    let write = Request::new("PUT", "/v1/kv/app/lost").header("X-Consul-Token", APP);
    assert!(!write.send_within(tribune.http(host), HELD_LIMIT).is_ok_and(|response| response.status == 200));
    let code = look_up_web(tribune, host);
    assert!(matches!(code, None | Some(ResponseCode::ServFail)), "{code:?}");
}

#[track_caller]
fn wait_for_problem(api: Api, text: &str) {
    eventually(text, LIMIT, || Ok(api.cli(&["status"]).is_err_and(|output| output.contains(text)))).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn agents_without_a_takeover_block_serve_nothing_after_undo() {
    let (_site, mut tribune, root) = start_site();
    root.put("/v1/kv/app/counter", &json!(1));
    for command in ["run", "undo"] {
        root.cli(&["takeover", command]).unwrap();
        assert_eq!(root.get("/v1/query"), json!([]), "the marker is visible");
    }
    root.put("/v1/kv/app/counter", &json!(2));

    for host in [CLIENT, SERVER] {
        restart_with(&mut tribune, host, &json!({"takeover": null}));
        let api = Api(tribune.http(host), ROOT);
        api.wait_for("/v1/status/leader", |leader| leader != "");
        assert_eq!(api.try_send("GET", "/v1/kv/app/counter?stale", "").unwrap().status, 503);
        assert_serves_nothing(&tribune, host);
        wait_for_problem(api, "Consul is in charge");
    }
    assert_serves_nothing(&tribune, CLIENT);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_new_agent_without_a_leader_uses_consul_only_while_that_is_in_charge() {
    let (mut site, mut tribune, root) = start_site();
    let app = Api(tribune.http(CLIENT), APP);
    // This template matches the name of a missing marker.
    let template = json!({"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.full}"}});
    root.send("POST", "/v1/query", &template);
    for name in ["moved", "retired"] {
        app.put("/v1/agent/service/register", &json!({"Name": name, "Port": 1}));
    }
    root.cli(&["takeover", "run"]).unwrap();
    // The files of Consul's agent become outdated only while it is down.
    site.consul.kill(CLIENT).unwrap();
    app.put("/v1/agent/service/register", &json!({"Name": "moved", "Port": 2}));
    app.put("/v1/agent/service/deregister/retired", &Value::Null);
    root.wait_for("/v1/catalog/service/moved", |list| list[0]["ServicePort"] == 2);
    root.wait_for("/v1/catalog/service/retired", has_length(0));

    tribune.kill(SERVER).unwrap();
    restart_wiped(&mut tribune, CLIENT, &json!({}));
    site.consul.node_mut(CLIENT).relaunch().unwrap();
    site.consul_api(CLIENT).wait_for("/v1/status/leader", |leader| leader != "");
    assert_serves_nothing(&tribune, CLIENT);
    tribune.restart(SERVER).unwrap();
    app.wait_for(ROUTE, |route| route["Paused"] == false);
    assert_eq!(Vec::from_iter(app.get("/v1/agent/services").as_object().unwrap().keys()), ["web"]);

    eventually("undo succeeds", LIMIT, || Ok(root.cli(&["takeover", "undo"]).is_ok())).unwrap();
    tribune.kill(SERVER).unwrap();
    restart_wiped(&mut tribune, CLIENT, &json!({}));
    app.put("/v1/kv/app/key", &json!(1));
    assert_eq!(site.consul_api(SERVER).get("/v1/kv/app/key?raw"), 1);
    assert_eq!(look_up_web(&tribune, CLIENT), Some(ResponseCode::NoError));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_agent_that_was_cut_off_from_a_forced_switch_stops_using_consul() {
    let (_site, mut tribune, root) = start_site();
    // The agent leaves, and another gossip key keeps it from finding Tribune's servers again.
    restart_with(&mut tribune, CLIENT, &json!({"leave_on_terminate": true}));
    tribune.node(CLIENT).signal(nix::sys::signal::SIGTERM).unwrap();
    tribune.node_mut(CLIENT).wait_end().unwrap();
    let keyring = tribune.node(CLIENT).data_dir().join("serf/local.keyring");
    std::fs::write(keyring, r#"["AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="]"#).unwrap();
    restart_with(&mut tribune, CLIENT, &json!({}));
    let app = Api(tribune.http(CLIENT), APP);
    app.put("/v1/kv/app/key", &json!(1));

    root.cli(&["takeover", "run", "-accept=missing-agents,failed-agents"]).unwrap();
    app.wait_for(ROUTE, |route| route["Paused"] == true);
    assert_serves_nothing(&tribune, CLIENT);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_new_agent_does_not_use_consul_after_an_interrupted_undo() {
    let (site, mut tribune, root) = start_site();
    root.cli(&["takeover", "run"]).unwrap();
    let crash = |_write| tribune.node(SERVER).signal(SIGKILL).unwrap();
    assert!(with_fault_in_pause(&tribune, "undo", crash).is_err());
    restart_wiped(&mut tribune, CLIENT, &json!({}));
    assert_serves_nothing(&tribune, CLIENT);

    restart_with(&mut tribune, SERVER, &json!({}));
    let app = Api(tribune.http(CLIENT), APP);
    app.wait_for(ROUTE, |route| route["Paused"] == false);
    app.put("/v1/kv/app/key", &json!(1));
    assert_eq!(site.consul_api(SERVER).try_send("GET", "/v1/kv/app/key", "").unwrap().status, 404);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_sole_server_that_lost_its_disk_accepts_its_backup() {
    let (mut site, mut tribune, root) = start_site();
    root.put("/v1/kv/app/counter", &json!(1));
    root.cli(&["takeover", "run"]).unwrap();
    root.put("/v1/kv/app/counter", &json!(2));
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup").display().to_string();
    root.cli(&["snapshot", "save", &backup]).unwrap();

    restart_wiped(&mut tribune, SERVER, &json!({"acl": {"tokens": {"master": ROOT}}}));
    root.wait_for("/v1/acl/token/self", Value::is_object);
    assert_eq!(root.try_send("GET", "/v1/kv/app/counter", "").unwrap().status, 404);
    assert!(root.cli(&["takeover", "undo", "-accept=failed-agents"]).unwrap_err().contains("would erase"));
    assert!(root.cli(&["takeover", "finish"]).unwrap_err().contains("has lost its data"));
    root.cli(&["snapshot", "restore", &backup]).unwrap();
    assert_eq!(root.get("/v1/kv/app/counter?raw"), 2);

    // Now the marker cannot be read either.
    site.consul.kill(SERVER).unwrap();
    restart_wiped(&mut tribune, SERVER, &json!({"acl": {"tokens": {"master": null}}}));
    root.cli(&["snapshot", "restore", &backup]).unwrap();
    assert_eq!(root.get("/v1/kv/app/counter?raw"), 2);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_finished_takeover_needs_neither_consul_nor_takeover_blocks() {
    let (mut site, mut tribune, root) = start_site();
    let app = Api(tribune.http(CLIENT), APP);
    assert!(root.cli(&["takeover", "finish"]).unwrap_err().contains("Consul is in charge"));
    root.cli(&["takeover", "run"]).unwrap();
    assert!(app.cli(&["takeover", "finish"]).unwrap_err().contains("Permission denied"));
    for host in [CLIENT, SERVER] {
        site.consul.kill(host).unwrap();
    }
    root.wait_for("/v1/agent/members", |members| members.to_string().contains("handback_failing"));
    let status = root.cli(&["status"]).unwrap();
    assert!(!status.contains("Consul's agent"), "{status}");
    // Without Consul, nobody can tell whether a host was left behind.
    assert!(root.cli(&["takeover", "finish"]).unwrap_err().contains("Cannot tell whether hosts still use Consul"));
    root.cli(&["takeover", "finish", "-accept=missing-agents"]).unwrap();
    assert!(root.cli(&["takeover", "undo"]).unwrap_err().contains("is finished"));
    for host in [CLIENT, SERVER] {
        Api(tribune.http(host), "").wait_for(ROUTE, |route| route["Finished"] == true);
    }
    root.cli(&["takeover", "finish"]).unwrap();
    app.put("/v1/kv/app/key", &json!(1));
    assert_eq!(look_up_web(&tribune, CLIENT), Some(ResponseCode::NoError));
    assert!(!root.cli(&["status"]).unwrap().contains("Takeover"));

    // New hosts join with and without a block, even if the servers have none.
    restart_with(&mut tribune, SERVER, &json!({"takeover": null}));
    let id = std::fs::read_to_string(site.consul.node(CLIENT).data_dir().join("node-id")).unwrap();
    let without_block = json!({"takeover": null, "node_id": id, "acl": {"tokens": {"agent": ROOT}}});
    for (name, overrides) in [("with", json!({})), ("without", without_block)] {
        restart_wiped(&mut tribune, CLIENT, &overrides);
        app.wait_for("/v1/kv/app/key", has_length(1));
        app.put("/v1/agent/service/register", &json!({"Name": name}));
        root.wait_for(&format!("/v1/health/service/{name}?passing"), has_length(1));
    }
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn status_fails_while_the_consul_in_charge_is_down() {
    let (mut site, tribune, root) = start_site();
    root.cli(&["status"]).unwrap();
    site.consul.kill(SERVER).unwrap();
    for host in [SERVER, CLIENT] {
        let text = Api(tribune.http(host), ROOT).cli(&["status"]).unwrap_err();
        assert!(text.contains("Consul is in charge, but"), "{text}");
    }
}
