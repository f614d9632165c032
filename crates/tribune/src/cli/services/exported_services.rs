//! `tribune services exported-services`: the services that restricted datacenters may read.

use tribune_client::config_entry;

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, align_columns, indent_json, row, succeed_with};

const FAILURE: &str = "Error reading exported services";

/// Lists the services that restricted datacenters may read.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ExportedServicesArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ExportedServicesArguments) -> CommandResult {
    if arguments.format.is_json() {
        let exports = arguments.scope.query(FAILURE, config_entry::exported_services().raw())?;
        return succeed_with(indent_json(exports.get()));
    }
    let exports = arguments.scope.query(FAILURE, config_entry::exported_services())?;
    if exports.is_empty() {
        return succeed_with("No exported services found\n");
    }
    let mut rows = vec![row(["Service", "Consumer Peers"])];
    rows.extend(exports.into_iter().map(|export| vec![export.service, export.consumers.peers.join(", ")]));
    succeed_with(align_columns(&rows))
}
