//! Drained instances stay drained when their application registers again.

use std::thread;

use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::DnsProbe;

use super::*;

/// The least that an application needs to register.
const WRITE_WEB: &str = r#"service "web" { policy = "write" }"#;

const MAINTENANCE: &str = "/v1/agent/service/maintenance/web-10.0.0.9-3-DEFAULT";

/// Registers ports 1 to 4.
fn register(node: &TestNode, token: &str) -> GrpcClient {
    let instances = [1, 2, 3, 4].map(|port| json!({"ip": "10.0.0.9", "port": port, "metadata": {"app": "a"}}));
    let request = json!({"type": "batchRegisterInstance", "serviceName": "web", "instances": instances});
    retry(|| {
        let application = GrpcClient::connect_to(address(node), token)?;
        let response = application.call("BatchInstanceRequest", request.clone());
        ensure!(response["success"] == true, "{response}");
        Ok(application)
    })
}

#[track_caller]
fn update(node: &TestNode, port: u16, field: (&str, &str)) {
    let target = format!("ns/instance?serviceName=web&ip=10.0.0.9&port={port}");
    assert_response(&send(node, "PUT", &target, &[field]), 200, "ok");
}

/// Drains ports 1 to 3, each in another way, and gives port 4 metadata.
fn drain(node: &TestNode) {
    wait_for_catalog(node, "web?passing", 4);
    update(node, 1, ("enabled", "false"));
    update(node, 2, ("weight", "0"));
    node.put(&format!("{MAINTENANCE}?enable=true&reason=disk"), &json!(null)).unwrap();
    update(node, 4, ("metadata", "operator=b"));
    wait_until_drained(node);
}

fn undrain(node: &TestNode) {
    update(node, 1, ("enabled", "true"));
    update(node, 2, ("weight", "1"));
    node.put(&format!("{MAINTENANCE}?enable=false"), &json!(null)).unwrap();
}

/// Waits until this agent holds all instances, and the catalog has exactly these of them as passing.
#[track_caller]
fn wait_for_passing(node: &TestNode, ports: &[u16]) {
    retry(|| {
        ensure!(node.json("/v1/agent/services")?.as_object().unwrap().len() == 4);
        let name = node.json("/v1/agent/self")?["Config"]["NodeName"].take();
        let entries = node.json("/v1/health/service/web?stale&passing")?;
        let own = entries.as_array().unwrap().iter().filter(|it| it["Node"]["Node"] == name);
        ensure!(own.map(|it| &it["Service"]["Port"]).collect::<Vec<_>>() == ports, "{entries}");
        Ok(())
    });
}

#[track_caller]
fn wait_until_drained(node: &TestNode) {
    wait_for_passing(node, &[4]);
    assert!(node.get("/v1/agent/checks").unwrap().text().contains("disk"));
    retry(|| {
        let hosts = wait_for_list(node, "web", &[2, 4])["hosts"].take();
        ensure!(hosts[0]["weight"] == 0.0 && hosts[2]["metadata"] == json!({"app": "a", "operator": "b"}), "{hosts}");
        Ok(())
    });
}

/// Runs `steps`, and checks that neither DNS nor a subscriber at `observer` gets a drained instance meanwhile.
fn never_served<T: Send>(observer: (SocketAddr, SocketAddr), steps: impl FnOnce() -> T + Send) -> T {
    let (nacos, dns) = observer;
    let subscriber = GrpcClient::connect_to(nacos, "").unwrap();
    subscriber.subscribe("web");
    let result = thread::scope(|scope| {
        let running = scope.spawn(steps);
        let has_finished = || {
            for answer in DnsProbe::new(dns).query("web.service.consul.", RecordType::SRV)?.answers {
                assert!(answer.to_string().contains(" 1 1 4 "), "{answer}");
            }
            Ok(running.is_finished())
        };
        eventually("the steps finish", 8 * LIMIT, has_finished).unwrap();
        running.join().unwrap()
    });
    for push in subscriber.pushes("NotifySubscriberRequest") {
        let mut hosts = push["serviceInfo"]["hosts"].as_array().unwrap().iter();
        assert!(hosts.all(|host| host["port"] == 4 || host["healthy"] == false || host["weight"] == 0.0), "{push}");
    }
    result
}

/// Returns a node's Nacos and DNS addresses, once it has seen the drain.
fn observer(node: &TestNode) -> (SocketAddr, SocketAddr) {
    wait_for_catalog(node, "web?stale&passing", 1);
    (address(node), node.dns())
}

fn wait_until_departed(node: &TestNode) {
    wait_for_catalog(node, "web?filter=%22nacos-departed%22+in+Service.Meta", 4);
    wait_for_list(node, "web", &[]);
    assert_eq!(node.json("/v1/health/service/web?passing").unwrap(), json!([]));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_drain_outlasts_the_connection_and_can_end_without_one() {
    let node = start_node(json!({}));
    let application = register(&node, "");
    drain(&node);
    never_served(observer(&node), || {
        drop(application);
        wait_until_departed(&node);
        let _application = register(&node, "");
        wait_until_drained(&node);
    });

    wait_until_departed(&node);
    undrain(&node);
    wait_until_departed(&node);
    let _application = register(&node, "");
    wait_for_passing(&node, &[1, 2, 3, 4]);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_drain_outlasts_the_restart_and_the_failure_of_its_agent() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let first = followers[0];
    let token = cluster.node(leader).token("web", WRITE_WEB).unwrap();
    let mut applications = vec![register(cluster.node(first), &token)];
    drain(cluster.node(first));
    never_served(observer(cluster.node(leader)), || {
        cluster.kill(first).unwrap();
        cluster.node_mut(first).relaunch().unwrap();
        applications.push(register(cluster.node(first), &token));
        wait_until_drained(cluster.node(first));

        cluster.kill(first).unwrap();
        applications.push(register(cluster.node(3), &token));
        wait_until_drained(cluster.node(3));
    });

    // The first server's entries are still drained, but older.
    undrain(cluster.node(3));
    wait_for_passing(cluster.node(3), &[1, 2, 3, 4]);
    cluster.kill(3).unwrap();
    cluster.restart(first).unwrap();
    applications.push(register(cluster.node(first), &token));
    wait_for_passing(cluster.node(first), &[1, 2, 3, 4]);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_removes_the_copy_that_a_restarted_agent_left_behind() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(1), "");
    wait_for_catalog(cluster.node(0), "web?passing", 4);
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    let _after = register(cluster.node(0), "");
    wait_for_catalog(cluster.node(0), "web?passing", 8);
    update(cluster.node(0), 1, ("enabled", "false"));
    wait_for_catalog(cluster.node(0), "web?passing", 6);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_registration_without_a_reachable_server_waits_for_the_drain() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(0), "");
    drain(cluster.node(0));
    // The client agent needs the token in its cache.
    wait_for_list(cluster.node(1), "other", &[]);
    cluster.kill(0).unwrap();
    let _after = register(cluster.node(1), "");
    assert_eq!(cluster.node(1).json("/v1/agent/services").unwrap(), json!({}));
    cluster.restart(0).unwrap();
    wait_until_drained(cluster.node(1));
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_outlasts_the_loss_of_the_quorum() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 0)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let _before = register(cluster.node(leader), "");
    drain(cluster.node(leader));
    wait_for_catalog(cluster.node(followers[0]), "web?stale&filter=Service.Meta.operator==b", 1);
    never_served(observer(cluster.node(followers[0])), || {
        [leader, followers[1]].into_iter().try_for_each(|server| cluster.kill(server)).unwrap();
        let _after = register(cluster.node(followers[0]), "");
        wait_until_drained(cluster.node(followers[0]));
    });
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_outlasts_a_long_stop_of_its_agent_but_not_its_application() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(1), "");
    drain(cluster.node(1));
    never_served(observer(cluster.node(0)), || {
        cluster.node(1).signal(Signal::SIGTERM).unwrap();
        cluster.node_mut(1).wait_end().unwrap();
        wait_until_departed(cluster.node(0));
        cluster.restart(1).unwrap();
        let _after = register(cluster.node(1), "");
        wait_until_drained(cluster.node(1));
    });
    let is_removed = || Ok(cluster.node(0).json("/v1/health/service/web")? == json!([]));
    eventually("the departed instances are removed", 4 * LIMIT, is_removed).unwrap();
}
