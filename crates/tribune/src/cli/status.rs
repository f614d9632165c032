//! `tribune status`: a one-screen summary of cluster health, with problems and suggested fixes.
//!
//! ```text
//!   fetch (queries the agent) ─▶ tribune_api::diagnosis ─▶ report (renders, 80 columns)
//! ```

mod fetch;
mod report;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde_json::json;
use terminal_size::{Width, terminal_size};
use tribune_api::diagnosis::{ClusterStatus, Problem, diagnose};
use tribune_client::Client;

use self::fetch::query_status;
use self::report::{COLUMNS_MIN, ReportStyle};

use super::connection::{ConnectionArguments, block_on};
use super::debug::parse_duration;
use super::output::{CommandResult, OutputFormat, print, replace_controls, stdout_closed};
use crate::demo::KeyPresses;
use crate::signals::HandledSignals;
use crate::terminal::{FullScreen, has_colors, print_colored};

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
    print_colored(&describe(&status, as_json))?;
    let is_well = worst_fault(&status).is_none();
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNHEALTHY) })
}

/// Returns the first healthy status, or the last result once `wait` has passed. Prints each new obstacle.
async fn wait_until_healthy(
    connection: &ConnectionArguments,
    datacenter: Option<&str>,
    wait: Duration,
) -> anyhow::Result<ClusterStatus> {
    let started = Instant::now();
    let mut printed = None;
    loop {
        // An agent that is still starting has no operator socket yet.
        let client = connection.build_client()?;
        let result = query_status(&client, datacenter).await;
        // A growing age or a shrinking lag is the same obstacle.
        let obstacle = match &result {
            Ok(status) => worst_fault(status).map(|problem| ((Some(problem.kind), problem.subject), problem.what)),
            Err(error) => Some(((None, error.to_string()), error.to_string())),
        };
        let (identity, text) = match obstacle {
            Some(obstacle) if started.elapsed() < wait => obstacle,
            _ => return result,
        };
        if printed.as_ref() != Some(&identity) {
            eprintln!("Waiting: {}", replace_controls(text.lines().next().unwrap_or_default()));
            printed = Some(identity);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn worst_fault(status: &ClusterStatus) -> Option<Problem> {
    diagnose(status, Timestamp::now()).into_iter().find(Problem::is_critical)
}

/// Formats one status sample as text or as a single line of JSON.
fn describe(status: &ClusterStatus, as_json: bool) -> String {
    let now = Timestamp::now();
    let problems = diagnose(status, now);
    if as_json {
        let (problems, warnings): (Vec<_>, Vec<_>) = problems.into_iter().partition(Problem::is_critical);
        let body =
            json!({"Healthy": problems.is_empty(), "Problems": problems, "Warnings": warnings, "Status": status});
        return format!("{body}\n");
    }
    report::text(status, &problems, now, report_style())
}

fn report_style() -> ReportStyle {
    let is_terminal = io::stdout().is_terminal();
    let columns = match terminal_size() {
        Some((Width(columns), _)) if is_terminal => usize::from(columns),
        _ => COLUMNS_MIN,
    };
    ReportStyle { columns: columns.max(COLUMNS_MIN), has_colors: has_colors() }
}

/// Refreshes the status until `q`, a signal, or standard output is closed. Fails if the first query fails. Later errors
/// are displayed instead.
async fn watch(client: &Client, datacenter: Option<&str>, as_json: bool) -> CommandResult {
    let mut signals = HandledSignals::listen(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP])?;
    let mut text = describe(&query_status(client, datacenter).await?, as_json);
    let mut keys = KeyPresses::open();
    let screen = (!as_json && io::stdout().is_terminal()).then(FullScreen::open);
    loop {
        match &screen {
            Some(screen) => screen.show(&text)?,
            // JSON output has one line per sample.
            None if as_json => print(&text)?,
            None => print_colored(&format!("{text}\n"))?,
        }
        let next = async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            query_status(client, datacenter).await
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
