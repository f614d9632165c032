//! `tribune backup`: saves and verifies the files from which `tribune init -restore` rebuilds a datacenter.

pub(super) mod restore;
mod retention;
mod save;
pub(super) mod schedule;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tribune_agent::backup::{BackupSecret, BackupSource, DatacenterBackup, generate_backup_secret, read_backup_secret};
use tribune_agent::data_dir::OPERATOR_SOCKET_FILE;
use tribune_client::agent::{self, AgentSelf};
use tribune_client::snapshot;
use tribune_core::State;

use super::connection::ConnectionArguments;
use super::host_setup::DATA_DIR;
use super::output::{CommandResult, succeed_with};

pub(super) use save::open_source;

/// What to do when the last backup no longer suffices. A plain `backup save` would write to the current directory,
/// and leave the old backups in the one that is copied away.
pub(super) const SAVE_ADVICE: &str = "On each server, run `sudo systemctl start tribune-backup` or your own backup \
                                      job. Copy the result to another site.";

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
    /// Replaces the secret on all servers with a new one. Earlier backups still need the old one.
    #[arg(long)]
    new: bool,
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
        if let Some(secret) = replacement.filter(|_| source.has_ca().is_ok_and(|has_ca| has_ca)) {
            connection
                .send("Error replacing the backup secret", async |client| client.set_backup_secret(secret).await)?;
        }
        source.settle_secret(connection.query(FAILURE, snapshot::backup_secret())?)
    }
}

/// Checks that a backup is intact and that a secret opens it, and describes it. Needs no agent.
#[derive(Debug, clap::Args)]
pub(super) struct BackupVerifyArguments {
    /// The backup; - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// File with the secret; - for standard input. Defaults to the secret of the server on this host.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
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
        arguments.ask_server(Some(&read_secret(file)?))?;
        return succeed_with("Replaced the backup secret on all servers. Earlier backups still need the old one.\n");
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
        eprintln!("All servers now use this secret. Store it, and keep the old one for the earlier backups.");
    }
    succeed_with(format!("{}\n", secret.expose_secret()))
}

fn verify(arguments: &BackupVerifyArguments) -> CommandResult {
    let secret = match &arguments.secret_file {
        Some(file) => read_secret_of(&arguments.file, file)?,
        None => read_backup_secret(Path::new(DATA_DIR)).context("pass the secret with -secret-file")?,
    };
    let DatacenterBackup { manifest, archive } = DatacenterBackup::read(&arguments.file, &secret)?;
    let state = State::from_records(tribune_snapshot::read_archive(archive.as_slice())?.records)?;
    let lines = [
        "The backup is intact, and the secret opens it.\n".to_owned(),
        format!("Datacenter:     {}\n", manifest.datacenter),
        format!("Primary:        {}\n", state.federation().primary(&manifest.primary_datacenter)),
        format!("Saved:          {:.0}\n", manifest.saved),
        format!("Servers:        {}\n", manifest.servers.join(", ")),
        format!("Enrolled hosts: {}\n", state.acl().hosts().count()),
        format!("CA generation:  {}\n", manifest.ca.version.generation),
    ];
    succeed_with(lines.concat())
}

/// Reads the secret that opens `backup`.
fn read_secret_of(backup: &Path, file: &Path) -> anyhow::Result<BackupSecret> {
    let stdin = Path::new("-");
    ensure!(backup != stdin || file != stdin, "the backup and its secret cannot both come from standard input");
    read_secret(file)
}

fn read_secret(file: &Path) -> anyhow::Result<BackupSecret> {
    let read = || {
        let text = tribune_os::read_text(&tribune_os::open_input(file)?, tribune_os::SECRET_FILE_BYTES_MAX)?;
        anyhow::Ok(BackupSecret::parse(&text)?)
    };
    // The name is not repeated, because it may be the secret itself.
    read().context("cannot use the file with the secret")
}
