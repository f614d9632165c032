//! What an orchestrator relies on: the probes, and the leases of nodes without an agent. `.ci/kubernetes` tests them in
//! a cluster.

use serde_json::json;
use tribune_integration::{Program, Request, TestCluster, eventually, skip};

use crate::LIMIT;

fn readiness(cluster: &TestCluster, node: usize) -> u16 {
    cluster.get(node, "/v1/tribune/ready?dc=elsewhere").map_or(0, |response| response.status)
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_lease_expires_under_a_new_leader_and_readiness_outlasts_the_quorum() {
    if Program::under_test().is_consul() {
        return skip("it has neither probes nor leases");
    }
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    eventually("all nodes are ready", LIMIT, || Ok((0..4).all(|node| readiness(&cluster, node) == 200))).unwrap();

    let renew = |node: &str| Request::new("PUT", &format!("/v1/tribune/lease/{node}?ttl=10s"));
    for node in ["renewed", "abandoned"] {
        let body = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}}).to_string();
        cluster.send_until_ok(client, &Request::new("PUT", "/v1/catalog/register").body(body)).unwrap();
        cluster.send_until_ok(client, &renew(node)).unwrap();
    }

    let leader = cluster.wait_leader().unwrap();
    cluster.kill(leader).unwrap();
    eventually("only the renewed node is left", LIMIT, || {
        cluster.send_until_ok(client, &renew("renewed"))?;
        let nodes = cluster.get(client, "/v1/catalog/service/web")?.text();
        Ok(nodes.contains("renewed") && !nodes.contains("abandoned"))
    })
    .unwrap();
    let has_reason = || Ok(cluster.get(client, "/v1/tribune/history?node=abandoned")?.text().contains("Lease expired"));
    eventually("the history has the reason", LIMIT, has_reason).unwrap();

    let stopped = (leader + 1) % 3;
    let survivor = (leader + 2) % 3;
    cluster.kill(stopped).unwrap();
    eventually("the quorum is lost", LIMIT, || Ok(cluster.get(survivor, "/v1/status/leader")?.json()? == "")).unwrap();
    assert_eq!([readiness(&cluster, survivor), readiness(&cluster, client)], [200, 200]);
    cluster.kill(survivor).unwrap();
    cluster.node_mut(survivor).relaunch().unwrap();
    let is_live = || Ok(cluster.get(survivor, "/v1/tribune/live").is_ok_and(|response| response.status == 200));
    eventually("the server is live", LIMIT, is_live).unwrap();
    assert_eq!(readiness(&cluster, survivor), 503, "it has had no leader since it started");
}
