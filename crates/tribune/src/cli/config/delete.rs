//! `tribune config delete`: deletes a configuration entry.

use anyhow::bail;

use super::{expected_index, read_document, require_flag};
use crate::cli::connection::ScopeArguments;
use crate::cli::flag::parse_whole_number;
use crate::cli::output::{CommandResult, succeed_with};

/// Deletes a configuration entry.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ConfigDeleteArguments {
    /// The kind: sameness-group, exported-services or service-traffic.
    #[arg(long)]
    kind: Option<String>,
    /// The name of the entry.
    #[arg(long)]
    name: Option<String>,
    /// A file to take the kind and name from, or - for standard input.
    #[arg(long, value_name = "FILE")]
    filename: Option<String>,
    /// Deletes the entry only if its modify index equals -modify-index.
    #[arg(long)]
    cas: bool,
    /// Expected modify index, for -cas.
    #[arg(long, value_name = "INDEX", value_parser = parse_whole_number)]
    modify_index: Option<u64>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ConfigDeleteArguments) -> CommandResult {
    if arguments.filename.is_some() && (arguments.kind.is_some() || arguments.name.is_some()) {
        bail!("filename can't be used with kind or name");
    }
    let cas = expected_index(arguments.cas, arguments.modify_index.unwrap_or(0))?;
    if cas == Some(0) {
        bail!("Must specify a -modify-index greater than 0 with -cas");
    }

    let document = arguments.filename.as_deref().map(read_document).transpose()?;
    let (kind, name) = match &document {
        Some(document) => (document.kind()?, document.name()),
        None => (require_flag("kind", arguments.kind.as_deref())?, require_flag("name", arguments.name.as_deref())?),
    };
    let scope = &arguments.scope;
    let failure = format!("Error deleting config entry {kind}/{name}");
    let is_deleted = scope
        .connection
        .send(&failure, async |client| client.delete_config_entry(kind, name, cas, scope.datacenter()).await)?;
    if !is_deleted {
        bail!("Config entry not deleted: {kind}/{name}");
    }
    succeed_with(format!("Config entry deleted: {kind}/{name}\n"))
}
