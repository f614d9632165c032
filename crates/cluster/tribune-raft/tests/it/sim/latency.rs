//! The latencies and timeouts of a seed, and the check that they do not cost availability.

use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tribune_raft::RaftSettings;

use crate::sim::simulation::{RECOVERY, SERVERS, Simulation, id, takes_write};

const FSYNC_MAX: Duration = Duration::from_secs(1);
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);

/// Writes in a row that a cluster without faults must accept without an election.
const STABLE_WRITES: usize = 4;

/// The speed of a seed's servers, from the bootstrap to the last check.
#[derive(Debug)]
pub(crate) struct SeedLatencies {
    pub(crate) fsyncs: [Duration; SERVERS],
    pub(crate) round_trip: Duration,
    pub(crate) multipliers: [u8; SERVERS],
    pub(crate) hold_timeout: Duration,
    /// The factor by which faults last longer, so that elections fit between them.
    pub(crate) stretch: u32,
}

impl SeedLatencies {
    /// Every third seed has slow servers with default settings. The others have fast servers with short and unequal
    /// timeouts, which get through far more writes and elections.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x510e);
        if !seed.is_multiple_of(3) {
            return Self {
                fsyncs: [Duration::ZERO; SERVERS],
                round_trip: Duration::ZERO,
                multipliers: std::array::from_fn(|_| rng.random_range(1..=2)),
                hold_timeout: Duration::from_millis(1500),
                stretch: 1,
            };
        }

        let common = rng.random_bool(0.5).then(|| up_to(&mut rng, FSYNC_MAX));
        let defaults = RaftSettings::default();
        Self {
            fsyncs: std::array::from_fn(|_| common.unwrap_or_else(|| up_to(&mut rng, FSYNC_MAX))),
            round_trip: up_to(&mut rng, ROUND_TRIP_MAX),
            multipliers: [defaults.multiplier; SERVERS],
            hold_timeout: defaults.rpc_hold_timeout,
            stretch: 4,
        }
    }
}

/// Draws a latency, with extra weight on zero and on the maximum.
fn up_to(rng: &mut StdRng, max: Duration) -> Duration {
    max.mul_f64(rng.random_range(-0.2..1.4_f64).clamp(0.0, 1.0))
}

/// Checks that a cluster that has recovered keeps its leader, and that it replaces one that crashes.
pub(crate) async fn check_liveness(simulation: &Rc<Simulation>) {
    let leader = simulation.leaders().pop().expect("BROKEN: the leader was lost without a fault");
    let replica = simulation.server(leader).unwrap();
    let before = replica.cluster();
    for _ in 0..STABLE_WRITES {
        assert!(takes_write(simulation, leader).await, "BROKEN: a write failed without a fault");
    }
    assert_eq!(replica.cluster().term, before.term, "BROKEN: an election took place without a fault");

    let is_voter = |number: &usize| before.servers.iter().any(|one| one.voter && one.server.id == id(*number));
    let others: Vec<_> = (1..=SERVERS).filter(is_voter).filter(|number| *number != leader).collect();
    let [survivor, _, ..] = others[..] else { return };
    // A server that has lost its log needs the leader to finish its recovery.
    let deadline = Instant::now() + RECOVERY;
    while !others.iter().all(|number| simulation.has_complete_log(*number)) {
        assert!(Instant::now() < deadline, "BROKEN: a voter does not recover its log");
        sleep(Duration::from_millis(100)).await;
    }

    simulation.crash(leader).await;
    let deadline = Instant::now() + RECOVERY;
    while !takes_write(simulation, survivor).await {
        assert!(Instant::now() < deadline, "BROKEN: a crashed leader is not replaced");
    }
}
