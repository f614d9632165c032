//! The time and the memory that saving, verifying and restoring a backup take, in the server and in the command.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use bytes::Bytes;
use serde_json::json;
use tempfile::TempDir;
use tribune_integration::{Federation, FederationSettings, Member, TestNode};

use super::{Readings, block_on};
use crate::record::Measure;
use crate::server::Program;
use crate::wire::with_token;
use crate::{dataset, process};

const MEGABYTE: usize = 1_000_000;
const VALUE_BYTES: usize = 10_000;

/// Time between two readings of a command's peak memory, which cannot be read once it has exited.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

const SAVE: CommandMeasures = CommandMeasures {
    time: Measure::lower("backup save", "s"),
    command_peak: Measure::lower("backup save, peak memory of the command", "MB"),
    server_growth: Some(Measure::lower("backup save, extra memory of the server", "MB")),
};
const VERIFY: CommandMeasures = CommandMeasures {
    time: Measure::lower("backup verify", "s"),
    command_peak: Measure::lower("backup verify, peak memory of the command", "MB"),
    server_growth: None,
};
const RESTORE: CommandMeasures = CommandMeasures {
    time: Measure::lower("snapshot restore", "s"),
    command_peak: Measure::lower("snapshot restore, peak memory of the command", "MB"),
    server_growth: Some(Measure::lower("snapshot restore, extra memory of the server", "MB")),
};

/// What is recorded of one command.
struct CommandMeasures {
    time: Measure,
    command_peak: Measure,
    server_growth: Option<Measure>,
}

/// One server that `init` has set up, with keys of a given total size.
pub(crate) struct BackedUpServer {
    federation: Federation,
    binary: PathBuf,
    token: &'static str,
    /// Has the backup and its secret.
    dir: TempDir,
}

impl BackedUpServer {
    /// Starts the server, and stores values of random text, which compresses by a quarter.
    pub(crate) fn start(program: &Program, megabytes: usize) -> Result<Self> {
        ensure!(!program.under_test().is_consul(), "Consul has no backups");
        let members = vec![Member::new("dc1", 1, 0)];
        let settings =
            FederationSettings { program: program.under_test(), members, configuration: json!({}), linked: false };
        let federation = Federation::invite(&settings)?;
        // The loaders need a function that can be copied.
        let token = &*federation.dc(0).management_token()?.leak();
        let server =
            Self { federation, binary: program.path.clone(), token, dir: TempDir::with_prefix("tribune-bench-")? };

        let keys = 0..megabytes * MEGABYTE / VALUE_BYTES;
        block_on(dataset::send_all(server.node().http(), keys, move |number| put_random(token, number)))?;
        let data_dir = format!("-data-dir={}", server.node().data_dir().display());
        let secret = server.command(&["backup", "secret", &data_dir]).output()?;
        ensure!(secret.status.success(), "{}", String::from_utf8_lossy(&secret.stderr));
        std::fs::write(server.dir.path().join("secret"), secret.stdout)?;
        Ok(server)
    }

    /// Saves a backup and verifies it.
    pub(crate) fn save(&self) -> Result<Readings> {
        let mut readings = self.measure(&SAVE, &["backup", "save", "backup"])?;
        readings.extend(self.measure(&VERIFY, &["backup", "verify", "-secret-file=secret", "backup"])?);
        Ok(readings)
    }

    /// Restores the last backup on the running server.
    pub(crate) fn restore(&self) -> Result<Readings> {
        self.measure(&RESTORE, &["snapshot", "restore", "-secret-file=secret", "backup"])
    }

    fn measure(&self, measures: &CommandMeasures, arguments: &[&str]) -> Result<Readings> {
        let server = self.node().pid();
        process::forget_peak(server)?;
        let resident = process::resident_bytes(server)?;
        let started = Instant::now();
        let mut child = self.command(arguments).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut peak = None;
        while child.try_wait()?.is_none() {
            peak = process::peak_bytes(child.id()).ok().or(peak);
            thread::sleep(SAMPLE_INTERVAL);
        }
        let elapsed = started.elapsed();
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());

        let megabytes = |bytes: u64| bytes as f64 / MEGABYTE as f64;
        let peak = peak.ok_or_else(|| anyhow!("the command ended before its memory was read"))?;
        let growth = process::peak_bytes(server)?.saturating_sub(resident);
        let mut readings = vec![(measures.time, elapsed.as_secs_f64()), (measures.command_peak, megabytes(peak))];
        readings.extend(measures.server_growth.map(|measure| (measure, megabytes(growth))));
        Ok(readings)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(arguments).current_dir(&self.dir);
        command.env("CONSUL_HTTP_ADDR", self.node().http().to_string()).env("CONSUL_HTTP_TOKEN", self.token);
        command
    }

    fn node(&self) -> &TestNode {
        self.federation.dc(0).node(0)
    }
}

fn put_random(token: &str, number: usize) -> Bytes {
    let mut random = vec![0; VALUE_BYTES];
    SystemRandom::new().fill(&mut random).expect("the system has random numbers");
    let value: String = random.iter().map(|byte| char::from(b'0' + byte % 64)).collect();
    with_token(token, "PUT", &format!("/v1/kv/bench/{number}"), &value)
}
