//! `tribune snapshot inspect`: verifies and summarizes a snapshot file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};
use tribune_core::state::SnapshotRecord;
use tribune_snapshot::{ArchiveInspection, RecordKindSize};

use super::single_file;
use crate::cli::conversion::format_conversion;
use crate::cli::output::{
    CommandResult, OutputFormat, align_columns, replace_controls, row, succeed_with, succeed_with_json,
};
use crate::cli::saved_state::{BackupSecretFlag, SavedFile};

/// The numbers and sizes of records, by their kind or key prefix.
type SizesByName = BTreeMap<String, RecordKindSize>;

/// Verifies a snapshot or a backup, and summarizes its contents. For a snapshot of Consul, shows what a restore would
/// import and skip.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotInspectArguments {
    /// Also shows the number of keys under each prefix, and the bytes of their names and values.
    #[arg(long)]
    kvdetails: bool,
    /// Number of path segments in a prefix, for -kvdetails.
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    kvdepth: usize,
    /// Counts only the keys that start with this text, for -kvdetails.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    kvfilter: String,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    secret: BackupSecretFlag,
    /// The file to inspect; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

pub(in crate::cli) fn run(arguments: &SnapshotInspectArguments) -> CommandResult {
    let saved = SavedFile::open(single_file(&arguments.files)?, &arguments.secret)?;
    let mut prefixes = SizesByName::new();
    let inspection = saved.visit(&mut |record| measure_key(&mut prefixes, &record, arguments))?;
    let mut text = format_text(&inspection);
    let mut document = to_json(&inspection);
    if arguments.kvdetails {
        text += &format!("\n{}", format_sizes("Key Name", &prefixes));
        document["StatsKV"] = sizes_to_json(&prefixes);
        document["TotalSizeKV"] = total_bytes(&prefixes).into();
    }
    if arguments.format.is_json() { succeed_with_json(&document) } else { succeed_with(text) }
}

/// Adds a record to its prefix, if it is a key that `-kvdetails` counts.
fn measure_key(prefixes: &mut SizesByName, record: &SnapshotRecord, arguments: &SnapshotInspectArguments) {
    let SnapshotRecord::Kv(entry) = record else { return };
    let key = entry.value.key.as_str();
    if arguments.kvdetails && key.starts_with(&arguments.kvfilter) {
        let segments: Vec<&str> = key.split('/').take(arguments.kvdepth).collect();
        let size = prefixes.entry(segments.join("/")).or_default();
        size.count += 1;
        size.bytes += (key.len() + entry.value.value.as_bytes().len()) as u64;
    }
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
    format!("{fields}\n{}", format_sizes("Type", &inspection.kinds))
}

fn format_sizes(heading: &str, sizes: &SizesByName) -> String {
    let mut rows = vec![row([heading, "Count", "Size"])];
    for (name, size) in largest_first(sizes) {
        rows.push(vec![replace_controls(name), size.count.to_string(), size.bytes.to_string()]);
    }
    rows.push(row(["Total", "", &total_bytes(sizes).to_string()]));
    align_columns(&rows)
}

fn to_json(inspection: &ArchiveInspection) -> Value {
    let ArchiveInspection { meta, kinds, conversion } = inspection;
    match conversion {
        Some(report) => json!({"Meta": meta, "Conversion": report}),
        None => json!({"Meta": meta, "Stats": sizes_to_json(kinds), "TotalSize": total_bytes(kinds)}),
    }
}

fn sizes_to_json(sizes: &SizesByName) -> Value {
    let sorted = largest_first(sizes).into_iter();
    sorted.map(|(name, size)| json!({"Name": name, "Count": size.count, "Sum": size.bytes})).collect()
}

fn largest_first(sizes: &SizesByName) -> Vec<(&String, &RecordKindSize)> {
    let mut sorted: Vec<_> = sizes.iter().collect();
    sorted.sort_by_key(|(_, size)| Reverse(size.bytes));
    sorted
}

fn total_bytes(sizes: &SizesByName) -> u64 {
    sizes.values().map(|size| size.bytes).sum()
}

#[cfg(test)]
mod tests {
    use tribune_snapshot::ArchiveMeta;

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
