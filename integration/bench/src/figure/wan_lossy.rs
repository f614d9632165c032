//! What a client sees of another datacenter, over a line with delay, and with or without packet loss.
//!
//! Both datacenters have three servers and the security of the production shape. Requests go to a client agent, one at
//! a time. Consul caches only on request, so DNS is also measured at a second agent that sets `dns_config.use_cache`.

mod faults;
mod round_trips;

use std::net::SocketAddr;
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use memchr::memmem::find;
use serde_json::json;
use tribune_integration::{DnsProbe, Federation, FederationSettings, Member, Request, TestNode, eventually};

pub(crate) use self::round_trips::{TRIP_CASES, TripCase, TripPause};
use super::delay_line::DelayLine;
use super::production::setup::{self, LOCAL};
use super::wan::DATACENTER;
use super::wan_read::{LOSS_PERCENT, ROUND_TRIP};
use super::{Readings, block_on, dns};
use crate::Arguments;
use crate::dataset::{self, INSTANCES_PER_SERVICE, registration, registration_on, service_of};
use crate::record::{Measure, median};
use crate::server::{Program, START_LIMIT};
use crate::wire::{TOKEN, request};

/// Number of timed requests of each kind per round.
const REQUESTS: usize = 20;
/// The same for the large service, which can take seconds to read.
const LARGE_READS: usize = 5;
/// How long a resolver waits for an answer by default.
const LOOKUP_LIMIT: Duration = Duration::from_secs(5);
/// The pause between the lookups that wait for a change.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const LARGE: &str = "web-large";
const LARGE_INSTANCES: usize = 1000;
/// A service of one instance, whose port changes.
const CHANGING: &str = "web-changing";
/// No instance in a health response is shorter.
const INSTANCE_BYTES_MIN: usize = 300;

const LARGE_READ_BYTES: Measure = Measure::lower("?dc=, health of 1,000: WAN traffic", "kB");
/// The reads of a small service, and what they append to the query string.
const SMALL_READS: [(&str, &str); 3] = [
    ("?dc=, health of 10", ""),
    ("?dc=&stale, health of 10", "&stale"),
    ("?dc=&cached, health of 10, repeated", "&cached"),
];

/// The running datacenters of one binary. The fields are dropped in this order.
pub(crate) struct DistantSites {
    federation: Federation,
    line: DelayLine,
    /// The number of the first service that nobody has looked up.
    next_service: usize,
    /// The port of [`CHANGING`].
    port: u16,
    /// The last value that `round_trips` has written to its key.
    key_value: u32,
    is_consul: bool,
}

impl DistantSites {
    /// Starts the datacenters on a line without loss, and registers enough remote services for all rounds. Blocks.
    pub(crate) fn start(program: &Program, arguments: &Arguments) -> Result<Self> {
        let line = DelayLine::open(ROUND_TRIP / 2)?;
        if let Some(algorithm) = &arguments.congestion_control {
            line.set_congestion_control(algorithm)?;
        }
        let member = |name, end, clients| Member { hosts: line.hosts(end), ..Member::new(name, 3, clients) };
        let mut federation = setup::start_with(FederationSettings {
            program: program.under_test(),
            members: vec![member(LOCAL, 0, 2), member(DATACENTER, 1, 0)],
            configuration: json!({"performance": {"raft_multiplier": arguments.raft_multiplier}}),
            linked: false,
        })?;
        let caching = federation.dc(0).clients().end - 1;
        let agent = federation.dc_mut(0).node_mut(caching);
        agent.kill()?;
        agent.configure(&json!({"dns_config": {"use_cache": true}}))?;
        agent.restart()?;

        let is_consul = program.under_test().is_consul();
        let mut sites = Self { federation, line, next_service: 0, port: 1024, key_value: 0, is_consul };
        let leader = sites.remote_leader()?;
        // The cut line needs new names too.
        block_on(dataset::load(leader, 0, (arguments.rounds + 1) * REQUESTS * INSTANCES_PER_SERVICE))?;
        let instance =
            |number| request("PUT", "/v1/catalog/register", &registration_on(number, LARGE, number, 8080).to_string());
        block_on(dataset::send_all(leader, 0..LARGE_INSTANCES, instance))?;
        sites.change(leader, sites.agent().dns())?;
        eventually("the second agent resolves a remote name", START_LIMIT, || {
            Ok(sites.has_port(sites.caching_agent().dns()))
        })?;
        Ok(sites)
    }

    /// Makes the line lose packets from now on.
    pub(crate) fn with_loss(self) -> Self {
        self.line.lose(LOSS_PERCENT);
        self
    }

    /// Times each kind of request. Blocks.
    pub(crate) fn requests(&mut self) -> Result<Readings> {
        let mut readings = Readings::new();
        let services = self.unused_services();
        for (name, agent) in [
            ("remote SRV, first lookup of a name", self.agent().dns()),
            ("remote SRV, repeated", self.agent().dns()),
            ("remote SRV with use_cache, first lookup of a name", self.caching_agent().dns()),
            ("remote SRV with use_cache, repeated", self.caching_agent().dns()),
        ] {
            readings.extend(time_each(name, services.clone(), |service| look_up(agent, service))?);
        }

        let agent = self.agent().http();
        let key = format!("/v1/kv/bench/distant?dc={DATACENTER}");
        readings.extend(time_each("?dc=, KV put", 0..REQUESTS, |number| put(agent, &key, number.to_string()))?);
        readings.extend(time_each("?dc=, KV get", 0..REQUESTS, |_| read(agent, &key, 1, START_LIMIT))?);
        for (name, more) in SMALL_READS {
            let read = |_| read_small(agent, 0, more, START_LIMIT);
            read(0)?;
            readings.extend(time_each(name, 0..REQUESTS, read)?);
        }

        let target = format!("/v1/health/service/{LARGE}?dc={DATACENTER}");
        let read_large = |_| read(agent, &target, LARGE_INSTANCES * INSTANCE_BYTES_MIN, START_LIMIT);
        read_large(0)?;
        let bytes_before = self.line.bytes();
        readings.extend(time_each("?dc=, health of 1,000", 0..LARGE_READS, read_large)?);
        readings.push((LARGE_READ_BYTES, (self.line.bytes() - bytes_before) as f64 / 1000.0 / LARGE_READS as f64));

        let leader = self.remote_leader()?;
        let dns = self.agent().dns();
        readings.extend(time_each("remote changes in a row, until DNS has each", 0..REQUESTS, |_| {
            self.change(leader, dns)
        })?);
        Ok(readings)
    }

    /// Changes the port of [`CHANGING`] at the remote leader, and waits until a lookup at `agent` returns it.
    fn change(&mut self, leader: SocketAddr, agent: SocketAddr) -> Result<()> {
        self.port += 1;
        put(leader, "/v1/catalog/register", registration(CHANGING, 0, self.port))?;
        let started = Instant::now();
        while !self.has_port(agent) {
            ensure!(started.elapsed() < START_LIMIT, "a remote change did not reach DNS");
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn has_port(&self, agent: SocketAddr) -> bool {
        query(agent, CHANGING).is_ok_and(|answer| find(&answer, &dns::srv_start(self.port)).is_some())
    }

    fn unused_services(&mut self) -> Range<usize> {
        self.next_service += REQUESTS;
        self.next_service - REQUESTS..self.next_service
    }

    fn agent(&self) -> &TestNode {
        self.federation.dc(0).node(self.federation.dc(0).clients().start)
    }

    fn caching_agent(&self) -> &TestNode {
        self.federation.dc(0).node(self.federation.dc(0).clients().end - 1)
    }

    fn remote_leader(&self) -> Result<SocketAddr> {
        Ok(self.federation.dc(1).http(self.federation.dc(1).wait_leader()?))
    }
}

/// Runs `action` for each of `numbers` in turn. Returns its median time, and the mean, which includes the losses.
fn time_each(
    name: &'static str,
    numbers: Range<usize>,
    mut action: impl FnMut(usize) -> Result<()>,
) -> Result<Readings> {
    let mut times = Vec::new();
    for number in numbers {
        let started = Instant::now();
        action(number)?;
        times.push(started.elapsed().as_secs_f64() * 1000.0);
    }
    let mean = times.iter().sum::<f64>() / times.len() as f64;
    Ok(vec![(Measure::lower(name, "ms, median"), median(&times)), (Measure::lower(name, "ms, mean"), mean)])
}

/// Resolves the remote service with this number, and checks that the answer has all instances.
fn look_up(agent: SocketAddr, service: usize) -> Result<()> {
    let name = service_of(service * INSTANCES_PER_SERVICE);
    ensure!(dns::is_right(&query(agent, &name)?), "wrong answer for {name}");
    Ok(())
}

fn query(agent: SocketAddr, service: &str) -> Result<Vec<u8>> {
    DnsProbe::new(agent).datagram(&dns::question(service, Some(DATACENTER)), LOOKUP_LIMIT)?.context("no answer")
}

/// Reads the health of the remote service with this number. `more` is appended to the query string.
fn read_small(agent: SocketAddr, service: usize, more: &str, limit: Duration) -> Result<()> {
    let name = service_of(service * INSTANCES_PER_SERVICE);
    let target = format!("/v1/health/service/{name}?dc={DATACENTER}{more}");
    read(agent, &target, INSTANCES_PER_SERVICE * INSTANCE_BYTES_MIN, limit)
}

fn read(agent: SocketAddr, target: &str, bytes_min: usize, limit: Duration) -> Result<()> {
    let request = Request::new("GET", target).header("X-Consul-Token", TOKEN);
    let response = request.send_within(agent, limit)?;
    let is_complete = response.status == 200 && response.body.len() >= bytes_min;
    ensure!(is_complete, "{target}: {} {}", response.status, response.text());
    Ok(())
}

fn put(address: SocketAddr, target: &str, body: String) -> Result<()> {
    let request = Request::new("PUT", target).header("X-Consul-Token", TOKEN).body(body);
    let response = request.send(address)?;
    ensure!(response.status == 200, "{target}: {} {}", response.status, response.text());
    Ok(())
}
