//! Large requests and responses between datacenters, on a link with 1 Mbit/s and a round trip of 400 ms.

use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tribune_integration::{Federation, FederationSettings, Member, Request, eventually};

const LIMIT: Duration = Duration::from_secs(120);
const NODES: &str = "/v1/catalog/nodes?dc=dc2";
const ADDED_NODES: usize = 70;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn large_transfers_through_a_client_agent_complete_on_a_slow_link() {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)];
    let federation = Federation::start_with(FederationSettings::linked(members)).unwrap();
    federation.dc(0).send_until_ok(3, &Request::new("GET", NODES)).unwrap();
    let meta: Map<String, Value> = (0..56).map(|key| (format!("k{key}"), json!("v".repeat(500)))).collect();
    for number in 0..ADDED_NODES {
        let node = json!({"Node": format!("added-{number}"), "Address": "10.0.0.1", "NodeMeta": meta});
        federation.dc(1).node(0).put("/v1/catalog/register", &node).unwrap();
    }
    federation.delay(Duration::from_millis(400)).unwrap();
    federation.limit_rate(125_000).unwrap();

    let send = |request: Request| {
        let started = Instant::now();
        let response = request.send_within(federation.dc(0).http(3), LIMIT).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        println!("{} bytes after {:?}", response.text().len(), started.elapsed());
        response.json().unwrap()
    };
    let count_nodes = |target: &str| send(Request::new("GET", target)).as_array().unwrap().len();
    assert_eq!(count_nodes(NODES), 1 + ADDED_NODES);
    // The cache serves this read, and may still be receiving the last nodes over the slow link.
    eventually("the cache has all nodes", LIMIT, || Ok(count_nodes(&format!("{NODES}&stale")) == 1 + ADDED_NODES))
        .unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| assert_eq!(send(Request::new("PUT", "/v1/kv/large?dc=dc2").body(vec![7; 500_000])), true));
        }
    });
}
