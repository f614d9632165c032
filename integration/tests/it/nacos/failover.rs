//! Instances and subscribers while agents fail, pause, restart and leave.

use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::nacos::NacosConnection;
use tribune_integration::{ClusterSettings, Member, TestCluster, eventually};

use super::grpc_client::{RUNTIME, instance_request};
use super::*;

const SLOW: Duration = Duration::from_secs(120);

fn beat(node: &TestNode, port: u16) {
    let beat = json!({"ip": "10.0.0.9", "port": port}).to_string();
    assert_response(&send(node, "PUT", "ns/instance/beat?serviceName=web", &[("beat", &beat)]), 200, "10200");
}

/// Returns the numbers of the running servers whose agent has an instance that has not departed.
fn holders(cluster: &TestCluster) -> Vec<usize> {
    let target = "/v1/agent/services?filter=%22nacos-departed%22+not+in+Meta";
    let holds = |node: &TestNode| node.running() && node.json(target).unwrap() != json!({});
    cluster.servers().filter(|server| holds(cluster.node(*server))).collect()
}

fn wait_until_failed(cluster: &TestCluster, observer: usize, failed: usize) {
    let target = format!("/v1/health/node/{}?stale", cluster.name(failed));
    let is_failed = || Ok(cluster.get(observer, &target)?.text().contains("Agent not live"));
    eventually("the agent is marked as failed", SLOW, is_failed).unwrap();
}

/// Returns a subscriber that has seen exactly these ports, and the number of lists that it got before.
fn subscribe(node: &TestNode, ports: &[u64]) -> (GrpcClient, usize) {
    let subscriber = GrpcClient::connect(node, "");
    subscriber.subscribe("web");
    subscriber.wait_for_push("web", ports);
    let earlier = subscriber.lists("web").len() - 1;
    (subscriber, earlier)
}

#[track_caller]
fn assert_always_listed((subscriber, earlier): &(GrpcClient, usize), port: u64) {
    let lists = subscriber.lists("web").split_off(*earlier);
    assert!(lists.iter().all(|list| list.contains(&port)), "{lists:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn any_server_accepts_the_requests_for_an_instance_that_one_holds() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 0)]);
    let cluster = federation.dc_mut(0);
    let (_, followers) = cluster.roles().unwrap();
    let first = followers[0];
    let second = followers[1];
    let instance = "ns/instance?serviceName=web&ip=10.0.0.9&port=80";
    assert_response(&send(cluster.node(first), "POST", instance, &[]), 200, "ok");
    cluster.servers().for_each(|server| beat(cluster.node(server), 80));
    assert_response(&send(cluster.node(second), "PUT", instance, &[("weight", "5"), ("enabled", "false")]), 200, "ok");
    assert_response(&send(cluster.node(second), "POST", instance, &[("ephemeral", "false")]), 400, "before changing");
    assert_eq!(holders(cluster), [first]);
    wait_for_catalog(cluster.node(second), "web?stale&filter=Service.Weights.Passing==5", 1);

    cluster.pause(first).unwrap();
    beat(cluster.node(second), 80);
    let taken = retry(|| cluster.node(second).json("/v1/agent/service/web-10.0.0.9-80-DEFAULT"));
    assert_eq!((&taken["Meta"]["nacos-weight"], &taken["Meta"]["nacos-enabled"]), (&json!("5"), &json!("false")));
    cluster.resume(first).unwrap();
    let has_one_holder = || {
        cluster.servers().for_each(|server| beat(cluster.node(server), 80));
        Ok(holders(cluster).len() == 1)
    };
    eventually("one server gives the instance up", LIMIT, has_one_holder).unwrap();
    assert_eq!(holders(cluster), [second], "the server with the later operator's values keeps the instance");
    let other = cluster.servers().find(|server| !holders(cluster).contains(server)).unwrap();
    assert_response(&send(cluster.node(other), "DELETE", instance, &[]), 200, "ok");
    assert_eq!(holders(cluster), [0; 0]);

    let persistent = format!("{instance}&ephemeral=false");
    assert_response(&send(cluster.node(first), "POST", &persistent, &[]), 200, "ok");
    cluster.kill(first).unwrap();
    assert_response(&send(cluster.node(second), "DELETE", &persistent, &[]), 500, "deregister it there");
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

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_remote_service_stays_listed_while_its_datacenter_is_down() {
    const NAME: &str = "billing.service.dc2.consul";
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)]);
    federation.dc(1).node(0).put("/v1/agent/service/register", &json!({"Name": "billing", "Port": 81})).unwrap();
    wait_for_list(federation.dc(0).node(0), NAME, &[81]);
    federation.dc_mut(1).kill(0).unwrap();
    assert_ne!(federation.dc(0).get(0, "/v1/health/service/billing?dc=dc2").unwrap().status, 200);
    // The server has a watch already, and the client agent starts one now.
    for node in [0, 1] {
        let response = GrpcClient::connect(federation.dc(0).node(node), "").subscribe(NAME);
        assert_eq!(healthy_ports(&response["serviceInfo"]), [81]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_pending_call_fails_when_the_agent_stops() {
    let settings = ClusterSettings {
        servers: 1,
        clients: 1,
        configuration: json!({"ports": {"nacos": PORT}}),
        ..ClusterSettings::default()
    };
    let cluster = TestCluster::start_with(settings).unwrap();
    let client = GrpcClient::connect(cluster.node(1), "");
    cluster.pause(0).unwrap();
    thread::scope(|scope| {
        let listening =
            scope.spawn(|| client.call("ConfigBatchListenRequest", json!({"configListenContexts": [{"dataId": "a"}]})));
        let is_pending = || Ok(cluster.node(1).json("/v1/agent/self")?["Stats"]["nacos"]["watches"] == "1");
        eventually("the call is pending", LIMIT, is_pending).unwrap();
        cluster.node(1).signal(Signal::SIGTERM).unwrap();
        assert_eq!(listening.join().unwrap()["message"], "the agent is stopping");
    });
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
