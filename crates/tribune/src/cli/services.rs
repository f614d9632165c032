//! `tribune services`: registers and deregisters services with the local agent, and manages their exports.

mod definitions;
mod deregister;
mod export;
mod exported_services;
mod register;

use std::process::ExitCode;

use tribune_client::Error;

use super::output::{CommandResult, RequestDenied, replace_controls, request_failed};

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

/// Ends a command whose change to the service `name` has failed. A denial leads to a token for that service. The usual
/// advice to use sudo would not help, because root on a client host may not write services.
fn end_failed_change(failure: &str, error: &Error, name: &str) -> CommandResult {
    let error = request_failed(failure, error);
    if !error.is::<RequestDenied>() {
        return Err(error);
    }
    // An ID alone does not tell the name.
    let name = replace_controls(if name.is_empty() { "NAME" } else { name });
    eprintln!(
        "{error}\nThis needs a token for the service. Create one on a server, and pass its SecretID here with -token-file \
         or CONSUL_HTTP_TOKEN:\n    sudo tribune acl token create -service-identity={name}"
    );
    Ok(ExitCode::FAILURE)
}
