//! `tribune backup`: saves and verifies the files from which `tribune init -restore` rebuilds a datacenter.

mod disk_room;
pub(super) mod restore;
mod retention;
mod save;
pub(super) mod schedule;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tribune_agent::backup::{
    BackupSecret, BackupSource, DatacenterBackup, generate_backup_secret, read_backup_secret, read_backup_secrets,
};
use tribune_agent::data_dir::OPERATOR_SOCKET_FILE;
use tribune_client::agent::{self, AgentSelf};
use tribune_client::snapshot;
use tribune_core::State;
use tribune_core::state::SnapshotRecord;

use super::connection::ConnectionArguments;
use super::host_setup::DATA_DIR;
use super::output::{CommandResult, succeed_with};
use super::saved_state::{BackupSecretFlag, read_secrets};
use super::transfer_progress::{file_length, with_progress};

pub(super) use save::open_source;

/// What to do when the last backup no longer suffices. A plain `backup save` would write to the current directory,
/// and leave the old backups in the one that is copied away.
pub(super) const SAVE_ADVICE: &str = "On each server, run `sudo systemctl start tribune-backup` or your own backup \
                                      job. Copy the result to another site.";

/// What an operator must know after replacing the secret.
const EARLIER_SECRETS: &str = "Earlier backups need the old one, which this server has kept: store that too, with \
                               `tribune backup secret -all`.";

/// Saves and verifies encrypted backups, which restore a datacenter after the loss of all its servers.
#[derive(Debug, clap::Subcommand)]
pub(super) enum BackupCommand {
    Save(Box<save::BackupSaveArguments>),
    Secret(Box<BackupSecretArguments>),
    Verify(BackupVerifyArguments),
}

/// Prints the secret that encrypts this datacenter's backups. Store it apart from them, because a restore needs both.
#[derive(Debug, clap::Args)]
pub(super) struct BackupSecretArguments {
    /// Replaces the secret on all servers with a new one. The servers keep the old one, for earlier backups.
    #[arg(long)]
    new: bool,
    /// Also prints the secrets that this server had before, newest first. A file with all of them opens every backup.
    #[arg(long, conflicts_with = "set_file")]
    all: bool,
    /// Replaces the secret on all servers with the one in this file; - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "new")]
    set_file: Option<PathBuf>,
    /// Directory with the server's state.
    #[arg(long, value_name = "DIRECTORY", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl BackupSecretArguments {
    /// Returns the datacenter's secret, after setting it to `replacement` if that is given.
    fn ask_server(&self, replacement: Option<&BackupSecret>) -> anyhow::Result<BackupSecret> {
        const FAILURE: &str = "Error asking the agent for the backup secret";
        let socket = self.data_dir.join(OPERATOR_SOCKET_FILE);
        let connection = self.connection.with_operator_socket(socket.exists().then_some(socket));
        let own: AgentSelf = connection.query(FAILURE, agent::info())?;
        let source = BackupSource::open(&self.data_dir, &own.config.node_id)?;
        // Another server may have set the present secret, and this one must have it before it is replaced.
        let present = source.settle_secret(connection.query(FAILURE, snapshot::backup_secret())?);
        let Some(secret) = replacement else { return present };
        // A server's own copy may be unreadable, which a replacement repairs.
        if !source.has_ca()? {
            return present;
        }
        connection.send("Error replacing the backup secret", async |client| client.set_backup_secret(secret).await)?;
        source.settle_secret(connection.query(FAILURE, snapshot::backup_secret())?)
    }
}

/// Checks that a backup is intact and that a secret opens it, and describes it. Needs no agent.
#[derive(Debug, clap::Args)]
pub(super) struct BackupVerifyArguments {
    /// The backup; - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    secret: BackupSecretFlag,
}

pub(super) fn run(command: &BackupCommand) -> CommandResult {
    match command {
        BackupCommand::Save(arguments) => save::run(arguments),
        BackupCommand::Secret(arguments) => show_secret(arguments),
        BackupCommand::Verify(arguments) => verify(arguments),
    }
}

fn show_secret(arguments: &BackupSecretArguments) -> CommandResult {
    if let Some(file) = &arguments.set_file {
        let secrets = read_secrets(file)?;
        ensure!(secrets.len() == 1, "-set-file needs a file with one secret, but this one has {}", secrets.len());
        arguments.ask_server(secrets.first())?;
        return succeed_with(format!("Replaced the backup secret on all servers. {EARLIER_SECRETS}\n"));
    }
    let replacement = arguments.new.then(generate_backup_secret);
    let secret = match arguments.ask_server(replacement.as_ref()) {
        Ok(secret) => secret,
        Err(error) if arguments.new => {
            return Err(error.context("the secret may not have been replaced; repeat this command"));
        }
        Err(error) => {
            let stored = read_backup_secret(&arguments.data_dir)?;
            eprintln!("{error:#}\nThis is the secret that this server last used. It may have been replaced since.");
            stored
        }
    };
    if arguments.new {
        eprintln!("All servers now use this secret. Store it. {EARLIER_SECRETS}");
    }
    let secrets = if arguments.all { read_backup_secrets(&arguments.data_dir)? } else { vec![secret] };
    succeed_with(secrets.iter().map(|secret| format!("{}\n", secret.expose_secret())).collect::<String>())
}

fn verify(arguments: &BackupVerifyArguments) -> CommandResult {
    let DatacenterBackup { manifest, archive } =
        open_backup(&arguments.file, &arguments.secret.read(&arguments.file)?)?;
    // Only the records for the description are kept, so that the size of the state does not matter.
    let mut records = Vec::new();
    let mut keep_described = |record| {
        if matches!(record, SnapshotRecord::Header { .. } | SnapshotRecord::Promotion(_) | SnapshotRecord::Host(_)) {
            records.push(record);
        }
    };
    tribune_snapshot::visit_archive(archive, &mut keep_described)?;
    let state = State::from_records(records)?;
    let role = if manifest.ca.is_rehearsal { " (a rehearsal copy, from which it cannot be rebuilt)" } else { "" };
    let lines = [
        "The backup is intact, and the secret opens it.\n".to_owned(),
        format!("Datacenter:     {}{role}\n", manifest.datacenter),
        format!("Primary:        {}\n", state.federation().primary(&manifest.primary_datacenter)),
        format!("Saved:          {:.0}\n", manifest.saved),
        format!("Servers:        {}\n", manifest.servers.join(", ")),
        format!("Enrolled hosts: {}\n", state.acl().hosts().count()),
        format!("CA generation:  {}\n", manifest.ca.version.generation),
    ];
    succeed_with(lines.concat())
}

/// Opens a backup, or standard input for `-`. A terminal shows how much of it has been read.
fn open_backup(file: &Path, secrets: &[BackupSecret]) -> anyhow::Result<DatacenterBackup> {
    let open = || {
        let input = tribune_os::open_input(file)?;
        DatacenterBackup::open(with_progress("Reading", file_length(&input), input), secrets)
    };
    open().with_context(|| format!("cannot use {}", file.display()))
}
