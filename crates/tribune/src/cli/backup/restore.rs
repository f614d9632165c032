//! `tribune init -restore`: rebuilds a datacenter from a backup.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tribune_agent::backup::DatacenterBackup;
use tribune_agent::setup::{HostOutcome, HostSetup, RebuildMode};

use super::open_backup;
use crate::cli::connection::block_on;
use crate::cli::host_setup::sudo_prefix;
use crate::cli::output::OutputFormat;
use crate::cli::saved_state::read_secrets_of;

/// The flags of `tribune init` for a restore.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct BackupRestoreArguments {
    /// Rebuilds the primary or secondary datacenter in this backup, after the loss of all its servers.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["datacenter", "domain"])]
    pub(in crate::cli) restore: Option<PathBuf>,
    /// File with the secret of the backup; - for standard input. Of several secrets, the datacenter keeps the first.
    #[arg(long, value_name = "FILE", requires = "restore")]
    secret_file: Option<PathBuf>,
    /// Tests the backup by restoring an isolated copy, which no existing host or datacenter accepts.
    #[arg(long, requires = "restore")]
    rehearse: bool,
    /// Restores even if a server of the backup seems to be running. The federation then rejects that server.
    #[arg(long, requires = "restore")]
    force: bool,
}

impl BackupRestoreArguments {
    /// Sets the host up from a backup, and says what the operator must still do.
    pub(in crate::cli) fn restore_from(
        &self,
        file: &Path,
        setup: &HostSetup,
        format: &OutputFormat,
    ) -> anyhow::Result<HostOutcome> {
        let missing = "-restore needs -secret-file, with the secret that `tribune backup secret` has printed";
        let mut secrets = read_secrets_of(file, self.secret_file.as_deref().context(missing)?)?;
        let DatacenterBackup { manifest, archive } = open_backup(file, &secrets)?;
        let records = tribune_snapshot::read_archive(archive)?.records;
        // The others have been replaced, perhaps because they had leaked.
        let secret = secrets.swap_remove(0);
        let mode = match (self.rehearse, self.force) {
            (true, _) => RebuildMode::Rehearsal,
            (false, true) => RebuildMode::Forced,
            (false, false) => RebuildMode::Checked,
        };
        let outcome = block_on(Box::pin(setup.restore(&manifest, records, secret, mode)))?;
        if !outcome.is_new {
            format.explain("This host was already restored from this backup, and keeps its current data.\n")?;
            return Ok(outcome);
        }

        format.explain(format!(
            "Restored datacenter {} as of {:.0}, with its tokens.\n",
            manifest.datacenter, manifest.saved
        ))?;
        if self.rehearse || manifest.ca.is_rehearsal {
            let sudo = sudo_prefix();
            let dir = setup.config_dir.display();
            format.explain(format!(
                "This is an isolated copy. To remove it: {sudo}tribune reset -force -config-dir={dir}\n"
            ))?;
        } else {
            format.explain(format!(
                "Client hosts and other datacenters reconnect once a server has the DNS name or address of a lost \
                 server: {}\nChanges made after the backup are lost. If you have expelled hosts, removed datacenters \
                 or deleted tokens since then, do so again. Hosts that joined after the backup need a new \
                 invitation.\n",
                manifest.servers.join(", ")
            ))?;
        }
        Ok(outcome)
    }
}
