//! `tribune force-leave`: marks a failed member as having left.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use tribune_client::agent::{self, ForceLeaveOutcome};

use super::connection::ConnectionArguments;
use super::output::CommandResult;

/// How long to wait for a member to be marked as failed. In most datacenters, gossip needs less than ten seconds.
const FAILURE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Marks a failed member as having left, so that the cluster stops waiting for it. If the member is still listed as
/// alive, waits up to 20 seconds for its failure to be detected, and fails otherwise.
#[derive(Debug, clap::Args)]
pub(super) struct ForceLeaveArguments {
    /// Removes the member from the member list entirely.
    #[arg(long)]
    prune: bool,
    /// Selects a server of the federation, named node.datacenter.
    #[arg(long)]
    wan: bool,
    /// Name of the member.
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &ForceLeaveArguments) -> CommandResult {
    let [node] = arguments.nodes.as_slice() else {
        bail!("A single node name must be specified to force leave.");
    };
    let ForceLeaveArguments { prune, wan, .. } = *arguments;
    let attempt =
        || arguments.connection.send("Error force leaving", async |client| client.force_leave(node, prune, wan).await);
    let mut outcome = attempt()?;
    if outcome == ForceLeaveOutcome::StillAlive && !is_queried_agent(&arguments.connection, node) {
        eprintln!("{node} is listed as alive. Waiting up to {} s for it to fail.", FAILURE_WAIT_MAX.as_secs());
        let deadline = Instant::now() + FAILURE_WAIT_MAX;
        while outcome == ForceLeaveOutcome::StillAlive && Instant::now() < deadline {
            std::thread::sleep(RETRY_INTERVAL);
            outcome = attempt()?;
        }
    }

    if outcome == ForceLeaveOutcome::StillAlive {
        let alternative = if wan { ", or use tribune federation remove for its whole datacenter" } else { "" };
        bail!(
            "{node} is alive, so force-leave has no effect. Run tribune leave on it{alternative}. If it has just \
             stopped, repeat this command."
        );
    }
    if wan && let Some((_, datacenter)) = node.rsplit_once('.') {
        eprintln!(
            "If all of {datacenter} is retired, run this in the primary, after promoting another if it was the \
             primary: tribune federation remove {datacenter}"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns whether the member is known to be the agent that has just responded, so that waiting is pointless.
fn is_queried_agent(connection: &ConnectionArguments, node: &str) -> bool {
    let own = connection.query("Error querying agent", agent::info());
    own.is_ok_and(|own| own.config.node_name.eq_ignore_ascii_case(node))
}
