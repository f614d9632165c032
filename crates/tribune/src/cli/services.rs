//! `tribune services`: registers and deregisters services with the local agent.

mod definitions;
mod deregister;
mod register;

use super::output::CommandResult;

/// Registers and deregisters services with the local agent.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ServicesCommand {
    Register(register::ServicesRegisterArguments),
    Deregister(deregister::ServicesDeregisterArguments),
}

pub(super) fn run(command: &ServicesCommand) -> CommandResult {
    match command {
        ServicesCommand::Register(arguments) => register::run(arguments),
        ServicesCommand::Deregister(arguments) => deregister::run(arguments),
    }
}
