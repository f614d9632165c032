//! `tribune snapshot restore`: replaces the current state with a snapshot, or with the one in a backup.

use std::io::{self, Read};
use std::path::PathBuf;

use anyhow::Context as _;
use indicatif::ProgressBar;
use tribune_client::snapshot::ArchiveSource;
use tribune_snapshot::inspect_archive;

use super::single_file;
use crate::cli::connection::ScopeArguments;
use crate::cli::conversion::format_conversion;
use crate::cli::output::{CommandResult, succeed_with};
use crate::cli::saved_state::{BackupSecretFlag, INVALID, SavedFile};
use crate::cli::transfer_progress::{start_waiting, waiting_line};

/// Replaces the current state with a backup, or with a snapshot of Tribune or Consul. All later writes are lost.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotRestoreArguments {
    /// The file to restore from; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Restores the file even if it is from another datacenter or cluster, or is a Consul snapshot with records that
    /// cannot be imported, or with tokens while ACLs are disabled.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    secret: BackupSecretFlag,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &SnapshotRestoreArguments) -> CommandResult {
    let saved = SavedFile::open(single_file(&arguments.files)?, &arguments.secret)?.into_rereadable()?;
    let inspection = inspect_archive(saved.read_archive(Some("Verifying"))?);
    // The server decides on an archive that this version cannot read, but it cannot tell why a backup ends early.
    if inspection.is_err() && saved.is_backup() {
        io::copy(&mut saved.read_archive(Some("Verifying"))?, &mut io::sink()).context(INVALID)?;
    }

    let waiting = waiting_line("Restoring on the servers");
    let line = waiting.clone();
    let source = ArchiveSource::new(saved.length(), move || {
        let archive = saved.read_archive(Some("Sending")).map_err(io::Error::other)?;
        Ok(Box::new(archive.chain(WaitingAtEnd(line.clone()))))
    });
    let scope = &arguments.scope;
    let restored = scope.connection.send("Error restoring snapshot", async |client| {
        client.restore_snapshot_from(source, scope.datacenter(), arguments.force).await
    });
    waiting.finish_and_clear();
    restored?;

    if inspection.as_ref().is_ok_and(|inspection| inspection.kinds.contains_key("Acl")) {
        eprintln!(
            "Tokens that were deleted after this file was saved may work again. Repeat any later tribune acl offboard \
             or acl token delete."
        );
    }
    let conversion = inspection.ok().and_then(|inspection| inspection.conversion);
    let table = conversion.map(|report| format_conversion(&report, "imported") + "\n").unwrap_or_default();
    succeed_with(table + "Restored snapshot\n")
}

/// An empty reader that starts a line of progress when it is reached.
struct WaitingAtEnd(ProgressBar);

impl Read for WaitingAtEnd {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        start_waiting(&self.0);
        Ok(0)
    }
}
