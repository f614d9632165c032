//! Finds and removes what a setup and its agent have written on a host. Leaving the datacenter is up to the caller.
//!
//! Files are removed by name, because either directory may also hold the operator's own, such as backups. The
//! configuration goes last: it names the data directory, so an interrupted removal can be repeated.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, ensure};

use super::generated_config::GeneratedConfig;
use super::host::HostSetup;
use super::host_files::{CA_CERTIFICATE_FILE, MANAGEMENT_TOKEN_FILE};
use crate::config::settings::Settings;
use crate::data_dir::{
    DATA_ENTRIES, DEPARTED_FILE, ENROLLED_CONFIG_FILE, ENROLLMENT_DIR, MARKER_FILE, NODE_ID_FILE, RAFT_DIR,
    SECRETS_FILE, lock_if_used,
};
use crate::identity::hosts::retirement::retire_own_host;

const CONFIG_ENTRIES: &[&str] = &[MANAGEMENT_TOKEN_FILE, CA_CERTIFICATE_FILE, ENROLLED_CONFIG_FILE];

/// A host that has files of a setup or of an agent.
#[derive(Debug)]
pub struct InstalledHost {
    /// The host's settings, which may be incomplete.
    pub settings: Box<Settings>,
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// Whether an agent has run here with a configuration that no setup has written, or that is gone.
    pub is_configured_by_hand: bool,
    /// The configuration directory, if a setup has written to it.
    config_dir: Option<PathBuf>,
}

impl InstalledHost {
    /// Returns the host that `setup` describes, or `None` if there is nothing to remove.
    pub fn find(setup: &HostSetup) -> anyhow::Result<Option<Self>> {
        let settings = setup.current_settings()?;
        let configured = settings.data_dir.clone().filter(|dir| !dir.as_os_str().is_empty());
        if let (Some(configured), Some(chosen)) = (&configured, &setup.data_dir) {
            ensure!(configured == chosen, "this host's data_dir is {}: omit -data-dir", configured.display());
        }
        let data_dir = configured.or_else(|| setup.data_dir.clone()).or_else(|| setup.default_data_dir.clone());
        let Some(data_dir) = data_dir else { return Ok(None) };

        let config_dir = has_generated_config(&setup.config_dir)?.then(|| setup.config_dir.clone());
        let is_enrolled = config_dir.is_some() || has_generated_config(&data_dir.join(ENROLLMENT_DIR))?;
        let has_run = data_dir.join(MARKER_FILE).exists();
        if !is_enrolled && !has_run && !data_dir.join(SECRETS_FILE).exists() {
            return Ok(None);
        }
        Ok(Some(Self { settings, data_dir, is_configured_by_hand: has_run && !is_enrolled, config_dir }))
    }

    /// Returns whether a setup has written its configuration, or an agent has run. Otherwise a `join` was interrupted.
    pub fn is_set_up(&self) -> bool {
        self.config_dir.is_some() || self.data_dir.join(MARKER_FILE).exists()
    }

    /// Returns whether an agent may be running in the data directory.
    pub fn is_running(&self) -> bool {
        lock_if_used(&self.data_dir).is_err()
    }

    /// Returns whether the data directory belongs to the node with this ID.
    pub fn has_node_id(&self, id: &str) -> bool {
        fs::read_to_string(self.data_dir.join(NODE_ID_FILE)).is_ok_and(|own| own.trim().eq_ignore_ascii_case(id))
    }

    /// Returns whether a datacenter may depend on this host: it has a Raft log, and has not left that to other servers.
    pub fn may_be_needed(&self) -> bool {
        !self.data_dir.join(DEPARTED_FILE).exists() && !tribune_raft::is_directory_unused(&self.data_dir.join(RAFT_DIR))
    }

    /// Returns whether this host's Raft log names no other server. Its agent must have stopped.
    pub fn is_only_server(&self) -> bool {
        let Ok(id) = fs::read_to_string(self.data_dir.join(NODE_ID_FILE)) else { return false };
        let id = id.trim();
        self.may_be_needed()
            && tribune_raft::recorded_servers(&self.data_dir.join(RAFT_DIR), id)
                .is_ok_and(|servers| matches!(servers.as_slice(), [only] if only.server.id == id))
    }

    /// Asks the servers to free this host's name. Its agent must have stopped.
    pub async fn retire(&self) -> anyhow::Result<()> {
        Box::pin(retire_own_host(&self.settings)).await
    }

    /// Removes the files, and returns those that remain in the data directory.
    ///
    /// # Errors
    ///
    /// Removes nothing while an agent runs, or without `force` if the host [may be needed](Self::may_be_needed).
    pub fn erase(&self, force: bool) -> anyhow::Result<Vec<PathBuf>> {
        let _lock = lock_if_used(&self.data_dir).context("nothing was removed; stop the agent and run this again")?;
        ensure!(
            force || !self.may_be_needed(),
            "this server has rejoined its datacenter since it left, so nothing was removed; start it, and run this \
             again"
        );
        remove_entries(&self.data_dir, DATA_ENTRIES)?;
        if let Some(dir) = &self.config_dir {
            remove_entries(dir, CONFIG_ENTRIES)?;
        }
        list_directory(&self.data_dir)
    }
}

/// Goes by the header, because an operator may have given a file of their own the same name.
fn has_generated_config(dir: &Path) -> anyhow::Result<bool> {
    Ok(GeneratedConfig::read(dir)?.is_some_and(|generated| generated.origin().is_some()))
}

fn remove_entries(dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    let paths = list_directory(dir)?;
    for name in names {
        for path in paths.iter().filter(|path| is_version_of(path, name)) {
            // Neither call follows a link, which the agent's user could have planted for root.
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.with_context(|| format!("cannot remove {}; run this again as root", path.display()))?;
        }
    }
    if !paths.is_empty() {
        tribune_os::sync_directory(dir)?;
    }
    Ok(())
}

/// Returns whether `path` is the file `name`, or what an interrupted write of it has left.
fn is_version_of(path: &Path, name: &str) -> bool {
    let Some(suffix) = path.file_name().and_then(|own| own.to_str()?.strip_prefix(name)) else { return false };
    let is_temporary = path.extension().is_some_and(|extension| extension == tribune_os::TEMPORARY_EXTENSION);
    matches!(suffix, "" | ".staged") || (suffix.starts_with('.') && is_temporary)
}

fn list_directory(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}; run this as root", dir.display()))?,
    };
    entries.map(|entry| Ok(entry?.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_spares_other_files_and_the_targets_of_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("backups")).unwrap();
        for name in ["backups/monday", "ca.pem", "ca.pem.staged", "ca.pem.saved", "raft-copy"] {
            fs::write(path(name), "").unwrap();
        }
        std::os::unix::fs::symlink(path("backups"), path(RAFT_DIR)).unwrap();

        remove_entries(dir.path(), DATA_ENTRIES).unwrap();
        let mut kept = list_directory(dir.path()).unwrap();
        kept.sort();
        assert_eq!(kept, ["backups", "ca.pem.saved", "raft-copy"].map(path));
        assert!(path("backups/monday").exists());
    }
}
