//! The run for one seed: four to ten datacenters with clients and random faults, and the convergence after all are
//! healed.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::sim::chaos;
use crate::sim::client::Client;
use crate::sim::site::Site;
use crate::sim::world::{Outcome, World, simulate};

/// Duration of the fault injection, in simulated time.
pub(crate) const CHAOS: Duration = Duration::from_secs(60);
/// Number of clients per datacenter.
const CLIENTS: usize = 2;
/// Timeout for clients to stop, which covers the longest request.
const CLIENTS_END: Duration = Duration::from_secs(120);
/// Maximum age of cached services. Lower than the default, so that a run is long enough to reach it.
const STALE_MAX: Duration = Duration::from_secs(40);

/// Runs a seed, with so much time for everything to go wrong.
pub(crate) fn run(seed: u64, chaos: Duration, is_verbose: bool) -> Outcome {
    simulate(seed, is_verbose, build, async |world| live(world, chaos).await)
}

/// Returns the number of datacenters. One more cluster uses the name of one of them. The cost of a run is quadratic in
/// this number, so it is smallest for the first seeds.
pub(crate) fn datacenters(world: &World) -> usize {
    4 + (world.seed.wrapping_sub(1) % 7) as usize
}

fn build(world: &mut World) {
    let mut rng = StdRng::seed_from_u64(world.seed ^ 0x9a7e);
    // Half of the seeds follow every datacenter from the start, as servers do by default.
    let replicates_trusted = world.seed & 1 == 0;
    for name in (0..datacenters(world)).chain([rng.random_range(0..datacenters(world))]) {
        // Each cluster joins through any gateway of an earlier one.
        let known = world.plans.get(rng.random_range(0..world.plans.len().max(1))).map(|plan| plan.address);
        for plan in world.add(name, rng.random_range(1..=2)) {
            plan.others = known.into_iter().collect();
            plan.max_stale = STALE_MAX;
            plan.replicates_trusted = replicates_trusted;
        }
    }
}

async fn live(world: &Arc<World>, chaos: Duration) {
    let mut rng = StdRng::seed_from_u64(world.seed ^ 0xc1a5);
    let members: Vec<usize> = (0..datacenters(world)).collect();
    world.federate(&members).await;
    world.start_sites(&[datacenters(world)]);

    let mut changes = JoinSet::new();
    let mut clients = JoinSet::new();
    for site in &world.sites {
        changes.spawn(change(site.clone(), world.seed));
    }

    for client in 0..datacenters(world) * CLIENTS {
        clients.spawn(Client::new(world.clone(), client as u64, client % datacenters(world)).run());
    }
    chaos::inject_faults(world, &mut rng, Instant::now() + chaos).await;
    world.oracle.note("the chaos ends");
    chaos::repair(world);
    world.recover(&members).await;
    world.stop_clients();

    let ended = timeout(CLIENTS_END, clients.join_all()).await;
    world.oracle.expect(ended.is_ok(), || "a client waits for ever".to_owned());
    changes.shutdown().await;
}

/// Things change in every datacenter, with pauses.
async fn change(site: Arc<Site>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ (site.number as u64) << 40);
    loop {
        sleep(Duration::from_millis(rng.random_range(100..8_000))).await;
        site.change();
    }
}
