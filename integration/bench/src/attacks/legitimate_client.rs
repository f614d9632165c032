//! A well-behaved client: small queries and a few writes at a fixed rate, each on its own connection.
//!
//! Latency is measured from the scheduled send time, and a scheduled request that was never sent counts as failed. This
//! avoids coordinated omission, where waiting clients hide a stalled server.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tribune_integration::attack::{AttackTarget, AvailabilityProbe};
use tribune_integration::{DnsProbe, Request};

use crate::dataset::service_of;
use crate::figure::srv_question;
use crate::load::LoadStats;

/// Queries per second over HTTP, and the same number over DNS.
const QUERIES_PER_SECOND: u32 = 200;
const WRITES_PER_SECOND: u32 = 5;
/// Probes per second of the attacked port.
const PROBES_PER_SECOND: u32 = 4;
/// Request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of clients that take turns, so that one slow response does not delay the next request.
const CLIENTS: u32 = 8;

/// A client that takes no part in the attack.
pub(super) struct LegitimateClient {
    target: AttackTarget,
    availability: Option<AvailabilityProbe>,
}

/// Statistics of the legitimate requests over one period.
pub(crate) struct ServedRequests {
    pub(crate) http: LoadStats,
    pub(crate) dns: LoadStats,
    pub(crate) writes: LoadStats,
    /// Probes of the attacked port, if the other requests do not cover it.
    pub(crate) availability: LoadStats,
}

impl LegitimateClient {
    pub(super) fn new(target: &AttackTarget, availability: Option<AvailabilityProbe>) -> Self {
        Self { target: *target, availability }
    }

    /// Sends queries and writes until `until`.
    pub(super) fn run_until(&self, until: Instant) -> Result<ServedRequests> {
        let probes_per_second = if self.availability.is_some() { PROBES_PER_SECOND } else { 0 };
        thread::scope(|scope| {
            let http = scope.spawn(|| repeat_at_rate(QUERIES_PER_SECOND, until, || self.query_http()));
            let dns = scope.spawn(|| repeat_at_rate(QUERIES_PER_SECOND, until, || self.query_dns()));
            let writes = scope.spawn(|| repeat_at_rate(WRITES_PER_SECOND, until, || self.write_key()));
            let availability =
                scope.spawn(move || repeat_at_rate(probes_per_second, until, || self.probe_availability()));
            let joined = |thread: thread::ScopedJoinHandle<'_, Result<LoadStats>>| {
                thread.join().ok().context("a legitimate client panicked")?
            };
            Ok(ServedRequests {
                http: joined(http)?,
                dns: joined(dns)?,
                writes: joined(writes)?,
                availability: joined(availability)?,
            })
        })
    }

    /// Returns whether every kind of request succeeds again within `limit`.
    pub(super) fn is_served_within(&self, limit: Duration) -> bool {
        let started = Instant::now();
        loop {
            if self.query_http() && self.query_dns() && self.write_key() && self.probe_availability() {
                return true;
            }
            if started.elapsed() > limit {
                return false;
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn query_http(&self) -> bool {
        let path = format!("/v1/health/service/{}?passing", service_of(0));
        let response = Request::new("GET", &path).send_within(self.target.http, RESPONSE_TIMEOUT);
        response.is_ok_and(|response| response.status == 200 && response.body.len() > "[]".len())
    }

    fn query_dns(&self) -> bool {
        let response = DnsProbe::new(self.target.dns).datagram(&srv_question(&service_of(0), None), RESPONSE_TIMEOUT);
        // No error, and at least one record.
        response.is_ok_and(|response| {
            response.is_some_and(|response| response.len() > 12 && response[3] & 0x0f == 0 && response[7] > 0)
        })
    }

    fn write_key(&self) -> bool {
        Request::new("PUT", "/v1/kv/legitimate").body("written").acknowledged(self.target.http, RESPONSE_TIMEOUT)
    }

    fn probe_availability(&self) -> bool {
        self.availability.is_none_or(|availability| availability.succeeds(&self.target))
    }
}

impl ServedRequests {
    /// Returns the number of requests that failed or timed out.
    pub(crate) fn failures(&self) -> u64 {
        self.all().map(|stats| stats.wrong).sum()
    }

    /// Returns the number of scheduled requests.
    pub(crate) fn tries(&self) -> u64 {
        self.all().map(|stats| stats.responses).sum()
    }

    pub(crate) fn merge(&mut self, other: &Self) -> Result<()> {
        self.http.merge(&other.http)?;
        self.dns.merge(&other.dns)?;
        self.writes.merge(&other.writes)?;
        self.availability.merge(&other.availability)
    }

    fn all(&self) -> impl Iterator<Item = &LoadStats> {
        [&self.http, &self.dns, &self.writes, &self.availability].into_iter()
    }
}

/// Calls `send_query` at a fixed rate, whether or not responses arrive.
fn repeat_at_rate(per_second: u32, until: Instant, send_query: impl Fn() -> bool + Sync) -> Result<LoadStats> {
    let started = Instant::now();
    let count = (until - started).as_secs_f64() * f64::from(per_second);
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let send_query = &send_query;
                scope.spawn(move || {
                    let mut stats = LoadStats::new();
                    for iteration in (client..count as u32).step_by(CLIENTS as usize) {
                        let due = started + Duration::from_secs(1) * iteration / per_second;
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        let succeeded = Instant::now() < until && send_query();
                        stats.count(due.elapsed(), succeeded);
                    }
                    stats
                })
            })
            .collect();
        let mut total = LoadStats::new();
        for client in clients {
            total.merge(&client.join().ok().context("a legitimate client panicked")?)?;
        }
        Ok(total)
    })
}
