//! `tribune snapshot decode`: prints the records of a snapshot file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use serde_json::value::RawValue;
use tribune_core::state::SnapshotRecord;

use super::single_file;
use crate::cli::output::{CommandResult, print};
use crate::cli::saved_state::{BackupSecretFlag, INVALID, SavedFile};

/// Prints each record of a snapshot or a backup as a line of JSON. The output contains the secrets of tokens.
///
/// Keys have the type KVS and Consul's fields. The other records are internal, and may change between versions.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotDecodeArguments {
    /// The file to decode; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    secret: BackupSecretFlag,
}

pub(super) fn run(arguments: &SnapshotDecodeArguments) -> CommandResult {
    let saved = SavedFile::open(single_file(&arguments.files)?, &arguments.secret)?.into_rereadable()?;
    // Nothing is printed of a damaged file.
    let inspection = tribune_snapshot::inspect_archive(saved.read_archive(Some("Verifying"))?).context(INVALID)?;
    if inspection.conversion.is_some() {
        eprintln!("Only the records that a restore would import are shown. tribune snapshot inspect counts the rest.");
    }

    let mut printed = Ok(());
    let mut print_record = |record| {
        if printed.is_ok() {
            printed = format_record(&record).and_then(print);
        }
    };
    tribune_snapshot::visit_archive(saved.read_archive(None)?, &mut print_record).context(INVALID)?;
    printed?;
    Ok(ExitCode::SUCCESS)
}

fn format_record(record: &SnapshotRecord) -> anyhow::Result<String> {
    let line = |kind: &str, data: &str| format!("{{\"Type\":\"{kind}\",\"Data\":{data}}}\n");
    if let SnapshotRecord::Kv(key) = record {
        let data = json!({
            "Key": key.value.key.as_str(),
            "Value": STANDARD.encode(key.value.value.as_bytes()),
            "Flags": key.value.flags,
            "LockIndex": key.value.lock_index,
            "CreateIndex": key.created,
            "ModifyIndex": key.modified,
        });
        return Ok(line("KVS", &data.to_string()));
    }
    // Serde writes a record as an object whose only key is its kind.
    let tagged: BTreeMap<String, Box<RawValue>> = serde_json::from_str(&serde_json::to_string(record)?)?;
    Ok(tagged.iter().map(|(kind, data)| line(kind, data.get())).collect())
}
