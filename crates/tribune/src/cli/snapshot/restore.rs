//! `tribune snapshot restore`: replaces the current state with a snapshot.

use std::fs;
use std::io::Read as _;
use std::path::PathBuf;

use anyhow::Context as _;
use tribune_snapshot::inspect_archive;

use super::single_file;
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
    let file = single_file(&arguments.files)?;
    let archive = match file.as_os_str() == "-" {
        true => read_input()?,
        false => fs::read(file).map_err(|error| super::open_failed(file, &error))?,
    };
    // The server decides on a file that this version cannot read.
    let conversion = inspect_archive(archive.as_slice()).ok().and_then(|inspection| inspection.conversion);
    let scope = &arguments.scope;
    scope.connection.send("Error restoring snapshot", async |client| {
        client.restore_snapshot(archive.into(), scope.datacenter(), arguments.force).await
    })?;
    let table = conversion.map(|report| format_conversion(&report, "imported") + "\n").unwrap_or_default();
    succeed_with(table + "Restored snapshot\n")
}

fn read_input() -> anyhow::Result<Vec<u8>> {
    let mut archive = Vec::new();
    std::io::stdin().read_to_end(&mut archive).context("Error reading the snapshot from standard input")?;
    Ok(archive)
}
