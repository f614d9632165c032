//! What a client sees when the leader of the other datacenter hangs, and when the line is cut.

use std::ops::Range;
use std::sync::OnceLock;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tribune_integration::eventually;

use super::{DistantSites, LOOKUP_LIMIT, REQUESTS, look_up, read_small};
use crate::figure::Readings;
use crate::record::Measure;
use crate::server::START_LIMIT;

/// The interval between reads while the leader hangs. None waits for an earlier one, so a request that is stuck at the
/// hung server does not lengthen the pause.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// How long the leader still hangs after a default read has succeeded, so that a second pause would be seen.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Time for the local servers to notice that a server is back.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long the line has been cut when the lookups are counted.
const OUTAGE: Duration = Duration::from_secs(30);

/// The pauses of a default and a stale read, and what they append to the query string.
const PAUSES: [(Measure, &str); 2] = [
    (Measure::lower("remote leader hung: longest pause of ?dc=", "s"), ""),
    (Measure::lower("remote leader hung: longest pause of ?dc=&stale", "s"), "&stale"),
];

impl DistantSites {
    /// Stops the remote leader, and measures the longest time without a successful read. Blocks.
    pub(crate) fn hang_leader(&self) -> Result<Readings> {
        self.wait_healthy()?;
        let remote = self.federation.dc(1);
        let leader = remote.wait_leader()?;
        let agent = self.agent().http();
        let recovered = OnceLock::<Instant>::new();
        remote.pause(leader)?;
        let started = Instant::now();
        let read = |more: &str| {
            read_small(agent, 0, more, START_LIMIT).ok()?;
            if more.is_empty() {
                recovered.get_or_init(Instant::now);
            }
            Some(started.elapsed())
        };

        thread::scope(|scope| {
            let mut reads = Vec::new();
            while started.elapsed() < START_LIMIT && recovered.get().is_none_or(|at| at.elapsed() < AFTERMATH) {
                reads.extend(PAUSES.map(|(measure, more)| (measure, scope.spawn(move || read(more)))));
                sleep(READ_INTERVAL);
            }
            let end = started.elapsed();
            let has_recovered = recovered.get().is_some();
            remote.resume(leader)?;
            ensure!(has_recovered, "no read succeeded within {START_LIMIT:?}");

            let successes: Vec<_> =
                reads.into_iter().filter_map(|(measure, read)| Some((measure, read.join().ok()??))).collect();
            let pause = |(measure, _): (Measure, &str)| {
                let times = successes.iter().filter(|success| success.0 == measure).map(|success| success.1);
                (measure, longest_gap(times, end).as_secs_f64())
            };
            Ok(PAUSES.map(pause).to_vec())
        })
    }

    /// Cuts the line for good, and counts the requests of each kind that still succeed. Blocks.
    pub(crate) fn cut_line(&mut self) -> Result<Readings> {
        self.wait_healthy()?;
        let known = 0..REQUESTS;
        let new = self.unused_services();
        let [dns, caching_dns] = [self.agent().dns(), self.caching_agent().dns()];
        let read = |more| {
            let agent = self.agent().http();
            move |service| read_small(agent, service, more, LOOKUP_LIMIT)
        };
        let kinds: [(&str, &Range<usize>, &ServiceRequest<'_>); 8] = [
            ("line cut: SRV, known names", &known, &|service| look_up(dns, service)),
            ("line cut: SRV, new names", &new, &|service| look_up(dns, service)),
            ("line cut: SRV with use_cache, known names", &known, &|service| look_up(caching_dns, service)),
            ("line cut: SRV with use_cache, new names", &new, &|service| look_up(caching_dns, service)),
            ("line cut: ?dc=, known names", &known, &read("")),
            ("line cut: ?dc=&stale, known names", &known, &read("&stale")),
            ("line cut: ?dc=&cached, known names", &known, &read("&cached")),
            ("line cut: ?dc=&cached, new names", &new, &read("&cached")),
        ];
        for (_, _, request) in kinds.iter().filter(|kind| *kind.1 == known) {
            known.clone().try_for_each(request)?;
        }

        self.line.lose(100);
        sleep(OUTAGE);
        let mut readings = Readings::new();
        for (name, services, request) in kinds {
            readings.push((Measure::higher(name, "of 20"), count_successes(services.clone(), request) as f64));
        }
        Ok(readings)
    }

    /// Waits until the remote datacenter could lose a server again, and answers.
    fn wait_healthy(&self) -> Result<()> {
        let remote = self.federation.dc(1);
        eventually("the remote datacenter is healthy", START_LIMIT, || {
            let health = remote.get(0, "/v1/operator/autopilot/health").and_then(|response| response.json());
            Ok(health.is_ok_and(|health| health["FailureTolerance"] == 1))
        })?;
        sleep(SETTLE_TIME);
        self.federation.wait_joined()
    }
}

/// Requests the service with this number.
type ServiceRequest<'a> = dyn Fn(usize) -> Result<()> + Sync + 'a;

/// Sends the requests at the same time, because each failure may take its whole timeout.
fn count_successes(services: Range<usize>, request: &ServiceRequest<'_>) -> usize {
    thread::scope(|scope| {
        let threads: Vec<_> = services.map(|service| scope.spawn(move || request(service))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).count()
    })
}

/// Returns the longest interval between zero and `end` that contains none of `times`.
fn longest_gap(times: impl Iterator<Item = Duration>, end: Duration) -> Duration {
    let mut times: Vec<_> = times.filter(|time| *time < end).chain([Duration::ZERO, end]).collect();
    times.sort();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(end)
}
