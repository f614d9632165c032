//! `tribune catalog`: lists datacenters, nodes and services.

mod nodes;
mod services;

use tribune_client::catalog;

use super::connection::ScopeArguments;
use super::output::{CommandResult, succeed_with};

/// Shows datacenters, nodes and services.
#[derive(Debug, clap::Subcommand)]
pub(super) enum CatalogCommand {
    /// Lists all known datacenters, nearest first.
    Datacenters(ScopeArguments),
    Nodes(nodes::CatalogNodesArguments),
    Services(services::CatalogServicesArguments),
}

pub(super) fn run(command: &CatalogCommand) -> CommandResult {
    match command {
        CatalogCommand::Datacenters(scope) => {
            let names = scope.query("Error listing datacenters", catalog::datacenters())?;
            succeed_with(names.iter().map(|name| format!("{name}\n")).collect::<String>())
        }
        CatalogCommand::Nodes(arguments) => nodes::run(arguments),
        CatalogCommand::Services(arguments) => services::run(arguments),
    }
}
