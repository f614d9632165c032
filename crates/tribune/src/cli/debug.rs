//! `tribune debug`: captures diagnostics over a period of time into an archive.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt;
use serde_json::value::RawValue;
use tokio::time::{Instant, MissedTickBehavior};
use tribune_api::GoDuration;
use tribune_client::{ApiQuery, Client, agent};

use super::connection::{ConnectionArguments, block_on};
use super::incomplete::end_incomplete;
use super::output::{CommandResult, print, request_failed};

/// Maximum number of log bytes captured, so that the archive stays small enough to share.
const LOG_BYTES_MAX: usize = 64 << 20;

/// Minimum sampling interval. At half the agent's metrics interval no sample is missed, and a shorter one adds nothing.
const INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The available capture targets.
const TARGETS: [&str; 6] = ["agent", "cluster", "host", "logs", "members", "metrics"];

/// Captures an agent's state, logs and metrics into an archive. Review the archive before sharing it.
#[derive(Debug, clap::Args)]
pub(super) struct DebugArguments {
    /// Duration of the capture.
    #[arg(long, default_value = "2m", value_parser = parse_duration)]
    duration: Duration,
    /// Accepted only to explain that past events cannot be captured.
    #[arg(long, hide = true)]
    since: Option<String>,
    /// Interval between metrics samples.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    interval: Duration,
    /// Captures only this target: agent, members (or cluster), host, logs or metrics. Can be repeated.
    #[arg(long, value_name = "WHAT", value_parser = TARGETS)]
    capture: Vec<String>,
    /// Path of the archive. The extension .tar.gz is appended.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Writes an archive. Use -archive=false to write a directory instead.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true",
          action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new(),
          value_name = "BOOL")]
    archive: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &DebugArguments) -> CommandResult {
    if arguments.since.as_ref().is_some_and(|since| !since.is_empty()) {
        bail!(
            "-since is not supported: use -duration to capture from now on, `tribune history -since` for past \
             changes, or the system journal for past logs"
        );
    }
    if arguments.interval < INTERVAL_MIN {
        bail!("interval must be at least {}", GoDuration::from(INTERVAL_MIN));
    }
    if arguments.duration < arguments.interval {
        bail!("duration must be at least the interval, {}", GoDuration::from(arguments.interval));
    }

    let started = unix_seconds();
    let base = arguments.output.clone().unwrap_or_else(|| format!("tribune-debug-{started}").into());
    let client = arguments.connection.build_client()?;
    if !arguments.archive {
        DirBuilder::new().mode(0o700).create(&base).with_context(|| format!("Error creating {}", base.display()))?;
        let capture = block_on(capture_files(&client, arguments))?;
        write_dir(&base, &capture.files)?;
        return capture.finish(&format!("Saved debug directory: {}\n", base.display()));
    }

    let archive = base.with_added_extension("tar.gz");
    // Create the archive first, so that an unwritable path fails before the capture.
    let file = create_archive(&archive)?;
    let gathered = block_on(capture_files(&client, arguments));
    let written = gathered.and_then(|capture| {
        write_archive(file, started, &capture.files).with_context(|| format!("Error writing {}", archive.display()))?;
        Ok(capture)
    });
    let capture = written.inspect_err(|_| {
        // Remove the partial archive on a best-effort basis.
        let _ = fs::remove_file(&archive);
    })?;
    capture.finish(&format!("Saved debug archive: {}\n", archive.display()))
}

type ArchivedFiles = Vec<(String, Vec<u8>)>;

/// What was captured, and what was requested but is missing.
#[derive(Default)]
struct DebugCapture {
    files: ArchivedFiles,
    omissions: Vec<String>,
}

impl DebugCapture {
    fn extend(&mut self, other: Self) {
        self.files.extend(other.files);
        self.omissions.extend(other.omissions);
    }

    /// Prints `saved`, and returns the exit code.
    fn finish(&self, saved: &str) -> CommandResult {
        print(saved)?;
        if self.omissions.is_empty() { Ok(ExitCode::SUCCESS) } else { end_incomplete(self.omissions.join("\n")) }
    }
}

impl DebugArguments {
    fn captures(&self, target: &str) -> bool {
        let is_target = |requested: &String| requested == target || (requested == "members" && target == "cluster");
        self.capture.is_empty() || self.capture.iter().any(is_target)
    }
}

/// Captures the requested targets. Fails if the agent is unreachable at the start. Later failed samples are skipped.
async fn capture_files(client: &Client, arguments: &DebugArguments) -> anyhow::Result<DebugCapture> {
    print("Starting debugger and capturing static information...\n")?;
    let mut capture = DebugCapture::default();
    let fixed = [("agent", agent::info().raw()), ("cluster", agent::members().raw()), ("host", agent::host().raw())];
    for (target, query) in fixed.into_iter().filter(|(target, _)| arguments.captures(target)) {
        let response =
            client.query(&query).await.map_err(|error| request_failed("Error querying target agent", &error))?;
        capture.files.push((format!("{target}.json"), response.value.get().as_bytes().to_vec()));
    }

    print(format!("Beginning capture for {}...\n", GoDuration::from(arguments.duration)))?;
    let until = Instant::now() + arguments.duration;
    let metrics = capture_metrics(client, arguments, until);
    let log = capture_log(client, arguments.captures("logs"), until);
    tokio::select! {
        // An agent that denies the log request does so immediately.
        gathered = async { tokio::try_join!(async { Ok(metrics.await) }, log) } => {
            let (metrics, log) = gathered?;
            capture.extend(metrics);
            capture.extend(log);
        }
        _ = tokio::signal::ctrl_c() => {
            capture.omissions.push("Interrupted: only the static information was saved".to_owned());
        }
    }
    Ok(capture)
}

async fn capture_metrics(client: &Client, arguments: &DebugArguments, until: Instant) -> DebugCapture {
    let mut capture = DebugCapture::default();
    if !arguments.captures("metrics") {
        return capture;
    }
    let query: ApiQuery<Box<RawValue>> = agent::metrics().raw();
    let mut ticks = tokio::time::interval(arguments.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while tokio::time::timeout_at(until, ticks.tick()).await.is_ok() {
        match client.query(&query).await {
            Ok(response) => {
                capture
                    .files
                    .push((format!("{}/metrics.json", unix_seconds()), response.value.get().as_bytes().to_vec()));
            }
            Err(error) => {
                capture.omissions = vec![request_failed("Samples of the metrics are missing", &error).to_string()]
            }
        }
    }
    capture
}

async fn capture_log(client: &Client, requested: bool, until: Instant) -> anyhow::Result<DebugCapture> {
    let mut capture = DebugCapture::default();
    if !requested {
        return Ok(capture);
    }
    let opened = client.stream_log("debug", false).await;
    let lines = opened.map_err(|error| request_failed("Error querying target agent", &error))?;
    let mut lines = std::pin::pin!(lines);
    let mut log = Vec::new();
    while let Ok(next) = tokio::time::timeout_at(until, lines.next()).await {
        let Some(Ok(piece)) = next else {
            capture.omissions.push("The log ends early, because the connection to the agent was closed".to_owned());
            break;
        };
        if log.len() + piece.len() > LOG_BYTES_MAX {
            capture.omissions.push(format!("The log ends early, at its limit of {} MiB", LOG_BYTES_MAX >> 20));
            break;
        }
        log.extend_from_slice(&piece);
    }
    capture.files.push(("agent.log".to_owned(), log));
    Ok(capture)
}

fn create_archive(archive: &Path) -> anyhow::Result<File> {
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(archive);
    opened.with_context(|| format!("Error creating {}", archive.display()))
}

fn write_archive(file: File, started: u64, files: &ArchivedFiles) -> anyhow::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(started);
        tar.append_data(&mut header, format!("tribune-debug-{started}/{name}"), bytes.as_slice())?;
    }
    let mut file = tar.into_inner().and_then(GzEncoder::finish)?;
    Ok(file.flush().and_then(|()| file.sync_all())?)
}

fn write_dir(dir: &Path, files: &ArchivedFiles) -> anyhow::Result<()> {
    for (name, bytes) in files {
        let file = dir.join(name);
        let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&file, bytes));
        written.with_context(|| format!("Error writing {}", file.display()))?;
    }
    Ok(())
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let span = super::flag::parse_duration_with_days(text).map_err(|error| format!("{error}"))?;
    span.to_positive_duration().ok_or_else(|| "must be greater than zero".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_private_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let archive = dir.path().join("a.tar.gz");
        let files = vec![("agent.json".to_owned(), b"{}".to_vec())];
        write_archive(create_archive(&archive).unwrap(), 7, &files).unwrap();
        let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(&archive).unwrap()));
        let paths = tar.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned());
        assert_eq!(paths.collect::<Vec<_>>(), [PathBuf::from("tribune-debug-7/agent.json")]);
        assert!(create_archive(&archive).unwrap_err().to_string().starts_with("Error creating"));
    }

    #[test]
    fn durations_use_gos_syntax() {
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert!(parse_duration("0s").is_err() && parse_duration("x").is_err());
    }
}
