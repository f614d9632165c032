//! Measures one server, or one beside a peer, and says what it saw.
//!
//! Both servers run at once on loopback with the same configuration and the same data, each on its own disk
//! folder, and take turns round by round, so that whatever else the machine does meets both alike. The load
//! comes from this program; nothing else needs to be installed but the peer itself.

mod access;
mod attacks;
mod ceiling;
mod chart;
mod churn;
mod dataset;
mod figure;
mod formation;
mod load;
mod machine;
mod process;
mod progress;
mod record;
mod report;
mod server;
mod wire;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};

use crate::figure::{Baseline, Figure, LoadOptions};
use crate::machine::MachineInfo;
use crate::progress::Progress;
use crate::record::Records;
use crate::report::RunInfo;
use crate::server::{Program, Server};

/// Measures Tribune, alone or beside a peer, and prints medians and ratios.
#[derive(Debug, Parser)]
#[command(name = "tribune-bench", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// Program to measure beside ours: a name in PATH or a path, such as `consul`
    #[arg(long, global = true)]
    peer: Option<PathBuf>,
    /// Our program; by default the release binary beside this one
    #[arg(long, global = true)]
    ours: Option<PathBuf>,
    /// Measure our program with access control and 100 rules, beside itself without
    #[arg(long, conflicts_with = "peer")]
    access_control: bool,
    /// Figures to take; also parked on a new server, cluster, renew, failover and install on three servers, and wan on two datacenters
    #[arg(long, value_delimiter = ',', default_value = "dns,http,register,kv,watch,memory,restart")]
    only: Vec<Figure>,
    /// Numbers of registered instances at which everything is measured, rising
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    sizes: Vec<usize>,
    /// Writes, reads, watchers and memory at sizes up to a million; the peer stops at a hundred thousand
    #[arg(long, conflicts_with_all = ["sizes", "only"])]
    scale: bool,
    /// File to draw the registrations of 64 clients to at all sizes, as SVG
    #[arg(long)]
    chart: Option<PathBuf>,
    /// Rounds; ours and the peer take turns
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Length of each load in seconds
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Rounds of the restart figure, which takes minutes with some peers
    #[arg(long, default_value_t = 1)]
    restart_rounds: usize,
    /// How often the leader of three servers is killed in the failover figure
    #[arg(long, default_value_t = 10)]
    kills: usize,
    /// What three servers stretch their election times by, from 1 to 10; both programs take 5 if nothing is said
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=10))]
    raft_multiplier: u8,
    /// Blocked watchers to wake: 1000 and 10000 are known
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    watchers: Vec<usize>,
    /// DNS questions per second at which latency is looked at
    #[arg(long, default_value_t = 5000)]
    dns_rate: u32,
    /// HTTP requests per second at which latency is looked at
    #[arg(long, default_value_t = 3000)]
    http_rate: u32,
    /// File to write all raw numbers to, as JSON
    #[arg(long, global = true)]
    json: Option<PathBuf>,
}

/// The sizes of `--scale`, and the figures.
const SCALE_SIZES: [usize; 5] = [1000, 10_000, 100_000, 400_000, 1_000_000];
const SCALE_FIGURES: [Figure; 7] =
    [Figure::Http, Figure::Register, Figure::Kv, Figure::Watch, Figure::Memory, Figure::Restart, Figure::Parked];
/// More than this takes a peer minutes to load and more memory than many machines have.
const PEER_INSTANCES_MAX: usize = 100_000;

/// What can be looked at instead of speed.
#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Attacks the leader of three servers and says what everybody else notices
    Attacks(attacks::AttackArguments),
    /// Lets ever new names come and go, and says whether the server stops growing
    Churn(churn::ChurnArguments),
}

/// A run in progress.
struct Bench {
    arguments: Arguments,
    options: LoadOptions,
    servers: Vec<Server>,
    records: Records,
    failures: Vec<String>,
    progress: Progress,
}

// Two threads: enough to wake ten thousand watchers quickly, not so many that they crowd out the servers.
#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    match measure(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn measure(mut arguments: Arguments) -> Result<()> {
    if arguments.scale {
        (arguments.sizes, arguments.only) = (SCALE_SIZES.to_vec(), SCALE_FIGURES.to_vec());
    }
    ensure!(arguments.sizes.is_sorted(), "--sizes must rise");
    ensure!(arguments.sizes.first().is_some_and(|size| *size >= 10), "--sizes must be at least 10");
    allow_many_files();
    let machine = MachineInfo::detect();
    let mut programs = vec![Program::new("ours", &ours(arguments.ours.as_deref())?)?];
    if let Some(peer) = &arguments.peer {
        let label = peer.file_name().unwrap_or(peer.as_os_str()).to_string_lossy();
        let label = if label == "ours" { "peer".into() } else { label };
        programs.push(Program::new(&label, peer)?);
    }
    if arguments.access_control {
        let all_single = arguments.only.iter().all(|figure| figure.is_single());
        ensure!(all_single, "--access-control takes figures of single servers only");
        let without = Program { label: "without tokens".to_owned(), ..programs[0].clone() };
        programs[0] = Program { label: "with tokens".to_owned(), access_control: true, ..without.clone() };
        programs.push(without);
    }
    let progress = Progress::start()?;
    match &arguments.command {
        Some(BenchCommand::Attacks(plan)) => {
            return attacks::run(plan, &programs, &progress, arguments.json.as_deref()).await;
        }
        Some(BenchCommand::Churn(plan)) => {
            return churn::run(plan, &programs, &progress, arguments.json.as_deref()).await;
        }
        None => {}
    }
    let (rounds, seconds) = (arguments.rounds, arguments.seconds);
    let (json, chart) = (arguments.json.clone(), arguments.chart.clone());
    let bench = Bench::start(arguments, &programs, progress).await?;
    let (records, failures) = bench.run(&programs).await?;
    let run = RunInfo { machine, programs, rounds, seconds, failures };
    report::print(&run, &records);
    if let Some(path) = json {
        report::write(&path, &run, &records)?;
    }
    if let Some(path) = chart {
        chart::write(&path, &run, &records, figure::CATALOG_MANY, "Registrations per second by 64 clients")?;
    }
    Ok(())
}

impl Bench {
    async fn start(arguments: Arguments, programs: &[Program], progress: Progress) -> Result<Self> {
        let mut servers = Vec::new();
        if arguments.only.iter().any(|figure| figure.is_single()) {
            for program in programs {
                servers.push(Server::start(program).await?);
            }
        }
        let options = LoadOptions {
            duration: Duration::from_secs_f64(arguments.seconds),
            dns_rate: arguments.dns_rate,
            http_rate: arguments.http_rate,
            watchers: arguments.watchers.clone(),
        };
        Ok(Self { arguments, options, servers, records: Records::default(), failures: Vec::new(), progress })
    }

    async fn run(mut self, programs: &[Program]) -> Result<(Records, Vec<String>)> {
        if !self.servers.is_empty() {
            self.single().await?;
        }
        // What follows has servers of its own; these would only be in the way.
        self.servers.clear();
        self.parked(programs).await;
        self.clustered(programs).await?;
        self.federated(programs).await?;
        self.progress.end();
        Ok((self.records, self.failures))
    }

    /// The figures of single servers, at all sizes.
    async fn single(&mut self) -> Result<()> {
        let mut baselines = Vec::new();
        for server in &self.servers {
            baselines.push(Baseline::take(server).await?);
        }
        let mut loaded = 0;
        for size in self.arguments.sizes.clone() {
            if self.arguments.scale && size > PEER_INSTANCES_MAX {
                self.servers.truncate(1);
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

    /// Loads up to `size` and takes what loading itself shows.
    async fn grow(&mut self, from: usize, size: usize, baselines: &[Baseline]) -> Result<()> {
        for (server, baseline) in self.servers.iter().zip(baselines) {
            let label = &server.program.label;
            self.progress.say(format!("{label}: loading {size} instances"));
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

    /// All rounds of one figure; who begins changes from round to round.
    async fn rounds_of(&mut self, figure: Figure, size: usize) {
        for round in 0..self.arguments.rounds {
            for turn in 0..self.servers.len() {
                let server = &self.servers[(turn + round) % self.servers.len()];
                let label = &server.program.label;
                let (number, rounds) = (round + 1, self.arguments.rounds);
                let message = format!("{label}: {figure:?} at {size} instances, round {number} of {rounds}");
                self.progress.say(message);
                match figure.round(server, size, &self.options).await {
                    Ok(readings) => {
                        for (measure, value) in readings {
                            self.records.add(measure, size, label, value);
                        }
                    }
                    Err(error) => {
                        self.failures.push(format!("{figure:?} of {label} at {size} instances: {error:#}"));
                    }
                }
            }
        }
    }

    async fn restarts(&mut self, size: usize) -> Result<()> {
        for round in 0..self.arguments.restart_rounds {
            for server in &mut self.servers {
                let label = server.program.label.clone();
                let limit = figure::RESTART_LIMIT.as_secs();
                self.progress.say(format!("{label}: restart {} with {size} instances, up to {limit} s", round + 1));
                let seconds = figure::restart(server, size).await?;
                self.records.add(figure::SERVING, size, &label, seconds);
            }
        }
        Ok(())
    }
}

/// Our program: the one named, or the release binary that lies beside this one.
fn ours(named: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = named {
        // Some figures start it in other folders than this one.
        return path.canonicalize().with_context(|| format!("{} is not there: build it first", path.display()));
    }
    let beside = std::env::current_exe()?.with_file_name("tribune");
    ensure!(
        beside.exists(),
        "{} is not there: run `cargo build --release -p tribune` first, or name a program with --ours",
        beside.display()
    );
    Ok(beside)
}

/// Raises the limit of open files as far as allowed: ten thousand watchers are ten thousand sockets.
fn allow_many_files() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // A refusal leaves the old limit, and the figure that needs more will say so.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}
