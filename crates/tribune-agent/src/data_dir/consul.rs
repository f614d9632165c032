//! Takes over from the data directory of a Consul agent, none of whose files are changed, and writes a new one.

use std::collections::BTreeMap;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{anyhow, ensure};
use tribune_core::CheckId;
use tribune_local::ImportedRegistrations;

use super::owned_files::failed;
use super::{
    AGENT_TOKENS_FILE, DataDir, HOST_KEY_FILE, IMPORT_DIR, LOCAL_AGENT_DIR, MARKER_FILE, NODE_ID_FILE, TRIBUNE_FILES,
    create_directory, io_error, write_atomically,
};

/// Paths that exist in a Consul data directory.
const CONSUL_FILES: [&str; 5] = ["raft/raft.db", "serf", "checkpoint-signature", "services", "checks"];

/// Tribune's subdirectory of a Consul data directory.
const OWN_DIR: &str = "tribune";

/// The files that both products write in the same format.
const IDENTITY_FILES: [&str; 3] = [NODE_ID_FILE, "serf/local.keyring", AGENT_TOKENS_FILE];

/// The key of the agent token in [`AGENT_TOKENS_FILE`].
const AGENT_TOKEN_KEY: &str = "agent";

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

/// Prepares `target`, which no agent has used, with the node ID and the API's registrations in `consul`, the data
/// directory of a stopped Consul agent. Its keys and its own tokens are left out, because the host is about to enroll.
/// `owner` is the agent's user and group, if it is another. Returns the numbers of services and checks.
pub fn import_from_consul(consul: &Path, target: &Path, owner: Option<(u32, u32)>) -> anyhow::Result<[usize; 2]> {
    let target_path = target.display();
    ensure!(
        ![MARKER_FILE, HOST_KEY_FILE].iter().any(|name| target.join(name).exists()),
        "{target_path} is in use: import before `tribune init` or `tribune join`, or run `tribune reset` first"
    );
    let id_file = consul.join(NODE_ID_FILE);
    let id = fs::read_to_string(&id_file).map_err(|error| {
        anyhow!("cannot read {}: {error}; name the data directory of Consul's agent, as root", id_file.display())
    })?;
    ensure!(uuid::Uuid::parse_str(id.trim()).is_ok(), "{} is damaged: it is not a UUID", id_file.display());
    let registrations = tribune_takeover::read_registrations(consul).map_err(|reason| anyhow!(reason))?;
    let counts = [registrations.services.len(), registrations.checks.len()];

    // An earlier import may have services that are gone.
    let staging = target.join(IMPORT_DIR);
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(|error| failed(&staging, error))?;
    }
    let mut files = vec![(target.join(NODE_ID_FILE), id)];
    for file in tribune_takeover::encode_registrations(registrations, "") {
        files.push((staging.join(file.path), file.content));
    }
    for (path, content) in files {
        create_directory(path.parent().unwrap_or(target))?;
        write_atomically(&path, content, 0o600)?;
        let Some((user, group)) = owner else { continue };
        for entry in path.ancestors().take_while(|entry| entry.starts_with(target)) {
            lchown(entry, Some(user), Some(group)).map_err(|error| failed(entry, error))?;
        }
    }
    Ok(counts)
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

/// Gives a new data directory the identity of the Consul agent whose directory is `source`. An enrolled host has its
/// own gossip key and agent token, so it takes only the node ID and the tokens for its applications.
pub(super) fn inherit_identity(source: &Path, target: &Path) -> anyhow::Result<()> {
    if !target.join(HOST_KEY_FILE).exists() {
        return copy_identity(source, target);
    }
    if let Some(id) = read_if_present(&source.join(NODE_ID_FILE))? {
        write_atomically(&target.join(NODE_ID_FILE), id, 0o600)?;
    }
    let file = source.join(AGENT_TOKENS_FILE);
    let Some(content) = read_if_present(&file)? else { return Ok(()) };
    // The parse error may quote a secret.
    let mut tokens: BTreeMap<String, String> =
        serde_json::from_slice(&content).map_err(|_| anyhow!("{} is not a JSON map of strings", file.display()))?;
    tokens.remove(AGENT_TOKEN_KEY);
    write_atomically(&target.join(AGENT_TOKENS_FILE), serde_json::to_vec(&tokens)?, 0o600)
}

/// Copies the node ID, the gossip keys and the agent's tokens to a new data directory.
fn copy_identity(source: &Path, target: &Path) -> anyhow::Result<()> {
    for name in IDENTITY_FILES {
        let to = target.join(name);
        if let Some(content) = read_if_present(&source.join(name))? {
            create_directory(to.parent().unwrap_or(target))?;
            write_atomically(&to, content, 0o600)?;
        }
    }
    Ok(())
}

fn read_if_present(file: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", file, error, "run Tribune as the user that Consul runs as")),
    }
}
