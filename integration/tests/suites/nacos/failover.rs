//! Instances and subscribers while agents fail, pause, restart and leave.

use std::thread;

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::nacos::NacosConnection;
use tribune_integration::{Member, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{
    address, assert_response, beat, send, start_datacenters, start_node, wait_for_catalog, wait_for_list,
};
use crate::fixtures::nacos_grpc::{GrpcClient, RUNTIME, instance_request};

/// Returns a subscriber that has seen exactly these ports, and the number of lists that it got before.
pub(crate) fn subscribe(node: &TestNode, ports: &[u64]) -> (GrpcClient, usize) {
    let subscriber = GrpcClient::connect(node, "");
    subscriber.subscribe("web");
    subscriber.wait_for_push("web", ports);
    let earlier = subscriber.lists("web").len() - 1;
    (subscriber, earlier)
}

#[track_caller]
pub(crate) fn assert_always_listed((subscriber, earlier): &(GrpcClient, usize), port: u64) {
    let lists = subscriber.lists("web").split_off(*earlier);
    assert!(lists.iter().all(|list| list.contains(&port)), "{lists:?}");
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn instances_that_do_not_return_are_removed_after_a_failure_or_restart() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 2)]);
    let cluster = federation.dc_mut(0);
    let applications = [(0, 1), (3, 2), (4, 3)].map(|(node, port)| {
        let application = GrpcClient::connect(cluster.node(node), "");
        application.register("web", port);
        application
    });

    let subscriber = subscribe(cluster.node(1), &[1, 2, 3]);
    cluster.kill(0).unwrap();
    cluster.node(3).signal(Signal::SIGTERM).unwrap();
    cluster.node_mut(3).wait_end().unwrap();
    cluster.kill(4).unwrap();
    drop(applications);
    [3, 4].into_iter().try_for_each(|node| cluster.restart(node)).unwrap();

    let returned = GrpcClient::connect(cluster.node(3), "");
    eventually("the application registers again", LIMIT, || {
        Ok(returned.call("InstanceRequest", instance_request("registerInstance", "web", 2))["success"] == true)
    })
    .unwrap();

    wait_for_catalog(cluster.node(1), "web?stale", 1);
    subscriber.0.wait_for_push("web", &[2]);
    assert_always_listed(&subscriber, 2);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_long_pause_of_an_agent_does_not_expire_its_clients() {
    let federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let cluster = federation.dc(0);
    let agent = federation.dc(0).node(3);
    let application = GrpcClient::connect(agent, "");
    application.register("web", 1);
    beat(agent, 2);
    let (subscriber, _) = subscribe(cluster.node(0), &[1, 2]);
    cluster.pause(3).unwrap();
    wait_for_catalog(cluster.node(0), "web", 0);
    cluster.resume(3).unwrap();
    // Without another heartbeat, the second instance is listed only if it returns long before the next regular sync.
    subscriber.wait_for_push("web", &[]);
    subscriber.wait_for_push("web", &[1, 2]);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn instances_move_and_expire_without_a_quorum() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let survivor = followers[0];
    let applications = [1, 2].map(|port| (GrpcClient::connect(cluster.node(leader), ""), port));
    applications.iter().for_each(|(application, port)| application.register("web", *port));
    send(cluster.node(leader), "POST", "cs/configs?dataId=app&content=a", &[]);
    let subscribers = [survivor, 3].map(|node| subscribe(cluster.node(node), &[1, 2]));
    [leader, followers[1]].into_iter().try_for_each(|server| cluster.kill(server)).unwrap();

    let moved = GrpcClient::connect(cluster.node(survivor), "");
    moved.register("web", 1);
    subscribers.iter().for_each(|(subscriber, _)| subscriber.wait_for_push("web", &[1]));
    assert_response(&send(cluster.node(3), "GET", "cs/configs?dataId=app", &[]), 200, "a");
    assert_eq!(send(cluster.node(3), "POST", "cs/configs?dataId=app&content=b", &[]).status, 500);

    [leader, followers[1]].into_iter().try_for_each(|server| cluster.restart(server)).unwrap();
    wait_for_catalog(cluster.node(survivor), "web", 1);
    subscribers.iter().for_each(|subscriber| assert_always_listed(subscriber, 1));
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_server_that_leaves_lets_its_clients_move_first() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 0)]);
    let cluster = federation.dc_mut(0);
    let mut application = GrpcClient::connect(cluster.node(0), "");
    application.register("web", 1);
    beat(cluster.node(0), 2);

    let subscriber = subscribe(cluster.node(1), &[1, 2]);
    thread::scope(|scope| {
        scope.spawn(|| cluster.node(0).put("/v1/agent/leave", &json!(null)).unwrap());
        application.wait_for_end();
        application = GrpcClient::connect(cluster.node(2), "");
        application.register("web", 1);
        beat(cluster.node(2), 2);
    });
    cluster.node_mut(0).wait_end().unwrap();
    wait_for_catalog(cluster.node(1), "web", 2);
    [1, 2].into_iter().for_each(|port| assert_always_listed(&subscriber, port));
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn an_inactive_client_is_disconnected_with_an_error() {
    let node = start_node(json!({}));
    let active = GrpcClient::connect(&node, "");
    active.register("web", 1);
    let reason = RUNTIME.block_on(async {
        let connection = NacosConnection::open(address(&node)).await.unwrap();
        let mut pushes = connection.open_stream().await.unwrap();
        connection.call("InstanceRequest", "", &instance_request("registerInstance", "web", 2)).await.unwrap();
        tokio::time::timeout(LIMIT, pushes.next()).await.unwrap().unwrap_err().to_string()
    });
    assert!(reason.contains("inactive"), "{reason}");
    wait_for_list(&node, "web", &[1]);
}
