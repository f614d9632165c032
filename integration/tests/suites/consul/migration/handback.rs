//! What a datacenter that still runs Consul sees of one in which Tribune is in charge.

use serde_json::{Value, json};
use tribune_integration::eventually;

use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

const CLIENT: usize = 1;

#[track_caller]
fn wait_for_warning(root: Api, is_expected: bool) {
    let has_warning = || root.cli(&["status"]).unwrap_or_else(|text| text).contains("Consul's agent on dc2-client-0");
    eventually("status reports the hand-back", LIMIT, || Ok(has_warning() == is_expected)).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_site_on_consul_sees_current_services_and_prevents_finish() {
    let primary = Site::start(1);
    let mut site = Site::start_secondary("dc2", &primary);
    let mut tribune =
        site.start_proxies(&json!({"takeover": {"datacenter": {"dc1": {"http": [primary.consul.http(0)]}}}}));
    let root = Api(tribune.http(0), ROOT);
    let app = Api(tribune.http(CLIENT), APP);
    let wait_for_healthy = |name: &str, count: usize| {
        primary.consul_api(0).wait_for(&format!("/v1/health/service/{name}?passing&dc=dc2"), has_length(count));
    };
    app.put("/v1/agent/service/register", &json!({"Name": "old"}));
    wait_for_healthy("old", 1);
    root.cli(&["takeover", "run", "-accept=remote-writes"]).unwrap();

    app.put("/v1/agent/service/register", &json!({"Name": "web", "Check": {"TTL": "10m"}}));
    for (path, name, count) in [
        ("service/deregister/old", "old", 0),
        ("check/pass/service:web", "web", 1),
        ("service/maintenance/web?enable=true", "web", 0),
        ("service/maintenance/web?enable=false", "web", 1),
        ("check/fail/service:web", "web", 0),
    ] {
        app.put(&format!("/v1/agent/{path}"), &Value::Null);
        wait_for_healthy(name, count);
    }

    let files = json!({"services": [{"name": "db", "token": APP}]});
    site.consul.node_mut(CLIENT).configure(&files).unwrap();
    tribune.node_mut(CLIENT).configure(&files).unwrap();
    Api(app.0, ROOT).put("/v1/agent/reload", &Value::Null);
    wait_for_healthy("db", 1);
    app.put("/v1/agent/service/deregister/db", &Value::Null);
    wait_for_healthy("db", 0);

    site.consul.kill(CLIENT).unwrap();
    app.put("/v1/agent/check/pass/service:web", &Value::Null);
    wait_for_warning(root, true);
    site.consul.node_mut(CLIENT).relaunch().unwrap();
    wait_for_healthy("web", 1);
    wait_for_healthy("db", 0);
    wait_for_warning(root, false);

    // For an agent that has missed an undo, the only sign of it is that the marker is gone.
    let consul = site.consul_api(CLIENT);
    let queries = consul.get("/v1/query");
    let marker = queries.as_array().unwrap().iter().find(|query| query["Name"] == "tribune-takeover-marker").unwrap();
    consul.send("DELETE", &format!("/v1/query/{}", marker["ID"].as_str().unwrap()), &Value::Null);
    app.put("/v1/agent/service/deregister/web", &Value::Null);
    wait_for_warning(root, true);
    assert_eq!(consul.get("/v1/agent/services")["web"]["ID"], "web");

    let text = root.cli(&["takeover", "finish"]).unwrap_err();
    assert!(text.contains("dc1 (Consul is in charge)"), "{text}");
    let has_refresh_token = |api: Api| api.get("/v1/acl/tokens").to_string().contains("Keeps Consul current");
    assert_eq!([root, consul].map(has_refresh_token), [true, true]);
    root.cli(&["takeover", "finish", "-accept=dependent-sites"]).unwrap();
    assert_eq!([root, consul].map(has_refresh_token), [false, false]);
}
