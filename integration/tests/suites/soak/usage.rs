//! The memory, descriptors and disk space that agents use, as the kernel reports them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use tribune_integration::SetOnDrop;
use tribune_integration::machine::Machine;
use tribune_integration::step::step;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const RESOURCES: [&str; 3] = ["memory in MiB", "open descriptors", "disk in MiB"];
/// Usage has leveled off if it exceeds the earlier one by at most a tenth plus this many units.
const TOLERANCE: u64 = 8;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// One reading of each of the [`RESOURCES`].
type Usage = [u64; 3];

/// The usage of some agents in each round.
pub(super) struct UsageMonitor(Vec<MonitoredAgent>);

struct MonitoredAgent {
    name: String,
    pid: u32,
    data_dir: PathBuf,
    /// The readings of each round.
    rounds: Vec<Vec<Usage>>,
}

impl UsageMonitor {
    /// Monitors agents, which must keep running.
    pub(super) fn new<'a>(machines: impl Iterator<Item = &'a Machine>) -> Self {
        let agents = machines.map(|machine| MonitoredAgent {
            name: machine.name.clone(),
            pid: machine.pid(),
            data_dir: machine.path("data"),
            rounds: Vec::new(),
        });
        Self(agents.collect())
    }

    /// Records the usage during a round, and prints its medians.
    pub(super) fn record_round(&mut self, round: impl FnOnce()) {
        self.0.iter_mut().for_each(|agent| agent.rounds.push(Vec::new()));
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Ordering::Acquire) {
                    self.0.iter_mut().for_each(MonitoredAgent::sample);
                    thread::sleep(SAMPLE_INTERVAL);
                }
            });
            round();
        });

        for agent in &self.0 {
            let round = agent.rounds.len();
            let [memory, descriptors, disk] = median(&agent.rounds[round - 1..]);
            println!(
                "round {round:>2}  {:<14}{memory:>6} MiB{descriptors:>5} descriptors{disk:>6} MiB on disk",
                agent.name
            );
        }
    }

    /// Compares the last third of the rounds with the third before it. The first third fills the caches.
    pub(super) fn assert_leveled_off(&self) {
        let mut growing = Vec::new();
        for agent in &self.0 {
            let thirds: Vec<_> = agent.rounds.chunks(agent.rounds.len() / 3).map(median).collect();
            for (number, resource) in RESOURCES.iter().enumerate() {
                let [first, middle, last] = [0, 1, 2].map(|third| thirds[third][number]);
                let line = format!("{resource} of {} = {first}, {middle}, {last}", agent.name);
                println!("figure: {line}");
                growing.extend((last > middle + middle / 10 + TOLERANCE).then_some(line));
            }
        }
        assert!(growing.is_empty(), "still growing: {growing:#?}");
    }
}

impl MonitoredAgent {
    fn sample(&mut self) {
        let usage = step(&format!("{} is running", self.name), || self.read());
        self.rounds.last_mut().unwrap().push(usage);
    }

    fn read(&self) -> Result<Usage> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid))?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no resident memory")?;
        let resident_kib: u64 = resident.trim_end_matches("kB").trim().parse()?;
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.pid))?.count() as u64;
        Ok([resident_kib >> 10, descriptors, allocated_bytes(&self.data_dir) >> 20])
    }
}

/// Returns the median of each resource. Peaks depend on whether a snapshot happens to coincide with a full cache.
fn median(rounds: &[Vec<Usage>]) -> Usage {
    std::array::from_fn(|number| {
        let mut readings: Vec<_> = rounds.iter().flatten().map(|usage| usage[number]).collect();
        readings.sort_unstable();
        readings[readings.len() / 2]
    })
}

/// Omits the files that the agent deletes meanwhile.
fn allocated_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| allocated_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.blocks() * BLOCK_BYTES),
    }
}
