//! Instances and subscribers while agents fail, pause, restart and leave.

use std::thread;

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::nacos::PORT;
use tribune_integration::{ClusterSettings, Member, TestCluster, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{
    assert_response, beat, healthy_ports, retry, send, start_datacenters, wait_for_catalog, wait_for_list,
};
use crate::fixtures::nacos_grpc::GrpcClient;

/// Returns the numbers of the running servers whose agent has an instance that has not departed.
fn holders(cluster: &TestCluster) -> Vec<usize> {
    let target = "/v1/agent/services?filter=%22nacos-departed%22+not+in+Meta";
    let holds = |node: &TestNode| node.running() && node.json(target).unwrap() != json!({});
    cluster.servers().filter(|server| holds(cluster.node(*server))).collect()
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
