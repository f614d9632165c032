//! Requests and blocking queries at a client agent when servers lose packets or their leader.

use std::net::SocketAddr;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, Member, Network, Request, Response, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;
use crate::gate::outages::assert_no_request_fails;

const SERVERS: [usize; 3] = [0, 1, 2];
const CLIENT: usize = 3;
/// The only server of the second datacenter.
const REMOTE: usize = 4;
/// Shorter than the 30 s after which a background refresh starts over anyway.
const MOVE_LIMIT: Duration = Duration::from_secs(20);

fn first_datacenter(network: &Network) -> Member {
    Member { hosts: network.hosts()[..=CLIENT].to_vec(), ..Member::new("dc1", SERVERS.len(), 1) }
}

/// Sends a blocking query that outlasts the test unless something ends it.
fn block(agent: SocketAddr, target: String) -> JoinHandle<(String, Response)> {
    thread::spawn(move || {
        let response = Request::new("GET", &format!("{target}&wait=5m")).send(agent);
        let response = response.unwrap_or_else(|error| panic!("{target}: {error:#}"));
        (target, response)
    })
}

fn wait_until_blocked(cluster: &TestCluster, server: usize, count: u32) {
    eventually(&format!("{count} queries are blocked"), LIMIT, || {
        let metrics = cluster.node(server).json("/v1/agent/metrics")?;
        let is_blocking = |name: &str| name.ends_with("rpc.queries_blocking");
        let mut gauges = metrics["Gauges"].as_array().into_iter().flatten();
        let blocking = gauges.find(|gauge| gauge["Name"].as_str().is_some_and(is_blocking));
        Ok(blocking.and_then(|gauge| gauge["Value"].as_f64()) >= Some(count.into()))
    })
    .unwrap();
}

fn register(cluster: &TestCluster, server: usize, node: &str) {
    let body = json!({"Node": node, "Address": "10.9.9.9", "Service": {"Service": "web", "Port": 80}});
    cluster.send_until_ok(server, &Request::new("PUT", "/v1/catalog/register").body(body.to_string())).unwrap();
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn no_request_fails_while_all_packets_to_the_servers_are_lost() {
    let network = Network::create(CLIENT + 1).unwrap();
    let federation = start_secured(vec![first_datacenter(&network)], &json!({"raft_multiplier": 7}));
    assert_no_request_fails(federation.dc(0), || {
        network.part(&[CLIENT], &SERVERS).unwrap();
        thread::sleep(Duration::from_millis(1500));
        network.heal().unwrap();
    });
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn blocking_queries_move_off_a_leaderless_server() {
    let network = Network::create(REMOTE + 1).unwrap();
    let remote = Member { hosts: vec![network.hosts()[REMOTE].clone()], ..Member::new("dc2", 1, 0) };
    let federation = start_secured(vec![first_datacenter(&network), remote], &json!({"raft_multiplier": 2}));
    let cluster = federation.dc(0);
    let (leader, followers) = cluster.roles().unwrap();
    let isolated = followers[0];
    let majority = [leader, followers[1]];
    register(cluster, leader, "old");
    // If the cut interrupted the copy, dc2 would forward its stale read instead of waiting there.
    eventually("dc2 has a copy of the service", LIMIT, || {
        let response = Request::new("GET", "/v1/health/service/web?dc=dc1&cached").send(federation.dc(1).http(0))?;
        Ok(response.text().contains("\"old\""))
    })
    .unwrap();

    // Every wait starts at the server that is about to be isolated, because no other one can be reached.
    network.part(&[CLIENT, REMOTE], &majority).unwrap();
    let web = "/v1/health/service/web";
    let read = |agent, query: &str| cluster.send_until_ok(agent, &Request::new("GET", &format!("{web}?{query}")));
    let index = read(CLIENT, "consistent").unwrap().header("x-consul-index").unwrap().to_owned();
    federation.dc(1).send_until_ok(0, &Request::new("GET", &format!("{web}?dc=dc1"))).unwrap();

    let dns = DnsProbe::new(cluster.node(CLIENT).dns());
    let instances_in_dns = || dns.query("web.service.consul.", RecordType::SRV).unwrap().answers.len();
    eventually("DNS has the instance", LIMIT, || Ok(instances_in_dns() == 1)).unwrap();
    read(CLIENT, "cached").unwrap();
    let cursor = cluster.node(isolated).json("/v1/tribune/history?reverse").unwrap()["Cursor"].clone();
    let history = format!("/v1/tribune/history?service=web&after={}", cursor.as_str().unwrap());
    let waits = ["", "&consistent"].map(|mode| format!("{web}?index={index}{mode}"));
    let waits = || waits.iter().cloned().chain([history.clone()]);
    let direct: Vec<_> = waits().map(|target| block(cluster.http(isolated), target)).collect();
    let forwarded = waits().chain([format!("{web}?index={index}&stale")]).flat_map(|target| {
        [block(federation.dc(1).http(0), format!("{target}&dc=dc1")), block(cluster.http(CLIENT), target)]
    });
    let forwarded: Vec<_> = forwarded.collect();
    // Three direct waits, seven forwarded ones, and the refresh of the cached response. The stale read of dc2 waits
    // at its own copy.
    wait_until_blocked(cluster, isolated, 11);
    wait_until_blocked(federation.dc(1), 0, 1);

    network.part(&[isolated], &majority).unwrap();
    for (from, to) in [CLIENT, REMOTE].into_iter().flat_map(|agent| majority.map(|server| (agent, server))) {
        network.lose(from, to, 0).unwrap();
        network.lose(to, from, 0).unwrap();
    }

    register(cluster, leader, "new");
    let has_new = |response: &Response| response.status == 200 && response.text().contains("\"new\"");
    eventually("DNS and the cache have the new instance", MOVE_LIMIT, || {
        Ok(instances_in_dns() == 2 && has_new(&read(CLIENT, "cached")?))
    })
    .unwrap();
    for (target, response) in direct.into_iter().map(|wait| wait.join().unwrap()) {
        assert_eq!((response.status, response.text().as_str()), (500, "No cluster leader"), "{target}");
    }
    for (target, response) in forwarded.into_iter().map(|wait| wait.join().unwrap()) {
        assert!(has_new(&response), "{target}: {} {}", response.status, response.text());
    }
    for _ in 0..20 {
        assert!(has_new(&read(CLIENT, "stale").unwrap()), "a stale read went to the isolated server");
    }
}
