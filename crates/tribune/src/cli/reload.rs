//! `tribune reload`: reloads the agent's configuration, and reports the changes that were not applied.
//!
//! A signal has no response, and systemd has no token for the API. The agent therefore leaves the result of a SIGHUP in
//! the runtime directory of its unit, where `-pid` waits for it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::warn;

use super::connection::ConnectionArguments;
use super::incomplete::end_incomplete;
use super::output::{CommandResult, print, replace_controls};

/// How long `-pid` waits for the result. A reload may wait for the servers several times.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reloads the agent's configuration files. Exits with 2 if some changes were not applied, and names them.
#[derive(Debug, clap::Args)]
pub(super) struct ReloadArguments {
    /// For ExecReload in a systemd unit: sends SIGHUP to this process instead of calling the API. If the unit has a
    /// RuntimeDirectory, fails unless all changes were applied.
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pid: Option<i32>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &ReloadArguments) -> CommandResult {
    if let Some(pid) = arguments.pid {
        return reload_by_signal(Pid::from_raw(pid));
    }
    let unapplied = arguments.connection.send("Error reloading", async |client| client.reload_agent().await)?;
    print("Configuration reload triggered\n")?;
    if !unapplied.is_empty() {
        return end_incomplete(describe_unapplied(&unapplied));
    }
    Ok(ExitCode::SUCCESS)
}

/// Leaves the result of a SIGHUP for `-pid`. The file is empty if all changes were applied.
pub(super) fn publish_result(result: &anyhow::Result<BTreeMap<String, String>>) {
    let Some(file) = result_file(Pid::this()) else { return };
    let text = match result {
        Ok(unapplied) => describe_unapplied(unapplied),
        Err(error) => format!("{error:#}"),
    };
    if let Err(error) = tribune_os::replace_file_unsynced(&file, text.as_bytes(), 0o600) {
        warn!(%error, file = %file.display(), "failed to write the result of the reload");
    }
}

fn reload_by_signal(pid: Pid) -> CommandResult {
    let file = result_file(pid);
    if let Some(earlier) = file.as_ref().filter(|file| file.exists()) {
        fs::remove_file(earlier).with_context(|| format!("cannot remove {}", earlier.display()))?;
    }
    kill(pid, Signal::SIGHUP).with_context(|| format!("cannot signal process {pid}"))?;
    let Some(file) = file else { return Ok(ExitCode::SUCCESS) };

    let deadline = Instant::now() + RESULT_TIMEOUT;
    while Instant::now() < deadline {
        match fs::read_to_string(&file) {
            Ok(text) => {
                ensure!(text.is_empty(), "{}", text.trim_end());
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => std::thread::sleep(RESULT_POLL_INTERVAL),
            Err(error) => bail!("cannot read {}: {error}", file.display()),
        }
    }
    bail!("the agent has not reported the result of the reload; check its log")
}

fn result_file(pid: Pid) -> Option<PathBuf> {
    let directories = env::var_os("RUNTIME_DIRECTORY")?;
    let first = env::split_paths(&directories).find(|directory| directory.is_absolute())?;
    Some(first.join(format!("reload-{pid}")))
}

fn describe_unapplied(unapplied: &BTreeMap<String, String>) -> String {
    if unapplied.is_empty() {
        return String::new();
    }
    let mut text = "These changes were not applied, and all others were:\n".to_owned();
    for (subject, advice) in unapplied {
        text.push_str(&format!("  {}: {}\n", replace_controls(subject), replace_controls(advice)));
    }
    text
}
