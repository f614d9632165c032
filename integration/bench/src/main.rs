//! Benchmarks one server, alone or against a peer, and reports the results.
//!
//! Both servers run at the same time on loopback with the same configuration and data, each in its own data directory.
//! They alternate round by round, so that other activity on the machine affects both equally. This binary generates the
//! load; only the peer itself needs to be installed.

mod access;
mod attacks;
mod bare_proxy;
mod ceiling;
mod chart;
mod comparison;
mod dataset;
mod figure;
mod formation;
mod load;
mod machine;
mod peer_process;
mod process;
mod progress;
mod ranking;
mod record;
mod report;
mod server;
mod wire;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};

use crate::comparison::ComparisonArguments;
use crate::figure::{Baseline, Figure, FleetArguments, IdleArguments, LoadOptions, Readings};
use crate::machine::MachineInfo;
use crate::progress::Progress;
use crate::record::Records;
use crate::report::RunInfo;
use crate::server::{Program, Server};

/// Tribune's allocator, so that the bare servers and the bare proxy are not at a disadvantage.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Benchmarks Tribune, alone or against a peer, and prints medians and ratios.
#[derive(Debug, Parser)]
#[command(name = "tribune-bench", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// Binary to compare against: a name in PATH or a path, such as `consul`
    #[arg(long, global = true)]
    peer: Option<PathBuf>,
    /// Tribune binary to benchmark (default: the release binary next to this one)
    #[arg(long, global = true)]
    ours: Option<PathBuf>,
    /// Compare Tribune with ACLs and 100 rules against Tribune without ACLs
    #[arg(long, conflicts_with = "peer")]
    access_control: bool,
    /// Benchmarks to run; also available: parked, nacos (fresh server), cluster, renew, failover, install (three
    /// servers), wan (two datacenters), production (a client agent, three servers, TLS and ACLs), wan-idle (many
    /// datacenters), wan-read, wan-lossy (a line with packet loss), fleet (many client agents and watchers),
    /// backup, apply, keys (beside etcd), wide (every interface) and wan-trips (round trips between two sites)
    #[arg(long, value_delimiter = ',', default_value = "dns,http,register,kv,watch,memory,restart")]
    only: Vec<Figure>,
    /// Numbers of registered instances to measure at, in ascending order
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    sizes: Vec<usize>,
    /// Measure writes, reads, watchers and memory at up to a million instances; the peer stops at 100,000
    #[arg(long, conflicts_with_all = ["sizes", "only"])]
    scale: bool,
    /// Write an SVG chart of the registration rate with 64 clients at each size to this file
    #[arg(long)]
    chart: Option<PathBuf>,
    /// Number of rounds; Tribune and the peer alternate
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each load in seconds
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Number of rounds of the restart benchmark, which takes minutes with some peers
    #[arg(long, default_value_t = 1)]
    restart_rounds: usize,
    /// Number of times that the failover benchmark kills the leader
    #[arg(long, default_value_t = 10)]
    kills: usize,
    /// Scale factor for the election timeouts of three-server clusters, from 1 to 10 (Tribune and Consul both default
    /// to 5)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=10))]
    raft_multiplier: u8,
    /// Sizes of the keys at which the backup benchmark measures, in MB
    #[arg(long, value_delimiter = ',', default_value = "100,1000")]
    backup_megabytes: Vec<usize>,
    /// TCP congestion control on the line of wan-lossy and wan-trips, such as cubic or bbr (default: the kernel's)
    #[arg(long)]
    congestion_control: Option<String>,
    /// Numbers of blocked watchers to wake; 1000 and 10000 are supported
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    watchers: Vec<usize>,
    /// DNS queries per second while measuring latency
    #[arg(long, default_value_t = 5000)]
    dns_rate: u32,
    /// HTTP requests per second while measuring latency
    #[arg(long, default_value_t = 3000)]
    http_rate: u32,
    /// Write all raw results to this file as JSON, after each round
    #[arg(long, global = true)]
    json: Option<PathBuf>,
    #[command(flatten)]
    idle: IdleArguments,
    #[command(flatten)]
    fleet: FleetArguments,
    #[command(flatten)]
    comparison: ComparisonArguments,
}

/// The sizes and benchmarks that `--scale` selects.
const SCALE_SIZES: [usize; 5] = [1000, 10_000, 100_000, 400_000, 1_000_000];
const SCALE_FIGURES: [Figure; 7] =
    [Figure::Http, Figure::Register, Figure::Kv, Figure::Watch, Figure::Memory, Figure::Restart, Figure::Parked];
/// Above this size, a peer needs minutes to load and more memory than many machines have.
const PEER_INSTANCES_MAX: usize = 100_000;

/// Measurements other than speed.
#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Attack the leader of three servers and report the impact on other clients
    Attacks(attacks::AttackArguments),
    /// Run the proxy that the production benchmark starts
    #[command(hide = true)]
    BareProxy(bare_proxy::ProxyArguments),
}

/// A run in progress.
struct Bench {
    arguments: Arguments,
    options: LoadOptions,
    servers: Vec<Server>,
    records: Records,
    info: RunInfo,
    progress: Progress,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.command {
        Some(BenchCommand::BareProxy(proxy)) => bare_proxy::run(proxy),
        Some(BenchCommand::Attacks(_)) | None => measure(arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

// Two threads are enough to wake ten thousand watchers quickly, without starving the servers of CPU.
#[tokio::main(worker_threads = 2)]
async fn measure(mut arguments: Arguments) -> Result<()> {
    if arguments.scale {
        arguments.sizes = SCALE_SIZES.to_vec();
        arguments.only = SCALE_FIGURES.to_vec();
    }
    ensure!(arguments.sizes.is_sorted(), "--sizes must be in ascending order");
    ensure!(arguments.sizes.first().is_some_and(|size| *size >= 10), "--sizes must be at least 10");

    allow_many_files();
    let machine = MachineInfo::detect();
    let mut programs = vec![Program::new("ours", &ours(arguments.ours.as_deref())?)?];
    if let Some(peer) = &arguments.peer {
        let label = peer.file_name().unwrap_or(peer.as_os_str()).to_string_lossy();
        let label = if label == "ours" { "peer".into() } else { label };
        programs.push(Program::new(&label, &resolve_peer(peer)?)?);
    }
    if arguments.access_control {
        let all_single = arguments.only.iter().all(|figure| figure.is_single());
        ensure!(all_single, "--access-control supports only single-server benchmarks");
        let without = Program { label: "without tokens".to_owned(), ..programs[0].clone() };
        programs[0] = Program { label: "with tokens".to_owned(), access_control: true, ..without.clone() };
        programs.push(without);
    }

    let progress = Progress::start()?;
    if let Some(BenchCommand::Attacks(plan)) = &arguments.command {
        return attacks::run(plan, &programs, &progress, arguments.json.as_deref()).await;
    }

    let rounds = arguments.rounds;
    let seconds = arguments.seconds;
    let info = RunInfo { machine, programs: programs.clone(), rounds, seconds, failures: Vec::new() };
    let mut bench = Bench::new(arguments, info, progress);
    bench.run(&programs).await;
    let table = if bench.arguments.only.iter().any(|figure| figure.is_ranked()) {
        ranking::table(&bench.records, &programs[0].label)
    } else {
        report::table(&bench.info, &bench.records)
    };
    report::print(&bench.info, &table);
    bench.save()?;
    if let Some(path) = &bench.arguments.chart {
        let title = "Registrations per second with 64 clients";
        chart::write(path, &bench.info, &bench.records, figure::CATALOG_MANY, title)?;
    }
    ensure!(!bench.records.series.is_empty(), "nothing was measured");
    Ok(())
}

impl Bench {
    fn new(arguments: Arguments, info: RunInfo, progress: Progress) -> Self {
        let options = LoadOptions {
            duration: Duration::from_secs_f64(arguments.seconds),
            dns_rate: arguments.dns_rate,
            http_rate: arguments.http_rate,
            watchers: arguments.watchers.clone(),
        };
        Self { arguments, options, servers: Vec::new(), records: Records::default(), info, progress }
    }

    /// Runs the selected benchmarks. One that fails is reported, and the others still run.
    async fn run(&mut self, programs: &[Program]) {
        if let Err(error) = self.single(programs).await {
            self.fail("the remaining single-server benchmarks", &error);
        }
        // The remaining benchmarks start their own servers, and these would interfere.
        self.servers.clear();
        self.parked(programs).await;
        self.nacos(&programs[0]).await;
        self.clustered(programs).await;
        self.federated(programs).await;
        tokio::task::block_in_place(|| self.production(programs));
        self.idle(programs);
        tokio::task::block_in_place(|| self.lossy(programs));
        tokio::task::block_in_place(|| self.distant(programs));
        tokio::task::block_in_place(|| self.fleet(programs));
        tokio::task::block_in_place(|| self.backups(programs));
        tokio::task::block_in_place(|| self.directories(&programs[0]));
        tokio::task::block_in_place(|| self.keys(programs));
        tokio::task::block_in_place(|| self.wide(programs));
        tokio::task::block_in_place(|| self.wan_trips(programs));
        self.progress.end();
    }

    /// Runs the single-server benchmarks at all sizes.
    async fn single(&mut self, programs: &[Program]) -> Result<()> {
        if !self.arguments.only.iter().any(|figure| figure.is_single()) {
            return Ok(());
        }
        for program in programs {
            match Server::start(program).await {
                Ok(server) => self.servers.push(server),
                Err(error) => self.fail(&format!("one server of {}", program.label), &error),
            }
        }

        let mut baselines = Vec::new();
        for server in &self.servers {
            baselines.push(Baseline::take(server).await?);
        }

        let mut loaded = 0;
        for size in self.arguments.sizes.clone() {
            if self.arguments.scale && size > PEER_INSTANCES_MAX {
                self.servers.retain(|server| server.program.label == programs[0].label);
            }
            self.grow(loaded, size, &baselines).await?;
            loaded = size;
            for figure in Figure::ROUNDS {
                if self.arguments.only.contains(&figure) {
                    self.rounds_of(figure, size).await;
                }
            }
        }

        if self.arguments.only.contains(&Figure::Restart) {
            self.restarts(loaded).await?;
        }
        Ok(())
    }

    /// Loads instances up to `size` and records the measures of the loading itself.
    async fn grow(&mut self, from: usize, size: usize, baselines: &[Baseline]) -> Result<()> {
        for (server, baseline) in self.servers.iter().zip(baselines) {
            let label = &server.program.label;
            self.progress.set_status(format!("{label}: loading {size} instances"));
            let written = process::written_bytes(server.pid())?;
            let took = dataset::load(server.http(), from, size).await?;
            let written = process::written_bytes(server.pid())? - written;
            let added = (size - from) as f64;
            if self.arguments.only.contains(&Figure::Register) && size > from {
                self.records.add(figure::LOAD_RATE, size, label, added / took.as_secs_f64());
                self.records.add(figure::LOAD_BYTES, size, label, written as f64 / added);
            }
            if self.arguments.only.contains(&Figure::Memory) {
                let bytes = baseline.growth_per(server, size).await?;
                self.records.add(figure::PER_INSTANCE, size, label, bytes);
                self.records.add(figure::RAW, size, label, Baseline::raw());
            }
        }
        Ok(())
    }

    /// Runs all rounds of one benchmark, rotating which server goes first.
    async fn rounds_of(&mut self, figure: Figure, size: usize) {
        for round in 0..self.arguments.rounds {
            for iteration in 0..self.servers.len() {
                let server = &self.servers[(iteration + round) % self.servers.len()];
                let label = server.program.label.clone();
                let number = round + 1;
                let rounds = self.arguments.rounds;
                let message = format!("{label}: {figure:?} at {size} instances, round {number} of {rounds}");
                self.progress.set_status(message);
                let readings = figure.round(server, size, &self.options).await;
                self.note(&format!("{figure:?} at {size} instances"), size, &label, readings);
            }
        }
    }

    async fn restarts(&mut self, size: usize) -> Result<()> {
        for round in 0..self.arguments.restart_rounds {
            for server in &mut self.servers {
                let label = server.program.label.clone();
                let limit = figure::RESTART_LIMIT.as_secs();
                self.progress
                    .set_status(format!("{label}: restart {} with {size} instances, up to {limit} s", round + 1));
                let seconds = figure::restart(server, size).await?;
                self.records.add(figure::SERVING, size, &label, seconds);
            }
        }
        Ok(())
    }

    /// Records the readings of one round, or its failure.
    fn note(&mut self, description: &str, instances: usize, label: &str, readings: Result<Readings>) {
        match readings {
            Ok(readings) => {
                for (measure, value) in readings {
                    self.records.add(measure, instances, label, value);
                }
            }
            Err(error) => self.fail(&format!("{description} of {label}"), &error),
        }
        // An interrupted run keeps its results. If the file cannot be written, the last attempt reports that.
        let _ = self.save();
    }

    fn fail(&mut self, description: &str, error: &anyhow::Error) {
        let failure = format!("{description}: {error:#}");
        self.progress.set_status(format!("not measured: {failure}"));
        self.info.failures.push(failure);
    }

    /// Writes the results so far to the file of `--json`.
    fn save(&self) -> Result<()> {
        match &self.arguments.json {
            Some(path) => report::write(path, &self.info, &self.records),
            None => Ok(()),
        }
    }
}

/// Returns the path of the Tribune binary: the given one, or the release binary next to this one.
fn ours(named: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = named {
        // Some benchmarks start it in a different working directory.
        return path.canonicalize().with_context(|| format!("{} not found: build it first", path.display()));
    }
    let beside = std::env::current_exe()?.with_file_name("tribune");
    ensure!(
        beside.exists(),
        "{} not found: run `cargo build --release -p tribune -F jemalloc` first, or specify a binary with --ours",
        beside.display()
    );
    Ok(beside)
}

/// Makes the peer's path independent of the working directory. A bare name is left to the `PATH` lookup.
fn resolve_peer(path: &Path) -> Result<PathBuf> {
    if path.components().count() == 1 {
        return Ok(path.to_owned());
    }
    // Symbolic links are kept, because a program may depend on the name by which it is started.
    std::path::absolute(path).with_context(|| format!("failed to resolve {}: use an absolute path", path.display()))
}

/// Raises the open file limit to the hard limit, because each of ten thousand watchers needs a socket.
fn allow_many_files() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // On failure the old limit remains, and a benchmark that needs more reports the error.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}
