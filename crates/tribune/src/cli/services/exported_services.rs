//! `tribune services exported-services`: the services that restricted datacenters may read.

use anyhow::anyhow;
use tribune_api::filter_fields::compile_filter;
use tribune_client::config_entry::{self, EffectiveExport};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, align_columns, row, succeed_with, succeed_with_json};

const FAILURE: &str = "Error reading exported services";

/// Lists the services that restricted datacenters may read.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ExportedServicesArguments {
    /// Selects services with an expression on Service and Consumers.Peers.
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ExportedServicesArguments) -> CommandResult {
    let mut exports = arguments.scope.query(FAILURE, config_entry::exported_services())?;
    if let Some(expression) = arguments.filter.as_deref().filter(|expression| !expression.is_empty()) {
        let filter = compile_filter::<EffectiveExport>(expression).map_err(|error| anyhow!(error.message))?;
        exports.retain(|export| filter.matches(export));
    }
    if arguments.format.is_json() {
        return succeed_with_json(&exports);
    }
    if exports.is_empty() {
        return succeed_with("No exported services found\n");
    }
    let mut rows = vec![row(["Service", "Consumer Peers"])];
    rows.extend(exports.into_iter().map(|export| vec![export.service, export.consumers.peers.join(", ")]));
    succeed_with(align_columns(&rows))
}
