//! Load generators: closed-loop for throughput, and at a fixed rate or one request at a time for latency.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use crate::record::median;
use crate::wire::{Connection, Response};

/// Time that a run may wait for outstanding responses after it ends.
pub(crate) const GRACE: Duration = Duration::from_secs(20);

/// Upper bound of the histogram, above every request timeout. Longer latencies are clamped to it.
const LATENCY_MAX: Duration = Duration::from_secs(600);

/// The fewest times from which [`Samples`] takes a median, however long each takes.
const SAMPLES_MIN: usize = 3;

/// A client of any protocol, for [`rate`].
pub(crate) trait LoadClient: Send + 'static {
    /// Does one operation, and fails unless its result is right. `iteration` counts the earlier ones of this client.
    fn call(&mut self, iteration: u64) -> impl Future<Output = Result<()>> + Send;
}

/// Requests that all clients of a load take in turn, so that each is as rare as it can be. The next load goes on
/// where the last has stopped.
pub(crate) struct Rotation<T> {
    items: Vec<T>,
    taken: AtomicUsize,
}

/// The times of operations that run one after the other. The first is a warm-up, and does not count.
pub(crate) struct Samples {
    end: Instant,
    milliseconds: Vec<f64>,
}

/// Statistics of one run.
pub(crate) struct LoadStats {
    pub(crate) responses: u64,
    /// Number of responses that failed the caller's check.
    pub(crate) wrong: u64,
    /// The status and the start of the body of one of them.
    wrong_example: Option<String>,
    /// Latencies in microseconds.
    pub(crate) latencies: Histogram<u64>,
    pub(crate) elapsed: Duration,
}

/// The number of clients, duration and request rate of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadProfile {
    pub(crate) clients: usize,
    pub(crate) duration: Duration,
    /// Requests per second across all clients. If `None`, each client sends its next request as soon as it has a
    /// response.
    pub(crate) rate: Option<u32>,
}

impl LoadStats {
    pub(crate) fn new() -> Self {
        // Cannot fail for these arguments.
        let latencies = Histogram::new_with_max(LATENCY_MAX.as_micros() as u64, 3)
            .unwrap_or_else(|_| unreachable!("three digits are supported"));
        Self { responses: 0, wrong: 0, wrong_example: None, latencies, elapsed: Duration::ZERO }
    }

    pub(crate) fn count(&mut self, latency: Duration, right: bool) {
        self.responses += 1;
        self.wrong += u64::from(!right);
        self.latencies.saturating_record(latency.as_micros() as u64);
    }

    pub(crate) fn merge(&mut self, other: &Self) -> Result<()> {
        self.responses += other.responses;
        self.wrong += other.wrong;
        if self.wrong_example.is_none() {
            self.wrong_example.clone_from(&other.wrong_example);
        }
        self.elapsed = self.elapsed.max(other.elapsed);
        Ok(self.latencies.add(&other.latencies)?)
    }

    /// Fails unless there were responses, and all of them were right.
    pub(crate) fn verified(self) -> Result<Self> {
        ensure!(self.responses > 0, "no request was sent");
        let example = self.wrong_example.as_deref().unwrap_or_default();
        ensure!(self.wrong == 0, "{} of {} responses were wrong: {example}", self.wrong, self.responses);
        Ok(self)
    }

    /// Divides `time` among the responses, in microseconds.
    pub(crate) fn micros_per_response(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1e6 / self.responses as f64
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.responses as f64 / self.elapsed.as_secs_f64()
    }

    /// The 99th percentile in milliseconds.
    pub(crate) fn p99_ms(&self) -> f64 {
        self.latencies.value_at_quantile(0.99) as f64 / 1000.0
    }
}

impl<T> Rotation<T> {
    /// Starts at the first of `items`, which must not be empty.
    pub(crate) fn new(items: Vec<T>) -> Self {
        Self { items, taken: AtomicUsize::new(0) }
    }

    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    pub(crate) fn first(&self) -> &T {
        &self.items[0]
    }

    pub(crate) fn take(&self) -> &T {
        &self.items[self.taken.fetch_add(1, Ordering::Relaxed) % self.items.len()]
    }

    /// Returns whether each item has been taken.
    pub(crate) fn has_wrapped(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= self.items.len()
    }
}

impl Samples {
    /// Starts to collect times for about `duration`.
    pub(crate) fn during(duration: Duration) -> Self {
        Self { end: Instant::now() + duration, milliseconds: Vec::new() }
    }

    pub(crate) fn needs_more(&self) -> bool {
        self.milliseconds.len() <= SAMPLES_MIN || Instant::now() < self.end
    }

    pub(crate) fn add(&mut self, time: Duration) {
        self.milliseconds.push(time.as_secs_f64() * 1000.0);
    }

    /// Returns the median, once no more times are needed.
    pub(crate) fn median_ms(&self) -> f64 {
        median(&self.milliseconds[1..])
    }
}

/// Calls all clients at full speed, and returns their operations per second. Fails with the first that fails.
pub(crate) async fn rate(clients: Vec<impl LoadClient>, duration: Duration) -> Result<f64> {
    let started = Instant::now();
    let mut running = JoinSet::new();
    for mut client in clients {
        running.spawn(async move {
            let mut calls = 0;
            while calls == 0 || started.elapsed() < duration {
                client.call(calls).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        });
    }

    let all = async {
        let mut total = 0;
        while let Some(calls) = running.join_next().await {
            total += calls??;
        }
        Ok(total as f64 / started.elapsed().as_secs_f64())
    };
    match tokio::time::timeout(duration + GRACE, all).await {
        Ok(rate) => rate,
        Err(_) => bail!("no response within {GRACE:?}"),
    }
}

/// Runs one HTTP load. `request` receives the client's number and the number of requests that it has sent so far.
pub(crate) async fn run<R, C>(address: SocketAddr, profile: LoadProfile, request: R, right: C) -> Result<LoadStats>
where
    R: Fn(usize, u64) -> Bytes + Send + Sync + 'static,
    C: Fn(&Response) -> bool + Send + Sync + 'static,
{
    let request = Arc::new(request);
    let right = Arc::new(right);
    let mut clients = JoinSet::new();
    for client in 0..profile.clients {
        let mut connection = Connection::open(address).await?;
        let request = request.clone();
        let right = right.clone();
        clients.spawn(async move {
            let mut pacer = RequestPacer::new(profile, client);
            let mut stats = LoadStats::new();
            while let Some(since) = pacer.next().await {
                let response = connection.send(&request(client, stats.responses)).await?;
                let is_right = right(&response);
                stats.count(since.elapsed(), is_right);
                if !is_right && stats.wrong_example.is_none() {
                    let body = String::from_utf8_lossy(&response.body);
                    stats.wrong_example = Some(format!("{} {body:.200}", response.status));
                }
            }
            stats.elapsed = pacer.started.elapsed();
            anyhow::Ok(stats)
        });
    }

    let all = async {
        let mut total = LoadStats::new();
        while let Some(stats) = clients.join_next().await {
            total.merge(&stats??)?;
        }
        anyhow::Ok(total)
    };
    match tokio::time::timeout(profile.duration + GRACE, all).await {
        Ok(total) => total,
        Err(_) => bail!("no response within {GRACE:?}"),
    }
}

/// Schedules a client's requests and determines when each latency measurement starts.
struct RequestPacer {
    started: Instant,
    end: Instant,
    due: Instant,
    step: Option<Duration>,
}

impl RequestPacer {
    fn new(profile: LoadProfile, client: usize) -> Self {
        let started = Instant::now();
        let step = profile.rate.map(|rate| Duration::from_secs_f64(profile.clients as f64 / f64::from(rate)));
        let offset = step.map_or(Duration::ZERO, |step| step.mul_f64(client as f64 / profile.clients as f64));
        Self { started, end: started + profile.duration, due: started + offset, step }
    }

    /// Waits until the next request is due and returns its start time. A late request is timed from when it was due,
    /// because queuing behind a slow response is latency too.
    async fn next(&mut self) -> Option<Instant> {
        let now = Instant::now();
        if now >= self.end || self.due >= self.end {
            return None;
        }
        let Some(step) = self.step else { return Some(now) };
        let due = self.due;
        self.due += step;
        if now >= due {
            return Some(due);
        }
        tokio::time::sleep_until(due.into()).await;
        Some(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ceiling::BareHyper;
    use crate::wire::request;

    #[tokio::test]
    async fn rejected_requests_fail_verification_with_an_example() {
        let denied = hyper::Response::builder().status(403).body(Bytes::from_static(b"denied")).unwrap();
        let server = BareHyper::with_responses([("/".to_owned(), denied)].into()).unwrap();
        let profile = LoadProfile { clients: 8, duration: Duration::from_millis(50), rate: None };
        let stats = run(server.address, profile, |_, _| request("GET", "/", ""), |response| response.status == 200);
        let error = stats.await.unwrap().verified().err().unwrap().to_string();
        assert!(error.ends_with("were wrong: 403 denied"), "{error}");
    }

    #[tokio::test]
    async fn one_failed_call_fails_the_whole_rate() {
        struct FailsAt(u64);
        impl LoadClient for FailsAt {
            async fn call(&mut self, iteration: u64) -> Result<()> {
                tokio::task::yield_now().await;
                ensure!(iteration != self.0, "wrong answer");
                Ok(())
            }
        }
        let error = rate(vec![FailsAt(u64::MAX), FailsAt(3)], GRACE).await.unwrap_err();
        assert_eq!(error.to_string(), "wrong answer");
    }

    #[test]
    fn slow_responses_are_reflected_in_p99() {
        let mut stats = LoadStats::new();
        (0..10).for_each(|_| stats.count(Duration::from_millis(500), true));
        let mut total = LoadStats::new();
        total.merge(&stats).unwrap();
        assert!((total.p99_ms() - 500.0).abs() < 1.0, "{} ms", total.p99_ms());
    }
}
