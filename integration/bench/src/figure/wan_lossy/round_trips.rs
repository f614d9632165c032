//! The round trips and bytes of each path between the two sites, on a line without loss.
//!
//! A row is measured in two steps, with its pause between them, so that all products can share the pause.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use memchr::memmem::{find, find_iter};
use tribune_integration::Request;

use super::{DistantSites, LARGE, LARGE_INSTANCES, put, query};
use crate::dataset::{INSTANCES_PER_SERVICE, registration, service_of};
use crate::figure::dns;
use crate::figure::wan::DATACENTER;
use crate::figure::wan_read::ROUND_TRIP;
use crate::record::{Measure, median};
use crate::wire::TOKEN;

/// The rows of the benchmark. The long pause comes last, because it lets connections expire.
pub(crate) const TRIP_CASES: [TripCase; 10] = [
    trips("WAN: a change reaches DNS", TripPath::Change(Resolver::Default), TripPause::Seconds(1)),
    trips("WAN: changes in a row reach DNS", TripPath::Change(Resolver::Default), TripPause::None),
    trips("WAN: a change reaches DNS with use_cache", TripPath::Change(Resolver::Caching), TripPause::Seconds(1)),
    trips("WAN: changes in a row reach DNS with use_cache", TripPath::Change(Resolver::Caching), TripPause::None),
    trips("WAN: a write after a pause of 4 s", TripPath::Write, TripPause::Seconds(4)),
    trips("WAN: six programs read one key", TripPath::SharedKey, TripPause::None),
    trips("WAN: ?dc= for 1,000 instances after a pause of 4 s", TripPath::LargeRead, TripPause::Seconds(4)),
    bytes("WAN: traffic of ?dc= for 1,000 instances", TripPath::LargeReadBytes),
    bytes("WAN: traffic per server of a change that its site does not use", TripPath::UnusedChangeBytes),
    trips("WAN: a write after the long pause", TripPath::Write, TripPause::Long),
];

/// Number of operations whose mean is reported in a row without a pause.
const IN_A_ROW: u32 = 5;
/// Number of programs that read the same key.
const READERS: u32 = 6;
/// Number of unused changes, and the time in which the traffic of each is counted.
const UNUSED_CHANGES: u16 = 9;
const TRAFFIC_WINDOW: Duration = Duration::from_millis(400);
const KEY: &str = "bench/distant";

/// One row of the benchmark.
pub(crate) struct TripCase {
    pub(crate) measure: Measure,
    pub(crate) pause: TripPause,
    path: TripPath,
}

/// The time without requests before the timed one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TripPause {
    None,
    Seconds(u64),
    /// Longer than idle connections are commonly kept. Such a row is measured once.
    Long,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TripPath {
    /// From sending a change to the remote leader until a lookup at a local client agent has it.
    Change(Resolver),
    /// The mean of the local servers, each of which has its own connections to the other site.
    Write,
    SharedKey,
    LargeRead,
    LargeReadBytes,
    UnusedChangeBytes,
}

/// The client agent that is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolver {
    Default,
    Caching,
}

impl DistantSites {
    /// Returns whether the product has the feature. Consul sends nothing that the other site has not asked for.
    pub(crate) fn supports(&self, case: &TripCase) -> bool {
        !(self.is_consul && case.path == TripPath::UnusedChangeBytes)
    }

    /// Takes the path of `case` once, so that its pause starts with open connections and filled caches. Blocks.
    pub(crate) fn warm_up(&mut self, case: &TripCase) -> Result<()> {
        match case.path {
            TripPath::Change(resolver) => self.time_changes(resolver, 1).map(drop),
            TripPath::Write | TripPath::SharedKey => self.time_writes().map(drop),
            TripPath::LargeRead | TripPath::LargeReadBytes => self.read_large(),
            TripPath::UnusedChangeBytes => Ok(()),
        }
    }

    /// Measures one round of `case`, after its pause. Blocks.
    pub(crate) fn round(&mut self, case: &TripCase) -> Result<f64> {
        let count = if case.pause == TripPause::None { IN_A_ROW } else { 1 };
        match case.path {
            TripPath::Change(resolver) => self.time_changes(resolver, count),
            TripPath::Write => {
                let trips = self.time_writes()?;
                self.read_key().map(|()| trips)
            }
            TripPath::SharedKey => self.time_readers(),
            TripPath::LargeRead => round_trips(count, || self.read_large()),
            TripPath::LargeReadBytes => self.traffic_of(|| self.read_large()),
            TripPath::UnusedChangeBytes => self.unused_change_bytes(),
        }
    }

    fn time_changes(&mut self, resolver: Resolver, count: u32) -> Result<f64> {
        let leader = self.remote_leader()?;
        let agent = match resolver {
            Resolver::Default => self.agent().dns(),
            Resolver::Caching => self.caching_agent().dns(),
        };
        round_trips(count, || self.change(leader, agent))
    }

    /// The programs start evenly within a round trip, so that each finds the read of another under way.
    fn time_readers(&self) -> Result<f64> {
        let reader = |number| {
            sleep(ROUND_TRIP * number / READERS);
            round_trips(IN_A_ROW, || self.read_key())
        };
        let total = thread::scope(|scope| {
            let readers: Vec<_> = (0..READERS).map(|number| scope.spawn(move || reader(number))).collect();
            readers.into_iter().map(|reader| reader.join().ok().context("a reader panicked")?).sum::<Result<f64>>()
        })?;
        Ok(total / f64::from(READERS))
    }

    /// Returns the traffic that a change adds for each local server. The medians leave out periodic calls.
    fn unused_change_bytes(&mut self) -> Result<f64> {
        let leader = self.remote_leader()?;
        let instance = self.unused_services().start * INSTANCES_PER_SERVICE;
        let service = service_of(instance);
        let mut idle = Vec::new();
        let mut changed = Vec::new();
        for port in 1..=UNUSED_CHANGES {
            idle.push(self.traffic_of(|| in_window(|| Ok(())))?);
            let change = || put(leader, "/v1/catalog/register", registration(&service, instance, port));
            changed.push(self.traffic_of(|| in_window(change))?);
        }
        let answer = query(self.agent().dns(), &service)?;
        ensure!(find(&answer, &dns::srv_start(UNUSED_CHANGES)).is_some(), "the last change did not reach DNS");
        Ok((median(&changed) - median(&idle)).max(0.0) / self.federation.dc(0).servers().len() as f64)
    }

    fn traffic_of(&self, action: impl FnOnce() -> Result<()>) -> Result<f64> {
        let before = self.line.bytes();
        action()?;
        Ok((self.line.bytes() - before) as f64)
    }

    /// Writes the remote key once at each local server.
    fn time_writes(&mut self) -> Result<f64> {
        let servers = self.federation.dc(0).server_addresses();
        let target = format!("/v1/kv/{KEY}?dc={DATACENTER}");
        let mut total = 0.0;
        for server in &servers {
            total += round_trips(1, || {
                self.key_value += 1;
                put(*server, &target, self.key_value.to_string())
            })?;
        }
        Ok(total / servers.len() as f64)
    }

    /// Fails unless the key has the last value that was written.
    fn read_key(&self) -> Result<()> {
        let value = self.get(&format!("/v1/kv/{KEY}?raw&dc={DATACENTER}"))?;
        ensure!(value == self.key_value.to_string().as_bytes(), "the remote key has an old value");
        Ok(())
    }

    fn read_large(&self) -> Result<()> {
        let body = self.get(&format!("/v1/health/service/{LARGE}?dc={DATACENTER}"))?;
        let count = find_iter(&body, format!("\"Service\":\"{LARGE}\"").as_bytes()).count();
        ensure!(count == LARGE_INSTANCES, "read {count} of {LARGE_INSTANCES} instances");
        Ok(())
    }

    fn get(&self, target: &str) -> Result<Vec<u8>> {
        let response = Request::new("GET", target).header("X-Consul-Token", TOKEN).send(self.agent().http())?;
        ensure!(response.status == 200, "{target}: {} {}", response.status, response.text());
        Ok(response.body)
    }
}

const fn trips(name: &'static str, path: TripPath, pause: TripPause) -> TripCase {
    TripCase { measure: Measure::lower(name, "round trips"), pause, path }
}

const fn bytes(name: &'static str, path: TripPath) -> TripCase {
    TripCase { measure: Measure::lower(name, "bytes"), pause: TripPause::None, path }
}

/// Returns the mean time of `action`, when it runs `count` times in a row.
fn round_trips(count: u32, mut action: impl FnMut() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    for _ in 0..count {
        action()?;
    }
    Ok(started.elapsed().div_duration_f64(ROUND_TRIP * count))
}

/// Runs `action`, and waits for the rest of [`TRAFFIC_WINDOW`].
fn in_window(action: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    action()?;
    sleep(TRAFFIC_WINDOW.saturating_sub(started.elapsed()));
    Ok(())
}
