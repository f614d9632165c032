//! Instances and subscribers while agents fail, pause, restart and leave.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{Member, TestCluster, eventually};

use crate::fixtures::nacos::{address, healthy_ports, retry, start_datacenters, try_send};
use crate::fixtures::nacos_grpc::GrpcClient;
use crate::nacos::failover::{assert_always_listed, subscribe};

const SLOW: Duration = Duration::from_secs(120);

fn wait_until_failed(cluster: &TestCluster, observer: usize, failed: usize) {
    let target = format!("/v1/health/node/{}?stale", cluster.name(failed));
    let is_failed = || Ok(cluster.get(observer, &target)?.text().contains("Agent not live"));
    eventually("the agent is marked as failed", SLOW, is_failed).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_failed_or_restarted_server_removes_no_instance() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let mut application = GrpcClient::connect(cluster.node(followers[0]), "");
    application.register("web", 80);
    let subscribers = [leader, 3].map(|node| subscribe(cluster.node(node), &[80]));

    cluster.node(followers[0]).signal(Signal::SIGTERM).unwrap();
    assert!(application.wait_for_end().contains(r#""grpc-status": "14""#));
    cluster.node_mut(followers[0]).wait_end().unwrap();
    wait_until_failed(cluster, leader, followers[0]);
    let application = GrpcClient::connect(cluster.node(followers[1]), "");
    application.register("web", 81);
    subscribers.iter().for_each(|(subscriber, _)| subscriber.wait_for_push("web", &[80, 81]));

    // The restarted server has not seen the second instance yet, and must not respond without it.
    cluster.node_mut(followers[0]).relaunch().unwrap();
    let list = || try_send(address(cluster.node(followers[0])), "GET", "ns/instance/list?serviceName=web", &[]);
    assert_eq!(healthy_ports(&retry(|| list()?.json())), [80, 81]);
    subscribers.iter().for_each(|subscriber| assert_always_listed(subscriber, 80));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_client_agent_without_data_returns_an_error_instead_of_an_empty_list() {
    let mut federation = start_datacenters(vec![
        Member::new("dc1", 1, 1).configured(&json!({"performance": {"rpc_hold_timeout": "200ms"}})),
    ]);
    let cluster = federation.dc_mut(0);
    cluster.node(0).put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80})).unwrap();
    let subscriber = GrpcClient::connect(cluster.node(1), "");
    subscriber.subscribe("other");
    cluster.kill(0).unwrap();
    let response = subscriber.call("SubscribeServiceRequest", json!({"serviceName": "web", "subscribe": true}));
    assert_eq!(response["errorCode"], 500, "{response}");
    cluster.restart(0).unwrap();
    subscriber.wait_for_push("web", &[80]);
    assert_eq!(subscriber.lists("web")[0], [80]);
}
