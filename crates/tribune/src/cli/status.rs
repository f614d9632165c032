//! `tribune status`: a one-screen summary of cluster health, with problems and suggested fixes.
//!
//! ```text
//!   cluster_status (queries the agent) ─▶ problem (diagnoses) ─▶ report (renders, 80 columns)
//! ```

mod backups;
mod cluster_status;
mod fetch;
mod idle_consul;
mod problem;
mod report;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde_json::json;
use terminal_size::{Height, Width, terminal_size};
use tribune_client::Client;

use self::cluster_status::ClusterStatus;
use self::report::{COLUMNS_MIN, ReportStyle};

pub(super) use self::problem::{format_age, format_seconds};

use super::connection::{ConnectionArguments, block_on};
use super::debug::parse_duration;
use super::output::{CommandResult, OutputFormat, print, replace_controls, stdout_closed};
use crate::demo::KeyPresses;
use crate::signals::HandledSignals;

/// Exit code if the cluster has problems. Exit code 1 means that the agent could not be queried.
const EXIT_UNHEALTHY: u8 = 2;

/// Refresh interval of `-watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Time between two attempts of `-wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Shows cluster health: problems and suggested fixes, then servers, datacenters, critical checks and maintenance.
/// Exits with 0 if the registry is healthy, 2 if it has problems, and 1 if the agent or datacenter does not respond.
/// Warnings, such as the failing checks of applications, do not affect the exit code.
#[derive(Debug, clap::Args)]
pub(super) struct StatusArguments {
    /// Refreshes every two seconds until q or Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Waits up to this long for the agent to respond and the registry to become healthy, such as 2m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "watch")]
    wait: Option<Duration>,
    /// Datacenter to describe. Defaults to the agent's.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &StatusArguments) -> CommandResult {
    let as_json = arguments.format.is_json();
    let datacenter = arguments.datacenter.as_deref().filter(|name| !name.is_empty());
    if arguments.watch {
        let client = arguments.connection.build_client()?;
        return block_on(watch(&client, datacenter, as_json));
    }
    let status = block_on(wait_until_healthy(&arguments.connection, datacenter, arguments.wait.unwrap_or_default()))?;
    print(describe(&status, as_json))?;
    let is_well = problem::find(&status, Timestamp::now()).is_empty();
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNHEALTHY) })
}

/// Returns the first healthy status, or the last result once `wait` has passed. Prints each new obstacle.
async fn wait_until_healthy(
    connection: &ConnectionArguments,
    datacenter: Option<&str>,
    wait: Duration,
) -> anyhow::Result<ClusterStatus> {
    let started = Instant::now();
    let mut printed = String::new();
    loop {
        // An agent that is still starting has no operator socket yet.
        let client = connection.build_client()?;
        let result = ClusterStatus::query(&client, datacenter).await;
        let obstacle = match &result {
            Ok(status) => problem::find(status, Timestamp::now()).into_iter().next().map(|problem| problem.what),
            Err(error) => Some(error.to_string()),
        };
        let Some(obstacle) = obstacle.filter(|_| started.elapsed() < wait) else { return result };

        // A growing age or a shrinking lag is the same obstacle.
        let without_numbers = obstacle.replace(char::is_numeric, "");
        if without_numbers != printed {
            eprintln!("Waiting: {}", replace_controls(obstacle.lines().next().unwrap_or_default()));
            printed = without_numbers;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Formats one status sample as text or as a single line of JSON.
fn describe(status: &ClusterStatus, as_json: bool) -> String {
    let now = Timestamp::now();
    let problems = problem::find(status, now);
    if as_json {
        let warnings = problem::warnings(status);
        let body =
            json!({"Healthy": problems.is_empty(), "Problems": problems, "Warnings": warnings, "Status": status});
        return format!("{body}\n");
    }
    report::text(status, &problems, now, report_style())
}

fn report_style() -> ReportStyle {
    let is_terminal = io::stdout().is_terminal();
    let columns = terminal_size().filter(|_| is_terminal).map_or(COLUMNS_MIN, |(Width(columns), _)| columns.into());
    let has_colors = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    ReportStyle { columns: columns.max(COLUMNS_MIN), has_colors }
}

/// Refreshes the status until `q`, a signal, or standard output is closed. Fails if the first query fails. Later errors
/// are displayed instead.
async fn watch(client: &Client, datacenter: Option<&str>, as_json: bool) -> CommandResult {
    let mut signals = HandledSignals::listen(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP])?;
    let mut text = describe(&ClusterStatus::query(client, datacenter).await?, as_json);
    let mut keys = KeyPresses::open();
    let screen = (!as_json && io::stdout().is_terminal()).then(FullScreen::open);
    loop {
        match &screen {
            Some(screen) => screen.show(&text)?,
            // JSON output has one line per sample.
            None if as_json => print(&text)?,
            None => print(format!("{text}\n"))?,
        }
        let next = async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            ClusterStatus::query(client, datacenter).await
        };
        tokio::select! {
            status = next => text = status.map_or_else(|error| format!("{error:#}\n"), |status| describe(&status, as_json)),
            _ = signals.next() => break,
            () = wait_for_quit(&mut keys) => break,
            () = stdout_closed() => break,
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn wait_for_quit(keys: &mut KeyPresses) {
    while keys.next_key().await != 'q' {}
}

/// The terminal's alternate screen. Dropping it restores the main screen.
struct FullScreen;

impl FullScreen {
    fn open() -> Self {
        // If this write fails, the following ones fail too.
        let _ = print("\x1b[?1049h\x1b[?25l");
        Self
    }

    /// Overwrites the screen line by line to avoid flicker. Omits lines that do not fit.
    fn show(&self, text: &str) -> anyhow::Result<()> {
        let rows = terminal_size().map_or(24, |(_, Height(rows))| usize::from(rows));
        let shown = text.lines().take(rows.saturating_sub(1)).map(|line| format!("{line}\x1b[K\r\n"));
        print(format!("\x1b[H{}\x1b[J", shown.collect::<String>()))
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        let _ = print("\x1b[?25h\x1b[?1049l");
    }
}
