//! `tribune snapshot`: saves, inspects and restores snapshots of a datacenter's state.

mod decode;
pub(super) mod download;
mod inspect;
mod restore;
mod save;

use std::path::PathBuf;

use anyhow::Context;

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

/// Returns the command's single file argument.
fn single_file(files: &[PathBuf]) -> anyhow::Result<&PathBuf> {
    at_most_one(files)?.context("Missing FILE argument")
}
