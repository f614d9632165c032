//! Stale reads between the return of a leader and the end of the provisional catalogs, with TLS and ACLs.

use std::thread;

use serde_json::json;
use tribune_integration::{Member, Network, Request, Response, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;

/// The client agent that registers during the outage, and one that only reads.
const WRITER: usize = 3;
const READER: usize = 4;

const WEB: &str = "/v1/health/service/web?passing&stale";

fn is_provisional(response: &Response) -> bool {
    response.header("x-tribune-provisional").is_some()
}

fn register_provisionally(cluster: &TestCluster) {
    let request = Request::new("PUT", "/v1/agent/service/register").body(r#"{"ID":"outage","Name":"web"}"#);
    cluster.send_until_ok(WRITER, &request).unwrap();
    let is_served = || Ok(cluster.get(READER, WEB).is_ok_and(|it| is_provisional(&it) && it.text().contains("outage")));
    eventually("the provisional catalog has the instance", LIMIT, is_served).unwrap();
}

/// Reads at these agents until the first server follows the log again. Every successful read must have the instance.
fn assert_never_empty(cluster: &TestCluster, agents: &[usize]) {
    let first = cluster.http(0);
    let read = |address| Request::new("GET", WEB).send(address).ok().filter(|it| it.status == 200);
    thread::scope(|scope| {
        for agent in agents {
            let address = cluster.http(*agent);
            let has_ended = move || {
                let has_ended = read(first).is_some_and(|it| !is_provisional(&it));
                let responses: Vec<Response> = (0..5).map_while(|_| read(address)).collect();
                for response in &responses {
                    assert!(response.text().contains("outage"), "agent {agent} denied the instance: {response:?}");
                }
                Ok(has_ended && !responses.is_empty())
            };
            scope.spawn(move || eventually("the provisional catalog ends", LIMIT, has_ended).unwrap());
        }
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn no_read_is_empty_while_servers_return() {
    let network = Network::create(5).unwrap();
    let member = Member { hosts: network.hosts().to_vec(), ..Member::new("dc1", 3, 2) };
    let mut federation = start_secured(vec![member], &json!({}));
    let cluster = federation.dc_mut(0);
    (1..3).for_each(|server| cluster.kill(server).unwrap());
    register_provisionally(cluster);

    // The agent cannot reach the log before the first reads, but stays alive in gossip.
    for server in cluster.servers() {
        network.cut_port(WRITER, server, cluster.location(server).ports.server).unwrap();
    }
    (1..3).for_each(|server| cluster.node_mut(server).relaunch().unwrap());
    let mut first = None;
    eventually("a restarted server serves", LIMIT, || {
        first = cluster.get(1, WEB).ok().filter(|it| it.status == 200);
        Ok(first.is_some())
    })
    .unwrap();
    network.heal().unwrap();
    let first = first.unwrap();
    assert!(first.text().contains("outage"), "the restarted server denied the instance: {first:?}");
    assert_never_empty(cluster, &[0, 1, 2, WRITER, READER]);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn no_read_on_the_minority_side_is_empty_while_a_partition_heals() {
    let network = Network::create(5).unwrap();
    let member = Member { hosts: network.hosts().to_vec(), ..Member::new("dc1", 3, 2) };
    let federation = start_secured(vec![member], &json!({}));
    let cluster = federation.dc(0);
    network.part(&[0, WRITER, READER], &[1, 2]).unwrap();
    register_provisionally(cluster);
    let has_failed = || Ok(cluster.get(1, "/v1/health/state/critical")?.text().contains(&cluster.name(WRITER)));
    eventually("the leader marks the host as failed", LIMIT, has_failed).unwrap();
    network.heal().unwrap();
    assert_never_empty(cluster, &[0, WRITER, READER]);
}
