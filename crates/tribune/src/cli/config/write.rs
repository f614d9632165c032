//! `tribune config write`: creates or replaces a configuration entry.

use anyhow::bail;

use super::{expected_index, read_document};
use crate::cli::connection::ScopeArguments;
use crate::cli::datacenter_names::warn_about_names_in;
use crate::cli::flag::parse_whole_number;
use crate::cli::output::{CommandResult, succeed_with};

/// Creates or replaces a configuration entry of the kind sameness-group, exported-services or service-traffic.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ConfigWriteArguments {
    /// Writes only if the entry's modify index equals -modify-index. With 0, writes only if the entry does not exist.
    #[arg(long)]
    cas: bool,
    /// Expected modify index, for -cas.
    #[arg(long, value_name = "INDEX", value_parser = parse_whole_number)]
    modify_index: Option<u64>,
    /// The file with the entry in HCL or JSON, or - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ConfigWriteArguments) -> CommandResult {
    let [file] = arguments.files.as_slice() else {
        bail!("Must provide exactly one positional argument to specify the config entry to write");
    };
    let cas = expected_index(arguments.cas, arguments.modify_index.unwrap_or(0))?;
    let document = read_document(file)?;
    let entry = format!("{}/{}", document.kind()?, document.name());
    let scope = &arguments.scope;
    let failure = format!("Error writing config entry {entry}");
    let is_written = scope
        .connection
        .send(&failure, async |client| client.put_config_entry(&document, cas, scope.datacenter()).await)?;
    if !is_written {
        bail!("Config entry not updated: {entry}");
    }
    warn_about_names_in(&scope.connection, &document);
    succeed_with(format!("Config entry written: {entry}\n"))
}
