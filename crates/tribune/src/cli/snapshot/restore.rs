//! `tribune snapshot restore`: replaces the current state with a snapshot.

use std::path::PathBuf;

use tribune_snapshot::inspect_archive;

use super::{load_archive, single_file};
use crate::cli::connection::ScopeArguments;
use crate::cli::conversion::format_conversion;
use crate::cli::output::{CommandResult, succeed_with};

/// Replaces the current state with a snapshot of Tribune or Consul. All writes since the snapshot are lost.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotRestoreArguments {
    /// The file to restore from; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Restores the snapshot even if it is from another datacenter, or is a Consul snapshot with records that cannot be
    /// imported, or with tokens while ACLs are disabled.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &SnapshotRestoreArguments) -> CommandResult {
    let archive = load_archive(single_file(&arguments.files)?)?;
    // The server decides on a file that this version cannot read.
    let conversion = inspect_archive(archive.as_slice()).ok().and_then(|inspection| inspection.conversion);
    let scope = &arguments.scope;
    scope.connection.send("Error restoring snapshot", async |client| {
        client.restore_snapshot(archive.into(), scope.datacenter(), arguments.force).await
    })?;
    let table = conversion.map(|report| format_conversion(&report, "imported") + "\n").unwrap_or_default();
    succeed_with(table + "Restored snapshot\n")
}
