//! `tribune services deregister`: deregisters services by ID or definition file.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;

use super::definitions;
use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::output::{CommandResult, print, request_failed};

/// Deregisters services from the local agent, by ID or by their definition files.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ServicesDeregisterArguments {
    /// ID of the service to deregister.
    #[arg(long)]
    id: Option<String>,
    /// Files with a `service` or `services`.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ServicesDeregisterArguments) -> CommandResult {
    let ids = match (&arguments.id, arguments.files.is_empty()) {
        (None, true) => bail!("Service deregistration requires at least one argument or -id."),
        (Some(_), false) => bail!("Service deregistration requires arguments or -id, not both."),
        (Some(id), true) => vec![id.clone()],
        (None, false) => {
            let services = definitions::read(&arguments.files)?.into_iter();
            services.map(|service| if service.id.is_empty() { service.name } else { service.id }).collect()
        }
    };
    let client = arguments.scope.connection.build_client()?;
    block_on(async {
        for id in &ids {
            let failure = format!("Error deregistering service {id:?}");
            client.deregister_service(id).await.map_err(|error| request_failed(&failure, &error))?;
            print(format!("Deregistered service: {id}\n"))?;
        }
        Ok(ExitCode::SUCCESS)
    })
}
