//! Two federated datacenters migrate one after the other, in either order.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, TestCluster, eventually};

use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

fn start_federation() -> [Site; 2] {
    let primary = Site::start(1);
    let secondary = Site::start_secondary("dc2", &primary);
    for site in [&primary, &secondary] {
        let app = Api(site.consul.http(site.client()), APP);
        app.put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80, "Tags": ["v1"]}));
        app.wait_for("/v1/health/service/web", has_length(1));
    }
    [primary, secondary]
}

/// Migrates `site` while `other` runs Consul, and asserts that its clients still reach `other`.
fn migrate_first(site: &Site, other: &Site) -> TestCluster {
    let name = other.consul.datacenter();
    let urls = json!(["127.0.0.1:1", other.consul.http(0)]);
    let tribune = site.start_proxies(&json!({"takeover": {"datacenter": {name: {"http": urls}}}}));
    let checked = Api(tribune.http(0), ROOT).cli(&["takeover", "check"]).unwrap_or_else(|text| text);
    assert_eq!(checked.contains("-accept=acl-replication"), name == "dc2", "{checked}");
    let text = Api(tribune.http(0), ROOT)
        .cli(&["takeover", "run", "-accept=acl-replication", "-accept=remote-writes"])
        .unwrap();
    assert!(text.contains(&format!("Other datacenters: {name}")), "{text}");
    for host in 0..=site.client() {
        let app = Api(tribune.http(host), APP);
        assert_eq!(app.get("/v1/catalog/datacenters"), json!([site.consul.datacenter(), name]));
        app.put(&format!("/v1/kv/app/remote?dc={name}"), &json!(host));
        assert_eq!(other.consul_api(0).get("/v1/kv/app/remote?raw"), host);
        assert_eq!(Api(app.0, "").try_send("PUT", &format!("/v1/kv/app/remote?dc={name}"), "").unwrap().status, 403);

        let escape = app.try_send("GET", &format!("/v1/kv/../agent/members?dc={name}"), "").unwrap();
        assert_ne!(escape.status, 200);
        assert_eq!(app.get(&format!("/v1/health/service/web?dc={name}"))[0]["Node"]["Datacenter"], name);
        assert_eq!(app.get(&format!("/v1/health/service/web?dc=none&peer={name}"))[0]["Node"]["Datacenter"], name);
        let query = |labels: &str, kind| {
            DnsProbe::new(tribune.node(host).dns()).query(&format!("{labels}.{name}.consul."), kind).unwrap()
        };
        let response = query("v1.web.service", RecordType::SRV).to_string();
        assert!(response.contains(&format!("80 {name}-client-0.node.{name}.consul.")), "{response}");
        assert_eq!(query(&format!("{name}-client-0.node"), RecordType::A).answers.len(), 1);
        assert_eq!(query("none.service", RecordType::A).metadata.response_code, ResponseCode::NXDomain);
    }
    tribune
}

/// Migrates the second datacenter and joins the two. Asserts that ACL changes then reach the secondary.
fn migrate_second(site: &Site, first: &mut TestCluster) {
    let second = site.start_proxies(&json!({}));
    let root = Api(second.http(0), ROOT);
    assert!(root.cli(&["takeover", "run"]).unwrap_err().contains("could no longer be queried"));
    root.cli(&["takeover", "run", "-accept=unreachable-datacenters"]).unwrap();
    first.kill(0).unwrap();
    first.node_mut(0).configure(&json!({"takeover": {"datacenter": null}})).unwrap();
    first.restart(0).unwrap();

    let join = format!("/v1/agent/join/{}:{}?wan=1", first.location(0).host.address, first.location(0).ports.serf_wan);
    eventually("the join", LIMIT, || Ok(root.try_send("PUT", &join, "")?.status == 200)).unwrap();
    for name in ["dc1", "dc2"] {
        for api in [Api(first.http(1), APP), Api(second.http(1), APP)] {
            api.wait_for(&format!("/v1/health/service/web?dc={name}"), |list| list[0]["Node"]["Datacenter"] == name);
        }
    }

    let token = json!({"SecretID": "55555555-bbbb-4000-8000-000000000005", "Policies": [{"Name": "app"}]});
    root.put("/v1/acl/token?dc=dc1", &token);
    for address in [first.http(1), second.http(1)] {
        Api(address, "55555555-bbbb-4000-8000-000000000005").wait_for("/v1/acl/token/self", Value::is_object);
    }
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn the_primary_migrates_first() {
    let [primary, secondary] = start_federation();
    let mut first = migrate_first(&primary, &secondary);
    // The secondary replicates a new token from the idle Consul.
    let token = json!({"SecretID": "66666666-bbbb-4000-8000-000000000006", "Policies": [{"Name": "app"}]});
    Api(first.http(0), ROOT).put("/v1/acl/token", &token);
    let new = Api(first.http(0), "66666666-bbbb-4000-8000-000000000006");
    new.wait_for("/v1/kv/app/remote?dc=dc2", has_length(1));
    migrate_second(&secondary, &mut first);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn the_primary_migrates_last() {
    let [primary, secondary] = start_federation();
    let mut first = migrate_first(&secondary, &primary);
    let root = Api(first.http(0), ROOT);
    // A write goes to Consul's primary, and has been replicated when it returns.
    root.put("/v1/acl/policy", &json!({"Name": "new", "Rules": r#"key "new" { policy = "write" }"#}));
    let kept = Api(first.http(0), "88888888-bbbb-4000-8000-000000000008");
    let revoked = Api(first.http(0), "99999999-bbbb-4000-8000-000000000009");
    let create = |api: Api| root.put("/v1/acl/token", &json!({"SecretID": api.1, "Policies": [{"Name": "new"}]}));
    let write_status = |api: Api| api.try_send("PUT", "/v1/kv/new", "").unwrap().status;
    create(kept);
    let target = format!("/v1/acl/token/{}", create(revoked)["AccessorID"].as_str().unwrap());
    assert_eq!([kept, revoked].map(write_status), [200, 200]);
    primary.consul_api(0).send("DELETE", &target, &Value::Null);
    eventually("the revocation", LIMIT, || Ok(write_status(revoked) == 403)).unwrap();
    root.wait_for("/v1/acl/replication", |status| status["ReplicatedTokenIndex"].as_u64() > Some(0));

    // The secondary has only the hashes of global tokens, and takes their secrets from Consul's copy.
    root.cli(&["takeover", "undo"]).unwrap();
    assert_eq!([kept, revoked].map(write_status), [200, 403]);
    secondary.consul_api(0).wait_for("/v1/acl/tokens", |tokens| tokens.as_array().is_some_and(|it| it.len() >= 4));
    root.cli(&["takeover", "run", "-accept=remote-writes"]).unwrap();
    migrate_second(&primary, &mut first);
}
