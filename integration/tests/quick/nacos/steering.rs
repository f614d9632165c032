//! Traffic rules as weights in lists and pushes. `resilience::traffic_command` has other agents, sites and outages.

use anyhow::ensure;
use serde_json::{Value, json};
use tribune_integration::TestNode;
use tribune_integration::agent::Agent;

use crate::fixtures::nacos::{assert_response, retry, send, start_node, wait_for_list, weights};
use crate::fixtures::nacos_grpc::GrpcClient;

/// Returns the weight in the catalog of the instance with this port.
fn registered_weight(node: &TestNode, port: u16) -> Value {
    let entries = node.json(&format!("/v1/health/service/web?filter=Service.Port=={port}")).unwrap();
    assert!(entries[0].get("Traffic").is_none() && !entries.to_string().contains("steered"), "{entries}");
    entries[0]["Service"]["Meta"]["nacos-weight"].clone()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn subscribers_get_steered_weights_that_are_never_stored() {
    let node = start_node(json!({}));
    let agent = Agent::at("agent", node.http(), node.dns(), None);
    let blue = "ns/instance?serviceName=web&ip=10.0.0.9&port=80&clusterName=blue";
    assert_response(&send(&node, "POST", blue, &[("weight", "2.5")]), 200, "ok");
    let client = GrpcClient::connect(&node, "");
    let register = |instance: &Value| {
        client
            .succeed("InstanceRequest", json!({"type": "registerInstance", "serviceName": "web", "instance": instance}))
    };
    register(&json!({"ip": "10.0.0.9", "port": 81, "clusterName": "green"}));
    wait_for_list(&node, "web", &[80, 81]);
    client.subscribe("web");
    let expect = |expected: [f64; 2]| {
        retry(|| {
            let pushed = client.pushes("NotifySubscriberRequest").last().map(|push| weights(&push["serviceInfo"]));
            let listed = wait_for_list(&node, "web", &[80, 81]);
            ensure!(pushed.as_deref() == Some(&expected[..]) && weights(&listed) == expected, "{pushed:?} {listed}");
            Ok(listed)
        })
    };

    agent.run("traffic set web blue=90 green=10").unwrap();
    expect([9000.0, 1000.0]);
    agent.run("traffic set web blue=0 green=100").unwrap();
    let hosts = expect([0.0, 10_000.0])["hosts"].take();
    assert_eq!(send(&node, "GET", blue, &[]).json().unwrap()["weight"], 2.5);

    // Storing this weight of 0 would drain the standby for good.
    let [weight, metadata] = ["weight", "metadata"].map(|field| hosts[0][field].to_string());
    assert_response(&send(&node, "PUT", blue, &[("weight", &weight), ("metadata", &metadata)]), 200, "ok");
    register(&hosts[1]);
    assert_eq!([80, 81].map(|port| registered_weight(&node, port)), ["2.5", "1"]);

    agent.run("traffic remove web").unwrap();
    assert_eq!(expect([2.5, 1.0])["hosts"][0]["metadata"], json!({}));
}
