//! Following one request through the debug logs of a client agent, its server and another datacenter.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::agent::{READ_ALL, contains, has_age};
use tribune_integration::machine::{Machine, secret_of};
use tribune_integration::step::{step, wait};
use tribune_integration::{Request, Response};

const REMOTE_READ: &str = "/v1/health/service/web?dc=dc2";
const CACHED_READ: &str = "/v1/health/service/web?dc=dc2&cached";
const TRACE_ID: &str = "00c1d2e3f405162738495a6b7c8d9eaf";

#[test]
#[ignore = "slow; run .ci/run"]
fn the_log_lines_of_one_request_id_state_the_cause_of_its_answer() {
    let verbose = |name| Machine::new(name).configured(&json!({"log_level": "debug"}));
    let server = verbose("dc1-1").initialized();
    let invitation = server.invite("-datacenter=dc2");
    let mut remote = verbose("dc2-1").federated(&invitation);
    let client = verbose("client").joined(&server.invite("-client"));
    let quiet = Machine::new("quiet").joined(&server.invite("-client"));
    let reader = step("create a token", || server.operator().create_token("reader", READ_ALL));
    let rules = r#"service "web" { policy = "read" } node "another" { policy = "read" }"#;
    let limited = step("create a token", || server.operator().create_token("limited", rules));
    step("register", || remote.operator().register("web", "10.2.0.1"));
    let application = client.with_token(&reader.secret);
    wait("dc1 reads dc2", || application.finds(REMOTE_READ, &["10.2.0.1"]).map(drop));
    wait("dc2 has both tokens", || remote.agent().accepts(&limited));

    // The client's own ID is passed on, even by an agent that does not log it.
    let traced = Request::new("GET", &format!("{REMOTE_READ}&token={}", reader.secret))
        .header("traceparent", &format!("00-{TRACE_ID}-1122334455667788-01"));
    assert_eq!(step("send a traceparent", || id_of(&traced.send(quiet.http())?)), TRACE_ID);
    logs(&server, TRACE_ID, &["sending the request", "status=200"]);
    logs(&remote, TRACE_ID, &["serving a read", "status=200"]);

    let id = step("ACLs empty a list", || id_of(&client.with_token(&limited.secret).finds(REMOTE_READ, &[])?));
    let accessor = limited.path.rsplit('/').next().unwrap();
    logs(&remote, &id, &["ACLs hide instances", accessor, "needs=node:read on=web-10-2-0-1"]);

    // Paths and names can be secrets too.
    let definition = json!({"Name": "web", "Service": {"Service": "web"}});
    let query = step("create a query", || server.operator().ok("POST", "/v1/query", &definition)?.json());
    let query_id = query["ID"].as_str().unwrap();
    step("execute it", || application.get(&format!("/v1/query/{query_id}/execute")));
    step("resolve it", || client.agent().denies_name(&format!("{query_id}.query")));
    for start in ["/v1/acl/info/", "/v1/acl/token/", "/v1/unknown/", "/v1/kv/a?token=%zz", "/v1/kv/a?dc=dc1?token="] {
        let target = format!("{start}{}", reader.secret);
        step("put a secret into a URL", || server.operator().send("GET", &target, &json!(null)));
        step("write to it", || server.operator().send("PUT", &target, &json!({})));
    }
    step("mistake an invitation", || {
        server.operator().send("PUT", &format!("/v1/agent/token/{invitation}"), &json!({}))
    });

    // A stale cache does not prove that a name is absent.
    remote.kill();
    wait("the lookup fails", || client.agent().cannot_resolve("new.service.dc2"));
    let id = id_of_line(&client, &["new.service.dc2.consul.", "code=ServFail"]);
    logs(&client, &id, &["answering SERVFAIL because the lookup failed"]);
    logs(&server, &id, &["the mirror cannot answer: datacenter=dc2"]);

    remote.start();
    wait("the lookup works", || client.agent().resolves("web.service.dc2", &["10.2.0.1"]));
    wait("the response is cached", || application.finds(CACHED_READ, &["10.2.0.1"]).map(drop));
    remote.kill();
    wait("the answer is stale", || client.agent().resolves_stale("web.service.dc2", &["10.2.0.1"]));
    let id = id_of_line(&client, &["web.service.dc2.consul.", "using stale records"]);
    logs(&client, &id, &["dc=dc2 age=", "stale_reason=", "code=NoError answers=1"]);

    wait("the response is stale", || has_age(&application.get(CACHED_READ)?));
    let id = step("read it again", || id_of(&application.get(CACHED_READ)?));
    assert_ne!(step("and again", || id_of(&application.get(CACHED_READ)?)), id, "the ID must not be cached");
    logs(&server, &id, &["serving stale records from the mirror: datacenter=dc2", "age=", "reason="]);

    // The servers filter the records, but a client agent must also explain an answer from its own cache.
    let operator = client.with_token(&server.management_token());
    step("limit DNS", || operator.ok("PUT", "/v1/agent/token/dns", &json!({"Token": limited.secret})));
    wait("a node is hidden", || client.agent().denies_name("quiet.node"));
    step("repeat the query", || client.agent().denies_name("quiet.node"));
    let id = id_of_line(&client, &["ACLs hide this name", accessor, "needs=node:read on=quiet"]);
    logs(&client, &id, &["code=NXDomain"]);

    let tokens = [server.management_token(), remote.management_token(), client.node_token(), reader.secret];
    for machine in [&client, &server, &remote] {
        let log = machine.read("log");
        for secret in tokens.iter().map(String::as_str).chain([query_id, &invitation, &secret_of(&invitation)]) {
            assert_eq!(log.lines().find(|line| line.contains(secret)), None, "{} logs a secret", machine.name);
        }
    }
}

fn id_of(response: &Response) -> Result<String> {
    let id = response.header("x-tribune-request-id").context("the response has no request ID")?;
    ensure!(id.len() == TRACE_ID.len(), "malformed request ID {id}");
    Ok(id.to_owned())
}

/// Waits for a line with all of `texts`, and returns its request ID.
fn id_of_line(machine: &Machine, texts: &[&str]) -> String {
    let find = || {
        let log = machine.read("log");
        let line = log.lines().find(|line| contains(line, texts).is_ok()).context("no line matches")?;
        let (_, id) = line.split_once("request_id=").context("the line has no request ID")?;
        Ok(id[..TRACE_ID.len()].to_owned())
    };
    wait("the query is logged", || find().map(drop));
    step("read its ID", find)
}

/// Waits until the lines with this request ID have all of `texts`.
fn logs(machine: &Machine, id: &str, texts: &[&str]) {
    wait(&format!("{} logs request {id}", machine.name), || {
        let log = machine.read("log");
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(id)).collect();
        contains(&lines.join("\n"), texts)
    });
}
