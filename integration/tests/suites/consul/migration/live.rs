//! `tribune takeover` on three servers and a client agent, under load.

use std::io::Write as _;
use std::net::TcpStream;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_integration::eventually;

use super::workload::Workload;
use crate::consul::lab::{APP, AgentRoute, ROOT, Site, has_length, route};
use crate::fixtures::token_api::{Api, LIMIT};

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_datacenter_switches_and_switches_back_without_a_failed_request() {
    let site = Site::start(3);
    let client = site.client();
    let consul = site.consul_api(site.client());
    consul.put("/v1/config", &json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"}));
    consul.put("/v1/agent/service/register", &json!({"Name": "retired"}));

    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(client), ROOT);
    let workload = Workload::prepare(tribune.http(client));
    assert!(Api(root.0, APP).cli(&["takeover", "run"]).unwrap_err().contains("management token"));
    assert!(root.cli(&["takeover", "undo"]).unwrap_err().contains("Consul is already in charge"));
    assert!(root.cli(&["status"]).unwrap().contains("Consul is in charge"));
    assert_eq!(root.try_send("PUT", "/v1/snapshot", "archive").unwrap().status, 409);

    let failures = workload.run_during(tribune.http(0), tribune.node(client).dns(), || {
        // A client that never finishes its body does not prevent the pause.
        let mut stalled = TcpStream::connect(root.0).unwrap();
        write!(stalled, "PUT /v1/kv/x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n").unwrap();
        assert!(root.cli(&["takeover", "check"]).unwrap().contains("no proxy or peer uses them"));
        let run = || assert_eq!(root.cli(&["takeover", "run"]).unwrap().matches("Warning:").count(), 0);
        run();
        // A server's node takes sessions at once.
        let session = Api(tribune.http(1), APP).put("/v1/session/create", &json!({}));
        assert!(has_length(3)(&root.get("/v1/catalog/service/consul")));
        let in_consul = consul.get("/v1/kv/app/counter");
        workload.wait_for_progress();
        assert_eq!(consul.get("/v1/kv/app/counter"), in_consul, "a write went to Consul");
        assert!(Api(root.0, APP).cli(&["takeover", "undo"]).unwrap_err().contains("Permission denied"));
        assert!(root.cli(&["status"]).unwrap_or_else(|text| text).contains("Tribune is in charge"));

        let token = root.put("/v1/acl/token", &json!({"Policies": [{"Name": "app"}]}))["SecretID"].clone();
        let locality = json!({"Region": "r", "Zone": "a"});
        let new = json!({"Name": "new", "Locality": locality, "Check": {"TTL": "10m", "Status": "passing"}});
        root.put(&format!("/v1/agent/service/register?token={}", token.as_str().unwrap()), &new);
        root.put("/v1/agent/service/deregister/retired", &Value::Null);
        assert!(root.cli(&["takeover", "undo"]).unwrap().contains("too old for the locality of: new."));
        assert!(has_length(1)(&consul.get(&format!("/v1/session/info/{}", session["ID"].as_str().unwrap()))));
        assert!(has_length(1)(&consul.get("/v1/health/service/new?passing")));
        let services = consul.get("/v1/agent/services");
        assert_eq!(Vec::from_iter(services.as_object().unwrap().keys()), ["drained", "new", "probed", "renewed"]);
        assert_eq!(consul.get("/v1/config/service-defaults/web")["Protocol"], "http");
        workload.wait_for_progress();
        run();
    });
    assert_eq!(failures, [""; 0]);
    assert!((0..=client).all(|host| route(&tribune, host) == AgentRoute::open("Tribune")));
    assert!(has_length(1)(&root.get("/v1/health/service/new?passing")));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_switch_that_would_lose_something_needs_each_risk_accepted() {
    let mut site = Site::start(1);
    let client = site.client();
    site.consul.node_mut(client).configure(&json!({"service": {"name": "only-in-consul", "token": APP}})).unwrap();
    site.consul_api(client).put("/v1/agent/reload", &Value::Null);
    site.consul_api(0).wait_for("/v1/catalog/service/only-in-consul", has_length(1));
    let mut tribune = site.start_proxies(&json!({"leave_on_terminate": true}));
    let root = Api(tribune.http(0), ROOT);
    for command in ["check", "run"] {
        let text = root.cli(&["takeover", command]).unwrap_err();
        assert!(text.contains("Would be deregistered: instance only-in-consul on dc1-client-0"), "{text}");
    }
    assert_eq!(route(&tribune, 0), AgentRoute::open("Consul"));

    // An agent that is down during the switch catches up when it returns.
    Api(tribune.http(client), APP).put("/v1/agent/service/register", &json!({"Name": "late"}));
    tribune.node(client).signal(nix::sys::signal::SIGTERM).unwrap();
    tribune.node_mut(client).wait_end().unwrap();
    root.put("/v1/kv/a%FFb", &json!(1));

    let text = root.cli(&["takeover", "run"]).unwrap_err();
    assert!(
        text.contains("Consul members without a Tribune proxy: dc1-client-0") && text.contains("a\\xffb"),
        "{text}"
    );

    assert!(root.cli(&["takeover", "run", "-force"]).unwrap_err().contains("-accept=NAME"));
    let agents = "-accept=missing-agents,failed-agents";
    let text = root.cli(&["takeover", "run", agents]).unwrap_err();
    assert!(text.contains("add -accept=rejected-records to accept"), "{text}");
    root.cli(&["takeover", "run", agents, "-accept=rejected-records"]).unwrap();
    tribune.restart(client).unwrap();
    let app = Api(tribune.http(client), APP);
    app.put("/v1/kv/app/key", &json!(1));
    assert_eq!(site.consul_api(0).try_send("GET", "/v1/kv/app/key", "").unwrap().status, 404);
    assert_eq!(app.get("/v1/agent/service/late")["Service"], "late");

    // Without its servers, it stays with Tribune.
    tribune.kill(0).unwrap();
    tribune.kill(client).unwrap();
    tribune.node_mut(client).relaunch().unwrap();
    app.wait_for("/v1/tribune/takeover", |route| *route == json!({"Registry": "Tribune", "Paused": false}));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_switch_that_would_expose_data_or_leave_watches_in_consul_is_refused() {
    let mut site = Site::start(1);
    let watch = json!({"type": "services", "args": ["true"]});
    site.consul.node_mut(1).configure(&json!({"watches": [watch]})).unwrap();
    site.consul.kill(1).unwrap();
    site.consul.restart(1).unwrap();
    let tribune = site.start_proxies(&json!({"acl": {"default_policy": "allow"}}));
    let text = Api(tribune.http(0), ROOT).cli(&["takeover", "check", "-accept=default-policy,watches"]).unwrap_err();
    assert!(text.contains("Error:   acl.default_policy is deny in Consul, but allow in Tribune"), "{text}");
    assert!(text.contains("dc1-client-0: Consul's agent has watches"), "{text}");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn check_names_a_health_check_that_only_consul_passes() {
    let mut site = Site::start(1);
    let with_script = |script: &str| {
        let check = json!({"name": "disk", "args": ["sh", "-c", script], "interval": "1s", "token": ROOT});
        json!({"enable_local_script_checks": true, "check": check})
    };
    site.consul.node_mut(1).configure(&with_script("true")).unwrap();
    site.consul.kill(1).unwrap();
    site.consul.restart(1).unwrap();
    site.consul_api(0).wait_for("/v1/health/state/passing", has_length(3));

    let tribune = site.start_proxies(&with_script("echo denied; exit 2"));
    let text = Api(tribune.http(0), ROOT).cli(&["takeover", "check", "-accept=registrations"]).unwrap_err();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("disk on dc1-client-0 (passing to critical: denied)"), "{text}");
    assert!(text.contains("add -accept=check-status to accept"), "{text}");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn check_names_a_certificate_that_peers_will_reject() {
    let site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(1), ROOT);
    let check = || root.cli(&["takeover", "check"]).unwrap_err().split_whitespace().collect::<Vec<_>>().join(" ");

    // A server with this certificate still reaches its own datacenter.
    let mut files = site.authority.server("dc1").unwrap();
    let mut create = root.command(&["tls", "cert", "create", "-server", "-additional-dnsname=server.dc2.consul"]);
    assert!(create.current_dir(files.authority.parent().unwrap()).output().unwrap().status.success());
    files.certificate = files.authority.with_file_name("dc1-server-consul-0.pem");
    files.key = files.authority.with_file_name("dc1-server-consul-0-key.pem");
    tribune.node_mut(0).configure(&files.configuration()).unwrap();
    let text = check();
    assert!(text.contains("Warning: dc1-server-0:") && text.contains("rejected by other datacenters"), "{text}");

    tribune.kill(1).unwrap();
    tribune.node_mut(1).configure(&site.authority.client("dc2").unwrap().configuration()).unwrap();
    tribune.node_mut(1).relaunch().unwrap();
    eventually("it explains why no server responds", LIMIT, || Ok(check().contains("rejected by servers"))).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_agent_that_has_missed_an_undo_cannot_write_to_the_idle_copy() {
    let site = Site::start(1);
    let mut tribune = site.start_proxies(&json!({"leave_on_terminate": true}));
    let root = Api(tribune.http(0), ROOT);
    root.cli(&["takeover", "run"]).unwrap();
    tribune.node(1).signal(nix::sys::signal::SIGTERM).unwrap();
    tribune.node_mut(1).wait_end().unwrap();
    assert!(root.cli(&["takeover", "undo"]).unwrap_err().contains("without a Tribune proxy: dc1-client-0"));

    root.cli(&["takeover", "undo", "-accept=missing-agents,failed-agents"]).unwrap();
    tribune.node_mut(1).configure(&json!({"takeover": null})).unwrap();
    tribune.node_mut(1).relaunch().unwrap();
    let is_refused = || {
        Api(tribune.http(1), ROOT).try_send("PUT", "/v1/kv/lost", "").is_ok_and(|response| {
            assert_ne!(response.status, 200);
            response.text().contains("Consul is in charge")
        })
    };
    eventually("the write is refused", LIMIT, || Ok(is_refused())).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn watches_follow_the_registry_in_charge_and_a_new_host_needs_no_consul() {
    let site = Site::start(1);
    let dir = tempfile::tempdir().unwrap();
    let seen = dir.path().join("seen");
    let handler = json!(["sh", "-c", format!("cat >> {}", seen.display())]);
    let watch = json!({"type": "keyprefix", "prefix": "app/", "token": APP, "args": handler});
    let mut tribune = site.start_proxies(&json!({"watches": [watch]}));
    let root = Api(tribune.http(0), ROOT);
    let write_and_see = |key: &str| {
        root.put(&format!("/v1/kv/{key}"), &json!(1));
        eventually(key, LIMIT, || Ok(std::fs::read_to_string(&seen).is_ok_and(|text| text.contains(key)))).unwrap();
    };
    write_and_see("app/first");
    for command in ["run", "undo"] {
        root.cli(&["takeover", command]).unwrap();
        write_and_see(&format!("app/{command}"));
    }

    root.cli(&["takeover", "run"]).unwrap();
    tribune.kill(1).unwrap();
    std::fs::remove_file(tribune.node(1).data_dir().join("takeover.json")).unwrap();
    tribune.node_mut(1).configure(&json!({"takeover": {"data_dir": dir.path().join("none")}})).unwrap();
    tribune.restart(1).unwrap();
    Api(tribune.http(1), APP).wait_for("/v1/kv/app/run", has_length(1));
}

#[test]
#[ignore = "needs Consul and a release build; run .ci/consul"]
fn a_large_datacenter_pauses_briefly() {
    let site = Site::start(3);
    load_bulk_data(site.consul_api(0));
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(site.client()), ROOT);
    let workload = Workload::prepare(tribune.http(site.client()));
    let failures = workload.run_during(tribune.http(0), tribune.node(site.client()).dns(), || {
        for command in ["run", "undo", "run", "undo", "run", "undo"] {
            workload.wait_for_progress();
            workload.take_slowest();
            let text = root.cli(&["takeover", command]).unwrap();
            workload.wait_for_progress();
            let held = text.lines().last().unwrap();
            let slowest = workload.take_slowest().as_millis();
            println!("figure: {command}: {held} The slowest request took {slowest} ms (goal: 1,500).");
            assert!(has_length(20_000)(&root.get("/v1/kv/bulk/?keys")));
            assert!(has_length(20)(&root.get("/v1/health/service/bulk-499?passing")));
        }
    });
    assert_eq!(failures, [""; 0]);
}

/// Writes 10,000 instances with one check each on 1,000 nodes, and 20,000 keys of 200 bytes.
fn load_bulk_data(consul: Api) {
    let mut operations = Vec::new();
    for number in 0..10_000 {
        let node = format!("node-{}", number / 10);
        let id = format!("instance-{number}");
        if number % 10 == 0 {
            operations.push(json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": "10.0.0.1"}}}));
        }
        let service = json!({"ID": id, "Service": format!("bulk-{}", number % 500), "Port": 80});
        operations.push(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}));
        let check = json!({"Node": node, "CheckID": id, "Name": "http", "Status": "passing", "ServiceID": id});
        operations.push(json!({"Check": {"Verb": "set", "Check": check}}));
    }
    for number in 0..20_000 {
        let value = BASE64_STANDARD.encode(format!("{number:0200}"));
        operations.push(json!({"KV": {"Verb": "set", "Key": format!("bulk/{number}"), "Value": value}}));
    }
    operations.chunks(64).for_each(|batch| drop(consul.put("/v1/txn", &json!(batch))));
}
