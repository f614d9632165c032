//! `tribune takeover`: switches a running datacenter from Consul to Tribune, and back.

mod import;

use std::cell::Cell;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use tokio::time::{Instant, sleep};
use tribune_agent::data_dir::DataDir;
use tribune_api::takeover::{FindingSeverity, TakeoverFinding, TakeoverRisk};
use tribune_client::takeover::{self, TakeoverAction, TakeoverJob};
use tribune_client::{Client, Error};
use tribune_core::takeover::ActiveRegistry;

use super::connection::{ConnectionArguments, block_on};
use super::conversion::format_conversion;
use super::output::{CommandResult, OutputFormat, error_text, print, replace_controls, request_failed};
use crate::columns::wrap_text;
use crate::signals::HandledSignals;

/// Interval at which the job is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for the agent to resume after a job has ended or was lost with its leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Width of a finding's text.
const FINDING_COLUMNS: usize = 90;

/// Switches a running datacenter from Consul to Tribune in one short pause, and back.
#[derive(Debug, clap::Subcommand)]
pub(super) enum TakeoverCommand {
    /// Reports what a switch would copy, what it would not, and which hosts bypass the proxy. Changes nothing in
    /// Consul. Exits with 0 if `run` can proceed with the same -accept flags. Needs a management token.
    Check(TakeoverArguments),
    /// Holds all writes briefly, copies Consul's state, and resumes them on Tribune. After any failure, Consul stays
    /// in charge. Needs a management token.
    Run(TakeoverArguments),
    /// Copies Tribune's state to Consul and resumes all requests there. After any failure, Tribune stays in charge.
    /// Needs a token that is a management token in both.
    Undo(TakeoverArguments),
    /// Ends the migration, so that Consul can be stopped and `undo` is no longer possible. Refused unless Tribune is in
    /// charge. No agent has to restart. Needs a management token.
    Finish(TakeoverArguments),
    /// Writes a data directory for a Consul agent, with the node ID, gossip keys, tokens, services and checks of a
    /// stopped Tribune agent. It is for going back to Consul when `undo` is not possible.
    Export(TakeoverExportArguments),
    /// Gives this host the node ID, services and checks in the data directory of a stopped Consul agent, so that its
    /// instances and locks outlast a migration with downtime. Run it before `tribune init` or `tribune join`.
    Import(import::TakeoverImportArguments),
}

#[derive(Debug, clap::Args)]
pub(super) struct TakeoverExportArguments {
    /// The data directory of Tribune's agent.
    #[arg(long, value_name = "PATH")]
    data_dir: PathBuf,
    /// The name of the agent's node.
    #[arg(long, value_name = "NAME")]
    node: String,
    /// The directory to create.
    #[arg(value_name = "DIRECTORY")]
    target: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(super) struct TakeoverArguments {
    /// Proceeds despite the warnings with this name, which each warning prints. Can be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    accept: Vec<TakeoverRisk>,
    /// Fails with a pointer to -accept.
    #[arg(long, hide = true)]
    force: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(command: &TakeoverCommand) -> CommandResult {
    let (action, arguments) = match command {
        TakeoverCommand::Check(arguments) => (TakeoverAction::Check, arguments),
        TakeoverCommand::Run(arguments) => (TakeoverAction::Run, arguments),
        TakeoverCommand::Undo(arguments) => (TakeoverAction::Undo, arguments),
        TakeoverCommand::Finish(arguments) => return finish(arguments),
        TakeoverCommand::Export(arguments) => return export(arguments),
        TakeoverCommand::Import(arguments) => return import::run(arguments),
    };
    let client = arguments.connection.build_client()?;
    let (job, registry) = with_interrupts(async |is_interrupted| {
        let job = follow_job(&client, start_job(&client, action, arguments).await?, is_interrupted).await;
        Ok((job, wait_until_resumed(&client).await))
    })?;
    print_job(&job, action, &arguments.format)?;

    let target = if action == TakeoverAction::Undo { ActiveRegistry::Consul } else { ActiveRegistry::Tribune };
    let verdict = match (action, job.error.as_deref().map(replace_controls), registry?) {
        (TakeoverAction::Check, Some(reason), _) => bail!("Not ready: {reason}."),
        (TakeoverAction::Check, None, _) => {
            let flags: Vec<_> = job.risks().into_iter().map(TakeoverRisk::flag).collect();
            format!("Ready. To switch: tribune takeover run {}", flags.join(" ")).trim_end().to_owned()
        }
        (_, Some(reason), registry) if registry != target => bail!("Error: {reason}. {registry} is still in charge."),
        _ => match job.pause_millis {
            Some(millis) => format!("{target} is in charge. Writes were held for {millis} ms."),
            None => format!("{target} is in charge."),
        },
    };
    if !arguments.format.is_json() {
        print(format!("{verdict}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn export(arguments: &TakeoverExportArguments) -> CommandResult {
    let (data_dir, _) = DataDir::open_existing(&arguments.data_dir)?;
    for check in data_dir.export_for_consul(&arguments.target, &arguments.node)? {
        eprintln!("Skipped the check {:?}: Consul has no host checks.", check.as_str());
    }
    print(format!("Wrote {}. Make Consul's user its owner.\n", arguments.target.display()))?;
    Ok(ExitCode::SUCCESS)
}

fn finish(arguments: &TakeoverArguments) -> CommandResult {
    let client = arguments.connection.build_client()?;
    let action = TakeoverAction::Finish;
    let job = with_interrupts(async |is_interrupted| {
        Ok(follow_job(&client, start_job(&client, action, arguments).await?, is_interrupted).await)
    })?;
    print_job(&job, action, &arguments.format)?;
    if let Some(reason) = &job.error {
        bail!("Error: {}. It is safe to repeat the command.", replace_controls(reason));
    }
    if !arguments.format.is_json() {
        print("The takeover is finished. You can stop Consul and remove the takeover blocks.\n")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `work` with a flag that the first signal sets. The second one abandons it.
fn with_interrupts<T>(work: impl AsyncFnOnce(&Cell<bool>) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let is_interrupted = Cell::new(false);
    block_on(async {
        let mut signals = HandledSignals::for_termination()?;
        let mut work = Box::pin(work(&is_interrupted));
        loop {
            tokio::select! {
                result = &mut work => return result,
                _ = signals.next() => {}
            }
            if is_interrupted.replace(true) {
                bail!("Error: the outcome is unknown. Run tribune status to see which registry is in charge.");
            }
            eprintln!("Canceling. Interrupt again to stop waiting.");
        }
    })
}

async fn start_job(
    client: &Client,
    action: TakeoverAction,
    arguments: &TakeoverArguments,
) -> anyhow::Result<TakeoverJob> {
    if arguments.force {
        bail!("Error: takeover has no -force. Run the command without it, and add the -accept=NAME of each warning.");
    }
    client.start_takeover(action, &arguments.accept).await.map_err(|error| match error {
        Error::Refused { status: 404, .. } => {
            anyhow!("Error: this agent has no takeover block. Use -http-addr to select a Tribune agent that has one.")
        }
        _ => request_failed("Error starting the takeover", &error),
    })
}

/// Prints the steps of a job to standard error until it ends, or until it can no longer be read.
async fn follow_job(client: &Client, mut job: TakeoverJob, is_interrupted: &Cell<bool>) -> TakeoverJob {
    let started = Instant::now();
    let mut last_read = Instant::now();
    let mut printed = 0;
    while !job.done {
        sleep(POLL_INTERVAL).await;
        let read = if is_interrupted.get() && !job.canceled {
            client.cancel_takeover(&job.id).await
        } else {
            client.query(&takeover::job(&job.id)).await.map(|response| response.value)
        };
        if read.as_ref().is_ok_and(|current| current.canceled && !job.canceled) {
            eprintln!("The leader will stop after the current step.");
        }
        match read {
            Ok(current) => (job, last_read) = (current, Instant::now()),
            Err(Error::Refused { status: 404, message }) => (job.done, job.error) = (true, Some(message)),
            Err(error) if last_read.elapsed() > SETTLE_TIMEOUT => {
                job.done = true;
                job.error = Some(error_text(&error));
            }
            Err(_) => {}
        }
        for step in job.steps.iter().skip(std::mem::replace(&mut printed, job.steps.len())) {
            eprintln!("{:5.1} s  {}", started.elapsed().as_secs_f32(), replace_controls(step));
        }
    }
    if is_interrupted.get() && job.error.is_none() {
        eprintln!("It was too late to cancel.");
    }
    job
}

/// Returns the registry that the agent uses once it no longer holds requests.
async fn wait_until_resumed(client: &Client) -> anyhow::Result<ActiveRegistry> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        match client.query(&takeover::route()).await.map(|response| response.value) {
            Ok(route) if !route.paused => return Ok(route.registry),
            _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            _ => bail!(
                "Error: the outcome is unknown. Restore the quorum of Tribune's servers, then run tribune status."
            ),
        }
    }
}

fn print_job(job: &TakeoverJob, action: TakeoverAction, format: &OutputFormat) -> anyhow::Result<()> {
    format.write(job, |job| describe_job(job, action))?;
    Ok(())
}

fn describe_job(job: &TakeoverJob, action: TakeoverAction) -> String {
    let converted = if action == TakeoverAction::Check || job.error.is_some() { "can move" } else { "moved" };
    let mut text = job
        .conversion
        .as_ref()
        .map(|report| format!("\n{}\n", format_conversion(report, converted)))
        .unwrap_or_default();
    for TakeoverFinding { severity, text: finding } in &job.findings {
        let label = match severity {
            FindingSeverity::Note => "Note:",
            FindingSeverity::Warning(_) => "Warning:",
            FindingSeverity::Error => "Error:",
        };
        let mut lines = wrap_text(&replace_controls(finding), FINDING_COLUMNS).join("\n         ");
        if let FindingSeverity::Warning(risk) = severity {
            lines.push_str(&format!("\n         ({})", risk.flag()));
        }
        text.push_str(&format!("{label:<9}{lines}\n\n"));
    }
    text
}
