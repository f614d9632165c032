//! `tribune operator autopilot`: Autopilot's configuration, and the health of the servers.

mod get_config;
mod set_config;
mod state;

use crate::cli::connection::ListingArguments;
use crate::cli::output::CommandResult;

/// Shows and changes Autopilot's configuration, and shows the health of the servers.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum OperatorAutopilotCommand {
    /// Shows Autopilot's configuration.
    GetConfig(ListingArguments),
    SetConfig(set_config::AutopilotSetConfigArguments),
    State(state::AutopilotStateArguments),
}

pub(in crate::cli) fn run(command: &OperatorAutopilotCommand) -> CommandResult {
    match command {
        OperatorAutopilotCommand::GetConfig(arguments) => get_config::run(arguments),
        OperatorAutopilotCommand::SetConfig(arguments) => set_config::run(arguments),
        OperatorAutopilotCommand::State(arguments) => state::run(arguments),
    }
}
