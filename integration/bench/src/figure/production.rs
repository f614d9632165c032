//! Reads and writes in the shape that users run: a client agent, three servers and a second datacenter, with mutual
//! TLS, gossip encryption and default-deny ACLs.
//!
//! Every request goes to the client agent, over plain HTTP with a token that has a policy of 100 rules, or over DNS.
//! Each agent chooses its own server. The code blocks, and enters the runtime only for loads.

mod lone_write;
pub(super) mod setup;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use memchr::memmem::find;
use tribune_integration::{Federation, TestNode};

use super::kv::{KEYS, fill, put};
use super::register::{MANY, salt};
use super::wan::{self, DATACENTER, WARM_UP};
use super::{Readings, block_on};
use crate::bare_proxy::BareProxy;
use crate::load::{self, LoadProfile, LoadStats};
use crate::record::Measure;
use crate::server::Program;
use crate::wire::{Response, request};
use crate::{dataset, process};

const HEALTH: Measure = Measure::higher("production: health of 10, 64 clients", "requests/s");
const GET: Measure = Measure::higher("production: KV get, 64 clients", "reads/s");
const PUT_MANY: Measure = Measure::higher("production: KV put, 64 clients", "puts/s");
const SERVER_TIME: Measure = Measure::lower("production: KV put, CPU time of the 3 servers", "µs/put");
const AGENT_TIME: Measure = Measure::lower("production: KV put, CPU time of the agent", "µs/put");
const PROXY_TIME: Measure = Measure::lower("production: KV put, CPU time of a bare proxy", "µs/put");
const OF_PROXY: Measure = Measure::lower("production: KV put, CPU time, agent ÷ bare proxy", "ratio");
const DNS: Measure = Measure::higher("production: DNS SRV with 10 answers", "queries/s");
const REMOTE: Measure = Measure::higher("production: ?dc=, 64 clients", "requests/s");
const REMOTE_CACHED: Measure = Measure::higher("production: ?dc=&cached, 64 clients", "requests/s");

/// The running datacenters of one binary. Both hold the data set.
pub(crate) struct ProductionShape {
    federation: Federation,
}

/// One kind of load at the client agent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProductionLoad {
    Health,
    KeyReads,
    OneWriter,
    ManyWriters,
    Dns,
    Remote,
    RemoteCached,
}

impl ProductionLoad {
    pub(crate) const ALL: [Self; 7] =
        [Self::Health, Self::KeyReads, Self::OneWriter, Self::ManyWriters, Self::Dns, Self::Remote, Self::RemoteCached];
}

impl ProductionShape {
    /// Starts the datacenters, and writes the instances and keys that the loads read.
    pub(crate) fn start(program: &Program) -> Result<Self> {
        let federation = setup::start(program)?;
        for cluster in federation.dcs() {
            block_on(dataset::load(cluster.http(0), 0, wan::INSTANCES))?;
        }
        block_on(fill(federation.dc(0).http(0)))?;
        Ok(Self { federation })
    }

    /// Runs one load at full speed. Fails if a response is wrong.
    pub(crate) fn round(&self, load: ProductionLoad, duration: Duration) -> Result<Readings> {
        let agent = self.agent();
        let reading = match load {
            ProductionLoad::Health => (HEALTH, self.health_rate("", duration)?),
            ProductionLoad::KeyReads => (GET, read_keys(agent.http(), duration)?.per_second()),
            ProductionLoad::OneWriter => return lone_write::measure(self.federation.dc(0), duration),
            ProductionLoad::ManyWriters => return self.many_writers(duration),
            ProductionLoad::Dns => (DNS, block_on(wan::dns_rate(agent.dns(), None, duration))?),
            ProductionLoad::Remote => (REMOTE, self.health_rate(&format!("&dc={DATACENTER}"), duration)?),
            ProductionLoad::RemoteCached => {
                (REMOTE_CACHED, self.health_rate(&format!("&dc={DATACENTER}&cached"), duration)?)
            }
        };
        Ok(vec![reading])
    }

    fn health_rate(&self, more: &str, duration: Duration) -> Result<f64> {
        block_on(wan::warm_up(self.agent().http(), more))?;
        block_on(wan::health_rate(self.agent().http(), more, duration))
    }

    /// Measures the bare proxy right after the agent, because the speed of the machine changes by the minute.
    fn many_writers(&self, duration: Duration) -> Result<Readings> {
        let agent = self.agent();
        write_keys(agent.http(), MANY, WARM_UP)?;
        let agent_before = process::processor_time(agent.pid())?;
        let servers_before = self.server_time()?;
        let stats = write_keys(agent.http(), MANY, duration)?;
        let agent_time = stats.micros_per_response(process::processor_time(agent.pid())? - agent_before);
        let server_time = stats.micros_per_response(self.server_time()? - servers_before);
        let proxy_time = proxy_micros_per_write(duration)?;
        Ok(vec![
            (PUT_MANY, stats.per_second()),
            (SERVER_TIME, server_time),
            (AGENT_TIME, agent_time),
            (PROXY_TIME, proxy_time),
            (OF_PROXY, agent_time / proxy_time),
        ])
    }

    fn agent(&self) -> &TestNode {
        let local = self.federation.dc(0);
        local.node(local.clients().start)
    }

    /// Returns the total CPU time of the local servers so far.
    fn server_time(&self) -> Result<Duration> {
        let local = self.federation.dc(0);
        local.servers().map(|server| process::processor_time(local.node(server).pid())).sum()
    }
}

fn proxy_micros_per_write(duration: Duration) -> Result<f64> {
    let proxy = BareProxy::start()?;
    write_keys(proxy.address, MANY, WARM_UP)?;
    let before = process::processor_time(proxy.pid())?;
    let stats = write_keys(proxy.address, MANY, duration)?;
    Ok(stats.micros_per_response(process::processor_time(proxy.pid())? - before))
}

/// Each client reads its own keys, so that no two requests can share a response.
fn read_keys(address: SocketAddr, duration: Duration) -> Result<LoadStats> {
    let read =
        |client: usize, iteration: u64| request("GET", &format!("/v1/kv/bench/{client}/{}", iteration % KEYS), "");
    let has_value = |response: &Response| response.status == 200 && find(&response.body, b"\"Value\":\"").is_some();
    block_on(load::run(address, LoadProfile { clients: MANY, duration, rate: None }, read, has_value))?.verified()
}

fn write_keys(address: SocketAddr, clients: usize, duration: Duration) -> Result<LoadStats> {
    let salt = salt()?;
    let write = move |client: usize, iteration: u64| put(client, iteration, salt);
    let is_applied = |response: &Response| response.status == 200 && response.body.starts_with(b"true");
    block_on(load::run(address, LoadProfile { clients, duration, rate: None }, write, is_applied))?.verified()
}
