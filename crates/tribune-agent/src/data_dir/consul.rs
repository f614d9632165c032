//! Takes over from the data directory of a Consul agent, none of whose files are changed, and writes a new one.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::ensure;
use tribune_core::CheckId;
use tribune_local::ImportedRegistrations;

use super::{
    AGENT_TOKENS_FILE, DataDir, LOCAL_AGENT_DIR, MARKER_FILE, NODE_ID_FILE, TRIBUNE_FILES, create_directory, io_error,
    write_atomically,
};

/// Paths that exist in a Consul data directory.
const CONSUL_FILES: [&str; 5] = ["raft/raft.db", "serf", "checkpoint-signature", "services", "checks"];

/// Tribune's subdirectory of a Consul data directory.
const OWN_DIR: &str = "tribune";

/// The files that both products write in the same format.
const IDENTITY_FILES: [&str; 3] = [NODE_ID_FILE, "serf/local.keyring", AGENT_TOKENS_FILE];

impl DataDir {
    /// Creates `target`, the data directory of a Consul agent that replaces this agent as `node`. Returns the checks
    /// that are left out because Consul cannot run them, so that they would stay critical.
    pub fn export_for_consul(&self, target: &Path, node: &str) -> anyhow::Result<Vec<CheckId>> {
        // Outdated files would bring back services that have been deregistered.
        ensure!(!target.exists(), "{} already exists; name a new directory", target.display());
        let mut registrations = ImportedRegistrations::read_store(&self.path.join(LOCAL_AGENT_DIR))?;
        let host_checks = registrations.checks.extract_if(.., |(spec, _)| spec.host.is_some());
        let omitted = host_checks.map(|(spec, _)| spec.id).collect();
        copy_identity(&self.path, target)?;
        for file in tribune_takeover::encode_registrations(registrations, node) {
            let path = target.join(file.path);
            create_directory(path.parent().unwrap_or(target))?;
            write_atomically(&path, file.content, 0o600)?;
        }
        Ok(omitted)
    }
}

/// Returns Tribune's data directory and Consul's, given the configured `data_dir` and the one named in `takeover`.
pub(crate) fn locate(configured: Option<PathBuf>, named: Option<PathBuf>) -> (Option<PathBuf>, Option<PathBuf>) {
    let Some(path) = configured else { return (None, named) };
    let has_any = |names: &[&str]| names.iter().any(|name| path.join(name).exists());
    let is_consuls =
        named.as_ref() == Some(&path) || has_any(&CONSUL_FILES) || path.join(OWN_DIR).join(MARKER_FILE).exists();
    if is_consuls && !has_any(&[MARKER_FILE]) && !has_any(&TRIBUNE_FILES) {
        (Some(path.join(OWN_DIR)), named.or(Some(path)))
    } else {
        (Some(path), named)
    }
}

/// Copies the node ID, the gossip keys and the agent's tokens to a new data directory.
pub(super) fn copy_identity(source: &Path, target: &Path) -> anyhow::Result<()> {
    for name in IDENTITY_FILES {
        let from = source.join(name);
        let to = target.join(name);
        match fs::read(&from) {
            Ok(content) => {
                create_directory(to.parent().unwrap_or(target))?;
                write_atomically(&to, content, 0o600)?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_error("read", &from, error, "run Tribune as the user that Consul runs as")),
        }
    }
    Ok(())
}
