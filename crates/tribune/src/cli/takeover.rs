//! `tribune takeover`: switches a running datacenter from Consul to Tribune, and back.

mod import;
mod job;
mod sites;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use tokio::time::{Instant, sleep};
use tribune_agent::data_dir::DataDir;
use tribune_api::takeover::{FindingSeverity, TakeoverFinding, TakeoverRisk};
use tribune_client::Client;
use tribune_client::takeover::{self, TakeoverAction, TakeoverJob, TakeoverPlan};
use tribune_core::takeover::ActiveRegistry;

use self::job::{JobRunner, POLL_INTERVAL, SETTLE_TIMEOUT};
use self::sites::EnrolledSites;
use super::connection::{ConnectionArguments, block_on};
use super::conversion::format_conversion;
use super::output::{CommandResult, OutputFormat, print, replace_controls};
use crate::columns::wrap_text;
use crate::signals::HandledSignals;

const FINISHED: &str = "The takeover is finished. On each host, run: sudo tribune takeover clean-up";

/// Width of a finding's text.
const FINDING_COLUMNS: usize = 90;

/// Switches a running datacenter from Consul to Tribune in one short pause, and back.
///
/// In the primary, check, run, undo and finish cover all datacenters that have joined with an invitation.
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
    /// On one host, after `finish`: stops Consul, copies its services and settings to /etc/tribune.d, removes the rules
    /// and units of -from-consul, and restarts the agent on the usual ports. Needs root.
    CleanUp,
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
    /// Restricts the command to this datacenter. Writes from Consul to Tribune fail until all have switched.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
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
        TakeoverCommand::Finish(arguments) => (TakeoverAction::Finish, arguments),
        TakeoverCommand::CleanUp => return super::from_consul::clean_up::run(),
        TakeoverCommand::Export(arguments) => return export(arguments),
        TakeoverCommand::Import(arguments) => return import::run(arguments),
    };
    if arguments.force {
        bail!("Error: takeover has no -force. Run the command without it, and add the -accept=NAME of each warning.");
    }
    let client = arguments.connection.preferring_operator_socket().build_client()?;
    with_interrupts(async |is_interrupted| {
        let runner = JobRunner::new(&client, &arguments.accept, is_interrupted);
        match EnrolledSites::find(&client, arguments.datacenter.as_deref()).await? {
            Some(sites) => Box::pin(sites.run(&runner, action, &arguments.format)).await,
            None => Box::pin(run_alone(&runner, action, arguments)).await,
        }
    })
}

/// Runs a command that concerns only the agent's datacenter.
async fn run_alone(runner: &JobRunner<'_>, action: TakeoverAction, arguments: &TakeoverArguments) -> CommandResult {
    let mut jobs = [runner.start(None, action, &TakeoverPlan::default()).await?];
    runner.follow(&mut jobs).await;
    let job = &jobs[0].job;
    if runner.is_interrupted() && job.error.is_none() {
        eprintln!("It was too late to cancel.");
    }
    arguments.format.write(job, |job| describe_job(job, action))?;

    let target = if action == TakeoverAction::Undo { ActiveRegistry::Consul } else { ActiveRegistry::Tribune };
    let registry = if action == TakeoverAction::Finish { target } else { wait_until_resumed(runner.client).await? };
    let verdict = match (action, job.error.as_deref().map(replace_controls)) {
        (TakeoverAction::Check, Some(reason)) => bail!("Not ready: {reason}."),
        (TakeoverAction::Check, None) => ready_text(job.risks(), arguments.datacenter.as_deref()),
        (TakeoverAction::Finish, Some(reason)) => bail!("Error: {reason}. It is safe to repeat the command."),
        (TakeoverAction::Finish, None) => FINISHED.to_owned(),
        (_, Some(reason)) if registry != target => bail!("Error: {reason}. {registry} is still in charge."),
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

fn ready_text(risks: BTreeSet<TakeoverRisk>, datacenter: Option<&str>) -> String {
    let restriction = datacenter.map(|name| format!("-datacenter={name}"));
    let flags: Vec<_> = restriction.into_iter().chain(risks.into_iter().map(TakeoverRisk::flag)).collect();
    format!("Ready. To switch: tribune takeover run {}", flags.join(" ")).trim_end().to_owned()
}

fn export(arguments: &TakeoverExportArguments) -> CommandResult {
    let (data_dir, _) = DataDir::open_existing(&arguments.data_dir)?;
    for check in data_dir.export_for_consul(&arguments.target, &arguments.node)? {
        eprintln!("Skipped the check {:?}: Consul has no host checks.", check.as_str());
    }
    print(format!("Wrote {}. Make Consul's user its owner.\n", arguments.target.display()))?;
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
