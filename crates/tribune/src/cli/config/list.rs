//! `tribune config list`: the names of the configuration entries of one kind.

use tribune_client::config_entry;

use super::require_flag;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, succeed_with, succeed_with_json};

/// Lists the names of the configuration entries of one kind. JSON output has the whole entries.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ConfigListArguments {
    /// The kind: sameness-group, exported-services or service-traffic.
    #[arg(long)]
    kind: Option<String>,
    /// Passed to the servers, which reject it: as in Consul, the supported kinds cannot be filtered.
    #[arg(long, value_name = "EXPRESSION", default_value = "", hide = true)]
    filter: String,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ConfigListArguments) -> CommandResult {
    let kind = require_flag("kind", arguments.kind.as_deref())?;
    let failure = format!("Error listing config entries for kind {kind:?}");
    let mut query = config_entry::list(kind);
    if !arguments.filter.is_empty() {
        query = query.filter(&arguments.filter);
    }
    if arguments.format.is_json() {
        return succeed_with_json(&arguments.scope.query(&failure, query.raw())?);
    }
    let entries = arguments.scope.query(&failure, query)?;
    succeed_with(entries.into_iter().map(|entry| entry.name + "\n").collect::<String>())
}
