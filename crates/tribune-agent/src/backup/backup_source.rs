//! The data directory of a running server, as `tribune backup save` and `tribune status` read it. They read the files
//! themselves, so that the CA key crosses no API.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tribune_api::diagnosis::{BackupShortfall, BackupStatus};
use tribune_net::AgentCa;

use super::backup_file::BackupManifest;
use super::backup_secret::{BackupSecret, has_builtin_ca, read_backup_secret, replace_backup_secret, require_ca};
use crate::data_dir::owned_files::write_for_agent;
use crate::data_dir::{BACKUP_SECRET_FILE, LAST_BACKUP_FILE, NODE_ID_FILE, read_ca_file};

/// A server on this host that can be backed up.
#[derive(Debug)]
pub struct BackupSource {
    data_dir: PathBuf,
}

#[derive(Default, Serialize, Deserialize)]
struct LastBackup {
    saved: Option<Timestamp>,
    ca_generation: u32,
    /// Whether an attempt has failed since.
    #[serde(default)]
    has_failed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shortfall: Option<BackupShortfall>,
}

impl BackupSource {
    /// Opens the data directory of the server with this node ID. Fails if that server is on another host.
    pub fn open(data_dir: &Path, node_id: &str) -> anyhow::Result<Self> {
        let stored_id = std::fs::read_to_string(data_dir.join(NODE_ID_FILE));
        let stored_id =
            stored_id.with_context(|| format!("cannot read {}; run this as root on a server", data_dir.display()))?;
        ensure!(
            stored_id.trim() == node_id,
            "the agent is on another host; a backup needs the server's disk, so run this on the \
             server, without -http-addr or CONSUL_HTTP_ADDR"
        );
        Ok(Self { data_dir: data_dir.to_owned() })
    }

    /// Opens a data directory without asking its agent, in order to record a failure.
    pub fn unverified(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned() }
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns whether the server has the built-in CA. Otherwise its backup is a plain snapshot.
    pub fn has_ca(&self) -> anyhow::Result<bool> {
        has_builtin_ca(&self.data_dir)
    }

    /// Returns the datacenter's secret, given the one in the replicated state, and keeps this server's copy current.
    pub fn settle_secret(&self, replicated: Option<BackupSecret>) -> anyhow::Result<BackupSecret> {
        require_ca(&self.data_dir)?;
        let stored = read_backup_secret(&self.data_dir);
        let Some(secret) = replicated else { return stored };
        let stored = stored.ok();
        if stored.as_ref() != Some(&secret) {
            replace_backup_secret(&self.data_dir, stored, &secret)?;
        }
        Ok(secret)
    }

    /// Reads the current CA.
    pub fn read_ca(&self) -> anyhow::Result<AgentCa> {
        read_ca_file(&self.data_dir)?.context("the server's CA has been removed")
    }

    /// Records that a backup has been written, with its manifest unless it is a plain snapshot.
    pub fn record(&self, saved: Timestamp, manifest: Option<&BackupManifest>) -> anyhow::Result<()> {
        let ca_generation = manifest.map_or(0, |manifest| manifest.ca.version.generation);
        // A backup that is saved by hand says nothing about the room for those of the job.
        let shortfall = self.read_last().ok().and_then(|last| last.shortfall);
        self.write_last(&LastBackup { saved: Some(saved), ca_generation, has_failed: false, shortfall })
    }

    /// Records whether the job keeps fewer backups than it should.
    pub fn record_shortfall(&self, shortfall: Option<BackupShortfall>) -> anyhow::Result<()> {
        self.write_last(&LastBackup { shortfall, ..self.read_last()? })
    }

    /// Records that an attempt to save a backup has failed.
    pub fn record_failure(&self) -> anyhow::Result<()> {
        self.write_last(&LastBackup { has_failed: true, ..self.read_last()? })
    }

    /// Compares the last backup with the server's present files. Fails if nothing suggests that it should have one.
    pub fn status(&self) -> anyhow::Result<BackupStatus> {
        let LastBackup { saved, ca_generation, has_failed, shortfall } = self.read_last()?;
        let has_ca = self.has_ca()?;
        let set_up =
            self.data_dir.join(if has_ca { BACKUP_SECRET_FILE } else { LAST_BACKUP_FILE }).metadata()?.modified()?;
        let unsaved_since = saved.unwrap_or(Timestamp::try_from(set_up)?);
        let has_old_ca = has_ca && saved.is_some() && ca_generation != self.read_ca()?.version.generation;
        Ok(BackupStatus { saved, unsaved_since, has_old_ca, has_failed, shortfall })
    }

    fn read_last(&self) -> anyhow::Result<LastBackup> {
        let file = self.data_dir.join(LAST_BACKUP_FILE);
        if !file.try_exists()? {
            return Ok(LastBackup::default());
        }
        Ok(serde_json::from_slice(&std::fs::read(file)?)?)
    }

    fn write_last(&self, last: &LastBackup) -> anyhow::Result<()> {
        write_for_agent(&self.data_dir, LAST_BACKUP_FILE, &serde_json::to_vec(last)?)
    }
}
