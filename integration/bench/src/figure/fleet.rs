//! The cost of a change in the production shape: three servers, client agents, mutual TLS and default-deny ACLs.
//!
//! Each figure starts its own deployment and is measured once. The code blocks, and enters the runtime only for loads.

mod agent;
mod deployment;
mod membership;
mod meter;
mod reads;
mod remote;
mod simulated_members;
mod thin_line;
mod watchers;

use std::thread;

use anyhow::{Result, anyhow};
use clap::ValueEnum;
use tokio::runtime::Handle;

pub(crate) use self::reads::ReadRates;
use super::{Readings, block_on};
use crate::server::Program;

/// Options for the `fleet` benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct FleetArguments {
    /// Figures that fleet measures (default: all)
    #[arg(long, value_delimiter = ',')]
    figures: Vec<FleetFigure>,
    /// Number of datacenters for the figure all-watcher
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(2..))]
    fleet_datacenters: u8,
    /// Number of real client agents for the figure agent-start
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u16).range(1..))]
    fleet_agents: u16,
    /// Number of gossip members for the figures forwarded-read and mass-failure
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u16).range(40..=14_000))]
    fleet_members: u16,
}

/// One figure of the `fleet` benchmark, named as `--figures` accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FleetFigure {
    /// Rates of `?dc=` reads and of reads through a client agent, in interleaved rounds.
    Reads,
    /// Bytes per client agent when one instance changes, at every size.
    AgentChange,
    /// Bytes per idle client agent, with and without an earlier lookup.
    AgentIdle,
    /// WAN bytes and disk writes per receiving server when one instance changes, at every size.
    WanChange,
    /// Time for 2 kB per instance to reach one server at 256 kbit/s.
    ThinLineOne,
    /// Time for 2 kB per instance to reach three servers at 1 Mbit/s.
    ThinLineThree,
    /// Server CPU time, errors and waits of 200 watchers, with one policy and with 200 identities.
    Identities,
    /// Server CPU time to create a token, with and without 1,000 waiting queries.
    Token,
    /// WAN traffic of one idle watcher of `_all`. Tribune only.
    AllWatcher,
    /// Time until many client agents that start at once are healthy, and the elections meanwhile.
    AgentStart,
    /// Agent CPU time per forwarded read, in a large pool and with two members. Tribune only.
    ForwardedRead,
    /// Time and server CPU time until a failed third of a large pool is critical, at two sizes. Tribune only.
    MassFailure,
}

impl FleetArguments {
    /// Returns the selected figures.
    pub(crate) fn figures(&self) -> Vec<FleetFigure> {
        if self.figures.is_empty() { FleetFigure::value_variants().to_vec() } else { self.figures.clone() }
    }
}

impl FleetFigure {
    /// Returns the sizes at which this figure is measured. `instances` must not be empty.
    pub(crate) fn sizes(self, instances: &[usize], arguments: &FleetArguments) -> Vec<usize> {
        match self {
            Self::AgentChange | Self::WanChange => instances.to_vec(),
            Self::AllWatcher => vec![arguments.fleet_datacenters.into()],
            Self::AgentStart => vec![arguments.fleet_agents.into()],
            Self::ForwardedRead => vec![arguments.fleet_members.into()],
            Self::MassFailure => vec![(arguments.fleet_members / 4).into(), arguments.fleet_members.into()],
            _ => instances[..1].to_vec(),
        }
    }

    /// Measures the programs that support this figure: in turn if it depends on the CPU, and otherwise at once.
    pub(crate) fn measure(self, programs: &[Program], size: usize) -> Vec<(&Program, Result<Readings>)> {
        let supports_consul = !matches!(self, Self::AllWatcher | Self::ForwardedRead | Self::MassFailure);
        let programs = programs.iter().filter(|program| supports_consul || !program.under_test().is_consul());
        if matches!(self, Self::Identities | Self::Token | Self::AgentStart | Self::ForwardedRead | Self::MassFailure) {
            return programs.map(|program| (program, self.once(program, size))).collect();
        }

        let runtime = Handle::current();
        let once = |program| {
            let _runtime = runtime.enter();
            self.once(program, size)
        };
        thread::scope(|scope| {
            let threads: Vec<_> = programs.map(|program| (program, scope.spawn(move || once(program)))).collect();
            threads.into_iter().map(|(program, thread)| (program, join(thread))).collect()
        })
    }

    fn once(self, program: &Program, size: usize) -> Result<Readings> {
        match self {
            // This one runs in rounds.
            Self::Reads => Ok(Readings::new()),
            Self::AgentChange => agent::change(program, size),
            Self::AgentIdle => agent::idle(program, size),
            Self::WanChange => remote::change(program, size),
            Self::ThinLineOne => thin_line::TO_ONE.measure(program, size),
            Self::ThinLineThree => thin_line::TO_THREE.measure(program, size),
            Self::Identities => watchers::identities(program, size),
            Self::Token => watchers::unrelated_token(program),
            Self::AllWatcher => remote::all_watcher(program, size),
            Self::AgentStart => membership::agent_start(program, size),
            Self::ForwardedRead => membership::forwarded_read(program, size),
            Self::MassFailure => membership::mass_failure(program, size),
        }
    }
}

fn join<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread of the benchmark panicked"))?
}
