//! Two datacenters with `retry_join_wan` are linked only while Tribune is in charge of both.

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, TestCluster, eventually};

use crate::consul::lab::{APP, Api, LIMIT, ROOT, Site, has_length};

const REVOKED: &str = "77777777-bbbb-4000-8000-000000000007";

fn start_beside(site: &Site, other: &Site) -> TestCluster {
    let remote = &other.locations[0];
    let address = |port: u16| format!("{}:{port}", remote.host.address);
    let name = other.consul.datacenter();
    let mut tribune = site.start_proxies(&json!({}));
    let federation = json!({
        "retry_join_wan": [address(remote.ports.serf_wan)],
        "retry_max_wan": 1,
        "takeover": {"datacenter": {name: {"http": [address(remote.ports.http)]}}},
    });
    tribune.kill(0).unwrap();
    tribune.node_mut(0).configure(&federation).unwrap();
    tribune.restart(0).unwrap();
    tribune
}

/// Repeats a takeover command until it succeeds, because the server may just have restarted.
fn switch(root: Api, command: &str) {
    let arguments: Vec<_> = ["takeover"].into_iter().chain(command.split(' ')).collect();
    let mut printed = String::new();
    let switched = eventually(command, LIMIT, || {
        let Err(text) = root.cli(&arguments) else { return Ok(true) };
        printed = text;
        Ok(false)
    });
    switched.unwrap_or_else(|error| panic!("{error}\n{printed}"));
}

/// Moves a service of the primary to `port`, and waits until the secondary sees that over HTTP and DNS.
fn assert_follows(primary: &TestCluster, secondary: &TestCluster, port: u16) {
    Api(primary.http(1), APP).put("/v1/agent/service/register", &json!({"Name": "web", "Port": port}));
    let app = Api(secondary.http(1), APP);
    app.wait_for("/v1/health/service/web?dc=dc1&stale", |list| list[0]["Service"]["Port"] == port);
    let mut last = String::new();
    let resolved = eventually("the new port in DNS", LIMIT, || {
        last = DnsProbe::new(secondary.node(1).dns()).query("web.service.dc1.consul.", RecordType::SRV)?.to_string();
        Ok(last.contains(&format!(" {port} dc1-")))
    });
    resolved.unwrap_or_else(|error| panic!("{error}\n{last}"));
}

fn wait_for_link(root: Api) {
    let uses_link = |gauge: &Value| {
        gauge["Name"].as_str().is_some_and(|name| name.ends_with("takeover.forwarding")) && gauge["Value"] == 0.0
    };
    root.wait_for("/v1/agent/metrics", |all| all["Gauges"].as_array().is_some_and(|all| all.iter().any(uses_link)));
}

fn assert_route(root: Api, expected: &str) {
    let printed = root.cli(&["status"]).unwrap_or_else(|text| text);
    assert!(printed.contains(expected), "{printed}");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_secondary_never_follows_an_idle_primary() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = start_beside(&dc1, &dc2);
    let secondary = start_beside(&dc2, &dc1);
    let first = Api(primary.http(0), ROOT);
    let second = Api(secondary.http(0), ROOT);

    switch(second, "run -accept=remote-writes");
    let wan = format!("{}:{}", dc1.locations[0].host.address, dc1.locations[0].ports.serf_wan);
    let refusal = second.cli(&["join", "-wan", &wan]).unwrap_err();
    assert!(refusal.contains("Tribune is not in charge of dc1"), "{refusal}");
    assert_follows(&primary, &secondary, 81);
    assert_route(second, "dc1 is reached through its HTTP API");

    switch(first, "run");
    wait_for_link(first);
    wait_for_link(second);
    let token = first.put("/v1/acl/token", &json!({"SecretID": REVOKED, "Policies": [{"Name": "app"}]}));
    let holder = Api(secondary.http(0), REVOKED);
    holder.wait_for("/v1/acl/token/self", Value::is_object);
    assert_follows(&primary, &secondary, 82);

    switch(first, "undo -accept=remote-writes");
    second.wait_for("/v1/agent/members?wan=1", has_length(1));
    assert_follows(&primary, &secondary, 83);
    first.send("DELETE", &format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()), &Value::Null);
    let status = || holder.try_send("GET", "/v1/kv/app/absent", "").unwrap().status;
    eventually("the revocation", LIMIT, || Ok(status() == 403)).unwrap();

    switch(first, "run");
    wait_for_link(second);
    assert_follows(&primary, &secondary, 84);
    first.put("/v1/acl/policy", &json!({"Name": "later"}));
    second.wait_for("/v1/acl/policy/name/later", Value::is_object);
    assert_eq!(status(), 403);

    // A restricted datacenter gets no tokens by refusing its link.
    wait_for_link(first);
    first.cli(&["federation", "restrict", "dc2"]).unwrap();
    switch(second, "undo -accept=acl-replication -accept=remote-writes");
    let has_failed = |member: &Value| member["Status"] != 1;
    first.wait_for("/v1/agent/members?wan=1", |all| all.as_array().is_some_and(|all| all.iter().any(has_failed)));
    assert_route(first, "dc2 is reached through a link");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn undo_warns_of_a_datacenter_that_has_finished() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = start_beside(&dc1, &dc2);
    let secondary = start_beside(&dc2, &dc1);
    let first = Api(primary.http(0), ROOT);
    let second = Api(secondary.http(0), ROOT);
    switch(second, "run -accept=remote-writes");
    switch(first, "run");
    switch(second, "finish");

    let refusal = first.cli(&["takeover", "undo", "-accept=remote-writes"]).unwrap_err();
    assert!(refusal.contains("-accept=unreachable-datacenters"), "{refusal}");
    switch(first, "finish");
}
