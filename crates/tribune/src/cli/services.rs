//! `tribune services`: registers and deregisters services with the local agent, and manages their exports.

mod definitions;
mod deregister;
mod export;
mod exported_services;
mod register;

use super::output::CommandResult;

/// Registers and deregisters services with the local agent, and manages their exports.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ServicesCommand {
    Register(register::ServicesRegisterArguments),
    Deregister(deregister::ServicesDeregisterArguments),
    Export(export::ServicesExportArguments),
    ExportedServices(exported_services::ExportedServicesArguments),
}

pub(super) fn run(command: &ServicesCommand) -> CommandResult {
    match command {
        ServicesCommand::Register(arguments) => register::run(arguments),
        ServicesCommand::Deregister(arguments) => deregister::run(arguments),
        ServicesCommand::Export(arguments) => export::run(arguments),
        ServicesCommand::ExportedServices(arguments) => exported_services::run(arguments),
    }
}
