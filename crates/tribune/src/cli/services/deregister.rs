//! `tribune services deregister`: deregisters services by ID or definition file.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use tribune_client::agent::ServiceDefinition;

use super::{change_service, definitions, end_failed_change};
use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::output::{CommandResult, print};
use crate::cli::own_datacenter::require_own_datacenter;

/// Deregisters services from the local agent, by ID or by their definition files.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ServicesDeregisterArguments {
    /// ID of the service to deregister.
    #[arg(long)]
    id: Option<String>,
    /// Files with a `service` or `services`; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ServicesDeregisterArguments) -> CommandResult {
    let services = match (&arguments.id, arguments.files.is_empty()) {
        (None, true) => bail!("Service deregistration requires at least one argument or -id."),
        (Some(_), false) => bail!("Service deregistration requires arguments or -id, not both."),
        (Some(id), true) => vec![ServiceDefinition { id: id.clone(), ..ServiceDefinition::default() }],
        (None, false) => definitions::read_without_checks(&arguments.files)?,
    };
    require_own_datacenter(&arguments.scope)?;
    let config = arguments.scope.connection.build_config()?;
    block_on(async {
        for service in &services {
            let id = definitions::id_of(service);
            let failure = format!("Error deregistering service {id:?}");
            let changed = change_service(&config, service, async |client| client.deregister_service(id).await).await?;
            if let Err(error) = changed {
                return end_failed_change(&failure, &error, &service.name);
            }
            print(format!("Deregistered service: {id}\n"))?;
        }
        Ok(ExitCode::SUCCESS)
    })
}
