//! `tribune snapshot`: saves, inspects and restores snapshots of a datacenter's state.

mod decode;
mod inspect;
mod restore;
mod save;

use std::io::{BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use tribune_agent::backup::{BACKUP_BYTES_MAX, DatacenterBackup};

use super::flag::at_most_one;
use super::output::CommandResult;

/// How much of a file is read to tell whether it is a snapshot. Its first header is compressed into far less.
const START_BYTES: u64 = 64 << 10;

/// Saves, inspects and restores snapshots of a datacenter's state.
#[derive(Debug, clap::Subcommand)]
pub(super) enum SnapshotCommand {
    Decode(decode::SnapshotDecodeArguments),
    Inspect(inspect::SnapshotInspectArguments),
    Restore(restore::SnapshotRestoreArguments),
    Save(save::SnapshotSaveArguments),
}

pub(super) fn run(command: &SnapshotCommand) -> CommandResult {
    match command {
        SnapshotCommand::Decode(arguments) => decode::run(arguments),
        SnapshotCommand::Inspect(arguments) => inspect::run(arguments),
        SnapshotCommand::Restore(arguments) => restore::run(arguments),
        SnapshotCommand::Save(arguments) => save::run(arguments),
    }
}

/// Opens a snapshot, or standard input for `-`. Refuses another kind of file by its start, however large it is.
fn open_archive(file: &Path) -> anyhow::Result<impl Read + use<>> {
    let input = tribune_os::open_input(file).map_err(|error| open_failed(file, &error))?;
    let mut start = Vec::new();
    (&input).take(START_BYTES).read_to_end(&mut start).map_err(|error| open_failed(file, &error))?;
    ensure!(
        !DatacenterBackup::is_start(&start),
        "Error verifying snapshot: this is a backup, not a snapshot. Check it with `tribune backup verify`, and restore \
         it with `tribune init -restore`"
    );
    tribune_snapshot::check_archive_start(&start).context("Error verifying snapshot")?;
    Ok(Cursor::new(start).chain(BufReader::new(input)))
}

/// Reads a snapshot into memory, for a command that needs it twice. A pipe can be read only once.
fn load_archive(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut archive = Vec::new();
    open_archive(file)?.take(BACKUP_BYTES_MAX as u64).read_to_end(&mut archive).context("Error reading snapshot")?;
    ensure!(archive.len() < BACKUP_BYTES_MAX, "Error reading snapshot: it must be below {BACKUP_BYTES_MAX} bytes");
    Ok(archive)
}

/// Builds the error for a file that cannot be opened, with Consul's wording.
fn open_failed(file: &Path, error: &std::io::Error) -> anyhow::Error {
    let reason = match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    anyhow!("Error opening snapshot file: open {}: {reason}", file.display())
}

/// Returns the command's single file argument.
fn single_file(files: &[PathBuf]) -> anyhow::Result<&PathBuf> {
    at_most_one(files)?.context("Missing FILE argument")
}
