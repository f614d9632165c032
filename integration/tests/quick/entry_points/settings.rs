//! A request uses the settings of the agent that receives it, not those of the servers that handle it.

use serde_json::{Value, json};
use tribune_integration::{Federation, Member, Request, TestCluster};

/// The server and the client agent of the first datacenter.
const SERVER: usize = 0;
const CLIENT: usize = 1;

/// Starts two datacenters in which only the agents with these numbers have other than the default settings.
fn federation(configured: &[(usize, usize)]) -> Federation {
    let mut federation = Federation::start(vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)]).unwrap();
    let settings = json!({
        "discovery_max_stale": "5s", "translate_wan_addrs": true,
        "http_config": {"use_cache": false, "response_headers": {"X-House": "green"}},
        "limits": {"kv_max_value_size": 100, "txn_max_req_len": 200},
    });
    for &(datacenter, agent) in configured {
        let cluster = federation.dc_mut(datacenter);
        cluster.kill(agent).unwrap();
        cluster.node_mut(agent).configure(&settings).unwrap();
        cluster.restart(agent).unwrap();
        cluster.wait_formed().unwrap();
    }

    federation.wait_joined().unwrap();
    let node = json!({"Node": "far", "Address": "10.2.0.2", "TaggedAddresses": {"wan": "198.51.100.2"}});
    federation.dc(1).send_until_ok(0, &Request::new("PUT", "/v1/catalog/register").body(node.to_string())).unwrap();
    federation
}

/// Returns the effect of each setting on an agent's responses to requests for `datacenter`.
fn observe(cluster: &TestCluster, agent: usize, datacenter: &str) -> Value {
    let get = |target: &str| cluster.send_until_ok(agent, &Request::new("GET", target)).unwrap();
    let put = |path: &str, body: String| {
        Request::new("PUT", &format!("{path}?dc={datacenter}")).body(body).send(cluster.http(agent)).unwrap().status
    };
    let read = get(&format!("/v1/catalog/services?dc={datacenter}"));
    let txn = json!([{"KV": {"Verb": "set", "Key": "k".repeat(200)}}]);
    json!({
        "consistency": read.header("x-consul-effective-consistency"),
        "header": read.header("x-house"),
        "translates": read.header("x-consul-translate-addresses"),
        "address": get("/v1/catalog/node/far?dc=dc2").json().unwrap()["Node"]["Address"],
        "caches": get(&format!("/v1/catalog/services?cached&dc={datacenter}")).header("x-cache").is_some(),
        "value": put("/v1/kv/k", "x".repeat(101)),
        "txn": put("/v1/txn", txn.to_string()),
    })
}

fn check(federation: &Federation, configured: usize, plain: usize) {
    for datacenter in ["dc1", "dc2"] {
        let expected = json!({"consistency": "stale", "header": "green", "translates": "true",
                              "address": "198.51.100.2", "caches": false, "value": 413, "txn": 413});
        assert_eq!(observe(federation.dc(0), configured, datacenter), expected, "{datacenter}");
        let expected = json!({"consistency": "leader", "header": null, "translates": null,
                              "address": "10.2.0.2", "caches": true, "value": 200, "txn": 200});
        assert_eq!(observe(federation.dc(0), plain, datacenter), expected, "{datacenter}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_settings_of_a_client_agent_apply_to_its_clients() {
    check(&federation(&[(0, CLIENT)]), CLIENT, SERVER);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_settings_of_servers_do_not_apply_to_clients_of_other_agents() {
    check(&federation(&[(0, SERVER), (1, SERVER)]), SERVER, CLIENT);
}
