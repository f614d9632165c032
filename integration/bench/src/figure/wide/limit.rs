//! Knot and nginx, serving the answers that Tribune gives in one row. They show the limit of the machine.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::Message;
use tempfile::TempDir;
use tribune_integration::{Host, Ports, request_shutdown};

use super::measurement::{Measurement, within};
use super::session::Query;
use super::{Interface, WideRow};
use crate::peer_process::PeerProcess;
use crate::ranking::{KNOT, NGINX};

/// A running server with the answers of one row.
pub(crate) struct LimitServer(PeerProcess);

impl LimitServer {
    /// Returns the label of the server that shows the limit of `row`, if any does.
    pub(crate) fn label(row: &WideRow) -> Option<&'static str> {
        row.has_limit.then_some(if row.probe.interface == Interface::Http { NGINX } else { KNOT })
    }

    /// Records the answers of `measurement`, starts the binary at `path` with them, and directs `measurement` there.
    pub(crate) fn take_over(measurement: &mut Measurement<'_>, path: &Path) -> Result<Self> {
        let queries = measurement.queries.clone();
        let answers = ask(measurement, queries.items())?;
        let host = Host::loopback();
        let address = SocketAddr::from((host.address, Ports::choose(&host)?.http));
        let dir = TempDir::with_prefix("tribune-bench-")?;
        let mut command = Command::new(path);
        let is_http = measurement.interface == Interface::Http;
        if is_http {
            write_files(dir.path(), address, queries.items(), &answers)?;
            command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
        } else {
            write_zone(dir.path(), address, &answers)?;
            command.args(["-c", "knot.conf"]);
        }

        let mut server = Self(PeerProcess::spawn(&mut command, dir)?);
        measurement.endpoint.http = address;
        measurement.endpoint.dns = address;
        let first = &queries.items()[..1];
        server.0.wait_until("the first answer", || ask(measurement, first).map(drop))?;
        let own = ask(measurement, first)?;
        // Knot may order the records and compress their names differently.
        let is_same = if is_http { own[0] == answers[0] } else { zone_lines(&own)? == zone_lines(&answers[..1])? };
        ensure!(is_same, "its answer differs from Tribune's");
        Ok(server)
    }
}

impl Drop for LimitServer {
    /// The workers of nginx would survive if it were killed.
    fn drop(&mut self) {
        let _ = request_shutdown(&mut self.0.child);
    }
}

fn ask(measurement: &Measurement<'_>, queries: &[Query]) -> Result<Vec<Vec<u8>>> {
    within(Duration::from_millis(queries.len() as u64), async {
        let mut session = measurement.open().await?;
        let mut answers = Vec::new();
        for query in queries {
            answers.push(session.ask(query).await?);
        }
        Ok(answers)
    })
}

/// Returns the records of DNS messages, as the lines of a zone file.
fn zone_lines(answers: &[Vec<u8>]) -> Result<BTreeSet<String>> {
    let mut records = BTreeSet::new();
    for answer in answers {
        let message = Message::from_vec(answer)?;
        records.extend(message.answers.iter().chain(&message.additionals).map(|record| format!("{record}\n")));
    }
    Ok(records)
}

fn write_zone(dir: &Path, address: SocketAddr, answers: &[Vec<u8>]) -> Result<()> {
    let head = "consul. 0 IN SOA ns.consul. hostmaster.consul. 1 3600 600 86400 0\nconsul. 0 IN NS ns.invalid.\n";
    fs::write(dir.join("consul.zone"), head.to_owned() + &String::from_iter(zone_lines(answers)?))?;

    let configuration = format!(
        "server:\n  rundir: {dir}\n  listen: {ip}@{port}\n\
         database:\n  storage: {dir}\n\
         log:\n  - target: stderr\n    any: warning\n\
         zone:\n  - domain: consul\n    storage: {dir}\n    file: consul.zone\n",
        dir = dir.display(),
        ip = address.ip(),
        port = address.port(),
    );
    Ok(fs::write(dir.join("knot.conf"), configuration)?)
}

/// Writes each body to the path of its request. nginx keeps the files open, and sends headers and body in one write.
fn write_files(dir: &Path, address: SocketAddr, queries: &[Query], bodies: &[Vec<u8>]) -> Result<()> {
    for (query, body) in queries.iter().zip(bodies) {
        let path = query.text()?.split([' ', '?']).nth(1).context("the request has no path")?;
        let file = dir.join(format!("files{path}"));
        fs::create_dir_all(file.parent().context("the path has no directory")?)?;
        fs::write(file, body)?;
    }

    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path temporary;"));
    let configuration = format!(
        "daemon off; pid nginx.pid; worker_processes {workers}; events {{ worker_connections 1024; }}\n\
         http {{ access_log off; default_type application/json; keepalive_requests 1000000000; {temporary}\n\
         open_file_cache max={files} inactive=1h; open_file_cache_valid 1h;\n\
         server {{ listen {address} reuseport; root files; }} }}\n",
        workers = available_parallelism()?,
        temporary = temporary.join(" "),
        files = queries.len() + 1,
    );
    Ok(fs::write(dir.join("nginx.conf"), configuration)?)
}
