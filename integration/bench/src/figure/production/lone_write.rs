//! The rate of one client that waits for each write, and what such a write costs the agent, the leader and a follower.

use std::time::Duration;

use anyhow::{Result, ensure};
use tribune_integration::TestCluster;

use super::write_keys;
use crate::figure::Readings;
use crate::process;
use crate::record::Measure;

const RATE: Measure = Measure::higher("production: KV put, 1 client", "puts/s");

/// The measures of one role, in the order of [`counters`].
type RoleMeasures = [Measure; 3];

const AGENT: RoleMeasures = [
    Measure::lower("production: lone put, CPU time of the agent", "µs/put"),
    Measure::lower("production: lone put, context switches of the agent", "per put"),
    Measure::lower("production: lone put, write calls of the agent", "per put"),
];
const LEADER: RoleMeasures = [
    Measure::lower("production: lone put, CPU time of the leader", "µs/put"),
    Measure::lower("production: lone put, context switches of the leader", "per put"),
    Measure::lower("production: lone put, write calls of the leader", "per put"),
];
const FOLLOWER: RoleMeasures = [
    Measure::lower("production: lone put, CPU time of a follower", "µs/put"),
    Measure::lower("production: lone put, context switches of a follower", "per put"),
    Measure::lower("production: lone put, write calls of a follower", "per put"),
];

/// Writes keys one at a time through the first client agent of `cluster`.
pub(super) fn measure(cluster: &TestCluster, duration: Duration) -> Result<Readings> {
    let agent = cluster.node(cluster.clients().start);
    let leader = cluster.wait_leader()?;
    let followers: Vec<u32> = cluster.servers().filter(|it| *it != leader).map(|it| cluster.node(it).pid()).collect();
    let roles = [(AGENT, vec![agent.pid()]), (LEADER, vec![cluster.node(leader).pid()]), (FOLLOWER, followers)];

    let before: Vec<[f64; 3]> = roles.iter().map(|(_, pids)| counters(pids)).collect::<Result<_>>()?;
    let stats = write_keys(agent.http(), 1, duration)?;
    let writes = stats.responses as f64;
    let mut readings = vec![(RATE, stats.per_second())];
    for ((measures, pids), before) in roles.into_iter().zip(before) {
        let after = counters(&pids)?;
        for (position, measure) in measures.into_iter().enumerate() {
            readings.push((measure, (after[position] - before[position]) / writes));
        }
    }
    ensure!(cluster.wait_leader()? == leader, "the leader changed during the measurement");
    Ok(readings)
}

/// Returns the CPU time in microseconds, the context switches and the write calls so far, as a mean over `pids`.
fn counters(pids: &[u32]) -> Result<[f64; 3]> {
    let mut sums = [0.0; 3];
    for pid in pids {
        sums[0] += process::processor_time(*pid)?.as_micros() as f64;
        sums[1] += process::context_switches(*pid)? as f64;
        sums[2] += process::write_calls(*pid)? as f64;
    }
    Ok(sums.map(|sum| sum / pids.len() as f64))
}
