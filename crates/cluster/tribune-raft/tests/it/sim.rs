//! A deterministic, single-threaded simulation of a datacenter: random writes and reads under partitions, message delay
//! and loss, power cuts that lose unsynced data, and membership changes. Every other seed runs [`incidents`] instead:
//! restarts within a lease, suspended clocks, wiped disks and flipped bits. Each guarantee has its own checker. At the
//! end all faults are cleared and the servers must make progress, at the [`latency`] of the seed.
//!
//! `TRIBUNE_SIM_SEEDS=1000 .ci/suite simulations` runs that many seeds, each in its own
//! process; `TRIBUNE_SIM_SEED=17` runs one and prints a trace. `TRIBUNE_SIM_FIRST` is the first seed;
//! `TRIBUNE_SIM_CLIENTS=lock` runs only that type of client (`catalog`, `chain`, `lock`, `agents`, `undo`).

mod agents;
mod chain;
mod chaos;
mod incidents;
mod index_growth;
mod latency;
mod lock;
mod oracle;
mod provisional;
mod simulation;
mod undo;
mod watchers;

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tribune_raft::faults::{Fault, FaultFinder};

use incidents::Incident;

/// Seeds of a usual test run.
const SEEDS: u64 = 6;

/// Seeds within which a planted fault must be found.
const SEEDS_FOR_FAULTS: u64 = 60;

/// Returns the incident that brings a planted fault to light, if it needs one.
fn incident_for(fault: Fault) -> Option<Incident> {
    match fault {
        Fault::VoteAfterRestart => Some(Incident::RestartWithinLease),
        Fault::WriteDecidedByLease => Some(Incident::SuspendedClock),
        Fault::VoteWithoutLog | Fault::RefillNotVerified => Some(Incident::WipedDisk),
        Fault::RollbackAccepted => Some(Incident::FlippedBit),
        _ => None,
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the seed in `TRIBUNE_SIM_SEED`, or else seed 1. The other tests start this one as a child process.
#[test]
#[ignore = "slow; run .ci/suite simulations"]
fn one_seed() {
    let Some(seed) = number("TRIBUNE_SIM_SEED") else {
        // A seed sets the panic hook, so it needs a process of its own.
        let outcome = finish(1, start(1, None, None));
        assert!(outcome.passed, "{}", outcome.text);
        return;
    };
    let fault = std::env::var("TRIBUNE_SIM_FAULT").ok().map(|name| Fault::from_name(&name).expect("a fault's name"));
    fault.inspect(|fault| fault.plant());
    if let Ok(filter) = std::env::var("TRIBUNE_SIM_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).without_time().init();
    }
    exit_when_a_task_panics();
    let trace = simulation::run(seed, fault.and_then(incident_for));
    println!("seed {seed} trace {trace}");
}

/// Makes a panic in a server's task, such as an assertion of openraft, fail the seed. Tokio would only end that task.
///
/// Servers start outside of any task, so they can still catch the panics of redb on a damaged file.
fn exit_when_a_task_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if tokio::task::try_id().is_some() {
            std::process::exit(1);
        }
    }));
}

/// Timeout for one seed on a busy machine. A longer run is a livelock.
const SEED_TIMEOUT: Duration = Duration::from_secs(600);

fn start(seed: u64, fault: Option<Fault>, clients: Option<&str>) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "sim::one_seed", "--nocapture"]).env("TRIBUNE_SIM_SEED", seed.to_string());
    // A child's output is read only after it exits, so a backtrace would fill the pipe and block it.
    command.env("RUST_BACKTRACE", "0");
    if let Some(fault) = fault {
        command.env("TRIBUNE_SIM_FAULT", format!("{fault:?}"));
    }
    if let Some(clients) = clients {
        command.env("TRIBUNE_SIM_CLIENTS", clients);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

struct Outcome {
    seed: u64,
    passed: bool,
    in_time: bool,
    #[cfg_attr(not(tokio_unstable), expect(dead_code, reason = "compared only where it can be equal"))]
    trace: String,
    text: String,
}

fn finish(seed: u64, mut child: Child) -> Outcome {
    let deadline = Instant::now() + SEED_TIMEOUT;
    let mut in_time = true;
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            child.kill().unwrap();
            in_time = false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }

    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let prefix = format!("seed {seed} trace ");
    let trace = text.lines().find_map(|line| Some(line.split_once(&prefix)?.1.to_owned()));

    // A child that matches no test also exits successfully, but prints no trace.
    let passed = output.status.success() && trace.is_some();
    Outcome { seed, passed, in_time, trace: trace.unwrap_or_default(), text }
}

/// Runs seeds, some at once, until one fails or all are done.
fn run_all(seeds: impl Iterator<Item = u64>, fault: Option<Fault>) -> (u64, Option<Outcome>) {
    let at_once = std::thread::available_parallelism().map_or(2, usize::from);
    let mut running: std::collections::VecDeque<(u64, Child)> = Default::default();
    let mut seeds = seeds.fuse();
    let mut done = 0;
    let mut failed = None;
    loop {
        while failed.is_none() && running.len() < at_once {
            let Some(seed) = seeds.next() else { break };
            running.push_back((seed, start(seed, fault, None)));
        }
        let Some((seed, child)) = running.pop_front() else { return (done, failed) };
        let outcome = finish(seed, child);
        done += 1;
        if done % 100 == 0 {
            println!("{done} seeds done");
        }
        if !outcome.passed && failed.is_none() {
            failed = Some(outcome);
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn invariants_hold_under_random_faults() {
    if number("TRIBUNE_SIM_SEED").is_some() {
        return;
    }
    let first = number("TRIBUNE_SIM_FIRST").unwrap_or(1);
    let count = number("TRIBUNE_SIM_SEEDS").unwrap_or(SEEDS);
    let (done, failed) = run_all(first..first + count, None);
    if let Some(failed) = failed {
        let _ = std::io::stderr().write_all(failed.text.as_bytes());
        panic!("seed {} failed; repeat it with TRIBUNE_SIM_SEED={}", failed.seed, failed.seed);
    }
    println!("{done} seeds held");
}

/// Needs `RUSTFLAGS="--cfg tokio_unstable"`, without which tokio's own randomness cannot be seeded.
#[cfg(tokio_unstable)]
#[test]
fn the_same_seed_gives_the_same_trace() {
    if number("TRIBUNE_SIM_SEED").is_some() {
        return;
    }
    for seed in 1..=2 {
        let one = start(seed, None, None);
        let other = start(seed, None, None);
        let one = finish(seed, one);
        let other = finish(seed, other);
        assert!(one.passed && !one.trace.is_empty(), "{}", one.text);
        assert_eq!(one.trace, other.trace, "seed {seed}");
    }
}

/// The simulation detects injected faults.
#[test]
#[ignore = "slow; run .ci/suite faults"]
fn the_simulation_finds_planted_faults() {
    if number("TRIBUNE_SIM_SEED").is_some() {
        return;
    }
    for fault in Fault::ALL.into_iter().filter(|fault| fault.found_by() == FaultFinder::Simulation) {
        // Odd seeds inject random faults, and even seeds run incidents.
        let first = if incident_for(fault).is_some() { 2 } else { 1 };
        let (done, failed) = run_all((first..).step_by(2).take(SEEDS_FOR_FAULTS as usize), Some(fault));
        let failed = failed.unwrap_or_else(|| panic!("{fault:?} was not found with {done} seeds"));
        assert!(failed.in_time, "{fault:?} makes seed {} run for ever", failed.seed);
        let found = failed.text.lines().find(|line| line.contains("BROKEN")).unwrap_or("by a panic");
        println!("{fault:?} was found with seed {}: {found}", failed.seed);
    }
}

/// Each kind of client detects faults that other kinds would otherwise find first.
#[test]
#[ignore = "slow; run .ci/run"]
fn each_client_kind_detects_planted_fault() {
    if number("TRIBUNE_SIM_SEED").is_some() {
        return;
    }
    for (clients, expected) in [("chain", "BROKEN: the chain is"), ("lock", "both hold the lock")] {
        let finds = |seed| {
            let child = start(seed, Some(Fault::AcknowledgedEarly), Some(clients));
            finish(seed, child).text.contains(expected)
        };
        assert!((1..=SEEDS_FOR_FAULTS).any(finds), "{clients}: none of {SEEDS_FOR_FAULTS} seeds reports {expected:?}");
    }
}
