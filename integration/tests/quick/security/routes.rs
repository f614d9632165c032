//! The port between nodes serves no client, and gossip alone makes no member a server.

use std::net::SocketAddr;

use serde_json::json;
use tribune_integration::{
    CertificateAuthority, ClusterSettings, Program, Request, TestCluster, long_election_timeout, skip,
};

use crate::fixtures::node_calls::DELETE_ALL;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn clients_are_not_served_on_the_port_between_nodes() {
    if Program::under_test().is_consul() {
        return skip("its ports speak another protocol");
    }
    let mut cluster = TestCluster::start(1, 1).unwrap();
    cluster.wait_formed().unwrap();
    cluster.write("kept", "yes").unwrap();

    let location = cluster.location(0);
    let port = SocketAddr::from((location.host.address, location.ports.server));
    let host = port.to_string();
    let requests = [
        Request::new("GET", "/v1/kv/kept").header("Host", &host),
        Request::new("DELETE", "/v1/kv/kept").header("Host", &host),
        Request::new("DELETE", "/%761/kv/kept").header("Host", &host),
        // Browser requests: one with a foreign origin, and one through DNS rebinding.
        Request::new("POST", "/rpc/propose").header("Host", &host).header("Origin", "null").body(DELETE_ALL),
        Request::new("POST", "/rpc/propose").header("Host", "page.example:8300").body(DELETE_ALL),
        // A health check, which makes the agent itself request a URL chosen by the user.
        Request::new("POST", "/rpc/propose")
            .header("Host", &host)
            .header("X-Tribune-Health-Check", "1")
            .body(DELETE_ALL),
    ];
    for request in requests {
        let response = request.send(port).unwrap();
        assert_eq!(response.status, 403, "{request:?}: {}", response.text());
        assert!(response.text().contains("8500"), "{}", response.text());
    }
    assert_eq!(cluster.get(1, "/v1/kv/kept?raw").unwrap().text(), "yes");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn uncertified_gossip_member_does_not_become_a_server() {
    if Program::under_test().is_consul() {
        return skip("it trusts gossip");
    }
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let settings = ClusterSettings { servers: 1, configuration: long_election_timeout(), ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let extra = authority.server("dc1").unwrap().configuration();
    let mut cluster = TestCluster::launch(settings, locations, &[extra]).unwrap();
    cluster.wait_formed().unwrap();

    // The node has no certificate, but claims the server role in gossip.
    let other = ClusterSettings { servers: 1, label: "other".to_owned(), ..ClusterSettings::default() };
    let location = cluster.location(0);
    let join = format!("{}:{}", location.host.address, location.ports.serf_lan);
    let other_locations = other.locations().unwrap();
    let joining = json!({"bootstrap_expect": 0, "retry_join": [join]});
    let _other = TestCluster::launch(other, other_locations, &[joining]).unwrap();
    let is_member = || Ok(cluster.alive_members(0)?.len() == 2);
    tribune_integration::eventually("the other server has joined the members", crate::LIMIT, is_member).unwrap();
    let is_named = || Ok(cluster.node(0).log().contains("presents no server certificate"));
    tribune_integration::eventually("the server warns of it", crate::LIMIT, is_named).unwrap();

    let health = cluster.get(0, "/v1/health/service/consul").unwrap();
    assert_eq!(health.json().unwrap().as_array().unwrap().len(), 1, "{}", health.text());
    assert_eq!(cluster.voters().unwrap().len(), 1);
}
