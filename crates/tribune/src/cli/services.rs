//! `tribune services`: registers and deregisters services with the local agent, and manages their exports.

mod definitions;
mod deregister;
mod export;
mod exported_services;
mod register;

use std::process::ExitCode;

use tribune_client::agent::ServiceDefinition;
use tribune_client::{Client, Config, Error, SecretString};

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

/// Sends a change with the command's credential, as Consul does. If that is denied, repeats it with the token in the
/// service's definition, so that the file for an agent's configuration also works here.
async fn change_service<T>(
    config: &Config,
    service: &ServiceDefinition,
    change: impl AsyncFn(Client) -> Result<T, Error>,
) -> anyhow::Result<Result<T, Error>> {
    let result = change(Client::new(config.clone())?).await;
    let is_denied = result.as_ref().is_err_and(|error| matches!(error.error_response(), Some((403, _))));
    if !is_denied || service.token.is_empty() {
        return Ok(result);
    }
    let token = Some(SecretString::new(service.token.clone()));
    Ok(change(Client::new(Config { token, ..config.clone() })?).await)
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
