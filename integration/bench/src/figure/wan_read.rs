//! The round trips and bytes of a forwarded read on a line with delay and packet loss.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tribune_integration::{Federation, FederationSettings, Member, Request};

use super::delay_line::DelayLine;
use super::wan::DATACENTER;
use super::{Readings, block_on};
use crate::dataset::{self, registration_on};
use crate::record::Measure;
use crate::server::Program;
use crate::wire::request;

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(100);
/// The share of packets that is lost in each direction.
pub(super) const LOSS_PERCENT: u8 = 1;
/// Number of timed reads per round and kind of client. Their mean is reported, because a median would hide the losses.
const READS: u32 = 20;
/// Number of reads before those, in which the congestion window adapts to the kind of client.
const WARM_UP_READS: u32 = 3;

/// The round trips and the bytes of a client without gzip.
const PLAIN: [Measure; 2] = [
    Measure::lower("?dc= at 100 ms and 1% loss, without gzip: time", "round trips"),
    Measure::lower("?dc= at 100 ms and 1% loss, without gzip: WAN traffic", "kB"),
];
const GZIP: [Measure; 2] = [
    Measure::lower("?dc= at 100 ms and 1% loss, with gzip: time", "round trips"),
    Measure::lower("?dc= at 100 ms and 1% loss, with gzip: WAN traffic", "kB"),
];

/// Two datacenters with one server each. The fields are dropped in this order.
pub(crate) struct LossyFederation {
    federation: Federation,
    line: DelayLine,
}

impl LossyFederation {
    /// The numbers of instances of the services that are read.
    pub(crate) const SIZES: [usize; 2] = [100, 1000];

    /// Starts the datacenters, and registers a service of each size in the second. Blocks.
    pub(crate) fn start(program: &Program) -> Result<Self> {
        let line = DelayLine::open(ROUND_TRIP / 2)?;
        let member = |name, end| Member { hosts: line.hosts(end), ..Member::new(name, 1, 0) };
        let federation = Federation::start_with(FederationSettings {
            program: program.under_test(),
            linked: false,
            ..FederationSettings::linked(vec![member("dc1", 0), member(DATACENTER, 1)])
        })?;
        for size in Self::SIZES {
            let instance = move |number| {
                let body = registration_on(number, &format!("web-{size}"), number, 8080);
                request("PUT", "/v1/catalog/register", &body.to_string())
            };
            block_on(dataset::send_all(federation.dc(1).http(0), 0..size, instance))?;
        }
        line.lose(LOSS_PERCENT);
        Ok(Self { federation, line })
    }

    /// Reads the service of this size with both kinds of client. Blocks.
    pub(crate) fn round(&self, size: usize) -> Result<Readings> {
        let plain = Request::new("GET", &format!("/v1/health/service/web-{size}?dc={DATACENTER}"));
        let gzip = plain.clone().header("Accept-Encoding", "gzip");
        let local = self.federation.dc(0).http(0);
        let instances = plain.send(local)?.json()?.as_array().map_or(0, Vec::len);
        ensure!(instances == size, "read {instances} of {size} instances");

        let mut readings = Readings::new();
        for (measures, read) in [(PLAIN, plain), (GZIP, gzip)] {
            repeat(&read, local, WARM_UP_READS)?;
            let bytes_before = self.line.bytes();
            let started = Instant::now();
            repeat(&read, local, READS)?;
            let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP);
            let kilobytes = (self.line.bytes() - bytes_before) as f64 / 1000.0;
            readings.extend(measures.into_iter().zip([round_trips, kilobytes].map(|sum| sum / f64::from(READS))));
        }
        Ok(readings)
    }
}

fn repeat(read: &Request, address: SocketAddr, count: u32) -> Result<()> {
    for _ in 0..count {
        let response = read.send(address)?;
        ensure!(response.status == 200, "{}: {} {}", read.target, response.status, response.text());
    }
    Ok(())
}
