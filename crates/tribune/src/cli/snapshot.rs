//! `tribune snapshot`: saves, inspects and restores snapshots of a datacenter's state.

mod decode;
mod inspect;
mod restore;
mod save;

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};

use super::flag::at_most_one;
use super::output::CommandResult;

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

fn open_archive(file: &Path) -> anyhow::Result<BufReader<File>> {
    File::open(file).map(BufReader::new).map_err(|error| open_failed(file, &error))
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
