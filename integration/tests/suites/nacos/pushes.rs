//! Pushes that repair what a client has missed.

use serde_json::json;
use tribune_integration::nacos::NacosConnection;
use tribune_integration::{Member, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{address, retry, send, start_datacenters, start_node};
use crate::fixtures::nacos_grpc::{GrpcClient, RUNTIME};

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn only_an_unacknowledged_change_is_repeated() {
    let node = start_node(json!({}));
    let application = GrpcClient::connect(&node, "");
    let connection = RUNTIME.block_on(NacosConnection::open(address(&node))).unwrap();
    let mut stream = RUNTIME.block_on(connection.open_stream()).unwrap();
    let mut receive = |acknowledges: bool| {
        let push = RUNTIME.block_on(stream.next()).unwrap().fields().unwrap();
        if acknowledges {
            stream.acknowledge(&push["requestId"]).unwrap();
        }
        push["serviceInfo"]["name"].clone()
    };
    for name in ["handled", "lost"] {
        let fields = json!({"serviceName": name, "subscribe": true});
        RUNTIME.block_on(connection.call("SubscribeServiceRequest", "", &fields)).unwrap();
    }
    // The first push of each, and its repetition.
    for _ in 0..4 {
        receive(true);
    }

    application.register("handled", 1);
    assert_eq!(receive(true), "handled");
    application.register("lost", 1);
    assert_eq!([receive(false), receive(true)], ["lost", "lost"]);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn an_agent_without_servers_is_not_ready_but_keeps_a_subscription() {
    // The default policy denies a token that the agent has never resolved.
    let member = Member::new("dc1", 1, 1).configured(&json!({"acl": {"down_policy": "allow"}}));
    let mut federation = start_datacenters(vec![member]);
    let cluster = federation.dc_mut(0);
    cluster.node(0).put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80})).unwrap();
    cluster.kill(1).unwrap();
    cluster.pause(0).unwrap();
    cluster.node_mut(1).relaunch().unwrap();

    let agent = cluster.node(1);
    let subscriber = retry(|| GrpcClient::connect_to(address(agent), ""));
    let probe = |name: &str| send(agent, "GET", &format!("console/health/{name}"), &[]).status;
    assert_eq!([probe("liveness"), probe("readiness")], [200, 500]);
    let response = subscriber.call("SubscribeServiceRequest", json!({"serviceName": "web", "subscribe": true}));
    assert_eq!(response["errorCode"], 500, "{response}");

    cluster.resume(0).unwrap();
    subscriber.wait_for_push("web", &[80]);
    eventually("the agent is ready", LIMIT, || Ok(probe("readiness") == 200)).unwrap();
}
