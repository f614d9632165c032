//! Soak test: registers, queries, watches and deregisters unique names while sampling the server's memory, open files
//! and disk usage. State that leaks for removed names shows up as unbounded growth.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::figure::srv_question;
use crate::machine::MachineInfo;
use crate::process;
use crate::progress::Progress;
use crate::report::{self, number};
use crate::server::{Program, Server};
use crate::wire::{Connection, Response, request};

const CLIENTS: u64 = 16;
/// New names per second across all clients: the rate that both binaries can sustain together on two cores.
const NAMES_PER_SECOND: u64 = 200;
/// A response or watch notification that takes longer counts as a failure.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Usage has plateaued if its peak in the second half of the run is at most this multiple of the first half's.
const PLATEAU_GROWTH: f64 = 1.1;

/// A server's peak usage within one minute: memory in MiB, open files, disk in MiB.
type ResourceUsage = [f64; 3];
const RESOURCES: [&str; 3] = ["memory", "open files", "disk"];

/// Counts of the names used and of those that hit an error.
#[derive(Debug, Default)]
struct NameCounters {
    next: AtomicU64,
    failed: AtomicU64,
}

/// Options for the churn benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct ChurnArguments {
    /// Duration of the run in minutes; growth is detected by comparing the second half with the first
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..))]
    minutes: u32,
}

/// Churns names on all binaries at once and prints their resource usage. Also writes it to the file `json`, if given.
pub(crate) async fn run(
    arguments: &ChurnArguments,
    programs: &[Program],
    progress: &Progress,
    json: Option<&Path>,
) -> Result<()> {
    let machine = MachineInfo::detect();
    let minutes = arguments.minutes;
    let mut clients = JoinSet::new();
    let mut servers = Vec::new();
    for program in programs {
        let server = Server::start(program).await?;
        let names = Arc::new(NameCounters::default());
        for _ in 0..CLIENTS {
            clients.spawn(run_client(server.http(), server.dns(), names.clone()));
        }
        servers.push((server, names, Vec::<ResourceUsage>::new()));
    }

    let label = |server: &Server| server.program.label.clone();
    let head = servers.iter().map(|(server, ..)| format!("{:>10} MiB    files  disk MiB", label(server)));
    progress.print(&format!("minute{}", head.collect::<String>()));
    for minute in 1..=minutes {
        progress.set_status(format!("minute {minute} of {minutes}: churning names"));
        let mut line = format!("{minute:>6}");
        let usage = most_within_a_minute(&servers).await?;
        for ((.., readings), usage) in servers.iter_mut().zip(usage) {
            line += &format!("{:>14}{:>9}{:>10}", number(usage[0]), usage[1], number(usage[2]));
            readings.push(usage);
        }
        progress.print(&line);
    }

    clients.shutdown().await;
    progress.end();
    println!("{}", machine.line());
    let mut report = Vec::new();
    for (server, names, readings) in &servers {
        let [success, failed] = [&names.next, &names.failed].map(|count| count.load(Ordering::Relaxed));
        println!("{}: {success} names, {failed} failures; {}", label(server), verdict(readings));
        report.push(json!({"server": label(server), "names": success, "failures": failed, "minutes": readings}));
    }
    let Some(path) = json else { return Ok(()) };
    report::write_json(path, &json!({"machine": machine, "needs": RESOURCES, "churn": report}))
}

async fn most_within_a_minute(
    servers: &[(Server, Arc<NameCounters>, Vec<ResourceUsage>)],
) -> Result<Vec<ResourceUsage>> {
    const MIB: f64 = (1 << 20) as f64;
    let started = Instant::now();
    let mut peak = vec![ResourceUsage::default(); servers.len()];
    while started.elapsed() < MINUTE {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        for ((server, ..), peak) in servers.iter().zip(&mut peak) {
            let memory = process::resident_bytes(server.pid())? as f64 / MIB;
            let files = process::open_files(server.pid())? as f64;
            let now = [memory, files, server.disk_bytes()? as f64 / MIB];
            *peak = std::array::from_fn(|need| peak[need].max(now[need]));
        }
    }
    Ok(peak)
}

fn verdict(readings: &[ResourceUsage]) -> String {
    let one = |need: usize| {
        let readings: Vec<_> = readings.iter().map(|reading| reading[need]).collect();
        format!("{}: {}", RESOURCES[need], if has_plateau(&readings) { "plateau" } else { "still growing" })
    };
    [one(0), one(1), one(2)].join(", ")
}

/// Returns whether the second half of the readings is at most slightly above the first.
fn has_plateau(readings: &[f64]) -> bool {
    let peak = |readings: &[f64]| readings.iter().copied().fold(0.0, f64::max);
    let (first, second) = readings.split_at(readings.len() / 2);
    !first.is_empty() && peak(second) <= peak(first) * PLATEAU_GROWTH
}

/// Runs one client until it is canceled.
async fn run_client(http: SocketAddr, dns: SocketAddr, names: Arc<NameCounters>) {
    let mut pacer = tokio::time::interval(Duration::from_secs(1) * CLIENTS as u32 / NAMES_PER_SECOND as u32);
    pacer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut client = None;
    loop {
        pacer.tick().await;
        let name = format!("churn-{}", names.next.fetch_add(1, Ordering::Relaxed));
        let life = async {
            let mut open = match client.take() {
                Some(open) => open,
                None => Client::open(http, dns).await?,
            };
            open.register_find_and_remove(&name).await?;
            client = Some(open);
            anyhow::Ok(())
        };
        if !matches!(tokio::time::timeout(RESPONSE_TIMEOUT, life).await, Ok(Ok(()))) {
            names.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

struct Client {
    connection: Connection,
    watcher: Connection,
    dns: UdpSocket,
}

impl Client {
    async fn open(http: SocketAddr, dns: SocketAddr) -> Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        socket.connect(dns).await?;
        let connection = Connection::open(http).await?;
        let watcher = Connection::open(http).await?;
        Ok(Self { connection, watcher, dns: socket })
    }

    /// Registers a node with a service of the same name, then queries, watches and deregisters it.
    async fn register_find_and_remove(&mut self, name: &str) -> Result<()> {
        let service = json!({"Service": name, "Port": 80, "Tags": ["v1"]});
        put(&mut self.connection, "register", &json!({"Node": name, "Address": "10.0.0.1", "Service": service}))
            .await?;
        let path = format!("/v1/health/service/{name}");
        let found = self.connection.send(&request("GET", &path, "")).await?;
        ensure!(found.body.len() > "[]".len(), "registered service not found");
        self.dns.send(&srv_question(name, None)).await?;
        self.dns.recv(&mut [0; 4096]).await?;

        let index = found.index.context("response has no index")?;
        let watch = request("GET", &format!("{path}?index={index}&wait=60s"), "");
        let gone = json!({"Node": name});
        let (watched, removed) =
            tokio::join!(self.watcher.send(&watch), put(&mut self.connection, "deregister", &gone));
        removed?;
        ensure!(watched?.status == 200, "blocking query failed");
        Ok(())
    }
}

async fn put(connection: &mut Connection, path: &str, body: &Value) -> Result<Response> {
    let response = connection.send(&request("PUT", &format!("/v1/catalog/{path}"), &body.to_string())).await?;
    ensure!(response.status == 200, "{path} returned {}", response.status);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::has_plateau;

    #[test]
    fn plateau_is_distinguished_from_growth() {
        assert!(has_plateau(&[50.0, 80.0, 81.0, 80.0]));
        assert!(has_plateau(&[0.0, 0.0]));
        assert!(!has_plateau(&[55.0, 110.0, 170.0, 282.0]));
        assert!(!has_plateau(&[55.0]));
    }
}
