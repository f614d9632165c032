//! `tribune backup save`: encrypts a snapshot together with the CA. Neither touches the disk unencrypted.
//!
//! A server with an external PKI has no CA key to save. Its backup is the plain snapshot.

use std::io::{self, IsTerminal as _, Write as _};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use jiff::Timestamp;
use serde_json::Value;
use tribune_agent::backup::{BACKUP_BYTES_MAX, BackupManifest, BackupSource, DatacenterBackup};
use tribune_agent::data_dir::create_directory;
use tribune_api::takeover::TakeoverRoute;
use tribune_client::agent::{self, AgentSelf};
use tribune_client::{Client, snapshot, takeover};
use tribune_core::DatacenterName;
use tribune_core::takeover::ActiveRegistry;
use tribune_os::{PRIVATE_MODE, PendingFile};

use super::retention::BackupSeries;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::{CommandResult, request_failed};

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
    /// Afterward, deletes all but this many backups of this datacenter from that directory.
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
    if let Some(source) = source.filter(|_| result.is_err())
        && let Err(error) = source.record_failure()
    {
        eprintln!("`tribune status` will not show this failure: {error:#}");
    }
    result
}

fn save(arguments: &BackupSaveArguments, own: &AgentSelf, source: &BackupSource) -> CommandResult {
    let client = arguments.connection.build_client()?;
    let archive = block_on(download_snapshot(&client, arguments.stale))?;
    let meta = tribune_snapshot::inspect_archive(archive.as_slice()).context(FAILURE)?.meta;
    let datacenter = own.config.datacenter.as_str();
    let saved = Timestamp::now();
    let dir = arguments.dir.as_deref().unwrap_or(Path::new("."));

    let (series, content, manifest) = if source.has_ca()? {
        let query = if arguments.stale { snapshot::backup_secret().stale() } else { snapshot::backup_secret() };
        let secret = source.settle_secret(arguments.connection.query(FAILURE, query)?)?;
        let manifest = BackupManifest {
            datacenter: DatacenterName::new(datacenter)?,
            primary_datacenter: DatacenterName::new(own.config.primary_datacenter.as_str())?,
            domain: setting(own, "DNSDomain")?.trim_matches('.').to_owned(),
            servers: meta.configuration.servers.into_iter().map(|server| server.address).collect(),
            saved,
            // It is read last, because hosts follow a later CA but reject an earlier one.
            ca: source.read_ca()?,
        };
        let series = BackupSeries::new(dir, datacenter, &manifest.ca.id, "backup");
        let backup = DatacenterBackup { manifest, archive };
        (series, backup.encrypt(&secret)?, Some(backup.manifest))
    } else {
        eprintln!("Without the built-in CA, the backup is a plain snapshot. It has the tokens and is not encrypted.");
        (BackupSeries::new(dir, datacenter, &own.config.node_id, "snap"), archive, None)
    };

    let file = arguments.file.clone().unwrap_or_else(|| series.file_at(saved));
    if arguments.dir.is_some() {
        create_directory(dir)?;
    }
    let destination = describe_destination(&file);
    write_backup(&file, &content).with_context(|| format!("cannot write to {destination}"))?;
    eprintln!("Saved a backup of {datacenter} at index {} to {destination}", meta.index);

    if let Some(keep) = arguments.keep {
        series.prune(&file, keep).context("failed to delete earlier backups")?;
    }
    if let Err(error) = source.record(saved, manifest.as_ref()) {
        eprintln!("The backup is complete, but `tribune status` will not show it: {error:#}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the data directory of an agent, which must be a server on this host.
pub(in crate::cli) fn open_source(own: &AgentSelf) -> anyhow::Result<BackupSource> {
    ensure!(own.config.server, "this is a client agent; run this on a server");
    BackupSource::open(Path::new(setting(own, "DataDir")?), &own.config.node_id)
}

fn setting<'a>(own: &'a AgentSelf, name: &str) -> anyhow::Result<&'a str> {
    own.debug_config.get(name).and_then(Value::as_str).with_context(|| format!("the agent does not report its {name}"))
}

async fn download_snapshot(client: &Client, stale: bool) -> anyhow::Result<Vec<u8>> {
    let failed = |error| request_failed(FAILURE, &error);
    let pieces = client.save_snapshot(None, stale).await.map_err(failed)?;
    let mut pieces = std::pin::pin!(pieces);
    let mut archive = Vec::new();
    while let Some(piece) = pieces.next().await {
        archive.extend_from_slice(&piece.map_err(failed)?);
        ensure!(archive.len() <= BACKUP_BYTES_MAX, "the snapshot exceeds {BACKUP_BYTES_MAX} bytes");
    }
    Ok(archive)
}

fn describe_destination(file: &Path) -> String {
    if file == Path::new("-") { "standard output".to_owned() } else { file.display().to_string() }
}

fn write_backup(file: &Path, content: &[u8]) -> anyhow::Result<()> {
    if file == Path::new("-") {
        let mut output = io::stdout().lock();
        ensure!(!output.is_terminal(), "it is a terminal; redirect it to a file");
        output.write_all(content)?;
        return Ok(output.flush()?);
    }
    let is_special = file.symlink_metadata().is_ok_and(|found| !found.is_file());
    ensure!(!is_special, "it is not a regular file; use -dir for a directory, or - for standard output");
    Ok(PendingFile::create(file, PRIVATE_MODE)?.commit(content)?)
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
