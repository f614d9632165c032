//! Partial network partitions: a single broken link, a chain, one-way loss, flapping, and a two-server side. Each
//! server runs in its own network namespace.

mod client_agent;
pub(crate) mod provisional;
mod zones;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, Network, Program, Request, TestCluster, eventually, long_election_timeout};

use crate::LIMIT;

/// Longer than servers wait for a leader before they reject a request (7 s).
const REFUSAL_LIMIT: Duration = Duration::from_secs(20);
/// Writes that a healthy majority must take in a row.
const WRITES: u32 = 20;
/// How long a server is partitioned: many election timeouts, during which it tries to get elected.
const PARTITION_TIME: Duration = Duration::from_secs(15);
/// Maximum number of attempts for a leader to keep its leadership.
const ROUNDS: usize = 5;
const FLAPS: u32 = 10;
const FLAP: Duration = Duration::from_secs(1);

/// So many servers, each on a machine of its own. The servers end before the network does.
fn start(servers: usize) -> (TestCluster, Network) {
    start_with(servers, json!({}))
}

fn start_with(servers: usize, configuration: Value) -> (TestCluster, Network) {
    let network = Network::create(servers).unwrap();
    let hosts = network.hosts().to_vec();
    let settings = ClusterSettings { servers, hosts, configuration, ..ClusterSettings::default() };
    (TestCluster::start_with(settings).unwrap(), network)
}

/// Writes at a server until that is acknowledged.
fn write_at(cluster: &TestCluster, server: usize, key: &str) {
    let put = Request::new("PUT", &format!("/v1/kv/{key}")).body("written");
    eventually(&format!("server {server} takes a write"), LIMIT, || {
        Ok(put.acknowledged(cluster.http(server), REFUSAL_LIMIT))
    })
    .map_err(|error| error.context(cluster.log_tails()))
    .unwrap();
}

/// Waits until a server has applied a write.
fn wait_for(cluster: &TestCluster, server: usize, key: &str, value: &str) {
    eventually(&format!("server {server} has {key}"), LIMIT, || {
        Ok(cluster.get(server, &format!("/v1/kv/{key}?stale&raw"))?.text() == value)
    })
    .map_err(|error| error.context(cluster.log_tails()))
    .unwrap();
}

/// The leader that a server names, if any.
fn named(cluster: &TestCluster, server: usize) -> Option<usize> {
    let response = cluster.get(server, "/v1/status/leader?stale").ok()?.text();
    cluster.servers().find(|leader| response.contains(&cluster.peer_address(*leader)))
}

/// Returns whether a leader survives a fault without an election at least once. A stalled machine occasionally causes
/// an election, but a bug always does.
fn stays(cluster: &TestCluster, mut through: impl FnMut(usize, &[usize])) -> bool {
    (0..ROUNDS).any(|_| {
        let (leader, followers) = cluster.roles().unwrap();
        let before = cluster.term(leader).unwrap();
        through(leader, &followers);
        cluster.wait_leader().unwrap() == leader && cluster.term(leader).unwrap() == before
    })
}

/// Writes to a server while another is partitioned. Returns the last key.
fn write_meanwhile(cluster: &TestCluster, server: usize) -> String {
    let started = Instant::now();
    let mut key = String::new();
    while started.elapsed() < PARTITION_TIME {
        key = format!("meanwhile-{}", started.elapsed().as_nanos());
        write_at(cluster, server, &key);
    }
    key
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn three_servers_stay_available_with_one_link_cut() {
    let (cluster, network) = start_with(3, long_election_timeout());
    // Between the followers it changes nothing: the leader reaches both.
    let stayed = stays(&cluster, |leader, followers| {
        network.cut(followers[0], followers[1]).unwrap();
        for number in 0..WRITES {
            write_at(&cluster, leader, &format!("followers-{number}"));
        }
        network.heal().unwrap();
    });
    assert!(stayed, "a healthy leader was replaced each time");

    // Between the leader and a follower: it reaches a majority, which takes writes, and stays.
    let stayed = stays(&cluster, |leader, followers| {
        network.cut(leader, followers[0]).unwrap();
        write_meanwhile(&cluster, followers[1]);
        network.heal().unwrap();
    });
    // Consul has no pre-vote in this version: the one cut off unseats leaders again and again.
    assert!(stayed || Program::under_test().is_consul(), "one that was cut off unseated the leader each time");
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn five_servers_in_a_chain_elect_a_leader() {
    let (cluster, network) = start(5);
    for one in 0..5 {
        for other in one + 2..5 {
            network.cut(one, other).unwrap();
        }
    }
    for number in 0..WRITES {
        write_at(&cluster, 2, &format!("chain-{number}"));
    }

    let mut leader = None;
    eventually("the middle server has a leader", LIMIT, || {
        leader = named(&cluster, 2);
        Ok(leader.is_some())
    })
    .unwrap();

    // Only those with two neighbours can reach three.
    assert!(leader.is_some_and(|leader| (1..=3).contains(&leader)), "server {leader:?} of the chain leads");
    network.heal().unwrap();
    eventually("one leader that all agree on", LIMIT, || Ok(cluster.leader().is_ok())).unwrap();
    write_at(&cluster, 0, "healed");
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn rejoining_follower_does_not_disrupt_the_leader() {
    let (cluster, network) = start_with(3, long_election_timeout());
    let stayed = stays(&cluster, |leader, followers| {
        let isolated = followers[0];
        network.part(&[isolated], &[leader, followers[1]]).unwrap();
        let last = write_meanwhile(&cluster, leader);
        network.heal().unwrap();
        wait_for(&cluster, isolated, &last, "written");
    });
    assert!(stayed || Program::under_test().is_consul(), "there was an election for nothing each time");
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn minority_leader_acknowledges_no_writes_and_serves_no_stale_data() {
    let (cluster, network) = start(5);
    cluster.write("sides", "old").unwrap();
    cluster.servers().for_each(|server| wait_for(&cluster, server, "sides", "old"));
    let (leader, followers) = cluster.roles().unwrap();
    let minority = vec![leader, followers[0]];
    let majority = followers[1..].to_vec();
    network.part(&minority, &majority).unwrap();

    let put = Request::new("PUT", "/v1/kv/sides").body("new");
    eventually("the larger side takes writes", LIMIT, || {
        Ok(majority.iter().any(|server| put.acknowledged(cluster.http(*server), REFUSAL_LIMIT)))
    })
    .unwrap();
    for server in &minority {
        let lost = Request::new("PUT", "/v1/kv/lost").body("lost");
        let response = lost.send_within(cluster.http(*server), REFUSAL_LIMIT).unwrap();
        assert_eq!(response.status, 500, "server {server} of the smaller side: {}", response.text());
        for mode in ["raw", "raw&consistent"] {
            let read = Request::new("GET", &format!("/v1/kv/sides?{mode}"));
            let response = read.send_within(cluster.http(*server), REFUSAL_LIMIT).unwrap();
            assert_ne!(response.status, 200, "{mode} at server {server}: {}", response.text());
        }
        let stale = cluster.get(*server, "/v1/kv/sides?raw&stale").unwrap();
        assert_eq!((stale.status, stale.text().as_str()), (200, "old"));
    }

    network.heal().unwrap();
    cluster.wait_leader().unwrap();
    for server in &minority {
        let read = || Ok(cluster.get(*server, "/v1/kv/sides?raw")?.text() == "new");
        eventually("the smaller side has the new value", LIMIT, read).unwrap();
    }
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn leader_behind_a_one_way_partition_is_replaced() {
    let (cluster, network) = start(3);
    for deaf in [false, true] {
        let (leader, others) = cluster.roles().unwrap();
        for other in &others {
            let (from, to) = if deaf { (*other, leader) } else { (leader, *other) };
            network.cut_one_way(from, to).unwrap();
        }
        eventually("the others agree on another leader", LIMIT, || {
            let named: Vec<_> = others.iter().map(|server| named(&cluster, *server)).collect();
            Ok(named[0] == named[1] && named[0].is_some_and(|named| named != leader))
        })
        .map_err(|error| error.context(format!("deaf: {deaf}\n{}", cluster.log_tails())))
        .unwrap();
        write_at(&cluster, others[0], &format!("one-way-{deaf}"));
        network.heal().unwrap();
        eventually("one leader that all agree on", LIMIT, || Ok(cluster.leader().is_ok())).unwrap();
    }
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn writes_continue_while_a_link_flaps() {
    let (cluster, network) = start(3);
    let (leader, followers) = cluster.roles().unwrap();
    for flap in 0..FLAPS {
        let started = Instant::now();
        if flap % 2 == 0 {
            network.cut(leader, followers[0]).unwrap();
        } else {
            network.heal().unwrap();
        }
        let mut writes = 0;
        while started.elapsed() < FLAP {
            write_at(&cluster, followers[1], &format!("flap-{flap}-{writes}"));
            writes += 1;
        }
    }
    network.heal().unwrap();
    eventually("one leader that all agree on", LIMIT, || Ok(cluster.leader().is_ok())).unwrap();
}
