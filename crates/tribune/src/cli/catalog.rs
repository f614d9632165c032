//! `tribune catalog`: lists datacenters, nodes and services, and registers services that have no agent.

mod external;
mod nodes;
mod services;

use tribune_client::catalog;

use super::connection::ListingArguments;
use super::output::CommandResult;

/// Shows datacenters, nodes and services, and registers services that have no agent.
#[derive(Debug, clap::Subcommand)]
pub(super) enum CatalogCommand {
    /// Lists all known datacenters, nearest first.
    Datacenters(ListingArguments),
    Nodes(nodes::CatalogNodesArguments),
    Services(services::CatalogServicesArguments),
    Register(external::CatalogRegisterArguments),
    Deregister(external::CatalogDeregisterArguments),
}

pub(super) fn run(command: &CatalogCommand) -> CommandResult {
    match command {
        CatalogCommand::Datacenters(ListingArguments { format, scope }) => {
            let names = scope.query("Error listing datacenters", catalog::datacenters())?;
            format.print(&names, |names| names.iter().map(|name| format!("{name}\n")).collect())
        }
        CatalogCommand::Nodes(arguments) => nodes::run(arguments),
        CatalogCommand::Services(arguments) => services::run(arguments),
        CatalogCommand::Register(arguments) => external::register(arguments),
        CatalogCommand::Deregister(arguments) => external::deregister(arguments),
    }
}
