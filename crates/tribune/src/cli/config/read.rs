//! `tribune config read`: prints a configuration entry.

use tribune_client::config_entry;

use super::require_flag;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, indent_json, succeed_with};

/// Prints a configuration entry as JSON.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ConfigReadArguments {
    /// The kind: sameness-group, exported-services or service-traffic.
    #[arg(long)]
    kind: Option<String>,
    /// The name of the entry.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ConfigReadArguments) -> CommandResult {
    let kind = require_flag("kind", arguments.kind.as_deref())?;
    let name = require_flag("name", arguments.name.as_deref())?;
    let failure = format!("Error reading config entry {kind}/{name}");
    let entry = arguments.scope.query(&failure, config_entry::get(kind, name).raw())?;
    succeed_with(indent_json(entry.get()))
}
