//! Verifies that node-to-node calls are unreachable from every user-facing port, including through `?dc=`.

use std::net::SocketAddr;

use tribune_integration::{Federation, FederationSettings, Member, Program, Request, skip};

use crate::fixtures::node_calls::DELETE_ALL;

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
