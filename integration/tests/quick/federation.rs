//! Federated datacenters, connected by links that inject faults.

mod access_control;
mod addresses;
mod key_changes;
mod queries;
mod sessions;
mod untrusted;

use serde_json::json;
use tribune_integration::{LinkCondition, Member, Program, Request, TestCluster, eventually, skip};

use crate::LIMIT;
use crate::fixtures::federation::{query_succeeds, register_marker_service, start};

/// Asserts that an event for a datacenter reaches only the agents there.
fn assert_events_are_forwarded(from: &TestCluster, agent: usize, to: &TestCluster) {
    let name = format!("from-{}", from.name(agent));
    let remote = to.datacenter();
    let fire = format!("/v1/event/fire/{name}?dc={remote}");
    from.send_until_ok(agent, &Request::new("PUT", &fire)).unwrap();
    let has_it = |cluster: &TestCluster, agent: usize, more: &str| {
        let list = cluster.get(agent, &format!("/v1/event/list?name={name}{more}"))?;
        Ok(list.text().contains(&name))
    };
    eventually("the event arrives", LIMIT, || has_it(to, 0, "")).unwrap();
    // Every agent lists the events that it has received, regardless of the requested datacenter.
    assert!(!has_it(from, agent, &format!("&dc={remote}")).unwrap(), "it was sent locally as well");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn two_datacenters_reach_each_other() {
    let federation = start(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)]);
    register_marker_service(&federation);
    for (local, remote) in [(0, 1), (1, 0)] {
        let from = federation.dc(local);
        for agent in from.servers().chain(from.clients()) {
            let to = federation.dc(remote);
            let nearest_first = json!([from.datacenter(), to.datacenter()]);
            eventually("both datacenters are listed, the local one first", LIMIT, || {
                Ok(from.get(agent, "/v1/catalog/datacenters")?.json()? == nearest_first)
            })
            .unwrap();
            eventually("the remote datacenter responds", LIMIT, || Ok(query_succeeds(from, agent, to, ""))).unwrap();
            assert_events_are_forwarded(from, agent, to);
        }
        eventually("all four servers are listed", LIMIT, || {
            let members = from.get(0, "/v1/agent/members?wan=1")?.json()?;
            Ok(members.as_array().is_some_and(|members| members.len() == 4))
        })
        .unwrap();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn dial_only_datacenter_is_queried_over_a_reverse_tunnel() {
    if Program::under_test().is_consul() {
        return skip("Consul needs every server to reach every other one");
    }
    let federation = start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)]);
    register_marker_service(&federation);
    federation.set(1, LinkCondition::Refused).unwrap();
    federation.lose_connections().unwrap();
    let outside = federation.dc(0);
    let behind = federation.dc(1);
    assert!(!query_succeeds(outside, 0, behind, ""), "the way in is closed");
    eventually("the way out carries requests in", LIMIT, || Ok(query_succeeds(outside, 0, behind, ""))).unwrap();
    eventually("requests go out as before", LIMIT, || Ok(query_succeeds(behind, 0, outside, ""))).unwrap();
    let write = Request::new("PUT", "/v1/kv/from-outside?dc=dc2").body("x");
    assert_eq!(outside.send_until_ok(0, &write).unwrap().text().trim(), "true");
}
