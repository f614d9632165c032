//! The loss of an availability zone: its instances leave DNS.

use std::time::{Duration, Instant};

use serde_json::json;
use tribune_integration::{Member, Network, eventually};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;
use crate::gate::dead_instances::{nodes_in_dns, register};

/// The time within which the instances of a lost zone must leave DNS.
const REMOVAL_LIMIT: Duration = Duration::from_secs(15);

/// Cuts off the leader and two client agents. `web` runs on every node, `local` only in the lost zone.
fn lose_the_leaders_zone(clients: usize) {
    let count = 3 + clients;
    let network = Network::create(count).unwrap();
    let member = Member { hosts: network.hosts().to_vec(), ..Member::new("dc1", 3, clients) };
    let federation = start_secured(vec![member], &json!({"raft_multiplier": 2}));
    let cluster = federation.dc(0);
    let lost = [cluster.wait_leader().unwrap(), 3, 4];
    let survivors: Vec<usize> = (0..count).filter(|node| !lost.contains(node)).collect();
    (0..count).for_each(|node| register(cluster, node, "web"));
    lost.iter().for_each(|node| register(cluster, *node, "local"));
    let in_dns = |service| nodes_in_dns(cluster, count - 1, service);
    eventually("all instances are in DNS", LIMIT, || Ok(in_dns("web").len() == count && in_dns("local").len() == 3))
        .unwrap();

    network.part(&lost, &survivors).unwrap();
    let started = Instant::now();
    eventually("the zone leaves DNS", REMOVAL_LIMIT, || Ok(in_dns("web") == survivors && in_dns("local").is_empty()))
        .map_err(|error| error.context(cluster.log_tails()))
        .unwrap();
    println!("3 of {count} members left DNS after {:.1} s", started.elapsed().as_secs_f64());
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn one_zone_of_three_leaves_dns() {
    lose_the_leaders_zone(6);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn half_of_the_members_leave_dns() {
    lose_the_leaders_zone(3);
}
