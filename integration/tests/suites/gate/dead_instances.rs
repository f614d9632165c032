//! Dead instances leave DNS after a mass failure, and after their agent was replaced.

use std::fs;
use std::process::Command;

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, Host, Member, Program, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::dead_instances::DETECTION_LIMIT;
use crate::fixtures::secured::start_secured;

pub(crate) fn register(cluster: &TestCluster, node: usize, service: &str) {
    cluster.node(node).put("/v1/agent/service/register", &json!({"Name": service, "Port": 1000 + node})).unwrap();
}

/// The numbers of the nodes on which the DNS server of `agent` finds a service that [`register`] added.
pub(crate) fn nodes_in_dns(cluster: &TestCluster, agent: usize, service: &str) -> Vec<usize> {
    let probe = DnsProbe::new(cluster.node(agent).dns());
    let response = probe.query_tcp(&format!("{service}.service.consul."), RecordType::SRV).unwrap();
    let port = |text: String| text.split(' ').nth(2).unwrap().parse::<usize>().unwrap();
    let mut nodes: Vec<usize> = response.answers.iter().map(|record| port(record.data.to_string()) - 1000).collect();
    nodes.sort_unstable();
    nodes
}

fn status_output(cluster: &TestCluster) -> String {
    let mut command = Command::new(Program::under_test().path().unwrap());
    let output = command.args(["status", "-format=json", &format!("-http-addr={}", cluster.http(0))]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_mass_failure_keeps_only_the_instances_of_services_that_would_have_none() {
    let mut federation = start_secured(vec![Member::new("dc1", 1, 4)], &json!({}));
    let cluster = federation.dc_mut(0);
    let failing = [2, 3, 4];
    (1..=4).for_each(|node| register(cluster, node, "web"));
    [2, 3].into_iter().for_each(|node| register(cluster, node, "db"));
    failing.into_iter().try_for_each(|node| cluster.kill(node)).unwrap();
    eventually("only the surviving instance is in DNS", DETECTION_LIMIT, || {
        assert_eq!(nodes_in_dns(cluster, 0, "db"), [2, 3]);
        Ok(nodes_in_dns(cluster, 0, "web") == [1])
    })
    .unwrap();
    // Another thread writes the log, so a line can appear after the effect that it describes.
    let mut status = String::new();
    let reported = eventually("the guard is reported", DETECTION_LIMIT, || {
        assert_eq!(nodes_in_dns(cluster, 0, "db"), [2, 3]);
        status = status_output(cluster);
        Ok(cluster.node(0).log().contains("mass-failure guard engaged")
            && cluster.get(0, "/v1/agent/metrics")?.text().contains("mass_failure_guard\",\"Value\":1")
            && status.contains("The mass-failure guard keeps dc1-client-1 and 1 more"))
    });
    assert!(reported.is_ok(), "{status}\n{}", cluster.node(0).log_tail());

    failing.into_iter().try_for_each(|node| cluster.restart(node)).unwrap();
    eventually("all instances are back", DETECTION_LIMIT, || Ok(nodes_in_dns(cluster, 0, "web").len() == 4)).unwrap();
    eventually("the guard is released", LIMIT, || Ok(!status_output(cluster).contains("mass-failure guard"))).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn status_reports_an_agent_that_is_registered_but_no_member() {
    let federation = start_secured(vec![Member::new("dc1", 1, 1)], &json!({}));
    let cluster = federation.dc(0);
    for (node, key) in [("external", "rack"), ("refused", "consul-network-segment")] {
        let registration = json!({"Node": node, "Address": "192.0.2.1", "NodeMeta": {key: ""}});
        cluster.node(0).put("/v1/catalog/register", &registration).unwrap();
    }
    let status = status_output(cluster);
    assert!(status.contains("Gossip does not monitor the agent of refused: "), "{status}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_replaced_agent_takes_over_from_its_dead_address() {
    let mut federation = start_secured(vec![Member::new("dc1", 1, 1)], &json!({}));
    let cluster = federation.dc_mut(0);
    let host = Host::loopback();
    let address = json!(host.address);
    cluster.kill(1).unwrap();
    fs::remove_dir_all(cluster.node(1).data_dir()).unwrap();
    cluster.move_to(1, host).unwrap();
    cluster.restart(1).unwrap();
    eventually("the catalog has the new address", DETECTION_LIMIT, || {
        Ok(cluster.node(0).json(&format!("/v1/catalog/node/{}", cluster.name(1)))?["Node"]["Address"] == address)
    })
    .unwrap();
}
