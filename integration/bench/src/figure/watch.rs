//! Wake-up benchmark: time from the acknowledgment of a change until the last of many blocked watchers receives it.
//!
//! Before the change, other services are modified for a while; any response to a watcher during that time counts as a
//! spurious wake-up. Also measures the memory used by blocked watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::{Baseline, LoadOptions, Readings};
use crate::dataset::{INSTANCES_PER_SERVICE, registration};
use crate::process;
use crate::record::Measure;
use crate::server::{Program, Server};
use crate::wire::{Connection, request};

/// First numbers of the watched and the unrelated instances, chosen to avoid the data set's nodes.
pub(super) const WATCHED_FROM: usize = 9_000_000;
const OTHERS_FROM: usize = 9_100_000;
/// Number of changes to other services while the watchers are blocked.
const DISTURBANCES: u16 = 100;
/// Maximum number of connections being opened at once, because both servers have a finite listen backlog.
const OPENING: usize = 128;
/// The round fails if a watcher has not received the change within this time.
pub(super) const WAKE_LIMIT: Duration = Duration::from_secs(30);
const BLOCK_LIMIT: Duration = Duration::from_secs(60);
/// A server that uses less CPU time than this in half a second is assumed to have received every query.
const IDLE: Duration = Duration::from_millis(40);
/// Number of watchers for the memory measurement. At one connection each, they fit within the common limit of 20,000
/// open files.
const PARKED_WATCHERS: usize = 10_000;
const PER_WATCHER: Measure = Measure::lower("memory per watcher, 10,000 watchers", "bytes");

/// State shared by the watchers.
struct WatcherGroup {
    /// Text that only the changed response contains.
    sign: String,
    false_wakes: AtomicU64,
    opening: Semaphore,
}

pub(super) async fn round(server: &Server, options: &LoadOptions) -> Result<Readings> {
    let mut readings = Readings::new();
    for &watchers in &options.watchers {
        let (seconds, false_wakes) = measure_group(server, watchers).await?;
        let (wake, woken) = measures(watchers)?;
        readings.push((wake, seconds * 1000.0));
        readings.push((woken, false_wakes));
    }
    Ok(readings)
}

/// Measures memory per watcher on a fresh server, because a server that has had watchers before would reuse their
/// memory.
pub(crate) async fn parked(program: &Program) -> Result<Readings> {
    let server = Server::start(program).await?;
    let baseline = Baseline::take(&server).await?;
    let (_, mut watching) = park_watchers(&server, PARKED_WATCHERS).await?;
    let bytes = baseline.growth_per(&server, PARKED_WATCHERS).await?;
    ensure!(watching.try_join_next().is_none(), "a watcher exited early");
    Ok(vec![(PER_WATCHER, bytes)])
}

fn measures(watchers: usize) -> Result<(Measure, Measure)> {
    Ok(match watchers {
        1_000 => (
            Measure::lower("wake-up of the last of 1,000 watchers", "ms"),
            Measure::lower("spurious wake-ups of 1,000 watchers", ""),
        ),
        10_000 => (
            Measure::lower("wake-up of the last of 10,000 watchers", "ms"),
            Measure::lower("spurious wake-ups of 10,000 watchers", ""),
        ),
        other => bail!("unsupported watcher count {other}: use 1000 or 10000, so that runs are comparable"),
    })
}

/// Starts `watchers` watchers and returns once all are blocked.
async fn park_watchers(
    server: &Server,
    watchers: usize,
) -> Result<(Arc<WatcherGroup>, JoinSet<Result<(Instant, Connection)>>)> {
    let mut writer = Connection::open(server.http()).await?;
    for number in 0..INSTANCES_PER_SERVICE {
        change(&mut writer, "watched", WATCHED_FROM + number, 1024).await?;
    }

    let sign = format!("\"Port\":{}", 1025);
    let group = Arc::new(WatcherGroup { sign, false_wakes: AtomicU64::new(0), opening: Semaphore::new(OPENING) });
    let (blocked, mut blocked_watchers) = mpsc::channel(watchers);
    let mut watching = JoinSet::new();
    for _ in 0..watchers {
        watching.spawn(watch(server.http(), group.clone(), blocked.clone()));
    }

    tokio::time::timeout(BLOCK_LIMIT, async {
        for _ in 0..watchers {
            blocked_watchers.recv().await.context("a watcher exited early")?;
        }
        until_idle(server).await
    })
    .await
    .context("timed out waiting for the watchers to block")??;
    Ok((group, watching))
}

pub(super) async fn measure_group(server: &Server, watchers: usize) -> Result<(f64, f64)> {
    let (group, mut watching) = park_watchers(server, watchers).await?;
    let mut writer = Connection::open(server.http()).await?;
    for iteration in 0..DISTURBANCES {
        change(&mut writer, "other", OTHERS_FROM, 1024 + iteration).await?;
    }
    until_idle(server).await?;
    let false_wakes = group.false_wakes.load(Ordering::Relaxed);

    change(&mut writer, "watched", WATCHED_FROM, 1025).await?;
    let acknowledged = Instant::now();
    let last = tokio::time::timeout(WAKE_LIMIT, async {
        let mut last = acknowledged;
        let mut connections = Vec::new();
        while let Some(awake) = watching.join_next().await {
            let (woken, connection) = awake??;
            last = last.max(woken);
            connections.push(connection);
        }
        anyhow::Ok(last)
    });
    let last = last.await.with_context(|| format!("not every watcher woke within {WAKE_LIMIT:?}"))??;
    Ok((last.duration_since(acknowledged).as_secs_f64(), false_wakes as f64))
}

/// Reads the service, blocks on its index, and returns the time at which the change arrived. Also returns the
/// connection, to be closed once all watchers are awake, because closing connections would delay the server's other
/// responses.
async fn watch(
    address: std::net::SocketAddr,
    group: Arc<WatcherGroup>,
    blocked: mpsc::Sender<()>,
) -> Result<(Instant, Connection)> {
    let permit = group.opening.acquire().await?;
    let mut connection = Connection::open(address).await?;
    let mut response = connection.send(&request("GET", "/v1/health/service/watched", "")).await?;
    drop(permit);
    blocked.send(()).await?;
    loop {
        let index = response.index.context("response has no X-Consul-Index")?;
        let path = format!("/v1/health/service/watched?index={index}&wait=120s");
        response = connection.send(&request("GET", &path, "")).await?;
        ensure!(response.status == 200, "blocking query returned {}", response.status);
        let woken = Instant::now();
        if memchr::memmem::find(&response.body, group.sign.as_bytes()).is_some() {
            return Ok((woken, connection));
        }
        group.false_wakes.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits until the server is idle, which is the only external sign that the queries are blocked.
pub(super) async fn until_idle(server: &Server) -> Result<()> {
    loop {
        let before = process::processor_time(server.pid())?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        if process::processor_time(server.pid())? - before <= IDLE {
            return Ok(());
        }
    }
}

pub(super) async fn change(writer: &mut Connection, service: &str, number: usize, port: u16) -> Result<()> {
    let body = registration(service, number, port);
    let response = writer.send(&request("PUT", "/v1/catalog/register", &body)).await?;
    ensure!(response.status == 200, "registration returned {}", response.status);
    Ok(())
}
