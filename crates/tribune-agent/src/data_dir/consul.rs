//! Takes over from the data directory of a Consul agent, none of whose files are changed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::anyhow;
use tracing::{info, warn};
use tribune_fs::DEFAULT_MODE;
use tribune_local::LocalAgent;

use super::{MARKER_FILE, NODE_ID_FILE, TRIBUNE_FILES, create_directory, io_error, write_atomically};
use crate::config::settings::{ConsulAgentSettings, Settings};

/// Paths that exist in a Consul data directory.
const CONSUL_FILES: [&str; 5] = ["raft/raft.db", "serf", "checkpoint-signature", "services", "checks"];

/// Tribune's subdirectory of a Consul data directory.
const OWN_FOLDER: &str = "tribune";

/// The files that both products write in the same format.
const IDENTITY_FILES: [&str; 3] = [NODE_ID_FILE, "serf/local.keyring", "acl-tokens.json"];

/// The file that exists once Consul's registrations have been imported.
const IMPORTED_FILE: &str = "consul-imported";

/// Returns Tribune's data directory and Consul's, given the configured `data_dir` and the `takeover` block.
pub(crate) fn locate(
    configured: Option<PathBuf>,
    takeover: Option<&ConsulAgentSettings>,
) -> (Option<PathBuf>, Option<PathBuf>) {
    let named = takeover.map(|agent| agent.data_dir.clone());
    let Some(path) = configured else { return (None, named) };
    let has_any = |names: &[&str]| names.iter().any(|name| path.join(name).exists());
    let is_consuls =
        named.as_ref() == Some(&path) || has_any(&CONSUL_FILES) || path.join(OWN_FOLDER).join(MARKER_FILE).exists();
    match is_consuls && !has_any(&[MARKER_FILE]) && !has_any(&TRIBUNE_FILES) {
        true => (Some(path.join(OWN_FOLDER)), named.or(Some(path))),
        false => (Some(path), named),
    }
}

/// Copies the node ID, the gossip keys and the agent's tokens to a new data directory.
pub(super) fn copy_identity(consul: &Path, own: &Path) -> anyhow::Result<()> {
    for name in IDENTITY_FILES {
        let from = consul.join(name);
        let to = own.join(name);
        match fs::read(&from) {
            Ok(content) => {
                create_directory(to.parent().unwrap_or(own))?;
                write_atomically(&to, content, 0o600)?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_error("read", &from, error, "run Tribune as the user that Consul runs as")),
        }
    }
    Ok(())
}

/// Returns whether the agent starts on the directory of a stopped Consul agent for the first time. A takeover imports
/// the registrations later.
pub(crate) fn needs_consul_import(settings: &Settings) -> bool {
    let is_done =
        |own: &PathBuf| [IMPORTED_FILE, crate::node::TAKEOVER_FILE].iter().any(|name| own.join(name).exists());
    settings.takeover.agent.is_none()
        && settings.consul_data_dir.is_some()
        && !settings.data_dir.as_ref().is_none_or(is_done)
}

/// Imports the services and checks that were registered through Consul's API.
pub(crate) async fn import_consul_registrations(settings: &Settings, agent: &LocalAgent) -> anyhow::Result<()> {
    let (Some(consul), Some(own)) = (&settings.consul_data_dir, &settings.data_dir) else { return Ok(()) };
    let imported = tribune_takeover::read_registrations(consul).map_err(|why| anyhow!("data_dir: {why}"))?;
    let services = imported.services.len();
    let checks = imported.checks.len();
    let in_mesh = imported.services.iter().filter(|(instance, _)| instance.mesh.is_some());
    let in_mesh: Vec<_> = in_mesh.map(|(instance, _)| instance.id.to_string()).collect();
    agent.import_registrations(imported).await?;
    write_atomically(&own.join(IMPORTED_FILE), "", DEFAULT_MODE)?;
    info!(services, checks, from = %consul.display(), "imported the registrations of Consul's agent");
    if !in_mesh.is_empty() {
        warn!(
            services = in_mesh.join(", "),
            "imported proxies and gateways, which Tribune lists but does not configure"
        );
    }
    Ok(())
}
