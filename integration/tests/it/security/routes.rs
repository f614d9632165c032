//! Verifies that node-to-node calls are unreachable from every user-facing port, including through `?dc=`.

use std::net::SocketAddr;

use serde_json::json;
use tribune_integration::{
    CertificateAuthority, ClusterSettings, Federation, FederationSettings, Member, Program, Request, TestCluster,
    long_election_timeout, skip,
};

/// A command that deletes every key, encoded as a client agent sends it.
const DELETE_ALL: &[u8] = b"\x81\xa2Kv\x81\xaaDeleteTree\xa0";

/// Calls between nodes: of Raft, of client agents, of the federation.
const CALLS: [&str; 23] = [
    "/raft/append",
    "/raft/heartbeat",
    "/raft/vote",
    "/raft/pre-vote",
    "/raft/transfer",
    "/raft/snapshot",
    "/raft/propose",
    "/raft/read-index",
    "/raft/current-vote",
    "/raft/ask",
    "/raft/admin",
    "/raft/hashes",
    "/raft/room",
    "/rpc/bootstrap-vote",
    "/rpc/identity",
    "/rpc/keyring",
    "/rpc/ping",
    "/rpc/slice",
    "/rpc/lookup",
    "/rpc/summary",
    "/rpc/propose",
    "/rpc/link",
    "/rpc/feed",
];

/// Returns spellings of a path that a careless comparison would mistake for another path.
fn disguises(path: &str) -> [String; 5] {
    let escaped = format!("/%{:02x}{}", path.as_bytes()[1], &path[2..]);
    [path.to_owned(), escaped, format!("/{path}"), format!("/v1/..{path}"), format!("/v1/%2e%2e{path}")]
}

/// Returns the calls that get a response other than "not found".
fn served_variants(to: SocketAddr, call: &str) -> Vec<String> {
    let mut served = Vec::new();
    for path in disguises(call) {
        for query in ["", "?dc=dc1", "?dc=dc2"] {
            let request = Request::new("POST", &format!("{path}{query}"))
                .header("Content-Type", "text/plain")
                .header("x-tribune-via", "dc2")
                .body(DELETE_ALL);
            let response = request.send(to).unwrap();
            if !(300..500).contains(&response.status) {
                served.push(format!("{path}{query} at {to}: {} {:?}", response.status, response.text()));
            }
        }
    }
    served
}

#[test]
#[ignore = "slow; run .ci/run"]
fn internal_rpcs_are_unreachable_over_the_http_api() {
    if Program::under_test().is_consul() {
        return skip("its ports speak another protocol");
    }
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { linked: false, ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    for datacenter in federation.dcs() {
        datacenter.write("kept", "yes").unwrap();
    }

    let one = federation.dc(0);
    let two = federation.dc(1);
    let ports = [one.http(0), one.http(1), two.http(0)];
    let all: Vec<_> =
        ports.iter().flat_map(|port| CALLS.iter().flat_map(|call| served_variants(*port, call))).collect();
    assert!(all.is_empty(), "{}", all.join("\n"));
    for datacenter in federation.dcs() {
        assert_eq!(datacenter.get(0, "/v1/kv/kept?raw").unwrap().text(), "yes");
    }
}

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
