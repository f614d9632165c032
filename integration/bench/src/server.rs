//! The benchmarked servers: child processes that are started, polled for readiness and killed by process ID.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::json;
use tempfile::TempDir;
use tribune_integration::{end_program, merge_json};

use crate::access;
use crate::wire::{Connection, Response, request};

/// Time allowed for an empty server to elect a leader.
pub(crate) const START_LIMIT: Duration = Duration::from_secs(60);
/// Connection limit per client address: above the 10,000 watchers, which all connect from loopback, and below the
/// common limit of 20,000 open files.
const CONNECTIONS_MAX: u32 = 15_000;

/// A binary to benchmark.
#[derive(Debug, Clone)]
pub(crate) struct Program {
    pub(crate) label: String,
    pub(crate) path: PathBuf,
    /// The version that the binary reports.
    pub(crate) version: String,
    /// Whether its server runs with ACLs enabled.
    pub(crate) access_control: bool,
}

/// A running server with its own data directory, which is deleted on drop.
pub(crate) struct Server {
    pub(crate) program: Program,
    dir: TempDir,
    ports: Ports,
    child: Child,
}

#[derive(Debug, Clone, Copy)]
struct Ports {
    http: u16,
    dns: u16,
    server: u16,
    serf: u16,
}

impl Program {
    /// Queries the binary's version, which also verifies that it runs.
    pub(crate) fn new(label: &str, path: &Path) -> Result<Self> {
        let output = Command::new(path).arg("version").output();
        let output = output.with_context(|| format!("failed to run {}: build or install it first", path.display()))?;
        let output = String::from_utf8_lossy(&output.stdout);
        let version = output.lines().next().unwrap_or("unknown version").to_owned();
        Ok(Self { label: label.to_owned(), path: path.to_owned(), version, access_control: false })
    }

    /// Converts to the test harness's representation.
    pub(crate) fn under_test(&self) -> tribune_integration::Program {
        if self.version.starts_with("Consul") {
            tribune_integration::Program::Consul(self.path.clone())
        } else {
            tribune_integration::Program::Build(self.path.clone())
        }
    }
}

impl Server {
    /// Starts the binary on free loopback ports with an empty data directory and waits until it accepts writes.
    pub(crate) async fn start(program: &Program) -> Result<Self> {
        Self::start_with(program, &json!({})).await
    }

    /// Like [`Server::start`], with `extra` merged into the configuration.
    pub(crate) async fn start_with(program: &Program, extra: &serde_json::Value) -> Result<Self> {
        let dir = TempDir::with_prefix("tribune-bench-")?;
        let ports = Ports::free()?;
        let mut configuration = ports.configuration(program.access_control);
        merge_json(&mut configuration, extra);
        fs::write(dir.path().join("agent.json"), configuration.to_string())?;
        let child = spawn(program, dir.path())?;
        let mut server = Self { program: program.clone(), dir, ports, child };
        server.wait_until("a leader", START_LIMIT, "/v1/status/leader", |response| response.body.len() > 2).await?;
        if program.access_control {
            access::set_up(&mut Connection::open(server.http()).await?, access::MANAGEMENT).await?;
        }
        server.wait_until("its own node", START_LIMIT, "/v1/catalog/nodes", |response| response.body.len() > 2).await?;
        Ok(server)
    }

    pub(crate) fn http(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.http).into()
    }

    pub(crate) fn dns(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.dns).into()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a GET on a new connection.
    pub(crate) async fn get(&self, path: &str) -> Result<Response> {
        Connection::open(self.http()).await?.send(&request("GET", path, "")).await
    }

    /// Kills the process and restarts it with the same data and ports.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.kill();
        self.child = spawn(&self.program, self.dir.path())?;
        Ok(())
    }

    /// Waits until a GET returns 200 with a body that satisfies `good`.
    pub(crate) async fn wait_until(
        &mut self,
        description: &str,
        limit: Duration,
        path: &str,
        good: impl Fn(&Response) -> bool,
    ) -> Result<Duration> {
        let started = Instant::now();
        while started.elapsed() < limit {
            if let Some(status) = self.child.try_wait()? {
                bail!("{} exited unexpectedly ({status}):\n{}", self.program.label, self.log_tail());
            }
            if let Ok(response) = self.get(path).await
                && response.status == 200
                && good(&response)
            {
                return Ok(started.elapsed());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        bail!("{}: timed out waiting for {description} after {limit:?}:\n{}", self.program.label, self.log_tail())
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    fn kill(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

impl Ports {
    /// Finds ports that are currently free. They are bound at the same time so that they differ.
    fn free() -> Result<Self> {
        let listeners: Vec<_> =
            (0..4).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<Result<_, _>>()?;
        let port = |index: usize| listeners[index].local_addr().map(|address| address.port());
        Ok(Self { http: port(0)?, dns: port(1)?, server: port(2)?, serf: port(3)? })
    }

    fn configuration(self, access_control: bool) -> serde_json::Value {
        json!({
            "acl": if access_control { access::configuration() } else { json!({}) },
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "node_name": "bench",
            "log_level": "WARN",
            "disable_update_check": true,
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": CONNECTIONS_MAX},
            "ports": {
                "http": self.http, "https": -1, "grpc": -1, "grpc_tls": -1, "dns": self.dns,
                "server": self.server, "serf_lan": self.serf, "serf_wan": -1,
            },
        })
    }
}

fn spawn(program: &Program, dir: &Path) -> Result<Child> {
    let log = File::options().create(true).append(true).open(dir.join("log"))?;
    let child = Command::new(&program.path)
        .args(["agent", "-server", "-bootstrap-expect=1"])
        .arg(format!("-data-dir={}", dir.join("data").display()))
        .arg(format!("-config-file={}", dir.join("agent.json").display()))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn();
    child.with_context(|| format!("failed to start {}", program.path.display()))
}
