//! The limit on the watches of one Nacos client.

use serde_json::json;
use tribune_integration::Member;

use crate::fixtures::nacos::{READ_NODES, start_datacenters};
use crate::fixtures::nacos_grpc::GrpcClient;

#[test]
#[ignore = "slow; run .ci/suite nacos"]
fn one_client_cannot_use_up_the_watches_of_a_client_agent() {
    let federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let agent = federation.dc(0).node(1);
    let client = GrpcClient::connect(agent, "");
    let subscribe =
        |name: &str| client.call("SubscribeServiceRequest", json!({"serviceName": name, "subscribe": true}));
    ["web", "WEB", "default_group@@Web"]
        .into_iter()
        .for_each(|name| assert_eq!(subscribe(name)["serviceInfo"]["name"], name));
    assert_eq!(agent.json("/v1/agent/self").unwrap()["Stats"]["nacos"]["watches"], "1");
    let is_refused = |number| subscribe(&format!("q{number}.query.consul")).to_string().contains("too many watches");
    assert_eq!((0..800).position(is_refused), Some(767));
    assert_eq!(subscribe("web")["success"], true);

    // A token at the same address evicts the oldest watch, which resumes when there is room.
    let server = federation.dc(0).node(0);
    let rules = format!(r#"service_prefix "" {{ policy = "read" }} {READ_NODES}"#);
    let other = GrpcClient::connect(agent, &server.token("reader", &rules).unwrap());
    for number in 0..20 {
        other.subscribe(&format!("other{number}"));
    }
    let instance = GrpcClient::connect(server, "");
    instance.register("web", 80);
    client.wait_for_push("web", &[80]);
}
