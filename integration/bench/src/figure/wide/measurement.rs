//! The rounds of one row on one product, by the method of the row.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, timeout};

use super::session::{Query, Session};
use super::site::{Endpoint, WideSite};
use super::{Change, Interface, Method, Place, WideRow};
use crate::figure::block_on;
use crate::figure::dns::{self, DnsStream};
use crate::figure::register::MANY;
use crate::figure::wan::WARM_UP;
use crate::load::{self, GRACE, LoadClient, Rotation, Samples};
use crate::wire::{Connection, request};

/// The share of a load's duration for which a time is sampled, because a median needs few samples.
const SAMPLED_SHARE: f64 = 0.2;
/// The pause before a first change, which is longer than the batching of any cache.
const QUIET_TIME: Duration = Duration::from_millis(150);
/// Time for a blocking query to reach the server.
const PARKING_TIME: Duration = Duration::from_millis(10);
/// The DNS connections of a load, and the questions that each sends at once, as a forwarder does.
const DNS_STREAMS: usize = 8;
const PIPELINED: usize = 16;

/// One row, prepared for one product.
pub(crate) struct Measurement<'a> {
    site: &'a WideSite,
    pub(super) endpoint: Endpoint,
    pub(super) interface: Interface,
    method: Method,
    /// Whether the answers can be cached, so that a rate needs a first pass over the names.
    is_cacheable: bool,
    pub(super) queries: Arc<Rotation<Query>>,
}

/// A client that sends the next query as soon as it has an answer.
struct QueryClient {
    session: Session,
    queries: Arc<Rotation<Query>>,
}

/// The same with [`PIPELINED`] questions at a time.
struct PipelinedClient {
    stream: DnsStream,
    queries: Arc<Rotation<Query>>,
}

impl<'a> Measurement<'a> {
    /// Encodes the requests. Returns `None` if the product does not have the feature.
    pub(crate) fn prepare(row: &WideRow, site: &'a WideSite) -> Result<Option<Self>> {
        let Some(probe) = (if site.is_consul { row.in_consul } else { Some(row.probe) }) else { return Ok(None) };
        let endpoint = site.endpoint(row.place).clone();
        let queries = (0..row.method.names()).map(|number| Query::new(probe, number, site, &endpoint));
        let queries = Arc::new(Rotation::new(queries.collect::<Result<_>>()?));
        // Consul caches only on request.
        let is_cacheable = !site.is_consul || probe.request.contains("?cached");
        Ok(Some(Self { site, endpoint, interface: probe.interface, method: row.method, is_cacheable, queries }))
    }

    /// Measures one round. Blocks.
    pub(crate) fn round(&self, duration: Duration) -> Result<f64> {
        let sampled = duration.mul_f64(SAMPLED_SHARE);
        match self.method {
            Method::Rate(_) => {
                while self.is_cacheable && !self.queries.has_wrapped() {
                    self.rate(WARM_UP.min(duration))?;
                }
                self.rate(duration)
            }
            Method::OneClient(_) => within(sampled, self.time_requests(sampled)),
            Method::JustChanged(change) => within(sampled, self.time_changes(change, Duration::ZERO, sampled)),
            Method::FirstChange(change) => within(sampled, self.time_changes(change, QUIET_TIME, sampled)),
            Method::Pushed(change) => within(sampled, self.time_pushes(change, sampled)),
            Method::HeldWrites => within(duration, self.time_held_writes(duration)),
        }
    }

    pub(super) async fn open(&self) -> Result<Session> {
        Session::open(self.interface, &self.endpoint, self.queries.first()).await
    }

    fn rate(&self, duration: Duration) -> Result<f64> {
        if self.interface == Interface::DnsUdp {
            let records = *self.queries.first().records.start();
            return Ok(dns::query_at_full_speed(self.endpoint.dns, &self.queries, records, duration)?.per_second());
        }
        if self.interface == Interface::DnsTcp {
            let open = |_| {
                let stream = block_on(DnsStream::open(self.endpoint.dns))?;
                Ok(PipelinedClient { stream, queries: self.queries.clone() })
            };
            let clients = (0..DNS_STREAMS).map(open).collect::<Result<_>>()?;
            return Ok(block_on(load::rate(clients, duration))? * PIPELINED as f64);
        }
        let open = |_| Ok(QueryClient { session: block_on(self.open())?, queries: self.queries.clone() });
        block_on(load::rate((0..MANY).map(open).collect::<Result<_>>()?, duration))
    }

    async fn time_requests(&self, duration: Duration) -> Result<f64> {
        let mut session = self.open().await?;
        let mut samples = Samples::during(duration);
        while samples.needs_more() {
            let started = Instant::now();
            session.ask(self.queries.take()).await?;
            samples.add(started.elapsed());
        }
        Ok(samples.median_ms())
    }

    async fn time_changes(&self, change: Change, pause: Duration, duration: Duration) -> Result<f64> {
        let mut writer = self.writer().await?;
        let mut session = self.open().await?;
        let mut samples = Samples::during(duration);
        while samples.needs_more() {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let revision = self.site.next_revision();
            writer.send(&change.request(revision)).await?.successful()?;
            let acknowledged = Instant::now();
            session.ask_until(self.queries.first(), revision).await?;
            samples.add(acknowledged.elapsed());
        }
        Ok(samples.median_ms())
    }

    async fn time_pushes(&self, change: Change, duration: Duration) -> Result<f64> {
        let mut writer = self.writer().await?;
        let mut session = self.open().await?;
        let mut samples = Samples::during(duration);
        while samples.needs_more() {
            let revision = self.site.next_revision();
            let request = change.request(revision);
            let write = async {
                sleep(PARKING_TIME).await;
                let sent = Instant::now();
                writer.send(&request).await?.successful().map(|_| sent)
            };
            let wait = async { session.ask_until(self.queries.first(), revision).await.map(|()| Instant::now()) };
            let (sent, seen) = tokio::try_join!(write, wait)?;
            samples.add(seen - sent);
        }
        Ok(samples.median_ms())
    }

    /// The writes go on for `aftermath`, because a product may acknowledge the deletion before it has done the work.
    async fn time_held_writes(&self, aftermath: Duration) -> Result<f64> {
        let mut writer = self.writer().await?;
        let mut session = self.open().await?;
        let is_over = Cell::new(false);
        let delete = async {
            sleep(PARKING_TIME).await;
            session.ask(self.queries.first()).await?;
            sleep(aftermath).await;
            is_over.set(true);
            Ok(())
        };
        let write = async {
            let mut longest = Duration::ZERO;
            while !is_over.get() {
                let request = Change::Value("bench/written").request(self.site.next_revision());
                let started = Instant::now();
                writer.send(&request).await?.successful()?;
                longest = longest.max(started.elapsed());
            }
            anyhow::Ok(longest)
        };
        let ((), longest) = tokio::try_join!(delete, write)?;

        let status = writer.send(&request("GET", "/v1/kv/bench/tree/?keys&separator=/", "")).await?.status;
        ensure!(status == 404, "the deleted tree has the status {status}");
        Ok(longest.as_secs_f64() * 1000.0)
    }

    async fn writer(&self) -> Result<Connection> {
        Connection::open(self.site.endpoint(Place::Server).http).await
    }
}

impl LoadClient for QueryClient {
    async fn call(&mut self, _: u64) -> Result<()> {
        self.session.ask(self.queries.take()).await.map(drop)
    }
}

impl LoadClient for PipelinedClient {
    async fn call(&mut self, _: u64) -> Result<()> {
        let queries: [&Query; PIPELINED] = std::array::from_fn(|_| self.queries.take());
        // The answers may come in another order, but all have the same number of records.
        self.stream.exchange(&queries).await?.iter().try_for_each(|answer| queries[0].check_dns(answer))
    }
}

/// Runs a measurement that should take `duration`, and fails if it waits much longer. Blocks.
pub(super) fn within<T>(duration: Duration, measurement: impl Future<Output = Result<T>>) -> Result<T> {
    block_on(async { timeout(duration + GRACE, measurement).await.context("timed out waiting for the right answer")? })
}
