//! Two datacenters with `retry_join_wan` are linked only while Tribune is in charge of both.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, SetOnDrop, TestCluster, eventually};

use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

const REVOKED: &str = "77777777-bbbb-4000-8000-000000000007";
const LOCAL: &str = "88888888-bbbb-4000-8000-000000000008";

pub(super) fn start_beside(site: &Site, other: &Site) -> TestCluster {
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
pub(super) fn switch(root: Api, command: &str) {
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
    switch(second, "undo -accept=acl-replication -accept=remote-writes -accept=skipped-records");
    let has_failed = |member: &Value| member["Status"] != 1;
    first.wait_for("/v1/agent/members?wan=1", |all| all.as_array().is_some_and(|all| all.iter().any(has_failed)));
    assert_route(first, "dc2 is reached through a link");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_restriction_withholds_tokens_at_once() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = start_beside(&dc1, &dc2);
    let secondary = start_beside(&dc2, &dc1);
    let first = Api(primary.http(0), ROOT);
    let second = Api(secondary.http(0), ROOT);
    switch(second, "run -accept=remote-writes");
    switch(first, "run");
    first.wait_for("/v1/agent/members?wan=1", has_length(2));
    wait_for_link(first);

    switch(second, "undo -accept=acl-replication -accept=remote-writes -accept=skipped-records");
    let uses_api = || first.cli(&["status"]).unwrap_or_else(|text| text).contains("reached through its HTTP API");
    eventually("the undo is noticed", LIMIT, || Ok(uses_api())).unwrap();
    first.cli(&["federation", "restrict", "dc2"]).unwrap();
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

/// Follows a list that always has `web`, and returns the first wrong response. Only a local token may get an error.
fn watch_web(api: Api, target: &str, responses: &AtomicUsize, is_over: &AtomicBool) -> Option<String> {
    let mut index = "0".to_owned();
    let mut wrong = None;
    while !is_over.load(Ordering::Acquire) {
        let response = api.try_send("GET", &format!("{target}&index={index}&wait=2s"), "").unwrap();
        let is_right = if response.status == 200 { response.text().contains("web") } else { api.1 == LOCAL };
        if !is_right {
            wrong.get_or_insert(format!(
                "{target} at {} for {}: {} {}",
                api.0,
                api.1,
                response.status,
                response.text()
            ));
        }
        if let Some(next) = response.header("x-consul-index") {
            index = next.to_owned();
        }
        responses.fetch_add(1, Ordering::Relaxed);
        // That denial is final, and repeating it would only load the machine.
        if response.status == 403 {
            responses.store(usize::MAX, Ordering::Relaxed);
            break;
        }
    }
    wrong
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn watchers_of_another_datacenter_keep_their_permissions_across_its_undo() {
    let dc1 = Site::start(1);
    dc1.consul_api(0).put("/v1/acl/token/00000000-0000-0000-0000-000000000002", &json!({"Policies": []}));
    let dc2 = Site::start_secondary("dc2", &dc1);
    let primary = start_beside(&dc1, &dc2);
    let secondary = start_beside(&dc2, &dc1);
    let first = Api(primary.http(0), ROOT);
    let second = Api(secondary.http(0), ROOT);
    switch(second, "run -accept=remote-writes");
    switch(first, "run");
    wait_for_link(second);
    first.put("/v1/catalog/register", &json!({"Node": "web-1", "Address": "127.0.0.1", "Service": {"Service": "web"}}));
    first.put("/v1/kv/app/web", &json!(1));
    second.put("/v1/acl/token", &json!({"SecretID": LOCAL, "Local": true, "Policies": [{"Name": "app"}]}));

    let mut watchers = Vec::new();
    for host in 0..2 {
        for (token, target) in [
            (APP, "/v1/health/service/web?dc=dc1"),
            (APP, "/v1/health/service/web?dc=dc1&stale"),
            (APP, "/v1/health/service/web?dc=dc1&cached"),
            (APP, "/v1/health/service/web?peer=dc1"),
            (APP, "/v1/catalog/services?dc=dc1"),
            (APP, "/v1/catalog/nodes?dc=dc1"),
            (APP, "/v1/kv/app/web?dc=dc1"),
            (LOCAL, "/v1/health/service/web?dc=dc1"),
            (LOCAL, "/v1/health/service/web?dc=dc1&cached"),
            (LOCAL, "/v1/catalog/services?dc=dc1&stale"),
        ] {
            let api = Api(secondary.http(host), token);
            api.wait_for(target, |list| list.to_string().contains("web"));
            watchers.push((api, target, AtomicUsize::new(0)));
        }
    }
    let wait_for_responses = || {
        let counts = || watchers.iter().map(|(_, _, responses)| responses.load(Ordering::Relaxed));
        let goals: Vec<_> = counts().map(|count| count.saturating_add(2)).collect();
        eventually("two more responses", LIMIT, || Ok(counts().zip(&goals).all(|(count, goal)| count >= *goal)))
            .unwrap();
    };

    let is_over = AtomicBool::new(false);
    let wrong: Vec<String> = thread::scope(|scope| {
        let stop = SetOnDrop(&is_over);
        let mut threads = Vec::new();
        for (api, target, responses) in &watchers {
            threads.push(scope.spawn(|| watch_web(*api, target, responses, &is_over)));
        }
        wait_for_responses();
        switch(first, "undo -accept=remote-writes");
        second.wait_for("/v1/agent/members?wan=1", has_length(1));
        wait_for_responses();
        drop(stop);
        threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn the_operator_socket_keeps_its_token_across_an_undo() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("operator.sock");
    let site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({}));
    tribune.kill(0).unwrap();
    tribune.node_mut(0).configure(&json!({"operator_socket": {"path": path, "token": APP}})).unwrap();
    tribune.restart(0).unwrap();
    site.consul_api(0).put("/v1/kv/app/key", &json!(1));

    let root = Api(tribune.http(0), ROOT);
    for command in ["run", "undo"] {
        switch(root, command);
        let mut list = root.command(&["kv", "get", "-keys", "app/"]);
        list.env("CONSUL_HTTP_ADDR", format!("unix://{}", path.display())).env_remove("CONSUL_HTTP_TOKEN");
        let output = list.output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "app/key\n", "after {command}: {output:?}");
    }
}
