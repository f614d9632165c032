//! `tribune backup save`: encrypts a snapshot together with the CA. Neither touches the disk unencrypted.
//!
//! A server with an external PKI has no CA key to save. Its backup is the plain snapshot.

use std::io::{self, IsTerminal as _, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use serde_json::Value;
use tribune_agent::backup::{BackupManifest, BackupSecret, BackupSource, DatacenterBackup};
use tribune_agent::data_dir::create_directory;
use tribune_api::diagnosis::BackupShortfall;
use tribune_api::takeover::TakeoverRoute;
use tribune_client::agent::{self, AgentSelf};
use tribune_client::{snapshot, takeover};
use tribune_core::DatacenterName;
use tribune_core::takeover::ActiveRegistry;
use tribune_os::{PRIVATE_MODE, PendingFile};
use tribune_snapshot::ArchiveMeta;

use super::disk_room::{ReserveKeepingWriter, server_needs};
use super::retention::BackupSeries;
use crate::cli::connection::ConnectionArguments;
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::CommandResult;
use crate::cli::snapshot::download::{ArrivingSnapshot, SnapshotDownload};

const FAILURE: &str = "Error saving backup";
const NO_ACCESS: &str = "Error saving backup (a server that `init` or `join` has not set up needs operator_socket.path \
                         and operator_socket.token)";

/// Saves the state and the CA of this datacenter to an encrypted file. Run it as root on a server. Without
/// the built-in CA, it saves a plain snapshot, for `tribune snapshot restore`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct BackupSaveArguments {
    /// The file to write; - for standard output. Defaults to a name with the datacenter and the time.
    #[arg(value_name = "FILE", conflicts_with_all = ["dir", "keep"])]
    file: Option<PathBuf>,
    /// Directory for a file with the default name. Defaults to the current one.
    #[arg(long, value_name = "DIRECTORY")]
    dir: Option<PathBuf>,
    /// Deletes all but this many backups of this datacenter from that directory. If the new one needs their space,
    /// deletes more of them first, but never the newest.
    #[arg(long, value_name = "NUMBER")]
    keep: Option<NonZeroUsize>,
    /// Saves this server's state even if there is no leader.
    #[arg(long)]
    stale: bool,
    /// The server's data directory. With it, `tribune status` also reports a failure to query the agent.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &BackupSaveArguments) -> CommandResult {
    let route = arguments.connection.query(FAILURE, takeover::route());
    if route.is_ok_and(|route: TakeoverRoute| route.registry == ActiveRegistry::Consul) {
        // The timer runs throughout a migration, and this is no fault of it, so its unit accepts this exit code.
        return end_incomplete(
            "Nothing was saved, because Consul is in charge and has the data. Use `consul snapshot save`.",
        );
    }

    let mut source = arguments.data_dir.as_deref().map(BackupSource::unverified);
    let result = arguments.connection.query(NO_ACCESS, agent::info()).and_then(|own: AgentSelf| {
        let source = source.insert(open_source(&own)?);
        save(arguments, &own, source)
    });
    // Nobody watches a scheduled job, so the agent must be able to raise an alert.
    if result.is_err()
        && let Some(source) = source
        && let Err(error) = source.record_failure()
    {
        eprintln!("`tribune status` will not show this failure: {error:#}");
    }
    result
}

fn save(arguments: &BackupSaveArguments, own: &AgentSelf, source: &BackupSource) -> CommandResult {
    let secret = if source.has_ca()? {
        let query = if arguments.stale { snapshot::backup_secret().stale() } else { snapshot::backup_secret() };
        Some(source.settle_secret(arguments.connection.query(FAILURE, query)?)?)
    } else {
        eprintln!("Without the built-in CA, the backup is a plain snapshot. It has the tokens and is not encrypted.");
        None
    };
    let client = arguments.connection.build_client()?;
    let download = SnapshotDownload { client, datacenter: None, stale: arguments.stale, failure: FAILURE };
    let (backup, is_out_of_room) = download.run(|snapshot| {
        let backup = PlannedBackup::new(arguments, own, source, secret, snapshot.peek_meta().context(FAILURE)?)?;
        let written = backup.write(arguments, source, snapshot);
        let is_out_of_room =
            written.with_context(|| format!("cannot write to {}", describe_destination(&backup.file)))?;
        Ok((backup, is_out_of_room))
    })?;
    let destination = describe_destination(&backup.file);
    eprintln!("Saved a backup of {} at index {} to {destination}", own.config.datacenter, backup.meta.index);

    let manifest = backup.encryption.as_ref().map(|(manifest, _)| manifest);
    let mut recorded = source.record(backup.saved, manifest);
    if let Some(keep) = arguments.keep {
        let kept = backup.series.prune(&backup.file, keep).context("failed to delete earlier backups")?;
        let mut shortfall = None;
        if is_out_of_room && kept < keep.get() {
            eprintln!("The disk has room for only {kept} of the {keep} backups.");
            shortfall = Some(BackupShortfall { kept, wanted: keep.get() });
        }
        recorded = recorded.and_then(|()| source.record_shortfall(shortfall));
    }
    if let Err(error) = recorded {
        eprintln!("The backup is complete, but `tribune status` will not show it: {error:#}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Everything about a backup but its snapshot.
struct PlannedBackup {
    meta: ArchiveMeta,
    saved: Timestamp,
    /// `None` for a plain snapshot.
    encryption: Option<(BackupManifest, BackupSecret)>,
    series: BackupSeries,
    file: PathBuf,
}

impl PlannedBackup {
    /// Plans the backup of a snapshot that has begun to arrive.
    fn new(
        arguments: &BackupSaveArguments,
        own: &AgentSelf,
        source: &BackupSource,
        secret: Option<BackupSecret>,
        meta: ArchiveMeta,
    ) -> anyhow::Result<Self> {
        let datacenter = own.config.datacenter.as_str();
        let saved = Timestamp::now();
        let dir = arguments.dir.as_deref().unwrap_or(Path::new("."));
        let (series, encryption) = if let Some(secret) = secret {
            let manifest = BackupManifest {
                datacenter: DatacenterName::new(datacenter)?,
                primary_datacenter: DatacenterName::new(own.config.primary_datacenter.as_str())?,
                domain: setting(own, "DNSDomain")?.trim_matches('.').to_owned(),
                servers: meta.configuration.servers.iter().map(|server| server.address.clone()).collect(),
                saved,
                // It is read after the state was taken, because hosts follow a later CA but reject an earlier one.
                ca: source.read_ca()?,
            };
            // Nobody must take it for the newest backup of the real datacenter.
            let prefix = if manifest.ca.is_rehearsal { "rehearsal-" } else { "" };
            (
                BackupSeries::new(dir, &format!("{prefix}{datacenter}"), &manifest.ca.id, "backup"),
                Some((manifest, secret)),
            )
        } else {
            (BackupSeries::new(dir, datacenter, &own.config.node_id, "snap"), None)
        };
        let file = arguments.file.clone().unwrap_or_else(|| series.file_at(saved));
        Ok(Self { meta, saved, encryption, series, file })
    }

    /// Writes the backup to its destination. Returns whether its disk has no room for more backups.
    fn write(
        &self,
        arguments: &BackupSaveArguments,
        source: &BackupSource,
        snapshot: ArrivingSnapshot<'_>,
    ) -> anyhow::Result<bool> {
        if self.file == Path::new("-") {
            let mut output = io::stdout().lock();
            ensure!(!output.is_terminal(), "it is a terminal; redirect it to a file");
            self.write_content(snapshot, &mut output)?;
            return Ok(false);
        }
        let is_special = self.file.symlink_metadata().is_ok_and(|found| !found.is_file());
        ensure!(!is_special, "it is not a regular file; use -dir for a directory, or - for standard output");
        let file = std::path::absolute(&self.file)?;
        let dir = file.parent().context("it has no directory")?;
        if arguments.dir.is_some() {
            create_directory(dir)?;
        }
        let expendable = arguments.keep.is_some().then_some(&self.series);
        if let Some(series) = expendable {
            series.delete_abandoned()?;
        }

        let pending = PendingFile::create(&file, PRIVATE_MODE)?;
        let needs = server_needs(dir, source.data_dir(), self.meta.size)?;
        let mut output = ReserveKeepingWriter::new(pending.file(), dir, needs, expendable);
        self.write_content(snapshot, &mut output)?;
        let is_out_of_room = output.is_out_of_room()?;
        pending.commit(&[])?;
        Ok(is_out_of_room)
    }

    fn write_content(&self, snapshot: ArrivingSnapshot<'_>, output: &mut dyn Write) -> anyhow::Result<()> {
        let Some((manifest, secret)) = &self.encryption else {
            snapshot.copy_verified(output)?;
            return Ok(output.flush()?);
        };
        let mut encrypted = DatacenterBackup::create(output, manifest, secret)?;
        snapshot.copy_verified(&mut encrypted)?;
        // Only now can the backup be opened, so one on standard output never passes for whole after a failure.
        Ok(encrypted.finish()?)
    }
}

/// Opens the data directory of an agent, which must be a server on this host.
pub(in crate::cli) fn open_source(own: &AgentSelf) -> anyhow::Result<BackupSource> {
    ensure!(own.config.server, "this is a client agent; run this on a server");
    BackupSource::open(Path::new(setting(own, "DataDir")?), &own.config.node_id)
}

fn setting<'a>(own: &'a AgentSelf, name: &str) -> anyhow::Result<&'a str> {
    own.debug_config.get(name).and_then(Value::as_str).with_context(|| format!("the agent does not report its {name}"))
}

fn describe_destination(file: &Path) -> String {
    if file == Path::new("-") { "standard output".to_owned() } else { file.display().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dash_is_described_as_standard_output() {
        assert_eq!(describe_destination(Path::new("-")), "standard output");
        assert_eq!(describe_destination(Path::new("./-")), "./-");
    }
}
