//! `tribune agent`: runs a node until a signal, an API request or a failure stops it.

mod flags;
mod init;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::sys::signal::Signal;
use tracing::{error, info, warn};
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSources, Diagnostic};
use tribune_agent::data_dir::{RejectedDataDir, check_format, create_directory};
use tribune_agent::logging::{LogHandle, LoggingThread};
use tribune_agent::runtimes::Runtimes;
use tribune_agent::setup::{MANAGEMENT_TOKEN_FILE, RedemptionError, awaited_enrollment};
use tribune_agent::telemetry;
use tribune_agent::{Daemon, DaemonExit, LEAVE_TIME_MAX};
use tribune_os::is_systemd_service;

use super::connection::block_on;
use super::output::CommandResult;
use crate::signals::HandledSignals;

pub(super) use flags::AgentArguments;

/// Timeout for a graceful shutdown without a leave, after which the process exits anyway. Kubernetes allows 30 s.
const STOP_WAIT: Duration = Duration::from_secs(28);

/// Interval between checks while this host waits for DHCP or a VPN.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the agent waits for an address that it can run without. The interface may never come, or belong to a
/// service that starts after this one, such as Docker.
const OPTIONAL_ADDRESS_WAIT: Duration = Duration::from_secs(30);

/// Open file limit that a busy server needs: one file per watcher or client connection.
const OPEN_FILES_TARGET: u64 = 65_536;

/// Exit code for an invalid configuration or a rejected data directory (`EX_CONFIG`). A restart would fail again.
pub(super) const EXIT_CONFIG: u8 = 78;

pub(super) fn run(arguments: AgentArguments) -> CommandResult {
    if std::process::id() == 1 {
        return init::supervise_agent();
    }
    // A handler stays installed, so these do not end an agent that still waits for its network.
    block_on(async { HandledSignals::listen(&[Signal::SIGHUP, Signal::SIGUSR1]).map(drop) })?;
    let sources = arguments.0;
    if let Err(error) = enroll(&sources) {
        eprintln!("==> {error:#}");
        let may_pass = error.downcast_ref().is_some_and(RedemptionError::may_pass);
        return Ok(if may_pass { ExitCode::FAILURE } else { ExitCode::from(EXIT_CONFIG) });
    }
    let PreparedAgent { settings, log, thread, pid_file } = match prepare(&sources) {
        Ok(prepared) => prepared,
        Err(refused) => {
            eprintln!("{refused:#}");
            return Ok(ExitCode::from(EXIT_CONFIG));
        }
    };

    let runtimes = Runtimes::start()?;
    let code = run_daemon(&runtimes, settings, sources, log, thread);
    runtimes.shut_down();
    drop(pid_file);
    code
}

/// Redeems the configured invitation, unless this host has joined before.
fn enroll(sources: &ConfigSources) -> anyhow::Result<()> {
    let Some((setup, code)) = awaited_enrollment(sources) else { return Ok(()) };
    println!("==> Joining datacenter {} as a {}...", code.datacenter, code.role);
    if block_on(Box::pin(setup.join(&code, false)))?.has_management_token {
        println!("==> The management token is in {}", setup.config_dir.join(MANAGEMENT_TOKEN_FILE).display());
    }
    Ok(())
}

/// The resources set up before the daemon starts.
struct PreparedAgent {
    settings: Settings,
    log: LogHandle,
    thread: LoggingThread,
    pid_file: Option<PidFile>,
}

/// Reads the configuration again and again, until this host has the addresses that it names.
fn wait_for_addresses(sources: &ConfigSources) -> anyhow::Result<(Settings, Vec<Diagnostic>)> {
    let mut deadline = Instant::now() + OPTIONAL_ADDRESS_WAIT;
    let mut announced = None;
    loop {
        // Configuration errors use Consul's format.
        let (settings, warnings) = Settings::read(sources).map_err(|refused| anyhow!("==> {refused}"))?;
        let network = &settings.network;
        // Other interfaces, such as that of a VPN, may come only after the main one.
        if network.awaited_address.is_some() {
            deadline = Instant::now() + OPTIONAL_ADDRESS_WAIT;
        }
        let optional = if Instant::now() < deadline { network.optional_address.clone() } else { None };
        let awaited = network.awaited_address.clone().or(optional);
        if awaited != announced {
            let status = awaited.as_ref().map(|missing| format!("Waiting for {missing}."));
            notify_systemd(&format!("STATUS={}", status.as_deref().unwrap_or_default()));
            if let Some(status) = status {
                println!("==> {status}");
            }
            announced = awaited;
        }
        if announced.is_none() {
            return Ok((settings, warnings));
        }
        std::thread::sleep(ADDRESS_POLL_INTERVAL);
    }
}

/// Reads the configuration, starts logging and writes the PID file.
fn prepare(sources: &ConfigSources) -> anyhow::Result<PreparedAgent> {
    let (settings, warnings) = wait_for_addresses(sources)?;
    // The log and the PID file may be inside the data directory.
    if let Some(data_dir) = &settings.data_dir {
        check_format(data_dir).map_err(|rejected| anyhow!("==> {rejected}"))?;
    }

    println!("==> Starting Tribune agent...");
    let open_files = tribune_os::raise_open_file_limit().context("failed to read the open file limit")?;
    let (log, thread) = LogHandle::start(&settings.logging).context("failed to open the log; check log_file")?;
    telemetry::metrics();
    tribune_trust_store::install_crypto_provider();
    for warning in warnings {
        warn!(place = %warning.location, "{}", warning.text);
    }
    if open_files < OPEN_FILES_TARGET {
        warn!(limit = open_files, "open file limit is low: raise it to {OPEN_FILES_TARGET} (LimitNOFILE, ulimit -n)");
    }
    let pid_file = settings.pid_file.clone().map(|path| PidFile::write(path, settings.data_dir.as_deref()));
    Ok(PreparedAgent { pid_file: pid_file.transpose()?, settings, log, thread })
}

fn run_daemon(
    runtimes: &Runtimes,
    settings: Settings,
    sources: ConfigSources,
    log: LogHandle,
    thread: LoggingThread,
) -> CommandResult {
    let requests = runtimes.requests.handle().clone();
    let code = runtimes.consensus.block_on(async {
        let mut signals = HandledSignals::listen(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGUSR1])?;
        let start = Daemon::start(settings.clone(), log, Some(sources), requests);
        let started = tokio::select! {
            started = start => started,
            signal = next_stop_signal(&mut signals) => {
                info!(%signal, "agent stopped during startup");
                // See `run_until_shutdown` for why systemd gets another code.
                return Ok(if is_systemd_service() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
            }
        };
        let daemon = match started {
            Ok(daemon) => daemon,
            Err(error) => {
                error!(%error, "failed to start agent");
                if error.is::<RejectedDataDir>() {
                    eprintln!("==> {error}");
                    return Ok(ExitCode::from(EXIT_CONFIG));
                }
                return Err(anyhow!("==> {error}"));
            }
        };
        thread.print_banner(&tribune_agent::startup_banner(&settings, &daemon));
        info!("agent running: serving HTTP and DNS");
        notify_systemd("READY=1");
        Ok(run_until_shutdown(daemon, &settings, &mut signals).await)
    });
    drop(thread);
    code
}

async fn run_until_shutdown(mut daemon: Daemon, settings: &Settings, signals: &mut HandledSignals) -> ExitCode {
    let mut has_failed = false;
    let (reason, leaves) = loop {
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::SIGHUP => reload_config(&daemon).await,
                Signal::SIGUSR1 => eprint!("{}", telemetry::render_text(telemetry::metrics(), &settings.telemetry)),
                Signal::SIGINT => break (format!("caught {signal}"), daemon.leave_settings().on_interrupt),
                _ => break (format!("caught {signal}"), daemon.leave_settings().on_terminate),
            },
            ending = daemon.wait_for_exit() => match ending {
                DaemonExit::Leave => break ("leave requested through the API".to_owned(), true),
                DaemonExit::Failure(cause) => {
                    error!(why = %cause, "agent stopping after a fatal error");
                    has_failed = true;
                    break (cause, false);
                }
            },
        }
    };
    notify_systemd("STOPPING=1");
    let has_left = stop_daemon(daemon, &reason, leaves, signals).await;
    // Consul exits with 1 unless it has left. systemd would mark the unit as failed for that, and SuccessExitStatus is no
    // remedy, because it also hides the failures of ExecReload and ExecStartPre.
    let is_ordinary_stop = !leaves && !has_failed && is_systemd_service();
    if has_left || is_ordinary_stop { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Waits for SIGINT or SIGTERM.
async fn next_stop_signal(signals: &mut HandledSignals) -> Signal {
    loop {
        let signal = signals.next().await;
        if matches!(signal, Signal::SIGINT | Signal::SIGTERM) {
            return signal;
        }
    }
}

async fn reload_config(daemon: &Daemon) {
    info!("caught SIGHUP, reloading configuration");
    let result = daemon.reload().await;
    if let Err(error) = &result {
        error!(%error, "reload failed");
    }
    // Not announced with READY=1, on which systemd would end the reload as a success before ExecReload has exited.
    super::reload::publish_result(&result);
}

/// Returns the timeout of a shutdown. It must not end a server's removal from Raft halfway.
fn stop_timeout(leaves: bool) -> Duration {
    if leaves { LEAVE_TIME_MAX + STOP_WAIT } else { STOP_WAIT }
}

/// Shuts down gracefully within [`stop_timeout`], and returns whether the agent has left its datacenter. A second signal
/// exits immediately.
async fn stop_daemon(daemon: Daemon, reason: &str, leaves: bool, signals: &mut HandledSignals) -> bool {
    if leaves {
        info!(reason, "Gracefully shutting down agent: leaving the datacenter");
    } else {
        info!(reason, "Graceful shutdown disabled. Exiting: the node stays in the catalog");
    }
    let timeout = stop_timeout(leaves);
    tokio::select! {
        stopped = tokio::time::timeout(timeout, daemon.stop(leaves)) => match stopped {
            Ok(has_left) => return has_left,
            Err(_) => warn!(waited = ?timeout, "shutdown timed out; acknowledged writes are on disk"),
        },
        signal = next_stop_signal(signals) => {
            warn!(%signal, "caught a second signal, exiting immediately; acknowledged writes are on disk");
        }
    }
    false
}

/// Sends a state such as `READY=1` to systemd. The agent works without it, so a failure is only logged.
fn notify_systemd(state: &str) {
    if let Err(error) = tribune_os::notify_systemd(state) {
        warn!(%error, "failed to notify systemd");
    }
}

/// A PID file, removed on drop.
struct PidFile(PathBuf);

impl PidFile {
    /// Writes the file. If it is inside the data directory, creates that first, because it may not exist yet.
    fn write(path: PathBuf, data_dir: Option<&Path>) -> anyhow::Result<Self> {
        if let Some(data_dir) = data_dir.filter(|data_dir| path.starts_with(data_dir)) {
            create_directory(data_dir)?;
        }
        let text = format!("{}\n", std::process::id());
        std::fs::write(&path, text).with_context(|| {
            format!("failed to write pid_file {}; check the path and its permissions", path.display())
        })?;
        Ok(Self(path))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            eprintln!("failed to remove pid_file {}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leave_ends_before_the_agent_and_systemd_give_up() {
        let unit = include_str!("../../../../configs/tribune.service");
        let seconds = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec=")).unwrap();
        assert!(LEAVE_TIME_MAX < stop_timeout(true));
        assert!(stop_timeout(true) < Duration::from_secs(seconds.parse().unwrap()));
    }
}
