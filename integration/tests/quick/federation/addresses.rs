//! Translation of remote datacenters' addresses by agents with `translate_wan_addrs`.

use hickory_proto::rr::{RData, RecordType};
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, Federation, FederationSettings, Member, Request, TestCluster, eventually};

use crate::LIMIT;

/// The header that indicates address translation.
const HEADER: &str = "x-consul-translate-addresses";

fn federation() -> Federation {
    let mut settings = FederationSettings::linked(vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)]);
    settings.configuration["translate_wan_addrs"] = json!(true);
    Federation::start_invited(settings).unwrap()
}

/// Returns the node address, service address and port of the only instance in a response.
fn addresses_of(entry: &Value) -> Value {
    match entry.get("Service") {
        Some(service) => json!([entry["Node"]["Address"], service["Address"], service["Port"]]),
        None => json!([entry["Address"], entry["ServiceAddress"], entry["ServicePort"]]),
    }
}

fn get(from: &TestCluster, agent: usize, target: &str) -> Value {
    let response = from.send_until_ok(agent, &Request::new("GET", target)).unwrap();
    assert_eq!(response.header(HEADER), Some("true"), "{target}");
    response.json().unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn wan_address_translation_applies_only_to_remote_datacenters() {
    let federation = federation();
    let local = federation.dc(0);
    let remote = federation.dc(1);
    // Agents add `wan_ipv4` with the plain address to every instance, which must not hide `wan`.
    let instance = json!({"Service": "remote", "Port": 80, "Address": "10.9.9.9",
                          "TaggedAddresses": {"wan": {"Address": "203.0.113.9", "Port": 8080},
                                              "wan_ipv4": {"Address": "10.9.9.9", "Port": 80}}});
    let body = json!({"Node": "outside", "Address": "10.2.0.2", "TaggedAddresses": {"wan": "198.51.100.2"},
                      "Service": instance});
    remote.node(0).put("/v1/catalog/register", &body).unwrap();

    let query = json!({"Name": "far", "Service": {"Service": "remote", "Failover": {"Datacenters": ["dc2"]}}});
    let created = Request::new("POST", "/v1/query").body(query.to_string());
    assert_eq!(created.send_within(local.http(0), LIMIT).unwrap().status, 200);
    let wan = json!(["198.51.100.2", "203.0.113.9", 8080]);
    for agent in local.servers().chain(local.clients()) {
        for target in ["/v1/health/service/remote?dc=dc2", "/v1/catalog/service/remote?dc=dc2"] {
            let known = || Ok(local.get(agent, target)?.text().contains("outside"));
            eventually("the instance is known", LIMIT, known).unwrap();
            assert_eq!(addresses_of(&get(local, agent, target)[0]), wan, "{target} at {}", local.name(agent));
        }

        // A datacenter that is slow for a moment is passed over.
        let mut found = Value::Null;
        eventually("the query finds the instance", LIMIT, || {
            found = get(local, agent, "/v1/query/far/execute")["Nodes"][0].clone();
            Ok(!found.is_null())
        })
        .unwrap();
        assert_eq!(addresses_of(&found), wan);

        let node = get(local, agent, "/v1/catalog/node/outside?dc=dc2");
        let service = &node["Services"]["remote"];
        assert_eq!(json!([node["Node"]["Address"], service["Address"], service["Port"]]), wan);
        let probe = DnsProbe::new(local.node(agent).dns());
        let mut found = Vec::new();
        eventually("DNS finds the instance", LIMIT, || {
            found = probe.query("far.query.consul.", RecordType::A)?.answers;
            Ok(!found.is_empty())
        })
        .unwrap();
        assert!(matches!(&found[0].data, RData::A(ip) if ip.to_string() == "203.0.113.9"), "{found:?}");
    }

    // In its own datacenter it is where it is.
    let own = get(remote, 0, "/v1/health/service/remote");
    assert_eq!(addresses_of(&own[0]), json!(["10.2.0.2", "10.9.9.9", 80]));
}
