//! WAN benchmark with two single-server datacenters: remote reads at zero and high latency, and local reads while the
//! link is down.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tribune_integration::{Federation, FederationSettings, LinkCondition, Member};

use super::{LoadOptions, Readings, dns};
use crate::dataset::{self, INSTANCES_PER_SERVICE, registration, service_of};
use crate::load::{self, LoadProfile, LoadStats, Rotation};
use crate::record::Measure;
use crate::server::Program;
use crate::wire::{Connection, TOKEN, request, with_token};

/// Number of instances registered in each datacenter.
pub(crate) const INSTANCES: usize = 1000;
const CLIENTS: usize = 64;
/// The remote datacenter.
pub(super) const DATACENTER: &str = "dc2";
/// The duration of a load that only fills caches and opens connections.
pub(super) const WARM_UP: Duration = Duration::from_millis(100);
/// A warm-up in which each client starts with another service, so that all are read however slow that is.
pub(super) const EVERY_SERVICE: LoadProfile =
    LoadProfile { clients: INSTANCES / INSTANCES_PER_SERVICE, duration: WARM_UP, rate: None };
/// Number of changes whose propagation to the watcher is timed. The median is reported.
const CHANGES: u16 = 15;
/// A watcher that has not seen a change within this time has missed it.
const WATCH_LIMIT: Duration = Duration::from_secs(30);
/// Local requests per second while measuring latency; far below either binary's capacity.
const LOCAL_RATE: u32 = 500;
const LOCAL_CLIENTS: usize = 8;
/// Number of clients that keep querying the unreachable datacenter meanwhile.
const RETRYING_CLIENTS: usize = 4;

/// The network distance between the datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Distance {
    /// Directly connected on one machine.
    Near,
    /// Connected through the harness's link with a round trip of 80 ms.
    Far,
}

struct Measures {
    plain: Measure,
    cached: Measure,
    of_local: Measure,
    dns: Measure,
    change: Measure,
}

const NEAR: Measures = Measures {
    plain: Measure::higher("?dc=, 64 clients, 0 ms", "requests/s"),
    cached: Measure::higher("?dc=&cached, 64 clients, 0 ms", "requests/s"),
    of_local: Measure::higher("?dc=&cached, 64 clients, 0 ms: relative to local reads", "%"),
    dns: Measure::higher("DNS SRV for a remote datacenter, 0 ms", "queries/s"),
    change: Measure::lower("change to watcher in a remote datacenter, 0 ms", "ms"),
};
const FAR: Measures = Measures {
    plain: Measure::higher("?dc=, 64 clients, 80 ms", "requests/s"),
    cached: Measure::higher("?dc=&cached, 64 clients, 80 ms", "requests/s"),
    of_local: Measure::higher("?dc=&cached, 64 clients, 80 ms: relative to local reads", "%"),
    dns: Measure::higher("DNS SRV for a remote datacenter, 80 ms", "queries/s"),
    change: Measure::lower("change to watcher in a remote datacenter, 80 ms", "ms"),
};
const UNDISTURBED: Measure = Measure::lower("local health, p99 baseline", "ms");
const CUT_OFF: Measure = Measure::lower("local health, p99 with the link down", "ms");

impl Distance {
    pub(crate) const ALL: [Self; 2] = [Self::Near, Self::Far];

    /// Starts two datacenters at this distance and loads the data set into both.
    pub(crate) async fn start(self, program: &Program) -> Result<Federation> {
        let settings = FederationSettings {
            program: program.under_test(),
            linked: self == Self::Far,
            ..FederationSettings::linked(vec![Member::new("dc1", 1, 0), Member::new(DATACENTER, 1, 0)])
        };
        let federation = tokio::task::block_in_place(|| Federation::start_with(settings))?;
        for number in 0..2 {
            dataset::load(federation.dc(number).http(0), 0, INSTANCES).await?;
        }
        if self == Self::Far {
            federation.delay(Duration::from_millis(80))?;
        }
        Ok(federation)
    }
}

/// Runs one round of all measures at this distance.
pub(crate) async fn round(federation: &Federation, distance: Distance, options: &LoadOptions) -> Result<Readings> {
    let local_node = federation.dc(0).http(0);
    let remote_node = federation.dc(1).http(0);
    let measures = if distance == Distance::Near { NEAR } else { FAR };
    let plain = health_rate(local_node, &format!("&dc={DATACENTER}"), options.duration).await?;
    let mut readings = vec![(measures.plain, plain)];
    readings.extend(cached_and_local(local_node, &measures, options.duration).await?);
    let dns_address = federation.dc(0).node(0).dns();
    readings.push((measures.dns, dns_rate(dns_address, Some(DATACENTER), options.duration).await?));
    readings.push((measures.change, change_to_watcher(local_node, remote_node).await?));
    if distance == Distance::Far {
        readings.extend(local(federation, local_node, options).await?);
    }
    Ok(readings)
}

/// Compares cached remote reads with local reads of the same services, at the same server and with warm caches.
async fn cached_and_local(address: SocketAddr, measures: &Measures, duration: Duration) -> Result<Readings> {
    let remote = format!("&dc={DATACENTER}&cached");
    warm_up(address, &remote).await?;
    warm_up(address, "").await?;

    // The local reads run between two halves of the cached ones, so that a drift of the machine's speed cancels out.
    let before = health_rate(address, &remote, duration / 2).await?;
    let local_first = health_rate(address, "", duration / 2).await?;
    let local_second = health_rate(address, "", duration / 2).await?;
    let after = health_rate(address, &remote, duration / 2).await?;
    let cached = f64::midpoint(before, after);
    let local = f64::midpoint(local_first, local_second);
    Ok(vec![(measures.cached, cached), (measures.of_local, 100.0 * cached / local)])
}

/// Reads the health of every service. `more` is appended to the query string.
pub(super) async fn warm_up(address: SocketAddr, more: &str) -> Result<()> {
    let stats = run_queries(address, EVERY_SERVICE, TOKEN, more).await?;
    stats.verified().with_context(|| format!("warm-up of ?passing{more}")).map(drop)
}

/// Returns the health reads per second at full speed. `more` is appended to the query string.
pub(super) async fn health_rate(address: SocketAddr, more: &str, duration: Duration) -> Result<f64> {
    let stats = run_queries(address, LoadProfile { clients: CLIENTS, duration, rate: None }, TOKEN, more).await?;
    Ok(stats.verified().with_context(|| format!("?passing{more}"))?.per_second())
}

/// Reads the health of the data set's services in turn. `more` is appended to the query string.
pub(super) async fn run_queries(
    address: SocketAddr,
    profile: LoadProfile,
    token: &str,
    more: &str,
) -> Result<LoadStats> {
    let services = INSTANCES / INSTANCES_PER_SERVICE;
    let requests: Vec<Bytes> = (0..services)
        .map(|service| {
            let name = service_of(service * INSTANCES_PER_SERVICE);
            with_token(token, "GET", &format!("/v1/health/service/{name}?passing{more}"), "")
        })
        .collect();
    let pick = move |client: usize, iteration: u64| requests[(client * 61 + iteration as usize) % services].clone();
    // A response with ten instances cannot be shorter.
    load::run(address, profile, pick, |response| response.status == 200 && response.body.len() > 3000).await
}

/// Returns the SRV queries per second for the data set's services, after a warm-up.
pub(super) async fn dns_rate(address: SocketAddr, datacenter: Option<&str>, duration: Duration) -> Result<f64> {
    let services = INSTANCES / INSTANCES_PER_SERVICE;
    let names = (0..services).map(|service| service_of(service * INSTANCES_PER_SERVICE));
    let queries = Rotation::new(names.map(|name| dns::question(&name, datacenter)).collect());
    tokio::task::spawn_blocking(move || {
        dns::query_at_full_speed(address, &queries, INSTANCES_PER_SERVICE, WARM_UP)?;
        Ok(dns::query_at_full_speed(address, &queries, INSTANCES_PER_SERVICE, duration)?.per_second())
    })
    .await?
}

/// Returns the median time from sending a change to `remote_node` until a watcher at `local_node` receives it, in
/// milliseconds.
async fn change_to_watcher(local_node: SocketAddr, remote_node: SocketAddr) -> Result<f64> {
    let mut watcher = Connection::open(local_node).await?;
    let mut writer = Connection::open(remote_node).await?;
    let number = 9_200_000;
    let change = |port| request("PUT", "/v1/catalog/register", &registration("far", number, port));
    let salt = super::register::salt()? % 30_000;
    writer.send(&change(1024 + salt as u16)).await?;

    let path = format!("/v1/health/service/far?dc={DATACENTER}");
    let mut times = Vec::new();
    for iteration in 1..=CHANGES {
        let now = watcher.send(&request("GET", &path, "")).await?;
        let index = now.index.context("response has no X-Consul-Index")?;
        let port = 1024 + salt as u16 + iteration;
        let sign = format!("\"Port\":{port}");
        let wait = async {
            let mut index = index;
            loop {
                let target = format!("{path}&index={index}&wait=60s");
                let response = watcher.send(&request("GET", &target, "")).await?;
                if response.body.windows(sign.len()).any(|part| part == sign.as_bytes()) {
                    return anyhow::Ok(Instant::now());
                }
                index = response.index.context("response has no X-Consul-Index")?;
            }
        };

        let write = async {
            // Give the blocking query time to arrive before the change.
            tokio::time::sleep(Duration::from_millis(150)).await;
            let sent = Instant::now();
            writer.send(&change(port)).await?;
            anyhow::Ok(sent)
        };
        let both = tokio::time::timeout(WATCH_LIMIT, async { tokio::try_join!(wait, write) }).await;
        let (seen, sent) = both.context("a watcher missed a change")??;
        times.push(seen.duration_since(sent).as_secs_f64() * 1000.0);
    }
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}

/// Measures local latency, first normally and then while clients keep querying an unreachable remote datacenter.
async fn local(federation: &Federation, local_node: SocketAddr, options: &LoadOptions) -> Result<Readings> {
    let profile = LoadProfile { clients: LOCAL_CLIENTS, duration: options.duration, rate: Some(LOCAL_RATE) };
    let undisturbed = run_queries(local_node, profile, TOKEN, "").await?;
    tokio::task::block_in_place(|| federation.set_all(LinkCondition::Silent))?;
    let mut retrying = tokio::task::JoinSet::new();
    for _ in 0..RETRYING_CLIENTS {
        retrying.spawn(async move {
            let path = format!("/v1/health/service/{}?dc={DATACENTER}", service_of(0));
            let lost = request("GET", &path, "");
            // Ignore the responses: these requests only exist to cause contention.
            while let Ok(mut connection) = Connection::open(local_node).await {
                let _ = connection.send(&lost).await;
            }
        });
    }

    let cut_off = run_queries(local_node, profile, TOKEN, "").await;
    retrying.shutdown().await;
    tokio::task::block_in_place(|| {
        federation.set_all(LinkCondition::Open)?;
        federation.wait_joined()
    })?;

    let cut_off = cut_off?;
    for (scenario, stats) in [("baseline", &undisturbed), ("partitioned", &cut_off)] {
        ensure!(stats.wrong == 0, "{scenario}: {} of {} local responses were wrong", stats.wrong, stats.responses);
    }
    Ok(vec![(UNDISTURBED, undisturbed.p99_ms()), (CUT_OFF, cut_off.p99_ms())])
}
