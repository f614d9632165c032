//! Servers that a federation must reject.

use std::collections::BTreeSet;

use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Program, Request, eventually, skip};

use crate::LIMIT;
use crate::fixtures::federation::{query_succeeds, register_marker_service};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_certificate_of_another_authority_is_refused() {
    let mut one = Federation::start(vec![Member::new("dc1", 1, 0)]).unwrap();
    let mut other = Federation::start(vec![Member::new("dc2", 1, 0)]).unwrap();
    for federation in [&one, &other] {
        register_marker_service(federation);
    }

    let join = format!("/v1/agent/join/{}?wan=1", other.join_address(0));
    // Consul's gossip has no certificates and lets such a server join; its requests are refused all the same.
    let joined = Request::new("PUT", &join).send(one.dc(0).http(0)).unwrap();
    assert!(Program::under_test().is_consul() || joined.status != 200, "an untrusted server has joined");
    for (from, to) in [(&one, &other), (&other, &one)] {
        for _ in 0..10 {
            assert!(!query_succeeds(from.dc(0), 0, to.dc(0), ""), "an untrusted server's request was served");
        }
    }

    // The trusted side is unaffected.
    for federation in [&mut one, &mut other] {
        federation.dc_mut(0).wait_formed().unwrap();
        federation.dc(0).write("after", "fine").unwrap();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn two_datacenters_with_one_name_are_refused() {
    if Program::under_test().is_consul() {
        return skip("Consul mixes them up");
    }
    let same_name = Member { label: "same-name".to_owned(), ..Member::new("dc1", 1, 0) };
    let members = vec![Member::new("dc1", 1, 0), same_name];
    let mut federation = Federation::launch(FederationSettings::linked(members)).unwrap();
    for number in 0..2 {
        federation.dc_mut(number).wait_formed().unwrap();
    }
    for cluster in federation.dcs() {
        eventually("the server logs why it cannot join", LIMIT, || {
            Ok(cluster.node(0).log().contains("two datacenters are called 'dc1'"))
        })
        .map_err(|error| error.context(about_wan(&cluster.node(0).log())))
        .unwrap();
    }

    // Both have met the other one by now.
    for cluster in federation.dcs() {
        let members = cluster.node(0).json("/v1/agent/members?wan=1").unwrap();
        assert_eq!(members.as_array().unwrap().len(), 1, "{members}");
        let nodes = cluster.node(0).json("/v1/catalog/nodes").unwrap();
        assert_eq!(nodes.as_array().unwrap().len(), 1, "{nodes}");
    }
}

/// The lines of a log about other datacenters, each text once.
fn about_wan(log: &str) -> String {
    let texts = log.lines().filter(|line| line.to_lowercase().contains("wan"));
    // Skip the timestamp.
    let texts: BTreeSet<_> = texts.filter_map(|line| line.split_once(' ').map(|(_, text)| text)).collect();
    texts.into_iter().collect::<Vec<_>>().join("\n")
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_server_of_another_datacenter_does_not_join_the_lan() {
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)];
    let federation = Federation::start(members).unwrap();
    let location = federation.dc(1).location(0);
    let join = format!("/v1/agent/join/{}:{}", location.host.address, location.ports.serf_lan);
    let response = Request::new("PUT", &join).send(federation.dc(0).http(0)).unwrap();
    assert_eq!(response.status, 500, "{}", response.text());
    for number in 0..2 {
        let cluster = federation.dc(number);
        assert_eq!(cluster.alive_members(0).unwrap(), [cluster.name(0)]);
        cluster.node(0).put("/v1/kv/after", &json!("fine")).unwrap();
    }
}
