//! `tribune force-leave`: marks a failed member as having left.

use std::process::ExitCode;

use anyhow::bail;

use super::connection::ConnectionArguments;
use super::output::CommandResult;

/// Marks a failed member as having left, so that the cluster stops waiting for it.
#[derive(Debug, clap::Args)]
pub(super) struct ForceLeaveArguments {
    /// Removes the member from the member list entirely.
    #[arg(long)]
    prune: bool,
    /// Uses the WAN pool, where members are named node.datacenter.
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
    arguments.connection.send("Error force leaving", async |client| client.force_leave(node, prune, wan).await)?;
    Ok(ExitCode::SUCCESS)
}
