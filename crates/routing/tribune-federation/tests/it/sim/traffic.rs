//! Measures the traffic of idle servers that have cached a service of each datacenter that they are linked to.
//!
//! `cargo test --release -p tribune-federation --test it idle_traffic -- --ignored --nocapture` prints the table.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use tribune_core::federation::LinkState;

use crate::sim::mirror_reader::{MirrorRead, MirrorReader};
use crate::sim::network::{MESSAGE_OVERHEAD, Traffic};
use crate::sim::scenarios::{add_all, add_star, check};
use crate::sim::world::World;

/// Time for the round trips to be measured and reported.
const SETTLING: Duration = Duration::from_secs(70);
/// Duration of a measurement: that of the longest poll.
const MINUTES: u32 = 5;

#[test]
#[ignore = "slow; run .ci/suite simulations"]
fn idle_traffic() {
    println!("kB per server and minute, with {MESSAGE_OVERHEAD} bytes of overhead per message");
    println!("| topology | datacenters | server | sent, mean | sent, maximum | received, mean |");
    for (datacenters, sent_max) in [(5, 40.0), (20, 40.0), (50, 60.0)] {
        let build = |world: &mut World| add_all(world, &vec![1; datacenters]);
        check(build, async |world| {
            assert!(report("mesh", datacenters, "leader", &measure(world).await) <= sent_max);
        });
    }

    for datacenters in [2, 20, 50, 500] {
        let build = |world: &mut World| add_star(world, datacenters - 1, true);
        check(build, async |world| {
            let traffic = measure(world).await;
            let (hub, spokes) = traffic.split_at(world.addresses(0).len());
            report("hub-and-spoke", datacenters, "hub", hub);
            assert!(report("hub-and-spoke", datacenters, "spoke", spokes) <= 15.0);
            measure_hub_restart(world).await;
        });
    }
}

/// Returns the traffic of each gateway.
async fn measure(world: &World) -> Vec<Traffic> {
    let all: Vec<usize> = (0..world.sites.len()).collect();
    world.federate(&all).await;
    for gateway in &world.gateways(&all) {
        let reader = MirrorReader { world, gateway };
        let states = gateway.states();
        let linked = world.sites.iter().filter(|site| states.get(&site.name) == Some(&LinkState::Direct));
        let reads = join_all(linked.map(|site| reader.read(site.number))).await;
        assert!(reads.iter().all(|read| *read == MirrorRead::Current));
    }
    sleep(SETTLING).await;
    world.network.take_traffic();
    sleep(MINUTES * Duration::from_secs(60)).await;
    world.network.take_traffic().into_values().collect()
}

/// Prints what it costs to restart one of the hub's servers.
async fn measure_hub_restart(world: &World) {
    world.kill(0, false);
    world.start(0);
    sleep(Duration::from_secs(15)).await;
    let bytes: u64 = world.network.take_traffic().values().map(|traffic| traffic.sent).sum();
    println!("  the restart of a hub server costs {} kB in the whole federation", bytes / 1000);
}

/// Prints a row of the table, and returns the most that a server has sent.
fn report(topology: &str, datacenters: usize, server: &str, traffic: &[Traffic]) -> f64 {
    let rate = |bytes: u64| bytes as f64 / 1000.0 / f64::from(MINUTES);
    let mean = |bytes: fn(&Traffic) -> u64| rate(traffic.iter().map(bytes).sum()) / traffic.len() as f64;
    let sent = mean(|it| it.sent);
    let received = mean(|it| it.received);
    let limit = rate(traffic.iter().map(|it| it.sent).max().unwrap());
    println!("| {topology} | {datacenters} | {server} | {sent:.1} | {limit:.1} | {received:.1} |");
    limit
}
