//! Counts the bytes of a forwarded read on the WAN, and compares its response with the one at the source.

use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Program, Request, eventually};

use crate::LIMIT;

const INSTANCES: usize = 100;

#[test]
#[ignore = "slow; run .ci/run"]
fn a_forwarded_read_crosses_the_wan_compressed_unless_it_has_keys() {
    let federation = Federation::start(vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)]).unwrap();
    let source = federation.dc(1);
    let put = |path: &str, body: String| source.send_until_ok(0, &Request::new("PUT", path).body(body)).unwrap();
    for number in 0..INSTANCES {
        let service = json!({"ID": format!("web-{number}"), "Service": "web", "Port": 1000 + number});
        put("/v1/catalog/register", json!({"Node": "host", "Address": "10.0.0.1", "Service": service}).to_string());
    }
    put("/v1/kv/large/a", "setting = 1\n".repeat(20_000));

    let wan_bytes =
        || -> u64 { [0, 1].map(|dc| federation.traffic(dc)).iter().map(|it| it.from_target + it.to_target).sum() };
    let reads = [
        ("/v1/health/service/web?dc=dc2", true),
        // The mirror has no base for this one.
        ("/v1/catalog/node/host?dc=dc2", true),
        // The size would reveal what the values have in common.
        ("/v1/kv/large?recurse&dc=dc2", false),
    ];
    for (target, is_always_compressed) in reads {
        let plain_bytes = Request::new("GET", target).send(source.http(0)).unwrap().body.len() as u64;
        for (agent, encoding) in [(0, None), (1, None), (0, Some("identity")), (0, Some("gzip")), (1, Some("gzip"))] {
            let mut request = Request::new("GET", target);
            if let Some(encoding) = encoding {
                request = request.header("Accept-Encoding", encoding);
            }
            let expected = request.send(source.http(0)).unwrap();
            // The datacenters also talk to each other, so the quietest read counts.
            let mut least = u64::MAX;
            for _ in 0..3 {
                let before = wan_bytes();
                let response = request.send(federation.dc(0).http(agent)).unwrap();
                least = least.min(wan_bytes() - before);
                assert!(response.status == 200 && response.body == expected.body, "{target} with {encoding:?}");
                for name in ["content-length", "content-encoding", "content-type", "x-tribune-inflated-length"] {
                    assert_eq!(response.header(name), expected.header(name), "{name}");
                }
            }
            let is_expected = if is_always_compressed || encoding == Some("gzip") {
                least < plain_bytes / 4
            } else {
                least > plain_bytes
            };
            assert!(is_expected, "{target} at agent {agent} with {encoding:?}: {least} of {plain_bytes} bytes");
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_forwarded_read_does_not_transfer_a_mirrored_body() {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { program: Program::Tribune, ..FederationSettings::linked(members) };
    let federation = Federation::invite(&settings).unwrap();
    federation.wait_joined().unwrap();
    let home = federation.dc(0);
    let source = federation.dc(1);
    let token = home.management_token().unwrap();
    let request = |method, target: &str| Request::new(method, target).header("X-Consul-Token", &token);
    let register = |number: usize, port: usize| {
        // Names that look random keep the compressed response large.
        let name = format!("{:016x}", (number as u64 + 1).wrapping_pow(41).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let service = json!({"ID": name, "Service": "web", "Port": port, "Tags": [name.repeat(2), number.to_string()]});
        let check = json!({"Name": "alive", "Status": "passing", "ServiceID": name, "Output": name});
        let body =
            json!({"Node": format!("n{number}-{name}"), "Address": "10.0.0.1", "Service": service, "Check": check});
        source.send_until_ok(0, &request("PUT", "/v1/catalog/register").body(body.to_string())).unwrap();
    };
    (0..2 * INSTANCES).for_each(|number| register(number, 80));

    let targets = [
        "/v1/health/service/web?dc=dc2",
        "/v1/health/service/web?dc=dc2&consistent&passing&pretty",
        "/v1/catalog/service/web?dc=dc2",
        "/v1/catalog/nodes?dc=dc2",
        "/v1/catalog/services?dc=dc2",
    ];
    let wan_bytes =
        || -> u64 { [0, 1].map(|dc| federation.traffic(dc)).iter().map(|it| it.from_target + it.to_target).sum() };
    let mut port = 1000;
    for target in targets {
        for (agent, encoding) in [(0, "identity"), (0, "gzip"), (1, "identity"), (1, "gzip")] {
            let read = request("GET", target).header("Accept-Encoding", encoding);
            // The mirror may lack a change that has just been made, and the datacenters also talk to each other.
            let is_small = eventually("a read transfers no records", LIMIT, || {
                port += 1;
                register(port % INSTANCES, port);
                let expected = read.send(source.http(0))?;
                assert!(read.send(home.http(agent))?.body == expected.body, "{target} right after a change");

                let before = wan_bytes();
                let response = read.send(home.http(agent))?;
                let bytes = wan_bytes() - before;
                assert!(response.status == 200 && response.body == expected.body, "{target} with {encoding}");
                for name in
                    ["content-length", "content-encoding", "content-type", "x-tribune-delta", "x-tribune-digest"]
                {
                    assert_eq!(response.header(name), expected.header(name), "{name}");
                }
                Ok(bytes < 1500)
            });
            assert!(is_small.is_ok(), "{target} at agent {agent} with {encoding}");
        }
    }
}
