//! A deterministic, single-threaded simulation of a federation. Its gateways run this whole crate: the links, the
//! forwarder, the gateway and the mirror.
//!
//! `random_run` injects faults into up to ten datacenters: one-way and two-way partitions, isolated datacenters,
//! connections that break with requests in flight, restarts, slow or leaderless datacenters, and a cluster with a
//! duplicate name. Clients read and write throughout, and every response is checked against the true state. Finally all
//! faults are healed and the federation must converge. `scenarios` has the cases that chance does not produce, and
//! `traffic` measures idle traffic.
//!
//! `TRIBUNE_SIM_SEEDS=1000 .ci/suite simulations` runs that many seeds, and extends
//! the long partition to a week. `TRIBUNE_SIM_SEED=17` runs one seed and prints its trace. `TRIBUNE_SIM_FIRST` is the
//! first seed.
//!
//! The seed determines every event and its timing. Time is Tokio's paused clock, which advances when all tasks are
//! idle. The seed does not determine the order in which tasks run within one instant, so the network and the
//! datacenters derive their randomness from the time (see `seeded_random`), and [`the_same_seed_gives_the_same_trace`]
//! verifies that nothing else depends on that order. TLS, HTTP/2, reverse tunnels and real sockets are not simulated
//! (see the tests of `tribune-net` and `sockets.rs`), nor are the internals of a datacenter, whose state is a list of
//! versions.

mod chaos;
mod client;
mod decisions;
mod gateway;
mod kill_switch;
mod mirror_reader;
pub(crate) mod network;
mod oracle;
mod random_run;
mod restrictions;
mod round_trips;
mod scenarios;
mod seeded_random;
mod site;
mod traffic;
mod world;

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use random_run::CHAOS;
use world::Outcome;

/// Seeds of a usual test run.
const SEEDS: u64 = 4;
/// Duration of the fault injection when only traces are compared.
const SHORT: Duration = Duration::from_secs(15);

/// Timeout for one seed on a busy machine. A longer run is a livelock.
const SEED_TIMEOUT: Duration = Duration::from_secs(600);

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs seeds concurrently and returns their outcomes in order.
fn run_all(seeds: impl Iterator<Item = u64>, chaos: Duration, mut done: impl FnMut(u64, Outcome)) {
    let at_once = thread::available_parallelism().map_or(2, usize::from);
    let mut running = std::collections::VecDeque::new();
    let mut seeds = seeds.fuse();
    loop {
        while running.len() < at_once {
            let Some(seed) = seeds.next() else { break };
            let (outcome, ended) = mpsc::channel();
            let thread = thread::spawn(move || outcome.send(random_run::run(seed, chaos, false)));
            running.push_back((seed, ended, thread));
        }

        let Some((seed, ended, thread)) = running.pop_front() else { return };
        match ended.recv_timeout(SEED_TIMEOUT) {
            Ok(outcome) => done(seed, outcome),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                panic!("seed {seed} does not end; repeat it with TRIBUNE_SIM_SEED={seed}")
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                let panicked = thread.join().is_err();
                panic!("seed {seed} ended early (by a panic: {panicked}); repeat it with TRIBUNE_SIM_SEED={seed}");
            }
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn invariants_hold_under_random_faults() {
    if let Some(seed) = number("TRIBUNE_SIM_SEED") {
        let outcome = random_run::run(seed, CHAOS, true);
        println!("seed {seed} trace {}: {}", outcome.trace, outcome.summary);
        assert_eq!(outcome.broken, None);
        return;
    }
    let first = number("TRIBUNE_SIM_FIRST").unwrap_or(1);
    let count = number("TRIBUNE_SIM_SEEDS").unwrap_or(SEEDS);
    run_all(first..first + count, CHAOS, |seed, outcome| {
        println!("seed {seed} trace {}: {}", outcome.trace, outcome.summary);
        if let Some(broken) = outcome.broken {
            panic!("{broken}; seed {seed}, repeat it with TRIBUNE_SIM_SEED={seed}");
        }
    });
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let mut traces = Vec::new();
    run_all([1, 1].into_iter(), SHORT, |_, outcome| {
        assert_eq!(outcome.broken, None);
        traces.push(outcome.trace);
    });
    assert_eq!(traces[0], traces[1]);
}
