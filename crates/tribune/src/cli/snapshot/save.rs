//! `tribune snapshot save`: writes the state of a datacenter to a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use tribune_client::agent;
use tribune_core::State;
use tribune_snapshot::ArchiveMeta;
use tribune_snapshot::consul::{ForeignRecords, export_archive};

use super::download::SnapshotDownload;
use super::single_file;
use crate::cli::connection::ScopeArguments;
use crate::cli::conversion::format_conversion;
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::{CommandResult, succeed_with};
use crate::cli::saved_state::{BackupSecretFlag, SavedFile, open_failed};

/// Saves a verified snapshot of a datacenter's state to a file, standard output, a device or a pipe. A file is renamed
/// into place only after verification.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SnapshotSaveArguments {
    /// The file to write; - for standard output.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The product that can restore the file.
    #[arg(long, default_value = "tribune", value_parser = ["tribune", "consul"])]
    format: String,
    /// With -format=consul, a snapshot that Consul saved before the migration. What Tribune did not import, such as
    /// the CA, peerings and intentions, is copied from it. - for standard input.
    #[arg(long, value_name = "FILE")]
    keep_from: Option<PathBuf>,
    /// Adds the agent's `version`, its `dc` or both to the file name, before its extension. Separate them with a comma.
    #[arg(long, value_name = "DETAILS", value_delimiter = ',')]
    append_filename: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &SnapshotSaveArguments) -> CommandResult {
    let saved = save(arguments)?;
    // Consul ignores other details. The snapshot is saved nevertheless, so that an existing backup job loses none.
    match arguments.append_filename.iter().find(|detail| !matches!(detail.as_str(), "version" | "dc")) {
        Some(detail) => {
            end_incomplete(format!("The file's name lacks {detail:?}: -append-filename takes version and dc"))
        }
        None => Ok(saved),
    }
}

fn save(arguments: &SnapshotSaveArguments) -> CommandResult {
    let file = single_file(&arguments.files)?;
    ensure!(arguments.keep_from.is_none() || arguments.format == "consul", "-keep-from needs -format=consul");
    if matches!(file.to_str(), Some("-" | "/dev/stdout")) {
        return save_to(arguments, || Ok(io::stdout().lock()));
    }

    let file = &append_details(file, arguments)?;
    // Do not replace a device, pipe or symlink by renaming over it.
    if fs::symlink_metadata(file).is_ok_and(|found| !found.is_file()) {
        return save_to(arguments, || {
            let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(file);
            opened.map_err(|error| open_failed(file, &error))
        });
    }

    let unverified = file.with_added_extension("unverified");
    let saved = download_snapshot(arguments, &unverified);
    let meta = saved.inspect_err(|_| {
        // Remove the unverified file on a best-effort basis.
        let _ = fs::remove_file(&unverified);
    })?;
    fs::rename(&unverified, file)
        .with_context(|| format!("Error renaming {:?} to {:?}", unverified.display(), file.display()))?;
    succeed_with(saved_message(&meta))
}

/// Applies `-append-filename`. As in Consul, the order of the details is fixed: `a-1.21.4-dc1.snap`.
fn append_details(file: &Path, arguments: &SnapshotSaveArguments) -> anyhow::Result<PathBuf> {
    if arguments.append_filename.is_empty() {
        return Ok(file.to_owned());
    }
    let info = arguments.scope.connection.query("Error querying Consul agent", agent::info())?;
    let details = [
        ("version", info.config.version.as_str()),
        ("dc", arguments.scope.datacenter().unwrap_or(&info.config.datacenter)),
    ];
    let mut name = file.file_stem().unwrap_or_default().to_owned();
    for (detail, value) in details {
        if arguments.append_filename.iter().any(|wanted| wanted == detail) {
            // The agent's answer must not select another directory.
            name.push(format!("-{}", value.replace('/', "_")));
        }
    }
    Ok(file.with_file_name(name).with_added_extension(file.extension().unwrap_or_default()))
}

fn saved_message(meta: &ArchiveMeta) -> String {
    format!("Saved and verified snapshot to index {}\n", meta.index)
}

/// Verifies a snapshot and then writes it to the target that `open` returns. Messages go to standard error, to keep
/// them out of the data.
fn save_to<W: Write>(arguments: &SnapshotSaveArguments, open: impl FnOnce() -> anyhow::Result<W>) -> CommandResult {
    let dir = std::env::temp_dir();
    let passing = dir.join(format!("tribune-snapshot-{}.unverified", uuid::Uuid::new_v4()));
    let saved = download_snapshot(arguments, &passing).and_then(|meta| {
        let mut target = open()?;
        let copied = io::copy(&mut File::open(&passing)?, &mut target);
        copied.and_then(|_| target.flush()).context("Error writing snapshot")?;
        Ok(meta)
    });
    // A leftover temporary file is harmless.
    let _ = fs::remove_file(&passing);
    eprint!("{}", saved_message(&saved?));
    Ok(ExitCode::SUCCESS)
}

/// Writes a snapshot to a file and verifies it.
fn download_snapshot(arguments: &SnapshotSaveArguments, unverified: &Path) -> anyhow::Result<ArchiveMeta> {
    let scope = &arguments.scope;
    let failure = "Error saving snapshot";
    let client = scope.connection.build_client()?;
    let download = SnapshotDownload { client, datacenter: scope.datacenter(), stale: scope.stale, failure };
    let (file, mut meta) = download.run(|snapshot| {
        // Snapshots contain secrets, so only the owner may read the file.
        let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(unverified);
        let mut file = opened.context("Error creating unverified snapshot file")?;
        let meta = snapshot.copy_verified(&mut file).context(failure)?;
        Ok((file, meta))
    })?;

    if arguments.format == "consul" {
        let datacenter = match scope.datacenter().filter(|name| !name.is_empty()) {
            Some(name) => name.to_lowercase(),
            None => scope.connection.query(failure, agent::info())?.config.datacenter,
        };
        convert_for_consul(unverified, &datacenter, arguments.keep_from.as_deref())
            .context("Error converting snapshot")?;
        meta = verify_snapshot(unverified)?;
    }
    file.sync_all().context("Error writing unverified snapshot file")?;
    Ok(meta)
}

/// Rewrites a downloaded archive in Consul's format, unless it came from Consul through a proxy.
fn convert_for_consul(file: &Path, datacenter: &str, keep_from: Option<&Path>) -> anyhow::Result<()> {
    let contents = tribune_snapshot::read_archive(BufReader::new(File::open(file)?))?;
    if contents.consul.is_none() {
        let state = State::from_records(contents.records)?;
        let foreign = keep_from.map(|original| read_foreign_records(original, datacenter)).transpose()?;
        let export = export_archive(&state, datacenter, &foreign.unwrap_or_default(), SystemTime::now().into())?;
        fs::write(file, export.archive)?;
        eprintln!("{}", format_conversion(&export.report, "exported"));
        if keep_from.is_none() {
            eprintln!("Restoring this file replaces Consul's CA and ends its peerings. To keep them, use -keep-from.");
        }
        if state.acl().has_tokens() {
            eprintln!("The file contains the secrets of the exported tokens. Protect it like a management token.");
        }
    }
    Ok(())
}

/// Reads what Tribune did not import from an archive of Consul.
fn read_foreign_records(file: &Path, datacenter: &str) -> anyhow::Result<ForeignRecords> {
    let saved = SavedFile::open(file, &BackupSecretFlag::default())?.into_rereadable()?;
    let contents = tribune_snapshot::read_archive(saved.read_archive(Some("Reading"))?).context("-keep-from")?;
    let origin = contents.consul.context("-keep-from needs a snapshot that Consul saved, but this one is Tribune's")?;
    ensure!(
        origin.datacenter.eq_ignore_ascii_case(datacenter),
        "-keep-from needs a snapshot of datacenter {datacenter:?}, but this one is of {:?}",
        origin.datacenter
    );
    // A comparison with the current state instead would bring back the tokens that have been revoked since.
    let imported = State::from_records(contents.records)?;
    Ok(ForeignRecords::read(saved.read_archive(Some("Reading"))?, &imported)?.without_marker())
}

fn verify_snapshot(unverified: &Path) -> anyhow::Result<ArchiveMeta> {
    let file = File::open(unverified).context("Error opening snapshot file for verify")?;
    let inspected = tribune_snapshot::inspect_archive(BufReader::new(file)).context("Error verifying snapshot file")?;
    Ok(inspected.meta)
}
