//! Nacos benchmarks: the cost of idle gRPC clients, and the time until a change reaches the last subscriber compared
//! with the last HTTP watcher.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tribune_integration::nacos::{NacosConnection, NacosPushes};

use super::Readings;
use super::watch::{WAKE_LIMIT, WATCHED_FROM, change, measure_group, until_idle};
use crate::process;
use crate::record::Measure;
use crate::server::{Program, START_LIMIT, Server};
use crate::wire::Connection;

const CLIENTS: u16 = 10_000;
const SUBSCRIBERS: usize = 1_000;
/// The interval at which idle clients of Nacos send a health check.
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// Long enough for a full anti-entropy sync, which runs at least every two minutes.
const IDLE_TIME: Duration = Duration::from_secs(125);

const MEMORY: Measure = Measure::lower("Nacos: peak memory with 10,000 clients and instances", "MB");
const IDLE_WRITES: Measure = Measure::lower("Nacos: log entries while they are idle", "");
const IDLE_CPU: Measure = Measure::lower("Nacos: CPU while they are idle", "% of a core");
const PUSH: Measure = Measure::lower("Nacos: push to the last of 1,000 subscribers", "ms");
const WAKE: Measure = Measure::lower("Nacos: wake-up of the last of 1,000 HTTP watchers", "ms");

pub(crate) async fn run(program: &Program, rounds: usize) -> Result<Readings> {
    let mut readings = measure_idle_clients(program).await?;
    let (server, nacos) = start_server(program).await?;
    for _ in 0..rounds {
        readings.push((WAKE, measure_group(&server, SUBSCRIBERS).await?.0 * 1000.0));
        readings.push((PUSH, measure_push(&server, nacos).await?.as_secs_f64() * 1000.0));
    }
    Ok(readings)
}

async fn start_server(program: &Program) -> Result<(Server, SocketAddr)> {
    // Coordinate updates would be log entries of their own.
    let server = Server::start_with(program, &json!({"ports": {"nacos": "auto"}, "disable_coordinates": true})).await?;
    let address = SocketAddr::new(server.http().ip(), statistic(&server, "nacos", "port").await?.try_into()?);
    Ok((server, address))
}

async fn statistic(server: &Server, section: &str, name: &str) -> Result<u64> {
    let agent: Value = serde_json::from_slice(&server.get("/v1/agent/self").await?.body)?;
    Ok(agent["Stats"][section][name].as_str().with_context(|| format!("no statistic {section}.{name}"))?.parse()?)
}

async fn connect(nacos: SocketAddr, kind: &str, fields: &Value) -> Result<(NacosConnection, NacosPushes)> {
    let connection = NacosConnection::open(nacos).await?;
    let pushes = connection.open_stream().await?;
    let response = connection.call(kind, "", fields).await?.fields()?;
    ensure!(response["success"] == true, "{kind} failed: {response}");
    Ok((connection, pushes))
}

async fn measure_idle_clients(program: &Program) -> Result<Readings> {
    let (mut server, nacos) = start_server(program).await?;
    let mut clients: JoinSet<Result<()>> = JoinSet::new();
    for number in 0..CLIENTS {
        let instance = json!({"ip": "10.0.0.9", "port": number, "metadata": {"preserved.register.source": "bench"}});
        let fields =
            json!({"type": "registerInstance", "serviceName": format!("s{}", number / 10), "instance": instance});
        let (connection, pushes) = connect(nacos, "InstanceRequest", &fields).await?;
        clients.spawn(async move {
            let _open = pushes;
            loop {
                tokio::time::sleep(HEALTH_INTERVAL).await;
                connection.call("HealthCheckRequest", "", &json!({})).await?;
            }
        });
    }

    let last = format!("/v1/health/service/s{}", (CLIENTS - 1) / 10);
    let is_complete = |body: &[u8]| memchr::memmem::find_iter(body, b"\"nacos:").count() == 10;
    server.wait_until("the last instances", START_LIMIT, &last, |it| is_complete(&it.body)).await?;
    let index = statistic(&server, "raft", "last_log_index").await?;
    let cpu = process::processor_time(server.pid())?;
    tokio::time::sleep(IDLE_TIME).await;

    let cpu = process::processor_time(server.pid())? - cpu;
    let connections = statistic(&server, "nacos", "connections").await?;
    ensure!(connections == u64::from(CLIENTS) && clients.try_join_next().is_none(), "clients were disconnected");
    Ok(vec![
        (MEMORY, process::peak_bytes(server.pid())? as f64 / 1e6),
        (IDLE_WRITES, (statistic(&server, "raft", "last_log_index").await? - index) as f64),
        (IDLE_CPU, 100.0 * cpu.div_duration_f64(IDLE_TIME)),
    ])
}

/// Changes the service that the HTTP watchers followed, and measures in the same way.
async fn measure_push(server: &Server, nacos: SocketAddr) -> Result<Duration> {
    let mut connected = Vec::new();
    for _ in 0..SUBSCRIBERS {
        let fields = json!({"serviceName": "watched", "subscribe": true});
        connected.push(connect(nacos, "SubscribeServiceRequest", &fields).await?);
    }

    let mut subscribers = JoinSet::new();
    for (connection, mut pushes) in connected {
        // The first push of a subscription is delayed.
        let first = pushes.next().await?.fields()?;
        pushes.acknowledge(&first["requestId"])?;
        subscribers.spawn(async move {
            while memchr::memmem::find(&pushes.next().await?.json, b"\"port\":1026").is_none() {}
            anyhow::Ok((Instant::now(), connection, pushes))
        });
    }

    until_idle(server).await?;
    change(&mut Connection::open(server.http()).await?, "watched", WATCHED_FROM, 1026).await?;
    let acknowledged = Instant::now();
    let pushed = tokio::time::timeout(WAKE_LIMIT, subscribers.join_all()).await.context("a subscriber got no push")?;
    let last = pushed.into_iter().try_fold(acknowledged, |last, it| it.map(|(at, ..)| last.max(at)))?;
    Ok(last - acknowledged)
}
