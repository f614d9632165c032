//! The rates of reads that pass through more than one process: to another datacenter, or through a client agent.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::block_on;
use super::deployment::{Deployment, READER};
use crate::figure::{Readings, wan};
use crate::load::LoadProfile;
use crate::record::Measure;
use crate::server::Program;
use crate::{dataset, process};

const CLIENTS: usize = 64;

/// A datacenter with three servers and a client agent, and a remote one with one server. Both hold the data set.
pub(crate) struct ReadRates(Deployment);

/// One kind of health read.
pub(crate) struct ReadKind {
    /// Whether it is sent to the client agent. Otherwise it is sent to the local leader.
    at_agent: bool,
    query: &'static str,
    rate: Measure,
    /// The CPU time of all servers and agents together.
    time: Measure,
}

impl ReadRates {
    pub(crate) const READS: [ReadKind; 4] = [
        ReadKind {
            at_agent: false,
            query: "&dc=dc1",
            rate: Measure::higher("server, ?dc=", "requests/s"),
            time: Measure::lower("server, ?dc=: total CPU time", "µs/request"),
        },
        ReadKind {
            at_agent: false,
            query: "&dc=dc1&cached",
            rate: Measure::higher("server, ?dc=&cached", "requests/s"),
            time: Measure::lower("server, ?dc=&cached: total CPU time", "µs/request"),
        },
        ReadKind {
            at_agent: true,
            query: "",
            rate: Measure::higher("client agent, health of 10, default", "requests/s"),
            time: Measure::lower("client agent, health of 10, default: total CPU time", "µs/request"),
        },
        ReadKind {
            at_agent: true,
            query: "&stale",
            rate: Measure::higher("client agent, health of 10, stale", "requests/s"),
            time: Measure::lower("client agent, health of 10, stale: total CPU time", "µs/request"),
        },
    ];

    pub(crate) fn start(program: &Program) -> Result<Self> {
        let rates = Self(Deployment::start(program, &[1, 3], 1)?);
        for cluster in rates.0.federation.dcs() {
            block_on(dataset::load(cluster.http(0), 0, wan::INSTANCES))?;
        }
        for read in &Self::READS {
            rates.run(read, wan::EVERY_SERVICE)?;
        }
        Ok(rates)
    }

    /// Runs one kind of read at full speed.
    pub(crate) fn round(&self, read: &ReadKind, duration: Duration) -> Result<Readings> {
        self.run(read, LoadProfile { clients: CLIENTS, duration, rate: None })
    }

    fn run(&self, read: &ReadKind, profile: LoadProfile) -> Result<Readings> {
        let local = self.0.local();
        let entry = if read.at_agent { local.clients().start } else { local.wait_leader()? };
        let before = self.processor_time()?;
        let stats = block_on(wan::run_queries(local.http(entry), profile, READER, read.query))?;
        let used = self.processor_time()? - before;
        ensure!(stats.wrong == 0, "{}: {} of {} responses were wrong", read.rate.name, stats.wrong, stats.responses);
        Ok(vec![(read.rate, stats.per_second()), (read.time, stats.micros_per_response(used))])
    }

    fn processor_time(&self) -> Result<Duration> {
        let clusters = self.0.federation.dcs().iter();
        let nodes = clusters.flat_map(|cluster| cluster.servers().chain(cluster.clients()).map(|it| cluster.node(it)));
        nodes.map(|node| process::processor_time(node.pid())).sum()
    }
}
