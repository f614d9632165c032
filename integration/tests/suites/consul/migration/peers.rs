//! Two peered clusters migrate one after the other, and become a federation.

use serde_json::{Value, json};
use tribune_integration::{NodeLocation, eventually};

use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

const RUN: [&str; 3] = ["takeover", "run", "-accept=peerings"];

fn export_web(api: Api, peer: &str) {
    let services = json!([{"Name": "web", "Consumers": [{"Peer": peer}]}]);
    api.put("/v1/config", &json!({"Kind": "exported-services", "Name": "default", "Services": services}));
}

/// Waits until `id` is the only passing instance of `web` that `api` finds in `peer`.
#[track_caller]
fn wait_for_web(api: Api, peer: &str, id: &str) {
    let target = format!("/v1/health/service/web?passing&peer={peer}");
    api.wait_for(&target, |list| has_length(1)(list) && list[0]["Service"]["ID"] == id);
}

fn start_peers() -> [Site; 2] {
    let first = Site::start(1);
    let second = Site::start_independent("dc2", &first);
    for (site, peer) in [(&first, "dc2"), (&second, "dc1")] {
        site.consul_api(0).wait_for("/v1/connect/ca/roots", |ca| has_length(1)(&ca["Roots"]));
        for name in ["web", "private"] {
            Api(site.consul.http(site.client()), APP).put("/v1/agent/service/register", &json!({"Name": name}));
        }
        export_web(site.consul_api(0), peer);
    }

    // The servers get their certificates for peering some time after the CA exists.
    let mut request = first.consul_api(0).send("POST", "/v1/peering/token", &json!({"PeerName": "dc2"}));
    request["PeerName"] = "dc1".into();
    let establish = || second.consul_api(0).try_send("POST", "/v1/peering/establish", request.to_string());
    eventually("the peering", LIMIT, || Ok(establish()?.status == 200)).unwrap();
    wait_for_web(first.consul_api(0), "dc2", "web");
    wait_for_web(second.consul_api(0), "dc1", "web");
    [first, second]
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_peered_pair_becomes_a_federation() {
    let [first, second] = start_peers();
    first.consul_api(0).send(
        "POST",
        "/v1/query",
        &json!({"Name": "far", "Service": {"Service": "web", "Peer": "dc2"}}),
    );
    let first_agents = first.start_proxies(&json!({}));
    let dc1 = Api(first_agents.http(first.client()), ROOT);
    let text = dc1.cli(&["takeover", "run"]).unwrap_err().split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in ["peering: dc2.", "web from dc2", "web to dc2", "far (dc2)", "add -accept=peerings to"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    dc1.cli(&RUN).unwrap();

    // The peer still runs Consul, and follows the changes in Tribune.
    let new = json!({"ID": "new", "Name": "web", "Check": {"TTL": "10m"}});
    dc1.put("/v1/agent/service/register", &new);
    dc1.put("/v1/agent/check/pass/service:new", &Value::Null);
    dc1.put("/v1/agent/service/deregister/web", &Value::Null);
    wait_for_web(second.consul_api(0), "dc1", "new");
    let text = dc1.cli(&["takeover", "finish"]).unwrap_err();
    assert!(text.contains("dc2") && text.contains("-accept=dependent-sites"), "{text}");

    let second_agents = second.start_proxies(&json!({}));
    let dc2 = Api(second_agents.http(second.client()), ROOT);
    dc2.cli(&RUN).unwrap();
    for (api, peer) in [(dc1, "dc2"), (dc2, "dc1")] {
        api.cli(&["federation", "restrict", peer]).unwrap();
        export_web(api, peer);
    }
    let NodeLocation { host, ports } = first_agents.location(0);
    let address = format!("{}:{}", host.address, ports.serf_wan);
    let server = Api(second_agents.http(0), ROOT);
    eventually("the join", LIMIT, || Ok(server.cli(&["join", "-wan", &address]).is_ok())).unwrap();

    for (api, peer, id) in [(dc1, "dc2", "web"), (dc2, "dc1", "new")] {
        wait_for_web(api, peer, id);
        api.wait_for(&format!("/v1/health/service/private?peer={peer}"), has_length(0));
    }
    dc1.wait_for("/v1/query/far/execute", |result| has_length(1)(&result["Nodes"]));
    for api in [dc1, dc2] {
        eventually("no peer depends on Consul", LIMIT, || Ok(api.cli(&["takeover", "finish"]).is_ok())).unwrap();
    }
}
