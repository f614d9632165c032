//! `tribune snapshot inspect`: verifies and summarizes a snapshot file.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::json;
use tribune_snapshot::ArchiveInspection;

use super::single_file;
use crate::cli::conversion::format_conversion;
use crate::cli::output::{CommandResult, OutputFormat, align_columns, indent_json, row, succeed_with};

/// Verifies a snapshot file and summarizes its contents. For one of Consul, shows what a restore would import and skip.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotInspectArguments {
    #[command(flatten)]
    format: OutputFormat,
    /// The file to inspect.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

pub(in crate::cli) fn run(arguments: &SnapshotInspectArguments) -> CommandResult {
    let file = single_file(&arguments.files)?;
    let opened = File::open(file).map_err(|error| super::open_failed(file, &error))?;
    let inspection = tribune_snapshot::inspect_archive(BufReader::new(opened)).context("Error verifying snapshot")?;
    succeed_with(if arguments.format.is_json() { format_json(&inspection) } else { format_text(&inspection) })
}

fn format_text(inspection: &ArchiveInspection) -> String {
    let meta = &inspection.meta;
    let fields = [
        ("ID", meta.id.clone()),
        ("Size", meta.size.to_string()),
        ("Index", meta.index.to_string()),
        ("Term", meta.term.to_string()),
        ("Version", meta.version.to_string()),
        ("Datacenter", meta.datacenter.as_deref().unwrap_or("(unknown)").escape_debug().to_string()),
    ];
    let fields: String = fields.iter().map(|(name, value)| format!("{name:<13}{value}\n")).collect();
    if let Some(report) = &inspection.conversion {
        return format!("{fields}{:<13}Consul\n\n{}", "Format", format_conversion(report, "imported"));
    }

    let mut rows = vec![row(["Type", "Count", "Size"])];
    rows.extend(
        inspection.kinds.iter().map(|(name, kind)| row([name, &kind.count.to_string(), &kind.bytes.to_string()])),
    );
    let bytes: u64 = inspection.kinds.values().map(|kind| kind.bytes).sum();
    rows.push(row(["Total", "", &bytes.to_string()]));
    format!("{fields}\n{}", align_columns(&rows))
}

fn format_json(inspection: &ArchiveInspection) -> String {
    if let Some(report) = &inspection.conversion {
        return indent_json(&json!({"Meta": inspection.meta, "Conversion": report}).to_string());
    }
    let kinds = inspection.kinds.iter();
    let stats: Vec<_> =
        kinds.map(|(name, kind)| json!({"Name": name, "Count": kind.count, "Sum": kind.bytes})).collect();
    let bytes: u64 = inspection.kinds.values().map(|kind| kind.bytes).sum();
    indent_json(&json!({"Meta": inspection.meta, "Stats": stats, "TotalSize": bytes}).to_string())
}

#[cfg(test)]
mod tests {
    use tribune_snapshot::{ArchiveMeta, RecordKindSize};

    use super::*;

    #[test]
    fn inspection_prints_metadata_before_record_counts() {
        let datacenter = Some("dc2".to_owned());
        let meta = ArchiveMeta { size: 5113, datacenter, ..ArchiveMeta::new(2, 18, 1_795_618_884_135, Vec::new()) };
        let kinds = [("Node".to_owned(), RecordKindSize { count: 2, bytes: 300 })].into();
        let expected = "\
ID           2-18-1795618884135
Size         5113
Index        18
Term         2
Version      1
Datacenter   dc2

Type   Count  Size
Node   2      300
Total         300
";
        assert_eq!(format_text(&ArchiveInspection { meta, kinds, conversion: None }), expected);
    }
}
