//! `tribune lock`: runs a program while a lock is held.

mod child;
mod once;
mod schedule;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures::future::pending;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use tribune_client::lock::{DistributedLock, LockError, LockSettings};
use tribune_client::{Client, Config};

use self::child::{reads_terminal, start_child};
use self::once::{JobClaim, PeriodicJob};
use super::connection::{ScopeArguments, block_on};
use super::health::parse_positive_duration;
use super::output::{CommandResult, succeed_with};
use crate::signals::HandledSignals;

/// Exit code with -child-exit-code if the child failed. Matches Consul.
const CHILD_FAILED: u8 = 2;

/// Time allowed for stopping the child: five seconds from SIGTERM to SIGKILL, and as much again for a busy machine. It
/// must not exceed the TTL, which is how long a session outlasts the moment at which its holder gives up.
const CHILD_STOP_MAX: Duration = Duration::from_secs(10);

/// The shortest period of -once-per. A start takes too large a part of a shorter one.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// How the program has ended. The record of -once-per stores these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ProgramEnd {
    Succeeded,
    Failed,
    LockLost,
    Interrupted,
}

/// How the wait for the lock has ended.
enum LockTurn {
    Acquired,
    /// Another start runs the job of -once-per, as this text explains.
    Skipped(String),
}

/// Acquires a lock, runs a program while holding it, and then releases it. Stops the program if the lock is lost.
#[derive(Debug, clap::Args)]
pub(super) struct LockArguments {
    /// Maximum number of holders. A value above 1 uses a semaphore.
    #[arg(long = "n", value_name = "COUNT", default_value_t = 1, allow_negative_numbers = true)]
    holders: i64,
    /// Human-readable session name. Defaults to one derived from the program and the prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Maximum time to wait for the lock, such as 10s. By default it waits indefinitely.
    #[arg(long, alias = "try", value_name = "DURATION")]
    timeout: Option<String>,
    /// Skips the program if any host has started it in this period, such as 24h, even if that run failed. A start may
    /// be early by a tenth of the period. In a federation, all sites must pass the same -datacenter.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration)]
    once_per: Option<Duration>,
    /// Number of consecutive failed lock checks to tolerate before stopping the program.
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    monitor_retry: u32,
    /// Passes standard input to the program.
    #[arg(long)]
    pass_stdin: bool,
    /// Runs the program with the shell in SHELL; -shell=false runs it directly.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true",
          action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new(),
          value_name = "BOOL")]
    shell: bool,
    /// Exits with code 2 if the program exits with a nonzero code.
    #[arg(long)]
    child_exit_code: bool,
    /// Prints progress messages.
    #[arg(long)]
    verbose: bool,
    /// The KV prefix for the lock's keys, then the program and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PREFIX CHILD")]
    words: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &LockArguments) -> CommandResult {
    let Some((prefix, words)) = arguments.words.split_first().filter(|(_, words)| !words.is_empty()) else {
        bail!("Key prefix and child command must be specified");
    };
    let holders_max = match usize::try_from(arguments.holders) {
        Ok(count @ 1..) => count,
        _ => bail!("Lock holder limit must be positive"),
    };
    if let Some(period) = arguments.once_per {
        ensure!(holders_max == 1, "-once-per runs one program, so it cannot be used with -n above 1");
        ensure!(period >= PERIOD_MIN, "-once-per must be at least 1s");
    }
    let timeout = parse_timeout(arguments.timeout.as_deref())?;
    let prefix = prefix.strip_prefix('/').unwrap_or(prefix);
    let mut settings = LockSettings {
        holders_max,
        name: match arguments.name.as_str() {
            "" => format!("Consul lock for '{}' at '{prefix}'", words.join(" ")),
            name => name.to_owned(),
        },
        monitor_retries: arguments.monitor_retry,
        ..LockSettings::new(prefix)
    };

    let datacenter = arguments.scope.datacenter().map(str::to_owned);
    if datacenter.is_some() {
        // A holder that is cut off does not learn that its session was destroyed, and runs until its TTL has passed.
        settings.lock_delay = Some(settings.ttl + CHILD_STOP_MAX);
    }
    let client = Client::new(Config { datacenter, ..arguments.scope.connection.build_config()? })?;

    block_on(async {
        let mut job = None;
        if let Some(period) = arguments.once_per {
            let job = job.insert(PeriodicJob::prepare(client.clone(), prefix, period).await?);
            if let Some(explanation) = job.find_earlier_run().await? {
                return succeed_with(explanation + "\n");
            }
        }

        let mut stop = HandledSignals::for_termination()?;
        arguments.print_verbose(&format!("Setting up lock at path: {prefix}/.lock"));
        let lock = DistributedLock::prepare(client, settings);
        let mut lock = lock.await.map_err(|error| arguments.setup_failed(&error))?;
        arguments.print_verbose("Attempting lock acquisition");
        let turn = acquire_lock(&mut lock, job.as_ref(), timeout, &mut stop).await;
        if let Ok(LockTurn::Acquired) = turn {
            return hold_lock(arguments, lock, job.as_ref(), words, &mut stop).await;
        }
        // Anything that cannot be cleaned up now expires later.
        let _ = lock.stop_waiting().await;
        if let LockTurn::Skipped(explanation) = turn? {
            println!("{explanation}");
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Runs the program under the acquired lock, unless it has already run in this period, and releases the lock.
async fn hold_lock(
    arguments: &LockArguments,
    mut lock: DistributedLock,
    job: Option<&PeriodicJob>,
    words: &[String],
    stop: &mut HandledSignals,
) -> CommandResult {
    let mut claimed = None;
    if let Some(job) = job {
        let session = lock.session_id().to_owned();
        let claim = tokio::select! {
            claim = job.claim(&session) => claim,
            reason = lock.wait_until_lost() => Err(job.unclaimed(&format!("the lock was lost: {reason}"))),
        };
        match claim {
            Ok(JobClaim::Granted(record)) => claimed = Some((job, record)),
            Ok(JobClaim::Skipped(explanation)) => {
                // A lock that cannot be released now expires later.
                let _ = lock.release().await;
                return succeed_with(explanation + "\n");
            }
            Err(error) => {
                let _ = lock.release().await;
                return Err(error);
            }
        }
    }
    if !reads_terminal(arguments.pass_stdin) {
        // Ctrl-Z would suspend the renewal of the lock but not the program. The handler outlasts its listener.
        HandledSignals::listen(&[Signal::SIGTSTP])?;
    }

    arguments.print_verbose(&format!("Starting handler '{}'", words.join(" ")));
    let end = run_program(arguments, &mut lock, words, stop).await;
    if let Some((job, record)) = claimed {
        job.finish(record, end).await;
    }
    lock.release().await.map_err(|error| anyhow!("Lock release failed: {error}"))?;
    let propagates = arguments.child_exit_code && matches!(end, ProgramEnd::Failed | ProgramEnd::LockLost);
    Ok(if propagates { ExitCode::from(CHILD_FAILED) } else { ExitCode::SUCCESS })
}

impl LockArguments {
    fn setup_failed(&self, error: &LockError) -> anyhow::Error {
        let text = format!("Lock setup failed: {error}");
        // A datacenter that supports sessions without a node adds its own advice to this text.
        if let Some(name) = self.scope.datacenter()
            && text.contains("Missing node registration")
            && !text.contains("Missing node registration:")
        {
            return anyhow!("{text}\nIf {name} is another datacenter, upgrade it to take its locks from here.");
        }
        anyhow!(text)
    }

    fn print_verbose(&self, text: &str) {
        if self.verbose {
            eprintln!("{text}");
        }
    }
}

/// Waits for the lock until the timeout, a signal, or the run of `job` by another host.
async fn acquire_lock(
    lock: &mut DistributedLock,
    job: Option<&PeriodicJob>,
    timeout: Option<Duration>,
    stop: &mut HandledSignals,
) -> anyhow::Result<LockTurn> {
    let other_run = async {
        match job {
            Some(job) => job.wait_for_other_run().await,
            None => pending().await,
        }
    };
    let late = async {
        match timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => pending().await,
        }
    };
    tokio::select! {
        acquired = lock.acquire() => match acquired {
            Ok(()) => Ok(LockTurn::Acquired),
            Err(error) => bail!("Lock acquisition failed: {error}"),
        },
        explanation = other_run => Ok(LockTurn::Skipped(explanation)),
        () = late => bail!("Shutdown triggered or timeout during lock acquisition"),
        _ = stop.next() => bail!("Shutdown triggered or timeout during lock acquisition"),
    }
}

/// Runs the program until it exits, the lock is lost or a signal arrives.
async fn run_program(
    arguments: &LockArguments,
    lock: &mut DistributedLock,
    words: &[String],
    stop: &mut HandledSignals,
) -> ProgramEnd {
    let mut child = match start_child(words, arguments.shell, arguments.pass_stdin) {
        Ok(child) => child,
        Err(error) => {
            eprintln!("Error starting handler: {error}");
            return ProgramEnd::Failed;
        }
    };
    let (reason, end) = tokio::select! {
        biased;
        status = child.wait() => {
            child.release();
            arguments.print_verbose("Child terminated, releasing lock");
            let has_succeeded = status.is_ok_and(|status| status.success());
            return if has_succeeded { ProgramEnd::Succeeded } else { ProgramEnd::Failed };
        }
        reason = lock.wait_until_lost() => (format!("Lock lost, killing child: {reason}"), ProgramEnd::LockLost),
        _ = stop.next() => ("Shutdown triggered, killing child".to_owned(), ProgramEnd::Interrupted),
    };
    eprintln!("{reason}");
    arguments.print_verbose(&format!("Terminating child pid {}", child.id().unwrap_or_default()));
    if !child.stop().await {
        arguments.print_verbose("Child did not exit after grace period, killing");
    }
    end
}

fn parse_timeout(text: Option<&str>) -> anyhow::Result<Option<Duration>> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let span: tribune_api::GoDuration = text.parse().map_err(|error| anyhow!("Error parsing -timeout: {error}"))?;
    if span.0 < 0 {
        bail!("Timeout must be positive");
    }
    Ok(span.to_positive_duration())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_durations() {
        assert_eq!(parse_timeout(None).unwrap(), None);
        assert_eq!(parse_timeout(Some("0s")).unwrap(), None);
        assert_eq!(parse_timeout(Some("1m30s")).unwrap(), Some(Duration::from_secs(90)));
        assert_eq!(parse_timeout(Some("-1s")).unwrap_err().to_string(), "Timeout must be positive");
        assert!(parse_timeout(Some("5")).unwrap_err().to_string().starts_with("Error parsing -timeout"));
    }
}
