//! `tribune operator`: manages the servers of a datacenter.

mod autopilot;
mod raft;
mod usage;

use super::output::CommandResult;

/// Manages the servers of a datacenter.
#[derive(Debug, clap::Subcommand)]
pub(super) enum OperatorCommand {
    #[command(subcommand)]
    Autopilot(autopilot::OperatorAutopilotCommand),
    #[command(subcommand)]
    Raft(raft::OperatorRaftCommand),
    #[command(subcommand)]
    Usage(usage::OperatorUsageCommand),
}

pub(super) fn run(command: &OperatorCommand) -> CommandResult {
    match command {
        OperatorCommand::Autopilot(command) => autopilot::run(command),
        OperatorCommand::Raft(command) => raft::run(command),
        OperatorCommand::Usage(command) => usage::run(command),
    }
}
